//! Opens the metrics, API, HTTP and console ports, and responds on them while the node is still starting. Startup
//! reports its progress to [`Ports`], and finally takes over the listeners.
//!
//! # Contract
//! All ports are bound before anything slow happens. The metrics port is served from then on, and `/readyz` says what
//! startup is doing. The other ports reject calls with the same explanation once the node has to wait for others or
//! [`QUIET_TIME`] has passed. Before that, connections queue in the kernel, so a quick start rejects no client.

pub(crate) mod exposure;
mod guard;
mod protections;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bristlecone_api::auth::{BuiltinClaimMapper, ClaimMapper, Guard};
use bristlecone_api::connection::{Options, Pools};
use bristlecone_api::console::{ConsoleOptions, ConsolePort};
use bristlecone_api::grpc::ApiService;
use bristlecone_api::grpc::unjoined::{self, Seed, StandbySlot, Unjoined};
use bristlecone_api::http::HttpService;
use bristlecone_base::node_health::Health;
use bristlecone_base::tls::{Listener, ServerTls};
use bristlecone_runtime::{SystemClock, Tasks};
use futures::FutureExt;
use futures::future::OptionFuture;
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::timeout;

use self::guard::{new_guard, start_builtin_mapper};
use crate::NodeConfig;
use crate::metrics::{self, Collector};

/// The longest that a starting node leaves API connections unanswered.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// The open ports of a starting node.
#[derive(Debug)]
pub(super) struct Ports {
    pub health: Arc<Health>,
    /// Checks the calls on all ports, during and after startup.
    pub guard: Arc<Guard>,
    /// The guard's claim mapper, if it is the built-in one. Startup must give it the metadata once the node has joined
    /// a cluster.
    pub builtin_mapper: Option<Arc<BuiltinClaimMapper>>,
    /// The advertised address of the API.
    pub api_address: String,
    pub standby: StandbySlot,
    listeners: Option<Listeners>,
    collector: Option<Collector>,
    seed: watch::Sender<Seed>,
    /// Notified when the node has to wait for others. The ports then respond without waiting for [`QUIET_TIME`].
    waiting: Arc<Notify>,
    /// Dropping this stops the temporary servers that respond during startup (`serve_unjoined`).
    _starting: oneshot::Sender<()>,
}

/// The ports for clients.
#[derive(Debug)]
pub(super) struct Listeners {
    api: Listener,
    http: Option<Listener>,
    console: Option<ConsolePort>,
    /// Shared by the three ports, during and after startup.
    pools: Pools,
}

impl Ports {
    /// Binds and serves the metrics port if one is configured, and the ports for clients if `has_api_port` is set.
    ///
    /// # Errors
    /// A port is in use, a TLS or authentication file is invalid, or the audit log cannot be opened.
    pub async fn open(
        config: &NodeConfig,
        has_api_port: bool,
        health: Arc<Health>,
        standby: StandbySlot,
        tasks: &Tasks,
    ) -> anyhow::Result<Self> {
        config.log_exposure();
        let tls = ServerTls::load(config.tls.as_ref(), tasks).await?;
        let builtin_mapper = start_builtin_mapper(&config.auth, Arc::new(SystemClock), tasks).await?;
        let mapper = builtin_mapper.clone().map(|mapper| mapper as Arc<dyn ClaimMapper>);
        let mapper = mapper.or(config.auth.claim_mapper.clone());
        let guard = new_guard(config, mapper, Arc::new(SystemClock), &health, tasks)?;

        let metrics_guard = if config.metrics_insecure {
            Arc::default()
        } else {
            Arc::clone(&guard)
        };
        let metrics_tls = if config.metrics_insecure { None } else { tls.clone() };
        // Bind the metrics port first, so that a client that reaches the API also reaches the metrics.
        let collector = match config.metrics_listen {
            Some(address) => Some(metrics::serve(
                bind(address, metrics_tls).await?,
                Arc::clone(&health),
                metrics_guard,
                tasks,
            )?),
            None => None,
        };
        let listeners = if has_api_port {
            Some(Listeners::bind(config, tls, builtin_mapper.clone()).await?)
        } else {
            None
        };
        let listens = listeners
            .as_ref()
            .map_or(Ok(config.listen), |listeners| listeners.api.socket.local_addr())?;

        let seed = watch::Sender::default();
        let waiting = Arc::new(Notify::new());
        let (starting, started) = oneshot::channel();
        if let Some(listeners) = &listeners {
            let node = Unjoined {
                health: Arc::clone(&health),
                guard: Arc::clone(&guard),
                seed: seed.clone(),
                standby: Arc::clone(&standby),
            };
            tasks.spawn(serve_unjoined(
                listeners.share()?,
                node,
                Arc::clone(&waiting),
                started,
                tasks.clone(),
            ));
        }

        let api_address = advertised(&config.advertise, &listens.to_string());
        Ok(Self {
            health,
            guard,
            builtin_mapper,
            api_address,
            standby,
            listeners,
            collector,
            seed,
            waiting,
            _starting: starting,
        })
    }

    /// Returns the certificates of the API port, if it has TLS.
    pub fn api_tls(&self) -> Option<ServerTls> {
        self.listeners.as_ref()?.api.tls.clone()
    }

    /// Reports a step of startup that needs no other node.
    pub fn report(&self, step: &str) {
        self.health
            .set_unready_reason(Some(format!("the node is starting: {step}")));
    }

