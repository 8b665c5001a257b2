//! Everything that was acknowledged to a client appears in the final histories.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use super::exactly_once;
use crate::world::World;
use crate::{ledger, script, updates};

/// Compares the final histories, keyed by run id, with everything that was acknowledged.
pub fn check(world: &World, histories: &BTreeMap<String, Vec<HistoryEvent>>) {
    let known = world.ledger.known.lock();
    for ((workflow_id, request_id), run_id) in &known.starts {
        if !histories.contains_key(run_id) {
            world.report_violation(format!(
                "durability: run {run_id} of {workflow_id}, started by {request_id}, was lost"
            ));
        }
    }
    // Occurrences of each (workflow id, signal name) across all runs. Request ids are only deduplicated within a run.
    let mut signals: BTreeMap<(String, String), u64> = BTreeMap::new();
    for (run_id, events) in histories {
        let workflow_id = known.runs.get(run_id).map_or_default(|run| run.workflow_id.clone());
        let mut here = BTreeSet::new();
        exactly_once::updates(world, run_id, events);
        if !known.reset.contains(&workflow_id) {
            exactly_once::children(world, run_id, events);
        }
        for event in events {
            if let Some(Attributes::WorkflowExecutionSignaledEventAttributes(a)) = &event.attributes {
                // A signal may appear twice after a reset: the reset reapplies it, and its sender may also retry it.
                if !here.insert(a.signal_name.clone()) && !known.reset.contains(&workflow_id) {
                    world.report_violation(format!(
                        "exactly-once: signal {} to {workflow_id} {run_id} was recorded twice",
                        a.signal_name
                    ));
                }
                *signals.entry((workflow_id.clone(), a.signal_name.clone())).or_default() += 1;
            }
        }
    }
    for ((workflow_id, name), times) in &signals {
        if name.starts_with(script::EXTERNAL_SIGNAL_PREFIX) && *times > 1 {
            world.report_violation(format!(
                "exactly-once: signal {name} to {workflow_id} was sent once but recorded {times} times"
            ));
        }
    }
    for ((workflow_id, update_id), outcome) in &known.updates {
        let of = |run_id: &String| {
            known
                .runs
                .get(run_id)
                .is_some_and(|run| run.workflow_id == *workflow_id)
        };
        let mut runs = histories.iter().filter(|(run_id, _)| of(run_id));
        if !runs.any(|(_, events)| completes_update(events, update_id, outcome)) {
            world.report_violation(format!(
                "durability: update {update_id} of {workflow_id} with outcome {outcome:?} was lost"
            ));
        }
    }
    for ((workflow_id, name), acknowledged) in &known.signals {
        let times = signals.get(&(workflow_id.clone(), name.clone())).copied().unwrap_or(0);
        if times == 0 && *acknowledged {
            world.report_violation(format!("durability: signal {name} to {workflow_id} was lost"));
        }
        if times > 1 && known.single_run.contains(workflow_id) {
            world.report_violation(format!(
                "exactly-once: signal {name} to {workflow_id} was recorded {times} times"
            ));
        }
    }
    for ((run_id, started), accepted) in &known.tasks {
        let index = usize::try_from(started - 1).unwrap_or(usize::MAX);
        let there = histories.get(run_id).and_then(|events| events.get(index));
        if there.is_none_or(|event| ledger::hash(event) != accepted.started) {
            world.report_violation(format!(
                "durability: accepted workflow task {started} of {run_id} was lost or changed"
            ));
        }
    }
    for ((run_id, activity), attempts) in &known.activities {
        let completed = histories.get(run_id).is_some_and(|events| completes(events, activity));
        if !completed {
            world.report_violation(format!(
                "durability: accepted completion of {activity} of {run_id}, {attempts:?}, was lost"
            ));
        }
    }
}

fn completes_update(events: &[HistoryEvent], update_id: &str, outcome: &str) -> bool {
    events.iter().any(|event| match &event.attributes {
        Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(a)) => {
            let id = a.meta.as_ref().map(|meta| meta.update_id.as_str());
            id == Some(update_id) && updates::outcome_text(a.outcome.as_ref()) == outcome
        }
        _ => false,
    })
}

fn completes(events: &[HistoryEvent], activity: &str) -> bool {
    let scheduled = events.iter().find_map(|event| match &event.attributes {
        Some(Attributes::ActivityTaskScheduledEventAttributes(a)) if a.activity_id == activity => Some(event.event_id),
        _ => None,
    });
    events.iter().any(|event| match &event.attributes {
        Some(Attributes::ActivityTaskCompletedEventAttributes(a)) => Some(a.scheduled_event_id) == scheduled,
        _ => false,
    })
}
