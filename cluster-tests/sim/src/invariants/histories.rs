//! A run's history is contiguous and append-only. An event never changes once it has been observed.

use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use tokio::time::Instant;

use super::timers;
use crate::ledger;
use crate::world::{World, name};

/// Checks that event ids are consecutive, starting at 1.
pub fn contiguous(world: &World, workflow_id: &str, run_id: &str, events: &[HistoryEvent]) {
    for (event, expected) in events.iter().zip(1..) {
        if event.event_id != expected {
            let ids: Vec<i64> = events.iter().map(|event| event.event_id).collect();
            return world.report_violation(format!(
                "consistency: {workflow_id} {run_id} has non-contiguous events {ids:?}"
            ));
        }
    }
}

/// Records the events that a client or worker observed, and compares them with earlier observations.
pub fn observed(world: &World, workflow_id: &str, run_id: &str, events: &[HistoryEvent]) {
    let settled = ledger::settled(events);
    let mut wrong = Vec::new();
    let mut known = world.ledger.known.lock();
    let run = known.runs.entry(run_id.to_string()).or_default();
    if run.workflow_id.is_empty() {
        run.workflow_id = workflow_id.to_string();
    }
    for event in settled {
        let hash = ledger::hash(event);
        if *run.events.entry(event.event_id).or_insert(hash) != hash {
            wrong.push(format!(
                "consistency: event {} of {workflow_id} {run_id} changed after it was observed",
                name(event)
            ));
        }
        run.observed.entry(event.event_id).or_insert_with(Instant::now);
    }
    known.latest = Some((workflow_id.to_string(), run_id.to_string()));
    drop(known);
    for what in wrong {
        world.report_violation(what);
    }
    timers::check(world, run_id, settled);
}
