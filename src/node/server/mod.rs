//! Validates the settings of a node, and supervises it from its start until its resources are released.
//!
//! The CLI and applications that embed a node both use [`Server`]. The `bristlecone` crate states its contract.

pub mod archival_flags;
pub mod auto_setup;
mod builder;
pub mod console_flags;
pub mod container;
mod error;
pub mod files;
mod membership;
pub mod namespace_flags;
mod peer_tls_flags;
pub mod secrets_dir;
pub mod settings;
mod supervisor;
#[cfg(test)]
mod tests;
pub mod tls_flags;
pub mod trace_flags;

use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

pub use builder::ServerBuilder;
pub use error::Error;

use self::supervisor::{Progress, Running};
use crate::NodeConfig;

/// A handle to a node that runs in this process.
///
/// Await [`Server::stop`] before `main` returns: RocksDB can abort a process that exits while a store is open. Dropping
/// the handle also stops the node gracefully, but in the background.
#[derive(Debug)]
#[must_use = "dropping the handle stops the server"]
pub struct Server {
    progress: watch::Receiver<Progress>,
    stop: watch::Sender<Option<&'static str>>,
}

/// The identity and addresses of a started server. A port that was configured as 0 has its real number here.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerInfo {
    /// The id that the cluster assigned to the node.
    pub node_id: u64,
    /// The node's name.
    pub node_name: String,
    /// The id of the node's cluster.
    pub cluster_id: String,
    /// The advertised `host:port` of the gRPC API, which clients and workers connect to.
    pub api_address: String,
    /// The advertised `host:port` for other nodes, which they pass to [`ServerBuilder::join`].
    pub internal_address: String,
    /// Where the JSON API and the Nexus routes are served, if they are.
    pub http_address: Option<SocketAddr>,
    /// Where the web console is served, if it is.
    pub console_address: Option<SocketAddr>,
    /// Where metrics and probes are served, if they are.
    pub metrics_address: Option<SocketAddr>,
}

impl Server {
    /// Returns a builder with the defaults of `bristlecone start`.
    pub fn builder() -> ServerBuilder {
        ServerBuilder::default()
    }

    /// Waits until the API accepts calls. A new node first waits for its cluster, without a time limit.
    ///
    /// # Errors
    /// Why startup failed, or [`Error::Stopped`].
    pub async fn started(&self) -> Result<ServerInfo, Error> {
        match self.info().await {
            Some(info) => Ok(info),
            None => Err(self.wait().await.err().unwrap_or(Error::Stopped)),
        }
    }

    /// Waits until the node is ready, as `/readyz` reports it: it has a quorum, its replicas have caught up, and its
    /// cluster has not stopped for a takeover. There is no time limit.
    ///
    /// # Errors
    /// Why the server has ended instead.
    pub async fn ready(&self) -> Result<ServerInfo, Error> {
        let ready = async {
            loop {
                let running = self.running().await?;
                let mut readiness = running.health.watch_wants_clients();
                let restarted = |progress: &Progress| (!Arc::ptr_eq(&progress.health, &running.health)).then_some(());
                tokio::select! {
                    biased;
                    restart = self.wait_for(restarted) => restart?,
                    true = readiness.wait_for(|ready| *ready).map(|ready| ready.is_ok()) => return Some(running.info),
                }
            }
        };
        tokio::select! {
            // Check for the end first, because a node that has failed may still be marked as ready.
            biased;
            _ = self.ended() => {}
            Some(info) = ready => return Ok(info),
        }
        Err(self.wait().await.err().unwrap_or(Error::Stopped))
    }

    /// Returns why the node is not ready, or `None` if it is. Use it in the application's own readiness probe.
    pub fn unready_reason(&self) -> Option<String> {
        match &*self.progress.borrow() {
            Progress {
                outcome: Some(outcome), ..
            } => Some(outcome.clone().err().unwrap_or(Error::Stopped).to_string()),
            Progress {
                running: Some(running), ..
            } => running.health.redirect_reason(),
            Progress { health, .. } => health
                .unready_reason()
                .or_else(|| Some("the node is starting".to_string())),
        }
    }

