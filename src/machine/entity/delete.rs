//! DeleteWorkflowExecution, and the removal of runs whose retention is over.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::PurgeRun;
use bristlecone_proto::temporal::api::workflowservice::v1::DeleteWorkflowExecutionRequest;

use crate::entity::draft::Draft;
use crate::workflow::terminate;
use crate::{Step, reply, schedule};

/// An open run is terminated first, so that its parent and children hear of it. Nothing of it stays.
pub(crate) fn delete(mut draft: Draft<'_>, request: &DeleteWorkflowExecutionRequest) -> Step {
    // A schedule is listed as a workflow is.
    if draft.entity().schedule.is_some() {
        return schedule::delete(draft);
    }
    let run_id = match draft.find(request.workflow_execution.as_ref()) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    if draft.run(&run_id).is_running() {
        terminate::by_server(&mut draft, &run_id, "Delete workflow execution");
        // What is purged is not settled when the step ends: callers of its updates hear of it here.
        draft.end_updates(&run_id);
    }
    draft.purge(&run_id);
    draft.finish(reply::done())
}

/// Removes a closed run; an open or unknown one is left alone.
pub(crate) fn purge(mut draft: Draft<'_>, purge: &PurgeRun) -> Step {
    if draft.get(&purge.run_id).is_none_or(crate::Run::is_running) {
        return draft.unchanged(reply::done());
    }
    draft.purge(&purge.run_id);
    draft.finish(reply::done())
}

/// Forgets all of the chain: nobody knows of its namespace any more. What it owes to others is lost,
/// and how many runs its slot has of the namespace is forgotten with it.
pub(crate) fn purge_entity(mut draft: Draft<'_>) -> Step {
    draft.forget_counts();
    if draft.record().is_none() && draft.entity().sends.is_empty() && draft.entity().receipts.is_empty() {
        return draft.finish(reply::done());
    }
    let runs: Vec<String> = draft.entity().runs.keys().cloned().collect();
    for run_id in runs {
        draft.purge(&run_id);
    }
    draft.forget_messages();
    draft.set_schedule(None);
    let record = draft.record_mut();
    record.quarantined.clear();
    record.current_run_id.clear();
    record.first_run_id.clear();
    draft.finish(reply::done())
}
