//! Passes the built-in CA, including its key, from one member to another.
//!
//! `upkeep.rs` fetches the built-in CA with [`fetch`], and [`AuthorityHandler`] responds.
//!
//! # Contract
//! - A node that joins the cluster gets the current CA in the join response.
//! - Otherwise, a CA is given only to a *present* member (one that has not been removed), on a connection whose TLS key
//!   is the one that the member has registered. This is checked after a read barrier, so that a recent removal is not
//!   missed.
//! - The exception is a plaintext cluster that turns TLS on. It has no quorum until its members share a CA, and none of
//!   them has registered a key. The member with the lowest id creates the CA, and the others obtain it with the join
//!   token alone. This exception ends with the first rotation of the CA.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use bristlecone_engine::metadata::{Meta, MetaView};
use bristlecone_engine::routing::errors::unavailable;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::{FetchAuthority, Notice, Request, Response, request, response};
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Authority, Keyring};
use bristlecone_proto::reply;
use bristlecone_transport::tls::authority;
use bristlecone_transport::{Handler, Lane, PeerIdentity};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, select_ok};

use super::Shared;
use super::rotation::id_of;
use crate::membership::founding::FIRST_NODE_ID;

/// Timeout of a request for a CA. It covers a TLS handshake and the callee's read barrier.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves requests for a CA, adds the CA to join responses, and passes all other messages on.
pub(super) struct AuthorityHandler {
    pub(super) shared: Arc<Shared>,
    pub(super) inner: Arc<dyn Handler>,
}

impl Handler for AuthorityHandler {
    fn request(&self, from: PeerIdentity, request: Request) -> BoxFuture<'static, Response> {
        if !matches!(
            request.kind,
            Some(request::Kind::Join(_) | request::Kind::FetchAuthority(_))
        ) {
            return self.inner.request(from, request);
        }
        let shared = Arc::clone(&self.shared);
        let inner = Arc::clone(&self.inner);
        async move {
            let served = match &request.kind {
                Some(request::Kind::FetchAuthority(fetch)) => serve_fetch(&shared, &from, fetch).await,
                _ => serve_join(&shared, &from, inner.request(from.clone(), request)).await,
            };
            Response {
                kind: Some(served.unwrap_or_else(response::Kind::Failed)),
            }
        }
        .boxed()
    }

    fn notice(&self, from: &PeerIdentity, notice: Notice) {
        self.inner.notice(from, notice);
    }

    fn raft(&self, from: &PeerIdentity, lane: Lane, message: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        self.inner.raft(from, lane, message)
    }
}

/// Fetches a CA from whichever of `addresses` gives it first. An empty `authority_id` asks for the current CA.
pub(super) async fn fetch(
    shared: &Shared,
    keyring: &Keyring,
    authority_id: &str,
    addresses: Vec<String>,
) -> anyhow::Result<Authority> {
    ensure!(
        !addresses.is_empty(),
        "cannot fetch the cluster's CA: this node does not know the address of any member to ask"
    );
    let ask = |address: String| {
        let cluster_id = keyring.cluster_id.clone();
        let node_id = keyring.node_id;
        let fetch = FetchAuthority {
            cluster_id,
            node_id,
            authority_id: authority_id.into(),
        };
        let request = Request {
            // 0 selects the receiver's default timeout.
            timeout_ms: 0,
            trace: None,
            kind: Some(request::Kind::FetchAuthority(fetch)),
        };
        let response = shared.peers.call_address(&address, request, FETCH_TIMEOUT);
        Box::pin(async move {
            match response.await.map_err(|error| anyhow!("{address}: {error}"))?.kind {
                Some(response::Kind::Authority(authority)) => Ok(authority),
                Some(response::Kind::Failed(rejection)) => Err(anyhow!("{address}: {}", rejection.message)),
                _ => Err(anyhow!("{address} sent an unexpected response")),
            }
        })
    };
    let (fetched, _) = select_ok(addresses.into_iter().map(ask)).await?;
    ensure!(
        authority_id.is_empty() || id_of(Some(&fetched)) == authority_id,
        "a member sent a different CA than the one that was requested"
    );
    // Issue a trial certificate, so that a CA that this node could not use is never stored.
    authority::issue(
        &fetched,
        &keyring.cluster_id,
        keyring.node_id,
        &keyring.node_key,
        shared.now(),
    )?;
    Ok(fetched)
}

