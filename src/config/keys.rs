//! The table of supported keys, with the scope of each key and the setting that it changes. It also applies the `--set`
//! values of the command line.

use std::str::FromStr;

use anyhow::Context;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value};

use super::problem::{self, Problem, Severity};
use super::{Settings, display, names, parse, value};

/// The narrowest scope that a key's value can be constrained to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub enum Scope {
    /// One value for the whole cluster.
    Cluster,
    /// A value per namespace.
    Namespace,
    /// A value per task queue and task type.
    Queue,
    /// A value per namespace and destination of outbound calls.
    Destination,
}

/// A supported key.
#[derive(Debug)]
pub struct Key {
    /// The key's name in Temporal.
    pub name: &'static str,
    /// The narrowest constraint that the key accepts.
    pub scope: Scope,
    /// A one-line description for the configuration reference.
    pub description: &'static str,
    /// Whether later releases keep the key and its default. Keys that tune an internal mechanism are not stable.
    pub is_stable: bool,
    set: fn(&mut Settings, &Value) -> anyhow::Result<()>,
    display: fn(&Settings) -> String,
}

impl Key {
    /// Stores `value` in the field of `settings` that this key controls, and records that the key is configured.
    ///
    /// # Errors
    /// The value has the wrong type or is out of range.
    pub fn set(&self, settings: &mut Settings, value: &Value) -> anyhow::Result<()> {
        (self.set)(settings, value).with_context(|| format!("setting {}", self.name))?;
        settings.configured_keys.insert(self.name);
        Ok(())
    }

    /// Returns the default value in the syntax of `--set`, or `unlimited` for a limit that is off by default.
    pub fn default_value(&self) -> String {
        self.value_in(&Settings::default())
    }

    /// Returns the key's value in `settings`, in the same syntax as [`Key::default_value`].
    pub(super) fn value_in(&self, settings: &Settings) -> String {
        (self.display)(settings)
    }
}

/// A `KEY=VALUE` pair from the command line. The value is JSON, such as `10`, `true` or `"30s"`.
#[derive(Debug, Clone, PartialEq)]
pub struct Setting {
    /// The key, as written.
    pub key: String,
    value: Value,
}

impl FromStr for Setting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = text
            .split_once('=')
            .ok_or_else(|| format!("{text:?} is not KEY=VALUE"))?;
        Ok(Self {
            key: key.to_string(),
            value: parse_value(value),
        })
    }
}

/// Parses a value in the syntax of `--set`. One that is not valid JSON is an unquoted string.
pub(super) fn parse_value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_string()))
}

/// Splits `KEY=VALUE,KEY=VALUE` at the commas that are not inside a JSON value.
pub fn split_list(mut list: &str) -> Vec<String> {
    let mut settings = Vec::new();
    loop {
        let json_end = list
            .split_once('=')
            .filter(|(key, _)| !key.contains(','))
            .and_then(|(key, value)| {
                let mut json = Deserializer::from_str(value).into_iter::<IgnoredAny>();
                json.next()?.ok().map(|_| key.len() + "=".len() + json.byte_offset())
            });
        let (start, rest) = list.split_at(json_end.unwrap_or(0));
        let Some((end, others)) = rest.split_once(',') else {
            break;
        };
        settings.push(format!("{start}{end}"));
        list = others;
    }
    settings.push(list.to_owned());
    settings
}

/// Returns the supported key with this name, ignoring case.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name.eq_ignore_ascii_case(name))
}

/// Returns the recognized fields of the maps in a key's value, or `None` if its value contains no maps.
pub fn fields(key: &Key) -> Option<&'static [&'static str]> {
    match key.name {
        "component.callbacks.allowedAddresses" => Some(&["Pattern", "AllowInsecure"]),
        "history.outboundQueue.circuitBreakerSettings" => Some(&["MaxRequests", "Interval", "Timeout"]),
        "scheduler.tweakables" => Some(&["IdleTime", "MaxBufferSize", "DefaultCatchupWindow", "MinCatchupWindow"]),
        "history.defaultActivityRetryPolicy" | "history.defaultWorkflowRetryPolicy" => Some(&[
            "InitialIntervalInSeconds",
            "MaximumIntervalCoefficient",
            "BackoffCoefficient",
            "MaximumAttempts",
        ]),
        _ => None,
    }
}

/// Applies settings from the command line, and logs notes and warnings about them.
///
/// # Errors
/// A value has the wrong type or is out of range. The message names every such key.
pub fn apply(settings: &mut Settings, given: &[Setting]) -> anyhow::Result<()> {
    let (errors, others): (Vec<_>, Vec<_>) = set_all(settings, given)
        .into_iter()
        .partition(|problem| problem.severity == Severity::Error);
    for problem in others
        .iter()
        .filter(|problem| problem.severity != Severity::Note || !names::is_set_by_sdks(&problem.key))
    {
        problem.log("command line");
    }
    anyhow::ensure!(errors.is_empty(), "{}", problem::joined(&errors));
    Ok(())
}

/// Applies the valid settings among `given`, and returns all problems found.
pub fn set_all(settings: &mut Settings, given: &[Setting]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for Setting { key: name, value } in given {
        let mut report = |severity, message: String| problems.push(Problem::new(severity, None, name, message));
        let kind = names::classify(name);
        if let Some((severity, message)) = kind.diagnostic(name, std::slice::from_ref(value), true) {
            report(severity, message);
        }
        let Some(key) = kind.key() else { continue };
        if let Err(error) = value::accept(key, value, &mut report).and_then(|value| key.set(settings, &value)) {
            report(Severity::Error, error.root_cause().to_string());
        }
    }
    problems
}

