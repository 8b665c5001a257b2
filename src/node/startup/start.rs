//! The phases of a node's start, from its first open port to its first client.
//!
//! 1. [`listen`] opens the internal port.
//! 2. [`identify`] reads or obtains the node's identity, and opens the Raft log. A standby stays in this phase until it
//!    is promoted.
//! 3. [`open_groups`] opens the Raft groups. If the state store is damaged, the node repairs it instead, and restarts.
//! 4. [`wiring::assemble`] constructs the components.
//! 5. [`serve`] starts their tasks, waits until a new cluster has its metadata, and then serves clients.

use std::sync::{Arc, OnceLock};

use anyhow::Context;
use bristlecone_api::frontend::batch;
use bristlecone_api::grpc::ApiService;
use bristlecone_base::in_flight::InFlight;
use bristlecone_base::listen::FileBudget;
use bristlecone_base::live_charts::Statistics;
use bristlecone_base::memory::Budget;
use bristlecone_base::node_health::{Clocks, Disk};
use bristlecone_base::token::Tokens;
use bristlecone_base::traces::{NodeIdentity, Tracer};
use bristlecone_config::DynamicConfig;
use bristlecone_diagnostics::doctor::{Inspector, Running};
use bristlecone_diagnostics::node::{LocalLevels, NodeInfo, Sensors};
use bristlecone_engine::metadata::{META_GROUP, MetaObserver};
use bristlecone_engine::shard::Quotas;
use bristlecone_proto::{FeatureLevels, record};
use bristlecone_raft::{Env as RaftEnv, Groups, RaftConfig};
use bristlecone_storage::fatal::FatalError;
use bristlecone_storage::log::{Expect, Log, LogError, LogOptions};
use bristlecone_transport::{Identity, Peers, Policy};
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::backup_setting::BackupSetting;
use super::{restart_check, takeover, token_keys, wiring};
use crate::membership::joins::{Gatekeeper, JoinHandler};
use crate::membership::second_cluster::Callers;
use crate::membership::{bootstrap, copy_check, feature_level, namespaces, second_cluster};
use crate::peer_service::PeerHandler;
use crate::ports::{Listeners, Ports, advertised};
use crate::recovery::{repair, standby};
use crate::{Env, Node, NodeConfig, Role, VERSION, failure, identity, metrics, peer_tls, reconciler, stop};

/// A node that its peers can reach, but that may not know its identity yet.
struct Reachable {
    config: NodeConfig,
    env: Env,
    ports: Ports,
    /// The record that the node reports for itself.
    me: record::Member,
    policy: Arc<HandshakePolicy>,
    peers: Peers,
    server: PeerHandler,
    joins: JoinHandler,
    node_tls: peer_tls::NodeTls,
    dynamic: Arc<DynamicConfig>,
    memory: Arc<Budget>,
    /// Whether the process's resident memory is all the node's own.
    owns_memory: bool,
}

/// The parts of a node once its identity is durable and its log is open.
struct Identified {
    startup: bootstrap::Startup,
    levels: Arc<feature_level::NodeLevels>,
    log: Log,
    observer: Arc<MetaObserver>,
    copy_check: copy_check::CopyCheck,
    fatal_sender: mpsc::UnboundedSender<FatalError>,
    fatal: mpsc::UnboundedReceiver<FatalError>,
}

