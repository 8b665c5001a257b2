//! Dynamic configuration: limits and feature flags, set per cluster, namespace or task queue under Temporal's keys.
//!
//! Values come from `--set` and from the `--dynamic-config` file, which is reloaded while the node runs. `keys.rs` has
//! the table of keys. A namespace that has moved from Temporal can have other defaults (`inherited.rs`). The other
//! crates read their [`Settings`] from a [`DynamicConfig`].
//!
//! # Contract
//! Readers get a consistent snapshot of the settings, from either before or after a reload.
//!
//! Every file that Temporal's server accepts is accepted, and each part that has no effect is logged. A file that
//! Temporal rejects makes startup fail. If such a file is found on a reload, the error is logged and the previous
//! settings stay in effect.

mod backup;
mod connections;
mod deployments;
mod display;
mod file;
mod http;
mod inherited;
mod keys;
mod names;
mod nexus_tasks;
mod outbound;
mod overrides;
mod parse;
mod problem;
mod protocol;
mod reload;
mod value;
mod yaml;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::config_file::read_file;
use bristlecone_base::memory::Plan;
use bristlecone_machine::context::{PAYLOAD_BYTES_DEFAULT, QueueLevels};
use bristlecone_machine::{Limits, Usage};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

pub use self::backup::{BackupSettings, StandbySettings};
pub use self::connections::ConnectionSettings;
pub use self::deployments::DeploymentSettings;
pub use self::file::{Constraints, TaskType};
use self::file::{Entry, File};
pub use self::http::HttpSettings;
pub use self::inherited::{InheritedDefault, InheritedDefaults};
pub use self::keys::{KEYS, Key, Scope, Setting, apply, set_all, split_list};
pub use self::names::nearest;
pub use self::nexus_tasks::NexusTaskSettings;
pub use self::outbound::{BreakerSettings, OutboundSettings};
pub use self::overrides::Override;
pub use self::problem::{Problem, Severity};
pub use self::protocol::ProtocolSettings;
pub use self::yaml::yaml_to_json;

/// The default and the highest value of `bristlecone.maxCommitWindow`, in milliseconds.
const COMMIT_WINDOW_MS_MAX: i64 = 25;

/// All dynamic settings, as they apply to the cluster, one namespace or one task queue.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    /// Limits that the state machine and the shards enforce.
    pub core: Limits,
    /// Settings for the frontend.
    pub frontend: FrontendSettings,
    /// Settings for the HTTP port.
    pub http: HttpSettings,
    /// Optional features of the protocol with SDKs.
    pub protocol: ProtocolSettings,
    /// Settings for the Nexus tasks that workers receive.
    pub nexus_tasks: NexusTaskSettings,
    /// Settings for worker deployments.
    pub deployments: DeploymentSettings,
    /// Sizes above which a warning is logged.
    pub warn: WarnThresholds,
    /// Settings for the commits of shards.
    pub commits: CommitSettings,
    /// Settings for the checks that lead to self-repair.
    pub repair: RepairSettings,
    /// Settings for online backups.
    pub backup: BackupSettings,
    /// Settings for a standby.
    pub standby: StandbySettings,
    /// Settings for callbacks and other outbound calls.
    pub outbound: OutboundSettings,
    /// When closed runs are archived and purged.
    pub closed_runs: ClosedRunSettings,
    /// The grace periods after a hold and after a shortened retention.
    pub grace: GraceSettings,
    /// What a namespace may use in the whole cluster.
    pub quotas: QuotaSettings,
    /// The keys that `--set` or the file has given a value, which an inherited default does not replace.
    pub configured_keys: BTreeSet<&'static str>,
}

/// What a namespace may use in the whole cluster. `usize::MAX` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaSettings {
    /// Bytes of histories and state (`bristlecone.maxStoredBytes`).
    pub stored_bytes_max: usize,
    /// Open runs (`bristlecone.maxOpenWorkflows`).
    pub open_runs_max: usize,
}

impl QuotaSettings {
    /// Returns the quotas as a [`Usage`], so that they can be compared with what a namespace uses.
    pub fn limits(self) -> Usage {
        let signed = |max: usize| i64::try_from(max).unwrap_or(i64::MAX);
        Usage {
            stored_bytes: signed(self.stored_bytes_max),
            open_runs: signed(self.open_runs_max),
        }
    }
}