    /// Does what SIGHUP does for `bristlecone start`: reopens the audit log, and rereads the dynamic configuration,
    /// certificates and keys without waiting until their changes are noticed.
    pub fn reload(&self) {
        bristlecone_base::tls::reload::request_all();
        let Some(running) = self.progress.borrow().running.clone() else {
            return;
        };
        running.dynamic.request_reload();
        if let Some(audit) = running.guard.upgrade().as_ref().and_then(|guard| guard.audit.as_ref()) {
            audit.reopen();
        }
    }

    /// Waits until the server has ended and released its resources, without asking it to stop.
    ///
    /// # Errors
    /// Why it ended, unless that was [`Server::stop`].
    pub async fn wait(&self) -> Result<(), Error> {
        let outcome = self.ended().await;
        match self.wait_for(|progress| progress.released).await {
            Some(true) => outcome,
            Some(false) | None => {
                // `NotReleased` cannot carry the error with which the server ended, so log that error.
                if let Err(error) = outcome {
                    tracing::error!(%error, "the server has ended");
                }
                Err(Error::NotReleased)
            }
        }
    }

    /// Stops the server gracefully, as SIGTERM does for `bristlecone start`, and waits until it has released its
    /// resources. It can be called at any time, also during startup or repeatedly.
    ///
    /// # Errors
    /// As for [`Server::wait`], if the server failed before or during the stop.
    pub async fn stop(&self) -> Result<(), Error> {
        self.request_stop("the application");
        self.wait().await
    }

    /// Returns a handle, and the future that runs the node. The caller must drive that future, on a thread
    /// that may wait for the disk.
    #[doc(hidden)]
    pub fn new(config: NodeConfig) -> (Self, BoxFuture<'static, ()>) {
        let (stop, stop_requests) = watch::channel(None);
        let (publisher, progress) = watch::channel(Progress::default());
        (
            Self { progress, stop },
            supervisor::supervise(config, stop_requests, publisher).boxed(),
        )
    }

    /// Returns whether the node has done what it can do alone to become ready: it has started, or has had to wait for
    /// other nodes or an operator.
    #[doc(hidden)]
    pub fn depends_on_others(&self) -> bool {
        let progress = self.progress.borrow();
        progress.running.is_some() || progress.health.has_waited()
    }

    /// Begins a graceful stop. `cause` is for the log.
    #[doc(hidden)]
    pub fn request_stop(&self, cause: &'static str) {
        self.stop.send_replace(Some(cause));
    }

    /// Like [`Server::wait`], but does not wait until the resources are released. That suits only a caller that ends
    /// with `_exit`.
    #[doc(hidden)]
    pub async fn ended(&self) -> Result<(), Error> {
        let outcome = self.wait_for(|progress| progress.outcome.clone()).await;
        outcome.unwrap_or_else(|| Err(Error::Failed("the server's tokio runtime has shut down".to_string())))
    }

    /// Like [`Server::started`], but returns `None` as soon as startup has ended in another way.
    #[doc(hidden)]
    pub async fn info(&self) -> Option<ServerInfo> {
        Some(self.running().await?.info)
    }

    /// Waits until the node has started. Returns `None` if the node ends first.
    async fn running(&self) -> Option<Running> {
        let settled = |progress: &Progress| match progress {
            Progress {
                running: None,
                outcome: None,
                ..
            } => None,
            Progress { running, .. } => Some(running.clone()),
        };
        self.wait_for(settled).await.flatten()
    }

    /// Waits until `read` returns a value. Returns `None` if the supervisor was dropped first.
    async fn wait_for<T>(&self, read: impl Fn(&Progress) -> Option<T>) -> Option<T> {
        let mut progress = self.progress.clone();
        let reached = progress.wait_for(|progress| read(progress).is_some()).await.ok()?;
        read(&reached)
    }
}
