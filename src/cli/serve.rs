//! Runs a node until it receives a signal, is removed from the cluster, or fails. Also creates the async runtime for
//! every command.

use std::convert::Infallible;
use std::future::Future;
use std::mem::ManuallyDrop;

use anyhow::Context;
use bristlecone_node::NodeConfig;
use bristlecone_node::server::{Error, Server, ServerInfo};
use futures::FutureExt;
use tokio::runtime::Runtime;

use super::signals::Signals;
use super::{Outcome, systemd};

/// Creates a runtime with one worker thread per core, unless `TOKIO_WORKER_THREADS` overrides that.
pub(super) fn runtime() -> anyhow::Result<Runtime> {
    let threads = super::environment::worker_threads()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build();
    runtime.context("cannot create the async runtime")
}

/// Runs a command on a new runtime.
pub(super) fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    finish(runtime()?, command)
}

/// Runs a command, then shuts the runtime down without waiting for other tasks.
pub(super) fn finish<T>(runtime: Runtime, command: impl Future<Output = T>) -> T {
    // Boxed, so that the runtime is compiled once instead of for each command.
    let outcome = runtime.block_on(command.boxed_local());
    // Any remaining tasks belong to a node that has stopped or failed.
    runtime.shutdown_background();
    outcome
}

/// Starts the node, calls `announce` once it is serving, and returns after it has stopped. The node may not have
/// released its resources by then, so the process must end with [`bristlecone_base::stdio::exit`].
pub(super) async fn node(
    config: NodeConfig,
    signals: &Signals,
    announce: impl FnOnce(&ServerInfo),
) -> anyhow::Result<Outcome> {
    let (server, supervisor) = Server::new(config);
    let ended = async {
        if let Some(info) = server.info().await {
            announce(&info);
        }
        server.ended().await
    };
    // Run the supervisor on the main thread, so that a slow disk during startup blocks no runtime worker, and so does
    // not delay the health probes. Never drop it, or a runtime worker could be left with the last reference to the
    // store, and would have to close it.
    let mut supervisor = ManuallyDrop::new(supervisor);
    let supervisor = async {
        supervisor.as_mut().await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        never = forward_signals(signals, &server) => match never {},
        never = systemd::report(&server, signals) => match never {},
        ended = ended => outcome(ended),
        never = supervisor => never,
    }
}

async fn forward_signals(signals: &Signals, server: &Server) -> Infallible {
    let stop = async { server.request_stop(signals.stop_requested().await) };
    let reload = async {
        loop {
            signals.reload_requested().await;
            tracing::info!("SIGHUP: reloading configuration files and certificates");
            server.reload();
        }
    };
    futures::future::join(stop, reload).await.1
}

fn outcome(ended: Result<(), Error>) -> anyhow::Result<Outcome> {
    if let Err(error) = &ended {
        systemd::set_status(&error.to_string());
    }
    match ended {
        Ok(()) | Err(Error::Removed) => {
            tracing::info!("stopped");
            Ok(Outcome::Done)
        }
        Err(Error::Failed(reason)) => {
            tracing::error!(reason, "node stopped because of a fatal error");
            Ok(Outcome::NodeFailed)
        }
        Err(not_started) => Err(not_started.into()),
    }
}
