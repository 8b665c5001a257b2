//! A node's environment: network, HTTP, file system, state store, object stores, clock, randomness and tasks.
//!
//! Startup passes these parts to the node's components. The simulation supplies its own implementation of each.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use bristlecone_api::grpc::unjoined::StandbySlot;
use bristlecone_backup::OwnerLog;
use bristlecone_base::listen::FileBudget;
use bristlecone_base::platform::mounts;
use bristlecone_base::{permissions, platform};
use bristlecone_engine::routing::new_id;
use bristlecone_migrate::temporal::{Dialer, SystemDialer};
use bristlecone_objects::Stores;
use bristlecone_raft::RaftConfig;
use bristlecone_runtime::{Clock, Entropy, SystemClock, Tasks};
use bristlecone_storage::log::LogOptions;
use bristlecone_storage::state::{RocksOptions, RocksStore, StateStore};
use bristlecone_storage::vfs::{DirLock, ModelVfs, RealVfs, Vfs};
use bristlecone_transport::{Network, TcpNetwork};
use tokio::sync::watch;

use crate::config::NodeConfig;
use crate::identity::DataDir;
use crate::jobs::outbound::http::{HttpTransport, SystemHttp};
use crate::recovery::repair::{self, Repairable, RocksFiles, StoreFiles};

/// Everything through which a node reaches the outside world.
#[derive(Debug, Clone)]
pub struct Env {
    /// The network for traffic between nodes.
    pub network: Arc<dyn Network>,
    /// The file system for the log, the identity and snapshots.
    pub vfs: Arc<dyn Vfs>,
    /// The state store.
    pub state: Arc<dyn StateStore>,
    /// The object stores for archives and backups.
    pub blobs: Stores,
    /// Carries the HTTP requests of callbacks and Nexus operations.
    pub http: Arc<dyn HttpTransport>,
    /// Connects to the Temporal clusters that namespaces move from and to.
    pub temporal: Arc<dyn Dialer>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// The source of random ids and keys.
    pub entropy: Arc<dyn Entropy>,
    /// Spawns and supervises the node's tasks.
    pub tasks: Tasks,
    /// Overrides the log and Raft settings. `None` selects defaults for an on-disk or in-memory node.
    pub tuning: Option<Tuning>,
    /// Whether to serve the API on a port. If not, the API is available only through [`crate::Node::service`].
    pub api_port: bool,
    /// Serves the calls of a standby that [`crate::start()`] is running, even without an API port.
    pub standby: StandbySlot,
    /// What a repair needs to replace a damaged state store. `None` if the store cannot be replaced, as in memory.
    pub(super) repairable: Option<Repairable>,
    /// Held while the process uses the data directory.
    _lock: Option<Arc<dyn DirLock>>,
    stopping: watch::Sender<bool>,
}

/// Settings of the storage and replication layers.
#[derive(Debug, Clone)]
pub struct Tuning {
    /// Settings of the Raft log.
    pub log: LogOptions,
    /// Settings of the Raft groups.
    pub raft: RaftConfig,
    /// Whether a node that cannot connect to a peer reaches the peer through a third node.
    pub uses_relays: bool,
    /// Replaces the CPU pressure, from 0 to 1, by which shards decide whether to delay commits.
    pub cpu_pressure: Option<f64>,
}

/// The operating system's randomness.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn next(&self) -> u128 {
        rand::random()
    }
}

impl Env {
    /// Creates the production environment: locks and prepares the data directory, and opens the state store, which can
    /// take a long time.
    ///
    /// # Errors
    /// The limit on open files is too low, the directory is locked or unusable, or the store cannot be opened.
    pub fn system(config: &NodeConfig) -> anyhow::Result<Self> {
        Self::open(config, Self::lock(config)?, Tasks::threaded())
    }

    /// The quick first step of [`Env::system`]: checks the limit on open files and the data's feature level, locks the
    /// data directory, and checks that the settings keep the protections of the previous start.
    ///
    /// # Errors
    /// One of the checks fails, or the directory is locked or unusable.
    pub fn lock(config: &NodeConfig) -> anyhow::Result<Option<Arc<dyn DirLock>>> {
        // Check early: running out of file descriptors in the log or the store would stop the node later.
        FileBudget::current().check()?;
        let Some(dir) = &config.data_dir else { return Ok(None) };
        refuse_root_in_foreign_directory(dir)?;
        let data = DataDir::new(Arc::new(RealVfs), dir)?;
        data.check_stored_level(config.feature_levels())?;

        let lock = RealVfs.lock(dir)?;
        config.check_protections_kept(&data.protections()?)?;
        Ok(Some(Arc::from(lock)))
    }

