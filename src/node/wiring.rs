//! Constructs the components of a node in layer order, and gives each one its dependencies.

use std::sync::Arc;

use bristlecone_raft::Groups;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, watch};

use super::reconciler::ReconcilerContext;
use super::{Env, NodeConfig, TestService};
use crate::auth::Guard;
use crate::backup::Keys;
use crate::config::DynamicConfig;
use crate::diagnostics::Inspector;
use crate::frontend::admin_service::Admin;
use crate::frontend::{Backends, Frontend};
use crate::health::{Health, ReadFailures};
use crate::jobs::archival::Archiver;
use crate::jobs::backup::BackupJob;
use crate::jobs::namespace_deletion::NamespaceDeletion;
use crate::jobs::outbound::http::HttpClient;
use crate::jobs::outbound::{self, call::Services};
use crate::matching::Queues;
use crate::memory::{Budget, CacheShare};
use crate::metadata::{META_GROUP, Meta, MetaActor, MetaView};
use crate::routing::{
    ArchiveLocations, BackupAgent, BackupContext, ClusterControl, Diagnoser, HistoryClient, LocalStore, NamespaceData,
    NodeInfo, PeerService, Router, Sensors, ShardSender, TaskDispatcher, VisibilityClient, WorkerRegistry,
    WorkflowClient,
};
use crate::shard::{ShardContext, Shards, TestClock};
use crate::token::Tokens;
use crate::trace::Tracer;
use crate::transport::Peers;

/// Most idle entities that one shard caches.
const ENTITIES_MAX: usize = 8_000;

/// The resources that startup has opened by the time the components can be constructed.
pub(super) struct Foundation {
    pub info: NodeInfo,
    pub inspector: Inspector,
    pub tokens: Tokens,
    pub guard: Arc<Guard>,
    pub tracer: Tracer,
    pub sensors: Sensors,
    pub health: Arc<Health>,
    pub memory: Arc<Budget>,
    pub dynamic: Arc<DynamicConfig>,
    pub backup_keys: Option<Keys>,
    pub groups: Groups,
    pub peers: Peers,
    pub view: watch::Receiver<Arc<MetaView>>,
    /// Receives the reason when the node has to stop.
    pub fatal: mpsc::UnboundedSender<String>,
}

/// The top-level components, none of which is running yet.
pub(super) struct Components {
    pub meta_actor: MetaActor,
    pub peer_service: PeerService,
    pub frontend: Frontend,
    pub admin: Admin,
    pub namespace_deletion: NamespaceDeletion,
    pub backup_job: BackupJob,
    pub archiver: BoxFuture<'static, ()>,
    pub outbound: BoxFuture<'static, ()>,
    pub reconciler: Arc<ReconcilerContext>,
}

