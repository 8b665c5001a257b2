//! A simulated machine: its disk, its clock, and the node process that runs on it.
//!
//! # Contract
//! Every task that a node spawns belongs to the node's `Tasks`. A simulated crash stops all of those tasks and then
//! rolls back the disk. A node that exits by itself reports the reason, and the nemesis decides whether that reason is
//! legitimate.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bristlecone_api::grpc::ApiService;
use bristlecone_api::grpc::unjoined::{StandbyService, StandbySlot};
use bristlecone_config::{DeploymentSettings, GraceSettings, QuotaSettings, Settings};
use bristlecone_machine::context::CallbackAddress;
use bristlecone_node::{Ending, Env, Internals, NodeConfig, Restart, Role, StandbyOf, Tuning};
use bristlecone_objects::{ModelBlobs, Stores};
use bristlecone_proto::FEATURE_LEVEL_MAX;
use bristlecone_raft::RaftConfig;
use bristlecone_runtime::planted;
use bristlecone_runtime::{Entropy, Tasks};
use bristlecone_storage::log::LogOptions;
use bristlecone_storage::state::{Direction, KeyRange, Limit, ModelOptions, ModelStore, Read};
use bristlecone_storage::vfs::{ModelVfs, Open, Vfs};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::clock::SimClock;
use super::options::Options;
use super::rng::Rng;
use super::store_files::ModelFiles;
use super::wiretap::Wiretap;
use super::world::World;

/// The usual disk capacity in bytes. It is small so that crashes and full disks are cheap to simulate.
pub const CAPACITY: u64 = 64 << 20;
pub const DATA: &str = "/data";

/// A lifecycle event that a node reports, with its machine number.
#[derive(Debug)]
pub enum NodeEvent {
    Up(u64),
    /// The node failed to start, or exited with an error.
    Ended(u64, String),
    /// The node shut down gracefully because it is being removed.
    Retired(u64),
}

/// A simulated machine, which outlives the processes that run on it.
#[derive(Debug)]
pub struct SimNode {
    pub number: u64,
    pub host: String,
    pub disk: ModelVfs,
    /// The size of the disk, unless a fault has changed it.
    pub capacity: u64,
    pub clock: Arc<SimClock>,
    /// Whether the disk was deliberately corrupted. If so, the node is allowed to exit and may be replaced.
    pub corrupted: AtomicBool,
    /// The highest feature level of the installed binary, which the next process runs.
    pub installed_level: AtomicU32,
    /// Inspects the machine's network traffic, from its next start on.
    pub wiretap: OnceLock<Wiretap>,
    /// Replaces the usual role, in which machine 1 bootstraps and the others join.
    pub role: Mutex<Option<Role>>,
    /// Makes the machine a standby.
    pub standby_of: OnceLock<StandbyOf>,
    /// Replaces [`World::blobs`], so that the machine's site can have faults of its own.
    pub blobs: OnceLock<ModelBlobs>,
    store: Mutex<Arc<ModelStore>>,
    /// The store that a repair is building.
    pub(crate) replacement: Mutex<Option<Arc<ModelStore>>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    starts: u64,
    /// The node id, known once the node has been up.
    id: Option<u64>,
    tasks: Option<Tasks>,
    up: Option<Running>,
    standby: StandbySlot,
    /// A node that is shutting down gracefully, and whether it has closed its API.
    draining: Option<(Running, watch::Receiver<bool>)>,
    stopping: Option<tokio::sync::oneshot::Sender<()>>,
    /// Whether the process has completed a graceful shutdown.
    ended: bool,
    /// Whether the process has ended to repair its store, and expects to be started again.
    wants_restart: bool,
}

/// Handles to a running node.
#[derive(Debug, Clone)]
pub struct Running {
    pub service: ApiService,
    pub internals: Internals,
    pub tasks: Tasks,
}

#[derive(Debug)]
pub struct Seeded(pub Mutex<Rng>);

impl Entropy for Seeded {
    fn next(&self) -> u128 {
        let mut rng = self.0.lock();
        (u128::from(rng.next()) << 64) | u128::from(rng.next())
    }
}

