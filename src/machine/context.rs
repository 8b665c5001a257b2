//! What comes in from outside with each input: time, randomness, limits, the namespace's settings.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use crate::activity::rules::Rule;
use crate::time::UnixNanos;

/// The outside world at the moment of a decision.
#[derive(Debug, Clone)]
pub struct StepContext<'a> {
    pub now: UnixNanos,
    /// Fresh random bits for this input; all ids that the step invents derive from them.
    pub seed: u128,
    pub limits: &'a Limits,
    pub namespace: &'a Namespace,
    /// The namespaces that exist, by name, for commands that name another one: name to id.
    pub namespaces: &'a dyn NamespaceLookup,
    /// Milliseconds until the caller gives up (0: unknown).
    pub caller_timeout_ms: u64,
    /// Workflow starts that a schedule may send in this step, by the memory that the node has for them. The others
    /// stay buffered.
    pub schedule_starts_max: usize,
}

/// Finds namespaces by name.
pub trait NamespaceLookup: core::fmt::Debug {
    /// Id of a namespace that exists and is not deleted.
    fn id_of(&self, name: &str) -> Option<String>;

    /// Called when the step rejects or drops something because the namespace does not define it. The shard keeps
    /// such a step only if its metadata is known to be current.
    fn note_missing(&self) {}

    /// The namespace with this id, against which a child in it is validated. `None` means no custom search attributes.
    fn by_id(&self, _id: &str) -> Option<&Namespace> {
        None
    }
}

/// What a step has to know of its chain's namespace.
#[derive(Debug, Clone, Default)]
pub struct Namespace {
    pub id: String,
    pub name: String,
    /// Checksums of binaries that may not complete workflow tasks, and why.
    pub bad_binaries: BTreeMap<String, String>,
    /// Name to `IndexedValueType` of the custom search attributes.
    pub search_attributes: BTreeMap<String, i32>,
    /// How long closed runs are kept, nanoseconds; 0: unknown.
    pub retention: i64,
    /// Workflow rules, in the order in which they are tried.
    pub rules: Vec<Rule>,
}

/// Priority levels of one task queue, for each type of task; 0 means 5.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueLevels {
    pub workflow: u8,
    pub activity: u8,
}