/// Defines [`KEYS`]. Each entry has a one-line description, the key's name, its scope, the function that parses its
/// value, and the field that it sets. The function of the same name in `display` formats the value. An entry ends with
/// `unstable` if any release may change or remove the key.
macro_rules! keys {
    (@is_stable) => { true };
    (@is_stable unstable) => { false };
    ($(
        #[doc = $doc:literal]
        $name:literal: $scope:ident, $kind:ident, $part:ident $(. $field:ident)+ $(, $mark:ident)?;
    )+) => {
        /// All supported keys. `docs/reference/configuration.md` is generated from this table.
        pub const KEYS: &[Key] = &[$(Key {
            name: $name,
            scope: Scope::$scope,
            description: $doc.trim_ascii(),
            is_stable: keys!(@is_stable $($mark)?),
            set: |settings, value| parse::$kind(&mut settings.$part$(.$field)+, value),
            display: |settings| display::$kind(&settings.$part$(.$field)+),
        }),+];
    };
}

keys! {
    /// Maximum length of an id, name or type, in bytes.
    "limit.maxIDLength": Cluster, number, core.id_bytes_max;
    /// Maximum size of a payload, in bytes. At most 16 MiB, which needs a memory limit of 1 GiB.
    "limit.blobSize.error": Namespace, payload_bytes, core.blob_bytes_max;
    /// Maximum size of a memo, in bytes. At most 16 MiB, like a payload.
    "limit.memoSize.error": Namespace, payload_bytes, core.memo_bytes_max;
    /// Maximum size of a run's history, in bytes.
    "limit.historySize.error": Namespace, number, core.history_bytes_max;
    /// Maximum number of events in a run's history.
    "limit.historyCount.error": Namespace, number, core.history_events_max;
    /// Maximum size of a run's mutable state, including memo and search attributes, in bytes.
    "limit.mutableStateSize.error": Cluster, number, core.state_bytes_max;
    /// How many signal request ids and updates a run keeps in memory. The rest are read from disk when needed.
    "bristlecone.residentRequestIds": Cluster, number, core.resident_ids_max, unstable;
    /// Events that a large reset writes in one step, from 1 to 1024.
    "bristlecone.resetChunkEvents": Cluster, chunk_events, core.chunk_events_max, unstable;
    /// Quota of the bytes that a namespace stores, before replication and compression.
    "bristlecone.maxStoredBytes": Namespace, number, quotas.stored_bytes_max;
    /// Quota of a namespace's open workflows, standalone activities and standalone Nexus operations.
    "bristlecone.maxOpenWorkflows": Namespace, number, quotas.open_runs_max;
    /// Maximum size of one event batch, in bytes.
    "system.transactionSizeLimit": Cluster, number, core.transaction_bytes_max;
    /// Maximum number of completion callbacks per run.
    "system.maxCallbacksPerWorkflow": Namespace, number, core.callbacks_max;
    /// Maximum length of a callback URL, in bytes.
    "frontend.callbackURLMaxLength": Namespace, number, core.callback_url_bytes_max;
    /// Maximum total size of a callback's headers, in bytes.
    "frontend.callbackHeaderMaxLength": Namespace, number, core.callback_header_bytes_max;
    /// Allow-list of callback hosts. The first match applies.
    "component.callbacks.allowedAddresses": Namespace, addresses, core.callback_addresses;
    /// Maximum number of callbacks of a standalone activity or Nexus operation.
    "callback.maxPerExecution": Namespace, number, core.callbacks.per_execution_max;
    /// Whether `callback.maxPerExecution` also limits the callbacks that are attached to a running workflow.
    "history.enableCHASMCallbacks": Namespace, flag, core.callbacks.workflows_use_execution_max;
    /// Maximum number of callbacks of one update.
    "system.maxCallbacksPerUpdateID": Namespace, number, core.callbacks.per_update_max;
    /// Whether standalone activities may have callbacks.
    "activity.enableCallbacks": Namespace, flag, core.callbacks.on_activities;
    /// Maximum size of the source context of a callback to a worker, in bytes.
    "callback.nexusHandler.sourceContext.maxSize": Namespace, number, core.callbacks.context_bytes_max;
    /// Maximum size of all source contexts of an execution, in bytes.
    "callback.nexusHandler.sourceContext.aggregateMaxSize": Namespace, number, core.callbacks.contexts_bytes_max;
    /// Delay before the first retry of a callback.
    "component.callbacks.retryPolicy.initialInterval": Cluster, milliseconds, core.callbacks.retry_initial_ms;
    /// Longest delay between the attempts of a callback.
    "component.callbacks.retryPolicy.maxInterval": Cluster, milliseconds, core.callbacks.retry_ms_max;
    /// Timeout of one attempt to deliver a callback.
    "component.callbacks.request.timeout": Destination, milliseconds, outbound.callback_timeout_ms;
    /// Age at which a failing callback is dropped, once retention has removed its run.
    "bristlecone.callbackExpiration": Namespace, milliseconds, outbound.callback_expiration_ms;
    /// Maximum concurrent outbound calls of a namespace to one destination, per node.
    "history.outboundQueue.groupLimiter.concurrency": Destination, number, outbound.destination_calls_max;
    /// Maximum outbound calls per second of a namespace to one destination, per node, or 0 for no limit.
    "history.outboundQueue.hostScheduler.maxTaskRPS": Destination, rate, outbound.destination_rps;
    /// The circuit breaker of a destination of outbound calls.
    "history.outboundQueue.circuitBreakerSettings": Destination, breaker, outbound.breaker;
    /// Maximum concurrent outbound calls of a namespace, per node.
    "bristlecone.outboundNamespaceConcurrency": Namespace, number, outbound.namespace_calls_max;
    /// Networks that callbacks and Nexus requests may not connect to.
    "bristlecone.outboundDeniedNetworks": Cluster, networks, outbound.denied_networks;
    /// PEM file of CAs that callbacks and Nexus requests trust in addition to the system's.
    "bristlecone.outboundCaFile": Cluster, path, outbound.ca_file;
    /// Maximum size of the user metadata summary, in bytes.
    "limit.userMetadataSummarySize": Namespace, number, core.summary_bytes_max;
    /// Maximum size of the user metadata details, in bytes.
    "limit.userMetadataDetailsSize": Namespace, number, core.details_bytes_max;
    /// Payload size above which a warning is logged, in bytes. An oversized failure is truncated to this size.
    "limit.blobSize.warn": Namespace, number, core.blob_bytes_warn;
    /// Memo size above which a warning is logged, in bytes.
    "limit.memoSize.warn": Namespace, number, warn.memo_bytes;
    /// History size above which a warning is logged, in bytes.
    "limit.historySize.warn": Namespace, number, warn.history_bytes;
    /// Number of history events above which a warning is logged.
    "limit.historyCount.warn": Namespace, number, warn.history_events;
    /// Mutable state size above which a warning is logged, in bytes.
    "limit.mutableStateSize.warn": Cluster, number, warn.state_bytes;
    /// Size of an activity's last failure above which a warning is logged, in bytes.
    "limit.mutableStateActivityFailureSize.warn": Namespace, number, warn.activity_failure_bytes;
    /// History size in bytes at which continue-as-new is suggested.
    "limit.historySize.suggestContinueAsNew": Namespace, number, core.history_bytes_suggest;
    /// Event count at which continue-as-new is suggested.
    "limit.historyCount.suggestContinueAsNew": Namespace, number, core.history_events_suggest;
    /// Number of task priority levels for newly started runs. 0 selects the default of 5.
    "matching.priorityLevels": Queue, number, core.priority_levels;
    /// Maximum number of pending activities per run.
    "limit.numPendingActivities.error": Namespace, number, core.pending_activities_max;
    /// Maximum number of pending child workflows per run.
    "limit.numPendingChildExecutions.error": Namespace, number, core.pending_children_max;
    /// Maximum number of pending external signals per run.
    "limit.numPendingSignals.error": Namespace, number, core.pending_signals_max;
    /// Maximum number of pending external cancellations per run.
    "limit.numPendingCancelRequests.error": Namespace, number, core.pending_cancels_max;
    /// Maximum size of the failure stored with a pending activity, in bytes.
    "limit.mutableStateActivityFailureSize.error": Namespace, number, core.activity_failure_bytes_max;
    /// Maximum number of signals over a run's lifetime.
    "history.maximumSignalsPerExecution": Namespace, number, core.signals_max;
    /// Maximum number of buffered events.
    "history.maximumBufferedEventsBatch": Cluster, number, core.buffered_events_max;
    /// Maximum total size of buffered events, in bytes.
    "history.maximumBufferedEventsSizeInBytes": Cluster, number, core.buffered_bytes_max;
    /// Maximum number of buffered queries per run.
    "history.MaxBufferedQueryCount": Cluster, number, core.buffered_queries_max;
    /// Maximum number of in-flight updates per run, or 0 for no limit.
    "history.maxInFlightUpdates": Namespace, number, core.updates_in_flight_max;
    /// Maximum total size of a run's in-flight update requests in bytes, or 0 for no limit.
    "history.maxInFlightUpdatePayloads": Namespace, number, core.updates_in_flight_bytes_max;
    /// Maximum number of updates over a run's lifetime, or 0 for no limit.
    "history.maxTotalUpdates": Namespace, number, core.updates_max;
    /// Fraction of `history.maxTotalUpdates` at which continue-as-new is suggested.
    "history.maxTotalUpdates.suggestContinueAsNewThreshold": Namespace, fraction, core.updates_suggest;
    /// A speculative workflow task can be discarded only if it carries at most this many new events.
    "history.discardSpeculativeWorkflowTaskMaximumEventsCount": Cluster, number, core.speculative_events_max;
    /// Maximum number of auto-reset points kept.
    "history.historyMaxAutoResetPoints": Namespace, number, core.reset_points_max;
    /// Default start-to-close timeout of a workflow task.
    "history.defaultWorkflowTaskTimeout": Namespace, milliseconds, core.workflow_task_timeout_ms_default;
    /// Defaults for the unset fields of an activity retry policy.
    "history.defaultActivityRetryPolicy": Namespace, retry_defaults, core.activity_retries;
    /// Defaults for the unset fields of a workflow retry policy.
    "history.defaultWorkflowRetryPolicy": Namespace, retry_defaults, core.workflow_retries;
    /// Maximum backoff added to the timeout of a retried workflow task.
    "history.workflowTaskRetryMaxInterval": Cluster, milliseconds, core.workflow_task_retry_ms_max;
    /// How long a worker may extend a workflow task by heartbeating.
    "history.workflowTaskHeartbeatTimeout": Namespace, milliseconds, core.workflow_task_heartbeat_ms_max;
    /// Consecutive workflow task failures or timeouts after which a search attribute reports them, or 0 for never.
    "system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute": Namespace, number, core.problems_reported_from;
    /// Minimum interval between the starts of consecutive runs of a workflow id.
    "history.workflowIdReuseMinimalInterval": Namespace, milliseconds, core.successor_spacing_ms_min;
    /// Minimum time until a workflow's timer fires, for programs that rely on Temporal's delay of up to `1s`.
    "history.timerProcessorMaxTimeShift": Cluster, milliseconds, core.timer_ms_min;
    /// Whether `history.workflowIdReuseMinimalInterval` also applies to start requests that reuse a workflow id.
    "history.enableWorkflowIdReuseStartTimeValidation": Namespace, flag, core.starts_are_spaced;
    /// Maximum number of search attributes.
    "frontend.searchAttributesNumberOfKeysLimit": Namespace, number, core.search_attributes_max;
    /// Maximum size of one search attribute value, in bytes.
    "frontend.searchAttributesSizeOfValueLimit": Namespace, number, core.search_attribute_bytes_max;
    /// Maximum total size of the search attributes, in bytes.
    "frontend.searchAttributesTotalSizeLimit": Namespace, number, core.search_attributes_bytes_max;
    /// Maximum number of links per request.
    "frontend.maxlinksPerRequest": Namespace, number, core.links_max;
    /// Maximum number of links of a standalone activity or Nexus operation.
    "chasm.maxLinksPerComponent": Namespace, number, core.standalone_links_max;
    /// Maximum size of one link, in bytes.
    "frontend.linkMaxSize": Namespace, number, core.link_bytes_max;
    /// Whether batch operations are enabled.
    "frontend.enableBatcher": Namespace, flag, core.batch_enabled;
    /// Maximum number of concurrent batch jobs per namespace.
    "frontend.MaxConcurrentBatchOperationPerNamespace": Namespace, number, core.batch_jobs_max;
    /// Maximum executions that a batch job may list explicitly.
    "frontend.MaxExecutionCountBatchOperationPerNamespace": Namespace, number, frontend.batch_executions_max;
    /// Maximum operations per second of one batch job.
    "worker.batcherRPS": Namespace, number, core.batch_rps;
    /// Maximum number of concurrent operations of one batch job.
    "worker.batcherConcurrency": Namespace, number, core.batch_concurrency;
    /// Whether workflows may be paused.
    "frontend.WorkflowPauseEnabled": Namespace, flag, core.pause_enabled;
    /// Whether workflows may skip time.
    "frontend.WorkflowTimeSkippingEnabled": Namespace, flag, core.time_skipping_enabled;
    /// Whether schedules may skip time.
    "system.chasmSchedulerTimeSkippingEnabled": Namespace, flag, core.schedule_time_skipping_enabled;
    /// How many times a workflow or schedule may skip time, unless its settings have their own limit.
    "frontend.WorkflowTimeSkippingMaxSkipPerSession": Namespace, number, core.time_skips_default;
    /// Whether activities may be dispatched eagerly.
    "system.enableActivityEagerExecution": Namespace, flag, core.eager_activities;
    /// Whether the start of a workflow task is committed before a worker gets the task, at the cost of a log entry.
    "bristlecone.durableWorkflowTaskStarts": Namespace, flag, core.durable_task_starts;
    /// Whether a pinned workflow is told that its task queue routes to another deployment version.
    "system.enableSendTargetVersionChanged": Namespace, flag, core.reports_target_version;
    /// How long a worker is listed as a poller after its last poll. Capped at 5 minutes.
    "matching.PollerHistoryTTL": Namespace, milliseconds, frontend.poller_history_ms;
    /// Long-poll timeout for tasks.
    "matching.longPollExpirationInterval": Queue, milliseconds, frontend.poll_ms;
    /// Maximum fairness weight overrides per task queue.
    "matching.maxFairnessKeyWeightOverrides": Queue, number, frontend.weight_overrides_max;
    /// Long-poll timeout for history events.
    "history.longPollExpirationInterval": Namespace, milliseconds, frontend.history_wait_ms;
    /// Long-poll timeout for results in the Python, .NET, Ruby and Rust SDKs, which stop retrying a call after 10 s.
    "bristlecone.coreSdkLongPollTimeout": Namespace, milliseconds, frontend.core_sdk_wait_ms, unstable;
    /// Long-poll timeout for standalone activities.
    "activity.longPollTimeout": Namespace, milliseconds, frontend.activity_wait_ms;
    /// How long before the caller's deadline a long poll for a standalone activity returns.
    "activity.longPollBuffer": Namespace, milliseconds, frontend.activity_wait_buffer_ms;
    /// How long a stopping node keeps serving while it fails readiness checks. `--shutdown-delay` overrides it.
    "frontend.shutdownFailHealthCheckDuration": Cluster, milliseconds, frontend.shutdown_delay_ms;
    /// Events per history page if the request sets no page size.
    "frontend.historyMaxPageSize": Namespace, number, frontend.history_page_default;
    /// Maximum events sent with a workflow task; the worker fetches the rest. Capped at 256.
    "limit.historyMaxPageSize": Namespace, number, frontend.workflow_task_page_max;
    /// Maximum events sent with a query task. Capped at 256.
    "matching.historyMaxPageSize": Namespace, number, frontend.query_task_page_max;
    /// Whether histories are returned as encoded batches in `raw_history`.
    "frontend.sendRawWorkflowHistory": Namespace, flag, frontend.raw_history;
    /// Whether commands may signal, cancel and start workflows in other namespaces.
    "system.enableCrossNamespaceCommands": Cluster, flag, core.cross_namespace_commands;
    /// Maximum rows per page of a visibility query.
    "frontend.visibilityMaxPageSize": Namespace, number, frontend.visibility_page_max;
    /// Maximum rows per page of a list of archived workflows.
    "frontend.visibilityArchivalQueryMaxPageSize": Cluster, number, frontend.archived_page_max;
    /// Whether a history that the cluster no longer has is read from the archive.
    "system.enableReadFromHistoryArchival": Cluster, flag, frontend.read_archived_histories;
    /// Whether archived workflows can be listed.
    "system.enableReadFromVisibilityArchival": Cluster, flag, frontend.read_archived_records;
    /// Minimum retention period of a namespace.
    "system.namespaceMinRetentionLocal": Cluster, milliseconds, frontend.retention_ms_min;
    /// How long deletions wait after retention is shortened or archival is turned off, so the change can be undone.
    "bristlecone.retentionGracePeriod": Namespace, milliseconds, grace.retention_ms;
    /// How long timeouts are postponed after a hold ends or a namespace is undeleted, so that workers can reconnect.
    "bristlecone.resumeGracePeriod": Cluster, milliseconds, grace.resume_ms;
    /// How long a run may outlast its retention: the pause between sweeps for expired runs.
    "history.retentionTimerJitterDuration": Cluster, milliseconds, closed_runs.sweep_interval_ms;
    /// How long a closed run may wait before it is archived, so that visibility records are uploaded in batches.
    "history.archivalProcessorArchiveDelay": Cluster, milliseconds, closed_runs.archive_delay_ms;
    /// Maximum bad binaries per namespace.
    "frontend.maxBadBinaries": Namespace, number, frontend.bad_binaries_max;
    /// Custom search attributes of each type that a namespace may have beyond the usual 10 Keyword and 3 of any other.
    "bristlecone.extraSearchAttributes": Namespace, number, frontend.extra_search_attributes;
    /// Maximum length of a worker's build id.
    "limit.workerBuildIdSize": Cluster, number, frontend.build_id_bytes_max;
    /// Whether polls register deployment versions, and the worker deployment RPCs are served.
    "system.enableDeploymentVersions": Namespace, flag, deployments.enabled;
    /// Maximum worker deployments per namespace.
    "matching.maxDeployments": Namespace, number, deployments.deployments_max;
    /// Maximum versions per deployment. A new version replaces the oldest one that is unused and has no pollers.
    "matching.maxVersionsInDeployment": Namespace, number, deployments.versions_max;
    /// Maximum task queue names per deployment version.
    "matching.maxTaskQueuesInDeploymentVersion": Namespace, number, deployments.queues_per_version_max;
    /// Maximum deployment versions per task queue.
    "matching.maxVersionsInTaskQueue": Namespace, number, deployments.versions_per_queue_max;
    /// How long a version must have no open pinned workflows to be drained.
    "matching.wv.VersionDrainageStatusVisibilityGracePeriod": Namespace, milliseconds, deployments.drainage_grace_ms;
    /// Pause between the checks of a draining version that still has open pinned workflows.
    "matching.wv.VersionDrainageStatusRefreshInterval": Namespace, milliseconds, deployments.drainage_refresh_ms;
    /// Whether pinning a workflow to a drained or inactive version makes that version drain again.
    "history.enableVersionReactivationSignals": Cluster, flag, deployments.reactivation;
    /// Cluster-wide limit on requests per second that describe a namespace's deployments, or 0 for no limit.
    "frontend.globalNamespaceWorkerDeploymentReadRPS": Namespace, rate, deployments.read_rps.cluster;
    /// Age at which a client connection is sent GOAWAY, with 10% jitter, or 0 for no limit.
    "frontend.keepAliveMaxConnectionAge": Cluster, milliseconds, frontend.connections.age_ms;
    /// Time that in-flight calls have to finish after a connection reaches its maximum age, or 0 for no limit.
    "frontend.keepAliveMaxConnectionAgeGrace": Cluster, milliseconds, frontend.connections.grace_ms;
    /// Time without calls after which a client connection is sent GOAWAY, or 0 for no limit.
    "frontend.keepAliveMaxConnectionIdle": Cluster, milliseconds, frontend.connections.idle_ms;
    /// Inactivity after which a connection is pinged; at least one second.
    "frontend.keepAliveTime": Cluster, milliseconds, frontend.connections.ping_after_ms;
    /// Time that the client has to respond to a ping.
    "frontend.keepAliveTimeout": Cluster, milliseconds, frontend.connections.ping_timeout_ms;
    /// Time that in-flight calls have to finish when the node shuts down. 0 selects 10 seconds.
    "frontend.shutdownDrainDuration": Cluster, milliseconds, frontend.connections.drain_ms;
    /// Patterns for the `Host` header of HTTP requests, including the port. `*` matches any characters.
    "frontend.httpAllowedHosts": Cluster, names, http.allowed_hosts;
    /// Whether history events record the authenticated caller that caused them.
    "frontend.enablePrincipalPropagation": Namespace, flag, protocol.principals;
    /// Whether describing a workflow reports the event of each signal's request id.
    "history.enableCHASMSignalBacklinks": Namespace, flag, core.signal_backlinks;
    /// Whether a workflow task completion may be sent in several pages.
    "history.enableWorkflowTaskCompletionPagination": Namespace, flag, protocol.completion_pages;
    /// Maximum size of the intermediate pages of a workflow task completion in bytes, or 0 for no limit.
    "history.workflowTaskCompletionBufferSizeLimit": Namespace, number, core.completion_pages_bytes_max;
    /// Whether workers are asked to poll for commands from the server.
    "frontend.WorkerCommandsEnabled": Namespace, flag, protocol.worker_commands;
    /// Whether the cancellation of an activity is sent to its worker as a command, without waiting for a heartbeat.
    "system.enableCancelActivityWorkerCommand": Namespace, flag, protocol.cancel_commands;
    /// Whether batch jobs may cancel, terminate and delete standalone activities.
    "frontend.enableBatchOperationsForStandaloneActivities": Namespace, flag, protocol.activity_batches;
    /// Whether workers scale their pollers automatically unless they are configured not to.
    "frontend.pollerAutoscalingAutoEnroll": Namespace, flag, protocol.poller_autoscaling;
    /// Maximum requests per second on each node, or 0 for no limit.
    "frontend.rps": Cluster, rate, frontend.rps.node;
    /// Cluster-wide limit on requests per second. If set, overrides the node limit.
    "frontend.globalRPS": Cluster, rate, frontend.rps.cluster;
    /// Maximum requests per second per namespace on each node, or 0 for no limit.
    "frontend.namespaceRPS": Namespace, rate, frontend.namespace_rps.node;
    /// Cluster-wide limit on requests per second per namespace. If set, overrides the node limit.
    "frontend.globalNamespaceRPS": Namespace, rate, frontend.namespace_rps.cluster;
    /// Burst size for a namespace's requests, as a multiple of the rate limit.
    "frontend.namespaceBurstRatio": Namespace, rate, frontend.namespace_burst;
    /// Maximum list and count requests per second per namespace on each node, or 0 for no limit.
    "frontend.namespaceRPS.visibility": Namespace, rate, frontend.visibility_rps.node;
    /// Cluster-wide limit on list and count requests per second per namespace. If set, overrides the node limit.
    "frontend.globalNamespaceRPS.visibility": Namespace, rate, frontend.visibility_rps.cluster;
    /// Burst size for a namespace's list and count requests, as a multiple of the rate limit.
    "frontend.namespaceBurstRatio.visibility": Namespace, rate, frontend.visibility_burst;
    /// Maximum configuration changes per second per namespace on each node, or 0 for no limit.
    "frontend.namespaceRPS.namespaceReplicationInducingAPIs": Namespace, rate, frontend.metadata_rps.node;
    /// Cluster-wide limit on configuration changes per second per namespace. If set, overrides the node limit.
    "frontend.globalNamespaceRPS.namespaceReplicationInducingAPIs": Namespace, rate, frontend.metadata_rps.cluster;
    /// Burst size for a namespace's configuration changes, as a multiple of the rate limit.
    "frontend.namespaceBurstRatio.namespaceReplicationInducingAPIs": Namespace, rate, frontend.metadata_burst;
    /// Maximum concurrent long-running calls per namespace and RPC on each node, or 0 for no limit.
    "frontend.namespaceCount": Namespace, rate, frontend.waits.node;
    /// Cluster-wide limit on concurrent long-running calls per namespace and RPC. If set, overrides the node limit.
    "frontend.globalNamespaceCount": Namespace, rate, frontend.waits.cluster;
    /// How often all rows are scrubbed and compared between replicas, or 0 for never. Temporal has no such key.
    "bristlecone.replicaCheckInterval": Cluster, milliseconds, repair.check_interval_ms;
    /// Longest time for which a small batch waits to share a commit during a backlog, up to 25ms, or 0 for no wait.
    "bristlecone.maxCommitWindow": Cluster, commit_window, commits.window_ms_max, unstable;
    /// Whether workflow queries are rejected.
    "system.disallowQuery": Namespace, inverted_flag, frontend.queries;
    /// Whether workflow updates are enabled.
    "frontend.enableUpdateWorkflowExecution": Namespace, flag, frontend.updates;
    /// Whether callers may wait only until an update is accepted.
    "frontend.enableUpdateWorkflowExecutionAsyncAccepted": Namespace, flag, frontend.async_updates;
    /// Whether to reject listing executions by workflow id, type or status, and listing schedules.
    "frontend.disableListVisibilityByFilter": Namespace, inverted_flag, frontend.filtered_lists;
    /// Whether workers are asked to send heartbeats.
    "frontend.WorkerHeartbeatsEnabled": Namespace, flag, frontend.worker_heartbeats;
    /// Namespaces that cannot be deleted.
    "worker.protectedNamespaces": Cluster, names, frontend.protected_namespaces;
    /// Whether a call that changes configuration is rejected if it has a field that this version does not know.
    "bristlecone.rejectUnknownFields": Namespace, flag, frontend.rejects_unknown_fields;
    /// How long a deleted namespace can be restored, unless the delete request sets a delay.
    "frontend.deleteNamespaceNamespaceDeleteDelay": Cluster, milliseconds, frontend.delete_delay_ms;
    /// Interval between the restore points of continuous backup, at least 100ms.
    "bristlecone.backupPointInterval": Cluster, point_interval, backup.point_interval_ms;
    /// Longest time for which taking a restore point may delay writes, from 10ms to 1s.
    "bristlecone.backupGateTimeout": Cluster, gate_timeout, backup.gate_timeout_ms, unstable;
    /// Maximum bytes of Raft log that a node keeps for the next backup. Beyond that, the backup stores a new base.
    "bristlecone.backupMaxUnshippedBytes": Cluster, number, backup.unshipped_bytes_max, unstable;
    /// Rate at which each node reads rows for a backup's base, in bytes per second, or 0 for no limit.
    "bristlecone.backupBaseBytesPerSecond": Cluster, number, backup.base_bytes_per_second;
    /// Rate at which the cluster downloads backups to verify them, in bytes per second, or 0 for no limit.
    "bristlecone.backupVerifyBytesPerSecond": Cluster, number, backup.verify_bytes_per_second;
    /// Names of the settings and flags in which a standby may differ from its primary, as `standby status` shows them.
    "bristlecone.standbyIgnoredDifferences": Cluster, names, standby.ignored_differences;
    /// Whether schedules are enabled.
    "frontend.enableSchedules": Namespace, flag, frontend.schedules;
    /// Maximum workflow starts per second by a namespace's schedules, across the cluster, or 0 for no limit.
    "worker.schedulerNamespaceStartWorkflowRPS": Namespace, rate, core.schedule_starts_per_second;
    /// How long an idle schedule is kept (0: forever), the size of its buffer (capped at 1,000), and catchup windows.
    "scheduler.tweakables": Namespace, schedule_limits, core.schedules;
    /// Whether standalone activities are enabled.
    "activity.enableStandalone": Namespace, flag, frontend.standalone_activities;
    /// Whether the response to a start may include the first workflow task.
    "system.enableEagerWorkflowStart": Namespace, flag, frontend.eager_start;
    /// Whether `ShutdownWorker` ends the worker's outstanding polls.
    "frontend.enableCancelWorkerPollsOnShutdown": Namespace, flag, frontend.polls_end_at_shutdown;
    /// Lower-case names of the Nexus request headers that workers do not receive. `*` matches any substring.
    "frontend.nexusRequestHeadersBlacklist": Cluster, names, nexus_tasks.denied_headers;
    /// How long before its caller's deadline a Nexus task times out.
    "component.nexusoperations.limit.dispatch.task.timeout.min": Namespace, milliseconds, nexus_tasks.deadline_margin_ms;
    /// Whether the workflow rule APIs are enabled. Existing rules apply either way.
    "frontend.workflowRulesAPIsEnabled": Namespace, flag, frontend.workflow_rules;
    /// Maximum workflow rules per namespace.
    "frontend.maxWorkflowRulesPerNamespace": Namespace, number, frontend.workflow_rules_max;
    /// Maximum number of pending Nexus operations per run.
    "component.nexusoperations.limit.operation.concurrency": Namespace, number, core.pending_nexus_operations_max;
    /// Maximum length of a Nexus service name, in bytes.
    "component.nexusoperations.limit.service.name.length": Namespace, number, core.nexus.service_bytes_max;
    /// Maximum length of a Nexus operation name, in bytes.
    "component.nexusoperations.limit.operation.name.length": Namespace, number, core.nexus.operation_bytes_max;
    /// Maximum length of a Nexus operation token, in bytes.
    "component.nexusoperations.limit.operation.token.length": Namespace, number, core.nexus.token_bytes_max;
    /// Maximum total size of a Nexus operation's header, in bytes.
    "component.nexusoperations.limit.header.size": Namespace, number, core.nexus.header_bytes_max;
    /// Header names that a Nexus operation must not set.
    "component.nexusoperations.disallowedHeaders": Cluster, names, core.nexus.disallowed_headers;
    /// Maximum schedule-to-close timeout of a Nexus operation, or 0 for no limit.
    "component.nexusoperations.limit.scheduleToCloseTimeout": Namespace, milliseconds, core.nexus.schedule_to_close_ms_max;
    /// Timeout of one attempt to start or cancel a Nexus operation.
    "component.nexusoperations.request.timeout": Destination, milliseconds, core.nexus.request_ms;
    /// A Nexus operation with less time than this left times out instead of making another attempt.
    "component.nexusoperations.limit.request.timeout.min": Namespace, milliseconds, core.nexus.request_ms_min;
    /// Delay after the first failed attempt to start or cancel a Nexus operation.
    "component.nexusoperations.retryPolicy.initialInterval": Cluster, milliseconds, core.nexus.retry_ms_initial;
    /// Maximum delay between attempts to start or cancel a Nexus operation.
    "component.nexusoperations.retryPolicy.maxInterval": Cluster, milliseconds, core.nexus.retry_ms_max;
    /// URL to which external Nexus handlers send completions. May contain `{{.NamespaceName}}` or `{{.NamespaceID}}`.
    "component.nexusoperations.callback.endpoint.template": Cluster, callback_template, core.nexus.callback_template;
    /// Whether Nexus handlers in this cluster send completions internally, instead of to the callback URL.
    "component.nexusoperations.useSystemCallbackURL": Cluster, flag, core.nexus.system_callbacks;
    /// Whether the result of a request to cancel a Nexus operation is recorded in the history.
    "component.nexusoperations.recordCancelRequestCompletionEvents": Cluster, flag, core.nexus.cancel_events;
    /// Whether standalone Nexus operations are enabled.
    "nexusoperation.enableStandalone": Namespace, flag, frontend.standalone_operations;
    /// Long-poll timeout for standalone Nexus operations.
    "nexusoperation.longPollTimeout": Namespace, milliseconds, frontend.operation_wait_ms;
    /// How long before the caller's deadline a long poll for a standalone Nexus operation returns.
    "nexusoperation.longPollBuffer": Namespace, milliseconds, frontend.operation_wait_buffer_ms;
    /// Maximum length of the reason for canceling or terminating a standalone Nexus operation, in bytes.
    "nexusoperation.limit.reasonLength": Namespace, number, core.nexus.reason_bytes_max;
    /// Whether Nexus handlers are asked to report errors as Temporal failures.
    "nexusoperation.useNewFailureWireFormat": Namespace, flag, core.nexus.rich_failures;
    /// Whether workflows may call SignalWithStartWorkflowExecution through the system Nexus endpoint.
    "history.enableSignalWithStartFromWorkflow": Namespace, flag, core.nexus.signal_with_start;
    /// Maximum length of a Nexus endpoint's name.
    "limit.endpointNameMaxLength": Cluster, number, frontend.endpoint_name_bytes_max;
    /// Maximum length of a Nexus endpoint's URL.
    "limit.endpointExternalURLMaxLength": Cluster, number, frontend.endpoint_url_bytes_max;
    /// Maximum size of a Nexus endpoint's description.
    "limit.endpointDescriptionMaxSize": Namespace, number, frontend.endpoint_description_bytes_max;
    /// Nexus endpoints per page if the request sets no page size.
    "limit.endpointListDefaultPageSize": Cluster, number, frontend.endpoint_page_default;
    /// Maximum Nexus endpoints per page.
    "limit.endpointListMaxPageSize": Cluster, number, frontend.endpoint_page_max;
    /// Whether a namespace may be deleted while it is the target of a Nexus endpoint.
    "frontend.allowDeleteNamespaceIfNexusEndpointTarget": Cluster, flag, frontend.delete_endpoint_targets;
}

