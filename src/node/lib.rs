//! A node: constructs and wires all components at startup, runs their background loops, and shuts them down.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`server`] | Validates the flags, and supervises the node for the CLI or an embedding application |
//! | `startup`, `stop` | Start the node, and shut it down gracefully |
//! | [`recovery`] | Repair, restore, the standby, and recovery from surviving disks |
//! | `membership` | Creates or joins a cluster |
//! | `reconciler` | Makes replicas and leaders match the metadata, and decides whether the node is ready |
//! | [`jobs`] | Background work, such as namespace deletion and outbound calls |
//! | `ports`, `metrics` | The ports for clients and for monitoring |
//! | `peer_service`, `peer_tls` | Requests from other nodes, and TLS between nodes |
//! | [`config`], `env`, `identity`, `resources` | The settings, environment and data directory that the others use |
//!
//! # Contract
//! [`launch`] and [`start()`] return once the API accepts requests. A new node waits for its cluster without a time
//! limit, but a member starts even without a quorum. Until then, the node's ports say what it is waiting for.
//! [`Node::stop`] shuts down gracefully. After [`Ending::Failed`], the node's tasks must be stopped: storage or a
//! background task has failed, and continuing could violate the node's guarantees. A start or a running node can also
//! end with [`Restart`]. The caller then stops the node's tasks in the same way, and starts the node again.

#[cfg(test)]
mod admission_tests;
pub mod config;
mod env;
#[cfg(test)]
mod format_tests;
mod identity;
pub mod jobs;
mod membership;
mod metrics;
mod peer_service;
mod peer_tls;
mod ports;
mod reconciler;
pub mod recovery;
mod resources;
pub mod server;
mod startup;
mod stop;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_raft::Groups;
use bristlecone_runtime::Tasks;
use bristlecone_storage::fatal::FatalError;
use bristlecone_storage::vfs::RealVfs;
use futures::future::BoxFuture;
use tokio::sync::mpsc;

pub use config::{ConfigSource, NodeConfig, RequestedNamespace, Role, StandbyOf, TestService};
pub use env::{Env, SystemEntropy, Tuning};
pub use identity::{DataDir, KEYRING_FILE};
pub use peer_tls::{PeerCertificates, PeerTlsOptions};
pub use recovery::repair::{Restart, StoreFiles};
pub use resources::Resources;

use bristlecone_api::auth::Guard;
use bristlecone_api::grpc::ApiService;
use bristlecone_base::node_health::{Clocks, Disk, Health};
use bristlecone_base::proto_json;
use bristlecone_config::DynamicConfig;
use bristlecone_diagnostics::node::{ClusterControl, NodeInfo};
use bristlecone_engine::matching::Queues;
use bristlecone_engine::metadata::Meta;
use bristlecone_engine::routing::NamespaceData;
use bristlecone_transport::Peers;

use self::membership::earlier_backups;
use self::ports::Ports;
use self::recovery::repair;

/// This program's version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The commit that this binary was built from, or `unknown`. Set by `src/node/build.rs`.
pub const COMMIT: &str = env!("BRISTLECONE_BUILD_COMMIT");
/// `release` if this binary was built with cargo's release profile, and otherwise `quick`.
pub const BUILD: &str = env!("BRISTLECONE_BUILD_KIND");

/// A running node.
#[derive(Debug)]
pub struct Node {
    env: Env,
    config: NodeConfig,
    reconciler: Arc<reconciler::ReconcilerContext>,
    cluster_id: String,
    fatal: mpsc::UnboundedReceiver<FatalError>,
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
    /// It failed for the given reason, and its tasks must be stopped immediately.
    Failed(FatalError),
    /// Its state store is damaged. Its tasks must be stopped immediately, and the next start repairs the store.
    Restart(Restart),
}

