//! Summarizes what an entity is waiting for, so that a test server knows when it may skip time.

use crate::entity::{Entity, Run, deadline};
use crate::time::{UnixNanos, nanos};
use crate::{activity, nexus};

/// The things that will advance an entity without a new request from a client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Waits {
    /// A workflow task or a message to another entity is in flight.
    pub is_busy: bool,
    /// The number of activity attempts that are running or waiting for a worker.
    pub attempts: usize,
    /// The next timer, timeout or attempt of a call, in the shard's time. It is in the past while a call is in flight.
    pub deadline: Option<UnixNanos>,
}

/// Returns what the entity is waiting for. The cost is proportional to the number of its pending operations.
pub fn waits(entity: &Entity) -> Waits {
    let run = entity.current().filter(|run| run.is_running());
    let callbacks = entity.due_callbacks.iter().filter_map(|(_, callback)| callback.call.as_ref()?.due.as_ref());
    let calls = callbacks.map(nanos).chain(run.and_then(next_nexus_call));
    Waits {
        is_busy: !entity.sends.is_empty() || run.is_some_and(has_active_task),
        attempts: run.map_or(0, attempts),
        deadline: calls.chain(deadline::durable(entity)).min(),
    }
}

fn has_active_task(run: &Run) -> bool {
    run.has_started_task() || (run.pending_task().is_some() && !run.is_paused() && !run.awaits_admission())
}

fn next_nexus_call(run: &Run) -> Option<UnixNanos> {
    run.nexus_operations.iter().filter_map(|(_, operation)| Some(nexus::pending_call(run, operation)?.due)).min()
}

fn attempts(run: &Run) -> usize {
    let pending = run.activities.iter().map(|(_, pending)| pending).filter(|_| !run.awaits_admission());
    pending.filter(|pending| activity::is_started(pending) || (pending.offered && !run.holds_back(pending))).count()
}
