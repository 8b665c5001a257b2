//! Metrics of workflows, activities and schedules. Only a shard's leader records them, so sum them over all nodes.

use super::Buckets::{Bytes, Count, Seconds};
use super::{Metric, counter, histogram};

const NAMESPACE: &[&str] = &["namespace"];
const OPERATION: &[&str] = &["namespace", "operation", "service_name"];
const WORKFLOW: &[&str] = &["namespace", "operation", "service_name", "taskqueue", "workflowType"];
const ACTIVITY: &[&str] = &[
    "activityType",
    "namespace",
    "operation",
    "service_name",
    "taskqueue",
    "workflowType",
];
const ACTIVITY_TIMEOUT: &[&str] = &[
    "activityType",
    "namespace",
    "operation",
    "service_name",
    "taskqueue",
    "timeout_type",
    "workflowType",
];

pub(super) const METRICS: &[Metric] = &[
    counter("workflow_success", "Runs that completed.").by(WORKFLOW),
    counter("workflow_failed", "Runs that failed, including those that are retried.").by(WORKFLOW),
    counter("workflow_cancel", "Runs that were canceled.").by(WORKFLOW),
    counter("workflow_timeout", "Runs that timed out.").by(WORKFLOW),
    counter("workflow_terminate", "Runs that were terminated.").by(WORKFLOW),
    counter("workflow_continued_as_new", "Runs that continued as new.").by(WORKFLOW),
    histogram(
        "workflow_schedule_to_close_latency",
        Seconds,
        "Seconds from a run's start to its close.",
    )
    .by(WORKFLOW),
    counter(
        "staged_events",
        "Events that large resets have written to their new runs, chunk by chunk.",
    )
    .by(NAMESPACE)
    .on_first_use()
    .unstable(),
    histogram("history_size", Bytes, "Bytes in the history of a run when it closes.").by(OPERATION),
    histogram("history_count", Count, "Events in the history of a run when it closes.").by(OPERATION),
    histogram(
        "state_transition_count",
        Count,
        "The number of changes that a run has had, recorded at each change. The rate of `_count` is the rate of \
         state transitions.",
    )
    .by(OPERATION),
    counter("workflow_tasks_completed", "Workflow tasks that completed.").by(OPERATION),
    counter(
        "failed_workflow_tasks",
        "Attempts of workflow tasks that failed, for example on nondeterminism.",
    )
    .by(OPERATION),
    histogram(
        "workflow_task_attempt",
        Count,
        "The attempt number of each workflow task that starts.",
    )
    .by(OPERATION),
    counter(
        "complete_workflow_task_sticky_enabled_count",
        "Completed workflow tasks that asked for a sticky queue.",
    )
    .by(OPERATION),
    counter(
        "complete_workflow_task_sticky_disabled_count",
        "Completed workflow tasks without a sticky queue.",
    )
    .by(OPERATION),
    counter(
        "empty_completion_commands",
        "Completed workflow tasks without commands.",
    )
    .by(OPERATION),
    counter("command", "Commands of completed workflow tasks.").by(&[
        "commandType",
        "namespace",
        "operation",
        "service_name",
    ]),
    histogram(
        "task_schedule_to_start_latency",
        Seconds,
        "Seconds that a workflow task or activity attempt waited for a worker. It grows when workers are too few.",
    )
    .by(&["namespace", "operation", "service_name", "task_type", "taskqueue"]),
    counter(
        "schedule_to_start_timeout",
        "Workflow tasks and activities that no worker took in time.",
    )
    .by(OPERATION),
    counter(
        "start_to_close_timeout",
        "Workflow tasks and activity attempts that ran for too long.",
    )
    .by(OPERATION),
    counter(
        "schedule_to_close_timeout",
        "Activities that exceeded their total time.",
    )
    .by(OPERATION),
    counter("heartbeat_timeout", "Activity attempts that missed a heartbeat.").by(OPERATION),
    counter("activity_success", "Activities that completed.").by(ACTIVITY),
    counter("activity_fail", "Activities that failed and are not retried.").by(ACTIVITY),
    counter(
        "activity_task_fail",
        "Activity attempts that failed, whether or not they are retried.",
    )
    .by(ACTIVITY),
    counter("activity_cancel", "Activities that were canceled.").by(ACTIVITY),
    counter("activity_timeout", "Activities that timed out and are not retried.").by(ACTIVITY_TIMEOUT),
    counter(
        "activity_task_timeout",
        "Activity attempts that timed out, whether or not they are retried.",
    )
    .by(ACTIVITY_TIMEOUT),
    histogram(
        "activity_start_to_close_latency",
        Seconds,
        "Seconds per attempt that its worker ended.",
    )
    .by(ACTIVITY),
    histogram(
        "activity_end_to_end_latency",
        Seconds,
        "Temporal's former name of `activity_start_to_close_latency`.",
    )
    .by(ACTIVITY),
    histogram(
        "activity_schedule_to_close_latency",
        Seconds,
        "Seconds per activity, including all its attempts.",
    )
    .by(ACTIVITY),
    counter(
        "execution_time_skipping_transitioned_count",
        "Time skips and completed fast-forwards.",
    )
    .by(NAMESPACE)
    .on_first_use(),
    counter(
        "workflow_stuck",
        "Times that a run became stuck for a reason other than a missing worker.",
    )
    .by(NAMESPACE)
    .on_first_use(),
    counter("schedule_action_success", "Workflows that schedules started.").by(NAMESPACE),
    histogram(
        "schedule_action_delay",
        Seconds,
        "Seconds from when a run was due, even in a backfill, until its start.",
    )
    .by(NAMESPACE),
    counter(
        "schedule_idle_removals",
        "Schedules that were removed because they were idle.",
    )
    .by(NAMESPACE),
    counter("schedule_action_errors", "Scheduled runs that failed to start.").by(NAMESPACE),
    counter(
        "schedule_missed_catchup_window",
        "Scheduled runs that were skipped for being too late.",
    )
    .by(NAMESPACE),
    counter(
        "schedule_overlap_skipped",
        "Scheduled runs that were skipped for overlapping another.",
    )
    .by(NAMESPACE),
    counter(
        "schedule_buffer_overruns",
        "Scheduled runs that were skipped because too many were waiting.",
    )
    .by(NAMESPACE),
];