    /// The slow second step of [`Env::system`]: prepares the locked data directory and opens the state store.
    pub(super) fn open(config: &NodeConfig, lock: Option<Arc<dyn DirLock>>, tasks: Tasks) -> anyhow::Result<Self> {
        // An open file takes a few kilobytes outside the cache, so allow one file for each 256 KiB of the memory limit.
        let open_files_max = FileBudget::current().store.min(config.memory.limit >> 18);
        let options = |base: RocksOptions| RocksOptions {
            memtable_bytes: config.memory.memtables(),
            cache_bytes: config.memory.store - config.memory.memtables(),
            open_files_max: base
                .open_files_max
                .min(i32::try_from(open_files_max).unwrap_or(i32::MAX)),
            ..base
        };
        let (vfs, state, repairable): (Arc<dyn Vfs>, Arc<dyn StateStore>, _) = match &config.data_dir {
            Some(dir) => {
                let vfs: Arc<dyn Vfs> = Arc::new(RealVfs);
                let data = DataDir::new(Arc::clone(&vfs), dir)?;
                // Reject a directory with foreign contents before creating anything in it.
                data.prepare(&config.role, &new_id(&SystemEntropy))?;
                if let Some(flaw) = mounts::impermanence(dir) {
                    tracing::warn!(dir = %dir.display(), "the data directory {}", flaw.describe());
                }
                let files = RocksFiles {
                    dir: data.state(),
                    options: options(RocksOptions::server()),
                };
                let (state, repairable) = repair::open_store(&data, Arc::new(files))?;
                (vfs, state, Some(repairable))
            }
            None => {
                let state = RocksStore::in_memory(options(RocksOptions::small())).context("cannot open the store")?;
                let vfs: Arc<dyn Vfs> = Arc::new(ModelVfs::volatile());
                DataDir::new(Arc::clone(&vfs), &root(config))?.prepare(&config.role, &new_id(&SystemEntropy))?;
                (vfs, Arc::new(state), None)
            }
        };
        let env = Self::new(
            Arc::new(TcpNetwork),
            vfs,
            state,
            Arc::new(SystemClock),
            Arc::new(SystemEntropy),
            tasks,
        );
        Ok(Self {
            _lock: lock,
            repairable,
            ..env
        })
    }

    /// Creates an environment from its parts, with default tuning, real object stores and HTTP, and an API port.
    pub fn new(
        network: Arc<dyn Network>,
        vfs: Arc<dyn Vfs>,
        state: Arc<dyn StateStore>,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
        tasks: Tasks,
    ) -> Self {
        Self {
            network,
            vfs,
            state,
            blobs: Stores::system(),
            http: Arc::new(SystemHttp::default()),
            temporal: Arc::new(SystemDialer),
            clock,
            entropy,
            tasks,
            tuning: None,
            api_port: true,
            standby: StandbySlot::default(),
            repairable: None,
            _lock: None,
            stopping: watch::Sender::new(false),
        }
    }

    /// Prepares an empty data directory for its first start. Call this before [`crate::start()`] if the environment was
    /// created with [`Env::new`].
    ///
    /// # Errors
    /// The directory has data but no identity, or it is empty and the role is [`crate::Role::Restart`].
    pub fn prepare(&self, config: &NodeConfig) -> anyhow::Result<()> {
        self.data_dir(config)?.prepare(&config.role, &new_id(&*self.entropy))
    }

    /// Replaces the state store with the store in `files`. The node can repair a store that was opened in this way.
    /// Call this after [`Env::prepare`].
    ///
    /// # Errors
    /// The store can be neither opened nor repaired.
    pub fn open_store(&mut self, config: &NodeConfig, files: Arc<dyn StoreFiles>) -> anyhow::Result<()> {
        let (state, repairable) = repair::open_store(&self.data_dir(config)?, files)?;
        self.state = state;
        self.repairable = Some(repairable);
        Ok(())
    }

    /// Returns a flag that becomes true when the API must stop accepting calls.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Signals the API to stop accepting calls, by setting the flag that `stopping` returns.
    pub(super) fn stop_serving(&self) {
        self.stopping.send_replace(true);
    }

    /// Returns the node's data directory, creating it if it does not exist.
    pub(super) fn data_dir(&self, config: &NodeConfig) -> anyhow::Result<DataDir> {
        DataDir::new(Arc::clone(&self.vfs), &root(config))
    }

    pub(super) fn owner_log(&self, config: &NodeConfig) -> OwnerLog {
        OwnerLog {
            blobs: self.blobs.clone(),
            keys: config.backup_keys.clone(),
            tasks: self.tasks.clone(),
            entropy: Arc::clone(&self.entropy),
        }
    }

    pub(super) fn log_dir(&self, config: &NodeConfig) -> PathBuf {
        root(config).join("log")
    }

    pub(super) fn snapshots_dir(&self, config: &NodeConfig) -> PathBuf {
        root(config).join("snapshots")
    }
}

/// Returns the data directory, or its substitute on the in-memory file system.
fn root(config: &NodeConfig) -> PathBuf {
    config.data_dir.clone().unwrap_or_else(|| PathBuf::from("/memory"))
}

/// Fails if the node would fill another user's directory with files that only root can use.
fn refuse_root_in_foreign_directory(dir: &Path) -> anyhow::Result<()> {
    let Some(owner) = permissions::other_owner(dir) else {
        return Ok(());
    };
    // Some network file systems and shared folders give every new file the same owner, whoever creates it.
    let probe = platform::unnamed_file(dir).and_then(|file| file.metadata());
    if probe.is_ok_and(|file| file.uid() == owner) {
        return Ok(());
    }
    anyhow::bail!(
        "cannot run as root in {0}: it belongs to {1}, who could not use the files that root creates. Start the node \
         as that user, for example with `systemctl start bristlecone`. To run it as root, first run `chown -R 0 {0}`",
        dir.display(),
        permissions::describe_user(owner)
    )
}