/// Constructs the components of a node. Starts no tasks.
pub(super) fn assemble(config: &NodeConfig, env: &Env, foundation: Foundation) -> Components {
    let Foundation {
        info,
        inspector,
        tokens,
        guard,
        tracer,
        sensors,
        health,
        memory,
        dynamic,
        backup_keys,
        groups,
        peers,
        view,
        fatal,
    } = foundation;
    let (me, tokens) = (info.node_id, Arc::new(tokens));
    let (disk, clocks, statistics) = (sensors.disk.clone(), sensors.clocks.clone(), sensors.statistics.clone());
    let quotas = sensors.quotas.clone();
    let test_clock =
        config.test_service.map(|start| Arc::new(TestClock::new(clocks.clone(), start == TestService::Locked)));
    let read_failures = ReadFailures::new(fatal);

    let group = groups.group(META_GROUP).expect("startup has opened the metadata group");
    let (meta, meta_actor) = Meta::new(me, group, view.clone(), peers.clone(), env.clock.clone());
    let shards = Shards::default();
    let brokers = CacheShare::new(&memory.brokers, me);
    let queues =
        Queues::new(me, peers.clone(), Arc::new(shards.clone()), env.tasks.clone(), env.clock.clone(), brokers);

    let router = Router::new(me, meta.clone(), shards.clone(), peers.clone());
    let store = LocalStore::new(env.state.clone(), env.tasks.clone(), read_failures.clone());
    let history = HistoryClient::new(router.clone(), store.clone(), memory.clone());
    let dispatcher = TaskDispatcher::new(
        router.clone(),
        history.clone(),
        queues.clone(),
        tokens.clone(),
        dynamic.clone(),
        env.entropy.clone(),
        env.tasks.clone(),
    );
    let visibility = Arc::new(VisibilityClient::new(router.clone(), store.clone(), memory.clone()));
    let namespace_data = Arc::new(NamespaceData::new(router.clone(), store.clone()));
    let workers = Arc::new(WorkerRegistry::new(router.clone(), queues.clone(), memory.workers.clone()));
    let archive_locations = Arc::new(ArchiveLocations::new(
        config.archival.clone(),
        config.data_dir.as_deref(),
        env.blobs.clone(),
        router.clone(),
        env.entropy.clone(),
    ));
    let control = ClusterControl::new(
        info.clone(),
        router.clone(),
        groups.clone(),
        queues.clone(),
        health.clone(),
        sensors,
        archive_locations.clone(),
    );
    let control = Arc::new(control);
    let backup = Arc::new(BackupAgent::new(BackupContext {
        me,
        meta: meta.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
        store,
        blobs: env.blobs.clone(),
        keys: backup_keys,
        memory: memory.clone(),
        disk: disk.clone(),
        dynamic: dynamic.clone(),
        clock: env.clock.clone(),
        entropy: env.entropy.clone(),
        tasks: env.tasks.clone(),
    }));
    let diagnoser = Arc::new(Diagnoser::new(me, router.clone(), inspector, clocks.clone(), env.clock.clone()));
    let backup_job = BackupJob::new(backup.clone(), clocks.clone());

    let (new_epochs, epochs) = mpsc::unbounded_channel();
    let (new_call_epochs, call_epochs) = mpsc::unbounded_channel();
    let shard_context = Arc::new(ShardContext {
        me,
        store: env.state.clone(),
        clocks: clocks.clone(),
        test_clock: test_clock.clone(),
        entropy: env.entropy.clone(),
        tasks: env.tasks.clone(),
        meta: view,
        metadata: meta.clone(),
        dynamic: dynamic.clone(),
        queues: queues.clone(),
        cluster: ShardSender::new(router.clone(), history.clone(), dispatcher.clone()),
        entities_max: ENTITIES_MAX,
        memory: memory.clone(),
        quotas,
        read_failures,
        statistics: statistics.clone(),
        archiver: new_epochs,
        outbound: new_call_epochs,
        open_circuits: Default::default(),
        wide_batches: Default::default(),
        tracer: tracer.clone(),
    });
    let archiver = Archiver::new(shard_context.clone(), shards.clone(), archive_locations.clone()).run(epochs).boxed();
    let console = config.console.as_ref().map(|console| console.listen);
    let own_ports = [Some(config.listen), Some(config.internal_listen), config.metrics_listen, console];
    let own_ports = own_ports.iter().flatten().map(std::net::SocketAddr::port).collect();
    let services = Services {
        ctx: shard_context.clone(),
        router: router.clone(),
        dispatcher: dispatcher.clone(),
        tokens: tokens.clone(),
        http: HttpClient::new(env.http.clone(), dynamic.clone(), meta.watch(), own_ports),
    };
    let outbound = outbound::run(services, shards.clone(), call_epochs).boxed();
    let peer_service = PeerService::new(
        router.clone(),
        history.clone(),
        dispatcher.clone(),
        visibility.clone(),
        namespace_data.clone(),
        workers.clone(),
        control.clone(),
        backup.clone(),
        diagnoser.clone(),
        queues.clone(),
        clocks.clone(),
        tracer.clone(),
    );
    let admin = Admin::new(
        meta.clone(),
        router.clone(),
        dispatcher.clone(),
        namespace_data.clone(),
        visibility.clone(),
        control.clone(),
        backup,
        diagnoser,
        env.clock.clone(),
    );
    let namespace_deletion =
        NamespaceDeletion::new(meta.clone(), router.clone(), namespace_data.clone(), env.clock.clone(), clocks.clone());
    let frontend = Frontend::new(Backends {
        workflows: WorkflowClient::new(router.clone(), history.clone()),
        router,
        history,
        dispatcher,
        visibility,
        namespace_data,
        archive_locations,
        workers,
        metadata: meta.clone(),
        node: info,
        tokens,
        guard,
        tracer,
        dynamic,
        health: health.clone(),
        memory,
        clock: env.clock.clone(),
        test_clock,
        statistics,
        entropy: env.entropy.clone(),
        tasks: env.tasks.clone(),
    });
    let reconciler =
        ReconcilerContext { me, meta, groups, shards, shard_context, queues, peers, health, clocks, disk, control };
    Components {
        meta_actor,
        peer_service,
        frontend,
        admin,
        namespace_deletion,
        backup_job,
        archiver,
        outbound,
        reconciler: Arc::new(reconciler),
    }
}