/// Runs all phases, and returns once the node serves clients.
pub(crate) async fn run(ports: Ports, config: NodeConfig, env: Env) -> anyhow::Result<Node> {
    let ownership = takeover::find(&config, &env, &ports).await?;
    let node = listen(ports, config, env).await?;
    let member = identify(&node).await?;
    if let Some(ownership) = ownership {
        member.observer.see_ownership(ownership);
    }

    node.ports.report("replaying the log");
    let raft = raft_env(&node, &member);
    let Reachable {
        config,
        env,
        ports,
        peers,
        server,
        ..
    } = &node;
    if let Some(repairable) = env.repairable.as_ref().filter(|repairable| repairable.is_rebuilding()) {
        let Identified {
            observer,
            copy_check,
            fatal_sender,
            mut fatal,
            ..
        } = member;
        env.tasks
            .spawn(copy_check.watch(Arc::clone(&ports.health), fatal_sender));
        let view = observer.watch();
        let node_id = raft.node_id;
        let repairer = repair::Repairer {
            config,
            env,
            repairable,
            ports,
            peers,
            server,
            view,
            node_id,
        };
        return Err(tokio::select! {
            biased;
            error = failure(&mut fatal, env) => error.into(),
            outcome = repairer.run(raft) => outcome,
        });
    }

    let groups = open_groups(&node, &member, raft).await?;
    let components = wiring::assemble(config, env, &foundation(&node, &member, groups));
    serve(node, member, components).await
}

/// Opens the internal port.
async fn listen(ports: Ports, config: NodeConfig, env: Env) -> anyhow::Result<Reachable> {
    // A random id of this start, other than 0. Handshakes carry it, so that two processes of one node can be told
    // apart.
    let boot = (env.entropy.next() as u64).max(1);
    let supported = config.feature_levels();
    let policy = Arc::new(HandshakePolicy {
        boot,
        supported,
        ..HandshakePolicy::default()
    });
    let peers = Peers::new(
        Arc::clone(&env.network),
        Arc::clone(&policy) as Arc<dyn Policy>,
        env.tasks.clone(),
    );
    if env.tuning.as_ref().is_some_and(|tuning| !tuning.uses_relays) {
        peers.disable_relays();
    }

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

    let dynamic = match config.dynamic_config.clone() {
        Some(path) => DynamicConfig::load(config.settings.clone(), path, &env.tasks).await?,
        None => DynamicConfig::fixed(config.settings.clone()),
    };
    let dynamic = Arc::new(dynamic.with_memory_limit(config.memory.limit)?);
    // Watch the file from here on, because a standby never gets further.
    env.tasks.spawn(Arc::clone(&dynamic).watch(env.tasks.clone()));

    let server = PeerHandler::default();
    let joins = JoinHandler::new(server.clone());
    let node_tls = peer_tls::NodeTls::open(&config, &env, &peers).await?;
    // Neither dial nor accept members until `Startup::connect` is called.
    peers.hold();
    peers.serve(internal, node_tls.handler(Arc::new(joins.clone())));

    let me = record::Member {
        name: config.node_name.clone(),
        api_address: ports.api_address.clone(),
        internal_address,
        version: VERSION.to_string(),
        feature_level_min: supported.min,
        feature_level_max: supported.max,
        locality: config.locality.clone(),
        peer_key: node_tls.peer_key(),
        ..record::Member::default()
    };
    Ok(Reachable {
        config,
        env,
        ports,
        me,
        policy,
        peers,
        server,
        joins,
        node_tls,
        dynamic,
        memory,
        owns_memory,
    })
}

