//! Folds activity events. An activity is pending from its scheduled event until its close event.
//!
//! A *stamp* is a counter that is copied into each offered task, so incrementing it invalidates the earlier offers.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::history::v1::{
    ActivityTaskCancelRequestedEventAttributes, ActivityTaskScheduledEventAttributes,
    ActivityTaskStartedEventAttributes, HistoryEvent,
};

use super::fields::set_attribute;
use crate::context::Limits;
use crate::entity::Run;
use crate::entity::tasks;
use crate::payload;

/// Adds a pending activity, ready to be offered for its first attempt.
pub fn scheduled(
    run: &mut Run,
    event: &HistoryEvent,
    a: &ActivityTaskScheduledEventAttributes,
    batch_id: i64,
    limits: &Limits,
) {
    let activity = record::Activity {
        scheduled_event_id: event.event_id,
        scheduled_batch_id: batch_id,
        activity_id: a.activity_id.clone(),
        activity_type: a.activity_type.as_ref().map_or_default(|t| t.name.clone()),
        task_queue: a.task_queue.as_ref().map_or_default(|q| q.name.clone()),
        schedule_to_close_timeout: a.schedule_to_close_timeout,
        schedule_to_start_timeout: a.schedule_to_start_timeout,
        start_to_close_timeout: a.start_to_close_timeout,
        heartbeat_timeout: a.heartbeat_timeout,
        retry_policy: a.retry_policy.clone(),
        attempt: 1,
        first_scheduled_time: event.event_time,
        scheduled_time: event.event_time,
        offered: true,
        priority: a.priority.clone(),
        priority_levels: tasks::activity_levels(a.task_queue.as_ref().map_or("", |queue| &queue.name), limits),
        ..record::Activity::default()
    };
    run.activity_ids.put(a.activity_id.clone(), event.event_id);
    run.activities.put(event.event_id, activity);
}

/// Marks the activity as started.
pub fn started(run: &mut Run, event: &HistoryEvent, a: &ActivityTaskStartedEventAttributes) {
    let Some(activity) = run.activities.get_mut(&a.scheduled_event_id) else {
        return;
    };
    activity.started_time = event.event_time;
    activity.attempt = a.attempt;
    activity.request_id.clone_from(&a.request_id);
    activity.identity.clone_from(&a.identity);
    activity.offered = false;
}

/// Records that the workflow has requested cancellation of the activity.
pub fn cancel_requested(run: &mut Run, event: &HistoryEvent, a: &ActivityTaskCancelRequestedEventAttributes) {
    let Some(activity) = run.activities.get_mut(&a.scheduled_event_id) else {
        return;
    };
    activity.cancel_requested = true;
    activity.cancel_requested_event_id = event.event_id;
}

/// Removes the pending activity.
pub fn closed(run: &mut Run, scheduled_event_id: i64) {
    if let Some(activity) = run.activities.remove(&scheduled_event_id) {
        // During a rebuild, the activity id may already belong to a newer activity. That happens if the workflow reused
        // the id while this close event was buffered.
        if run.activity_ids.get(&activity.activity_id) == Some(&scheduled_event_id) {
            run.activity_ids.remove(&activity.activity_id);
        }
    }
}

/// Calls [`update_pause_info`] if this step changed the set of paused activities. `update_pause_info` scans all pending
/// activities, so it runs once per step instead of once per activity.
pub(crate) fn update_pause_info_if_changed(run: &mut Run) {
    let is_paused = |activity: Option<&record::Activity>| activity.is_some_and(|activity| activity.paused);
    if run
        .activities
        .changes()
        .any(|(_, before, now)| is_paused(before) != is_paused(now))
    {
        update_pause_info(run);
    }
}

/// Updates the `TemporalPauseInfo` search attribute, which lists the run's own pause and the paused activity types.
pub(crate) fn update_pause_info(run: &mut Run) {
    const PAUSE_INFO: &str = "TemporalPauseInfo";
    let mut entries: Vec<String> = Vec::new();
    if let Some(pause) = &run.head.pause {
        entries.push(format!("Workflow:{}", run.started.workflow_id));
        if !pause.reason.is_empty() {
            entries.push(format!("Reason:{}", pause.reason));
        }
    }
    let paused = run
        .activities
        .iter()
        .filter(|(_, activity)| activity.paused && !activity.is_standalone_pause);
    let types: BTreeSet<String> = paused
        .map(|(_, activity)| format!("property:activityType={}", activity.activity_type))
        .collect();
    entries.extend(types);
    let entries: Vec<&str> = entries.iter().map(String::as_str).collect();
    let value = (!entries.is_empty()).then(|| payload::keyword_list(&entries));
    set_attribute(run, PAUSE_INFO, value);
}

/// Increments the stamp of the selected activities, which invalidates their outstanding offers.
pub fn restamp(run: &mut Run, which: impl Fn(&record::Activity) -> bool) {
    let ids: Vec<i64> = run
        .activities
        .iter()
        .filter(|(_, activity)| which(activity))
        .map(|(id, _)| *id)
        .collect();
    for id in ids {
        if let Some(activity) = run.activities.get_mut(&id) {
            activity.stamp = activity.stamp.wrapping_add(1);
        }
    }
}
