//! Runs a node until a signal, its removal or a failure ends it.

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::runtime::Runtime;

use super::Outcome;
use super::signals::Signals;
use crate::config::DynamicConfig;
use crate::node::{self, Ending, Env, Node, NodeConfig};

/// How long a start may continue after a signal. A node that is nearly up already has roles in the cluster, and can give
/// them up in order only once it is.
const START_GRACE: Duration = Duration::from_secs(1);

/// A runtime with a thread per core.
pub(super) fn runtime() -> anyhow::Result<Runtime> {
    let threads = super::environment::worker_threads()?;
    tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build().context("no runtime")
}

/// Runs a command on a runtime of its own.
pub(super) fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    finish(runtime()?, command)
}

/// Runs a command as the last use of a runtime.
pub(super) fn finish<T>(runtime: Runtime, command: impl Future<Output = T>) -> T {
    let outcome = runtime.block_on(command);
    // What still runs belongs to a node that was stopped or has failed.
    runtime.shutdown_background();
    outcome
}

/// Starts the node, tells `announce` when it serves, and returns when it has stopped.
pub(super) async fn node(
    config: NodeConfig,
    signals: &Signals,
    announce: impl FnOnce(&Node),
) -> anyhow::Result<Outcome> {
    let env = Env::system(&config)?;
    let mut starting = Box::pin(node::start(config, env));
    let mut node = tokio::select! {
        biased;
        signal = signals.stop_requested() => {
            tracing::info!(signal, "stop requested while starting");
            return match tokio::time::timeout(START_GRACE, starting).await {
                // It was never ready, so no load balancer needs time to notice.
                Ok(started) => Ok(outcome(started?.stop(Duration::ZERO).await)),
                Err(_) => Ok(Outcome::Done),
            };
        }
        started = &mut starting => started?,
    };
    announce(&node);
    let dynamic = Arc::clone(node.dynamic());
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
        never = reload_on_request(signals, &dynamic) => match never {},
    }
}

async fn reload_on_request(signals: &Signals, dynamic: &DynamicConfig) -> Infallible {
    loop {
        signals.reload_requested().await;
        tracing::info!("SIGHUP: reloading the dynamic configuration file, if there is one");
        dynamic.request_reload();
    }
}

fn outcome(ended: Result<(), String>) -> Outcome {
    match ended {
        Ok(()) => {
            tracing::info!("stopped");
            Outcome::Done
        }
        Err(reason) => {
            tracing::error!(reason, "the node cannot go on: it stops");
            Outcome::NodeFailed
        }
    }
}