impl SimNode {
    /// Creates a machine with an empty disk.
    pub fn new(number: u64, seed: u64, capacity: u64, clock: SimClock) -> Self {
        let disk = ModelVfs::new(Rng::of(seed, &format!("disk {number}")).next());
        disk.set_capacity(capacity);
        let store = Mutex::new(Arc::new(Self::fresh_store(&disk)));
        let host = host(number);
        let corrupted = AtomicBool::new(false);
        let state = Mutex::default();
        let installed_level = AtomicU32::new(FEATURE_LEVEL_MAX);
        Self {
            number,
            host,
            disk,
            capacity,
            clock: Arc::new(clock),
            corrupted,
            installed_level,
            wiretap: OnceLock::new(),
            role: Mutex::default(),
            standby_of: OnceLock::new(),
            blobs: OnceLock::new(),
            store,
            replacement: Mutex::default(),
            state,
        }
    }

    /// Creates a machine with a snapshot of this one's disk and none of its faults.
    pub fn copy(&self, number: u64, started_at: tokio::time::Instant) -> Self {
        let disk = self.disk.fork(number);
        disk.crash();
        disk.cut_power_at(None);
        disk.set_capacity(self.capacity);
        let store = self.store().durable_copy_on(Arc::new(disk.clone()));
        store.set_full(false);
        let store = Mutex::new(Arc::new(store));
        Self {
            disk,
            store,
            ..Self::new(number, 0, self.capacity, SimClock::new(started_at))
        }
    }

    pub fn fresh_store(disk: &ModelVfs) -> ModelStore {
        ModelStore::new(Arc::new(disk.clone()), ModelOptions::default())
    }

    pub fn up(&self) -> Option<Running> {
        self.state.lock().up.clone()
    }

    /// Calls the node in its own process. Returns `None` if it is no standby, or crashes meanwhile.
    pub async fn call_standby<F>(&self, call: impl FnOnce(Arc<dyn StandbyService>) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let (tasks, standby) = {
            let state = self.state.lock();
            (state.tasks.clone()?, state.standby.get()?.upgrade()?)
        };
        tasks.spawn_joined(call(standby)).await.ok()
    }

    pub fn is_ready(&self) -> bool {
        self.up().is_some_and(|up| up.internals.health.is_ready())
    }

    /// Returns the node if it accepts client calls, which it still does early in a graceful shutdown.
    pub fn listening(&self) -> Option<Running> {
        let state = self.state.lock();
        let draining = state.draining.as_ref().filter(|(_, closed)| !*closed.borrow());
        state.up.clone().or_else(|| draining.map(|(up, _)| up.clone()))
    }

    /// Returns whether the process has completed a graceful shutdown.
    pub fn has_stopped(&self) -> bool {
        self.state.lock().ended
    }

    /// Returns whether the last process ended to repair its store.
    pub fn wants_restart(&self) -> bool {
        self.state.lock().wants_restart
    }

    /// Returns whether a process exists, even if it is still starting.
    pub fn has_process(&self) -> bool {
        self.state.lock().tasks.is_some()
    }

    /// Returns whether the data directory has this file, and the disk has power.
    pub fn has_file(&self, name: &str) -> bool {
        self.disk.exists(&Path::new(DATA).join(name)).unwrap_or(false)
    }

    /// Returns the id of the node that was last up on this machine.
    pub fn id(&self) -> Option<u64> {
        self.state.lock().id
    }

    /// Flips a bit in a random row, and returns a description of the row.
    pub fn flip_row(&self, rng: &mut Rng) -> Option<String> {
        let store = self.store();
        let all = KeyRange::new(Bytes::new(), Bytes::from_static(&[0xff; 32]));
        let limit = Limit {
            rows: usize::MAX,
            bytes: usize::MAX,
        };
        let rows = store.page(&all, Direction::Forward, limit).ok()?.rows;
        let (key, value) = rng.pick(&rows)?;
        let bit = usize::try_from(rng.below(value.len() as u64 * 8)).ok()?;
        store.flip_bit(key, bit).then(|| format!("row {key:02x?}"))
    }

