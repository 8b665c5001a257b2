//! `CreateJoinToken` creates a secret token with which new nodes can join the cluster until the token expires. The
//! token is derived from a secret of the cluster's certificate authority (CA) and a nonce. The metadata stores the
//! nonce, but not the token's key.

use bristlecone_base::tls::unix_now;
use bristlecone_proto::admin::{CreateJoinTokenRequest, CreateJoinTokenResponse, JoinTokenInfo};
use bristlecone_proto::node::peer_credentials_change;
use bristlecone_proto::record::JoinToken;
use bristlecone_proto::reply;
use bristlecone_transport::tls::token;
use bytes::Bytes;
use prost_types::Timestamp;
use tokio::time::Instant;

use super::{Admin, Result};

const TTL_DAYS_MAX: i64 = 365;

pub(crate) async fn create_join_token(
    admin: &Admin,
    request: CreateJoinTokenRequest,
    deadline: Instant,
) -> Result<CreateJoinTokenResponse> {
    let ttl = i64::try_from(request.ttl_seconds)
        .ok()
        .filter(|ttl| (1..=TTL_DAYS_MAX * 86_400).contains(ttl));
    let out_of_range = || {
        reply::invalid_argument(format!(
            "the join token's lifetime must be from 1 second to {TTL_DAYS_MAX} days"
        ))
    };
    let expires = unix_now() + ttl.ok_or_else(out_of_range)?;
    let ca_secret = admin
        .router
        .peers()
        .tls_credentials()
        .map_or_default(|own| own.token_secret.clone());
    let nonce = Bytes::copy_from_slice(&rand::random::<[u8; 32]>());
    let secret = token::derive_expiring(&ca_secret, &nonce);
    let parsed = token::parse(&secret).expect("a generated token is valid");
    let info = JoinTokenInfo {
        id: parsed.id.clone(),
        expires,
        node_ids: Vec::new(),
    };
    if ca_secret.is_empty()
        && admin
            .control
            .local_status()
            .peer_tls
            .is_some_and(|tls| !tls.is_external)
    {
        return Err(reply::plain(
            reply::code::UNAVAILABLE,
            "this node has not obtained the CA yet; retry",
        ));
    }
    let stored = JoinToken {
        expires: Some(Timestamp {
            seconds: expires,
            nanos: 0,
        }),
        key: Bytes::new(),
        nonce,
        ..parsed
    };
    admin
        .change_peer_credentials(peer_credentials_change::Kind::CreateToken(stored), deadline)
        .await?;
    Ok(CreateJoinTokenResponse {
        token: secret,
        info: Some(info),
    })
}
