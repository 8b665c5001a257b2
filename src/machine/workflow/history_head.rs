//! Reports the current end of a run's history to a caller that is about to read it.
//!
//! The *virtual events* are the events of a retried or speculative workflow task, which are not in the stored history
//! yet.

use alloc::vec;
use alloc::vec::Vec;

use bristlecone_proto::entity::{HistoryEnd, HistoryHead, reply::Kind};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;

use crate::Step;
use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::workflow::workflow_task::{response, timeout};

/// Handles `HistoryHead`. If the caller wants to see the started workflow task, a soft start is persisted first, so
/// that no reader sees an event that a leader change could roll back.
pub(crate) fn history_head(mut draft: Draft<'_>, input: &HistoryHead) -> Step {
    let run_id = match draft.find(input.execution.as_ref()) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    // If a worker is paging through a long history for its workflow task, the task's timeout may restart.
    if input
        .paging
        .as_ref()
        .is_some_and(|paging| timeout::extend(&mut draft, &run_id, paging))
    {
        let end = end(draft.run(&run_id), input.with_virtual_events);
        return draft.finish(reply::of(Kind::HistoryEnd(end)));
    }
    let run = draft.run(&run_id);
    if input.with_start && run.soft_start.is_some() && run.speculative.is_none() {
        draft.begin_transition(&run_id);
        let end = end(draft.run(&run_id), input.with_virtual_events);
        return draft.finish(reply::of(Kind::HistoryEnd(end)));
    }
    let end = end(draft.run(&run_id), input.with_virtual_events);
    draft.unchanged(reply::of(Kind::HistoryEnd(end)))
}

fn end(run: &Run, with_virtual_events: bool) -> HistoryEnd {
    // A standalone activity or Nexus operation changes without adding events. So report how often the run has changed
    // (`transitions`) in place of the next event id, which is what long polls watch.
    let changes = run.head.standalone.as_ref().map(|_| run.head.transitions);
    HistoryEnd {
        run_id: run.id.clone(),
        next_event_id: changes.unwrap_or(run.head.next_event_id),
        last_batch_id: run.head.last_batch_id,
        running: run.is_running(),
        virtual_events: if with_virtual_events {
            virtual_events(run)
        } else {
            Vec::new()
        },
        serialization_context: run
            .started
            .propagated_nexus_serialization_context
            .clone()
            .map(Into::into),
        ..HistoryEnd::default()
    }
}

/// Returns the events of a retried or speculative workflow task. They are not stored in the history.
fn virtual_events(run: &Run) -> Vec<HistoryEvent> {
    if let Some(task) = &run.speculative {
        let started = run.soft_start.as_ref().map(|soft| soft.started_event.clone());
        return [response::scheduled_event(run, task)]
            .into_iter()
            .chain(started)
            .collect();
    }
    let Some(task) = run.head.workflow_task.as_ref().filter(|task| task.attempt > 1) else {
        return Vec::new();
    };
    match &task.started_event {
        Some(started) => vec![response::scheduled_event(run, task), started.clone()],
        // A task that has not started is shown only if its event id is still the next one.
        None if task.scheduled_event_id == run.head.next_event_id => vec![response::scheduled_event(run, task)],
        None => Vec::new(),
    }
}
