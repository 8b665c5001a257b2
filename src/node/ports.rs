//! The metrics, API and HTTP ports during startup.
//!
//! # Contract
//! All ports are bound before anything slow happens. The metrics port is served from then on, and `/readyz` says what
//! startup is doing. The API and HTTP ports give the same reason once the node has to wait for others or
//! [`QUIET_TIME`] has passed. Before that, connections queue in the kernel, so a quick start rejects no client.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bristlecone_storage::runtime::{SystemClock, Tasks};
use futures::FutureExt;
use futures::future::OptionFuture;
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::timeout;

use super::guard::{new_guard, start_builtin_mapper};
use super::metrics::{self, Collector};
use super::{NodeConfig, advertised};
use crate::auth::{BuiltinClaimMapper, ClaimMapper, Guard};
use crate::connection::{Options, Pools};
use crate::grpc::ApiService;
use crate::grpc::unjoined::{self, Seed, Unjoined};
use crate::health::Health;
use crate::http::HttpService;
use crate::tls::{Listener, ServerTls};

/// The longest that a starting node leaves API connections unanswered.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// The open ports of a starting node.
#[derive(Debug)]
pub(super) struct Ports {
    pub health: Arc<Health>,
    /// Checks the calls on all ports, during and after startup.
    pub guard: Arc<Guard>,
    /// The guard's claim mapper, if it is the built-in one. It needs the metadata once the node has joined.
    pub builtin_mapper: Option<Arc<BuiltinClaimMapper>>,
    /// The advertised address of the API.
    pub api_address: String,
    api: Option<Listener>,
    http: Option<Listener>,
    collector: Option<Collector>,
    seed: watch::Sender<Seed>,
    /// Ends the quiet time.
    waiting: Arc<Notify>,
    /// Dropping this stops `grpc::unjoined`.
    _starting: oneshot::Sender<()>,
}

impl Ports {
    /// Binds and serves the metrics port if one is configured, and the API and HTTP ports if `has_api_port` is set.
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
        let api = if has_api_port { Some(bind(config.listen, tls.clone()).await?) } else { None };
        let http = if has_api_port { bind_http(config, tls).await? } else { None };
        let listens = api.as_ref().map_or(Ok(config.listen), |api| api.socket.local_addr())?;
        let (seed, waiting) = (watch::Sender::default(), Arc::new(Notify::new()));
        let (starting, started) = oneshot::channel();
        if let Some(api) = &api {
            let listeners = (share(api)?, http.as_ref().map(share).transpose()?);
            let node = Unjoined { health: Arc::clone(&health), guard: Arc::clone(&guard), seed: seed.clone() };
            tasks.spawn(serve_unjoined(listeners, node, Arc::clone(&waiting), started, tasks.clone()));
        }
        let api_address = advertised(&config.advertise, &listens.to_string());
        Ok(Self {
            health,
            guard,
            builtin_mapper,
            api_address,
            api,
            http,
            collector,
            seed,
            waiting,
            _starting: starting,
        })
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

    /// Stops serving the API and HTTP ports, and returns their listeners and the metrics collector for the running node.
    pub fn finish_startup(self) -> (Option<Listener>, Option<Listener>, Option<Collector>) {
        (self.api, self.http, self.collector)
    }
}

/// Serves the ports of a running node, until `stopped` completes and all their connections are closed.
pub(super) async fn serve(
    api: Listener,
    http: Option<Listener>,
    service: ApiService,
    stopped: impl Future<Output = ()>,
) {
    let pools = Pools::within_budget(&service.frontend().memory().plan, api.tls.is_some());
    let stopped = stopped.shared();
    let http = http.map(|http| HttpService::listen(&service, http, pools.clone(), stopped.clone()));
    tokio::join!(service.listen(api, pools, stopped), OptionFuture::from(http));
}

async fn bind(address: SocketAddr, tls: Option<ServerTls>) -> anyhow::Result<Listener> {
    let socket = crate::listen::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
    Ok(Listener { socket, tls })
}

/// Binds the HTTP port, if one is configured. The default port may be taken, for example by another node on this host.
async fn bind_http(config: &NodeConfig, tls: Option<ServerTls>) -> anyhow::Result<Option<Listener>> {
    let Some(address) = config.http_listen else { return Ok(None) };
    match bind(address, tls).await {
        Err(error) if config.is_http_optional => {
            tracing::warn!("not serving the HTTP API: {error:#}; choose another port with --http-port");
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

/// Returns a second listener on the same socket, so that the port stays open when the real server takes over.
fn share(listener: &Listener) -> std::io::Result<Listener> {
    let socket = TcpListener::from_std(SockRef::from(&listener.socket).try_clone()?.into())?;
    Ok(Listener { socket, tls: listener.tls.clone() })
}

async fn serve_unjoined(
    (api, http): (Listener, Option<Listener>),
    node: Unjoined,
    waiting: Arc<Notify>,
    started: oneshot::Receiver<()>,
    tasks: Tasks,
) {
    let started = started.map(drop).shared();
    tokio::select! {
        biased;
        () = started.clone() => return,
        _ = timeout(QUIET_TIME, waiting.notified()) => {}
    }
    let options = Options::while_starting();
    let http =
        http.map(|http| crate::http::serve_unjoined(http, node.clone(), options.clone(), &tasks, started.clone()));
    tokio::join!(unjoined::serve(api, node, options, &tasks, started), OptionFuture::from(http));
}
