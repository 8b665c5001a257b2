//! `ExecuteMultiOperation` runs update-with-start, the only supported combination of operations.
//!
//! # Contract
//! If either operation is rejected, both fail, and the error carries a status for each.

use bristlecone_proto::entity::{Rejection, UpdateWithStart};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ExecuteMultiOperationRequest, ExecuteMultiOperationResponse, StartWorkflowExecutionRequest,
    UpdateWorkflowExecutionRequest,
};
use bristlecone_proto::time::duration_nanos;

use crate::frontend::updates::{StartedRuns, no_wait, prepare_update, start_and_update, update_ref};
use crate::frontend::{Call, Frontend, Result, check, entity_id};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ExecuteMultiOperationRequest,
) -> Result<ExecuteMultiOperationResponse> {
    let namespace = frontend.namespace_for_start(&request.namespace)?;
    let Some((mut start, update)) = start_and_update(request.operations) else {
        return Err(reply::invalid_argument(
            "Operations have to be exactly [Start, Update].",
        ));
    };
    let checked_start = check_start(&frontend, &start, &request.namespace);
    let checked_update = check_update(&frontend, update, &request.namespace);
    let update = match (checked_start, checked_update) {
        (Ok(()), Ok((update, workflow_id))) if workflow_id == start.workflow_id => update,
        (Ok(()), Ok(_)) => {
            let message = "WorkflowId is not consistent with previous operation(s).";
            return Err(failed(None, Some(reply::invalid_argument(message))));
        }
        (start, update) => return Err(failed(start.err(), update.err())),
    };
    start.namespace.clone_from(&request.namespace);
    check::annotate_types(start.search_attributes.as_mut(), &namespace.record);
    let entity = entity_id(&namespace.record, &start.workflow_id);
    let pinned_to = frontend.version_to_reactivate(&namespace.record, start.versioning_override.as_ref());
    let key = StartedRuns::key(&request.namespace, &start);
    let watch = frontend.watch_update(&call, &entity, update_ref(&update), Some(key));
    let both = UpdateWithStart {
        start: Some(start),
        update: Some(update),
    };
    let _permit = frontend.acquire_wait_permit(&request.namespace)?;
    let execute = |both| {
        frontend
            .workflows()
            .update_with_start(&entity, both, call.work_deadline())
    };
    let outcome = frontend
        .wait_for_update(
            &call,
            both,
            execute,
            |both| both.update.get_or_insert_default().wait_policy = no_wait(),
            watch,
        )
        .await;
    // The workflow may have started even if the update failed, so reactivate the version that it is pinned to in either
    // case.
    frontend.reactivate(&namespace.record, pinned_to).await;
    outcome
}

fn check_start(frontend: &Frontend, start: &StartWorkflowExecutionRequest, namespace: &str) -> Result<()> {
    check_namespace(&start.namespace, namespace)?;
    check::workflow_id(&start.workflow_id, &frontend.settings().core)?;
    check::start_task_queue(start.task_queue.as_ref())?;
    let rejected = if !start.cron_schedule.is_empty() {
        "CronSchedule is not allowed."
    } else if start.request_eager_execution {
        "RequestEagerExecution is not supported."
    } else if duration_nanos(start.workflow_start_delay.as_ref()) > 0 {
        "WorkflowStartDelay is not supported."
    } else {
        return Ok(());
    };
    Err(reply::invalid_argument(rejected))
}

fn check_update(
    frontend: &Frontend,
    update: UpdateWorkflowExecutionRequest,
    namespace: &str,
) -> Result<(UpdateWorkflowExecutionRequest, String)> {
    check_namespace(&update.namespace, namespace)?;
    let (update, workflow_id) = prepare_update(frontend, update)?;
    if !update.first_execution_run_id.is_empty() {
        return Err(reply::invalid_argument("FirstExecutionRunId is not allowed."));
    }
    if update
        .workflow_execution
        .as_ref()
        .is_some_and(|execution| !execution.run_id.is_empty())
    {
        return Err(reply::invalid_argument("RunId is not allowed."));
    }
    Ok((update, workflow_id))
}

fn check_namespace(own: &str, namespace: &str) -> Result<()> {
    if own.is_empty() || own == namespace {
        return Ok(());
    }
    Err(reply::invalid_argument(
        "Operation namespace did not match request's namespace.",
    ))
}

/// Combines the errors of both operations. An operation without an error is reported as aborted.
fn failed(start: Option<Rejection>, update: Option<Rejection>) -> Rejection {
    reply::multi_operation([start, update].map(|rejection| rejection.or_else(|| Some(reply::operation_aborted()))))
}
