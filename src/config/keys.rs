//! The table of supported keys, with the scope of each key and the setting that it changes.

use std::str::FromStr;

use anyhow::{Context, anyhow};
use bristlecone_machine::context::{CallbackAddress, RetryDefaults};
use serde_json::Value;

use super::problem::{self, Problem, Severity};
use super::{Settings, names, value};
use crate::query::parse_duration;

/// The narrowest scope that a key's value can be constrained to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub enum Scope {
    Cluster,
    Namespace,
    Queue,
}

/// A supported key.
#[derive(Debug)]
pub struct Key {
    pub name: &'static str,
    pub scope: Scope,
    set: fn(&mut Settings, &Value) -> anyhow::Result<()>,
}

impl Key {
    /// Stores `value` in the field of `settings` that this key controls.
    ///
    /// # Errors
    /// The value has the wrong type or is out of range.
    pub fn set(&self, settings: &mut Settings, value: &Value) -> anyhow::Result<()> {
        (self.set)(settings, value).with_context(|| format!("setting {}", self.name))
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
        let (key, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not KEY=VALUE"))?;
        // A value that is not valid JSON is an unquoted string.
        let value = serde_json::from_str(value).unwrap_or_else(|_| Value::String(value.to_string()));
        Ok(Self { key: key.to_string(), value })
    }
}

/// Returns the supported key with this name, ignoring case.
pub fn find(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name.eq_ignore_ascii_case(name))
}

/// Returns the recognized fields of the maps in a key's value, or `None` if its value contains no maps.
pub fn fields(key: &Key) -> Option<&'static [&'static str]> {
    match key.name {
        "component.callbacks.allowedAddresses" => Some(&["Pattern", "AllowInsecure"]),
        "history.defaultActivityRetryPolicy" | "history.defaultWorkflowRetryPolicy" => {
            Some(&["InitialIntervalInSeconds", "MaximumIntervalCoefficient", "BackoffCoefficient", "MaximumAttempts"])
        }
        _ => None,
    }
}