#[cfg(test)]
mod tests {
    use bristlecone_machine::context::RetryDefaults;

    use super::*;

    fn settings(given: &[&str]) -> anyhow::Result<Settings> {
        let given: Vec<Setting> = given.iter().map(|text| text.parse().expect("KEY=VALUE")).collect();
        let mut settings = Settings::default();
        apply(&mut settings, &given).map(|()| settings)
    }

    #[test]
    fn a_list_is_split_only_outside_json_values() {
        let parts = [
            "a=1",
            r#"b=[{"P": "x,y=z", "Q": true}, 2]"#,
            "c=5s",
            "no value",
            r#"d="é,f""#,
            "e=",
            "f=true",
        ];
        assert_eq!(split_list(&parts.join(",")), parts);
    }

    #[test]
    fn known_keys_set_their_limit() {
        let set = settings(&[
            "limit.blobsize.error=100",
            "history.defaultWorkflowTaskTimeout=30s",
            "history.workflowTaskHeartbeatTimeout=\"1h30m\"",
            "history.workflowTaskRetryMaxInterval=2.5",
            "history.maxTotalUpdates.suggestContinueAsNewThreshold=0.5",
            "system.enableActivityEagerExecution=false",
            "system.disallowQuery=true",
            r#"history.defaultActivityRetryPolicy={"InitialIntervalInSeconds":3,"MaximumAttempts":5}"#,
            // A command line that works with Temporal must be accepted, even if a key has no effect here.
            "system.forceSearchAttributesCacheRefreshOnRead=true",
            "limit.blobSiz.error=1",
            "history.workflowIdReuseMinimalInterval=1us",
        ]);
        let set = set.expect("all known");
        assert_eq!(set.core.blob_bytes_max, 100);
        assert_eq!(set.core.workflow_task_timeout_ms_default, 30_000);
        assert_eq!(set.core.workflow_task_heartbeat_ms_max, 5_400_000);
        assert_eq!(set.core.workflow_task_retry_ms_max, 2_500);
        assert_eq!(set.core.updates_suggest, 500);
        assert_eq!(set.core.successor_spacing_ms_min, 1);
        assert!(!set.core.eager_activities && !set.frontend.queries);
        let retry_defaults = RetryDefaults {
            initial_interval_ms: 3_000,
            attempts_max: 5,
            ..RetryDefaults::default()
        };
        assert_eq!(
            (set.core.activity_retries, set.core.workflow_retries),
            (retry_defaults, RetryDefaults::default())
        );
    }