/// Reads the node's identity, or gets one by bootstrapping or joining, and checks that no other process has it.
async fn identify(node: &Reachable) -> anyhow::Result<Identified> {
    let Reachable {
        config,
        env,
        ports,
        me,
        policy,
        peers,
        joins,
        node_tls,
        ..
    } = node;
    let newcomer = bootstrap::Newcomer {
        config,
        env,
        peers,
        ports,
        callers: Some(&policy.callers),
        me,
    };

    let mut startup = if let Some(existing) = bootstrap::read_identity(newcomer)? {
        existing
    } else if let Some(source) = &config.standby_of {
        Box::pin(standby::run(newcomer, source, joins, &node.dynamic)).await?
    } else {
        bootstrap::obtain_identity(newcomer, joins).await?
    };
    let levels = Arc::new(feature_level::NodeLevels::open(config, env, &startup.identity)?);
    drop(policy.levels.set(Arc::clone(&levels) as Arc<dyn LocalLevels>));
    node_tls.adopt(&startup).await?;
    if !startup.is_new {
        // Set the identity before opening the log, which can be slow. If a copy of this node probes this address in the
        // meantime, it must find that the node is running.
        // The incarnation (the number of this start) is 0 for now, because it is determined from the log.
        policy.set_identity(&record::NodeIdentity {
            incarnation: 0,
            ..startup.identity.clone()
        });
    }

    ports.report("opening the log");
    let (fatal_sender, fatal) = mpsc::unbounded_channel();
    let log = open_log(config, env, &startup, &fatal_sender).await?;
    bootstrap::persist_identity(config, env, &log, &mut startup).await?;
    let identity = startup.identity.clone();
    policy.set_identity(&identity);
    ports.health.repair.set_incarnation(identity.incarnation);

    let observer = MetaObserver::new(Arc::clone(&env.state), Arc::clone(&node.dynamic), fatal_sender.clone())?;
    let observer = Arc::new(observer);
    let view = observer.watch();
    // From here on, handshakes reject members that the metadata lists as removed.
    drop(policy.meta.set(view.clone()));
    anyhow::ensure!(
        !policy.is_removed(identity.node_id),
        identity::removed_message(identity.node_id)
    );

    let seeds = config.role.seeds().to_vec();
    let registered = view
        .borrow()
        .member(identity.node_id)
        .map(|member| member.internal_address.clone());
    let loaded = peers.load_history(&log, &me.internal_address, registered.as_deref());
    loaded.with_context(|| {
        format!(
            "the record of earlier node starts in {} cannot be decoded",
            env.log_dir(config).display()
        )
    })?;

    let mut copy_check = copy_check::CopyCheck::new(identity.node_id, peers.clone(), view.clone(), seeds);
    if !startup.is_new {
        ports.report("checking that this node is not running elsewhere");
        copy_check.before_start().await?;
    }

    // Connect only once the identity is durable, because peers rely on every node that claims to be a member.
    if !startup.creates_groups() {
        startup.connect(peers)?;
    }
    Ok(Identified {
        startup,
        levels,
        log,
        observer,
        copy_check,
        fatal_sender,
        fatal,
    })
}

fn raft_env(
    Reachable {
        config,
        env,
        peers,
        policy,
        ..
    }: &Reachable,
    member: &Identified,
) -> RaftEnv {
    let files = FileBudget::current().storage_reserve;
    let segment_bytes = LogOptions::default().segment_bytes;
    let raft_config = env
        .tuning
        .as_ref()
        .map_or_else(RaftConfig::default, |tuning| tuning.raft.clone());
    RaftEnv {
        node_id: member.startup.identity.node_id,
        log: member.log.clone(),
        state: Arc::clone(&env.state),
        vfs: Arc::clone(&env.vfs),
        transport: Arc::new(peers.clone()),
        tasks: env.tasks.clone(),
        entropy: Arc::clone(&env.entropy),
        observer: member.observer.clone(),
        config: RaftConfig {
            staging_dir: env.snapshots_dir(config),
            append_window_bytes: config.memory.append_window(),
            // Keep at most eight times the memory limit, and at most as many segments as use half of the file
            // descriptors that are reserved for storage.
            keep_log_total_bytes: (config.memory.limit as u64 * 8).min(files as u64 / 2 * segment_bytes),
            feature_level_max: policy.supported.max,
            prompt_group: Some(META_GROUP),
            first_group: Some(META_GROUP),
            ..raft_config
        },
    }
}

/// Opens the stored Raft groups, and creates those of a new node.
async fn open_groups(node: &Reachable, member: &Identified, raft: RaftEnv) -> anyhow::Result<Groups> {
    let Reachable {
        config,
        env,
        peers,
        server,
        ..
    } = node;
    let startup = &member.startup;
    let view = member.observer.watch();

    let groups = Groups::new(raft)?;
    server.set_groups(groups.clone());
    let state_dir = env.data_dir(config)?.state();
    groups
        .open_existing()
        .await
        .with_context(|| format!("cannot open the groups in {}", state_dir.display()))?;

    for member in view
        .borrow()
        .present_members()
        .filter(|member| member.node_id != startup.identity.node_id)
    {
        peers.set_address(member.node_id, &member.internal_address)?;
    }
    bootstrap::open_groups(config, env, &groups, startup).await?;
    if startup.creates_groups() {
        startup.connect(peers)?;
    }
    Ok(groups)
}

