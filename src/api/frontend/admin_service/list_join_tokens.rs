//! `ListJoinTokens` lists the tokens with which a new node can join: the initial tokens that members were started with,
//! and the expiring tokens that `CreateJoinToken` has stored in the metadata.

use std::collections::BTreeMap;

use bristlecone_base::tls::unix_now;
use bristlecone_proto::admin::{JoinTokenInfo, ListJoinTokensResponse};
use bristlecone_transport::tls::token;

use super::{Admin, Result, describe_ca};

pub(crate) async fn list_join_tokens(admin: &Admin) -> Result<ListJoinTokensResponse> {
    admin.meta.catch_up().await?;
    let mut initial: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for member in describe_ca(admin).await?.members {
        if let Some(tls) = member.tls.filter(|tls| !tls.token_id.is_empty()) {
            initial.entry(tls.token_id).or_default().push(member.node_id);
        }
    }
    let view = admin.meta.view();
    initial.retain(|id, _| !view.peer_credentials.revoked_token_ids.contains(id));
    // An initial token never expires, which `expires: 0` expresses.
    let mut tokens: Vec<_> = initial
        .into_iter()
        .map(|(id, node_ids)| JoinTokenInfo {
            id,
            expires: 0,
            node_ids,
        })
        .collect();
    for stored in view
        .peer_credentials
        .tokens
        .values()
        .filter(|stored| !token::has_expired(stored, unix_now()))
    {
        let expires = stored.expires.unwrap_or_default().seconds;
        tokens.push(JoinTokenInfo {
            id: stored.id.clone(),
            expires,
            node_ids: Vec::new(),
        });
    }
    Ok(ListJoinTokensResponse { tokens })
}
