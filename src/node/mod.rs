//! A node: constructs and wires all components at startup, runs their background loops, and shuts them down.
//!
//! # Contract
//! [`launch`] and [`start`] return once the API accepts requests. A new node waits for its cluster without a time
//! limit, but a member starts even without a quorum. Until then, the node's ports say what it is waiting for.
//! [`Node::stop`] shuts down gracefully. After [`Ending::Failed`] its tasks must be stopped: storage or a background
//! task has failed, and continuing could violate the node's guarantees. The same holds after a [`Restart`], with which
//! a start or a running node can end; the caller then starts the node again.

#[cfg(test)]
mod admission_tests;
mod bootstrap;
pub mod config;
mod copy_check;
mod discovery;
mod env;
mod exposure;
mod feature_level;
#[cfg(test)]
mod format_tests;
mod founding;
mod guard;
mod identity;
mod joins;
mod metrics;
mod namespaces;
mod peer_tls;
mod ports;
mod profile;
mod quorum;
mod readiness;
mod reconciler;
mod repair;
mod resources;
mod restart_check;
pub mod restore;
mod second_cluster;
mod stop;
mod token_keys;
mod wiring;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use bristlecone_proto::{FeatureLevels, record};
use bristlecone_raft::{Env as RaftEnv, Groups, RaftConfig};
use bristlecone_storage::log::{Expect, Log, LogError, LogOptions};
use bristlecone_storage::vfs::RealVfs;
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::service::Routes;

pub use config::{NodeConfig, Role, TestService};
pub use env::{Env, SystemEntropy, Tuning};
pub use identity::DataDir;
pub use peer_tls::{PeerCertificates, PeerTlsOptions};
pub use repair::{Restart, StoreFiles};
pub use resources::Resources;
pub use restart_check::ConfigSource;

use self::joins::{Gatekeeper, JoinHandler};
use self::ports::{Listeners, Ports};
use self::second_cluster::Callers;
use crate::auth::Guard;
use crate::config::DynamicConfig;
use crate::diagnostics::{Inspector, Running};
use crate::grpc::{self, ApiService};
use crate::health::{Clocks, Disk, Health};
use crate::in_flight::InFlight;
use crate::matching::Queues;
use crate::memory::Budget;
use crate::metadata::{META_GROUP, Meta, MetaObserver};
use crate::routing::{ClusterControl, LocalLevels, NamespaceData, NodeInfo, PeerHandler, Sensors};
use crate::shard::Quotas;
use crate::statistics::Statistics;
use crate::token::Tokens;
use crate::trace::{NodeIdentity, Tracer};
use crate::transport::{Identity, Peers, Policy};

/// This program's version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The commit that this binary was built from, or `unknown`. Set by `src/build.rs`.
pub const COMMIT: &str = env!("BRISTLECONE_BUILD_COMMIT");

/// A running node.
#[derive(Debug)]
pub struct Node {
    env: Env,
    config: NodeConfig,
    reconciler: Arc<reconciler::ReconcilerContext>,
    cluster_id: String,
    fatal: mpsc::UnboundedReceiver<String>,
    api_address: String,
    http_address: Option<SocketAddr>,
    console_address: Option<SocketAddr>,
    metrics_address: Option<SocketAddr>,
    service: ApiService,
    running: stop::Running,
}

/// Why a node stops without having been asked to.
#[derive(Debug)]
pub enum Ending {
    /// It is being removed from the cluster. The caller should run [`Node::stop`].
    Retired,
    /// It failed for the given reason, and its tasks must be stopped at once.
    Failed(String),
    /// Its state store is damaged. Its tasks must be stopped at once, and the next start repairs the store.
    Restart(Restart),
}

/// Supplies this node's identity and the list of removed members to the transport's handshake.
#[derive(Debug, Default)]
struct HandshakePolicy {
    identity: RwLock<Option<Identity>>,
    callers: Callers,
    boot: u64,
    supported: FeatureLevels,
    levels: OnceLock<Arc<dyn LocalLevels>>,
    meta: OnceLock<tokio::sync::watch::Receiver<Arc<crate::metadata::MetaView>>>,
}

impl Policy for HandshakePolicy {
    fn identity(&self) -> Identity {
        let unknown = || Identity { cluster_id: String::new(), node_id: 0, incarnation: 0, boot: self.boot };
        self.identity.read().clone().unwrap_or_else(unknown)
    }