/// Starts the tracer and the statistics, and collects what the components are built on.
fn foundation(node: &Reachable, member: &Identified, groups: Groups) -> wiring::Foundation {
    let Reachable {
        config,
        env,
        ports,
        me,
        policy,
        peers,
        dynamic,
        memory,
        owns_memory,
        ..
    } = node;
    let Identified {
        startup: bootstrap::Startup { identity, .. },
        levels,
        fatal_sender,
        ..
    } = member;

    // A node can be renamed, for example when a development directory becomes part of a cluster.
    let name = if me.name.is_empty() {
        identity.node_name.clone()
    } else {
        me.name.clone()
    };
    if let Some(audit) = &ports.guard.audit {
        audit.set_node(&name);
    }

    let tracer = config.tracing.as_ref().map_or_else(Tracer::default, |options| {
        let cluster_id = identity.cluster_id.as_str();
        let node_id = identity.node_id;
        let node = NodeIdentity {
            cluster_id,
            node_id,
            name: &name,
            version: VERSION,
        };
        Tracer::start(options, node, env.clock.clone(), &env.tasks)
    });
    let statistics = Arc::new(Statistics::new(policy.boot));
    // The simulation has no threads, and must not read the real process's resource usage.
    if env.tasks.has_threads() {
        env.tasks.spawn(Arc::clone(&statistics).run());
    }

    let render_metrics = if config.metrics_listen.is_some() {
        metrics::render
    } else {
        || None
    };
    let running = Running {
        dynamic: Arc::clone(dynamic),
        tls: ports.api_tls(),
        render_metrics,
    };
    wiring::Foundation {
        is_new: member.startup.is_new,
        inspector: Arc::new(Inspector::new(config.profile(), Some(running), env.tasks.clone())),
        info: NodeInfo {
            node_id: identity.node_id,
            incarnation: identity.incarnation,
            crashed_incarnation: identity.crashed_incarnation,
            name,
            version: VERSION.to_string(),
            levels: Arc::clone(levels) as Arc<dyn LocalLevels>,
            api_address: me.api_address.clone(),
            internal_address: me.internal_address.clone(),
            is_development: config.is_development,
            // The tokio runtime has a thread for each core that the node may use, and a single one in the simulation.
            cores: u32::try_from(tokio::runtime::Handle::current().metrics().num_workers()).unwrap_or(u32::MAX),
            started: Instant::now(),
        },
        tokens: Arc::new(Tokens::new(&identity.token_key).on_timeline(identity.timeline)),
        guard: Arc::clone(&ports.guard),
        tracer,
        sensors: Sensors {
            disk: Arc::new(Disk::new(Arc::clone(&env.vfs), config.data_dir.as_deref())),
            clocks: Arc::new(Clocks::new(Arc::clone(&env.clock))),
            delays: Arc::default(),
            memory: owns_memory.then(|| Arc::clone(memory)),
            tls: ports.api_tls(),
            quotas: Arc::new(Quotas::new(Arc::clone(dynamic))),
            statistics,
        },
        health: Arc::clone(&ports.health),
        memory: Arc::clone(memory),
        dynamic: Arc::clone(dynamic),
        groups,
        peers: peers.clone(),
        view: member.observer.watch(),
        observer: Arc::clone(&member.observer),
        fatal: fatal_sender.clone(),
    }
}

