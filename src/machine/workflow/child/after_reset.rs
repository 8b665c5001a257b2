//! Recovers the outcomes of children after their parent is reset. A child may have closed while no run of its parent
//! was open, in which case nobody recorded its outcome. A reset or a restore calls [`await_children`].
//!
//! # Contract
//! The new run sends `AwaitChild` to every child whose start it has recorded.
//!
//! | The child | Reply | The parent |
//! |---|---|---|
//! | is open | done | waits for `ChildClosed` |
//! | has closed, and `ChildClosed` is in flight | retry later | waits for `ChildClosed` |
//! | has closed | its last run and close event | records the child's real outcome |
//! | has closed, and its workflow id was reused | the next run to check | asks again, run by run from the first |
//! | was deleted, or passed retention | not found | records a failure that explains this |

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::{
    AwaitChild, ChildOutcome, EntityId, Rejection, RunRef, input, reply::Kind as ReplyKind,
};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::RetryState;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowExecutionFailedEventAttributes};
use bristlecone_proto::{Message, record};

use super::{ClosedChild, is_child_of, run_with_started_child};
use crate::Step;
use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::validate::failure;

const OUTCOME_LOST: &str = "the child workflow closed before its parent was reset, and its history no longer exists";

/// On the parent: sends `AwaitChild` to every child whose start the new run has recorded.
pub(crate) fn await_children(draft: &mut Draft<'_>, run_id: &str) {
    let started = draft
        .run(run_id)
        .children
        .iter()
        .filter(|(_, child)| child.started_event_id != 0);
    let children: Vec<record::Child> = started.map(|(_, child)| child.clone()).collect();
    for child in children {
        send_await_child(draft, run_id, child, String::new());
    }
}

/// On the child: reports that it is still open, or where its outcome is stored.
pub(crate) fn await_child(draft: Draft<'_>, input: &AwaitChild) -> Step {
    let Some(parent) = &input.parent else {
        return draft.unchanged(reply::done());
    };
    let is_awaited = |run: &&Run| is_child_of(run, parent) && draft.belongs_to_chain(&run.id, &input.first_run_id);
    let current = draft.entity().current().filter(is_awaited);
    if current.is_some_and(Run::is_running) {
        return draft.unchanged(reply::done());
    }
    let is_in_flight = draft.entity().sends.iter().any(|(_, send)| {
        let kind = send.input.as_ref().and_then(|input| input.kind.as_ref());
        matches!(kind, Some(input::Kind::ChildClosed(message)) if message.first_run_id == input.first_run_id)
    });
    if is_in_flight {
        return draft.reject(reply::plain(
            reply::code::ABORTED,
            "the child's outcome is being delivered to its parent",
        ));
    }
    let run = if input.run_id.is_empty() {
        current
    } else {
        draft.get(&input.run_id).filter(is_awaited)
    };
    let outcome = match run {
        Some(run) => outcome_of(run),
        None if input.run_id.is_empty() && !input.first_run_id.is_empty() => continue_at(&input.first_run_id),
        None => return draft.reject(reply::not_found(OUTCOME_LOST)),
    };
    draft.unchanged(reply::of(ReplyKind::ChildOutcome(outcome)))
}

/// On the parent: handles the reply to `AwaitChild`.
pub(crate) fn on_await_reply(
    draft: &mut Draft<'_>,
    run_id: &str,
    message: &AwaitChild,
    response: &Result<ReplyKind, Rejection>,
) {
    let run_id = &run_with_started_child(draft, message.initiated_event_id, &message.first_run_id)
        .unwrap_or_else(|| run_id.into());
    let run = draft.get(run_id).filter(|run| run.is_running());
    let child = run
        .and_then(|run| run.children.get(&message.initiated_event_id))
        .cloned();
    let Some(child) = child.filter(|child| child.first_run_id == message.first_run_id) else {
        return;
    };
    let (child_run_id, end) = match response {
        Ok(ReplyKind::ChildOutcome(outcome)) if !outcome.next_run_id.is_empty() => {
            return send_await_child(draft, run_id, child, outcome.next_run_id.clone());
        }
        Ok(ReplyKind::ChildOutcome(outcome)) => {
            let end = HistoryEvent::decode(outcome.close_event.clone())
                .ok()
                .and_then(|event| event.attributes);
            (&outcome.run_id, end.unwrap_or_else(|| failed(OUTCOME_LOST)))
        }
        Ok(_) => return,
        Err(rejection) => (&child.run_id, failed(&rejection.message)),
    };
    let execution = WorkflowExecution {
        workflow_id: child.workflow_id.clone(),
        run_id: child_run_id.clone(),
    };
    let closed_child = ClosedChild {
        child: &child,
        execution: &execution,
        // A started event that is still buffered has a negative placeholder as its id. Use 0 in that case.
        started_event_id: child.started_event_id.max(0),
    };
    let Some(event) = closed_child.event(&end) else { return };
    draft.begin_transition(run_id);
    draft.add(run_id, event);
    draft.schedule_workflow_task(run_id);
}

fn send_await_child(draft: &mut Draft<'_>, run_id: &str, child: record::Child, child_run_id: String) {
    let parent = RunRef {
        entity: Some(draft.id().clone()),
        run_id: run_id.into(),
    };
    let target = EntityId {
        namespace_id: child.namespace_id,
        encoded_id: child.workflow_id,
        namespace: child.namespace,
    };
    let message = AwaitChild {
        parent: Some(parent),
        initiated_event_id: child.initiated_event_id,
        first_run_id: child.first_run_id,
        run_id: child_run_id,
    };
    draft.send(run_id, target, input::Kind::AwaitChild(message));
}

/// Returns where a closed run's outcome is stored, or which run to check next. The next run is the one that replaced
/// `run` in a reset, or otherwise its retry, its next cron run or the run that it continued as. Both are newer than
/// `run`, so the search terminates.
fn outcome_of(run: &Run) -> ChildOutcome {
    let head = &run.head;
    match [&head.reset_run_id, &head.successor_run_id]
        .into_iter()
        .find(|run_id| !run_id.is_empty())
    {
        Some(next) => continue_at(next),
        None => ChildOutcome {
            run_id: run.id.clone(),
            close_event_id: head.next_event_id - 1,
            ..ChildOutcome::default()
        },
    }
}

fn continue_at(run_id: &str) -> ChildOutcome {
    ChildOutcome {
        next_run_id: run_id.into(),
        ..ChildOutcome::default()
    }
}

/// Builds a failure to use in place of a child's close event that cannot be read, so that the parent does not wait
/// forever.
fn failed(message: &str) -> Attributes {
    Attributes::WorkflowExecutionFailedEventAttributes(WorkflowExecutionFailedEventAttributes {
        failure: Some(failure::server(message, true)),
        retry_state: RetryState::NonRetryableFailure.into(),
        ..WorkflowExecutionFailedEventAttributes::default()
    })
}