    fn is_removed(&self, node_id: u64) -> bool {
        let Some(meta) = self.meta.get() else { return false };
        let view = meta.borrow();
        view.member(node_id).is_some_and(|member| member.state() == record::member::State::Removed)
    }

    fn feature_levels(&self) -> FeatureLevels {
        self.supported
    }

    fn excluding_level(&self, levels: FeatureLevels) -> Option<u32> {
        // The cluster's level is at least the one in this node's metadata, which may be stale, and at most the locked
        // one. Reject only a peer that supports nothing in between.
        let (known, locked) = (self.meta.get()?.borrow().cluster.feature_level, self.levels.get()?.locked());
        (levels.max < known || levels.min > locked.max(known)).then_some(known)
    }

    fn expected_here(&self, node_id: u64, cluster_id: &str) {
        self.callers.record(node_id, cluster_id);
    }
}

impl HandshakePolicy {
    fn set_identity(&self, identity: &record::NodeIdentity) {
        *self.identity.write() = Some(Identity {
            cluster_id: identity.cluster_id.clone(),
            node_id: identity.node_id,
            incarnation: identity.incarnation,
            boot: self.boot,
        });
    }
}

/// Starts a node on the operating system's network and disk. Unlike [`Env::system`] followed by [`start`], this
/// responds to probes while the state store opens, and waits for `cluster join` if the data directory is empty and the
/// role is [`Role::Restart`]. Dropping the future abandons the start. Whatever the outcome, the node's tasks run until
/// the caller releases `resources`.
///
/// # Errors
/// As for [`Env::system`] and [`start`].
pub async fn launch(mut config: NodeConfig, resources: &Resources) -> anyhow::Result<Node> {
    let lock = Env::lock(&config)?;
    // If the check fails, opening the directory reports the error.
    let lacks = |name| config.data_dir.as_ref().is_some_and(|dir| matches!(dir.join(name).try_exists(), Ok(false)));
    let is_empty = lacks("identity") && lacks("restored");
    let disk = Disk::new(Arc::new(RealVfs), config.data_dir.as_deref());
    let mut has_room = disk.make_room_to_start();
    let ports = Ports::open(&config, true, resources.health(), resources.tasks()).await?;
    if !has_room {
        tracing::error!("the disk is full; waiting for space");
        ports.report("waiting for space on its full disk");
    }
    while !has_room {
        tokio::time::sleep(Duration::from_secs(1)).await;
        has_room = disk.make_room_to_start();
    }
    if is_empty && config.role == Role::Restart {
        config.role = Role::Join { seeds: vec![ports.wait_for_seed().await?] };
    }
    ports.report("opening the state store");
    let env = resources.open(&config, lock).await?;
    start_on(ports, config, env).await
}

/// Starts a node in the given environment.
///
/// # Errors
/// Fails with a message for the operator if the data directory is corrupt, a copy, from another cluster, or from a
/// removed node; if a port is in use; or if joining is rejected for good. Fails with [`Restart`] during a repair.
pub async fn start(config: NodeConfig, env: Env) -> anyhow::Result<Node> {
    let ports = Ports::open(&config, env.api_port, Arc::default(), &env.tasks).await?;
    start_on(ports, config, env).await
}

async fn start_on(ports: Ports, config: NodeConfig, env: Env) -> anyhow::Result<Node> {
    let started = Box::pin(try_start(ports, config.clone(), env.clone())).await;
    started.map_err(|error| repair::after_failed_start(&config, &env, error))
}