    /// Flips a bit in a random log file, and returns a description of the position.
    pub fn flip_log(&self, rng: &mut Rng) -> Option<String> {
        let directory = Path::new(DATA).join("log");
        let names = self.disk.list(&directory).ok()?;
        let name = rng.pick(&names)?;
        let path = directory.join(name);
        let len = self.disk.open(&path, Open::Existing).ok()?.len().ok()?;
        // Prefer the start of the file, because the rest is often unwritten.
        let end = if rng.per_mille(800) { len.min(64 << 10) } else { len };
        let offset = rng.below(end);
        let bit = u8::try_from(rng.below(8)).unwrap_or(0);
        self.disk
            .flip(&path, offset, bit)
            .then(|| format!("{} at {offset}", path.display()))
    }

    pub fn store(&self) -> Arc<ModelStore> {
        Arc::clone(&self.store.lock())
    }

    /// Replaces the state store of a stopped machine.
    pub fn set_store(&self, store: ModelStore) {
        *self.store.lock() = Arc::new(store);
    }

    /// Starts a process on this machine.
    pub fn start(
        self: &Arc<Self>,
        options: &Options,
        seeds: Vec<String>,
        world: &World,
        events: mpsc::UnboundedSender<NodeEvent>,
    ) {
        let World {
            network,
            blobs,
            internet,
            ..
        } = world;
        let tasks = Tasks::single_threaded();
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let starts = {
            let mut state = self.state.lock();
            state.starts += 1;
            state.tasks = Some(tasks.clone());
            state.stopping = Some(stop);
            state.ended = false;
            state.wants_restart = false;
            state.starts
        };
        // A disk without an identity or restored rows gets an empty state store. If the disk has no power, `exists`
        // returns an error and the store is kept.
        let lacks = |file: &str| matches!(self.disk.exists(&Path::new(DATA).join(file)), Ok(false));
        if lacks("identity") && lacks("restored") && lacks("standby") {
            *self.store.lock() = Arc::new(Self::fresh_store(&self.disk));
        }
        let entropy = Rng::of(options.seed, &format!("node {} start {starts}", self.number));
        let network = network.host(&self.host);
        let mut env = Env::new(
            match self.wiretap.get() {
                Some(wiretap) => wiretap.on(network),
                None => Arc::new(network),
            },
            Arc::new(self.disk.clone()),
            self.store(),
            Arc::clone(&self.clock) as Arc<_>,
            Arc::new(Seeded(Mutex::new(entropy))),
            tasks.clone(),
        );
        env.tuning = Some(tuning(options));
        env.blobs = Stores::model(self.blobs.get().unwrap_or(blobs).clone());
        env.http = Arc::new(internet.clone());
        if let Some(temporal) = world.temporal.get() {
            env.temporal = Arc::clone(temporal);
        }
        env.api_port = false;
        self.state.lock().standby = Arc::clone(&env.standby);
        let config = self.config(options, seeds);
        let this = Arc::clone(self);
        let closed = env.stopping();
        tasks.clone().spawn(async move {
            let started = async {
                env.prepare(&config)?;
                env.open_store(&config, Arc::new(ModelFiles(Arc::downgrade(&this))))?;
                bristlecone_node::start(config, env).await
            };
            let mut node = match started.await {
                Ok(node) => node,
                Err(error) => {
                    this.state.lock().wants_restart = error.is::<Restart>();
                    // The receiver lives as long as the simulation.
                    drop(events.send(NodeEvent::Ended(this.number, format!("{error:#}"))));
                    return;
                }
            };
            let up = Running {
                service: node.service(),
                internals: node.internals(),
                tasks,
            };
            {
                let mut state = this.state.lock();
                state.id = Some(up.internals.control.node().node_id);
                state.up = Some(up);
            }
            drop(events.send(NodeEvent::Up(this.number)));
            let is_retired = tokio::select! {
                biased;
                ending = node.ending() => match ending {
                    Ending::Failed(why) => return drop(events.send(NodeEvent::Ended(this.number, why.message))),
                    Ending::Restart(restart) => {
                        this.state.lock().wants_restart = true;
                        return drop(events.send(NodeEvent::Ended(this.number, restart.to_string())));
                    }
                    Ending::Retired => true,
                },
                _ = stopped => false,
            };
            {
                let mut state = this.state.lock();
                state.draining = state.up.take().map(|up| (up, closed));
            }
            let delay = node.shutdown_delay();
            if let Err(why) = node.stop(delay).await {
                return drop(events.send(NodeEvent::Ended(this.number, why)));
            }
            this.state.lock().ended = true;
            if is_retired {
                drop(events.send(NodeEvent::Retired(this.number)));
            }
        });
    }

