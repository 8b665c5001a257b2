//! Dynamic configuration: limits and switches by the well-known keys, for all, for a namespace or for a task queue.
//!
//! # Contract
//! A reader gets a whole set of settings: of before a change, or of after it. Every file that Temporal's server loads is
//! loaded, with a log line for each part that has no effect. A file that Temporal rejects is rejected at startup; later
//! it is logged, and the previous settings stay in force.
//!
//! keys.rs    which keys act and what each sets    file.rs     the form of the file
//! names.rs   all other key names                  yaml.rs     YAML as Temporal's parser reads it
//! value.rs   lenient reading of values            problem.rs  what is reported
//! reload.rs  loading and watching the file
//!
//! # Used by
//! The API's edge by the namespace of the call, shards by the namespace of the chain.

mod connections;
mod file;
mod keys;
mod names;
mod problem;
mod read;
mod reload;
mod value;
mod yaml;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::Limits;
use bristlecone_machine::context::QueueLevels;
use parking_lot::RwLock;
use tokio::sync::Notify;

pub use self::connections::ConnectionSettings;
pub use self::file::TaskType;
use self::file::{Entry, File};
pub use self::keys::{Setting, apply, set_all};
pub use self::names::nearest;
pub use self::problem::{Problem, Severity};
pub use self::read::read_file;

/// All that can be set.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings {
    /// What the state machine and the shards go by.
    pub core: Limits,
    pub frontend: FrontendSettings,
    pub warn: Thresholds,
}

/// Sizes beyond which the log tells of a workflow, well before a limit ends it (`limit.….warn`).
#[derive(Debug, Clone, PartialEq)]
pub struct Thresholds {
    pub blob_bytes: i64,
    pub memo_bytes: i64,
    pub history_bytes: i64,
    pub history_events: i64,
    pub state_bytes: i64,
    pub activity_failure_bytes: i64,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            blob_bytes: 512 << 10,
            memo_bytes: 2 << 10,
            history_bytes: 10 << 20,
            history_events: 10_240,
            state_bytes: 1 << 20,
            activity_failure_bytes: 2 << 10,
        }
    }
}