/// Limits and constants of behaviour, with the defaults of the API's original server
/// (its dynamic configuration keys stand beside each).
#[derive(Debug, Clone, PartialEq)]
pub struct Limits {
    /// Bytes of one id, name or type (`limit.maxIDLength`).
    pub id_bytes_max: usize,
    /// Bytes of one payload (`limit.blobSize.error`).
    pub blob_bytes_max: usize,
    /// Bytes of a memo (`limit.memoSize.error`).
    pub memo_bytes_max: usize,
    /// Bytes of a run's history (`limit.historySize.error`).
    pub history_bytes_max: i64,
    /// Events of a run's history (`limit.historyCount.error`).
    pub history_events_max: i64,
    /// Bytes of what a run waits for, memo and search attributes included (`limit.mutableStateSize.error`).
    pub state_bytes_max: i64,
    /// Bytes of one batch of events (`system.transactionSizeLimit`).
    pub transaction_bytes_max: i64,
    /// From here on continue-as-new is suggested (`limit.historySize.suggestContinueAsNew`).
    pub history_bytes_suggest: i64,
    /// Likewise (`limit.historyCount.suggestContinueAsNew`).
    pub history_events_suggest: i64,
    /// Pending activities, children, external signals and external cancellations of a run
    /// (`limit.numPending….error`).
    pub pending_activities_max: usize,
    pub pending_children_max: usize,
    pub pending_signals_max: usize,
    pub pending_cancels_max: usize,
    /// Levels of priority for the tasks of runs that begin; 0 means 5 (`matching.priorityLevels`).
    pub priority_levels: u8,
    /// The same for task queues that have their own setting, by name.
    pub queue_priority_levels: BTreeMap<String, QueueLevels>,
    /// Signals that a run takes in its life (`history.maximumSignalsPerExecution`).
    pub signals_max: i64,
    /// Buffered events, and their bytes (`history.maximumBufferedEventsBatch`, `…SizeInBytes`).
    pub buffered_events_max: i64,
    pub buffered_bytes_max: i64,
    /// Bytes of a failure that is kept with a pending activity (`limit.mutableStateActivityFailureSize.error`).
    pub activity_failure_bytes_max: usize,
    /// Search attributes: how many, bytes of one value, bytes in all (`frontend.searchAttributes…`).
    pub search_attributes_max: usize,
    pub search_attribute_bytes_max: usize,
    pub search_attributes_bytes_max: usize,
    /// Default and greatest start-to-close timeout of a workflow task, milliseconds.
    pub workflow_task_timeout_ms_default: i64,
    pub workflow_task_timeout_ms_max: i64,
    /// Greatest backoff added to a workflow task's timeout, milliseconds (`history.workflowTaskRetryMaxInterval`).
    pub workflow_task_retry_ms_max: i64,
    /// How long a worker may heartbeat with one workflow task, milliseconds (`history.workflowTaskHeartbeatTimeout`).
    pub workflow_task_heartbeat_ms_max: i64,
    /// So many failures and timeouts of workflow tasks in a row show in listings; 0: none do
    /// (`system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute`).
    pub problems_reported_from: i32,
    /// Age at which a soft start is made durable, milliseconds.
    pub soft_start_ms_max: i64,
    /// Buffered queries of a run (`history.MaxBufferedQueryCount`).
    pub buffered_queries_max: usize,
    /// Updates of a run that are not completed, and the bytes of their requests (`history.maxInFlightUpdates`,
    /// `history.maxInFlightUpdatePayloads`); 0: no limit.
    pub updates_in_flight_max: usize,
    pub updates_in_flight_bytes_max: usize,
    /// Updates of a run in its life (`history.maxTotalUpdates`), 0: no limit; and from how many thousandths of it
    /// on continue-as-new is suggested (`history.maxTotalUpdates.suggestContinueAsNewThreshold`).
    pub updates_max: usize,
    pub updates_suggest: u32,
    /// How long a workflow task that is in memory only waits on a normal queue, milliseconds.
    pub speculative_wait_ms_max: i64,
    /// Events since the last workflow task with which one that only rejected updates still leaves no trace
    /// (`history.discardSpeculativeWorkflowTaskMaximumEventsCount`).
    pub speculative_events_max: i64,
    /// Auto reset points that are kept (`history.historyMaxAutoResetPoints`).
    pub reset_points_max: usize,
    /// Links of one request, and bytes of one (`frontend.maxlinksPerRequest`, `frontend.linkMaxSize`).
    pub links_max: usize,
    pub link_bytes_max: usize,
    /// Completion callbacks of a run (`system.maxCallbacksPerWorkflow`).
    pub callbacks_max: usize,
    /// What retry policies leave unset, of activities and of workflows (`history.defaultActivityRetryPolicy`,
    /// `history.defaultWorkflowRetryPolicy`).
    pub activity_retries: RetryDefaults,
    pub workflow_retries: RetryDefaults,
    /// Bytes of a callback's address and of its headers (`frontend.callbackURLMaxLength`,
    /// `frontend.callbackHeaderMaxLength`).
    pub callback_url_bytes_max: usize,
    pub callback_header_bytes_max: usize,
    /// Hosts that callbacks may name; the first that matches counts (`component.callbacks.allowedAddresses`).
    pub callback_addresses: Vec<CallbackAddress>,
    /// Bytes of the summary and the details for user interfaces (`limit.userMetadataSummarySize`, `…DetailsSize`).
    /// Unlimited unless set: the original server names 400 and 20,000, but takes more, and workflows rely on that.
    pub summary_bytes_max: usize,
    pub details_bytes_max: usize,
    /// Eager dispatch of activities (`system.enableActivityEagerExecution`).
    pub eager_activities: bool,
    /// Batch operations: whether there are any (`frontend.enableBatcher`), jobs of a namespace that run at once
    /// (`frontend.MaxConcurrentBatchOperationPerNamespace`), operations per second of a job and how many at once
    /// (`worker.batcherRPS`, `worker.batcherConcurrency`).
    pub batch_enabled: bool,
    pub batch_jobs_max: i64,
    pub batch_rps: u32,
    pub batch_concurrency: u32,
    /// Whether workflows may be paused (`frontend.WorkflowPauseEnabled`).
    pub pause_enabled: bool,
    /// Whether commands may signal, cancel and start workflows in other namespaces
    /// (`system.enableCrossNamespaceCommands`).
    pub cross_namespace_commands: bool,
    /// Least spacing of runs of one chain, milliseconds (`history.workflowIdReuseMinimalInterval`), and whether
    /// starts that reuse a workflow id keep to it (`history.enableWorkflowIdReuseStartTimeValidation`).
    pub successor_spacing_ms_min: i64,
    pub starts_are_spaced: bool,
    /// Workflows per second that the schedules of a namespace start in the whole cluster; 0: no limit
    /// (`worker.schedulerNamespaceStartWorkflowRPS`).
    pub schedule_starts_per_second: f64,
}

