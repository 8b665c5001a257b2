//! Constructs the components of a node, lower layers first, and gives each one its dependencies. `start.rs` calls
//! [`assemble`] once the Raft groups are open.

use std::sync::Arc;

use bristlecone_api::auth::Guard;
use bristlecone_api::frontend::admin_service::Admin;
use bristlecone_api::frontend::deployments;
use bristlecone_api::frontend::{Backends, Frontend};
use bristlecone_archive::archiver::Archiver;
use bristlecone_archive::locations::ArchiveLocations;
use bristlecone_backup::agent::{BackupAgent, BackupContext};
use bristlecone_backup::coordinator::BackupJob;
use bristlecone_base::memory::{Budget, CacheShare};
use bristlecone_base::node_health::{Health, ReadFailures};
use bristlecone_base::token::Tokens;
use bristlecone_base::traces::Tracer;
use bristlecone_config::DynamicConfig;
use bristlecone_diagnostics::doctor::{Diagnoser, Inspector};
use bristlecone_diagnostics::node::{ClusterControl, NodeInfo, Sensors};
use bristlecone_engine::matching::{Queues, WorkerRegistry};
use bristlecone_engine::metadata::{META_GROUP, Meta, MetaActor, MetaObserver, MetaView, time_mark};
use bristlecone_engine::migration::MigrationScanner;
use bristlecone_engine::routing::{
    HistoryClient, LocalStore, NamespaceData, Router, ShardSender, TaskDispatcher, VisibilityClient, WorkflowClient,
};
use bristlecone_engine::shard::{ShardContext, Shards, TestClock};
use bristlecone_raft::Groups;
use bristlecone_storage::fatal::FatalError;
use bristlecone_transport::Peers;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, watch};

use crate::jobs::indexing::Indexing;
use crate::jobs::namespace_deletion::NamespaceDeletion;
use crate::jobs::outbound;
use crate::jobs::outbound::call::Services;
use crate::jobs::outbound::http::HttpClient;
use crate::jobs::workflow_limits::WorkflowCounting;
use crate::peer_service::PeerService;
use crate::reconciler::ReconcilerContext;
use crate::{Env, NodeConfig, TestService};

/// Most idle entities that one shard caches.
const ENTITIES_MAX: usize = 8_000;

/// The resources that startup has opened by the time the components can be constructed.
pub(crate) struct Foundation {
    pub info: NodeInfo,
    /// Whether this is the node's first start.
    pub is_new: bool,
    pub inspector: Arc<Inspector>,
    pub tokens: Arc<Tokens>,
    pub guard: Arc<Guard>,
    pub tracer: Tracer,
    pub sensors: Sensors,
    pub health: Arc<Health>,
    pub memory: Arc<Budget>,
    pub dynamic: Arc<DynamicConfig>,
    pub groups: Groups,
    pub peers: Peers,
    pub view: watch::Receiver<Arc<MetaView>>,
    pub observer: Arc<MetaObserver>,
    /// Receives the reason when the node has to stop.
    pub fatal: mpsc::UnboundedSender<FatalError>,
}

/// The top-level components, none of which is running yet.
pub(crate) struct Components {
    pub meta_actor: MetaActor,
    pub peer_service: PeerService,
    pub frontend: Frontend,
    pub admin: Admin,
    pub backup: Arc<BackupAgent>,
    /// The background jobs, with their names.
    pub jobs: [(&'static str, BoxFuture<'static, ()>); 10],
    pub reconciler: Arc<ReconcilerContext>,
}

/// The clients through which a node reaches the shards and the task queues of the cluster.
struct Clients {
    meta: Meta,
    shards: Shards,
    queues: Queues,
    router: Router,
    store: LocalStore,
    history: HistoryClient,
    dispatcher: TaskDispatcher,
    visibility: Arc<VisibilityClient>,
    namespace_data: Arc<NamespaceData>,
    workers: Arc<WorkerRegistry>,
    archive_locations: Arc<ArchiveLocations>,
}

