//! Calls the admin service with JSON.
//!
//! # Contract
//! The call goes through the node's own gRPC service, in-process and with the caller's headers and connection. So it is
//! authorized, limited and audited exactly like a call on the API port.

use bristlecone_machine::reply::invalid_argument;
use bytes::Bytes;
use http::HeaderMap;
use http::request::Parts;
use http_body_util::{BodyExt, Full};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::json::{self, Format};
use super::routes::Route;
use super::transfer::Transfer;
use crate::connection::Sender;
use crate::grpc::{ApiService, OTHER_REQUEST_BYTES_MAX, share_of, status};

/// The size of the compression flag and the length that precede a gRPC message.
const FRAME_HEADER_BYTES: usize = 5;

/// Calls the RPC of `route` with the body of a request and with `metadata`, and returns the response as JSON.
///
/// # Errors
/// The body is not a request of this RPC, or the call fails.
pub(super) async fn call(
    grpc: &ApiService,
    route: &Route,
    head: &Parts,
    metadata: HeaderMap,
    transfer: &mut Transfer,
) -> Result<Bytes, Status> {
    // The caller is not authenticated yet, so it counts as a guest.
    let body = transfer.read_json(OTHER_REQUEST_BYTES_MAX, Sender::Guest).await.map_err(status::of)?;
    let encoded = json::decode(&route.rpc.input(), &body, false, OTHER_REQUEST_BYTES_MAX);
    let encoded = encoded.map_err(|reason| status::of(invalid_argument(reason)))?;
    let frame = [[0_u8].as_slice(), &(encoded.len() as u32).to_be_bytes(), &encoded].concat();
    let request = http::Request::post(route.grpc_path()).body(Body::new(Full::new(Bytes::from(frame))));
    let mut request = request.map_err(|error| Status::internal(error.to_string()))?;
    *request.headers_mut() = metadata;
    *request.extensions_mut() = head.extensions.clone();
    let Ok(response) = grpc.clone().oneshot(request).await;
    let (response, body) = response.into_parts();
    let body = body.collect().await?;
    let outcome = Status::from_header_map(body.trailers().unwrap_or(&response.headers));
    if let Some(failure) = outcome.filter(|outcome| outcome.code() != Code::Ok) {
        return Err(failure);
    }
    let frame = body.to_bytes();
    let message = frame.get(FRAME_HEADER_BYTES..).ok_or_else(|| Status::internal("the response has no message"))?;
    let json = json::encode(&route.rpc.output(), message, Format::CANONICAL).map_err(status::of)?;
    let bytes = json.len().max(OTHER_REQUEST_BYTES_MAX);
    let (tenant, priority) = share_of(response.extensions.get().copied().unwrap_or(Sender::Guest), transfer.tenant());
    let charge = grpc.frontend().memory().responses.try_charge(tenant, bytes, priority);
    transfer.hold(charge.map_err(|exhausted| status::of(exhausted.into()))?);
    Ok(json)
}