/// Hosts that callbacks may name.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct CallbackAddress {
    /// The host, with the port if URLs have one; `*` stands for any text.
    pub pattern: String,
    /// Whether `http` will do.
    pub insecure: bool,
}

/// What a retry policy gets where it says nothing.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RetryDefaults {
    pub initial_interval_ms: i64,
    /// The greatest interval, in initial intervals; only whole ones count.
    pub intervals_max: f64,
    pub backoff_coefficient: f64,
    /// 0: no limit.
    pub attempts_max: i32,
}

impl Default for RetryDefaults {
    fn default() -> Self {
        Self { initial_interval_ms: 1_000, intervals_max: 100.0, backoff_coefficient: 2.0, attempts_max: 0 }
    }
}

impl Default for Limits {
    fn default() -> Self {
        const KIB: usize = 1024;
        const MIB: usize = 1024 * KIB;
        Self {
            id_bytes_max: 1000,
            blob_bytes_max: 2 * MIB,
            memo_bytes_max: 2 * MIB,
            history_bytes_max: 50 * MIB as i64,
            history_events_max: 51_200,
            state_bytes_max: 8 * MIB as i64,
            transaction_bytes_max: 4 * MIB as i64,
            history_bytes_suggest: 4 * MIB as i64,
            history_events_suggest: 4_096,
            pending_activities_max: 2_000,
            pending_children_max: 2_000,
            pending_signals_max: 2_000,
            pending_cancels_max: 2_000,
            priority_levels: 0,
            queue_priority_levels: BTreeMap::new(),
            signals_max: 10_000,
            buffered_events_max: 100,
            buffered_bytes_max: 2 * MIB as i64,
            activity_failure_bytes_max: 4 * KIB,
            search_attributes_max: 100,
            search_attribute_bytes_max: 2 * KIB,
            search_attributes_bytes_max: 40 * KIB,
            workflow_task_timeout_ms_default: 10_000,
            workflow_task_timeout_ms_max: 120_000,
            workflow_task_retry_ms_max: 600_000,
            workflow_task_heartbeat_ms_max: 1_800_000,
            problems_reported_from: 5,
            soft_start_ms_max: 500,
            buffered_queries_max: 1,
            updates_in_flight_max: 10,
            updates_in_flight_bytes_max: 20 * MIB,
            updates_max: 2_000,
            updates_suggest: 900,
            speculative_wait_ms_max: 5_000,
            speculative_events_max: 10,
            reset_points_max: 20,
            links_max: 10,
            link_bytes_max: 4_000,
            callbacks_max: 32,
            activity_retries: RetryDefaults::default(),
            workflow_retries: RetryDefaults::default(),
            callback_url_bytes_max: 1_000,
            callback_header_bytes_max: 8 * KIB,
            callback_addresses: Vec::new(),
            summary_bytes_max: usize::MAX,
            details_bytes_max: usize::MAX,
            eager_activities: true,
            batch_enabled: true,
            batch_jobs_max: 1,
            batch_rps: 50,
            batch_concurrency: 5,
            pause_enabled: false,
            cross_namespace_commands: false,
            successor_spacing_ms_min: 1_000,
            starts_are_spaced: false,
            schedule_starts_per_second: 0.0,
        }
    }
}
