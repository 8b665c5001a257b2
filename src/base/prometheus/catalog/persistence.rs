//! Temporal's metrics of its database, history shards and task queues, with the meaning that they have here.

use super::Buckets::{Count, Seconds};
use super::{Metric, counter, gauge, histogram};

const OPERATION: &[&str] = &["operation", "service_name"];
const SERVICE: &[&str] = &["service_name"];
const VISIBILITY: &[&str] = &["operation", "service_name", "visibility_type"];
const CACHE: &[&str] = &["cache_type", "operation", "service_name"];

const HISTORY: &[&str] = &["history"];
const PERSISTENCE_CALLS: &[&[&str]] = &[
    &[
        "UpdateWorkflowExecution",
        "AssertShardOwnership",
        "GetWorkflowExecution",
        "ReadHistoryBranch",
    ],
    HISTORY,
];
const SEARCHES: &[&[&str]] = &[
    &["ListWorkflowExecutions", "CountWorkflowExecutions"],
    &["frontend"],
    &["advanced_visibility"],
];
const TASKS: &[&[&str]] = &[&["TimerActiveTaskWake", "TransferActiveTaskSend"], HISTORY];

pub(super) const METRICS: &[Metric] = &[
    counter(
        "persistence_requests",
        "Storage operations of shards. `UpdateWorkflowExecution` commits a batch, which can hold the changes of many \
         workflows. `AssertShardOwnership` confirms leadership for a batch that only reads. `GetWorkflowExecution` \
         loads an entity, and `ReadHistoryBranch` reads a page of events.",
    )
    .by(OPERATION)
    .zeroed(PERSISTENCE_CALLS),
    counter(
        "persistence_errors",
        "Storage operations that failed for any reason except a change of leader.",
    )
    .by(OPERATION)
    .zeroed(PERSISTENCE_CALLS),
    histogram(
        "persistence_latency",
        Seconds,
        "Seconds per storage operation. A commit includes its replication.",
    )
    .by(OPERATION),
    counter(
        "visibility_persistence_requests",
        "Searches across all shards. Index writes are part of each commit.",
    )
    .by(VISIBILITY)
    .zeroed(SEARCHES),
    counter("visibility_persistence_errors", "Searches that failed.")
        .by(VISIBILITY)
        .zeroed(SEARCHES),
    histogram("visibility_persistence_latency", Seconds, "Seconds per search.").by(VISIBILITY),
    counter(
        "visibility_search_cost",
        "The work of this node's searches, in index rows. A record counts as 32.",
    )
    .on_first_use()
    .unstable(),
    counter(
        "visibility_search_records",
        "Visibility records that this node's searches have read.",
    )
    .on_first_use()
    .unstable(),
    counter(
        "visibility_slow_searches",
        "Searches of a shard that were moved to the queue of slow searches.",
    )
    .on_first_use()
    .unstable(),
    counter(
        "visibility_short_pages",
        "Lists that returned a short page because they ran out of time.",
    )
    .on_first_use()
    .unstable(),
    counter(
        "namespace_deletion_removals",
        "Runs and entities of deleted namespaces that were removed.",
    )
    .on_first_use()
    .unstable(),
    counter(
        "task_requests",
        "Work that shards start by themselves. `TimerActiveTaskWake` handles the due timers and timeouts of one \
         entity. `TransferActiveTaskSend` is an attempt to deliver a message between entities, such as the start of \
         a child.",
    )
    .by(OPERATION)
    .zeroed(TASKS),
    counter("task_errors", "Wakes and deliveries that failed.")
        .by(OPERATION)
        .zeroed(TASKS),
    histogram(
        "task_latency_processing",
        Seconds,
        "Seconds to decide a wake, or to attempt a delivery.",
    )
    .by(OPERATION),
    histogram(
        "task_latency",
        Seconds,
        "Seconds per delivered message, including all its attempts.",
    )
    .by(OPERATION),
    histogram("task_attempt", Count, "Attempts per delivered message.").by(OPERATION),
    histogram(
        "task_latency_queue",
        Seconds,
        "Timer lateness: seconds from when a deadline was due until its wake.",
    )
    .by(OPERATION),
    counter(
        "cache_requests",
        "Lookups in the entity cache: one for each request that reaches a shard.",
    )
    .by(CACHE),
    counter("cache_miss", "Lookups after which the entity was read from the store.").by(CACHE),
    gauge("numshards_gauge", "Shards that this node leads.")
        .by(SERVICE)
        .transient(),
    counter(
        "sharditem_created_count",
        "Epochs that began: this node started to serve a shard.",
    )
    .by(SERVICE)
    .zeroed(&[HISTORY]),
    counter("sharditem_removed_count", "Epochs that ended, for any reason.")
        .by(SERVICE)
        .zeroed(&[HISTORY]),
    counter(
        "shard_closed_count",
        "Epochs that ended other than by a planned transfer of leadership.",
    )
    .by(SERVICE)
    .zeroed(&[HISTORY]),
    histogram(
        "sharditem_acquisition_latency",
        Seconds,
        "Seconds until a new leader has read all tasks of its shard.",
    )
    .by(SERVICE),
    counter(
        "membership_changed_count",
        "Samples in which the set of reachable members had changed.",
    ),
    counter(
        "restarts",
        "Starts of the node in this process. As in Temporal, it is 1 after a normal start.",
    ),
];
