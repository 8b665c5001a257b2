//! Metrics of task queues, concurrency limits and worker deployments.

use super::Buckets::Seconds;
use super::{Metric, counter, gauge, histogram};

const QUEUE: &[&str] = &["namespace", "operation", "service_name", "task_type", "taskqueue"];
const LIMIT: &[&str] = &["namespace", "taskqueue"];
const WORKFLOWS: &[&str] = &["namespace", "workflowType"];

pub(super) const METRICS: &[Metric] = &[
    gauge(
        "approximate_backlog_count",
        "Tasks that wait for a worker. Sum over all nodes.",
    )
    .by(QUEUE),
    gauge(
        "approximate_backlog_age_seconds",
        "Age of the oldest waiting task. Take the maximum over all nodes.",
    )
    .by(QUEUE),
    counter("poll_success", "Polls that received a task.").by(QUEUE),
    counter(
        "poll_success_sync",
        "Polls that were already waiting when their task arrived.",
    )
    .by(QUEUE),
    counter("poll_timeouts", "Polls that ended without a task.").by(QUEUE),
    histogram(
        "syncmatch_latency",
        Seconds,
        "Seconds from a task's creation to its start by a waiting poll.",
    )
    .by(QUEUE),
    histogram(
        "asyncmatch_latency",
        Seconds,
        "Seconds that a task spent in the backlog before its start.",
    )
    .by(QUEUE),
    counter(
        "no_poller_tasks",
        "Tasks that arrived on a queue that no worker has polled for two minutes.",
    )
    .by(QUEUE),
    counter(
        "sync_throttle_count",
        "Times that a rate limit kept a waiting poll from its task.",
    )
    .by(QUEUE),
    gauge("parked_polls", "Polls of workers that are waiting on this node.")
        .transient()
        .unstable(),
    gauge("task_queues", "Task queues whose broker is on this node.").unstable(),
    counter(
        "task_queue_offers_not_held",
        "Offers of tasks that a broker dropped, because the node was at a limit. The shards keep the tasks.",
    )
    .unstable(),
    counter(
        "task_queue_offers_missed",
        "Times that a broker found that it was missing a shard's tasks, and asked for them.",
    )
    .unstable(),
    counter(
        "task_queue_list_scans",
        "Times that a shard read its stored tasks to list task queues.",
    )
    .unstable(),
    counter(
        "task_queue_evictions",
        "Idle task queues that were unloaded to make room.",
    )
    .unstable(),
    counter(
        "task_queue_polls_rejected",
        "Polls that were rejected because too many were waiting, or too many task queues were being polled.",
    ),
    counter(
        "task_queue_polls_withdrawn",
        "Idle polls of sticky queues that a broker ended with an empty response, to free their pollers.",
    )
    .unstable(),
    counter(
        "task_undos_failed",
        "Undelivered tasks that could not be put back, and wait for their timeout.",
    )
    .unstable(),
    counter(
        "task_undos_not_retried",
        "Attempts to put an undelivered task back that got no retries, because too many others were waiting.",
    )
    .unstable(),
    counter(
        "task_claims_misrouted",
        "Matches that a shard rejected because of the worker's version.",
    )
    .unstable(),
    counter(
        "worker_commands_sent",
        "Activity cancellations that were sent to workers.",
    )
    .by(&["command_type", "outcome"])
    .zeroed(&[&["cancel_activity"], &["success", "failed"]]),
    gauge(
        "concurrency_limit_max",
        "The queue's concurrency limit, or 0 if only its keys are limited.",
    )
    .by(LIMIT),
    gauge("concurrency_limit_running", "Permits in use.").by(LIMIT),
    gauge(
        "concurrency_limit_waiting",
        "Tasks of a limited queue that wait for dispatch.",
    )
    .by(LIMIT),
    gauge("concurrency_limit_reached", "1 while the queue has no free permit.").by(LIMIT),
    gauge("concurrency_limit_keys_reached", "Keys that have no free permit.").by(LIMIT),
    gauge(
        "concurrency_limit_uncounted_shards",
        "Shards whose counts the broker is waiting for.",
    )
    .by(LIMIT)
    .unstable(),
    counter(
        "concurrency_limit_recalls",
        "Reads of waiting tasks from disk, because their fairness key has a free permit again.",
    )
    .unstable(),
    counter(
        "concurrency_limit_recounts",
        "Recounts after a failover, a lost message or a refused claim.",
    )
    .unstable(),
    counter(
        "concurrency_limit_claims_refused",
        "Starts that a shard refused because the broker was out of date.",
    )
    .unstable(),
    gauge(
        "workflow_limit_max",
        "The limit on running workflows, or 0 if only keys are limited.",
    )
    .by(WORKFLOWS),
    gauge("workflow_limit_running", "Runs that count towards a workflow limit.").by(WORKFLOWS),
    gauge("workflow_limit_waiting", "Runs that wait for a workflow limit.").by(WORKFLOWS),
    gauge(
        "workflow_limit_keys_reached",
        "Fairness keys that are at their workflow limit.",
    )
    .by(WORKFLOWS),
    gauge(
        "workflow_limit_counting",
        "1 while no run may begin because runs are being counted.",
    )
    .by(WORKFLOWS)
    .unstable(),
    counter(
        "worker_deployment_polls_rejected",
        "Polls that could not register their task queue.",
    )
    .by(&["reason"])
    .zeroed(&[&["limit", "unavailable"]]),
    counter(
        "worker_deployment_routing_changes",
        "Changes of a current version or a ramp.",
    ),
    gauge(
        "worker_deployments_propagating",
        "Deployments whose routing some shard may not use yet.",
    )
    .unstable(),
    gauge(
        "worker_deployment_versions_draining",
        "Versions that are draining, as reported by the metadata leader.",
    ),
    counter(
        "worker_deployment_job_failures",
        "Failed attempts to propagate a routing or to check a version.",
    )
    .unstable(),
];
