//! The metrics and API ports during startup.
//!
//! # Contract
//! Both ports are bound before anything slow happens. The metrics port is served from then on, and `/readyz` says what
//! startup is doing. On the API port, `grpc::unjoined` gives the same reason once the node has to wait for others or
//! [`QUIET_TIME`] has passed. Before that, connections queue in the kernel, so a quick start rejects no client.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bristlecone_storage::runtime::{SystemClock, Tasks};
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::timeout;

use super::guard::{new_guard, start_builtin_mapper};
use super::metrics::{self, Collector};
use super::{NodeConfig, advertised};
use crate::auth::{BuiltinClaimMapper, ClaimMapper, Guard};
use crate::grpc::unjoined::{self, Seed, Unjoined};
use crate::health::Health;
use crate::tls::{Listener, ServerTls};

/// The longest that a starting node leaves API connections unanswered.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// The open ports of a starting node.
#[derive(Debug)]
pub(super) struct Ports {
    pub health: Arc<Health>,
    /// Checks the calls on both ports, during and after startup.
    pub guard: Arc<Guard>,
    /// The guard's claim mapper, if it is the built-in one. It needs the metadata once the node has joined.
    pub builtin_mapper: Option<Arc<BuiltinClaimMapper>>,
    /// The advertised address of the API.
    pub api_address: String,
    api: Option<Listener>,
    collector: Option<Collector>,
    seed: watch::Sender<Seed>,
    /// Ends the quiet time.
    waiting: Arc<Notify>,
    /// Dropping this stops `grpc::unjoined`.
    _starting: oneshot::Sender<()>,
}

impl Ports {
    /// Binds and serves the metrics port if one is configured, and the API port if `has_api_port` is set.
    ///
    /// # Errors
    /// A port is in use, a TLS or authentication file is invalid, or the audit log cannot be opened.
    pub async fn open(
        config: &NodeConfig,
        has_api_port: bool,
        health: Arc<Health>,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        config.log_exposure();
        let tls = ServerTls::load(config.tls.as_ref(), tasks).await?;
        let builtin_mapper = start_builtin_mapper(&config.auth, Arc::new(SystemClock), tasks).await?;
        let mapper = builtin_mapper.clone().map(|mapper| mapper as Arc<dyn ClaimMapper>);
        let guard = new_guard(config, mapper.or(config.auth.claim_mapper.clone()), Arc::new(SystemClock))?;
        let metrics_guard = if config.metrics_insecure { Arc::default() } else { Arc::clone(&guard) };
        let metrics_tls = tls.clone().filter(|_| !config.metrics_insecure);
        // Bind the metrics port first, so that a client that reaches the API also reaches the metrics.
        let collector = match config.metrics_listen {
            Some(address) => {
                Some(metrics::serve(bind(address, metrics_tls).await?, Arc::clone(&health), metrics_guard, tasks)?)
            }
            None => None,
        };
        let api = if has_api_port { Some(bind(config.listen, tls).await?) } else { None };
        let listens = api.as_ref().map_or(Ok(config.listen), |api| api.socket.local_addr())?;
        let (seed, waiting) = (watch::Sender::default(), Arc::new(Notify::new()));
        let (starting, started) = oneshot::channel();
        if let Some(api) = &api {
            // Both servers use the same socket, so the port stays open when the real one takes over.
            let socket = TcpListener::from_std(SockRef::from(&api.socket).try_clone()?.into())?;
            let listener = Listener { socket, tls: api.tls.clone() };
            let node = Unjoined { health: Arc::clone(&health), guard: Arc::clone(&guard), seed: seed.clone() };
            tasks.spawn(serve_unjoined(listener, node, Arc::clone(&waiting), started, tasks.clone()));
        }
        let api_address = advertised(&config.advertise, &listens.to_string());
        Ok(Self { health, guard, builtin_mapper, api_address, api, collector, seed, waiting, _starting: starting })
    }

    /// Reports a step of startup that needs no other node.
    pub fn report(&self, step: &str) {
        self.health.set_unready_reason(Some(format!("the node is starting: {step}")));
    }

    /// Reports why the node has to wait for other nodes or an operator.
    pub fn report_waiting(&self, reason: String) {
        self.health.set_unready_reason(Some(reason));
        self.waiting.notify_one();
    }

    /// Waits until an operator supplies a seed with `cluster join`.
    ///
    /// # Errors
    /// The API port has stopped.
    pub async fn wait_for_seed(&self) -> anyhow::Result<String> {
        let reason = format!(
            "this node belongs to no cluster yet: run `bristlecone cluster join --address {} SEED`, or restart it with \
             --join or --bootstrap",
            self.api_address
        );
        tracing::info!("{reason}");
        self.seed.send_replace(Seed::Wanted);
        self.report_waiting(reason);
        self.seed.subscribe().wait_for(|seed| *seed != Seed::Wanted).await.map(drop)?;
        let seed = self.given_seed().context("the API port stopped before it received a seed")?;
        tracing::info!(seed, "join requested");
        Ok(seed)
    }

    /// Returns the latest seed from `cluster join`, if there is one.
    pub fn given_seed(&self) -> Option<String> {
        match &*self.seed.borrow() {
            Seed::Given(seed) => Some(seed.clone()),
            Seed::NotWanted | Seed::Wanted => None,
        }
    }

    /// Stops serving the API port, and returns its listener and the metrics collector for the running node.
    pub fn finish_startup(self) -> (Option<Listener>, Option<Collector>) {
        (self.api, self.collector)
    }
}

async fn bind(address: SocketAddr, tls: Option<ServerTls>) -> anyhow::Result<Listener> {
    let socket = crate::listen::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
    Ok(Listener { socket, tls })
}

async fn serve_unjoined(
    listener: Listener,
    node: Unjoined,
    waiting: Arc<Notify>,
    mut started: oneshot::Receiver<()>,
    tasks: Tasks,
) {
    tokio::select! {
        biased;
        _ = &mut started => return,
        _ = timeout(QUIET_TIME, waiting.notified()) => {}
    }
    unjoined::serve(listener, node, &tasks, async { drop(started.await) }).await;
}