impl Default for QuotaSettings {
    fn default() -> Self {
        Self {
            stored_bytes_max: usize::MAX,
            open_runs_max: usize::MAX,
        }
    }
}

/// When closed runs are archived and purged. Times are in milliseconds.
#[derive(Debug, Clone, PartialEq)]
pub struct ClosedRunSettings {
    /// How long a closed run waits for others, to be archived together (`history.archivalProcessorArchiveDelay`).
    pub archive_delay_ms: i64,
    /// Pause between a shard's sweeps for runs that are past their retention (`history.retentionTimerJitterDuration`).
    pub sweep_interval_ms: i64,
}

impl Default for ClosedRunSettings {
    fn default() -> Self {
        Self {
            archive_delay_ms: 5_000,
            sweep_interval_ms: 60_000,
        }
    }
}

/// Grace periods in milliseconds, or 0 for none. The metadata leader reads them when a period begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GraceSettings {
    /// How long timeouts are postponed after a hold or an undeletion (`bristlecone.resumeGracePeriod`).
    pub resume_ms: i64,
    /// How long the former retention still applies after it is shortened (`bristlecone.retentionGracePeriod`). The
    /// cluster's value is also how long deletions wait after the clock has leaped.
    pub retention_ms: i64,
}

impl Default for GraceSettings {
    fn default() -> Self {
        Self {
            resume_ms: 30_000,
            retention_ms: 24 * 3_600_000,
        }
    }
}

/// Settings for the commits of shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitSettings {
    /// The longest commit window in milliseconds, or 0 for none (`bristlecone.maxCommitWindow`).
    pub window_ms_max: i64,
}

impl Default for CommitSettings {
    fn default() -> Self {
        Self {
            window_ms_max: COMMIT_WINDOW_MS_MAX,
        }
    }
}

/// Settings for the checks that lead to self-repair.
#[derive(Debug, Clone, PartialEq)]
pub struct RepairSettings {
    /// How often all rows are scrubbed (read to verify their checksums) and compared between replicas, in milliseconds,
    /// or 0 for never (`bristlecone.replicaCheckInterval`).
    pub check_interval_ms: i64,
}

impl Default for RepairSettings {
    fn default() -> Self {
        Self {
            check_interval_ms: 24 * 60 * 60 * 1_000,
        }
    }
}

/// Sizes above which a warning is logged for a workflow, well before it reaches the corresponding hard limit.
#[derive(Debug, Clone, PartialEq)]
pub struct WarnThresholds {
    /// Size of a memo (`limit.memoSize.warn`).
    pub memo_bytes: i64,
    /// Size of a run's history (`limit.historySize.warn`).
    pub history_bytes: i64,
    /// Number of events in a run's history (`limit.historyCount.warn`).
    pub history_events: i64,
    /// Size of a run's mutable state (`limit.mutableStateSize.warn`).
    pub state_bytes: i64,
    /// Size of an activity's last failure (`limit.mutableStateActivityFailureSize.warn`).
    pub activity_failure_bytes: i64,
}

impl Default for WarnThresholds {
    fn default() -> Self {
        Self {
            memo_bytes: 2 << 10,
            history_bytes: 10 << 20,
            history_events: 10_240,
            state_bytes: 1 << 20,
            activity_failure_bytes: 2 << 10,
        }
    }
}

