//! Validates the requests of `StartBatchOperation`, and derives the filter that selects a batch job's executions. The
//! handler, the preview and the running job all use it.

use std::collections::BTreeMap;

use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::invalid_argument;
use bristlecone_proto::temporal::api::batch::v1::{
    BatchOperationReset, BatchOperationUpdateActivityOptions, batch_operation_reset_activities,
    batch_operation_unpause_activities, batch_operation_update_activity_options,
};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{
    BatchOperationType, ExecutionType, ResetType, WorkflowExecutionStatus,
};
use bristlecone_proto::temporal::api::workflowservice::v1::StartBatchOperationRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;
use bristlecone_query::{Check, Filter, FilterError, Query, Standalone, Value};

const NO_TYPE: &str = "Either activity type must be set, or match all should be set to true";

/// Validates the request to start a job.
///
/// # Errors
/// `INVALID_ARGUMENT`, with Temporal's message, if a field is missing or two fields conflict.
pub fn check(request: &StartBatchOperationRequest) -> Result<(), Rejection> {
    let no_target =
        request.visibility_query.is_empty() && request.executions.is_empty() && request.target_executions.is_empty();
    let is_complete = !request.reason.is_empty() && !request.namespace.is_empty() && !no_target;
    let operation = match &request.operation {
        Some(operation) if is_complete => operation,
        _ => {
            return Err(invalid_argument(
                "must provide required parameters: BatchType,Reason,Namespace, AND one of \
                 (Query OR Executions OR TargetExecutions)",
            ));
        }
    };
    if request.job_id.is_empty() {
        return Err(invalid_argument("JobId is not set on request."));
    }
    check_targets(request, operation)?;
    check_operation(operation)
}

/// Returns the kind of entity that an operation acts on.
pub fn target_kind(operation: Option<&Operation>) -> EntityKind {
    match operation {
        Some(
            Operation::TerminateActivitiesOperation(_)
            | Operation::CancelActivitiesOperation(_)
            | Operation::DeleteActivitiesOperation(_),
        ) => EntityKind::Activity,
        Some(
            Operation::TerminateNexusOperationsOperation(_)
            | Operation::CancelNexusOperationsOperation(_)
            | Operation::DeleteNexusOperationsOperation(_),
        ) => EntityKind::NexusOperation,
        _ => EntityKind::Workflow,
    }
}

/// Returns whether the operation deletes executions.
pub fn deletes(operation: Option<&Operation>) -> bool {
    matches!(
        operation,
        Some(
            Operation::DeletionOperation(_)
                | Operation::DeleteActivitiesOperation(_)
                | Operation::DeleteNexusOperationsOperation(_)
        )
    )
}

/// Returns the type of the executions that an operation of this type acts on.
pub fn execution_type(operation: BatchOperationType) -> ExecutionType {
    use BatchOperationType as T;
    match operation {
        T::TerminateActivity | T::CancelActivity | T::DeleteActivity => ExecutionType::Activity,
        T::TerminateNexusOperation | T::CancelNexusOperation | T::DeleteNexusOperation => ExecutionType::NexusOperation,
        _ => ExecutionType::Workflow,
    }
}

/// Returns the name that Temporal's error messages give an operation, which is its Go type.
pub fn name_in_errors(operation: &Operation) -> String {
    let name = match operation {
        Operation::TerminationOperation(_) => "Termination",
        Operation::SignalOperation(_) => "Signal",
        Operation::CancellationOperation(_) => "Cancellation",
        Operation::DeletionOperation(_) => "Deletion",
        Operation::ResetOperation(_) => "Reset",
        Operation::UpdateWorkflowOptionsOperation(_) => "UpdateWorkflowOptions",
        Operation::UnpauseActivitiesOperation(_) => "UnpauseActivities",
        Operation::ResetActivitiesOperation(_) => "ResetActivities",
        Operation::UpdateActivityOptionsOperation(_) => "UpdateActivityOptions",
        Operation::CancelActivitiesOperation(_) => "CancelActivities",
        Operation::TerminateActivitiesOperation(_) => "TerminateActivities",
        Operation::DeleteActivitiesOperation(_) => "DeleteActivities",
        Operation::CancelNexusOperationsOperation(_) => "CancelNexusOperations",
        Operation::TerminateNexusOperationsOperation(_) => "TerminateNexusOperations",
        Operation::DeleteNexusOperationsOperation(_) => "DeleteNexusOperations",
    };
    format!("*workflowservice.StartBatchOperationRequest_{name}Operation")
}

