//! A read reflects everything that was acknowledged or observed before it was sent.

use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use tonic::{Code, Status};

use crate::ledger::Run;
use crate::world::World;

/// What a read must reflect, captured before it is sent.
#[derive(Debug, Default)]
pub struct Expectations {
    /// The highest event id observed in the run.
    last: i64,
    closed: bool,
    /// Acknowledged signals. Like `updates`, this is only tracked for workflow ids with a single run.
    signals: Vec<String>,
    updates: Vec<String>,
}

/// Captures the expectations for a read that is about to be sent.
pub fn expectations(world: &World, workflow_id: &str, run_id: &str) -> Expectations {
    let known = world.ledger.known.lock();
    let run = known.runs.get(run_id);
    let single_run = known.single_run.contains(workflow_id);
    let signals = known
        .signals
        .iter()
        .filter(|((of, _), acknowledged)| of == workflow_id && **acknowledged && single_run);
    let updates = known.updates.keys().filter(|(of, _)| of == workflow_id && single_run);
    Expectations {
        updates: updates.map(|(_, id)| id.clone()).collect(),
        last: run.map_or(0, Run::last),
        closed: run.is_some_and(|run| run.closed),
        signals: signals.map(|((_, name), _)| name.clone()).collect(),
    }
}

/// Checks a failed read: a run that was already observed must not be reported as not found.
pub fn failed(world: &World, run_id: &str, status: &Status) {
    if status.code() == Code::NotFound && !run_id.is_empty() {
        world.report_violation(format!(
            "linearizability: acknowledged run {run_id} was not found: {status}"
        ));
    }
}

/// Checks a history against the expectations.
pub fn history(world: &World, run_id: &str, expectations: &Expectations, events: &[HistoryEvent]) {
    let length = events.len() as i64;
    if length < expectations.last {
        world.report_violation(format!(
            "linearizability: {run_id} has {length} events, but {} were observed earlier",
            expectations.last
        ));
    }
    for id in &expectations.updates {
        let has = |event: &HistoryEvent| match &event.attributes {
            Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(a)) => {
                a.meta.as_ref().is_some_and(|meta| meta.update_id == *id)
            }
            _ => false,
        };
        if !events.iter().any(has) {
            world.report_violation(format!(
                "linearizability: the history of {run_id} lacks the acknowledged update {id}"
            ));
        }
    }
    for name in &expectations.signals {
        let has = |event: &HistoryEvent| match &event.attributes {
            Some(Attributes::WorkflowExecutionSignaledEventAttributes(a)) => a.signal_name == *name,
            _ => false,
        };
        // A signal that arrives during a workflow task is buffered until the task ends.
        if !events.iter().any(has) && no_task_in_flight(events) {
            world.report_violation(format!(
                "linearizability: the history of {run_id} lacks the acknowledged signal {name}"
            ));
        }
    }
}

/// Returns whether the history ends with no workflow task in flight.
fn no_task_in_flight(events: &[HistoryEvent]) -> bool {
    use bristlecone_proto::temporal::api::enums::v1::EventType;
    events
        .last()
        .is_none_or(|event| event.event_type() != EventType::WorkflowTaskStarted)
}

/// Checks a describe response against the expectations, and records whether the run has closed.
pub fn described(world: &World, run_id: &str, expectations: &Expectations, info: &WorkflowExecutionInfo) {
    if run_id.is_empty() {
        return;
    }
    if info.history_length < expectations.last {
        let observed = expectations.last;
        world.report_violation(format!(
            "linearizability: {run_id} reports {} events, but {observed} were observed",
            info.history_length
        ));
    }
    let running = info.status() == WorkflowExecutionStatus::Running;
    if expectations.closed && running {
        world.report_violation(format!(
            "linearizability: {run_id} was closed and is described as running"
        ));
    }
    if !running && let Some(run) = world.ledger.known.lock().runs.get_mut(run_id) {
        run.closed = true;
    }
}

/// Checks that a query saw every signal that was acknowledged before it was sent.
pub fn queried(world: &World, workflow_id: &str, expectations: &Expectations, signals: u64) {
    if signals < expectations.signals.len() as u64 {
        world.report_violation(format!(
            "linearizability: a query of {workflow_id} saw {signals} signals, {} were acknowledged before",
            expectations.signals.len()
        ));
    }
}