async fn try_start(ports: Ports, config: NodeConfig, env: Env) -> anyhow::Result<Node> {
    let boot = (env.entropy.next() as u64).max(1);
    let supported = config.feature_levels();
    let policy = Arc::new(HandshakePolicy { boot, supported, ..HandshakePolicy::default() });
    let peers = Peers::new(Arc::clone(&env.network), Arc::clone(&policy) as Arc<dyn Policy>, env.tasks.clone());
    let memory = Budget::new(config.memory);
    peers.set_memory(Arc::clone(&memory));
    // Watch the process's resident memory only if it is all the node's own. A simulated or embedded node shares its
    // process, and an in-memory node's stored data would be counted as memory in use.
    let owns_memory = env.tasks.has_threads() && !config.is_embedded && config.data_dir.is_some();
    if owns_memory {
        tracing::info!(limit_bytes = config.memory.limit, "memory budget");
        env.tasks.spawn(Arc::clone(&memory).watch_resident_size());
    }
    let internal = env.network.listen(&config.internal_listen.to_string()).await;
    let internal = internal.with_context(|| format!("cannot listen on {}", config.internal_listen))?;
    let internal_address = advertised(&config.internal_advertise, &internal.local_address());
    let api_address = ports.api_address.clone();
    let dynamic = Arc::new(match config.dynamic_config.clone() {
        Some(path) => DynamicConfig::load(config.settings.clone(), path, &env.tasks).await?,
        None => DynamicConfig::fixed(config.settings.clone()),
    });
    let server = PeerHandler::default();
    let joins = JoinHandler::new(server.clone());
    let node_tls = peer_tls::NodeTls::open(&config, &env, &peers).await?;
    peers.hold();
    peers.serve(internal, node_tls.handler(Arc::new(joins.clone())));

    let me = record::Member {
        name: config.node_name.clone(),
        api_address: api_address.clone(),
        internal_address: internal_address.clone(),
        version: VERSION.to_string(),
        feature_level_min: supported.min,
        feature_level_max: supported.max,
        locality: config.locality.clone(),
        peer_key: node_tls.peer_key(),
        ..record::Member::default()
    };
    let newcomer = bootstrap::Newcomer {
        config: &config,
        env: &env,
        peers: &peers,
        ports: &ports,
        callers: &policy.callers,
        me: &me,
    };
    let mut startup = bootstrap::identify(newcomer, &joins).await?;
    let levels = Arc::new(feature_level::NodeLevels::open(&config, &env, &startup.identity)?);
    drop(policy.levels.set(Arc::clone(&levels) as Arc<dyn LocalLevels>));
    node_tls.adopt(&startup).await?;
    if !startup.is_new {
        // Set the identity before opening the log, which can be slow. If a copy of this node probes this address in the
        // meantime, it must find that the node is running.
        policy.set_identity(&record::NodeIdentity { incarnation: 0, ..startup.identity.clone() });
    }
    ports.report("opening the log");
    let (fatal_sender, mut fatal) = mpsc::unbounded_channel();
    let log = open_log(&config, &env, &startup, &fatal_sender).await?;
    bootstrap::persist_identity(&config, &env, &log, &mut startup).await?;
    let identity = startup.identity.clone();
    policy.set_identity(&identity);
    ports.health.repair.set_incarnation(identity.incarnation);

    let observer = Arc::new(MetaObserver::new(Arc::clone(&env.state), fatal_sender.clone())?);
    let view = observer.watch();
    // From here on, handshakes reject members that the metadata lists as removed.
    drop(policy.meta.set(view.clone()));
    anyhow::ensure!(!policy.is_removed(identity.node_id), identity::removed_message(identity.node_id));
    let seeds = config.role.seeds().to_vec();
    let registered = view.borrow().member(identity.node_id).map(|member| member.internal_address.clone());
    let loaded = peers.load_history(&log, &internal_address, registered.as_deref());
    loaded.with_context(|| format!("the record of runs in {} cannot be decoded", env.log_dir(&config).display()))?;
    let mut copy_check = copy_check::CopyCheck::new(identity.node_id, peers.clone(), view.clone(), seeds.clone());
    if !startup.is_new {
        ports.report("checking that this node is not running elsewhere");
        copy_check.before_start().await?;
    }
    // Connect only once the identity is durable, because peers rely on every node that claims to be a member.
    if !startup.creates_groups() {
        startup.connect(&peers)?;
    }
    ports.report("replaying the log");
    let raft_config = env.tuning.as_ref().map_or_else(RaftConfig::default, |tuning| tuning.raft.clone());
    let raft = RaftEnv {
        node_id: identity.node_id,
        log,
        state: Arc::clone(&env.state),
        vfs: Arc::clone(&env.vfs),
        transport: Arc::new(peers.clone()),
        tasks: env.tasks.clone(),
        entropy: Arc::clone(&env.entropy),
        observer,
        config: RaftConfig {
            staging_dir: env.snapshots_dir(&config),
            append_window_bytes: config.memory.append_window(),
            feature_level_max: supported.max,
            prompt_group: Some(META_GROUP),
            ..raft_config
        },
    };
    if let Some(repairable) = env.repairable.as_ref().filter(|repairable| repairable.is_rebuilding()) {
        env.tasks.spawn(copy_check.watch(Arc::clone(&ports.health), fatal_sender));
        let (config, env, ports, peers, server) = (&config, &env, &ports, &peers, &server);
        let repairer =
            repair::Repairer { config, env, repairable, ports, peers, server, view, node_id: identity.node_id };
        return Err(tokio::select! {
            biased;
            reason = failure(&mut fatal, env) => anyhow::anyhow!(reason),
            outcome = repairer.run(raft) => outcome,
        });
    }
    let groups = Groups::new(raft)?;
    server.set_groups(groups.clone());
    let state_dir = env.data_dir(&config)?.state();
    groups.open_existing().await.with_context(|| format!("cannot open the groups in {}", state_dir.display()))?;
    for member in view.borrow().present_members().filter(|member| member.node_id != identity.node_id) {
        peers.set_address(member.node_id, &member.internal_address)?;
    }
    bootstrap::open_groups(&config, &env, &groups, &startup).await?;
    if startup.creates_groups() {
        startup.connect(&peers)?;
    }

    // A node can be renamed, for example when a development directory becomes part of a cluster.
    let name = if me.name.is_empty() { identity.node_name.clone() } else { me.name.clone() };
    if let Some(audit) = &ports.guard.audit {
        audit.set_node(&name);
    }
    let tracer = config.tracing.as_ref().map_or_else(Tracer::default, |options| {
        let (cluster_id, node_id) = (identity.cluster_id.as_str(), identity.node_id);
        let node = NodeIdentity { cluster_id, node_id, name: &name, version: VERSION };
        Tracer::start(options, node, env.clock.clone(), &env.tasks)
    });
    let statistics = Arc::new(Statistics::new(boot));
    // The simulation must not read the process's usage.
    if env.tasks.has_threads() {
        env.tasks.spawn(Arc::clone(&statistics).run());
    }
    let render_metrics = if config.metrics_listen.is_some() { metrics::render } else { || None };
    let running = Running { dynamic: Arc::clone(&dynamic), tls: ports.api_tls(), render_metrics };
    let foundation = wiring::Foundation {
        inspector: Inspector::new(config.profile(), Some(running), env.tasks.clone()),
        info: NodeInfo {
            node_id: identity.node_id,
            name,
            version: VERSION.to_string(),
            levels: Arc::clone(&levels) as Arc<dyn LocalLevels>,
            api_address: api_address.clone(),
            internal_address,
            is_development: config.is_development,
            started: Instant::now(),
        },
        tokens: Tokens::new(&identity.token_key).on_timeline(identity.timeline),
        guard: Arc::clone(&ports.guard),
        tracer,
        sensors: Sensors {
            disk: Arc::new(Disk::new(Arc::clone(&env.vfs), config.data_dir.as_deref())),
            clocks: Arc::new(Clocks::new(Arc::clone(&env.clock))),
            memory: owns_memory.then(|| Arc::clone(&memory)),
            tls: ports.api_tls(),
            quotas: Arc::new(Quotas::new(Arc::clone(&dynamic))),
            statistics,
        },
        health: Arc::clone(&ports.health),
        memory: Arc::clone(&memory),
        dynamic: Arc::clone(&dynamic),
        backup_keys: config.backup_keys.clone(),
        groups,
        peers,
        view,
        fatal: fatal_sender.clone(),
    };
    let wiring::Components {
        meta_actor,
        peer_service,
        frontend,
        admin,
        namespace_deletion,
        archiver,
        outbound,
        backup_job,
        reconciler,
    } = wiring::assemble(&config, &env, foundation);
    let reconciler::ReconcilerContext { meta, queues, health, .. } = &*reconciler;
    env.tasks.spawn(meta_actor.run());
    if let Some(mapper) = &ports.builtin_mapper {
        mapper.attach(meta.clone());
    }
    env.tasks.spawn_service("undo", frontend.dispatcher().clone().undo_starts(queues.undos()));
    node_tls.follow(meta, &seeds);
    let (peers, guard) = (reconciler.peers.clone(), Arc::clone(&ports.guard));
    joins.set_gatekeeper(Gatekeeper::new(&identity, meta.clone(), peers, admin.clone(), guard));
    env.tasks.spawn(token_keys::follow(frontend.tokens().clone(), meta.watch(), Arc::clone(&env.clock)));
    server.set_service(peer_service);
    env.tasks.spawn_service("task matching", queues.clone().run(meta.watch()));
    env.tasks.spawn_service("concurrency limits", queues.clone().run_limits(meta.watch()));
    env.tasks.spawn(copy_check.watch(Arc::clone(health), fatal_sender.clone()));
    tokio::select! {
        biased;
        reason = failure(&mut fatal, &env) => anyhow::bail!(reason),
        founded = bootstrap::finish_founding(&ports, meta, &levels, &identity) => founded?,
    }
    let (listeners, collector) = ports.finish_startup();
    let http_address = listeners.as_ref().and_then(Listeners::http_address);
    let console_address = listeners.as_ref().and_then(Listeners::console_address);
    let metrics_address = collector.as_ref().and_then(|collector| collector.address);
    // An application may record the metrics itself, without a metrics port.
    if let Some(collector) = collector.or_else(|| config.is_embedded.then(metrics::Collector::default)) {
        collector.spawn(metrics::GaugeSources { node: Arc::clone(&reconciler), memory }, &env.tasks);
    }
    if matches!(config.role, Role::Bootstrap { .. }) && config.data_dir.is_some() {
        env.tasks.spawn(second_cluster::watch(policy.callers.clone(), meta.clone(), Arc::clone(health)));
    }
    env.tasks.spawn(feature_level::reconcile(Arc::clone(&reconciler), me.clone()));
    reconciler::spawn(&reconciler, &env, me, seeds, &fatal_sender);
    let (node_id, log) = (identity.node_id, reconciler.groups.log().clone());
    env.tasks.spawn(restart_check::watch(config.clone(), env.clone(), node_id, node_tls, Arc::clone(health), log));
    repair::spawn_checks(&reconciler, &env);
    env.tasks.spawn_service("namespace deletion", namespace_deletion.run());
    env.tasks.spawn_service("worker deployments", crate::jobs::deployments::run(frontend.clone()));
    let backup = backup_job.agent();
    env.tasks.spawn_service("backup", backup_job.run());
    env.tasks.spawn_service("archiver", archiver);
    env.tasks.spawn_service("outbound calls", outbound);
    env.tasks.spawn(dynamic.watch(env.tasks.clone()));
    // Create the namespaces before serving the API, so that the first client finds them.
    namespaces::ensure(&config, &env, meta.clone()).await;
    let api_service = ApiService::new(frontend, Routes::new(grpc::admin_server(admin)));
    let internal_work = queues.internal_work();
    let batch_workers = InFlight::default();
    let batch_work = crate::jobs::batch::work(
        api_service.frontend().clone(),
        env.tasks.clone(),
        internal_work,
        batch_workers.clone(),
    );
    env.tasks.spawn_service("batch worker", batch_work);
    let service = api_service.clone();
    let mut stopping = env.stopping();
    // The sender lives as long as the node.
    let stopped = async move { drop(stopping.wait_for(|stop| *stop).await) };
    let (listening, listener) = oneshot::channel();
    if let Some(listeners) = listeners {
        env.tasks.spawn(async move {
            listeners.serve(api_service, stopped).await;
            drop(listening);
        });
    }
    Ok(Node {
        env,
        config,
        reconciler,
        cluster_id: identity.cluster_id,
        fatal,
        api_address,
        http_address,
        console_address,
        metrics_address,
        service,
        running: stop::Running { listener, batch_workers, backup },
    })
}

