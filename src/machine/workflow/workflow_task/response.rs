//! Builds the response that a worker receives for a started workflow task, except for the history and queries.
//!
//! A *durable* start is one that has been persisted. A *virtual* event is one that the worker receives although it is
//! not in the stored history yet.

use alloc::vec;
use alloc::vec::Vec;

use bristlecone_proto::entity::{EntityId, WorkflowTaskStarted, WorkflowTaskToken};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowTaskScheduledEventAttributes};
use bristlecone_proto::time::nanos;

use crate::entity::draft::normal_queue;
use crate::entity::{Run, SoftStart};
use crate::workflow::event;

/// Returns the response for a soft start, or `None` if no task is pending.
pub(crate) fn for_soft_start(entity: &EntityId, run: &Run, soft: &SoftStart) -> Option<WorkflowTaskStarted> {
    let task = run.pending_task()?;
    let mut started = build(entity, run, task, &soft.started_event, true);
    started.token.as_mut()?.routed.clone_from(&soft.routed);
    Some(started)
}

/// Returns the response for a durable start, or `None` if there is none.
pub(crate) fn for_durable_start(entity: &EntityId, run: &Run) -> Option<WorkflowTaskStarted> {
    let task = run.head.workflow_task.as_ref()?;
    Some(build(entity, run, task, task.started_event.as_ref()?, false))
}

fn build(
    entity: &EntityId,
    run: &Run,
    task: &record::WorkflowTask,
    started_event: &HistoryEvent,
    is_soft: bool,
) -> WorkflowTaskStarted {
    // The run stays sticky when only its speculative task moves to the normal queue, so check the task as well.
    let is_sticky = run.head.sticky.is_some() && (run.speculative.is_none() || is_sticky(task));
    let token = WorkflowTaskToken {
        namespace_id: entity.namespace_id.clone(),
        workflow_id: entity.encoded_id.clone(),
        run_id: run.id.clone(),
        scheduled_event_id: task.scheduled_event_id,
        attempt: task.attempt,
        started_event: Some(started_event.clone()),
        transitions: run.head.transitions,
        task_queue: task.queue.as_ref().map_or_default(|queue| queue.name.clone()),
        stamp: run.head.workflow_task_stamp,
        // Temporal's failover version, which this server does not use.
        version: 0,
        routed: None,
        // Set only in a token that Temporal issued before a migration.
        imported_started_event_id: 0,
    };
    WorkflowTaskStarted {
        token: Some(token),
        workflow_type: run.started.workflow_type.clone(),
        previous_started_event_id: run.head.previous_started_event_id,
        started_event_id: started_event.event_id,
        attempt: task.attempt,
        // A sticky worker already has the history up to the previous task's started event.
        first_event_id: if is_sticky {
            run.head.previous_started_event_id + 1
        } else {
            1
        },
        next_event_id: run.head.next_event_id,
        virtual_events: virtual_events(run, task, started_event, is_soft),
        task_queue: normal_queue(run).into(),
        scheduled_time: task.scheduled_time,
        started_time: started_event.event_time,
        messages: Vec::new(),
    }
}

/// Returns the task's events that are not stored yet: the scheduled and started events of a retried or speculative
/// task, or the started event of a soft start.
fn virtual_events(
    run: &Run,
    task: &record::WorkflowTask,
    started_event: &HistoryEvent,
    is_soft: bool,
) -> Vec<HistoryEvent> {
    if task.attempt > 1 || run.speculative.is_some() {
        vec![scheduled_event(run, task), started_event.clone()]
    } else if is_soft {
        vec![started_event.clone()]
    } else {
        Vec::new()
    }
}

/// Returns the task's scheduled event as it was, or will be, written.
pub(crate) fn scheduled_event(run: &Run, task: &record::WorkflowTask) -> HistoryEvent {
    let attributes = WorkflowTaskScheduledEventAttributes {
        task_queue: task.queue.clone(),
        start_to_close_timeout: task.start_to_close_timeout,
        attempt: task.attempt,
    };
    let time = task.scheduled_time.as_ref().map_or(0, nanos);
    HistoryEvent {
        event_id: task.scheduled_event_id,
        task_id: run.task_id(task.scheduled_event_id),
        ..event::new(time, Attributes::WorkflowTaskScheduledEventAttributes(attributes))
    }
}

/// Returns whether the task is assigned to a sticky queue.
pub(crate) fn is_sticky(task: &record::WorkflowTask) -> bool {
    task.queue
        .as_ref()
        .is_some_and(|queue| queue.kind() == TaskQueueKind::Sticky)
}
