//! Derives task queue backlog rows from the state of a run and its pending activities.
//!
//! A backlog row is a stored task that waits for a worker. At the end of a step, `entity/draft/diff.rs` derives these
//! rows from both the old and the new state, and writes the difference. So the backlog always matches the state.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::Priority;
use bristlecone_proto::time::{nanos, timestamp};
use prost_types::Timestamp;

use crate::context::Limits;
use crate::entity::row::{Row, TaskKey, TaskKind};
use crate::entity::{Entity, Run};
use crate::start_queue;
use crate::workflow::workflow_task;

/// The default number of priority levels.
const LEVELS_DEFAULT: u8 = 5;

/// The key and value of a backlog row.
pub type Offer = (TaskKey, record::Task);

/// Returns the backlog row of the run's workflow task, if the task is persisted and has no persisted start.
pub fn of_workflow(workflow_id: &str, run: &Run) -> Option<Offer> {
    if !run.is_running() || run.is_paused() {
        return None;
    }
    let task = run
        .head
        .workflow_task
        .as_ref()
        .filter(|task| task.started_event_id == 0)?;

    let (mut key, task) = of_task(workflow_id, run, task);
    // A run that waits for a workflow limit has its task in the start queue instead of its own queue.
    if let Some(lane) = start_queue::lane(run) {
        key.kind = TaskKind::StartQueue;
        key.queue = start_queue::QUEUE.into();
        key.version = lane;
    }
    Some((key, task))
}

/// Returns all backlog rows that should exist for the entity's current state.
pub fn waiting(entity: &Entity) -> Vec<Offer> {
    let Some(run) = entity.current() else { return Vec::new() };
    let workflow_id = &entity.id.encoded_id;
    let activities = run
        .activities
        .iter()
        .filter_map(|(_, activity)| of_activity(workflow_id, run, activity));
    of_workflow(workflow_id, run).into_iter().chain(activities).collect()
}

/// Returns the backlog row of the workflow task or activity that an event scheduled, if it has one.
pub fn of_event(workflow_id: &str, run: &Run, scheduled_event_id: i64) -> Option<Offer> {
    match run.activities.get(&scheduled_event_id) {
        Some(activity) => of_activity(workflow_id, run, activity),
        None => of_workflow(workflow_id, run).filter(|(key, _)| key.scheduled_event_id == scheduled_event_id),
    }
}

/// Returns the offers to cancel (`None`) and to add for the speculative workflow task, which exists only in memory and
/// so has no backlog row.
pub fn speculative_change(before: &Entity, now: &Entity) -> Vec<(TaskKey, Option<record::Task>)> {
    let of = |entity: &Entity| {
        let mut runs = entity.runs.values();
        runs.find_map(|run| {
            let task = run.speculative.as_deref()?;
            // A task that was returned directly in a completion response was never offered.
            if workflow_task::started_by_completion(run) {
                return None;
            }
            Some(of_task(&entity.id.encoded_id, run, task))
        })
    };

    let before = of(before);
    let now = of(now);
    if before == now {
        return Vec::new();
    }
    let gone = before.map(|(key, _)| (key, None));
    gone.into_iter()
        .chain(now.map(|(key, task)| (key, Some(task))))
        .collect()
}

fn of_task(workflow_id: &str, run: &Run, task: &record::WorkflowTask) -> Offer {
    let scheduled_time = in_real_time(run, task.scheduled_time);
    let key = TaskKey {
        kind: TaskKind::Workflow,
        queue: task.queue.as_ref().map_or_default(|queue| queue.name.clone()),
        version: run.key_version().into(),
        priority: level(run.head.priority_levels, task.priority.as_ref()),
        scheduled: scheduled_time.as_ref().map_or(0, nanos),
        run_id: run.id.clone(),
        scheduled_event_id: task.scheduled_event_id,
    };

    let (fairness_key, fairness_weight) = fairness(task.priority.as_ref());
    let value = record::Task {
        workflow_id: workflow_id.to_string(),
        attempt: task.attempt,
        stamp: run.head.workflow_task_stamp,
        scheduled_time,
        fairness_key,
        fairness_weight,
        sticky: workflow_task::response::is_sticky(task),
    };
    (key, value)
}

