//! Runs a node until it receives a signal, is removed from the cluster, or fails.

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::runtime::Runtime;

use super::Outcome;
use super::signals::Signals;
use crate::auth::Guard;
use crate::config::DynamicConfig;
use crate::node::{self, Ending, Node, NodeConfig};

/// How long startup may continue after a stop signal. A node that has almost started already has roles in the cluster,
/// and can only give them up gracefully once startup completes.
const START_GRACE: Duration = Duration::from_secs(1);

/// Creates a runtime with one worker thread per core, unless `TOKIO_WORKER_THREADS` overrides that.
pub(super) fn runtime() -> anyhow::Result<Runtime> {
    let threads = super::environment::worker_threads()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    runtime.context("cannot create the async runtime")
}

/// Runs a command on a new runtime.
pub(super) fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    finish(runtime()?, command)
}

/// Runs a command, then shuts the runtime down without waiting for other tasks.
pub(super) fn finish<T>(runtime: Runtime, command: impl Future<Output = T>) -> T {
    let outcome = runtime.block_on(command);
    // Any remaining tasks belong to a node that has stopped or failed.
    runtime.shutdown_background();
    outcome
}

/// Starts the node, calls `announce` once it is serving, and returns after it has stopped.
pub(super) async fn node(
    config: NodeConfig,
    signals: &Signals,
    announce: impl FnOnce(&Node),
) -> anyhow::Result<Outcome> {
    let mut starting = Box::pin(node::launch(config));
    let mut node = tokio::select! {
        biased;
        signal = signals.stop_requested() => {
            tracing::info!(signal, "stop requested while starting");
            return match tokio::time::timeout(START_GRACE, starting).await {
                // Skip the shutdown delay: the node was never ready, so no load balancer routes to it.
                Ok(started) => Ok(outcome(started?.stop(Duration::ZERO).await)),
                Err(_) => Ok(Outcome::Done),
            };
        }
        started = &mut starting => started?,
    };
    announce(&node);
    let dynamic = Arc::clone(node.dynamic());
    let guard = Arc::clone(node.guard());
    let run = async {
        let cause = tokio::select! {
            ending = node.ending() => match ending {
                Ending::Failed(reason) => return Err(reason),
                Ending::Retired => "removal from the cluster",
            },
            signal = signals.stop_requested() => signal,
        };
        let delay = node.shutdown_delay();
        tracing::info!(cause, ?delay, "stop requested");
        node.stop(delay).await
    };
    tokio::select! {
        ended = run => Ok(outcome(ended)),
        never = reload_on_request(signals, &dynamic, &guard) => match never {},
    }
}

async fn reload_on_request(signals: &Signals, dynamic: &DynamicConfig, guard: &Guard) -> Infallible {
    loop {
        signals.reload_requested().await;
        tracing::info!("SIGHUP: reloading configuration files and certificates");
        dynamic.request_reload();
        if let Some(audit) = &guard.audit {
            audit.reopen();
        }
    }
}

fn outcome(ended: Result<(), String>) -> Outcome {
    match ended {
        Ok(()) => {
            tracing::info!("stopped");
            Outcome::Done
        }
        Err(reason) => {
            tracing::error!(reason, "node stopped because of a fatal error");
            Outcome::NodeFailed
        }
    }
}
