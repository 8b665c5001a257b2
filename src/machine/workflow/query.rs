//! QueryWorkflow: decides how to deliver a query so that it observes every earlier event.
//!
//! A query goes *directly* to a worker if the run has completed a workflow task and has no further one to run.
//! Otherwise it is *buffered*, and travels with a workflow task. This module only chooses the route.

use bristlecone_proto::entity::{DirectQuery, QueryRoute, Rejection, query_route::Route, reply::Kind};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{QueryRejectCondition, WorkflowExecutionStatus as Status};
use bristlecone_proto::temporal::api::query::v1::QueryRejected;
use bristlecone_proto::temporal::api::workflowservice::v1::QueryWorkflowRequest;
use bristlecone_proto::time::nanos;

use crate::Step;
use crate::context::StepContext;
use crate::entity::Run;
use crate::entity::draft::{Draft, normal_queue};
use crate::workflow::routing;

/// Validates the query and replies with its [`QueryRoute`]. Changes no state.
pub(crate) fn query(draft: Draft<'_>, request: &QueryWorkflowRequest) -> Step {
    let query_type = request.query.as_ref().map(|query| query.query_type.as_str());
    let missing = match query_type {
        None => Some("WorkflowQuery is not set on request."),
        Some("") => Some("QueryType is not set on request."),
        Some(_) => None,
    };
    if let Some(text) = missing {
        return draft.reject(reply::invalid_argument(text));
    }
    let routed = draft.find(request.execution.as_ref()).and_then(|run_id| {
        let run = draft.run(&run_id);
        let route = route(run, request.query_reject_condition(), &draft)?;
        Ok(QueryRoute {
            run_id: run.id.clone(),
            route: Some(route),
        })
    });
    match routed {
        Ok(route) => draft.unchanged(reply::of(Kind::QueryRoute(route))),
        Err(rejection) => draft.reject(rejection),
    }
}

fn route(run: &Run, condition: QueryRejectCondition, draft: &Draft<'_>) -> Result<Route, Rejection> {
    // From this attempt on, the workflow task counts as failing and queries are rejected.
    const FAILING_ATTEMPT: i32 = 3;
    let status = run.head.status();
    let rejected = match condition {
        QueryRejectCondition::Unspecified | QueryRejectCondition::None => status == Status::Paused,
        QueryRejectCondition::NotOpen => status != Status::Running,
        QueryRejectCondition::NotCompletedCleanly => !matches!(status, Status::Running | Status::Completed),
    };
    if rejected {
        return Ok(Route::Rejected(QueryRejected { status: status.into() }));
    }
    let task = run.pending_task();
    let has_completed_task = run.head.previous_started_event_id != 0;
    if !run.is_running() && !has_completed_task {
        let message = "Workflow execution closed before WorkflowTaskStarted event";
        return Err(reply::workflow_not_ready(message));
    }
    if task.is_none() && !has_completed_task {
        return not_ready_yet(run, draft.ctx());
    }
    if task.map_or(run.head.next_workflow_task_attempt, |task| task.attempt) >= FAILING_ATTEMPT {
        let message = "Unable to query workflow due to Workflow Task in failed state.";
        return Err(reply::workflow_not_ready(message));
    }
    if has_completed_task && (!run.is_running() || task.is_none()) {
        return Ok(Route::Direct(direct(draft, run)));
    }
    Ok(Route::Buffered(true))
}

/// Routes a query that arrives before the first workflow task is scheduled. Fails immediately if the caller would
/// time out before then.
fn not_ready_yet(run: &Run, ctx: &StepContext<'_>) -> Result<Route, Rejection> {
    const NANOS_PER_MS: u64 = 1_000_000;
    let now = run.virtual_time(ctx.now);
    let until = run.head.first_task_backoff_until.as_ref().map_or(now, nanos);
    let caller_timeout = i64::try_from(ctx.caller_timeout_ms.saturating_mul(NANOS_PER_MS)).unwrap_or(i64::MAX);
    // A timeout of 0 means that the caller's deadline is unknown.
    if ctx.caller_timeout_ms > 0 && now.saturating_add(caller_timeout) < until {
        return Err(reply::workflow_not_ready("Workflow task is not scheduled yet."));
    }
    Ok(Route::NotReadyYet(true))
}

fn direct(draft: &Draft<'_>, run: &Run) -> DirectQuery {
    let sticky = match &run.head.sticky {
        Some(sticky) if !routing::is_sticky_outdated(draft, run) => Some(sticky),
        _ => None,
    };
    DirectQuery {
        workflow_type: run.started.workflow_type.clone(),
        sticky_queue: sticky.map_or_default(|sticky| sticky.queue.clone()),
        sticky_timeout: sticky.and_then(|sticky| sticky.schedule_to_start_timeout),
        task_queue: normal_queue(run).into(),
        previous_started_event_id: run.head.previous_started_event_id,
        next_event_id: run.head.next_event_id,
        priority: run.head.priority.clone(),
        key_version: routing::key_version(run),
    }
}
