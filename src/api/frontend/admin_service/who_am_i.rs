//! `WhoAmI` returns the identity and roles that the caller's credentials map to.

use std::sync::Arc;

use bristlecone_proto::admin::WhoAmIResponse;

use super::{Admin, Result};
use crate::auth::Claims;

pub(crate) async fn who_am_i(_: &Admin, caller: Option<Arc<Claims>>) -> Result<WhoAmIResponse> {
    Ok(caller.map_or_else(WhoAmIResponse::default, |claims| WhoAmIResponse {
        authenticated: true,
        method: claims.method.to_string(),
        subject: claims.subject.clone(),
        permissions: claims.permissions(),
    }))
}