async fn open_log(
    config: &NodeConfig,
    env: &Env,
    startup: &bootstrap::Startup,
    fatal: &mpsc::UnboundedSender<String>,
) -> anyhow::Result<Log> {
    let options = match (&env.tuning, &config.data_dir) {
        (Some(tuning), _) => tuning.log,
        (None, Some(_)) => {
            LogOptions { tail_bytes: config.memory.log, queued_bytes: config.memory.log, ..LogOptions::default() }
        }
        (None, None) => {
            // Half a segment must be able to hold the largest request, including the copies of its payload in the
            // history and in the state.
            LogOptions { segment_bytes: 32 << 20, spare_segments: 1, tail_bytes: 4 << 20, ..LogOptions::default() }
        }
    };
    let dir = env.log_dir(config);
    let expect = match startup {
        bootstrap::Startup { is_new: true, .. } => Expect::Nothing,
        startup if startup.identity.log_tracked => Expect::LogAndMark,
        _ => Expect::Log,
    };
    let log = Log::open_expecting(Arc::clone(&env.vfs), dir, expect, options, &env.tasks, &*env.entropy).await;
    let log = log.map_err(|error| match error {
        LogError::Corrupt(_) => anyhow::anyhow!("{error}; {}", identity::REPLACE_ADVICE),
        other => other.into(),
    })?;
    let fatal = fatal.clone();
    log.on_poisoned(Box::new(move |error| drop(fatal.send(format!("the log cannot be written: {error}")))));
    Ok(log)
}