/// Settings for the frontend. Fields that end in `_ms` are in milliseconds.
#[derive(Debug, Clone, PartialEq)]
pub struct FrontendSettings {
    /// Keepalive and shutdown settings for client connections.
    pub connections: ConnectionSettings,
    /// Long-poll timeout for tasks (`matching.longPollExpirationInterval`).
    pub poll_ms: i64,
    /// How long a worker is listed as a poller after its last poll (`matching.PollerHistoryTTL`).
    pub poller_history_ms: i64,
    /// Long-poll timeout for history events (`history.longPollExpirationInterval`).
    pub history_wait_ms: i64,
    /// The longest wait for a result by a client that is built on the Core SDK
    /// (`bristlecone.coreSdkLongPollTimeout`).
    pub core_sdk_wait_ms: i64,
    /// Long-poll timeout for standalone activities (`activity.longPollTimeout`).
    pub activity_wait_ms: i64,
    /// How long before the caller's deadline a long poll for a standalone activity returns (`activity.longPollBuffer`).
    pub activity_wait_buffer_ms: i64,
    /// Long-poll timeout for standalone Nexus operations (`nexusoperation.longPollTimeout`).
    pub operation_wait_ms: i64,
    /// How long before the caller's deadline such a long poll returns (`nexusoperation.longPollBuffer`).
    pub operation_wait_buffer_ms: i64,
    /// How long a stopping node fails readiness checks before it drains connections
    /// (`frontend.shutdownFailHealthCheckDuration`). `--shutdown-delay` overrides it.
    pub shutdown_delay_ms: i64,
    /// Events per history page if the request sets no page size (`frontend.historyMaxPageSize`).
    pub history_page_default: u32,
    /// Maximum events sent with a workflow task; the worker fetches the rest. Capped at 256
    /// (`limit.historyMaxPageSize`).
    pub workflow_task_page_max: u32,
    /// Maximum events sent with a query task. Capped at 256 (`matching.historyMaxPageSize`).
    pub query_task_page_max: u32,
    /// Whether histories are returned as encoded batches in `raw_history` (`frontend.sendRawWorkflowHistory`).
    pub raw_history: bool,
    /// Maximum rows per page of a visibility query (`frontend.visibilityMaxPageSize`).
    pub visibility_page_max: u32,
    /// Maximum rows per page of a list of archived workflows (`frontend.visibilityArchivalQueryMaxPageSize`).
    pub archived_page_max: u32,
    /// Whether histories are read from archives (`system.enableReadFromHistoryArchival`).
    pub read_archived_histories: bool,
    /// Whether archived workflows can be listed (`system.enableReadFromVisibilityArchival`).
    pub read_archived_records: bool,
    /// Minimum retention period of a namespace (`system.namespaceMinRetentionLocal`).
    pub retention_ms_min: i64,
    /// Maximum bad binaries per namespace (`frontend.maxBadBinaries`).
    pub bad_binaries_max: usize,
    /// Search attributes of each type beyond the usual number (`bristlecone.extraSearchAttributes`).
    pub extra_search_attributes: usize,
    /// Maximum executions that a batch job may list explicitly
    /// (`frontend.MaxExecutionCountBatchOperationPerNamespace`).
    pub batch_executions_max: usize,
    /// Maximum fairness weight overrides per task queue (`matching.maxFairnessKeyWeightOverrides`).
    pub weight_overrides_max: usize,
    /// Maximum length of a worker's build id (`limit.workerBuildIdSize`).
    pub build_id_bytes_max: usize,
    /// Whether workflows may be queried (the inverse of `system.disallowQuery`).
    pub queries: bool,
    /// Whether workflow updates are enabled (`frontend.enableUpdateWorkflowExecution`).
    pub updates: bool,
    /// Whether callers may wait only until an update is accepted
    /// (`frontend.enableUpdateWorkflowExecutionAsyncAccepted`).
    pub async_updates: bool,
    /// Whether schedules are enabled (`frontend.enableSchedules`).
    pub schedules: bool,
    /// Whether standalone activities are enabled (`activity.enableStandalone`).
    pub standalone_activities: bool,
    /// Whether standalone Nexus operations are enabled (`nexusoperation.enableStandalone`).
    pub standalone_operations: bool,
    /// Requests per second across all namespaces (`frontend.rps`, `frontend.globalRPS`).
    pub rps: DistributedLimit,
    /// Requests per second for one namespace (`frontend.namespaceRPS`, `frontend.globalNamespaceRPS`).
    pub namespace_rps: DistributedLimit,
    /// Burst size for `namespace_rps`, in seconds of that rate (`frontend.namespaceBurstRatio`).
    pub namespace_burst: f64,
    /// List and count requests per second for one namespace. Its keys are those of `namespace_rps`, with the suffix
    /// `.visibility`.
    pub visibility_rps: DistributedLimit,
    /// Burst size for `visibility_rps`, in seconds of that rate.
    pub visibility_burst: f64,
    /// Changes per second to a namespace or its task queue configuration. Its keys are those of `namespace_rps`, with
    /// the suffix `.namespaceReplicationInducingAPIs`.
    pub metadata_rps: DistributedLimit,
    /// Burst size for `metadata_rps`, in seconds of that rate.
    pub metadata_burst: f64,
    /// Concurrent long-running calls per namespace and RPC
    /// (`frontend.namespaceCount`, `frontend.globalNamespaceCount`).
    pub waits: DistributedLimit,
    /// Whether the response to a start may include the first workflow task (`system.enableEagerWorkflowStart`).
    pub eager_start: bool,
    /// Whether `ShutdownWorker` ends the worker's polls. This is advertised to workers, which then wait for their polls
    /// to return instead of dropping them (`frontend.enableCancelWorkerPollsOnShutdown`).
    pub polls_end_at_shutdown: bool,
    /// Whether executions may be listed by workflow id, type or status, and whether schedules may be listed at all (the
    /// inverse of `frontend.disableListVisibilityByFilter`).
    pub filtered_lists: bool,
    /// Whether workers are asked to send heartbeats (`frontend.WorkerHeartbeatsEnabled`).
    pub worker_heartbeats: bool,
    /// Namespaces that cannot be deleted (`worker.protectedNamespaces`).
    pub protected_namespaces: Vec<String>,
    /// Whether unknown fields fail a call that changes configuration (`bristlecone.rejectUnknownFields`).
    pub rejects_unknown_fields: bool,
    /// How long a deleted namespace can be restored, unless the delete request sets a delay
    /// (`frontend.deleteNamespaceNamespaceDeleteDelay`).
    pub delete_delay_ms: i64,
    /// Whether the workflow rule APIs are enabled. Existing rules apply either way
    /// (`frontend.workflowRulesAPIsEnabled`).
    pub workflow_rules: bool,
    /// Maximum workflow rules per namespace (`frontend.maxWorkflowRulesPerNamespace`).
    pub workflow_rules_max: u64,
    /// Maximum length of a Nexus endpoint's name (`limit.endpointNameMaxLength`).
    pub endpoint_name_bytes_max: usize,
    /// Maximum length of a Nexus endpoint's URL (`limit.endpointExternalURLMaxLength`).
    pub endpoint_url_bytes_max: usize,
    /// Maximum size of a Nexus endpoint's description (`limit.endpointDescriptionMaxSize`).
    pub endpoint_description_bytes_max: usize,
    /// Nexus endpoints per page if the request sets no page size (`limit.endpointListDefaultPageSize`).
    pub endpoint_page_default: usize,
    /// Maximum Nexus endpoints per page (`limit.endpointListMaxPageSize`).
    pub endpoint_page_max: usize,
    /// Whether a namespace may be deleted while it is the target of a Nexus endpoint
    /// (`frontend.allowDeleteNamespaceIfNexusEndpointTarget`).
    pub delete_endpoint_targets: bool,
}