    /// Requests a graceful shutdown. Returns `false` if the node is not up or is already stopping.
    pub fn request_shutdown(&self) -> bool {
        let mut state = self.state.lock();
        state.up.is_some() && state.stopping.take().is_some_and(|stop| stop.send(()).is_ok())
    }

    /// Returns whether a process that was asked to stop still exists.
    pub fn is_stopping(&self) -> bool {
        let state = self.state.lock();
        state.tasks.is_some() && state.stopping.is_none()
    }

    /// Suspends the process, like SIGSTOP. Returns `false` if there is no process.
    pub fn pause(&self) -> bool {
        let state = self.state.lock();
        if let Some(tasks) = &state.tasks {
            tasks.pause();
        }
        state.tasks.is_some()
    }

    pub fn resume(&self) {
        if let Some(tasks) = &self.state.lock().tasks {
            tasks.resume();
        }
    }

    /// Returns `false` between a power cut and the simulated crash that follows it.
    pub fn has_power(&self) -> bool {
        self.disk.exists(Path::new(DATA)).is_ok()
    }

    /// Describes the process's role and its last disk change, so that the summary can show where crashes occurred.
    /// Returns `None` if no process is running.
    pub fn crash_point(&self) -> Option<String> {
        let state = self.state.lock();
        state.tasks.as_ref()?;
        if state.ended && self.has_power() {
            return None;
        }
        let leads = |up: &Running| {
            up.internals
                .groups
                .list()
                .iter()
                .any(|group| group.leadership().borrow().is_local)
        };
        let part = match &state.up {
            _ if state.stopping.is_none() => "stopping",
            None => "starting",
            Some(up) if leads(up) => "leading",
            Some(_) => "following",
        };
        let (what, path) = self.disk.last_change();
        let path = path.strip_prefix(DATA).unwrap_or(&path).to_string_lossy();
        let path: String = path.chars().filter(|c| !c.is_ascii_digit()).collect();
        Some(format!("{part}, after {what} {path}"))
    }

    /// Kills the process. If `power` is set, the machine also loses power, and with it all unsynced writes.
    pub fn crash(&self, power: bool) {
        let tasks = {
            let mut state = self.state.lock();
            state.up = None;
            state.draining = None;
            state.stopping = None;
            state.tasks.take()
        };
        if let Some(tasks) = tasks {
            tasks.stop();
        }
        if power {
            self.disk.crash();
        } else {
            self.disk.kill();
        }
        // The state store has no write-ahead log, so unflushed rows are lost with the process.
        let crashed = self.store.lock().crash();
        *self.store.lock() = Arc::new(crashed);
        if let Some(replacement) = &mut *self.replacement.lock() {
            *replacement = Arc::new(replacement.crash());
        }
    }