/// Handles to a running node's components, with which the simulation inspects and disturbs it.
#[derive(Debug, Clone)]
pub struct Internals {
    /// The metadata service.
    pub meta: Meta,
    /// The node's Raft groups.
    pub groups: Groups,
    /// The connections to other nodes.
    pub peers: Peers,
    /// The task queues.
    pub queues: Queues,
    /// The node's health.
    pub health: Arc<Health>,
    /// The clocks and delays of this node and its peers.
    pub clocks: Arc<Clocks>,
    /// Status reports and leadership transfer.
    pub control: Arc<ClusterControl>,
    /// Scans for the data of a namespace.
    pub namespace_data: Arc<NamespaceData>,
}

impl Node {
    /// Returns the identity and addresses of this node.
    pub fn info(&self) -> &NodeInfo {
        self.reconciler.control.node()
    }

    /// Returns the dynamic configuration.
    pub fn dynamic(&self) -> &Arc<DynamicConfig> {
        self.service.frontend().dynamic()
    }

    /// Returns the guard of client calls.
    pub fn guard(&self) -> &Arc<Guard> {
        self.service.frontend().guard()
    }

    /// Returns handles to the node's components, for tests.
    pub fn internals(&self) -> Internals {
        let ctx = &self.reconciler;
        Internals {
            meta: ctx.meta.clone(),
            groups: ctx.groups.clone(),
            peers: ctx.peers.clone(),
            queues: ctx.queues.clone(),
            health: Arc::clone(&ctx.health),
            clocks: Arc::clone(&ctx.clocks),
            control: Arc::clone(&ctx.control),
            namespace_data: Arc::clone(self.service.frontend().namespace_data()),
        }
    }

