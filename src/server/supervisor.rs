//! The task that owns a node, from its start until its resources are released.
//!
//! # Contract
//! The supervisor publishes the fields of [`Progress`] in order, and skips only `running`. It never ends early, so no
//! future that a caller drops can leave a node half stopped.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bristlecone_storage::runtime::panic_message;
use futures::FutureExt;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Error, ServerInfo};
use crate::auth::Guard;
use crate::config::DynamicConfig;
use crate::health::Health;
use crate::node::{self, Ending, Node, NodeConfig, Resources};

/// How long startup may continue after a request to stop. A node that has almost started already has roles in the
/// cluster, and can only give them up gracefully once startup completes.
const START_GRACE: Duration = Duration::from_secs(1);

/// How far a server has come in its life.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Set once the API accepts calls.
    pub running: Option<Running>,
    /// Set once the node has ended. It is `Ok` after a requested stop.
    pub outcome: Option<Result<(), Error>>,
    /// Set last: whether the ports, the store and the data directory were released.
    pub released: Option<bool>,
}

/// The parts of a node that may outlive it, because they keep none of its resources open.
#[derive(Debug, Clone)]
pub(super) struct Running {
    pub info: ServerInfo,
    pub health: Arc<Health>,
    pub dynamic: Arc<DynamicConfig>,
    /// Weak, because the built-in claim mapper refers to the store.
    pub guard: Weak<Guard>,
}

/// Receives the cause of a requested stop, for the log.
pub(super) type StopRequests = watch::Receiver<Option<&'static str>>;

/// Starts a node, runs it until it ends, and releases its resources.
pub(super) async fn supervise(config: NodeConfig, stop: StopRequests, progress: watch::Sender<Progress>) {
    let resources = Resources::default();
    let life = AssertUnwindSafe(Box::pin(live(config, &resources, stop, &progress))).catch_unwind();
    let outcome =
        life.await.unwrap_or_else(|panic| Err(Error::Failed(format!("the node panicked: {}", panic_message(&*panic)))));
    progress.send_modify(|progress| progress.outcome = Some(outcome));
    let released = resources.release().await;
    progress.send_modify(|progress| progress.released = Some(released));
}

async fn live(
    config: NodeConfig,
    resources: &Resources,
    mut stop: StopRequests,
    progress: &watch::Sender<Progress>,
) -> Result<(), Error> {
    let mut starting =
        Box::pin(node::launch(config, resources).map(|node| node.map_err(|error| Error::startup(&error))));
    let mut node = tokio::select! {
        biased;
        cause = stop_requested(&mut stop) => {
            tracing::info!(cause, "stop requested while starting");
            let Ok(node) = timeout(START_GRACE, starting).await else { return Ok(()) };
            // Skip the shutdown delay: the node was never ready, so no load balancer routes to it.
            return node?.stop(Duration::ZERO).await.map_err(Error::Failed);
        }
        node = &mut starting => node?,
    };
    progress.send_modify(|progress| progress.running = Some(Running::of(&node)));
    let (cause, outcome) = tokio::select! {
        ending = node.ending() => match ending {
            Ending::Failed(reason) => return Err(Error::Failed(reason)),
            Ending::Retired => ("removal from the cluster", Err(Error::Removed)),
        },
        cause = stop_requested(&mut stop) => (cause, Ok(())),
    };
    let delay = node.shutdown_delay();
    tracing::info!(cause, ?delay, "stop requested");
    node.stop(delay).await.map_err(Error::Failed).and(outcome)
}

async fn stop_requested(stop: &mut StopRequests) -> &'static str {
    stop.wait_for(Option::is_some).await.ok().and_then(|cause| *cause).unwrap_or("the server's handle was dropped")
}

impl Running {
    fn of(node: &Node) -> Self {
        let info = ServerInfo {
            node_id: node.info().node_id,
            node_name: node.info().name.clone(),
            cluster_id: node.cluster_id().to_string(),
            api_address: node.api_address().to_string(),
            internal_address: node.internal_address().to_string(),
            metrics_address: node.metrics_address(),
        };
        let (dynamic, guard) = (Arc::clone(node.dynamic()), Arc::downgrade(node.guard()));
        Self { info, health: node.internals().health, dynamic, guard }
    }
}
