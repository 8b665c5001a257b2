//! Resets a workflow whose history is too large for one step. The new run is *staged*: written in chunks, and invisible
//! until a last step publishes it (`entity/staging.rs`).
//!
//! The *reset point* is the workflow task to which the base run returns. The *cursor* is the position up to which the
//! chunks have read the old histories.
//!
//! # Contract
//! The chunks copy the events before the reset point, and then reapply the later ones. The workflow keeps running
//! meanwhile. The reset takes effect in the step that publishes the run, which also reapplies the events that the
//! current run has gained since the last chunk.
//!
//! The result is the same as for a reset in one step, with one exception. Callbacks of updates that completed before
//! the reset point are not delivered again, because the publishing step does not have their results.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::{Reapply, Rejection, RunHistory, StagedRun};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{CallbackState, EventType};
use bristlecone_proto::temporal::api::workflowservice::v1::ResetWorkflowExecutionRequest;

use super::{branch, decode_histories, reapply, restart_clock, terminate_current};
use crate::entity::draft::Draft;
use crate::entity::{Run, staging};

/// Reapplies a chunk of events to the staged run. The first such chunk also fails the workflow task at the reset point.
pub(crate) fn reapply_to_staged(draft: &mut Draft<'_>, run_id: &str, chunk: &Reapply) -> Result<(), Rejection> {
    let request = chunk
        .request
        .as_ref()
        .ok_or_else(|| reply::invalid_argument("Request is nil."))?;
    let staging = draft.staging_mut().clone();
    if draft.run(run_id).head.reset_start_time.is_none() {
        let base_id = draft.find_run(&staging.source_run_id)?;
        if draft.run(run_id).head.next_event_id != request.workflow_task_finish_event_id {
            return Err(reply::invalid_argument(
                "the staged history does not end at the reset point",
            ));
        }
        draft.finish_folding(run_id);
        skip_delivered_callbacks(draft.run_mut(run_id));
        branch(
            draft,
            request,
            (&base_id, run_id),
            draft.last_task_id(),
            &staging.started_activities,
        )?;
    }
    draft.set_time_offset(draft.run(run_id).time_offset());
    let reapplied = reapply::reapply(draft, run_id, chunk.events.clone(), request, position(&staging))?;
    draft.staging_mut().reapplied = reapplied;
    Ok(())
}

/// Replaces the current run with the staged one, and returns its id. `runs` are the histories from the cursor on.
pub(super) fn publish(
    draft: &mut Draft<'_>,
    request: &ResetWorkflowExecutionRequest,
    base_id: &str,
    staged: &StagedRun,
    runs: &[RunHistory],
) -> Result<String, Rejection> {
    let is_same = |staging: &&record::Staging| {
        staging.run_id == staged.run_id && staging.chunks == staged.chunks && staging.source_run_id == base_id
    };
    let staging = draft.staging().filter(is_same).cloned().ok_or_else(staging::gone)?;
    let new_run_id = &staged.run_id;
    let mut histories = decode_histories(draft, staging.cursor.as_ref().map_or("", |at| &at.run_id), runs)?;
    draft.open_staged(None)?;
    let run = draft.run(new_run_id);
    if run.head.reset_start_time.is_none() {
        return Err(reply::invalid_argument(
            "the staged history does not reach the reset point",
        ));
    }
    let before_point = 1..request.workflow_task_finish_event_id;
    let children = run
        .children
        .iter()
        .filter(|(_, child)| before_point.contains(&child.started_event_id));
    let started: BTreeSet<String> = children.map(|(_, child)| child.first_run_id.clone()).collect();
    terminate_current(draft, request, (base_id, new_run_id), &started, &mut histories);
    restart_clock(
        draft,
        new_run_id,
        draft.last_task_id().max(draft.run(base_id).last_task_id()),
    );
    draft.publish_staged();
    // An earlier reset request with a different id may have staged the run, so record this request's id in its place.
    let request_ids = &mut draft.run_mut(new_run_id).head.request_ids;
    let of_reset = request_ids
        .iter()
        .find(|(_, info)| info.event_type == EventType::WorkflowTaskFailed as i32);
    if let Some((request_id, info)) = of_reset.map(|(id, info)| (id.clone(), *info)) {
        request_ids.remove(&request_id);
        request_ids.insert(request.request_id.clone(), info);
    }
    let late = histories.into_iter().flat_map(|run| run.batches).flatten().collect();
    reapply::reapply(draft, new_run_id, late, request, position(&staging))?;
    Ok(new_run_id.clone())
}

/// Returns whether the next event belongs to the base run, and how many events have been reapplied.
fn position(staging: &record::Staging) -> (bool, i64) {
    (
        staging
            .cursor
            .as_ref()
            .is_none_or(|at| at.run_id == staging.source_run_id),
        staging.reapplied,
    )
}

/// Marks the callbacks of completed updates as succeeded, so that they are not delivered again. The run that the events
/// were copied from is responsible for delivering them.
pub(crate) fn skip_delivered_callbacks(run: &mut Run) {
    let is_completed = |update_id: &str| {
        run.update(update_id)
            .is_some_and(|update| update.completed_event_id != 0)
    };
    let delivered = run
        .callbacks
        .iter()
        .filter(|(_, callback)| is_completed(&callback.update_id));
    for number in delivered.map(|(number, _)| *number).collect::<Vec<i64>>() {
        if let Some(callback) = run.callbacks.get_mut(&number) {
            callback.set_state(CallbackState::Succeeded);
        }
    }
}
