//! `RevokeJoinToken` invalidates a token with which new nodes can join: an expiring token from `CreateJoinToken`, or
//! the initial token that members were started with. Nodes that have already joined with it are not affected.

use bristlecone_proto::admin::{RevokeJoinTokenRequest, RevokeJoinTokenResponse};
use bristlecone_proto::node::peer_credentials_change;
use bristlecone_proto::reply;
use tokio::time::Instant;

use super::{Admin, Result, list_join_tokens};

pub(crate) async fn revoke_join_token(
    admin: &Admin,
    request: RevokeJoinTokenRequest,
    deadline: Instant,
) -> Result<RevokeJoinTokenResponse> {
    // Reject an unknown id, because a mistyped id must not look like a success.
    let is_valid = list_join_tokens(admin)
        .await?
        .tokens
        .iter()
        .any(|token| token.id == request.id);
    if !is_valid
        && !admin
            .meta
            .view()
            .peer_credentials
            .revoked_token_ids
            .contains(&request.id)
    {
        return Err(reply::not_found(
            "no valid join token has this id; see `bristlecone cluster token list`",
        ));
    }
    admin
        .change_peer_credentials(peer_credentials_change::Kind::RevokeToken(request.id), deadline)
        .await?;
    Ok(RevokeJoinTokenResponse {})
}
