//! The workflow task operations that any handler may need: scheduling a task, persisting its start, and failing it.
//! They are methods of the draft.

use alloc::string::ToString;

use bristlecone_proto::EntityKind;
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::{TaskQueueKind, WorkflowTaskFailedCause};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{
    WorkflowTaskFailedEventAttributes, WorkflowTaskScheduledEventAttributes,
};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::time::{NANOS_PER_MS, duration, duration_nanos, timestamp};
use prost_types::{Duration, Timestamp};

use super::Draft;
use crate::context::Limits;
use crate::entity::{Run, SoftStart};
use crate::workflow::{event, fold, routing, workflow_task};

impl Draft<'_> {
    /// Schedules a workflow task, unless one is pending or the run is closed, paused or not a workflow's.
    pub fn schedule_workflow_task(&mut self, run_id: &str) {
        match self.id().kind() {
            EntityKind::Workflow | EntityKind::Schedule => {}
            EntityKind::Activity | EntityKind::NexusOperation => return,
        }
        let run = self.run(run_id);
        if run.is_running() && !run.is_paused() && run.head.workflow_task.is_none() {
            self.schedule_workflow_task_of(run_id, None);
        }
    }

    /// Schedules a workflow task. The run must not have a pending one. A worker heartbeats by completing a task and
    /// forcing a new one; `original` is then the time at which the first task of that series was scheduled.
    pub fn schedule_workflow_task_of(&mut self, run_id: &str, original: Option<Timestamp>) {
        self.flush_buffer_for_task(run_id);
        let now = self.now();
        let limits = self.ctx().limits;
        let run = self.run(run_id);
        let attempt = run.head.next_workflow_task_attempt.max(1);
        let queue = current_queue(run);
        let timeout = start_to_close_timeout(run, attempt, limits);
        if attempt == 1 {
            let attributes = WorkflowTaskScheduledEventAttributes {
                task_queue: Some(queue),
                start_to_close_timeout: Some(timeout),
                attempt,
            };
            self.add(run_id, Attributes::WorkflowTaskScheduledEventAttributes(attributes));
        } else {
            // A retry's events are written only when it completes.
            let head = &mut self.run_mut(run_id).head;
            head.workflow_task = Some(record::WorkflowTask {
                scheduled_event_id: head.next_event_id,
                attempt,
                scheduled_time: Some(timestamp(now)),
                original_scheduled_time: Some(timestamp(now)),
                start_to_close_timeout: Some(timeout),
                queue: Some(queue),
                priority: head.priority.clone(),
                ..record::WorkflowTask::default()
            });
        }
        if let (Some(original), Some(task)) = (original, &mut self.run_mut(run_id).head.workflow_task) {
            task.original_scheduled_time = Some(original);
        }
        self.leave_outdated_sticky_queue(run_id);
    }

    /// Moves a new workflow task to the normal queue if the task must go to a different deployment version than the
    /// sticky worker has. That worker may be gone, in which case the task would wait for the sticky timeout.
    pub(super) fn leave_outdated_sticky_queue(&mut self, run_id: &str) {
        if routing::is_sticky_outdated(self, self.run(run_id)) {
            workflow_task::move_to_normal_queue(self, run_id);
        }
    }

    /// Flushes any buffered events, and if there were some, resets the next workflow task to attempt 1.
    pub fn flush_buffer_for_task(&mut self, run_id: &str) {
        if self.has_buffered(run_id) {
            self.run_mut(run_id).head.next_workflow_task_attempt = 1;
            self.flush_buffer(run_id);
        }
    }

    /// Persists the run's speculative task and soft start, even if this step created them after it called
    /// [`Draft::begin_transition`].
    pub fn persist_soft_task(&mut self, run_id: &str) {
        self.begin_transition(run_id);
        self.write_speculative_task(run_id);
        self.persist_task_start(run_id);
    }

    /// Persists the run's soft start, if there is one.
    pub(super) fn persist_task_start(&mut self, run_id: &str) {
        if let Some(soft) = self.run_mut(run_id).soft_start.take() {
            self.persist_task_start_with(run_id, soft);
        }
    }

    /// Persists `soft` as the start of the pending workflow task. The started event is written exactly as the worker
    /// saw it, and ends the event batch. A retry is only marked as started; its events are written when it completes.
    pub fn persist_task_start_with(&mut self, run_id: &str, soft: SoftStart) {
        let limits = self.ctx.limits;
        let run = self.run_mut(run_id);
        if run.head.workflow_task.is_some()
            && let Some(routed) = soft.routed.as_deref()
        {
            routing::apply_start(run, routed, limits);
        }
        let Some(task) = &mut run.head.workflow_task else {
            return;
        };
        if task.attempt > 1 {
            task.started_event_id = soft.started_event.event_id;
            task.started_time = soft.started_event.event_time;
            task.request_id = soft.request_id;
            task.identity = soft.identity;
            task.started_event = Some(soft.started_event);
        } else {
            self.add_event(run_id, soft.started_event);
            self.end_batch(run_id);
        }
    }

    /// Fails the started workflow task, if any, and flushes the buffer. Used before a run is force-closed.
    pub fn fail_started_task(&mut self, run_id: &str, cause: WorkflowTaskFailedCause) {
        if self.run(run_id).has_started_task() {
            self.fail_workflow_task(run_id, cause, None, event::SERVER, "");
            self.flush_buffer(run_id);
        }
    }

    /// Fails the pending workflow task. Only the failure of a first attempt is written to the history.
    pub fn fail_workflow_task(
        &mut self,
        run_id: &str,
        cause: WorkflowTaskFailedCause,
        failure: Option<Failure>,
        identity: &str,
        binary_checksum: &str,
    ) {
        let Some(task) = &self.run(run_id).head.workflow_task else {
            return;
        };
        if task.attempt > 1 {
            let limits = self.ctx.limits;
            fold::workflow_task::retry_failed(self.run_mut(run_id), cause, limits);
            return;
        }
        let attributes = WorkflowTaskFailedEventAttributes {
            scheduled_event_id: task.scheduled_event_id,
            started_event_id: task.started_event_id,
            cause: cause.into(),
            failure,
            identity: identity.to_string(),
            binary_checksum: binary_checksum.to_string(),
            ..WorkflowTaskFailedEventAttributes::default()
        };
        self.add(run_id, Attributes::WorkflowTaskFailedEventAttributes(attributes));
    }
}