/// Applies settings from the command line, and logs notes and warnings about them.
///
/// # Errors
/// A value has the wrong type or is out of range. The message names every such key.
pub fn apply(settings: &mut Settings, given: &[Setting]) -> anyhow::Result<()> {
    let (errors, others): (Vec<_>, Vec<_>) =
        set_all(settings, given).into_iter().partition(|problem| problem.severity == Severity::Error);
    for problem in others {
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

/// Defines a key from its name, its scope, the function that parses its value, and the field that it sets.
macro_rules! key {
    ($name:literal, $scope:ident, $read:ident, $part:ident $(. $field:ident)+) => {
        Key { name: $name, scope: Scope::$scope, set: |settings, value| $read(&mut settings.$part$(.$field)+, value) }
    };
}

const KEYS: &[Key] = &[
    key!("limit.maxIDLength", Cluster, number, core.id_bytes_max),
    key!("limit.blobSize.error", Namespace, number, core.blob_bytes_max),
    key!("limit.memoSize.error", Namespace, number, core.memo_bytes_max),
    key!("limit.historySize.error", Namespace, number, core.history_bytes_max),
    key!("limit.historyCount.error", Namespace, number, core.history_events_max),
    key!("limit.mutableStateSize.error", Cluster, number, core.state_bytes_max),
    key!("system.transactionSizeLimit", Cluster, number, core.transaction_bytes_max),
    key!("system.maxCallbacksPerWorkflow", Namespace, number, core.callbacks_max),
    key!("frontend.callbackURLMaxLength", Namespace, number, core.callback_url_bytes_max),
    key!("frontend.callbackHeaderMaxLength", Namespace, number, core.callback_header_bytes_max),
    key!("component.callbacks.allowedAddresses", Namespace, addresses, core.callback_addresses),
    key!("limit.userMetadataSummarySize", Namespace, number, core.summary_bytes_max),
    key!("limit.userMetadataDetailsSize", Namespace, number, core.details_bytes_max),
    key!("limit.blobSize.warn", Namespace, number, warn.blob_bytes),
    key!("limit.memoSize.warn", Namespace, number, warn.memo_bytes),
    key!("limit.historySize.warn", Namespace, number, warn.history_bytes),
    key!("limit.historyCount.warn", Namespace, number, warn.history_events),
    key!("limit.mutableStateSize.warn", Cluster, number, warn.state_bytes),
    key!("limit.mutableStateActivityFailureSize.warn", Namespace, number, warn.activity_failure_bytes),
    key!("limit.historySize.suggestContinueAsNew", Namespace, number, core.history_bytes_suggest),
    key!("limit.historyCount.suggestContinueAsNew", Namespace, number, core.history_events_suggest),
    key!("matching.priorityLevels", Queue, number, core.priority_levels),
    key!("limit.numPendingActivities.error", Namespace, number, core.pending_activities_max),
    key!("limit.numPendingChildExecutions.error", Namespace, number, core.pending_children_max),
    key!("limit.numPendingSignals.error", Namespace, number, core.pending_signals_max),
    key!("limit.numPendingCancelRequests.error", Namespace, number, core.pending_cancels_max),
    key!("limit.mutableStateActivityFailureSize.error", Namespace, number, core.activity_failure_bytes_max),
    key!("history.maximumSignalsPerExecution", Namespace, number, core.signals_max),
    key!("history.maximumBufferedEventsBatch", Cluster, number, core.buffered_events_max),
    key!("history.maximumBufferedEventsSizeInBytes", Cluster, number, core.buffered_bytes_max),
    key!("history.MaxBufferedQueryCount", Cluster, number, core.buffered_queries_max),
    key!("history.maxInFlightUpdates", Namespace, number, core.updates_in_flight_max),
    key!("history.maxInFlightUpdatePayloads", Namespace, number, core.updates_in_flight_bytes_max),
    key!("history.maxTotalUpdates", Namespace, number, core.updates_max),
    key!("history.maxTotalUpdates.suggestContinueAsNewThreshold", Namespace, fraction, core.updates_suggest),
    key!("history.discardSpeculativeWorkflowTaskMaximumEventsCount", Cluster, number, core.speculative_events_max),
    key!("history.historyMaxAutoResetPoints", Namespace, number, core.reset_points_max),
    key!("history.defaultWorkflowTaskTimeout", Namespace, milliseconds, core.workflow_task_timeout_ms_default),
    key!("history.defaultActivityRetryPolicy", Namespace, retry_defaults, core.activity_retries),
    key!("history.defaultWorkflowRetryPolicy", Namespace, retry_defaults, core.workflow_retries),
    key!("history.workflowTaskRetryMaxInterval", Cluster, milliseconds, core.workflow_task_retry_ms_max),
    key!("history.workflowTaskHeartbeatTimeout", Namespace, milliseconds, core.workflow_task_heartbeat_ms_max),
    key!(
        "system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute",
        Namespace,
        number,
        core.problems_reported_from
    ),
    key!("history.workflowIdReuseMinimalInterval", Namespace, milliseconds, core.successor_spacing_ms_min),
    key!("history.enableWorkflowIdReuseStartTimeValidation", Namespace, flag, core.starts_are_spaced),
    key!("frontend.searchAttributesNumberOfKeysLimit", Namespace, number, core.search_attributes_max),
    key!("frontend.searchAttributesSizeOfValueLimit", Namespace, number, core.search_attribute_bytes_max),
    key!("frontend.searchAttributesTotalSizeLimit", Namespace, number, core.search_attributes_bytes_max),
    key!("frontend.maxlinksPerRequest", Namespace, number, core.links_max),
    key!("frontend.linkMaxSize", Namespace, number, core.link_bytes_max),
    key!("frontend.enableBatcher", Namespace, flag, core.batch_enabled),
    key!("frontend.MaxConcurrentBatchOperationPerNamespace", Namespace, number, core.batch_jobs_max),
    key!("frontend.MaxExecutionCountBatchOperationPerNamespace", Namespace, number, frontend.batch_executions_max),
    key!("worker.batcherRPS", Namespace, number, core.batch_rps),
    key!("worker.batcherConcurrency", Namespace, number, core.batch_concurrency),
    key!("frontend.WorkflowPauseEnabled", Namespace, flag, core.pause_enabled),
    key!("system.enableActivityEagerExecution", Namespace, flag, core.eager_activities),
    key!("matching.longPollExpirationInterval", Queue, milliseconds, frontend.poll_ms),
    key!("matching.maxFairnessKeyWeightOverrides", Queue, number, frontend.weight_overrides_max),
    key!("history.longPollExpirationInterval", Namespace, milliseconds, frontend.history_wait_ms),
    key!("activity.longPollTimeout", Namespace, milliseconds, frontend.activity_wait_ms),
    key!("activity.longPollBuffer", Namespace, milliseconds, frontend.activity_wait_buffer_ms),
    key!("frontend.shutdownFailHealthCheckDuration", Cluster, milliseconds, frontend.shutdown_delay_ms),
    key!("frontend.historyMaxPageSize", Namespace, number, frontend.history_page_default),
    key!("limit.historyMaxPageSize", Namespace, number, frontend.workflow_task_page_max),
    key!("matching.historyMaxPageSize", Namespace, number, frontend.query_task_page_max),
    key!("frontend.sendRawWorkflowHistory", Namespace, flag, frontend.raw_history),
    key!("system.enableCrossNamespaceCommands", Cluster, flag, core.cross_namespace_commands),
    key!("frontend.visibilityMaxPageSize", Namespace, number, frontend.visibility_page_max),
    key!("system.namespaceMinRetentionLocal", Cluster, milliseconds, frontend.retention_ms_min),
    key!("frontend.maxBadBinaries", Namespace, number, frontend.bad_binaries_max),
    key!("limit.workerBuildIdSize", Cluster, number, frontend.build_id_bytes_max),
    key!("frontend.keepAliveMaxConnectionAge", Cluster, milliseconds, frontend.connections.age_ms),
    key!("frontend.keepAliveMaxConnectionAgeGrace", Cluster, milliseconds, frontend.connections.grace_ms),
    key!("frontend.keepAliveMaxConnectionIdle", Cluster, milliseconds, frontend.connections.idle_ms),
    key!("frontend.keepAliveTime", Cluster, milliseconds, frontend.connections.ping_after_ms),
    key!("frontend.keepAliveTimeout", Cluster, milliseconds, frontend.connections.ping_timeout_ms),
    key!("frontend.shutdownDrainDuration", Cluster, milliseconds, frontend.connections.drain_ms),
    key!("frontend.rps", Cluster, rate, frontend.rps.node),
    key!("frontend.globalRPS", Cluster, rate, frontend.rps.cluster),
    key!("frontend.namespaceRPS", Namespace, rate, frontend.namespace_rps.node),
    key!("frontend.globalNamespaceRPS", Namespace, rate, frontend.namespace_rps.cluster),
    key!("frontend.namespaceBurstRatio", Namespace, rate, frontend.namespace_burst),
    key!("frontend.namespaceRPS.visibility", Namespace, rate, frontend.visibility_rps.node),
    key!("frontend.globalNamespaceRPS.visibility", Namespace, rate, frontend.visibility_rps.cluster),
    key!("frontend.namespaceBurstRatio.visibility", Namespace, rate, frontend.visibility_burst),
    key!("frontend.namespaceRPS.namespaceReplicationInducingAPIs", Namespace, rate, frontend.metadata_rps.node),
    key!(
        "frontend.globalNamespaceRPS.namespaceReplicationInducingAPIs",
        Namespace,
        rate,
        frontend.metadata_rps.cluster
    ),
    key!("frontend.namespaceBurstRatio.namespaceReplicationInducingAPIs", Namespace, rate, frontend.metadata_burst),
    key!("frontend.namespaceCount", Namespace, rate, frontend.waits.node),
    key!("frontend.globalNamespaceCount", Namespace, rate, frontend.waits.cluster),
    key!("system.disallowQuery", Namespace, inverted_flag, frontend.queries),
    key!("frontend.enableUpdateWorkflowExecution", Namespace, flag, frontend.updates),
    key!("frontend.enableUpdateWorkflowExecutionAsyncAccepted", Namespace, flag, frontend.async_updates),
    key!("frontend.disableListVisibilityByFilter", Namespace, inverted_flag, frontend.filtered_lists),
    key!("frontend.WorkerHeartbeatsEnabled", Namespace, flag, frontend.worker_heartbeats),
    key!("worker.protectedNamespaces", Cluster, names, frontend.protected_namespaces),
    key!("frontend.deleteNamespaceNamespaceDeleteDelay", Cluster, milliseconds, frontend.delete_delay_ms),
    key!("frontend.enableSchedules", Namespace, flag, frontend.schedules),
    key!("worker.schedulerNamespaceStartWorkflowRPS", Namespace, rate, core.schedule_starts_per_second),
    key!("activity.enableStandalone", Namespace, flag, frontend.standalone_activities),
    key!("system.enableEagerWorkflowStart", Namespace, flag, frontend.eager_start),
    key!("frontend.enableCancelWorkerPollsOnShutdown", Namespace, flag, frontend.polls_end_at_shutdown),
    key!("frontend.workflowRulesAPIsEnabled", Namespace, flag, frontend.workflow_rules),
    key!("frontend.maxWorkflowRulesPerNamespace", Namespace, number, frontend.workflow_rules_max),
    key!("limit.endpointNameMaxLength", Cluster, number, frontend.endpoint_name_bytes_max),
    key!("limit.endpointExternalURLMaxLength", Cluster, number, frontend.endpoint_url_bytes_max),
    key!("limit.endpointDescriptionMaxSize", Namespace, number, frontend.endpoint_description_bytes_max),
    key!("limit.endpointListDefaultPageSize", Cluster, number, frontend.endpoint_page_default),
    key!("limit.endpointListMaxPageSize", Cluster, number, frontend.endpoint_page_max),
    key!("frontend.allowDeleteNamespaceIfNexusEndpointTarget", Cluster, flag, frontend.delete_endpoint_targets),
];

fn number<N: TryFrom<u64>>(limit: &mut N, value: &Value) -> anyhow::Result<()> {
    let given = value.as_u64().ok_or_else(|| anyhow!("{value} is not a whole number"))?;
    *limit = N::try_from(given).map_err(|_| anyhow!("{given} is too large"))?;
    Ok(())
}

/// Parses a boolean. Like Temporal, also accepts one written as a string.
fn flag(limit: &mut bool, value: &Value) -> anyhow::Result<()> {
    let given = match value.as_str() {
        Some("true" | "True" | "TRUE" | "t" | "T" | "1") => Some(true),
        Some("false" | "False" | "FALSE" | "f" | "F" | "0") => Some(false),
        _ => value.as_bool(),
    };
    *limit = given.ok_or_else(|| anyhow!("{value} is neither true nor false"))?;
    Ok(())
}

fn names(names: &mut Vec<String>, value: &Value) -> anyhow::Result<()> {
    let given = value.as_array().and_then(|all| all.iter().map(|name| name.as_str().map(str::to_owned)).collect());
    *names = given.ok_or_else(|| anyhow!("{value} is not a list of names"))?;
    Ok(())
}

/// Parses a list of maps, each with a `Pattern` and an optional `AllowInsecure`. Skips entries without a pattern.
fn addresses(allowed: &mut Vec<CallbackAddress>, value: &Value) -> anyhow::Result<()> {
    let address = |entry: &Value| {
        let mut address = CallbackAddress::default();
        for (name, value) in entry.as_object().into_iter().flatten() {
            match name.to_ascii_lowercase().as_str() {
                "pattern" => address.pattern = value.as_str().unwrap_or_default().to_owned(),
                "allowinsecure" => flag(&mut address.insecure, value)?,
                _ => {}
            }
        }
        anyhow::ensure!(entry.is_object(), "{entry} is not a map");
        Ok(address)
    };
    let entries = value.as_array().ok_or_else(|| anyhow!("{value} is not a list"))?;
    *allowed = entries.iter().map(address).collect::<anyhow::Result<_>>()?;
    allowed.retain(|address| !address.pattern.is_empty());
    Ok(())
}

fn inverted_flag(limit: &mut bool, value: &Value) -> anyhow::Result<()> {
    flag(limit, value)?;
    *limit = !*limit;
    Ok(())
}

fn rate(limit: &mut f64, value: &Value) -> anyhow::Result<()> {
    let given = value.as_f64().filter(|rate| *rate >= 0.0);
    *limit = given.ok_or_else(|| anyhow!("{value} is not a non-negative number"))?;
    Ok(())
}

/// Parses a fraction from 0 to 1 into thousandths.
fn fraction(limit: &mut u32, value: &Value) -> anyhow::Result<()> {
    let given = value.as_f64().filter(|fraction| (0.0..=1.0).contains(fraction));
    let given = given.ok_or_else(|| anyhow!("{value} is not a number from 0 to 1"))?;
    *limit = (given * 1_000.0) as u32;
    Ok(())
}

/// Parses a duration such as `500ms` or `1h30m` into milliseconds. A plain number, quoted or not, means seconds.
/// Rounds up, because zero often means "disabled".
fn milliseconds(limit: &mut i64, value: &Value) -> anyhow::Result<()> {
    let bad = || anyhow!("{value} is not a duration such as \"30s\"");
    let seconds = match value {
        Value::String(text) => match text.parse() {
            Ok(seconds) => Some(seconds),
            Err(_) => {
                let nanos = parse_duration(text).and_then(|nanos| u64::try_from(nanos).ok()).ok_or_else(bad)?;
                *limit = nanos.div_ceil(1_000_000).cast_signed();
                return Ok(());
            }
        },
        value => value.as_f64(),
    };
    let milliseconds = seconds.map(|seconds| ((seconds * 1e9).round() / 1e6).ceil());
    *limit = milliseconds.filter(|ms| (0.0..=i64::MAX as f64 / 2.0).contains(ms)).ok_or_else(bad)? as i64;
    Ok(())
}

/// Parses a map of retry policy defaults. Missing fields get their built-in defaults.
fn retry_defaults(defaults: &mut RetryDefaults, value: &Value) -> anyhow::Result<()> {
    let fields = value.as_object().ok_or_else(|| anyhow!("{value} is not a map"))?;
    let mut given = RetryDefaults::default();
    for (name, value) in fields {
        let set = match name.to_ascii_lowercase().as_str() {
            "initialintervalinseconds" => milliseconds(&mut given.initial_interval_ms, value),
            "maximumintervalcoefficient" => rate(&mut given.intervals_max, value),
            "backoffcoefficient" => rate(&mut given.backoff_coefficient, value),
            "maximumattempts" => number(&mut given.attempts_max, value),
            _ => Ok(()),
        };
        set.with_context(|| name.clone())?;
    }
    *defaults = given;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(given: &[&str]) -> anyhow::Result<Settings> {
        let given: Vec<Setting> = given.iter().map(|text| text.parse().expect("KEY=VALUE")).collect();
        let mut settings = Settings::default();
        apply(&mut settings, &given).map(|()| settings)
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
        let retry_defaults = RetryDefaults { initial_interval_ms: 3_000, attempts_max: 5, ..RetryDefaults::default() };
        assert_eq!((set.core.activity_retries, set.core.workflow_retries), (retry_defaults, RetryDefaults::default()));
    }

    #[test]
    fn rejects_invalid_values_and_names_the_key() {
        for (setting, reason) in [
            ("limit.blobSize.error=many", "limit.blobSize.error: \"many\" is not a whole number"),
            ("limit.blobSize.error=-1", "limit.blobSize.error: -1 is not a whole number"),
            (
                "history.defaultWorkflowTaskTimeout=30x",
                "history.defaultWorkflowTaskTimeout: \"30x\" is not a duration such as \"30s\"",
            ),
            (
                "history.defaultWorkflowTaskTimeout=-1",
                "history.defaultWorkflowTaskTimeout: -1 is not a duration such as \"30s\"",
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
    fn all_supported_keys_exist_in_temporal() {
        let unknown: Vec<&str> = KEYS.iter().map(|key| key.name).filter(|name| !names::is_known(name)).collect();
        assert_eq!(unknown, Vec::<&str>::new());
    }
}
