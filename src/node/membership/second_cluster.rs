//! Keeps a node that has lost its disk from creating a second cluster next to the cluster that it belonged to.
//! `bootstrap.rs` and `discovery.rs` run the check, and startup spawns [`watch()`].
//!
//! # Contract
//! The members of a cluster dial a missing node every second. For a node that bootstraps without seeds (addresses in
//! `--join`), those calls are the only sign that it has a cluster already. So the node listens for such calls before it
//! bootstraps, and refuses to bootstrap if one arrives. If the calls begin after it has bootstrapped, the node rejects
//! all clients. No calls arrive while the old cluster is down, so this check can miss it. Only asking seeds
//! (`discovery.rs`) rules out a second cluster.
//!
//! A node that has lost its secrets with its disk creates a new join token, so the members fail to authenticate to it.
//! Such a call from a *stranger* also stops the bootstrap. It never stops a running node, because anybody can make it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use bristlecone_base::node_health::Health;
use bristlecone_engine::metadata::Meta;
use bristlecone_proto::node::{Request, StatusRequest, request};
use bristlecone_runtime::tick;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::bootstrap::Newcomer;
use super::founding::FIRST_NODE_ID;

/// How long a bootstrapping node listens for calls.
pub(crate) const LISTEN_TIME: Duration = Duration::from_secs(2);
/// The status that the node reports while it listens.
pub(crate) const LISTENING: &str = "listening for an existing cluster before creating one";
/// How long the node waits for its advertised address to work before it listens. The limit is for a node that cannot
/// reach itself.
const REACHABLE_WAIT: Duration = Duration::from_secs(15);
/// How long a call is remembered.
const CALL_MEMORY: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Remembers the latest call from a member of a cluster that this node is not in. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Callers {
    member: Arc<Mutex<Option<(Instant, Expected)>>>,
    stranger: Arc<Mutex<Option<Instant>>>,
}

/// The node that a caller expected at this address.
#[derive(Debug, Clone, thiserror::Error)]
#[error("node {node_id} of cluster {cluster_id} is expected at this address")]
pub(crate) struct Expected {
    node_id: u64,
    cluster_id: String,
}

impl Callers {
    pub fn record(&self, node_id: u64, cluster_id: &str) {
        *self.member.lock() = Some((
            Instant::now(),
            Expected {
                node_id,
                cluster_id: cluster_id.to_string(),
            },
        ));
    }

    /// Returns whom the latest caller expected, unless the calls have stopped.
    pub fn recent(&self) -> Option<Expected> {
        self.member
            .lock()
            .clone()
            .filter(|(at, _)| at.elapsed() < CALL_MEMORY)
            .map(|(_, expected)| expected)
    }

    /// Records a call that named the CA of another cluster, before it is authenticated.
    pub fn record_stranger(&self) {
        *self.stranger.lock() = Some(Instant::now());
    }

    fn has_recent_stranger(&self) -> bool {
        self.stranger.lock().is_some_and(|at| at.elapsed() < CALL_MEMORY)
    }
}

/// Listens for calls before the node bootstraps alone.
///
/// # Errors
/// A cluster expects one of its nodes at this address. That node's disk may be unmounted or lost.
pub(crate) async fn check(node: Newcomer<'_>) -> anyhow::Result<()> {
    if !may_be_called(node) {
        return Ok(());
    }
    node.ports.report(LISTENING);
    if !node.config.internal_advertise.is_empty() {
        wait_until_reachable(node).await;
    }
    sleep(LISTEN_TIME).await;
    if let Some(expected) = node.callers.and_then(Callers::recent) {
        bail!(
            "the data directory is empty, but {expected}: is its disk mounted? If its data is lost, start this node \
             with --join instead of --bootstrap"
        );
    }
    if node.callers.is_some_and(Callers::has_recent_stranger) {
        bail!(
            "the data directory is empty, but a cluster with other secrets calls this address: is this node's disk \
             mounted? If its data is lost, empty its data directory and its --secrets-dir, and start it with the \
             output of `bristlecone cluster invite` on a node of that cluster"
        );
    }
    Ok(())
}

/// Returns whether the node must listen for calls. No cluster can expect a member at an ephemeral port, or in a node
/// without a disk.
pub(crate) fn may_be_called(node: Newcomer<'_>) -> bool {
    node.callers.is_some()
        && node.env.api_port
        && node.config.data_dir.is_some()
        && node.config.internal_listen.port() != 0
}

/// Waits until this node's advertised address responds, because members cannot call it before then. Does not wait for a
/// name that does not resolve: a single node needs no such name, and [`watch()`] notices calls that begin later.
async fn wait_until_reachable(node: Newcomer<'_>) {
    let address = &node.me.internal_address;
    if let Err(error) = node.peers.resolve(address, LISTEN_TIME).await {
        return tracing::info!(
            address,
            %error,
            "the advertised name does not resolve here; other nodes will need it once they join"
        );
    }

    let until = Instant::now() + REACHABLE_WAIT;
    let request = Request {
        // 0 selects the receiver's default timeout.
        timeout_ms: 0,
        trace: None,
        kind: Some(request::Kind::Status(StatusRequest::default())),
    };
    while let Err(error) = node.peers.call_address(address, request.clone(), LISTEN_TIME).await {
        if Instant::now() >= until {
            return tracing::warn!(address, %error, "this node cannot reach its own advertised address");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Rejects clients while another cluster expects its first node at this address. Returns once a second node has joined,
/// which shows that an operator wants this cluster.
pub(crate) async fn watch(callers: Callers, meta: Meta, health: Arc<Health>) {
    while meta.view().members().count() <= 1 {
        let reason = callers.recent().filter(|expected| expected.node_id == FIRST_NODE_ID).map(|expected| {
            format!(
                "this node has created a cluster of its own, but {expected}. Stop it, and either mount its original \
                 disk, or delete its data directory and start it with --join instead of --bootstrap"
            )
        });
        if let (Some(reason), None) = (&reason, health.not_serving_reason()) {
            tracing::error!(reason, "rejecting all clients");
        }
        health.set_not_serving_reason(reason);
        tick(CHECK_INTERVAL).await;
    }
    health.set_not_serving_reason(None);
}