/// Runs the components. Clients are served once the cluster has its metadata.
async fn serve(node: Reachable, member: Identified, components: wiring::Components) -> anyhow::Result<Node> {
    let Reachable {
        config,
        env,
        ports,
        me,
        policy,
        server,
        joins,
        node_tls,
        ..
    } = node;
    let Identified {
        startup,
        levels,
        log,
        copy_check,
        fatal_sender,
        mut fatal,
        ..
    } = member;
    let wiring::Components {
        meta_actor,
        peer_service,
        frontend,
        admin,
        backup,
        jobs,
        reconciler,
    } = components;
    let identity = startup.identity;
    let seeds = config.role.seeds().to_vec();
    let reconciler::ReconcilerContext {
        meta, queues, health, ..
    } = &*reconciler;

    reconciler::monitor::start(&reconciler, &env.tasks);
    env.tasks.spawn(meta_actor.run());
    if let Some(mapper) = &ports.builtin_mapper {
        mapper.attach(meta.clone());
    }
    env.tasks
        .spawn_service("undo", frontend.dispatcher().clone().undo_starts(queues.undos()));
    node_tls.follow(meta, &seeds);

    let peers = reconciler.peers.clone();
    let guard = Arc::clone(&ports.guard);
    let promotion = standby::while_forming(&config, &env, &me)?;
    joins.set_gatekeeper(Gatekeeper::new(
        &identity,
        promotion,
        meta.clone(),
        peers,
        admin.clone(),
        guard,
    ));
    env.tasks
        .spawn(takeover::keep_saved(env.data_dir(&config)?, env.clone(), meta.watch()));
    env.tasks.spawn(token_keys::follow(
        frontend.tokens().clone(),
        meta.watch(),
        Arc::clone(&env.clock),
    ));

    server.set_service(peer_service);
    env.tasks
        .spawn_service("task matching", queues.clone().run(meta.watch()));
    env.tasks
        .spawn_service("concurrency limits", queues.clone().run_limits(meta.watch()));
    env.tasks
        .spawn(copy_check.watch(Arc::clone(health), fatal_sender.clone()));

    tokio::select! {
        biased;
        error = failure(&mut fatal, &env) => return Err(error.into()),
        founded = bootstrap::finish_founding(&ports, meta, &reconciler.groups, &levels, &identity) => founded?,
    }
    repair::remove_replacement(&env)?;
    standby::finish(&config, &env)?;
    bootstrap::persist_protections(&config, &levels, &identity)?;

    if let Some(uri) = backup.setting() {
        let setting = BackupSetting {
            uri,
            node_name: reconciler.control.node().name.clone(),
            meta: meta.clone(),
            backup: Arc::clone(&backup),
            admin: admin.clone(),
            guard: Arc::clone(&ports.guard),
        };
        env.tasks.spawn(setting.apply());
    }

    let (listeners, collector) = ports.finish_startup();
    let http_address = listeners.as_ref().and_then(Listeners::http_address);
    let console_address = listeners.as_ref().and_then(Listeners::console_address);
    let metrics_address = collector.as_ref().and_then(|collector| collector.address);
    // An application may record the metrics itself, without a metrics port.
    if let Some(collector) = collector.or_else(|| config.is_embedded.then(metrics::Collector::default)) {
        collector.spawn(Arc::clone(&reconciler), admin, &env.tasks);
    }

    if matches!(config.role, Role::Bootstrap { .. }) && config.data_dir.is_some() {
        env.tasks.spawn(second_cluster::watch(
            policy.callers.clone(),
            meta.clone(),
            Arc::clone(health),
        ));
    }
    env.tasks.spawn(feature_level::reconcile(Arc::clone(&reconciler)));
    reconciler::spawn(&reconciler, &env, me, seeds, &fatal_sender);
    let node_id = identity.node_id;
    env.tasks.spawn(restart_check::watch(
        config.clone(),
        env.clone(),
        node_id,
        node_tls,
        Arc::clone(health),
        log,
    ));
    repair::spawn_checks(&reconciler, &env);
    for (name, job) in jobs {
        env.tasks.spawn_service(name, job);
    }

    // Create the namespaces before serving the API, so that the first client finds them.
    namespaces::ensure(&config, &env, meta.clone(), frontend.clone()).await;
    let api_service = ApiService::new(frontend);
    let frontend = api_service.frontend().clone();
    let batch_workers = InFlight::default();
    let batch_work = batch::job::work(
        frontend,
        env.tasks.clone(),
        queues.internal_work(),
        batch_workers.clone(),
    );
    env.tasks.spawn_service("batch worker", batch_work);

    let service = api_service.clone();
    let mut stopping = env.stopping();
    // The wait cannot fail, because the sender lives as long as the node.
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
        http_address,
        console_address,
        metrics_address,
        service,
        running: stop::Running {
            listener,
            batch_workers,
            backup,
        },
    })
}