/// Constructs the components of a node. Starts no tasks.
pub(crate) fn assemble(config: &NodeConfig, env: &Env, base: &Foundation) -> Components {
    let me = base.info.node_id;
    let clocks = &base.sensors.clocks;
    let group = base
        .groups
        .group(META_GROUP)
        .expect("startup has opened the metadata group");
    let (meta, meta_actor) = Meta::new(
        me,
        group,
        base.view.clone(),
        base.peers.clone(),
        clocks.clone(),
        base.dynamic.clone(),
    );
    let read_failures = ReadFailures::new(base.fatal.clone());
    let clients = clients(config, env, base, meta, read_failures.clone());
    let Clients {
        meta,
        shards,
        queues,
        router,
        dispatcher,
        visibility,
        namespace_data,
        ..
    } = &clients;

    let control = Arc::new(ClusterControl::new(
        base.info.clone(),
        router.clone(),
        base.groups.clone(),
        queues.clone(),
        base.health.clone(),
        base.sensors.clone(),
        clients.archive_locations.clone(),
    ));
    let backup = backup_agent(config, env, base, &clients);
    let inspector = base.inspector.clone();
    let diagnoser = Arc::new(Diagnoser::new(
        me,
        router.clone(),
        inspector,
        clocks.clone(),
        env.clock.clone(),
    ));

    let peer_service = PeerService {
        router: router.clone(),
        history: clients.history.clone(),
        dispatcher: dispatcher.clone(),
        visibility: visibility.clone(),
        namespace_data: namespace_data.clone(),
        migration_scanner: MigrationScanner::new(router.clone(), clients.store.clone()),
        workers: clients.workers.clone(),
        control: control.clone(),
        backup: backup.clone(),
        diagnoser: diagnoser.clone(),
        queues: queues.clone(),
        clocks: clocks.clone(),
        tracer: base.tracer.clone(),
    };

    let migrations = bristlecone_migrate::job::Context {
        meta: meta.clone(),
        router: router.clone(),
        history: clients.history.clone(),
        data: namespace_data.clone(),
        scanner: MigrationScanner::new(router.clone(), clients.store.clone()),
        visibility: visibility.clone(),
        dynamic: base.dynamic.clone(),
        dialer: env.temporal.clone(),
        clock: env.clock.clone(),
        tasks: env.tasks.clone(),
    };
    let admin = Admin::new(
        meta.clone(),
        router.clone(),
        dispatcher.clone(),
        namespace_data.clone(),
        visibility.clone(),
        control.clone(),
        backup.clone(),
        diagnoser,
        migrations.clone(),
        env.clock.clone(),
    );

    let (shard_context, archiver, outbound) = shard_context(config, env, base, &clients, read_failures);
    let frontend = frontend(env, base, &clients, admin.clone(), shard_context.test_clock.clone());

    let deletion = NamespaceDeletion::new(meta.clone(), router.clone(), namespace_data.clone(), clocks.clone());
    let counting = WorkflowCounting::new(
        router.clone(),
        namespace_data.clone(),
        visibility.clone(),
        Arc::clone(&shard_context.memory),
    );
    let jobs = [
        ("namespace deletion", meta.jobs().run(deletion)),
        ("worker deployments", deployments::job::run(frontend.clone())),
        ("backup", BackupJob::new(backup.clone(), clocks.clone()).run()),
        ("archiver", archiver),
        ("migrations", migrations.clone().run()),
        ("exports", bristlecone_migrate::export::run(migrations.clone())),
        ("outbound calls", outbound),
        ("workflow limits", meta.jobs().run(counting)),
        (
            "time mark",
            time_mark::keep_current(meta.clone(), clocks.clone(), base.dynamic.clone()).boxed(),
        ),
        (
            "indexing",
            meta.jobs().run(Indexing::new(meta.clone(), visibility.clone())),
        ),
    ];

    let reconciler = Arc::new(ReconcilerContext {
        me,
        meta: meta.clone(),
        groups: base.groups.clone(),
        shards: shards.clone(),
        shard_context,
        queues: queues.clone(),
        peers: base.peers.clone(),
        health: base.health.clone(),
        clocks: clocks.clone(),
        delays: base.sensors.delays.clone(),
        disk: base.sensors.disk.clone(),
        control,
        namespace_data: namespace_data.clone(),
        lost: Default::default(),
    });
    Components {
        meta_actor,
        peer_service,
        frontend,
        admin,
        backup,
        jobs,
        reconciler,
    }
}

fn clients(config: &NodeConfig, env: &Env, base: &Foundation, meta: Meta, read_failures: ReadFailures) -> Clients {
    let me = base.info.node_id;
    let Foundation { memory, peers, .. } = base;
    let shards = Shards::default();
    let brokers = CacheShare::new(&memory.brokers, me);
    let queues = Queues::new(
        me,
        peers.clone(),
        Arc::new(shards.clone()),
        env.tasks.clone(),
        env.clock.clone(),
        brokers,
    );
    if !base.is_new {
        queues.note_restart();
    }

    let router = Router::new(me, meta.clone(), shards.clone(), peers.clone());
    let store = LocalStore::new(
        env.state.clone(),
        env.tasks.clone(),
        read_failures,
        peers.health_watch().clone(),
    );
    let history = HistoryClient::new(router.clone(), store.clone(), memory.clone());
    let dispatcher = TaskDispatcher::new(
        router.clone(),
        history.clone(),
        queues.clone(),
        base.tokens.clone(),
        base.dynamic.clone(),
        env.entropy.clone(),
        env.tasks.clone(),
    );
    let visibility = Arc::new(VisibilityClient::new(router.clone(), store.clone(), memory.clone()));
    let workers = WorkerRegistry::new(meta.clone(), queues.clone(), memory.workers.clone());
    // Treat the first start of a restored cluster as a restart, because its workers may already be running.
    let is_fresh = base.is_new && meta.view().cluster.restore.is_none();
    let workers = Arc::new(if is_fresh { workers } else { workers.after_restart() });
    let namespace_data = Arc::new(NamespaceData::new(
        router.clone(),
        store.clone(),
        queues.clone(),
        workers.clone(),
        memory.clone(),
    ));
    let archive_locations = Arc::new(ArchiveLocations::new(
        config.archival.clone(),
        config.data_dir.as_deref(),
        env.blobs.clone(),
        router.clone(),
        env.entropy.clone(),
    ));
    Clients {
        meta,
        shards,
        queues,
        router,
        store,
        history,
        dispatcher,
        visibility,
        namespace_data,
        workers,
        archive_locations,
    }
}

