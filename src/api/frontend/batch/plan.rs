//! The plan of a batch job, which restricts the job to the runs that `PreviewBatch` showed to the user.
//!
//! # Contract
//! Temporal's request has no field for a plan, so its JSON form takes the place of the visibility query. No valid query
//! begins with a brace, so a server that does not know plans rejects it. All jobs thus start through the same RPC, with
//! its rules for roles, auditing, holds and migrations.
//!
//! A plan identifies its runs by their ids, or by *fingerprints* (short hashes of the ids) if the ids would take too
//! much space. A run that the preview did not show matches one of the fingerprints with a probability below 1 in
//! 40,000.

use bristlecone_base::proto_json;
use bristlecone_proto::EntityKind;
use bristlecone_proto::admin::{BatchPlan, batch_plan};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::common::v1::reset_options::Target as ResetTarget;
use bristlecone_proto::temporal::api::workflowservice::v1::StartBatchOperationRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::progress::Target;

/// Maximum number of runs that a plan lists.
pub const RUNS_MAX: usize = 1_000;
/// Maximum number of fingerprints in a plan. They take about as much space as the longest list of ids.
pub const FINGERPRINTS_MAX: usize = 50_000;

/// A hash of a closed run's run id, or of an open run's workflow id. With the workflow id, the fingerprint also matches
/// any run that replaces the open one.
pub type Fingerprint = [u8; 4];

/// Returns the plan in a request, if it has one.
///
/// # Errors
/// `INVALID_ARGUMENT` if the plan is malformed, or has an option that the operation would ignore.
pub fn of(request: &StartBatchOperationRequest) -> Result<Option<BatchPlan>, Rejection> {
    if !request.visibility_query.starts_with('{') {
        return Ok(None);
    }
    let invalid = |reason: &str| invalid_argument(format!("invalid batch plan: {reason:.300}"));
    let plan: BatchPlan =
        proto_json::from_slice(request.visibility_query.as_bytes()).map_err(|error| invalid(&error))?;
    if plan.query.is_empty() || plan.runs.len() > RUNS_MAX || plan.runs.iter().any(|run| run.run_id.is_empty()) {
        return Err(invalid(&format!(
            "it needs a query, and can list at most {RUNS_MAX} runs, each with its run id"
        )));
    }
    let (fingerprints, rest): (&[Fingerprint], _) = plan.fingerprints.as_chunks();
    if !rest.is_empty() || fingerprints.len() > FINGERPRINTS_MAX || !fingerprints.is_sorted() {
        return Err(invalid("`fingerprints` must be copied unchanged from a preview"));
    }
    let (changes_activities, finds_task) = match &request.operation {
        Some(
            Operation::ResetActivitiesOperation(_)
            | Operation::UnpauseActivitiesOperation(_)
            | Operation::UpdateActivityOptionsOperation(_),
        ) => (true, false),
        Some(Operation::ResetOperation(reset)) => {
            let target = reset.options.as_ref().and_then(|options| options.target.as_ref());
            (
                false,
                !matches!(target, Some(ResetTarget::BuildId(_) | ResetTarget::WorkflowTaskId(_))),
            )
        }
        _ => (false, false),
    };
    if plan.activities.is_some() && !changes_activities {
        return Err(invalid(
            "`activities` needs an operation on the activities of workflows",
        ));
    }
    if !plan.reset_before_activity.is_empty() && !finds_task {
        return Err(invalid(
            "`resetBeforeActivity` needs a reset to the first or last workflow task",
        ));
    }
    Ok(Some(plan))
}

/// Returns the entry of a plan for an execution.
pub fn run_of(target: Target) -> batch_plan::Run {
    let business_id = EntityKind::decode(&target.workflow_id).1.to_owned();
    batch_plan::Run {
        business_id,
        run_id: target.run_id,
        open_since: target.open_since,
    }
}

/// Returns the fingerprint of an execution that a preview has found.
pub fn fingerprint(plan: &BatchPlan, target: &Target) -> Fingerprint {
    hash(
        plan,
        if target.open_since.is_some() {
            &target.workflow_id
        } else {
            &target.run_id
        },
    )
}

/// Returns whether the plan's fingerprints include an execution, or the plan has none. Both ids are tried, because a
/// run that was open in the preview may have closed since.
pub fn includes(plan: &BatchPlan, target: &Target) -> bool {
    let known: &[Fingerprint] = plan.fingerprints.as_chunks().0;
    known.is_empty()
        || [&target.workflow_id, &target.run_id]
            .iter()
            .any(|id| known.binary_search(&hash(plan, id)).is_ok())
}

/// Hashes an id, with the time of the preview as the seed. The seed differs between previews, so that ids cannot be
/// chosen to collide.
fn hash(plan: &BatchPlan, id: &str) -> Fingerprint {
    (xxh3_64_with_seed(id.as_bytes(), plan.now.cast_unsigned()) as u32).to_be_bytes()
}
