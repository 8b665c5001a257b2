//! Nothing happens twice. Each activity and each workflow task has at most one accepted completion. Each start
//! request id creates at most one run, and each workflow id has at most one open run.

use std::collections::BTreeMap;

use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use crate::ledger;
use crate::world::{World, name};

/// Records an acknowledged start, and checks that request ids and runs correspond one to one.
pub fn started(world: &World, workflow_id: &str, request_id: &str, run_id: &str) {
    let mut known = world.ledger.known.lock();
    known.workflows.insert(workflow_id.to_string());
    known.runs.entry(run_id.to_string()).or_default().workflow_id = workflow_id.to_string();
    let key = (workflow_id.to_string(), request_id.to_string());
    let first = known.starts.entry(key).or_insert_with(|| run_id.to_string()).clone();
    let reused = known
        .starts
        .iter()
        .any(|((_, request), run)| run == run_id && request != request_id);
    drop(known);
    if first != run_id {
        world.report_violation(format!(
            "exactly-once: {request_id} of {workflow_id} started {first} and {run_id}"
        ));
    }
    if reused {
        world.report_violation(format!(
            "exactly-once: run {run_id} of {workflow_id} was returned for two requests"
        ));
    }
}

/// Checks a start that was rejected because a run is open. This must not happen for an id that only one client uses.
pub fn start_rejected(world: &World, workflow_id: &str) {
    if world.ledger.known.lock().single_run.contains(workflow_id) {
        world.report_violation(format!(
            "exactly-once: {workflow_id} already exists, but no other request started it"
        ));
    }
}

/// Records an accepted workflow task completion, and checks that it is the first.
pub fn task_accepted(world: &World, run_id: &str, started: i64, events: &[HistoryEvent]) {
    let hash = events.last().map_or(0, ledger::hash);
    let mut known = world.ledger.known.lock();
    let accepted = known.tasks.entry((run_id.to_string(), started)).or_default();
    accepted.times += 1;
    accepted.started = hash;
    let times = accepted.times;
    drop(known);
    if times > 1 {
        world.report_violation(format!(
            "exactly-once: {times} completions of workflow task {started} of {run_id} were accepted"
        ));
    }
}

/// Records an accepted activity completion, and checks that it is the first.
pub fn activity_accepted(world: &World, run_id: &str, activity: &str, attempt: i32) {
    let mut known = world.ledger.known.lock();
    let attempts = known
        .activities
        .entry((run_id.to_string(), activity.to_string()))
        .or_default();
    attempts.push(attempt);
    let attempts = attempts.clone();
    drop(known);
    if attempts.len() > 1 {
        world.report_violation(format!(
            "exactly-once: {activity} of {run_id} was completed by the attempts {attempts:?}"
        ));
    }
}

/// Records an update's outcome, and checks that it matches any earlier one.
pub fn updated(world: &World, workflow_id: &str, update_id: &str, outcome: &str) {
    let key = (workflow_id.to_string(), update_id.to_string());
    let first = world
        .ledger
        .known
        .lock()
        .updates
        .entry(key)
        .or_insert_with(|| outcome.to_string())
        .clone();
    if first != outcome {
        world.report_violation(format!(
            "exactly-once: {update_id} of {workflow_id} returned both {first:?} and {outcome:?}"
        ));
    }
}

/// Records an acknowledged reset, and checks that its request id created only one run.
pub fn reset(world: &World, workflow_id: &str, request_id: &str, run_id: &str) {
    let mut known = world.ledger.known.lock();
    known.workflows.insert(workflow_id.to_string());
    known.runs.entry(run_id.to_string()).or_default().workflow_id = workflow_id.to_string();
    let key = (workflow_id.to_string(), request_id.to_string());
    let first = known
        .reset_runs
        .entry(key)
        .or_insert_with(|| run_id.to_string())
        .clone();
    drop(known);
    if first != run_id {
        world.report_violation(format!(
            "exactly-once: {request_id} of {workflow_id} created both {first} and {run_id}"
        ));
    }
}

/// Checks that each update is accepted and completed at most once in a run.
pub fn updates(world: &World, run_id: &str, events: &[HistoryEvent]) {
    let mut seen = BTreeMap::<(bool, String), u64>::new();
    for event in events {
        let (accepted, meta) = match &event.attributes {
            Some(Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(a)) => (
                true,
                a.accepted_request.as_ref().and_then(|request| request.meta.as_ref()),
            ),
            Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(a)) => (false, a.meta.as_ref()),
            _ => continue,
        };
        let id = meta.map_or_default(|meta| meta.update_id.clone());
        *seen.entry((accepted, id)).or_default() += 1;
    }
    for ((accepted, id), times) in seen.into_iter().filter(|(_, times)| *times > 1) {
        let what = if accepted { "accepted" } else { "completed" };
        world.report_violation(format!(
            "exactly-once: update {id} of {run_id} was {what} {times} times"
        ));
    }
}

/// Checks, using event timestamps, that the runs of a workflow id do not overlap.
pub fn one_open_run(world: &World, histories: &BTreeMap<String, Vec<HistoryEvent>>) {
    let known = world.ledger.known.lock();
    let mut spans: BTreeMap<String, Vec<(i128, i128, String)>> = BTreeMap::new();
    for (run_id, events) in histories {
        let time = |event: Option<&HistoryEvent>| {
            let time = event.and_then(|event| event.event_time).unwrap_or_default();
            i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos)
        };
        let workflow_id = known.runs.get(run_id).map_or_default(|run| run.workflow_id.clone());
        // Skip workflows that were reset. A reset copies earlier events with their timestamps, so the runs seem to
        // overlap.
        if known.reset.contains(&workflow_id) {
            continue;
        }
        spans
            .entry(workflow_id)
            .or_default()
            .push((time(events.first()), time(events.last()), run_id.clone()));
    }
    drop(known);
    for (workflow_id, mut runs) in spans {
        runs.sort();
        for pair in runs.windows(2) {
            if let [(_, ended, first), (begun, _, second)] = pair
                && begun < ended
            {
                world.report_violation(format!(
                    "exactly-once: {workflow_id} has two open runs, {first} and {second}"
                ));
            }
        }
    }
}

/// Checks that no child failed to start, failed or was terminated. Only valid for workflows that were never reset.
pub fn children(world: &World, run_id: &str, events: &[HistoryEvent]) {
    for event in events {
        let odd = matches!(
            event.attributes,
            Some(
                Attributes::StartChildWorkflowExecutionFailedEventAttributes(_)
                    | Attributes::ChildWorkflowExecutionFailedEventAttributes(_)
                    | Attributes::ChildWorkflowExecutionTerminatedEventAttributes(_)
            )
        );
        if odd {
            world.report_violation(format!(
                "exactly-once: {run_id} has event {} but was never reset",
                name(event)
            ));
        }
    }
}