fn backup_agent(config: &NodeConfig, env: &Env, base: &Foundation, clients: &Clients) -> Arc<BackupAgent> {
    Arc::new(BackupAgent::new(BackupContext {
        me: base.info.node_id,
        meta: clients.meta.clone(),
        groups: base.groups.clone(),
        peers: base.peers.clone(),
        store: clients.store.clone(),
        blobs: env.blobs.clone(),
        data_dir: config.data_dir.clone(),
        keys: config.backup_keys.clone(),
        backup_to: config.backup_to.clone(),
        setup: config.setup(),
        observer: base.observer.clone(),
        data: clients.namespace_data.clone(),
        memory: base.memory.clone(),
        disk: base.sensors.disk.clone(),
        dynamic: base.dynamic.clone(),
        clock: env.clock.clone(),
        entropy: env.entropy.clone(),
        tasks: env.tasks.clone(),
    }))
}

/// Returns what all shards share, and the two jobs that they feed: the archiver and the outbound calls.
fn shard_context(
    config: &NodeConfig,
    env: &Env,
    base: &Foundation,
    clients: &Clients,
    read_failures: ReadFailures,
) -> (Arc<ShardContext>, BoxFuture<'static, ()>, BoxFuture<'static, ()>) {
    let Clients {
        meta,
        shards,
        router,
        dispatcher,
        ..
    } = clients;
    let Sensors {
        clocks,
        quotas,
        statistics,
        ..
    } = &base.sensors;
    quotas.follow(base.view.clone());
    let test_clock = config
        .test_service
        .map(|start| Arc::new(TestClock::new(clocks.clone(), start == TestService::Locked)));
    let (new_epochs, epochs) = mpsc::unbounded_channel();
    let (new_call_epochs, call_epochs) = mpsc::unbounded_channel();
    let ctx = Arc::new(ShardContext {
        me: base.info.node_id,
        store: env.state.clone(),
        clocks: clocks.clone(),
        test_clock,
        entropy: env.entropy.clone(),
        tasks: env.tasks.clone(),
        meta: base.view.clone(),
        metadata: meta.clone(),
        dynamic: base.dynamic.clone(),
        queues: clients.queues.clone(),
        cluster: ShardSender::new(router.clone(), clients.history.clone(), dispatcher.clone()),
        entities_max: ENTITIES_MAX,
        memory: base.memory.clone(),
        audit: base.guard.audit.clone().map(|log| log as _),
        quotas: quotas.clone(),
        read_failures,
        statistics: statistics.clone(),
        archiver: new_epochs,
        outbound: new_call_epochs,
        open_circuits: Default::default(),
        wide_batches: Default::default(),
        fixed_cpu_pressure: env.tuning.as_ref().and_then(|tuning| tuning.cpu_pressure),
        tracer: base.tracer.clone(),
    });

    let archiver = Archiver::new(ctx.clone(), shards.clone(), clients.archive_locations.clone());
    let console = config.console.as_ref().map(|console| console.listen);
    let own_ports = [
        Some(config.listen),
        Some(config.internal_listen),
        config.metrics_listen,
        console,
    ];
    let own_ports = own_ports.iter().flatten().map(std::net::SocketAddr::port).collect();
    let services = Services {
        ctx: ctx.clone(),
        router: router.clone(),
        dispatcher: dispatcher.clone(),
        tokens: base.tokens.clone(),
        http: HttpClient::new(env.http.clone(), base.dynamic.clone(), meta.watch(), own_ports),
        loads: Services::load_queue(),
    };
    (
        ctx,
        archiver.run(epochs).boxed(),
        outbound::run(services, shards.clone(), call_epochs).boxed(),
    )
}

fn frontend(
    env: &Env,
    base: &Foundation,
    clients: &Clients,
    admin: Admin,
    test_clock: Option<Arc<TestClock>>,
) -> Frontend {
    Frontend::new(Backends {
        admin,
        workflows: WorkflowClient::new(clients.router.clone(), clients.history.clone(), env.tasks.clone()),
        router: clients.router.clone(),
        history: clients.history.clone(),
        dispatcher: clients.dispatcher.clone(),
        visibility: clients.visibility.clone(),
        namespace_data: clients.namespace_data.clone(),
        archive_locations: clients.archive_locations.clone(),
        temporal: env.temporal.clone(),
        workers: clients.workers.clone(),
        metadata: clients.meta.clone(),
        node: base.info.clone(),
        tokens: base.tokens.clone(),
        guard: base.guard.clone(),
        tracer: base.tracer.clone(),
        dynamic: base.dynamic.clone(),
        health: base.health.clone(),
        memory: base.memory.clone(),
        clock: env.clock.clone(),
        test_clock,
        statistics: base.sensors.statistics.clone(),
        entropy: env.entropy.clone(),
        tasks: env.tasks.clone(),
    })
}