async fn open_log(
    config: &NodeConfig,
    env: &Env,
    startup: &bootstrap::Startup,
    fatal: &mpsc::UnboundedSender<FatalError>,
) -> anyhow::Result<Log> {
    let options = match (&env.tuning, &config.data_dir) {
        (Some(tuning), _) => tuning.log,
        (None, Some(_)) => LogOptions {
            tail_bytes: config.memory.log,
            queued_bytes: config.memory.log,
            ..LogOptions::default()
        },
        (None, None) => {
            // This node is in memory, so its log is small. But half a segment must be able to hold the largest request,
            // including the copies of its payload in the history and in the state. The dynamic configuration file may
            // raise the payload limit at any time.
            let is_raised = config.settings.core.extra_payload_bytes() > 0 || config.dynamic_config.is_some();
            let segment_bytes = if is_raised { 64 << 20 } else { 32 << 20 };
            LogOptions {
                segment_bytes,
                spare_segments: 1,
                tail_bytes: 4 << 20,
                ..LogOptions::default()
            }
        }
    };

    let dir = env.log_dir(config);
    // The identity file is written only after the log and its watermark (`log.mark`) are durable. So if the file exists
    // and either of them does not, data has been lost.
    let expect = if startup.is_new {
        Expect::Nothing
    } else {
        Expect::LogAndWatermark
    };
    let log = Log::open_expecting(Arc::clone(&env.vfs), dir, expect, options, &env.tasks, &*env.entropy).await;
    let log = log.map_err(|error| match error {
        LogError::Corrupt(_) => anyhow::anyhow!("{error}; {}", identity::REPLACE_ADVICE),
        other => other.into(),
    })?;

    let fatal = fatal.clone();
    log.on_poisoned(Box::new(move |error| {
        drop(fatal.send(FatalError::of(error).context("the log cannot be written")));
    }));
    Ok(log)
}

/// Supplies this node's identity and the list of removed members to the transport's handshake.
#[derive(Debug, Default)]
struct HandshakePolicy {
    identity: RwLock<Option<Identity>>,
    callers: Callers,
    boot: u64,
    supported: FeatureLevels,
    levels: OnceLock<Arc<dyn LocalLevels>>,
    meta: OnceLock<tokio::sync::watch::Receiver<Arc<bristlecone_engine::metadata::MetaView>>>,
}

impl Policy for HandshakePolicy {
    fn identity(&self) -> Identity {
        let unknown = || Identity {
            cluster_id: String::new(),
            node_id: 0,
            incarnation: 0,
            boot: self.boot,
        };
        self.identity.read().clone().unwrap_or_else(unknown)
    }

    fn is_removed(&self, node_id: u64) -> bool {
        let Some(meta) = self.meta.get() else { return false };
        let view = meta.borrow();
        view.member(node_id)
            .is_some_and(|member| member.state() == record::member::State::Removed)
    }

    fn feature_levels(&self) -> FeatureLevels {
        self.supported
    }

    fn excluding_level(&self, levels: FeatureLevels) -> Option<u32> {
        // The cluster's level is at least the one in this node's metadata, which may be stale, and at most the level to
        // which this node's data directory is locked. Reject only a peer that supports nothing in between.
        let known = self.meta.get()?.borrow().cluster.feature_level;
        let locked = self.levels.get()?.locked();
        // Metadata that has not been received yet has level 0, so use at least the lowest supported level.
        let known = known.max(self.supported.min);
        (levels.max < known || levels.min > locked.max(known)).then_some(known)
    }

    fn expected_here(&self, node_id: u64, cluster_id: &str) {
        self.callers.record(node_id, cluster_id);
    }

    fn called_with_other_ca(&self) {
        self.callers.record_stranger();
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