/// Returns the run's sticky queue if it has one, and otherwise its normal queue.
pub(crate) fn current_queue(run: &Run) -> TaskQueue {
    let normal = normal_queue(run).to_string();
    match &run.head.sticky {
        Some(sticky) => TaskQueue {
            name: sticky.queue.clone(),
            kind: TaskQueueKind::Sticky.into(),
            normal_name: normal,
        },
        None => TaskQueue {
            name: normal,
            kind: TaskQueueKind::Normal.into(),
            ..TaskQueue::default()
        },
    }
}

/// Returns the name of the task queue that the run was started on.
pub(crate) fn normal_queue(run: &Run) -> &str {
    run.started.task_queue.as_ref().map_or("", |queue| &queue.name)
}

/// Returns a workflow task's timeout. From the fourth attempt on, retries back off by getting an exponentially longer
/// timeout rather than by being delayed.
pub(super) fn start_to_close_timeout(run: &Run, attempt: i32, limits: &Limits) -> Duration {
    const FREE_ATTEMPTS: i32 = 3;
    const FIRST_EXTRA_MS: i64 = 5_000;
    let base = duration_nanos(run.started.workflow_task_timeout.as_ref());
    if attempt <= FREE_ATTEMPTS {
        return duration(base);
    }
    // The extra time doubles with each attempt. The cap of 32 keeps the shift from overflowing.
    let doublings = u32::try_from(attempt - FREE_ATTEMPTS - 1).unwrap_or(0).min(32);
    let extra_ms = FIRST_EXTRA_MS
        .saturating_mul(1 << doublings)
        .min(limits.workflow_task_retry_ms_max);
    duration(base.saturating_add(extra_ms.saturating_mul(NANOS_PER_MS)))
}
