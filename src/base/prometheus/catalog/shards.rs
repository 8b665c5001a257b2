//! Metrics of the shards that a node leads.

use super::Buckets::Seconds;
use super::{Metric, counter, gauge, histogram};

pub(super) const METRICS: &[Metric] = &[
    counter(
        "shard_epochs_failed",
        "Failed commits after which a shard reloaded its state.",
    )
    .by(&["group"])
    .on_first_use()
    .unstable(),
    counter(
        "clock_repair_set_backs",
        "Times that this node set a shard's time back, at an operator's request.",
    )
    .unstable(),
    counter(
        "clock_repair_adjustments",
        "Runs and schedules that this node adjusted after their shard's time was set back.",
    )
    .unstable(),
    counter("shard_splits", "Splits that this node made as a shard's leader."),
    histogram(
        "shard_split_pause",
        Seconds,
        "Seconds from a shard's pause for a split until this node served the child.",
    )
    .unstable(),
    counter(
        "shard_mailbox_rejections",
        "Requests that were rejected because too many were waiting.",
    )
    .by(&["limit"])
    .zeroed(&[&["entity", "lane"]])
    .unstable(),
    counter(
        "shard_namespace_deferrals",
        "Times that a namespace filled a batch and had to wait for the others.",
    )
    .unstable(),
    counter(
        "shard_commits_delayed",
        "Small batches that waited up to 25 ms for more requests, to save CPU time.",
    )
    .unstable(),
    counter(
        "shard_tasks_without_barrier",
        "Workflow tasks that were delivered without waiting for a quorum.",
    )
    .unstable(),
    counter(
        "shard_steps_over_limit",
        "State transitions that exceeded a storage limit.",
    )
    .unstable(),
    gauge(
        "namespace_stored_bytes",
        "Bytes that a namespace stores. Every node reports the total.",
    )
    .by(&["namespace"]),
    gauge(
        "namespace_stored_bytes_quota",
        "The quota on the bytes that a namespace stores, if it has one.",
    )
    .by(&["namespace"])
    .on_first_use(),
    gauge(
        "namespace_open_workflows",
        "Open workflows of a namespace. Every node reports the total.",
    )
    .by(&["namespace"]),
    gauge(
        "namespace_open_workflows_quota",
        "The quota on a namespace's open workflows, if it has one.",
    )
    .by(&["namespace"])
    .on_first_use(),
    counter(
        "quota_rejections",
        "State transitions that were rejected because of a quota or full disks.",
    )
    .by(&["namespace", "quota"])
    .on_first_use(),
    counter(
        "shard_steps_failed",
        "State transitions that panicked or broke an invariant.",
    )
    .unstable(),
    gauge(
        "quarantined_workflows",
        "Quarantined workflows in the shards that this node leads.",
    )
    .transient(),
    counter("workflow_quarantines", "Workflows that were put into quarantine."),
    counter("storage_undecodable_rows", "Reads of rows that cannot be decoded.")
        .by(&["table"])
        .on_first_use()
        .unstable(),
];