/// Returns the activity's backlog row, if an attempt is ready for dispatch and not blocked by a workflow pause, the
/// run's move to another deployment version, or a workflow limit.
pub fn of_activity(workflow_id: &str, run: &Run, activity: &record::Activity) -> Option<Offer> {
    if !activity.offered || run.holds_back(activity) || run.is_changing_version() || run.waits_for_limit() {
        return None;
    }

    let priority = merge(run.head.priority.as_ref(), activity.priority.as_ref());
    let scheduled_time = in_real_time(run, activity.scheduled_time);
    // 0 means that the activity has no number of levels of its own; see `activity_levels`.
    let levels = if activity.priority_levels == 0 {
        run.head.priority_levels
    } else {
        activity.priority_levels
    };
    let key = TaskKey {
        kind: TaskKind::Activity,
        queue: activity.task_queue.clone(),
        version: run.key_version().into(),
        priority: level(levels, priority.as_ref()),
        scheduled: scheduled_time.as_ref().map_or(0, nanos),
        run_id: run.id.clone(),
        scheduled_event_id: activity.scheduled_event_id,
    };

    let (fairness_key, fairness_weight) = fairness(priority.as_ref());
    let value = record::Task {
        workflow_id: workflow_id.to_string(),
        attempt: activity.attempt,
        stamp: activity.stamp,
        scheduled_time,
        fairness_key,
        fairness_weight,
        sticky: false,
    };
    Some((key, value))
}

/// Appends the row changes that replace `before` with `now`.
pub fn change(before: Option<Offer>, now: Option<Offer>, rows: &mut Vec<Row>) {
    if before == now {
        return;
    }
    if let Some((key, _)) = before
        && now.as_ref().is_none_or(|(now, _)| *now != key)
    {
        rows.push(Row::Task { key, task: None });
    }
    if let Some((key, task)) = now {
        rows.push(Row::Task { key, task: Some(task) });
    }
}

/// Merges the priority of an activity or child (`own`) with its workflow's (`base`). Fields set in `own` win.
pub fn merge(base: Option<&Priority>, own: Option<&Priority>) -> Option<Priority> {
    let (Some(base), Some(own)) = (base, own) else {
        return own.or(base).cloned();
    };
    Some(Priority {
        priority_key: if own.priority_key != 0 {
            own.priority_key
        } else {
            base.priority_key
        },
        fairness_key: if own.fairness_key.is_empty() {
            &base.fairness_key
        } else {
            &own.fairness_key
        }
        .clone(),
        fairness_weight: if own.fairness_weight != 0.0 {
            own.fairness_weight
        } else {
            base.fairness_weight
        },
    })
}

/// Returns the number of priority levels for a new run on this task queue. The run keeps it for its lifetime.
pub fn workflow_levels(queue: &str, limits: &Limits) -> u32 {
    limits
        .queue_priority_levels
        .get(queue)
        .map_or(limits.priority_levels, |levels| levels.workflow)
        .into()
}

/// Returns the number of priority levels for a new activity on this task queue. The activity keeps it for its lifetime.
/// If no queue has an override, returns 0, which means that the run's value applies.
pub fn activity_levels(queue: &str, limits: &Limits) -> u32 {
    if limits.queue_priority_levels.is_empty() {
        return 0;
    }
    match limits
        .queue_priority_levels
        .get(queue)
        .map_or(limits.priority_levels, |levels| levels.activity)
    {
        0 => LEVELS_DEFAULT.into(),
        levels => levels.into(),
    }
}

/// Returns the priority level in `1..=levels`, or the middle level if no priority is set. `levels` must be the stored
/// value rather than the current setting, so that the key of an existing row can be computed again.
fn level(levels: u32, priority: Option<&Priority>) -> u8 {
    let last = u8::try_from(levels)
        .ok()
        .filter(|levels| *levels > 0)
        .unwrap_or(LEVELS_DEFAULT);
    match priority.map_or(0, |priority| priority.priority_key) {
        key if key <= 0 => last.div_ceil(2),
        key => u8::try_from(key).map_or(last, |key| key.min(last)),
    }
}

/// Converts a task's scheduled time from the run's own clock, which may have skipped time, to real time, because a
/// queue orders the tasks of many runs by age. A run skips time only while it has no backlog row, so the key of an
/// existing row can be computed again.
fn in_real_time(run: &Run, scheduled: Option<Timestamp>) -> Option<Timestamp> {
    scheduled.map(|time| timestamp(run.real_time(nanos(&time)).0))
}

fn fairness(priority: Option<&Priority>) -> (String, f32) {
    priority.map_or_default(|priority| (priority.fairness_key.clone(), priority.fairness_weight))
}