/// What only the API's edge goes by.
#[derive(Debug, Clone, PartialEq)]
pub struct FrontendSettings {
    pub connections: ConnectionSettings,
    /// How long a poll waits for a task, milliseconds (`matching.longPollExpirationInterval`).
    pub poll_ms: i64,
    /// How long a reader of a history waits for its next event, milliseconds (`history.longPollExpirationInterval`).
    pub history_wait_ms: i64,
    /// How long a reader of a standalone activity waits, milliseconds (`activity.longPollTimeout`), and how long before
    /// its caller's deadline it ends (`activity.longPollBuffer`).
    pub activity_wait_ms: i64,
    pub activity_wait_tail_ms: i64,
    /// How long a stopping node fails readiness checks before it drains, milliseconds
    /// (`frontend.shutdownFailHealthCheckDuration`). `--shutdown-delay` overrides it.
    pub shutdown_delay_ms: i64,
    /// Events in a page of history when the request names no size (`frontend.historyMaxPageSize`).
    pub history_page_default: u32,
    /// Events that come with a workflow task (`limit.historyMaxPageSize`) and with a query task
    /// (`matching.historyMaxPageSize`); the worker fetches the rest. Values above 256 act as 256.
    pub workflow_task_page_max: u32,
    pub query_task_page_max: u32,
    /// Whether histories are returned as encoded batches in `raw_history` (`frontend.sendRawWorkflowHistory`).
    pub raw_history: bool,
    /// Rows of one page of a listing (`frontend.visibilityMaxPageSize`).
    pub listing_page_max: u32,
    /// Least retention of a namespace, milliseconds (`system.namespaceMinRetentionLocal`).
    pub retention_ms_min: i64,
    /// Bad binaries of a namespace (`frontend.maxBadBinaries`).
    pub bad_binaries_max: usize,
    /// Executions that a batch job names one by one (`frontend.MaxExecutionCountBatchOperationPerNamespace`).
    pub batch_executions_max: usize,
    /// Fairness keys of one queue whose weight is overridden (`matching.maxFairnessKeyWeightOverrides`).
    pub weight_overrides_max: usize,
    /// Bytes of a worker's build id (`limit.workerBuildIdSize`).
    pub build_id_bytes_max: usize,
    /// Whether workflows may be queried (`system.disallowQuery` says no), updated
    /// (`frontend.enableUpdateWorkflowExecution`), and started by schedules (`frontend.enableSchedules`).
    pub queries: bool,
    pub updates: bool,
    /// Whether callers may wait for an update's acceptance alone (`frontend.enableUpdateWorkflowExecutionAsyncAccepted`).
    pub async_updates: bool,
    pub schedules: bool,
    /// Whether there are activities without a workflow (`activity.enableStandalone`).
    pub standalone_activities: bool,
    /// Requests a second (`frontend.rps`, `frontend.globalRPS`).
    pub rps: Allowance,
    /// Requests a second of a namespace (`frontend.namespaceRPS`, `frontend.globalNamespaceRPS`), and how many seconds'
    /// worth of them at once (`frontend.namespaceBurstRatio`).
    pub namespace_rps: Allowance,
    pub namespace_burst: f64,
    /// Likewise lists and counts (the same keys with `.visibility`).
    pub visibility_rps: Allowance,
    pub visibility_burst: f64,
    /// Likewise changes of the namespace and its queues' limits (with `.namespaceReplicationInducingAPIs`).
    pub metadata_rps: Allowance,
    pub metadata_burst: f64,
    /// Calls of a namespace that may wait at one time, of each RPC that waits (`frontend.namespaceCount`,
    /// `frontend.globalNamespaceCount`).
    pub waits: Allowance,
    /// Whether the first workflow task may go with the answer to a start (`system.enableEagerWorkflowStart`).
    pub eager_start: bool,
    /// Whether the polls of a worker end when it says goodbye, and it is told so: then it waits for what those bring
    /// instead of dropping them (`frontend.enableCancelWorkerPollsOnShutdown`).
    pub polls_end_at_shutdown: bool,
    /// Whether executions may be listed by workflow id, type or status, and schedules at all
    /// (`frontend.disableListVisibilityByFilter` says no).
    pub filtered_lists: bool,
    /// Whether workers are asked to tell of themselves (`frontend.WorkerHeartbeatsEnabled`).
    pub worker_heartbeats: bool,
    /// Namespaces that cannot be deleted (`worker.protectedNamespaces`).
    pub protected_namespaces: Vec<String>,
    /// How long a deleted namespace can be undeleted, where its deletion does not say, milliseconds
    /// (`frontend.deleteNamespaceNamespaceDeleteDelay`).
    pub delete_delay_ms: i64,
    /// Whether workflow rules are made and looked at (`frontend.workflowRulesAPIsEnabled`); those that there are apply
    /// in any case. And how many a namespace has (`frontend.maxWorkflowRulesPerNamespace`).
    pub workflow_rules: bool,
    pub workflow_rules_max: u64,
    /// Bytes of a Nexus endpoint's name, URL and description (`limit.endpointNameMaxLength`,
    /// `limit.endpointExternalURLMaxLength`, `limit.endpointDescriptionMaxSize`).
    pub endpoint_name_bytes_max: usize,
    pub endpoint_url_bytes_max: usize,
    pub endpoint_description_bytes_max: usize,
    /// Endpoints of one page of their listing, where none or any number is asked for
    /// (`limit.endpointListDefaultPageSize`, `limit.endpointListMaxPageSize`).
    pub endpoint_page_default: usize,
    pub endpoint_page_max: usize,
    /// Whether a namespace may be deleted although Nexus endpoints lead to it
    /// (`frontend.allowDeleteNamespaceIfNexusEndpointTarget`).
    pub delete_endpoint_targets: bool,
}

/// How much a node takes; 0 for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Allowance {
    /// What is said of each node.
    pub node: f64,
    /// What is said of the cluster: if anything, it holds instead, and each node has its share.
    pub cluster: f64,
}

impl Allowance {
    /// What one of so many nodes takes; `None`: there is no limit.
    pub fn of_node(self, nodes: impl FnOnce() -> usize) -> Option<f64> {
        let limit = if self.cluster > 0.0 { self.cluster / nodes().max(1) as f64 } else { self.node };
        (limit > 0.0).then_some(limit)
    }
}

