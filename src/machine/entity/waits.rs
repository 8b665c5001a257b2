//! Summarizes what an entity is waiting for. The shard of a test server reports this to its clock
//! (`src/engine/shard/test_clock.rs`), which uses it to decide when it may skip time.

use alloc::collections::BTreeMap;
use alloc::string::String;

use bristlecone_proto::node::TaskKind;
use bristlecone_proto::time::{UnixNanos, nanos};

use crate::entity::{Entity, Run, deadline};
use crate::{activity, nexus};

/// The things that will advance an entity without a new request from a client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Waits {
    /// A worker has a workflow task, or a message to another entity is in flight.
    pub is_busy: bool,
    /// The number of activity attempts that are running.
    pub attempts: usize,
    /// The number of tasks that wait for a worker, by the kind and name of their task queue.
    pub queued: BTreeMap<(TaskKind, String), usize>,
    /// The time of the next timer, timeout, or attempt to deliver a callback or a Nexus request, in the shard's time.
    /// It is in the past while such an attempt is in flight.
    pub deadline: Option<UnixNanos>,
}

/// Returns what the entity is waiting for. The cost is proportional to the number of its pending operations.
pub fn waits(entity: &Entity) -> Waits {
    let run = entity.current().filter(|run| run.is_running());
    let callbacks = entity
        .due_callbacks
        .iter()
        .filter_map(|(_, callback)| callback.call.as_ref()?.due.as_ref());
    let calls = callbacks.map(nanos).chain(run.and_then(next_nexus_call));
    Waits {
        is_busy: !entity.sends.is_empty() || run.is_some_and(Run::has_started_task),
        attempts: run.map_or(0, |run| {
            run.activities
                .iter()
                .filter(|(_, pending)| activity::is_started(pending))
                .count()
        }),
        queued: run.filter(|run| !run.waits_for_limit()).map_or_default(queued),
        deadline: calls.chain(deadline::durable(entity)).min(),
    }
}

fn next_nexus_call(run: &Run) -> Option<UnixNanos> {
    run.nexus_operations
        .iter()
        .filter_map(|(_, operation)| Some(nexus::pending_call(run, operation)?.due))
        .min()
}

fn queued(run: &Run) -> BTreeMap<(TaskKind, String), usize> {
    let mut queued = BTreeMap::new();
    if run.pending_task().is_some() && !run.has_started_task() && !run.is_paused() {
        let queue = run
            .started
            .task_queue
            .as_ref()
            .map_or_default(|queue| queue.name.clone());
        queued.insert((TaskKind::Workflow, queue), 1);
    }
    for (_, pending) in run.activities.iter() {
        if pending.offered && !activity::is_started(pending) && !run.holds_back(pending) {
            *queued
                .entry((TaskKind::Activity, pending.task_queue.clone()))
                .or_default() += 1;
        }
    }
    queued
}
