//! The task that owns a node, from its start until its resources are released. `Server` creates the task, and watches
//! its [`Progress`].
//!
//! # Contract
//! The supervisor publishes the fields of [`Progress`] in order, except that `running` is never set if startup fails.
//! The supervisor is independent of the futures that callers await, so dropping one of those cannot leave a node half
//! stopped. When the node must restart to repair its state store, or after a write to a full disk, the supervisor
//! releases the node's resources, clears `running`, and starts the node again on the same ports.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bristlecone_api::auth::Guard;
use bristlecone_base::node_health::Health;
use bristlecone_config::DynamicConfig;
use bristlecone_runtime::panic_message;
use futures::FutureExt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Error, ServerInfo};
use crate::{Ending, Node, NodeConfig, Resources, Restart};

/// How long startup may continue after a request to stop. A node that has almost started already has roles in the
/// cluster, and can only give them up gracefully once startup completes.
const START_GRACE: Duration = Duration::from_secs(1);
/// How long a restart waits for work that cannot be aborted. That may be the export of a large snapshot.
const RESTART_RELEASE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The pause before a restart on a full disk.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(1);

/// The stage that a server has reached.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The health of the node's current start.
    pub health: Arc<Health>,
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

/// How one start of a node has ended, unless it failed permanently.
enum Life {
    Stopped,
    Restart(Restart),
    /// A write to a full disk failed. The supervisor restarts the node, or reports this error if a stop was requested.
    DiskFull(Error),
}

/// Starts a node, runs it until it ends, and releases its resources.
pub(super) async fn supervise(mut config: NodeConfig, stop: StopRequests, progress: watch::Sender<Progress>) {
    let mut has_run = false;
    let (outcome, resources) = loop {
        let resources = Resources::default();
        progress.send_modify(|progress| {
            progress.health = resources.health();
            progress.running = None;
        });
        let life = AssertUnwindSafe(Box::pin(live(config.clone(), &resources, stop.clone(), &progress)));
        let life = life.catch_unwind().await;
        let life = life.map_err(|panic| Error::Failed(format!("the node panicked: {}", panic_message(&*panic))));
        let (reason, pause) = match life.and_then(|life| life) {
            Ok(Life::Restart(restart)) if stop.borrow().is_none() => {
                tracing::info!(reason = restart.reason, "restarting the node to repair its state store");
                (restart.to_string(), Duration::ZERO)
            }
            Ok(Life::DiskFull(error)) if stop.borrow().is_none() => {
                let reason = error.to_string();
                tracing::error!(reason, "restarting the node after a write to a full disk");
                (reason, FULL_DISK_PAUSE)
            }
            Ok(Life::Restart(_) | Life::Stopped) => break (Ok(()), Some(resources)),
            Ok(Life::DiskFull(error)) | Err(error) if has_run && error != Error::Removed => {
                break (Err(Error::Failed(error.to_string())), Some(resources));
            }
            Ok(Life::DiskFull(error)) | Err(error) => break (Err(error), Some(resources)),
        };
        if let Some(running) = &progress.borrow().running {
            has_run = true;
            keep_ports(&mut config, &running.info);
        }
        if !resources.release_within(RESTART_RELEASE_TIMEOUT).await {
            break (Err(Error::Failed(reason)), None);
        }
        sleep(pause).await;
    };
    progress.send_modify(|progress| progress.outcome = Some(outcome));
    let released = match resources {
        Some(resources) => resources.release().await,
        None => false,
    };
    progress.send_modify(|progress| progress.released = Some(released));
}