/// Returns whether this node has to create the CA of a cluster that is turning TLS on. At most one member does: ids
/// only grow and removal is permanent, so even a stale view never hides a present member with a lower id.
pub(super) fn must_create(keyring: &Keyring, view: &MetaView) -> bool {
    let me = keyring.node_id;
    let is_lowest = view
        .present_members()
        .next()
        .map_or(FIRST_NODE_ID, |lowest| lowest.node_id)
        == me;
    let exists = view
        .present_members()
        .any(|member| member.node_id != me && !member.peer_key.is_empty());
    keyring.is_converted && is_lowest && !exists
}

/// Adds the CA to the `response` to a join request, if it accepts the caller.
async fn serve_join(
    shared: &Shared,
    from: &PeerIdentity,
    response: impl Future<Output = Response>,
) -> Result<response::Kind, Rejection> {
    let keyring = shared.keyring();
    let mut reply = match response.await.kind {
        Some(response::Kind::Join(reply)) if reply.refused.is_empty() => reply,
        other => return other.ok_or_else(|| unavailable("the response is empty")),
    };
    // The nodes that created the cluster are accepted from the local view, which after a crash may still list a removed
    // node. So once the CA has been rotated, check the caller against the current metadata.
    if keyring.has_rotated {
        confirm_member(shared, from, reply.member.as_ref().map_or(0, |member| member.node_id)).await?;
    }
    if keyring.authority.is_none() || keyring.authority != shared.keyring().authority {
        return Err(unavailable("the node does not have the current CA; retry"));
    }
    reply.authority.clone_from(&keyring.authority);
    Ok(response::Kind::Join(reply))
}

async fn serve_fetch(
    shared: &Shared,
    from: &PeerIdentity,
    fetch: &FetchAuthority,
) -> Result<response::Kind, Rejection> {
    // Read the keyring before the barrier. A keyring that is read later could hold a CA that was created after the
    // caller's removal.
    let keyring = shared.keyring();
    let wanted = if fetch.authority_id.is_empty() {
        &keyring.authority
    } else {
        &keyring.next_authority
    };
    let wanted = wanted
        .clone()
        .ok_or_else(|| unavailable("the node does not have the CA yet; retry"))?;
    if fetch.cluster_id != keyring.cluster_id {
        return Err(reply::failed_precondition(
            "cannot provide the CA: the responding node is in another cluster",
        ));
    }
    if !is_converting(&keyring, &started(shared)?.view(), fetch.node_id) {
        confirm_member(shared, from, fetch.node_id).await?;
    }
    tracing::info!(
        peer = fetch.node_id,
        ca = id_of(Some(&wanted)),
        "sent the CA to a member"
    );
    Ok(response::Kind::Authority(wanted))
}

/// Checks against the current metadata that the caller holds the key of the present member `node_id`.
async fn confirm_member(shared: &Shared, from: &PeerIdentity, node_id: u64) -> Result<(), Rejection> {
    let meta = started(shared)?;
    let key = &from.credential.key;
    meta.catch_up().await?;
    if !key.is_empty()
        && meta
            .view()
            .present_members()
            .any(|known| known.node_id == node_id && known.peer_key == *key)
    {
        return Ok(());
    }
    tracing::warn!(peer = node_id, address = %from.address, "refused the CA to a caller that is not a member");
    Err(reply::failed_precondition(format!(
        "node {node_id} is not a member with this key; if it has lost its peer-keys file, it must be replaced"
    )))
}

/// Returns whether `node_id` may be a member from before the cluster turned TLS on that has not received the CA yet.
fn is_converting(keyring: &Keyring, view: &MetaView, node_id: u64) -> bool {
    // This node registers its key once there is a quorum. Until then, its view may not list all members.
    let may_be_stale = view.member(keyring.node_id).is_none_or(|me| me.peer_key.is_empty());
    let has_no_key = view
        .member(node_id)
        .map(|member| member.state() != State::Removed && member.peer_key.is_empty());
    keyring.is_converted && !keyring.has_rotated && has_no_key.unwrap_or(may_be_stale)
}

fn started(shared: &Shared) -> Result<&Meta, Rejection> {
    shared
        .meta
        .get()
        .ok_or_else(|| unavailable("the node is starting; retry"))
}
