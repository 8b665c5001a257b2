//! The plan of a batch job, which binds it to what `PreviewBatch` has shown.
//!
//! # Contract
//! Temporal's request has no field for a plan, so its JSON form takes the place of the visibility query. No valid query
//! begins with a brace, so a server that does not know plans rejects it. All jobs thus start through the same RPC, with
//! its rules for roles, auditing, holds and migrations.

use bristlecone_base::proto_json;
use bristlecone_machine::reply::invalid_argument;
use bristlecone_proto::EntityKind;
use bristlecone_proto::admin::{BatchPlan, batch_plan};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::temporal::api::common::v1::reset_options::Target as ResetTarget;
use bristlecone_proto::temporal::api::workflowservice::v1::StartBatchOperationRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;

use super::progress::Target;

/// Maximum number of runs that a plan lists.
pub const RUNS_MAX: usize = 1_000;

/// Returns the plan in a request, if it has one.
///
/// # Errors
/// `INVALID_ARGUMENT` if the plan is malformed, or has an option that the operation would ignore.
pub fn of(request: &StartBatchOperationRequest) -> Result<Option<BatchPlan>, Rejection> {
    if !request.visibility_query.starts_with('{') {
        return Ok(None);
    }
    let invalid = |reason: &str| invalid_argument(format!("invalid batch plan: {reason:.300}"));
    let plan: BatchPlan = proto_json::from_slice(request.visibility_query.as_bytes()).map_err(|it| invalid(&it))?;
    if plan.query.is_empty() || plan.runs.len() > RUNS_MAX || plan.runs.iter().any(|run| run.run_id.is_empty()) {
        return Err(invalid(&format!("it needs a query, and can list at most {RUNS_MAX} runs, each with its run id")));
    }
    let (changes_activities, finds_task) = match &request.operation {
        Some(
            Operation::ResetActivitiesOperation(_)
            | Operation::UnpauseActivitiesOperation(_)
            | Operation::UpdateActivityOptionsOperation(_),
        ) => (true, false),
        Some(Operation::ResetOperation(reset)) => {
            let target = reset.options.as_ref().and_then(|options| options.target.as_ref());
            (false, !matches!(target, Some(ResetTarget::BuildId(_) | ResetTarget::WorkflowTaskId(_))))
        }
        _ => (false, false),
    };
    if plan.activities.is_some() && !changes_activities {
        return Err(invalid("`activities` needs an operation on the activities of workflows"));
    }
    if !plan.reset_before_activity.is_empty() && !finds_task {
        return Err(invalid("`resetBeforeActivity` needs a reset to the first or last workflow task"));
    }
    Ok(Some(plan))
}

/// Returns the entry of a plan for an execution.
pub fn run_of(target: Target) -> batch_plan::Run {
    let business_id = EntityKind::decode(&target.workflow_id).1.to_owned();
    batch_plan::Run { business_id, run_id: target.run_id, open_since: target.open_since }
}