/// Starts a node on the operating system's network and disk. Unlike [`Env::system`] followed by [`start()`], this
/// responds to probes while the state store opens, and waits for `cluster join` if the data directory is empty and the
/// role is [`Role::Restart`]. With [`Role::Bootstrap`], it waits for a restore while [`NodeConfig::backup_to`] has
/// backups. Dropping the future abandons the start. Whatever the outcome, the node's tasks run until the caller
/// releases `resources`.
///
/// # Errors
/// As for [`Env::system`] and [`start()`].
pub async fn launch(mut config: NodeConfig, resources: &Resources) -> anyhow::Result<Node> {
    let lock = Env::lock(&config)?;
    prepare_json(resources.tasks());
    // A file whose existence cannot be checked counts as present. Opening the directory then reports the error.
    let is_missing = |name| {
        config
            .data_dir
            .as_ref()
            .is_some_and(|dir| matches!(dir.join(name).try_exists(), Ok(false)))
    };
    let is_empty = is_missing("identity") && is_missing("restored") && is_missing("standby");
    let disk = Disk::new(Arc::new(RealVfs), config.data_dir.as_deref());
    let mut has_room = disk.make_room_to_start();
    let ports = Ports::open(&config, true, resources.health(), Arc::default(), resources.tasks()).await?;
    if !has_room {
        tracing::error!("the disk is full; waiting for space");
        ports.report_waiting("the node is starting: waiting for free space, because its disk is full".to_string());
    }
    while !has_room {
        tokio::time::sleep(Duration::from_secs(1)).await;
        has_room = disk.make_room_to_start();
    }
    let lock = earlier_backups::wait_alone(&config, &ports, resources.tasks(), lock).await?;
    if is_empty && config.role == Role::Restart {
        config.role = Role::Join {
            seeds: vec![ports.wait_for_seed().await?],
        };
    }
    ports.report("opening the state store");
    let env = resources.open(&config, lock).await?;
    start_on(ports, config, env).await
}

/// Builds the descriptors for JSON in the background. Otherwise the first call that needs them, such as the first
/// failure of a Nexus handler, would block a runtime thread for about 50 ms, and later calls would overtake it.
fn prepare_json(tasks: &Tasks) {
    let builder = tasks.clone();
    tasks.spawn(async move {
        builder.without_disk(proto_json::pool).await;
    });
}

/// Starts a node in the given environment.
///
/// # Errors
/// Fails with a message for the operator if the data directory is corrupt, a copy, from another cluster, or from a
/// removed node; if a port is in use; or if joining is permanently rejected. Fails with [`Restart`] during a repair.
pub fn start(config: NodeConfig, env: Env) -> BoxFuture<'static, anyhow::Result<Node>> {
    Box::pin(async move {
        let ports = Ports::open(
            &config,
            env.api_port,
            Arc::default(),
            Arc::clone(&env.standby),
            &env.tasks,
        )
        .await?;
        start_on(ports, config, env).await
    })
}

async fn start_on(ports: Ports, config: NodeConfig, env: Env) -> anyhow::Result<Node> {
    let started = Box::pin(startup::run(ports, config.clone(), env.clone())).await;
    started.map_err(|error| repair::after_failed_start(&config, &env, error))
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
    /// The clocks of this node and its peers.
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

    /// Returns the component that authenticates, authorizes and audits client calls.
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

    /// Returns the gRPC API as a service that can be called in-process.
    pub fn service(&self) -> ApiService {
        self.service.clone()
    }

    /// Waits until the node fails, needs a repair, or is asked to stop because it is being removed.
    pub async fn ending(&mut self) -> Ending {
        let health = &self.reconciler.health;
        let error = tokio::select! {
            biased;
            error = failure(&mut self.fatal, &self.env) => error,
            reason = repair::damaged(&self.env, &self.reconciler) => FatalError::other(reason),
            () = health.retirement_requested() => return Ending::Retired,
        };
        repair::after_failure(self, error)
    }
}

/// Waits for a fatal error.
async fn failure(fatal: &mut mpsc::UnboundedReceiver<FatalError>, env: &Env) -> FatalError {
    tokio::select! {
        // Prefer the fatal error. A storage failure also ends tasks, and the storage error says more than the report
        // that a task has ended.
        biased;
        Some(error) = fatal.recv() => error,
        reason = env.tasks.failed() => FatalError::other(reason),
    }
}

/// Flattens an error and its causes into one message, and records whether any cause is a full disk.
fn flatten(error: &anyhow::Error) -> FatalError {
    let is_disk_full = error.chain().any(|cause| {
        bristlecone_storage::fatal::is_disk_full(cause)
            || cause.downcast_ref().is_some_and(bristlecone_raft::Error::is_disk_full)
    });
    FatalError {
        message: format!("{error:#}"),
        is_disk_full,
    }
}
