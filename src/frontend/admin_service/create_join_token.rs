//! `CreateJoinToken` creates a token with which nodes can join until it expires.

use bristlecone_machine::reply;
use bristlecone_proto::admin::{CreateJoinTokenRequest, CreateJoinTokenResponse, JoinTokenInfo};
use bristlecone_proto::node::peer_credentials_change;
use bristlecone_proto::record::JoinToken;
use prost_types::Timestamp;
use tokio::time::Instant;

use super::super::Result;
use super::Admin;
use crate::tls::unix_now;
use crate::transport::tls::token;

const TTL_DAYS_MAX: i64 = 365;

pub(crate) async fn create_join_token(
    admin: &Admin,
    request: CreateJoinTokenRequest,
    deadline: Instant,
) -> Result<CreateJoinTokenResponse> {
    let ttl = i64::try_from(request.ttl_seconds).ok().filter(|ttl| (1..=TTL_DAYS_MAX * 86_400).contains(ttl));
    let out_of_range = || reply::invalid_argument(format!("the lifetime must be from 1 second to {TTL_DAYS_MAX} days"));
    let expires = unix_now() + ttl.ok_or_else(out_of_range)?;
    let secret = token::generate_expiring();
    let parsed = token::parse(&secret).expect("a generated token is valid");
    let info = JoinTokenInfo { id: parsed.id.clone(), expires, node_ids: Vec::new() };
    let stored = JoinToken { expires: Some(Timestamp { seconds: expires, nanos: 0 }), ..parsed };
    admin.change_peer_credentials(peer_credentials_change::Kind::CreateToken(stored), deadline).await?;
    Ok(CreateJoinTokenResponse { token: secret, info: Some(info) })
}