async fn live(
    config: NodeConfig,
    resources: &Resources,
    mut stop: StopRequests,
    progress: &watch::Sender<Progress>,
) -> Result<Life, Error> {
    let mut starting = Box::pin(crate::launch(config, resources));
    let started = tokio::select! {
        biased;
        cause = stop_requested(&mut stop) => {
            tracing::info!(cause, "stop requested while starting");
            return match timeout(START_GRACE, starting).await {
                // Skip the shutdown delay: the node was never ready, so no load balancer routes to it.
                Ok(Ok(node)) => node.stop(Duration::ZERO).await.map(|()| Life::Stopped).map_err(Error::Failed),
                Ok(Err(error)) => after_failed_start(error),
                Err(_) => Ok(Life::Stopped),
            };
        }
        started = &mut starting => started,
    };
    let mut node = match started {
        Ok(node) => node,
        Err(error) => return after_failed_start(error),
    };
    progress.send_modify(|progress| progress.running = Some(Running::of(&node)));
    let (cause, outcome) = tokio::select! {
        ending = node.ending() => match ending {
            Ending::Failed(error) if error.is_disk_full => return Ok(Life::DiskFull(Error::Failed(error.message))),
            Ending::Failed(error) => return Err(Error::Failed(error.message)),
            Ending::Restart(restart) => return Ok(Life::Restart(restart)),
            Ending::Retired => ("removal from the cluster", Err(Error::Removed)),
        },
        cause = stop_requested(&mut stop) => (cause, Ok(Life::Stopped)),
    };
    let delay = node.shutdown_delay();
    tracing::info!(cause, ?delay, "stop requested");
    node.stop(delay).await.map_err(Error::Failed).and(outcome)
}

fn after_failed_start(error: anyhow::Error) -> Result<Life, Error> {
    match error.downcast() {
        Ok(restart) => Ok(Life::Restart(restart)),
        Err(error) if crate::flatten(&error).is_disk_full => Ok(Life::DiskFull(Error::startup(&error))),
        Err(error) => Err(Error::startup(&error)),
    }
}

/// Replaces each port 0 with the port that the node got, so that its addresses stay valid after a restart.
fn keep_ports(config: &mut NodeConfig, info: &ServerInfo) {
    let keep = |listen: &mut SocketAddr, address: &str| {
        if let (0, Ok(address)) = (listen.port(), address.parse::<SocketAddr>()) {
            listen.set_port(address.port());
        }
    };
    keep(&mut config.listen, &info.api_address);
    keep(&mut config.internal_listen, &info.internal_address);
    config.http_listen = info.http_address.or(config.http_listen);
    if let (Some(console), Some(address)) = (&mut config.console, info.console_address) {
        console.listen = address;
    }
    config.metrics_listen = info.metrics_address.or(config.metrics_listen);
}

async fn stop_requested(stop: &mut StopRequests) -> &'static str {
    stop.wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|cause| *cause)
        .unwrap_or("the server's handle was dropped")
}

impl Running {
    fn of(node: &Node) -> Self {
        let info = ServerInfo {
            node_id: node.info().node_id,
            node_name: node.info().name.clone(),
            cluster_id: node.cluster_id.clone(),
            api_address: node.info().api_address.clone(),
            internal_address: node.info().internal_address.clone(),
            http_address: node.http_address,
            console_address: node.console_address,
            metrics_address: node.metrics_address,
        };
        let dynamic = Arc::clone(node.dynamic());
        let guard = Arc::downgrade(node.guard());
        Self {
            info,
            health: node.internals().health,
            dynamic,
            guard,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use bristlecone_storage::fatal::FatalError;
    use bristlecone_storage::log::LogError;
    use bristlecone_storage::state;

    use super::*;

    #[test]
    fn a_start_is_repeated_after_a_full_disk_whatever_the_message_says() {
        let restarts = |error: anyhow::Error| after_failed_start(error.context("cannot start")).is_ok();
        let in_raft = |error: &state::Error| bristlecone_raft::Error::Storage(FatalError::of(error));
        assert!(restarts(io::Error::from(io::ErrorKind::QuotaExceeded).into()));
        assert!(restarts(LogError::Full("".into()).into()));
        assert!(restarts(in_raft(&state::Error::Full(String::new())).into()));
        assert!(restarts(bristlecone_raft::Error::NoRoom.into()));
        assert!(!restarts(
            in_raft(&state::Error::Io("/no space left/state".into())).into()
        ));
        assert!(!restarts(anyhow::anyhow!(
            "the seed rejected the join: its disk is full"
        )));
    }
}