    #[test]
    fn rejects_invalid_values_and_names_the_key() {
        for (setting, reason) in [
            (
                "limit.blobSize.error=many",
                "limit.blobSize.error: \"many\" is not a whole number",
            ),
            (
                "limit.blobSize.error=-1",
                "limit.blobSize.error: -1 is not a whole number",
            ),
            (
                "history.defaultWorkflowTaskTimeout=30x",
                "history.defaultWorkflowTaskTimeout: \"30x\" is not a duration such as \"30s\"",
            ),
            (
                "history.defaultWorkflowTaskTimeout=-1",
                "history.defaultWorkflowTaskTimeout: -1 is not a duration such as \"30s\" \
                 (a number without a unit means seconds; add a unit such as ms)",
            ),
            (
                "bristlecone.maxCommitWindow=10",
                "bristlecone.maxCommitWindow: 10 is above the maximum of 25ms \
                 (a number without a unit means seconds; add a unit such as ms)",
            ),
            (
                "bristlecone.maxCommitWindow=26ms",
                "bristlecone.maxCommitWindow: \"26ms\" is above the maximum of 25ms",
            ),
            (
                "bristlecone.backupGateTimeout=2s",
                "bristlecone.backupGateTimeout: \"2s\" is above the maximum of 1s",
            ),
            (
                "bristlecone.backupGateTimeout=9ms",
                "bristlecone.backupGateTimeout: \"9ms\" is below the minimum of 10ms",
            ),
            (
                "bristlecone.backupPointInterval=99ms",
                "bristlecone.backupPointInterval: \"99ms\" is below the minimum of 100ms",
            ),
            (
                "system.enableActivityEagerExecution=1",
                "system.enableActivityEagerExecution: 1 is neither true nor false",
            ),
        ] {
            let error = settings(&[setting]).expect_err(setting);
            assert_eq!(format!("{error:#}"), reason);
        }
        assert!("no value".parse::<Setting>().is_err());
    }