/// Moves `target_executions` into the older field `executions`, which is the only one that a running job reads.
pub fn merge_targets(request: &mut StartBatchOperationRequest) {
    let targets = std::mem::take(&mut request.target_executions).into_iter();
    request.executions.extend(targets.map(|target| WorkflowExecution {
        workflow_id: target.business_id,
        run_id: target.run_id,
    }));
}

fn check_targets(request: &StartBatchOperationRequest, operation: &Operation) -> Result<(), Rejection> {
    let selectors = usize::from(!request.visibility_query.is_empty())
        + usize::from(!request.executions.is_empty())
        + usize::from(!request.target_executions.is_empty());
    if selectors > 1 {
        return Err(invalid_argument(
            "visibility query, executions, and target executions are mutually exclusive",
        ));
    }
    let expected = execution_type(operation_type(operation));
    match request
        .target_executions
        .iter()
        .enumerate()
        .find(|(_, target)| target.r#type() != expected)
    {
        Some((index, target)) => Err(invalid_argument(format!(
            "target_executions[{index}] has type {:?}, but operation {} requires {expected:?}",
            target.r#type(),
            name_in_errors(operation)
        ))),
        None => Ok(()),
    }
}

fn check_operation(operation: &Operation) -> Result<(), Rejection> {
    match operation {
        Operation::SignalOperation(signal) if signal.signal.is_empty() => {
            Err(invalid_argument("must provide signal name"))
        }
        Operation::UpdateWorkflowOptionsOperation(update) if update.workflow_execution_options.is_none() => {
            Err(invalid_argument("must provide UpdateOptions"))
        }
        Operation::UpdateWorkflowOptionsOperation(update) if update.update_mask.is_none() => {
            Err(invalid_argument("must provide UpdateMask"))
        }
        Operation::ResetOperation(reset) => check_reset(reset),
        Operation::UnpauseActivitiesOperation(unpause) => {
            use batch_operation_unpause_activities::Activity as A;
            match &unpause.activity {
                None => Err(invalid_argument("activity filter must be set")),
                Some(A::Type(name)) if name.is_empty() => Err(invalid_argument(NO_TYPE)),
                Some(A::MatchAll(false)) => Err(invalid_argument(NO_TYPE)),
                Some(A::Type(_) | A::MatchAll(true)) => Ok(()),
            }
        }
        Operation::ResetActivitiesOperation(reset) => {
            use batch_operation_reset_activities::Activity as A;
            match &reset.activity {
                None => Err(invalid_argument("must provide ActivityType or MatchAll")),
                Some(A::Type(name)) if name.is_empty() => Err(invalid_argument(NO_TYPE)),
                Some(A::MatchAll(false)) => Err(invalid_argument(NO_TYPE)),
                Some(A::Type(_) | A::MatchAll(true)) => Ok(()),
            }
        }
        Operation::UpdateActivityOptionsOperation(update) => check_activity_options(update),
        _ => Ok(()),
    }
}

fn check_reset(reset: &BatchOperationReset) -> Result<(), Rejection> {
    match &reset.options {
        Some(options) if options.target.is_none() => Err(invalid_argument("batch reset missing target")),
        Some(_) => Ok(()),
        None => match ResetType::try_from(reset.reset_type) {
            Ok(ResetType::Unspecified) => Err(invalid_argument("unknown batch reset type Unspecified")),
            Ok(_) => Ok(()),
            Err(_) => Err(invalid_argument(format!(
                "unknown batch reset type {}",
                reset.reset_type
            ))),
        },
    }
}

fn check_activity_options(update: &BatchOperationUpdateActivityOptions) -> Result<(), Rejection> {
    use batch_operation_update_activity_options::Activity as A;
    if update.activity_options.is_some() && update.restore_original {
        return Err(invalid_argument(
            "cannot set both activity options and restore original",
        ));
    }
    if update.activity_options.is_none() && !update.restore_original {
        return Err(invalid_argument(
            "Either activity type must be set, or restore original should be set to true",
        ));
    }
    match &update.activity {
        Some(A::Type(name)) if name.is_empty() => Err(invalid_argument(NO_TYPE)),
        Some(A::MatchAll(false)) => Err(invalid_argument(NO_TYPE)),
        _ => Ok(()),
    }
}

/// Returns the type of an operation.
pub fn operation_type(operation: &Operation) -> BatchOperationType {
    use BatchOperationType as T;
    match operation {
        Operation::TerminationOperation(_) => T::TerminateWorkflow,
        Operation::SignalOperation(_) => T::SignalWorkflow,
        Operation::CancellationOperation(_) => T::CancelWorkflow,
        Operation::DeletionOperation(_) => T::DeleteWorkflow,
        Operation::ResetOperation(_) => T::ResetWorkflow,
        Operation::UpdateWorkflowOptionsOperation(_) => T::UpdateWorkflowExecutionOptions,
        Operation::UnpauseActivitiesOperation(_) => T::UnpauseActivity,
        Operation::ResetActivitiesOperation(_) => T::ResetActivity,
        Operation::UpdateActivityOptionsOperation(_) => T::UpdateActivityOptions,
        Operation::TerminateActivitiesOperation(_) => T::TerminateActivity,
        Operation::CancelActivitiesOperation(_) => T::CancelActivity,
        Operation::DeleteActivitiesOperation(_) => T::DeleteActivity,
        Operation::TerminateNexusOperationsOperation(_) => T::TerminateNexusOperation,
        Operation::CancelNexusOperationsOperation(_) => T::CancelNexusOperation,
        Operation::DeleteNexusOperationsOperation(_) => T::DeleteNexusOperation,
    }
}

/// Returns an operation of this type with default parameters.
pub fn operation_of(kind: BatchOperationType) -> Option<Operation> {
    let all = [
        Operation::TerminationOperation(Default::default()),
        Operation::SignalOperation(Default::default()),
        Operation::CancellationOperation(Default::default()),
        Operation::DeletionOperation(Default::default()),
        Operation::ResetOperation(Default::default()),
        Operation::UpdateWorkflowOptionsOperation(Default::default()),
        Operation::UnpauseActivitiesOperation(Default::default()),
        Operation::ResetActivitiesOperation(Default::default()),
        Operation::UpdateActivityOptionsOperation(Default::default()),
        Operation::TerminateActivitiesOperation(Default::default()),
        Operation::CancelActivitiesOperation(Default::default()),
        Operation::DeleteActivitiesOperation(Default::default()),
        Operation::TerminateNexusOperationsOperation(Default::default()),
        Operation::CancelNexusOperationsOperation(Default::default()),
        Operation::DeleteNexusOperationsOperation(Default::default()),
    ];
    all.into_iter().find(|operation| operation_type(operation) == kind)
}

/// Returns the identity of the caller that requested the operation.
pub fn identity(operation: &Operation) -> &str {
    match operation {
        Operation::TerminationOperation(operation) => &operation.identity,
        Operation::SignalOperation(operation) => &operation.identity,
        Operation::CancellationOperation(operation) => &operation.identity,
        Operation::DeletionOperation(operation) => &operation.identity,
        Operation::ResetOperation(operation) => &operation.identity,
        Operation::UpdateWorkflowOptionsOperation(operation) => &operation.identity,
        Operation::UnpauseActivitiesOperation(operation) => &operation.identity,
        Operation::ResetActivitiesOperation(operation) => &operation.identity,
        Operation::UpdateActivityOptionsOperation(operation) => &operation.identity,
        Operation::TerminateActivitiesOperation(operation) => &operation.identity,
        Operation::CancelActivitiesOperation(operation) => &operation.identity,
        Operation::TerminateNexusOperationsOperation(operation) => &operation.identity,
        Operation::CancelNexusOperationsOperation(operation) => &operation.identity,
        Operation::DeleteActivitiesOperation(_) | Operation::DeleteNexusOperationsOperation(_) => "",
    }
}

/// Returns the filter that selects a job's executions, or `None` if the job lists them explicitly.
///
/// Except for deletes and resets, the filter matches only open executions. For unpausing activities, it also
/// requires a paused activity. `custom` holds the namespace's search attributes, and `now` is the value of `NOW()`.
///
/// # Errors
/// The query is invalid, is blank, or has a `GROUP BY` clause.
pub fn filter(
    request: &StartBatchOperationRequest,
    custom: &BTreeMap<String, i32>,
    now: i64,
) -> Result<Option<Filter>, FilterError> {
    use batch_operation_unpause_activities::Activity as A;
    if request.visibility_query.is_empty() {
        return Ok(None);
    }
    // In a list request, a query without a condition matches everything. Here it probably comes from a script with an
    // unset variable, so reject it.
    if Query::parse(&request.visibility_query)?.condition.is_none() {
        return Err(FilterError::Invalid("the query is blank".into()));
    }
    let mut filter = match target_kind(request.operation.as_ref()) {
        EntityKind::Activity => Filter::parse_for(Standalone::Activities, &request.visibility_query, custom, now)?,
        EntityKind::NexusOperation => {
            Filter::parse_for(Standalone::NexusOperations, &request.visibility_query, custom, now)?
        }
        EntityKind::Workflow | EntityKind::Schedule => Filter::parse_at(&request.visibility_query, custom, now)?,
    };
    if filter.group_by.is_some() {
        return Err(FilterError::NotSupported("'GROUP BY' clause".into()));
    }
    filter.order_by.clear();
    match &request.operation {
        Some(Operation::UnpauseActivitiesOperation(unpause)) => {
            let paused = match &unpause.activity {
                Some(A::Type(name)) => Check::Equal(Value::Text(format!("property:activityType={name}"))),
                _ => Check::Present,
            };
            filter = filter.and("TemporalPauseInfo", paused);
        }
        Some(Operation::ResetOperation(_)) | None => return Ok(Some(filter)),
        operation if deletes(operation.as_ref()) => return Ok(Some(filter)),
        Some(_) => {}
    }
    let open = [WorkflowExecutionStatus::Running, WorkflowExecutionStatus::Paused].map(Value::Status);
    Ok(Some(filter.and("ExecutionStatus", Check::any_of(open.into()))))
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::batch::v1::{
        BatchOperationDeletion, BatchOperationSignal, BatchOperationTermination, BatchOperationUnpauseActivities,
    };

    use super::*;

    fn job(operation: Operation) -> StartBatchOperationRequest {
        StartBatchOperationRequest {
            namespace: "default".into(),
            visibility_query: "WorkflowType='T'".into(),
            job_id: "job".into(),
            reason: "why not".into(),
            operation: Some(operation),
            ..StartBatchOperationRequest::default()
        }
    }

    fn terminate() -> Operation {
        Operation::TerminationOperation(BatchOperationTermination::default())
    }

    fn error(request: &StartBatchOperationRequest) -> (i32, String) {
        let rejection = check(request).expect_err("the request is invalid");
        (rejection.code, rejection.message)
    }

    #[test]
    fn reports_missing_fields() {
        assert_eq!(check(&job(terminate())), Ok(()));
        let required = "must provide required parameters: BatchType,Reason,Namespace, AND one of \
                        (Query OR Executions OR TargetExecutions)";
        for missing in [
            StartBatchOperationRequest {
                operation: None,
                ..job(terminate())
            },
            StartBatchOperationRequest {
                reason: String::new(),
                ..job(terminate())
            },
            StartBatchOperationRequest {
                visibility_query: String::new(),
                ..job(terminate())
            },
        ] {
            assert_eq!(error(&missing), (3, required.into()));
        }
        let nameless = StartBatchOperationRequest {
            job_id: String::new(),
            ..job(terminate())
        };
        assert_eq!(error(&nameless).1, "JobId is not set on request.");
        let both = StartBatchOperationRequest {
            executions: vec![WorkflowExecution::default()],
            ..job(terminate())
        };
        let exclusive = "visibility query, executions, and target executions are mutually exclusive";
        assert_eq!(error(&both), (3, exclusive.into()));
        let signal = job(Operation::SignalOperation(BatchOperationSignal::default()));
        assert_eq!(error(&signal), (3, "must provide signal name".into()));
        let reset = job(Operation::ResetOperation(BatchOperationReset::default()));
        assert_eq!(error(&reset).1, "unknown batch reset type Unspecified");
    }

    #[test]
    fn narrows_query_by_operation() {
        let of = |query: &str, operation| {
            let request = StartBatchOperationRequest {
                visibility_query: query.into(),
                ..job(operation)
            };
            let filter = filter(&request, &BTreeMap::new(), 0).map_err(|error| error.to_string())?;
            Ok::<_, String>(filter.map_or_default(|filter| filter.to_string()))
        };
        let open = "ExecutionStatus IN ('Running', 'Paused')";
        let asked = "NOT TemporalNamespaceDivision IS NOT NULL AND WorkflowType = 'T'";
        for query in [
            "WorkflowType='T'",
            "WorkflowType='T' ORDER BY StartTime;",
            "WorkflowType='T' -- all of them",
        ] {
            assert_eq!(of(query, terminate()), Ok(format!("{open} AND ({asked})")));
        }
        let delete = Operation::DeletionOperation(BatchOperationDeletion::default());
        assert_eq!(of("WorkflowType='T'", delete), Ok(asked.into()));
        let activity = Some(batch_operation_unpause_activities::Activity::Type("it's".into()));
        let unpause = BatchOperationUnpauseActivities {
            activity,
            ..BatchOperationUnpauseActivities::default()
        };
        assert_eq!(
            of("WorkflowType='T'", Operation::UnpauseActivitiesOperation(unpause)),
            Ok(format!(
                "{open} AND (TemporalPauseInfo = 'property:activityType=it''s' AND ({asked}))"
            ))
        );
        assert_eq!(of("", terminate()), Ok(String::new()));
        for query in [" ", "/* none */", "ORDER BY StartTime", "GROUP BY ExecutionStatus"] {
            assert!(of(query, terminate()).is_err(), "{query:?}");
        }
    }
}