/// A limit that can be set per node or for the whole cluster. Zero means unset.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct DistributedLimit {
    /// The limit for each node.
    pub node: f64,
    /// The limit for the whole cluster, divided evenly among the nodes. If set, it overrides `node`.
    pub cluster: f64,
}

impl DistributedLimit {
    /// Returns the limit for one node, or `None` if there is no limit. `nodes` returns the number of nodes.
    pub fn per_node(self, nodes: impl FnOnce() -> usize) -> Option<f64> {
        let limit = if self.cluster > 0.0 {
            self.cluster / nodes().max(1) as f64
        } else {
            self.node
        };
        (limit > 0.0).then_some(limit)
    }

    /// Returns the name of the setting that is in effect, given the names for `node` and `cluster`.
    pub fn setting(self, [node, cluster]: [&'static str; 2]) -> &'static str {
        if self.cluster > 0.0 { cluster } else { node }
    }
}

impl Default for FrontendSettings {
    fn default() -> Self {
        Self {
            connections: ConnectionSettings::default(),
            // Below the 60 s idle timeout of common proxies.
            poll_ms: 55_000,
            poller_history_ms: 300_000,
            history_wait_ms: 20_000,
            core_sdk_wait_ms: 5_000,
            activity_wait_ms: 20_000,
            activity_wait_buffer_ms: 1_000,
            operation_wait_ms: 20_000,
            operation_wait_buffer_ms: 1_000,
            shutdown_delay_ms: 0,
            history_page_default: 256,
            workflow_task_page_max: 256,
            query_task_page_max: 256,
            raw_history: false,
            visibility_page_max: 1_000,
            archived_page_max: 10_000,
            read_archived_histories: true,
            read_archived_records: true,
            retention_ms_min: 3_600_000,
            bad_binaries_max: 10,
            extra_search_attributes: 0,
            batch_executions_max: 1_000,
            weight_overrides_max: 1_000,
            build_id_bytes_max: 255,
            queries: true,
            updates: true,
            async_updates: true,
            schedules: true,
            standalone_activities: true,
            standalone_operations: true,
            rps: DistributedLimit::default(),
            namespace_rps: DistributedLimit::default(),
            namespace_burst: 2.0,
            visibility_rps: DistributedLimit::default(),
            visibility_burst: 1.0,
            metadata_rps: DistributedLimit::default(),
            metadata_burst: 10.0,
            waits: DistributedLimit {
                node: 20_000.0,
                cluster: 0.0,
            },
            eager_start: true,
            polls_end_at_shutdown: false,
            filtered_lists: true,
            worker_heartbeats: true,
            protected_namespaces: Vec::new(),
            rejects_unknown_fields: true,
            delete_delay_ms: 0,
            workflow_rules: false,
            workflow_rules_max: 10,
            endpoint_name_bytes_max: 200,
            endpoint_url_bytes_max: 4_096,
            endpoint_description_bytes_max: 20_000,
            endpoint_page_default: 100,
            endpoint_page_max: 1_000,
            delete_endpoint_targets: false,
        }
    }
}

/// The current settings, which change when the dynamic configuration file is reloaded.
#[derive(Debug)]
pub struct DynamicConfig {
    /// The defaults with the command line applied. The file overrides them.
    base: Settings,
    /// The file to watch.
    file: Option<reload::Source>,
    /// Locked while the next snapshot is built, so that neither input's change can undo the other's.
    inputs: Mutex<Inputs>,
    current: RwLock<Arc<Snapshot>>,
    reload_requested: Notify,
    /// The node's memory limit in bytes, which bounds the payload limits.
    memory_limit: usize,
}

/// What the current snapshot was built from, besides the command line.
#[derive(Debug)]
struct Inputs {
    file: File,
    /// By the namespace's name.
    inherited: BTreeMap<String, InheritedDefaults>,
}

/// The settings that result from one version of the [`Inputs`].
#[derive(Debug, PartialEq)]
struct Snapshot {
    /// Number of warnings about the file.
    warnings: usize,
    /// The highest [`Limits::extra_payload_bytes`] of any namespace.
    extra_payload_bytes: usize,
    global: Arc<Settings>,
    namespaces: HashMap<String, Arc<Settings>>,
    queues: QueueEntries,
    /// The entries that have a destination constraint, sorted so that the entry that wins comes last.
    destinations: Vec<Entry>,
}

/// The entries that have a task queue constraint, by queue name, sorted so that the entry that wins comes last.
type QueueEntries = HashMap<String, Vec<Entry>>;

impl DynamicConfig {
    /// Creates a configuration without a file.
    pub fn fixed(base: Settings) -> Self {
        Self::new(base, File::default(), None)
    }

    fn new(base: Settings, file: File, watched: Option<reload::Source>) -> Self {
        let inherited = BTreeMap::new();
        let current = RwLock::new(Arc::new(build_snapshot(&base, &file, &inherited)));
        Self {
            base,
            file: watched,
            inputs: Mutex::new(Inputs { file, inherited }),
            current,
            reload_requested: Notify::new(),
            memory_limit: usize::MAX,
        }
    }

    /// Checks the settings against a node's memory limit, and makes reloads check them too.
    ///
    /// # Errors
    /// A payload limit needs more memory.
    pub fn with_memory_limit(self, memory_limit: usize) -> anyhow::Result<Self> {
        self.current.read().check_memory(memory_limit)?;
        Ok(Self { memory_limit, ..self })
    }

    /// Returns by how many bytes the highest payload limit of any namespace exceeds the default.
    pub fn extra_payload_bytes(&self) -> usize {
        self.current.read().extra_payload_bytes
    }

    /// Returns the cluster-wide settings.
    pub fn global(&self) -> Arc<Settings> {
        Arc::clone(&self.current.read().global)
    }

    /// Returns the settings for a namespace.
    pub fn for_namespace(&self, namespace: &str) -> Arc<Settings> {
        let current = self.current.read();
        Arc::clone(current.namespaces.get(namespace).unwrap_or(&current.global))
    }

    /// Returns the settings for a task queue. For each key, the most specific entry wins.
    pub fn for_task_queue(&self, namespace: &str, queue: &str, task_type: TaskType) -> Arc<Settings> {
        let current = self.current.read();
        let mut settings = Arc::clone(current.namespaces.get(namespace).unwrap_or(&current.global));
        let entries = current.queues.get(queue).into_iter().flatten();
        for entry in entries.filter(|entry| entry.applies_to(Some(namespace), task_type)) {
            entry.set(Arc::make_mut(&mut settings));
        }
        settings
    }

    /// Returns the settings for a namespace's outbound calls to one destination.
    pub fn for_destination(&self, namespace: &str, destination: &str) -> Arc<Settings> {
        let current = self.current.read();
        let mut settings = Arc::clone(current.namespaces.get(namespace).unwrap_or(&current.global));
        for entry in current
            .destinations
            .iter()
            .filter(|entry| entry.applies_to_destination(namespace, destination))
        {
            entry.set(Arc::make_mut(&mut settings));
        }
        settings
    }

    /// Returns the long-poll timeout for a task queue.
    pub fn poll_timeout(&self, namespace: &str, queue: &str, task_type: TaskType) -> Duration {
        Duration::from_millis(
            self.for_task_queue(namespace, queue, task_type)
                .frontend
                .poll_ms
                .unsigned_abs(),
        )
    }

    fn install(&self, file: File) -> anyhow::Result<()> {
        let mut inputs = self.inputs.lock();
        let next = Arc::new(build_snapshot(&self.base, &file, &inputs.inherited));
        next.check_memory(self.memory_limit)?;

        inputs.file = file;
        self.publish(next);
        Ok(())
    }

    fn publish(&self, next: Arc<Snapshot>) {
        // Compare and free the old settings outside the lock, because every request takes that lock.
        let previous = std::mem::replace(&mut *self.current.write(), Arc::clone(&next));
        if previous != next {
            tracing::info!("the dynamic configuration has changed");
        }
    }
}

impl Snapshot {
    fn check_memory(&self, memory_limit: usize) -> anyhow::Result<()> {
        let needed = Plan::limit_for_payloads(self.extra_payload_bytes);
        anyhow::ensure!(
            needed <= memory_limit,
            "limit.blobSize.error or limit.memoSize.error is {} bytes, which needs a memory limit of {} MiB instead of \
             {} MiB; lower it, or raise --memory-limit",
            PAYLOAD_BYTES_DEFAULT + self.extra_payload_bytes,
            needed.div_ceil(1 << 20),
            memory_limit >> 20,
        );
        Ok(())
    }
}

/// Returns all problems in a dynamic configuration file, ordered by line. A node rejects a file that has any error.
pub fn check_file(path: &Path) -> Vec<Problem> {
    match read_file(path) {
        Ok(text) => file::parse(&text).problems,
        Err(error) => vec![Problem::new(
            Severity::Error,
            None,
            "",
            format!("cannot read the file: {error}"),
        )],
    }
}

/// Returns an error if the `--set` values or any of the files set a payload limit that is too high for a node with
/// `memory_limit` bytes. It leaves other problems to [`set_all`] and [`check_file`].
pub fn check_memory(set: &[Setting], files: &[PathBuf], memory_limit: usize) -> Option<Problem> {
    let mut base = Settings::default();
    set_all(&mut base, set);
    let mut files: Vec<File> = files
        .iter()
        .filter_map(|path| Some(file::parse(&read_file(path).ok()?)))
        .collect();
    if files.is_empty() {
        files.push(File::default());
    }
    let error = files
        .iter()
        .map(|file| build_snapshot(&base, file, &BTreeMap::new()))
        .find_map(|snapshot| snapshot.check_memory(memory_limit).err())?;
    Some(Problem::new(Severity::Error, None, "", error.to_string()))
}

/// Applies `file` on top of `base`. If entries have the same key and constraints, the first one wins. The keys that
/// neither sets get their `inherited` defaults, which are by namespace.
fn build_snapshot(base: &Settings, file: &File, inherited: &BTreeMap<String, InheritedDefaults>) -> Snapshot {
    let mut global = base.clone();
    let mut by_namespace: HashMap<&str, Vec<&Entry>> =
        inherited.keys().map(|name| (name.as_str(), Vec::new())).collect();
    let mut queues = QueueEntries::new();
    // Reverse the entries, so that the first in the file is applied last and wins.
    let (mut destinations, others): (Vec<_>, Vec<_>) = file
        .entries
        .iter()
        .rev()
        .cloned()
        .partition(|entry| entry.constraints.destination.is_some());
    destinations.sort_by_key(|entry| entry.constraints.namespace.is_some());
    for entry in &others {
        // A namespace needs its own settings even if it appears only in task queue constraints.
        let of_namespace = entry
            .constraints
            .namespace
            .as_deref()
            .map(|name| by_namespace.entry(name).or_default());
        match (&entry.constraints.task_queue, of_namespace) {
            (Some(queue), _) => queues.entry(queue.clone()).or_default().push(entry.clone()),
            (None, Some(entries)) => entries.push(entry),
            (None, None) => entry.set(&mut global),
        }
    }
    for entries in queues.values_mut() {
        entries.sort_by_key(|entry| {
            (
                entry.constraints.namespace.is_some(),
                entry.constraints.task_type.is_some(),
            )
        });
    }
    let of_namespace = |(name, entries): (&str, Vec<&Entry>)| {
        let mut settings = global.clone();
        for entry in entries {
            entry.set(&mut settings);
        }
        if let Some(defaults) = inherited.get(name) {
            inherited::apply(&mut settings, name, defaults);
        }
        set_queue_levels(&mut settings, Some(name), &queues);
        settings.core.follow_payload_limit();
        (name.to_owned(), Arc::new(settings))
    };
    let namespaces: HashMap<_, _> = by_namespace.into_iter().map(of_namespace).collect();
    global.core.follow_payload_limit();
    let of_namespaces = namespaces.values().map(|settings| settings.core.extra_payload_bytes());
    let extra_payload_bytes = of_namespaces.fold(global.core.extra_payload_bytes(), usize::max);
    set_queue_levels(&mut global, None, &queues);
    let warnings = file
        .problems
        .iter()
        .filter(|problem| problem.severity == Severity::Warning)
        .count();
    Snapshot {
        warnings,
        extra_payload_bytes,
        global: Arc::new(global),
        namespaces,
        queues,
        destinations,
    }
}

/// Copies the per-queue priority levels into `settings`, because the state machine sees only its namespace's limits.
fn set_queue_levels(settings: &mut Settings, namespace: Option<&str>, queues: &QueueEntries) {
    let default = settings.core.priority_levels;
    for (queue, entries) in queues {
        let levels = |task_type| {
            let mut entries = entries
                .iter()
                .filter(|entry| entry.key.name == "matching.priorityLevels");
            let entry = entries.rfind(|entry| entry.applies_to(namespace, task_type))?;
            entry.value.as_u64().and_then(|levels| u8::try_from(levels).ok())
        };
        let workflow = levels(TaskType::Workflow);
        let activity = levels(TaskType::Activity);
        if workflow.is_some() || activity.is_some() {
            let levels = QueueLevels {
                workflow: workflow.unwrap_or(default),
                activity: activity.unwrap_or(default),
            };
            settings.core.queue_priority_levels.insert(queue.clone(), levels);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dynamic(text: &str) -> DynamicConfig {
        let mut base = Settings::default();
        base.core.callbacks_max = 7;
        let dynamic = DynamicConfig::fixed(base);
        dynamic.install(file::parse(text)).expect("it fits");
        dynamic
    }

    #[test]
    fn most_specific_value_wins() {
        let dynamic = dynamic(
            "limit.blobSize.error:\n- value: 100\n- value: 200\n  constraints: {namespace: a}\n- value: 300\n\
             limit.memoSize.error:\n- value: 50\n  constraints:\n    namespace: a\n",
        );
        let of = |name: &str| {
            let settings = dynamic.for_namespace(name);
            (
                settings.core.blob_bytes_max,
                settings.core.memo_bytes_max,
                settings.core.callbacks_max,
            )
        };
        assert_eq!(of("a"), (200, 50, 7));
        assert_eq!(of("b"), (100, 2 << 20, 7));
        assert_eq!(dynamic.global().core.blob_bytes_max, 100);
    }

    #[test]
    fn long_polls_end_well_before_a_minute_by_default() {
        let frontend = FrontendSettings::default();
        assert_eq!(
            [frontend.poll_ms, frontend.history_wait_ms, frontend.activity_wait_ms],
            [55_000, 20_000, 20_000]
        );
    }

    #[test]
    fn outbound_concurrency_is_set_by_destination() {
        let dynamic = dynamic(
            "history.outboundQueue.groupLimiter.concurrency:\n- {value: 2, constraints: {namespace: a}}\n\
             - {value: 3, constraints: {namespace: a, destination: d}}\n- {value: 4, constraints: {destination: d}}\n",
        );
        let of = |namespace, destination| {
            dynamic
                .for_destination(namespace, destination)
                .outbound
                .destination_calls_max
        };
        assert_eq!([of("a", "e"), of("a", "d"), of("b", "d"), of("b", "e")], [2, 3, 4, 100]);
    }

    #[test]
    fn nexus_request_timeout_is_set_by_endpoint() {
        let dynamic =
            dynamic("component.nexusoperations.request.timeout:\n- {value: 3s, constraints: {destination: d}}\n");
        let of = |endpoint| dynamic.for_destination("a", endpoint).core.nexus.request_ms;
        assert_eq!([of("d"), of("e")], [3_000, 10_000]);
    }

    #[test]
    fn poll_timeout_is_set_by_queue() {
        let dynamic = dynamic(
            "matching.longPollExpirationInterval:\n- value: 10s\n- value: 9s\n  constraints: {namespace: a}\n\
             - value: 8s\n  constraints: {taskQueueName: q}\n\
             - value: 7s\n  constraints: {namespace: a, taskQueueName: q}\n\
             - value: 6s\n  constraints: {namespace: a, taskQueueName: q, taskType: Activity}\n",
        );
        let time = |namespace: &str, queue: &str, kind| dynamic.poll_timeout(namespace, queue, kind).as_secs();
        assert_eq!(time("a", "q", TaskType::Activity), 6);
        assert_eq!(time("a", "q", TaskType::Workflow), 7);
        assert_eq!(time("b", "q", TaskType::Workflow), 8);
        assert_eq!(time("a", "p", TaskType::Workflow), 9);
        assert_eq!(time("b", "p", TaskType::Nexus), 10);
    }

    #[test]
    fn priority_levels_and_weight_overrides_are_set_by_queue() {
        let dynamic = dynamic(
            "matching.priorityLevels:\n- value: 3\n- {value: 7, constraints: {taskQueueName: q}}\n\
             - {value: 9, constraints: {namespace: a, taskQueueName: q, taskType: Activity}}\n\
             matching.maxFairnessKeyWeightOverrides: [{value: 2, constraints: {namespace: a, taskQueueName: p}}]\n",
        );
        let levels = |namespace: &str| dynamic.for_namespace(namespace).core.queue_priority_levels.clone();
        assert_eq!(
            levels("a"),
            [(
                "q".to_owned(),
                QueueLevels {
                    workflow: 7,
                    activity: 9
                }
            )]
            .into()
        );
        assert_eq!(
            levels("b"),
            [(
                "q".to_owned(),
                QueueLevels {
                    workflow: 7,
                    activity: 7
                }
            )]
            .into()
        );
        assert_eq!(dynamic.for_namespace("a").core.priority_levels, 3);
        let overrides = |namespace, queue| {
            dynamic
                .for_task_queue(namespace, queue, TaskType::Activity)
                .frontend
                .weight_overrides_max
        };
        assert_eq!(
            [overrides("a", "p"), overrides("a", "q"), overrides("b", "p")],
            [2, 1_000, 1_000]
        );
    }
}