    fn config(&self, options: &Options, seeds: Vec<String>) -> NodeConfig {
        let first = self.number == 1;
        let role = if first {
            Role::Bootstrap {
                shards: options.shards,
                replication_factor: 3,
            }
        } else {
            Role::Join { seeds }
        };
        let address = |port: u16| std::net::SocketAddr::from((ip(self.number), port));
        let mut usual = NodeConfig::development(address(7233));
        bristlecone_config::apply(&mut usual.settings, &options.settings).expect("the scenario's settings are valid");
        let mut limits = usual.settings.core.clone();
        limits.id_bytes_max = super::tenants::ID_BYTES_MAX;
        if options.tiny_runs {
            limits.chunk_events_max = 2;
            limits.resident_ids_max = 3;
        }
        // Short timeouts keep the scenarios with callbacks cheap.
        limits.callback_addresses = vec![CallbackAddress {
            pattern: "*.test".into(),
            insecure: true,
        }];
        limits.callbacks.retry_ms_max = 4_000;
        let mut outbound = usual.settings.outbound.clone();
        outbound.callback_timeout_ms = 2_000;
        outbound.breaker.timeout_ms = 5_000;
        outbound.callback_expiration_ms = 90_000;
        limits.time_skipping_enabled = true;
        limits.durable_task_starts = options.durable_starts;
        let mut memory = usual.memory;
        if options.small_caches {
            memory.backlogs = 8 << 10;
            memory.brokers = 16 << 10;
            memory.deadlines = 2 << 10;
        }
        if options.small_outboxes {
            memory.outbox = 32 << 10;
        }
        if options.mixed && self.number.is_multiple_of(2) {
            limits.history_events_suggest = 8;
            limits.soft_start_ms_max = 100;
        }
        let deployments = DeploymentSettings {
            drainage_grace_ms: 6_000,
            drainage_refresh_ms: 2_000,
            ..usual.settings.deployments
        };
        let retention_ms = crate::invariants::retention::GRACE.as_secs().cast_signed() * 1_000;
        let grace = GraceSettings {
            retention_ms,
            ..usual.settings.grace
        };
        let mut closed_runs = usual.settings.closed_runs.clone();
        if options.clock_error.is_some() {
            closed_runs.sweep_interval_ms = crate::clock_error::SWEEP_INTERVAL.as_secs().cast_signed() * 1_000;
        }
        let quotas = QuotaSettings {
            open_runs_max: options.open_runs_max,
            ..usual.settings.quotas
        };
        let mut repair = usual.settings.repair.clone();
        // Any repair of a sound node is a violation, so this looks for false alarms. With a planted bug, a repair would
        // end the run before the invariant that is meant to find the bug.
        if options.mixed && planted::current().is_none() {
            repair.check_interval_ms = 20_000;
        }
        NodeConfig {
            data_dir: Some(PathBuf::from(DATA)),
            node_name: format!("n{}", self.number),
            internal_listen: address(7234),
            locality: super::zones::locality(options.topology, self),
            role: self.role.lock().clone().unwrap_or(role),
            standby_of: self.standby_of.get().cloned(),
            replace_after: Some(Duration::from_secs(3)),
            settings: Settings {
                core: limits,
                deployments,
                repair,
                outbound,
                grace,
                closed_runs,
                quotas,
                ..usual.settings.clone()
            },
            shutdown_delay: Some(Duration::from_millis(100) * u32::from(options.mixed && first)),
            feature_level_max: self.installed_level.load(Ordering::Relaxed),
            memory,
            // A development server is healthy by itself, which the checks of redundancy would take for a mistake.
            is_development: !options.checks_health,
            ..usual
        }
    }
}

fn tuning(options: &Options) -> Tuning {
    Tuning {
        uses_relays: options.uses_relays,
        cpu_pressure: options.cpu_pressure,
        log: LogOptions {
            segment_bytes: options.segment_kib << 10,
            spare_segments: 1,
            tail_bytes: 1 << 20,
            queued_bytes: 4 << 20,
        },
        raft: RaftConfig {
            flush_interval: options.flush_interval,
            // As early as possible, so that faults often meet sleeping groups.
            sleep_after: Duration::ZERO,
            flush_log_bytes: options.flush_log_kib << 10,
            keep_log_bytes: options.keep_log_kib << 10,
            keep_log_for_slow_bytes: options.keep_log_kib << 12,
            keep_log_per_stored_byte: if options.long_absences {
                2
            } else {
                options.keep_log_kib % 3
            },
            snapshot_file_bytes_min: 24 << 10,
            snapshot_chunk_bytes: 16 << 10,
            snapshot_pause_per_kib: options.snapshot_pause_per_kib,
            ..RaftConfig::default()
        },
    }
}

fn ip(number: u64) -> [u8; 4] {
    [10, 0, 0, u8::try_from(number).unwrap_or(u8::MAX)]
}

pub fn host(number: u64) -> String {
    let [a, b, c, d] = ip(number);
    format!("{a}.{b}.{c}.{d}")
}
