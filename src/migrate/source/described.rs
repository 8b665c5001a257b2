//! Reads a run's state with `DescribeWorkflowExecution`, for when Temporal's admin service is not used. This shows less
//! than the stored state that `stored.rs` reads.

use bristlecone_proto::entity::RunState;
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{HistoryEventFilterType, PendingWorkflowTaskState};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflow::v1::pending_activity_info::pause_info::PausedBy;
use bristlecone_proto::temporal::api::workflow::v1::{PendingActivityInfo, PendingWorkflowTaskInfo, RequestIdInfo};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, DescribeWorkflowExecutionResponse,
};

use super::run::{Relations, schedule_id};
use super::unreadable::{Entity, probe_execution};
use super::{Relative, Result, Run, Source, if_set, unless_missing};

impl Source {
    pub(super) async fn read_described(&self, execution: WorkflowExecution) -> Result<Option<Run>> {
        let Some(described) = self.describe(execution).await? else {
            return Ok(None);
        };
        let mut run = convert(self.namespace_id(), described);
        // Older releases leave out the first run id, so read it from the history. That is needed only if the run has a
        // parent or a schedule, because they refer to the run by that id.
        if run.relations.first_run_id.is_empty()
            && (run.relations.parent.is_some() || run.schedule_id.is_some())
            && let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = self
                .one_event(run.execution(), HistoryEventFilterType::AllEvent)
                .await?
        {
            run.relations.first_run_id = started.first_execution_run_id;
        }
        Ok(Some(run))
    }

    pub(crate) async fn describe(
        &self,
        execution: WorkflowExecution,
    ) -> Result<Option<DescribeWorkflowExecutionResponse>> {
        let request_for = |execution| DescribeWorkflowExecutionRequest {
            namespace: self.name(),
            execution: Some(execution),
        };
        let request = request_for(execution.clone());
        let probe = request_for(probe_execution());
        let read = self.read_entity(Entity::Run(&execution), "DescribeWorkflowExecution", &request, &probe);
        unless_missing(read.await)
    }
}

#[expect(deprecated, reason = "a run with the old kinds of versioning must be recognized")]
pub(super) fn convert(namespace_id: &str, mut described: DescribeWorkflowExecutionResponse) -> Run {
    let info = described.workflow_execution_info.take().unwrap_or_default();
    let needs_history = described.workflow_extended_info.is_none();
    let extended = described.workflow_extended_info.take().unwrap_or_default();
    let status = info.status();
    let next_event_id = info.history_length + 1;
    let task = described.pending_workflow_task.take();
    let has_workflow_task = task
        .as_ref()
        .is_some_and(|task| task.state() == PendingWorkflowTaskState::Started);
    let task_began = if has_workflow_task {
        task.as_ref().and_then(|task| task.original_scheduled_time)
    } else {
        None
    };

    let request_id = |(id, info): (String, RequestIdInfo)| {
        (
            id,
            record::RequestIdInfo {
                event_type: info.event_type,
                event_id: info.event_id,
                signal_hash: 0,
            },
        )
    };
    let state = RunState {
        next_event_id,
        transitions: info.state_transition_count,
        activities: std::mem::take(&mut described.pending_activities)
            .into_iter()
            .map(activity)
            .collect(),
        workflow_task: task
            .filter(|task| task.attempt > 1)
            .map(|task| retried_task(next_event_id, &task)),
        request_ids: extended.request_id_infos.into_iter().map(request_id).collect(),
        versioning: info.versioning_info,
        reset_run_id: extended.reset_run_id,
        start_time: info.start_time,
        ..RunState::default()
    };
    let execution = info.execution.unwrap_or_default();
    let relations = Relations {
        namespace_id: namespace_id.to_owned(),
        first_run_id: info.first_run_id,
        start_time: info.start_time.unwrap_or_default(),
        is_reset: if_set(extended.last_reset_time).is_some(),
        is_cancel_requested: extended.cancel_requested,
        needs_history,
        task_began,
        ..Relations::default()
    };
    let mut run = Run {
        workflow_id: execution.workflow_id,
        run_id: execution.run_id,
        status,
        next_event_id,
        transitions: info.state_transition_count,
        history_bytes: info.history_size_bytes,
        has_workflow_task,
        task_queue: info.task_queue,
        close_time: if_set(info.close_time),
        schedule_id: schedule_id(&info.search_attributes.unwrap_or_default().indexed_fields),
        state,
        relations,
    };
    let parent = info.parent_execution.unwrap_or_default();
    run.record_parent(
        &info.parent_namespace_id,
        Relative {
            workflow_id: parent.workflow_id,
            run_id: parent.run_id,
        },
    );
    for child in std::mem::take(&mut described.pending_children) {
        let relative = Relative {
            workflow_id: child.workflow_id,
            run_id: child.run_id,
        };
        run.record_child("", relative, child.parent_close_policy);
    }
    run.record_build_id(info.assigned_build_id, info.most_recent_worker_version_stamp);
    run.record_calls(&described);
    run
}

/// Converts a retried workflow task, which has no events. A started task is imported as scheduled, because the run is
/// copied again until the task has ended.
fn retried_task(next_event_id: i64, task: &PendingWorkflowTaskInfo) -> record::WorkflowTask {
    record::WorkflowTask {
        scheduled_event_id: next_event_id,
        attempt: task.attempt,
        scheduled_time: if_set(task.scheduled_time),
        original_scheduled_time: if_set(task.original_scheduled_time),
        ..record::WorkflowTask::default()
    }
}

/// Converts a pending activity. The description has no scheduled event id, so the importer finds the activity by its
/// activity id.
fn activity(info: PendingActivityInfo) -> record::Activity {
    // Temporal clears the start time when an attempt ends, so it shows whether an attempt is running. The `state` field
    // does not show that once a cancellation is requested.
    let started_time = if_set(info.last_started_time);
    let identity = if started_time.is_some() {
        info.last_worker_identity.clone()
    } else {
        String::new()
    };
    let options = info.activity_options.unwrap_or_default();
    let pause = info.pause_info.unwrap_or_default();
    let (paused_by, pause_reason, paused_by_rule) = match pause.paused_by {
        Some(PausedBy::Manual(manual)) => (manual.identity, manual.reason, String::new()),
        Some(PausedBy::Rule(rule)) => (rule.identity, rule.reason, rule.rule_id),
        None => Default::default(),
    };
    record::Activity {
        activity_id: info.activity_id,
        task_queue: options.task_queue.unwrap_or_default().name,
        schedule_to_close_timeout: options.schedule_to_close_timeout,
        schedule_to_start_timeout: options.schedule_to_start_timeout,
        start_to_close_timeout: options.start_to_close_timeout,
        heartbeat_timeout: options.heartbeat_timeout,
        retry_policy: options.retry_policy,
        attempt: info.attempt.max(1),
        scheduled_time: if_set(info.scheduled_time),
        started_time,
        identity,
        last_heartbeat_time: if_set(info.last_heartbeat_time),
        heartbeat_details: info.heartbeat_details,
        last_failure: info.last_failure,
        last_worker_identity: info.last_worker_identity,
        priority: info.priority,
        last_deployment_version: info.last_deployment_version,
        current_retry_interval: info.current_retry_interval,
        last_attempt_complete_time: if_set(info.last_attempt_complete_time),
        paused: info.paused,
        paused_time: pause.pause_time,
        paused_by,
        pause_reason,
        paused_by_rule,
        ..record::Activity::default()
    }
}