    #[test]
    fn a_temporal_key_beyond_our_bounds_is_accepted_with_a_note() {
        let problems = |setting: &str| set_all(&mut Settings::default(), &[setting.parse().expect(setting)]);
        for (setting, used) in [
            ("matching.PollerHistoryTTL=6m", "5m"),
            ("limit.historyMaxPageSize=257", "256"),
            ("frontend.keepAliveTime=10ms", "1s"),
            (r#"scheduler.tweakables={"MaxBufferSize":0}"#, "1000"),
        ] {
            let found = problems(setting);
            assert_eq!(found.len(), 1, "{setting}: {found:?}");
            assert_eq!(found[0].severity, Severity::Note);
            assert!(found[0].message.contains(&format!("so {used} is used")), "{found:?}");
        }
        for setting in ["limit.historyMaxPageSize=256", "frontend.keepAliveTime=1s"] {
            assert!(problems(setting).is_empty(), "{setting}");
        }
    }

    #[test]
    fn documented_defaults_parse_to_the_defaults() {
        for key in KEYS.iter().filter(|key| key.default_value() != "unlimited") {
            let setting = format!("{}={}", key.name, key.default_value());
            let expected = Settings {
                configured_keys: [key.name].into(),
                ..Settings::default()
            };
            assert_eq!(settings(&[&setting]).expect(&setting), expected, "{setting}");
        }
    }

    #[test]
    fn all_supported_keys_exist_in_temporal() {
        let temporal = KEYS
            .iter()
            .map(|key| key.name)
            .filter(|name| !name.starts_with("bristlecone."));
        let unknown: Vec<&str> = temporal.filter(|name| !names::is_in_any_release(name)).collect();
        assert_eq!(unknown, Vec::<&str>::new());
    }
}
