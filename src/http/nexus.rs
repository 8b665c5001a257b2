//! The Nexus routes.

use bytes::Bytes;
use http::request::Parts;

use super::transfer::Transfer;
use crate::frontend::Frontend;

/// Serves a request for a Nexus route. Returns `None`, without reading the body, if the path is not one.
///
/// The request has passed the connection limits and the host check, but is not authenticated yet. `head` has the
/// extensions that [`crate::auth::Origin::of`] reads.
pub(super) async fn handle(
    _frontend: &Frontend,
    _head: &Parts,
    _transfer: &mut Transfer,
) -> Option<http::Response<Bytes>> {
    None
}
