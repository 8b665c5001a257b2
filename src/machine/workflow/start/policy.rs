//! Decides the outcome of a start whose workflow id may be in use. The conflict policy applies if the current run is
//! open, and the reuse policy applies if it is closed.

use alloc::format;
use alloc::string::String;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{
    EventType, WorkflowExecutionStatus as Status, WorkflowIdConflictPolicy, WorkflowIdReusePolicy,
};
use bristlecone_proto::time::{NANOS_PER_MS, nanos};
use bristlecone_proto::{over_limit, record};

use crate::entity::draft::Draft;

/// The action to take for a start request. Each run id is that of the open run.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Decision {
    Create,
    UseExisting(String),
    TerminateExisting(String),
}

/// Applies the policies to the current run. The caller must have filled in their defaults and checked that they are
/// compatible.
///
/// # Errors
/// Fails with `ALREADY_EXISTS` if a policy forbids the start, and with a busy-workflow error if the current run started
/// too recently.
pub(crate) fn decide(
    draft: &Draft<'_>,
    reuse: WorkflowIdReusePolicy,
    conflict: WorkflowIdConflictPolicy,
) -> Result<Decision, Rejection> {
    let Some(record) = draft.record().filter(|record| !record.current_run_id.is_empty()) else {
        return Ok(Decision::Create);
    };
    let workflow_id = &draft.id().encoded_id;
    let run_id = record.current_run_id.clone();
    let open = matches!(record.current_status(), Status::Running | Status::Paused);
    if open {
        let conflict = if reuse == WorkflowIdReusePolicy::TerminateIfRunning {
            WorkflowIdConflictPolicy::TerminateExisting
        } else {
            conflict
        };
        return match conflict {
            WorkflowIdConflictPolicy::UseExisting => Ok(Decision::UseExisting(run_id)),
            WorkflowIdConflictPolicy::TerminateExisting => {
                check_spacing(draft, record, "restarts").map(|()| Decision::TerminateExisting(run_id))
            }
            WorkflowIdConflictPolicy::Fail | WorkflowIdConflictPolicy::Unspecified => {
                let message =
                    format!("Workflow execution is already running. WorkflowId: {workflow_id}, RunId: {run_id}.");
                Err(already_started(record, message))
            }
        };
    }
    let create = || check_spacing(draft, record, "starts").map(|()| Decision::Create);
    match reuse {
        WorkflowIdReusePolicy::Unspecified
        | WorkflowIdReusePolicy::AllowDuplicate
        | WorkflowIdReusePolicy::TerminateIfRunning => create(),
        WorkflowIdReusePolicy::AllowDuplicateFailedOnly => match record.current_status() {
            Status::Failed | Status::Canceled | Status::Terminated | Status::TimedOut => create(),
            _ => Err(already_started(
                record,
                format!(
                    "Workflow execution already finished successfully. WorkflowId: {workflow_id}, RunId: {run_id}. \
                     Workflow Id reuse policy: allow duplicate workflow Id if last run failed."
                ),
            )),
        },
        WorkflowIdReusePolicy::RejectDuplicate => Err(already_started(
            record,
            format!(
                "Workflow execution already finished. WorkflowId: {workflow_id}, RunId: {run_id}. \
                 Workflow Id reuse policy: reject duplicate workflow Id."
            ),
        )),
    }
}

/// Checks that the minimum interval between starts of one workflow id has passed.
fn check_spacing(draft: &Draft<'_>, record: &record::Entity, what: &str) -> Result<(), Rejection> {
    let limits = draft.ctx().limits;
    let interval_min = limits.successor_spacing_ms_min.saturating_mul(NANOS_PER_MS);
    let elapsed = draft
        .ctx()
        .now
        .0
        .saturating_sub(record.current_start_time.as_ref().map_or(0, nanos));
    if !limits.starts_are_spaced || interval_min == 0 || interval_min < elapsed {
        return Ok(());
    }
    let workflow_id = &draft.id().encoded_id;
    let elapsed = elapsed / NANOS_PER_MS;
    Err(reply::busy_workflow(over_limit(
        "history.workflowIdReuseMinimalInterval",
        format!("Too many {what} for workflow {workflow_id}. Time since last start: {elapsed} ms"),
    )))
}

fn already_started(record: &record::Entity, message: String) -> Rejection {
    reply::already_started(
        message,
        &start_request_id(record),
        &record.current_run_id,
        &record.first_run_id,
    )
}

/// Returns the id of the request that started the current run.
pub(crate) fn start_request_id(record: &record::Entity) -> String {
    let mut ids = record.request_ids.iter();
    let started = ids.find(|(_, info)| info.event_type == EventType::WorkflowExecutionStarted as i32);
    started.map_or_default(|(id, _)| id.clone())
}