impl Default for FrontendSettings {
    fn default() -> Self {
        Self {
            connections: ConnectionSettings::default(),
            // Below the 60 s after which common proxies end an idle request.
            poll_ms: 55_000,
            history_wait_ms: 20_000,
            activity_wait_ms: 20_000,
            activity_wait_tail_ms: 1_000,
            shutdown_delay_ms: 0,
            history_page_default: 256,
            workflow_task_page_max: 256,
            query_task_page_max: 256,
            raw_history: false,
            listing_page_max: 1_000,
            retention_ms_min: 3_600_000,
            bad_binaries_max: 10,
            batch_executions_max: 1_000,
            weight_overrides_max: 1_000,
            build_id_bytes_max: 255,
            queries: true,
            updates: true,
            async_updates: true,
            schedules: true,
            standalone_activities: true,
            rps: Allowance::default(),
            namespace_rps: Allowance::default(),
            namespace_burst: 2.0,
            visibility_rps: Allowance::default(),
            visibility_burst: 1.0,
            metadata_rps: Allowance::default(),
            metadata_burst: 10.0,
            waits: Allowance { node: 20_000.0, cluster: 0.0 },
            eager_start: true,
            polls_end_at_shutdown: false,
            filtered_lists: true,
            worker_heartbeats: true,
            protected_namespaces: Vec::new(),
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

/// The settings of the moment.
#[derive(Debug)]
pub struct Dynamic {
    /// What the command line says; the file goes on top.
    base: Settings,
    /// The file to watch.
    file: Option<reload::Source>,
    now: RwLock<Arc<Loaded>>,
    reload_requested: Notify,
}

#[derive(Debug, PartialEq)]
struct Loaded {
    /// Warnings about the file.
    warnings: usize,
    all: Arc<Settings>,
    namespaces: HashMap<String, Arc<Settings>>,
    queues: QueueEntries,
}

/// The entries with a task queue constraint, by queue name. A later one overrides an earlier one.
type QueueEntries = HashMap<String, Vec<Entry>>;

impl Dynamic {
    /// Settings that do not change.
    pub fn fixed(base: Settings) -> Self {
        let now = RwLock::new(Arc::new(loaded(&base, &File::default())));
        Self { base, file: None, now, reload_requested: Notify::new() }
    }

    /// What holds where no namespace is asked for.
    pub fn all(&self) -> Arc<Settings> {
        Arc::clone(&self.now.read().all)
    }

    /// What holds in a namespace.
    pub fn of(&self, namespace: &str) -> Arc<Settings> {
        let now = self.now.read();
        Arc::clone(now.namespaces.get(namespace).unwrap_or(&now.all))
    }

    /// The settings of a task queue: the most specific entry of each key wins.
    pub fn of_queue(&self, namespace: &str, queue: &str, task_type: TaskType) -> Arc<Settings> {
        let now = self.now.read();
        let mut settings = Arc::clone(now.namespaces.get(namespace).unwrap_or(&now.all));
        let entries = now.queues.get(queue).into_iter().flatten();
        for entry in entries.filter(|entry| entry.applies_to(Some(namespace), task_type)) {
            entry.set(Arc::make_mut(&mut settings));
        }
        settings
    }

    /// How long a poll of a task queue waits.
    pub fn poll_time(&self, namespace: &str, queue: &str, task_type: TaskType) -> Duration {
        Duration::from_millis(self.of_queue(namespace, queue, task_type).frontend.poll_ms.unsigned_abs())
    }

    fn take(&self, file: &File) {
        let next = Arc::new(loaded(&self.base, file));
        // Compared and freed outside of the lock, which every request takes.
        let previous = std::mem::replace(&mut *self.now.write(), Arc::clone(&next));
        if previous != next {
            tracing::info!("the dynamic configuration has changed");
        }
    }
}

/// All problems with a file of dynamic configuration, by line. A node rejects the file if one is an error.
pub fn check_file(path: &Path) -> Vec<Problem> {
    match read_file(path) {
        Ok(text) => file::parse(&text).problems,
        Err(error) => vec![Problem::new(Severity::Error, None, "", format!("cannot read the file: {error}"))],
    }
}

/// Of entries of one key with the same constraints the first holds.
fn loaded(base: &Settings, file: &File) -> Loaded {
    let mut all = base.clone();
    let mut by_namespace: HashMap<&str, Vec<&Entry>> = HashMap::new();
    let mut queues = QueueEntries::new();
    for entry in file.entries.iter().rev() {
        // A namespace that is named only together with a queue needs settings of its own, too.
        let of_namespace = entry.constraints.namespace.as_deref().map(|name| by_namespace.entry(name).or_default());
        match (&entry.constraints.task_queue, of_namespace) {
            (Some(queue), _) => queues.entry(queue.clone()).or_default().push(entry.clone()),
            (None, Some(entries)) => entries.push(entry),
            (None, None) => entry.set(&mut all),
        }
    }
    for entries in queues.values_mut() {
        entries.sort_by_key(|entry| (entry.constraints.namespace.is_some(), entry.constraints.task_type.is_some()));
    }
    let of_namespace = |(name, entries): (&str, Vec<&Entry>)| {
        let mut settings = all.clone();
        for entry in entries {
            entry.set(&mut settings);
        }
        set_queue_levels(&mut settings, Some(name), &queues);
        (name.to_owned(), Arc::new(settings))
    };
    let namespaces = by_namespace.into_iter().map(of_namespace).collect();
    set_queue_levels(&mut all, None, &queues);
    let warnings = file.problems.iter().filter(|problem| problem.severity == Severity::Warning).count();
    Loaded { warnings, all: Arc::new(all), namespaces, queues }
}

/// The state machine gets one set of limits for a namespace, so priority levels by queue are part of those.
fn set_queue_levels(settings: &mut Settings, namespace: Option<&str>, queues: &QueueEntries) {
    let default = settings.core.priority_levels;
    for (queue, entries) in queues {
        let levels = |task_type| {
            let mut entries = entries.iter().filter(|entry| entry.key.name == "matching.priorityLevels");
            let entry = entries.rfind(|entry| entry.applies_to(namespace, task_type))?;
            entry.value.as_u64().and_then(|levels| u8::try_from(levels).ok())
        };
        let (workflow, activity) = (levels(TaskType::Workflow), levels(TaskType::Activity));
        if workflow.is_some() || activity.is_some() {
            let levels = QueueLevels { workflow: workflow.unwrap_or(default), activity: activity.unwrap_or(default) };
            settings.core.queue_priority_levels.insert(queue.clone(), levels);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dynamic(text: &str) -> Dynamic {
        let mut base = Settings::default();
        base.core.callbacks_max = 7;
        let dynamic = Dynamic::fixed(base);
        dynamic.take(&file::parse(text));
        dynamic
    }

    #[test]
    fn the_narrowest_value_holds() {
        let dynamic = dynamic(
            "limit.blobSize.error:\n- value: 100\n- value: 200\n  constraints: {namespace: a}\n- value: 300\n\
             limit.memoSize.error:\n- value: 50\n  constraints:\n    namespace: a\n",
        );
        let of = |name: &str| {
            let settings = dynamic.of(name);
            (settings.core.blob_bytes_max, settings.core.memo_bytes_max, settings.core.callbacks_max)
        };
        assert_eq!(of("a"), (200, 50, 7));
        assert_eq!(of("b"), (100, 2 << 20, 7));
        assert_eq!(dynamic.all().core.blob_bytes_max, 100);
    }

    #[test]
    fn long_polls_end_well_before_a_minute_by_default() {
        let frontend = FrontendSettings::default();
        assert_eq!([frontend.poll_ms, frontend.history_wait_ms, frontend.activity_wait_ms], [55_000, 20_000, 20_000]);
    }

    #[test]
    fn polls_are_set_by_queue() {
        let dynamic = dynamic(
            "matching.longPollExpirationInterval:\n- value: 10s\n- value: 9s\n  constraints: {namespace: a}\n\
             - value: 8s\n  constraints: {taskQueueName: q}\n\
             - value: 7s\n  constraints: {namespace: a, taskQueueName: q}\n\
             - value: 6s\n  constraints: {namespace: a, taskQueueName: q, taskType: Activity}\n",
        );
        let time = |namespace: &str, queue: &str, kind| dynamic.poll_time(namespace, queue, kind).as_secs();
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
        let levels = |namespace: &str| dynamic.of(namespace).core.queue_priority_levels.clone();
        assert_eq!(levels("a"), [("q".to_owned(), QueueLevels { workflow: 7, activity: 9 })].into());
        assert_eq!(levels("b"), [("q".to_owned(), QueueLevels { workflow: 7, activity: 7 })].into());
        assert_eq!(dynamic.of("a").core.priority_levels, 3);
        let overrides =
            |namespace, queue| dynamic.of_queue(namespace, queue, TaskType::Activity).frontend.weight_overrides_max;
        assert_eq!([overrides("a", "p"), overrides("a", "q"), overrides("b", "p")], [2, 1_000, 1_000]);
    }
}