    /// Reports why the node has to wait for other nodes or an operator.
    pub fn report_waiting(&self, reason: String) {
        self.health.set_unready_reason(Some(reason));
        self.health.mark_waiting();
        self.waiting.notify_one();
    }

    /// Waits until an operator supplies a seed (the internal address of a member) with `cluster join`.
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
        self.seed
            .subscribe()
            .wait_for(|seed| *seed != Seed::Wanted)
            .await
            .map(drop)?;
        let seed = self
            .given_seed()
            .context("the API port stopped before it received a seed")?;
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

    /// Stops serving the ports for clients, and returns their listeners and the metrics collector for the running node.
    pub fn finish_startup(self) -> (Option<Listeners>, Option<Collector>) {
        (self.listeners, self.collector)
    }
}

impl Listeners {
    /// Returns the address of the HTTP port, if there is one.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http.as_ref()?.socket.local_addr().ok()
    }

    /// Returns the address of the console, if there is one.
    pub fn console_address(&self) -> Option<SocketAddr> {
        self.console.as_ref()?.listener.socket.local_addr().ok()
    }

    /// Serves the ports of a running node, until `stopped` completes and all their connections are closed.
    pub async fn serve(self, service: ApiService, stopped: impl Future<Output = ()> + Send) {
        let Self {
            api,
            http,
            console,
            pools,
        } = self;
        let stopped = stopped.shared();
        let http = http.map(|http| HttpService::listen(&service, http, pools.clone(), stopped.clone().boxed()));
        let console = console.map(|console| console.serve(&service, pools.clone(), stopped.clone().boxed()));
        tokio::join!(
            service.listen(api, pools, stopped.boxed()),
            OptionFuture::from(http),
            OptionFuture::from(console)
        );
    }

    async fn bind(
        config: &NodeConfig,
        tls: Option<ServerTls>,
        mapper: Option<Arc<BuiltinClaimMapper>>,
    ) -> anyhow::Result<Self> {
        let pools = Pools::within_budget(&config.memory, tls.is_some());
        let api = bind(config.listen, tls.clone()).await?;
        let http = bind_http(config, tls.clone()).await?;
        // Bind the console last, so that its default port never takes a port that the operator has chosen for something
        // else.
        let console = match config.console.clone() {
            Some(options) => Some(ConsolePort {
                listener: bind_console(&options, tls).await?,
                options,
                mapper,
            }),
            None => None,
        };
        Ok(Self {
            api,
            http,
            console,
            pools,
        })
    }

    /// Returns second listeners on the same sockets, so that the ports stay open when the real server takes over.
    fn share(&self) -> std::io::Result<Self> {
        let console = self.console.as_ref().map(|console| {
            share(&console.listener).map(|listener| ConsolePort {
                listener,
                options: console.options.clone(),
                mapper: None,
            })
        });
        Ok(Self {
            api: share(&self.api)?,
            http: self.http.as_ref().map(share).transpose()?,
            console: console.transpose()?,
            pools: self.pools.clone(),
        })
    }
}

async fn bind(address: SocketAddr, tls: Option<ServerTls>) -> anyhow::Result<Listener> {
    let socket = bristlecone_base::listen::bind(address)
        .await
        .with_context(|| format!("cannot listen on {address}"))?;
    Ok(Listener { socket, tls })
}

/// Binds the HTTP port, if one is configured. The default port may be taken, for example by another node on this host.
async fn bind_http(config: &NodeConfig, tls: Option<ServerTls>) -> anyhow::Result<Option<Listener>> {
    let Some(address) = config.http_listen else {
        return Ok(None);
    };
    match bind(address, tls).await {
        Err(error) if config.is_http_optional => {
            tracing::warn!("not serving the HTTP API: {error:#}; choose another port with --http-port");
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

async fn bind_console(options: &ConsoleOptions, tls: Option<ServerTls>) -> anyhow::Result<Listener> {
    match bind(options.listen, tls.clone()).await {
        Err(_) if options.may_use_free_port => bind(SocketAddr::new(options.listen.ip(), 0), tls).await,
        bound => bound,
    }
    .context("cannot start the web console (--ui-ip, --ui-port)")
}

fn share(listener: &Listener) -> std::io::Result<Listener> {
    let socket = TcpListener::from_std(SockRef::from(&listener.socket).try_clone()?.into())?;
    Ok(Listener {
        socket,
        tls: listener.tls.clone(),
    })
}

async fn serve_unjoined(
    Listeners {
        api,
        http,
        console,
        pools,
    }: Listeners,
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
    let options = Options::while_starting(pools);
    let http = http.map(|http| {
        bristlecone_api::http::serve_unjoined(http, node.clone(), options.clone(), &tasks, started.clone().boxed())
    });
    let console =
        console.map(|console| console.serve_unjoined(node.clone(), options.clone(), &tasks, started.clone().boxed()));
    let api = unjoined::serve(api, node, options, &tasks, started.boxed());
    tokio::join!(api, OptionFuture::from(http), OptionFuture::from(console));
}

/// Returns the configured advertise address, or the listen address if there is none.
pub(crate) fn advertised(given: &str, listening: &str) -> String {
    if given.is_empty() {
        listening.to_string()
    } else {
        given.to_string()
    }
}