    /// Returns the id of the node's cluster.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the advertised address (`host:port`) of the gRPC API.
    pub fn api_address(&self) -> &str {
        &self.api_address
    }

    /// Returns the address of the HTTP port, if the node has one.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http_address
    }

    /// Returns the address of the web console, if the node serves it.
    pub fn console_address(&self) -> Option<SocketAddr> {
        self.console_address
    }

    /// Returns the address of the metrics port, if the node has one.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_address
    }

    /// Returns the gRPC API as a service that can be called in-process.
    pub fn service(&self) -> ApiService {
        self.service.clone()
    }

    /// Returns the advertised address (`host:port`) for other nodes.
    pub fn internal_address(&self) -> &str {
        &self.info().internal_address
    }

    /// Waits until the node fails, needs a repair, or is asked to stop because it is being removed.
    pub async fn ending(&mut self) -> Ending {
        let health = &self.reconciler.health;
        let reason = tokio::select! {
            biased;
            reason = failure(&mut self.fatal, &self.env) => reason,
            reason = repair::damaged(&self.env, &self.reconciler) => reason,
            () = health.retirement_requested() => return Ending::Retired,
        };
        repair::after_failure(self, reason)
    }
}

/// Waits for a fatal error and returns its description.
async fn failure(fatal: &mut mpsc::UnboundedReceiver<String>, env: &Env) -> String {
    tokio::select! {
        // Prefer the fatal error. A storage failure also ends tasks, and it explains more than the end of a task.
        biased;
        Some(reason) = fatal.recv() => reason,
        reason = env.tasks.failed() => reason,
    }
}

/// Returns the configured advertise address, or the listen address if there is none.
fn advertised(given: &str, listening: &str) -> String {
    if given.is_empty() { listening.to_string() } else { given.to_string() }
}
