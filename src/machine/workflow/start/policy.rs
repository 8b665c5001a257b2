//! What happens when the workflow id is taken: the conflict policy says it while its run is open, the
//! reuse policy once it is closed.

use alloc::format;
use alloc::string::String;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::{
    EventType, WorkflowExecutionStatus as Status, WorkflowIdConflictPolicy, WorkflowIdReusePolicy,
};

use crate::entity::draft::Draft;
use crate::reply;
use crate::time::nanos;

/// What a start comes to. The run ids are those of the open run.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Decision {
    Create,
    UseExisting(String),
    TerminateExisting(String),
}

/// Both policies must have been completed and checked against each other.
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

/// Whether a start may follow that of the current run so soon.
fn check_spacing(draft: &Draft<'_>, record: &record::Entity, what: &str) -> Result<(), Rejection> {
    const NANOS_PER_MS: i64 = 1_000_000;
    let limits = draft.ctx().limits;
    let least = limits.successor_spacing_ms_min.saturating_mul(NANOS_PER_MS);
    let passed = draft.now().saturating_sub(record.current_start_time.as_ref().map_or(0, nanos));
    if !limits.starts_are_spaced || least == 0 || least < passed {
        return Ok(());
    }
    let (workflow_id, passed) = (&draft.id().encoded_id, passed / NANOS_PER_MS);
    Err(reply::busy_workflow(format!("Too many {what} for workflow {workflow_id}. Time since last start: {passed} ms")))
}

fn already_started(record: &record::Entity, message: String) -> Rejection {
    let create =
        record.request_ids.iter().find(|(_, info)| info.event_type == EventType::WorkflowExecutionStarted as i32);
    let request_id = create.map_or("", |(request_id, _)| request_id);
    reply::already_started(message, request_id, &record.current_run_id, &record.first_run_id)
}
