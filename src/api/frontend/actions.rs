//! Decides which calls count as *actions*, Temporal's unit of usage, so that admission can count them in metrics. The
//! commands of workflows are not counted here, but in their shard, once they have been committed.

use std::any::Any;

use bristlecone_proto::temporal::api::workflowservice::v1::execute_multi_operation_response::response::Response;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ExecuteMultiOperationResponse, PollActivityTaskQueueResponse, QueryWorkflowRequest, StartWorkflowExecutionResponse,
};

/// The query with which tools discover a workflow's handlers.
const METADATA_QUERY: &str = "__temporal_workflow_metadata";

/// Returns the `action_type` label of a call that is an action if it succeeds and [`is_confirmed_by`] its response.
pub(super) fn of(rpc: &str, request: &dyn Any) -> Option<&'static str> {
    macro_rules! actions {
        ($($name:literal),+) => {
            match rpc {
                $($name => Some(concat!("grpc_", $name)),)+
                "PollActivityTaskQueue" => Some("activity_retry"),
                _ => None,
            }
        };
    }
    let query = request
        .downcast_ref::<QueryWorkflowRequest>()
        .and_then(|request| request.query.as_ref());
    if query.is_some_and(|query| query.query_type == METADATA_QUERY) {
        return None;
    }
    actions!(
        "StartWorkflowExecution",
        "ExecuteMultiOperation",
        "QueryWorkflow",
        "SignalWorkflowExecution",
        "SignalWithStartWorkflowExecution",
        "ResetWorkflowExecution",
        "PauseWorkflowExecution",
        "UnpauseWorkflowExecution",
        "UpdateWorkflowExecutionOptions",
        "RecordActivityTaskHeartbeat",
        "RecordActivityTaskHeartbeatById",
        "CreateSchedule",
        "UpdateSchedule",
        "PatchSchedule",
        "DeleteSchedule"
    )
}

/// Returns whether a successful call's response shows that the call was an action. It was not if a start found an
/// existing run, or if an activity poll got no task or a first attempt.
pub(super) fn is_confirmed_by(response: &dyn Any) -> bool {
    if let Some(start) = response.downcast_ref::<StartWorkflowExecutionResponse>() {
        start.started
    } else if let Some(both) = response.downcast_ref::<ExecuteMultiOperationResponse>() {
        let first = both.responses.first().and_then(|first| first.response.as_ref());
        matches!(first, Some(Response::StartWorkflow(start)) if start.started)
    } else {
        response
            .downcast_ref::<PollActivityTaskQueueResponse>()
            .is_none_or(|task| task.attempt > 1)
    }
}
