//! Finds the event to which a batch reset rewinds an execution. `operate.rs` then resets the run to that event.

use bristlecone_proto::Message;
use bristlecone_proto::entity::HistoryHead;
use bristlecone_proto::temporal::api::batch::v1::BatchOperationReset;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::common::v1::reset_options::Target;
use bristlecone_proto::temporal::api::enums::v1::{EventType, ResetType};
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeWorkflowExecutionRequest;
use bristlecone_proto::time;

use crate::frontend::{Call, Frontend, entity_id, workflow_service as api};
use bristlecone_engine::routing::EventOrder;

use super::operate::OperationError;

/// A run, and the event to which it is reset.
#[derive(Debug)]
pub struct Point {
    pub execution: WorkflowExecution,
    pub event_id: i64,
}

enum Which {
    First,
    Last,
}

/// Resolves the operation's reset target for one execution. Unless `activity_type` is empty, the first or last workflow
/// task is one that scheduled an activity of that type.
///
/// # Errors
/// Fails permanently if the execution has no usable reset point, or with the rejection of a failed lookup.
pub async fn point(
    frontend: &Frontend,
    namespace: &str,
    operation: &BatchOperationReset,
    activity_type: &str,
    execution: &WorkflowExecution,
) -> Result<Point, OperationError> {
    // Pin the run id, because the point is valid for only one run and a new run may start before the reset.
    let mut execution = execution.clone();
    if execution.run_id.is_empty() {
        let entity = entity_id(&frontend.namespace(namespace)?.record, &execution.workflow_id);
        let head = HistoryHead {
            execution: Some(execution.clone()),
            ..HistoryHead::default()
        };
        execution.run_id = frontend
            .history()
            .history_end(&entity, head, None, Call::internal().work_deadline())
            .await?
            .run_id;
    }
    let which = match operation.options.as_ref().map(|options| options.target.clone()) {
        Some(Some(Target::FirstWorkflowTask(()))) => Which::First,
        Some(Some(Target::LastWorkflowTask(()))) => Which::Last,
        Some(Some(Target::WorkflowTaskId(event_id))) => return Ok(Point { execution, event_id }),
        Some(Some(Target::BuildId(build_id))) => {
            let current_run_only = operation
                .options
                .as_ref()
                .is_some_and(|options| options.current_run_only);
            return find_build_point(frontend, namespace, &execution, &build_id, current_run_only).await;
        }
        Some(None) => return Err(OperationError::Permanent("the reset has no target".into())),
        None => match operation.reset_type() {
            ResetType::FirstWorkflowTask => Which::First,
            ResetType::LastWorkflowTask => Which::Last,
            ResetType::Unspecified => return Err(OperationError::Permanent("the reset has no type".into())),
        },
    };
    let event_id = find_workflow_task(frontend, namespace, &execution, which, activity_type).await?;
    Ok(Point { execution, event_id })
}

/// Returns the id of the first or last `WorkflowTaskCompleted` event. If there is none, returns the id that follows the
/// first `WorkflowTaskScheduled` event. Unless `activity_type` is empty, only a workflow task that scheduled an
/// activity of that type counts.
async fn find_workflow_task(
    frontend: &Frontend,
    namespace: &str,
    execution: &WorkflowExecution,
    which: Which,
    activity_type: &str,
) -> Result<i64, OperationError> {
    const PAGE_EVENTS: u32 = 1_000;
    let deadline = Call::internal().work_deadline();
    let entity = entity_id(&frontend.namespace(namespace)?.record, &execution.workflow_id);
    let head = HistoryHead {
        execution: Some(execution.clone()),
        ..HistoryHead::default()
    };
    let history = frontend.history().history_end(&entity, head, None, deadline).await?;
    let reverse = matches!(which, Which::Last);
    let order = if reverse {
        EventOrder::NewestFirst
    } else {
        EventOrder::OldestFirst
    };
    let mut first = 1;
    let mut end = history.next_event_id;
    let mut scheduled = None;
    loop {
        let page = frontend
            .history()
            .read_events(&entity, &history.run_id, first, end, PAGE_EVENTS, order, deadline)
            .await?;
        for batch in page.batches {
            let batch = History::decode(batch).map_err(|error| OperationError::Permanent(error.to_string()))?;
            let mut events = batch.events;
            if reverse {
                events.reverse();
            }
            for event in events.iter().filter(|event| (first..end).contains(&event.event_id)) {
                if let Some(Attributes::ActivityTaskScheduledEventAttributes(activity)) = &event.attributes
                    && activity
                        .activity_type
                        .as_ref()
                        .is_some_and(|scheduled_type| scheduled_type.name == activity_type)
                {
                    return Ok(activity.workflow_task_completed_event_id);
                }
                match event.event_type() {
                    _ if !activity_type.is_empty() => {}
                    EventType::WorkflowTaskCompleted => return Ok(event.event_id),
                    EventType::WorkflowTaskScheduled if reverse || scheduled.is_none() => {
                        scheduled = Some(event.event_id + 1);
                    }
                    _ => {}
                }
            }
        }
        match page.next_event_id {
            0 => break,
            next if reverse => end = next,
            next => first = next,
        }
    }
    if !activity_type.is_empty() {
        return Err(OperationError::Permanent(format!(
            "the run has not scheduled an activity of type {activity_type}"
        )));
    }
    scheduled.ok_or_else(|| OperationError::Permanent("unable to find any scheduled or completed task".into()))
}

/// Returns the first workflow task that `build_id` completed, in this run or an earlier one.
async fn find_build_point(
    frontend: &Frontend,
    namespace: &str,
    execution: &WorkflowExecution,
    build_id: &str,
    current_run_only: bool,
) -> Result<Point, OperationError> {
    let describe = DescribeWorkflowExecutionRequest {
        namespace: namespace.to_owned(),
        execution: Some(execution.clone()),
    };
    let described = api::describe_workflow_execution::handle(frontend.clone(), Call::internal(), describe).await?;
    let points = described
        .workflow_execution_info
        .and_then(|info| info.auto_reset_points)
        .unwrap_or_default()
        .points;
    let point = points.into_iter().find(|point| point.build_id == build_id);
    let point = point.ok_or_else(|| OperationError::Permanent(format!("Can't find reset point for {build_id}")))?;
    let expired = point
        .expire_time
        .as_ref()
        .is_some_and(|time| time::nanos(time) < frontend.wall());
    let problem = if !point.resettable {
        Some(format!("Reset point for {build_id} is not resettable"))
    } else if expired {
        Some(format!("Reset point for {build_id} is expired"))
    } else if execution.run_id != point.run_id && current_run_only {
        Some(format!(
            "Reset point for {build_id} points to previous run and CurrentRunOnly is set"
        ))
    } else {
        None
    };
    match problem {
        Some(reason) => Err(OperationError::Permanent(reason)),
        None => Ok(Point {
            execution: WorkflowExecution {
                workflow_id: execution.workflow_id.clone(),
                run_id: point.run_id,
            },
            event_id: point.first_workflow_task_completed_id,
        }),
    }
}
