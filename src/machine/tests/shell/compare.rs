//! Compares an entity in memory with its stored rows and with a replay of its history.

use std::fmt::Debug;

use bristlecone_machine::entity::rows::Rows;
use bristlecone_machine::{Entity, Limits, Run, rebuild};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::time::nanos;

/// Asserts that the entity loaded from rows equals the one in memory, except for state that is never stored.
pub fn assert_stored(memory: &Entity, stored: &Entity) {
    assert_eq!(memory.record, stored.record, "the entity record");
    assert_rows("sends", &memory.sends, &stored.sends);
    assert_rows("receipts", &memory.receipts, &stored.receipts);
    assert_rows("due callbacks", &memory.due_callbacks, &stored.due_callbacks);
    let rows = |entity: &Entity| {
        let rows = |s: &bristlecone_machine::entity::Schedule| (s.definition.clone(), s.head.clone(), s.result.clone());
        entity.schedule.as_ref().map(rows)
    };
    assert_eq!(rows(memory), rows(stored), "the schedule");
    let ids = |entity: &Entity| entity.runs.keys().cloned().collect::<Vec<_>>();
    assert_eq!(ids(memory), ids(stored), "runs");
    for (run, other) in memory.runs.values().zip(stored.runs.values()) {
        assert_eq!(run.head, other.head, "head of {}", run.id);
        assert_eq!(run.fields, other.fields, "fields");
        assert_eq!(run.started, other.started, "first event");
        assert_eq!(
            (run.start_time, &run.links),
            (other.start_time, &other.links),
            "first event"
        );
        assert_eq!(run.user_metadata, other.user_metadata, "first event");
        assert_rows("activities", &run.activities, &other.activities);
        assert_rows("timers", &run.timers, &other.timers);
        assert_rows("children", &run.children, &other.children);
        assert_rows("external signals", &run.external_signals, &other.external_signals);
        assert_rows("external cancels", &run.external_cancels, &other.external_cancels);
        assert_rows("Nexus operations", &run.nexus_operations, &other.nexus_operations);
        assert_rows("buffered", &run.buffered, &other.buffered);
        assert_rows("signal requests", &run.signal_requests, &other.signal_requests);
        assert_rows("updates", &run.updates, &other.updates);
        assert_rows("callbacks", &run.callbacks, &other.callbacks);
        assert_rows("due", &run.due, &other.due);
        assert_rows("activity ids", &run.activity_ids, &other.activity_ids);
        assert_rows("timer ids", &run.timer_ids, &other.timer_ids);
    }
}

fn assert_rows<K: Ord + Clone + Debug, V: Clone + Debug + PartialEq>(what: &str, a: &Rows<K, V>, b: &Rows<K, V>) {
    let all = |rows: &Rows<K, V>| rows.iter().map(|(k, v)| (k.clone(), v.clone())).collect::<Vec<_>>();
    assert_eq!(all(a), all(b), "{what}");
    assert_eq!(a.len(), b.len(), "{what}: count");
}

/// Asserts that replaying the history yields the run's state, except for state that history does not record.
pub fn assert_replayed(run: &Run, batches: &[Vec<HistoryEvent>], limits: &Limits) {
    let ids: Vec<i64> = batches.iter().flatten().map(|event| event.event_id).collect();
    assert_eq!(ids, (1..run.head.next_event_id).collect::<Vec<_>>(), "event ids");
    assert!(
        batches.iter().flatten().is_sorted_by(|a, b| a.task_id < b.task_id),
        "task ids of {}",
        run.id
    );
    let buffered: Vec<HistoryEvent> = run.buffered.iter().map(|(_, event)| event.clone()).collect();
    let replayed = rebuild(&run.id, batches, &buffered, limits).expect("history begins with a first event");
    let is_limited = run.head.start_queue.is_some();
    assert_eq!(
        replayable_head(run, is_limited),
        replayable_head(&replayed, is_limited),
        "head of {}",
        run.id
    );
    assert_eq!(replayable_fields(run), replayable_fields(&replayed), "fields");
    // A reset offers pending activities again, which changes their first scheduled time.
    let was_reset = run.head.reset_start_time.is_some();
    let replayable = |activity: &record::Activity| {
        let mut replayable = replayable_activity(activity);
        if was_reset {
            replayable.first_scheduled_time = None;
        }
        replayable
    };
    // If an activity was canceled in the step that closed the run, its close event was never written.
    let known = |id: &i64| run.is_running() || run.activities.contains(id);
    let activities = |run: &Run| {
        let activities = run.activities.iter().filter(|(id, _)| known(id));
        activities.map(|(_, activity)| replayable(activity)).collect::<Vec<_>>()
    };
    assert_eq!(activities(run), activities(&replayed), "activities");
    assert_rows("timers", &run.timers, &replayed.timers);
    assert_rows("children", &run.children, &replayed.children);
    assert_rows("external signals", &run.external_signals, &replayed.external_signals);
    assert_rows("external cancels", &run.external_cancels, &replayed.external_cancels);
    let operations = |run: &Run| {
        run.nexus_operations
            .iter()
            .map(|(_, op)| replayable_operation(op))
            .collect::<Vec<_>>()
    };
    assert_eq!(operations(run), operations(&replayed), "Nexus operations");
    // If an update was admitted by a reset and later rejected, history has only its admitted event.
    let accepted = |run: &Run| {
        let accepted = run.updates.iter().filter(|(_, update)| update.accepted_event_id != 0);
        accepted
            .map(|(id, update)| (id.clone(), update.clone()))
            .collect::<Vec<_>>()
    };
    let (resident, cold): (Vec<_>, Vec<_>) = accepted(&replayed)
        .into_iter()
        .partition(|(id, _)| run.updates.contains(id));
    assert_eq!(
        (accepted(run), run.head.cold_updates),
        (resident, cold.len() as u64),
        "updates"
    );
}

/// Returns the run's head without the fields that history does not record.
fn replayable_head(run: &Run, is_limited: bool) -> record::Head {
    let mut head = record::Head {
        namespace_id: String::new(),
        priority_levels: 0,
        listed_priority_key: 0,
        listed_fairness_key: String::new(),
        archive_due: 0,
        history_archived: false,
        visibility_archived: false,
        archive_records_key: String::new(),
        expired_retention: 0,
        counted_bytes: 0,
        cold_signals: 0,
        cold_updates: 0,
        task_id_base: 0,
        transitions: 0,
        sticky: None,
        buffered_count: 0,
        buffered_bytes: 0,
        next_arrival: 0,
        cancel_request_id: String::new(),
        workflow_task_problems: 0,
        last_problem: String::new(),
        stuck: Vec::new(),
        stuck_state: None,
        exceeded_limits: Vec::new(),
        workflow_task_stamp: 0,
        next_workflow_task_attempt: 0,
        close_attempted: false,
        awaits_parent: false,
        // An imported child gets its first task from a deadline that has passed.
        first_task_backoff_until: run
            .head
            .first_task_backoff_until
            .filter(|at| nanos(at) > run.start_time),
        start_queue: None,
        depth: 0,
        is_parent: false,
        state_bytes: 0,
        reset_run_id: String::new(),
        reset_start_time: None,
        last_reset_time: None,
        scheduled_by: None,
        routing: None,
        import_id: 0,
        is_reset_of_import: false,
        restored_time: 0,
        written_time: 0,
        clock_lead: 0,
        ..(*run.head).clone()
    };
    if let Some(versioning) = &mut head.versioning {
        versioning.version_transition = None;
        versioning.revision_number = 0;
    }
    head.versioning.take_if(|versioning| *versioning == Default::default());
    head.request_ids
        .retain(|_, info| info.event_type == EventType::WorkflowExecutionOptionsUpdated as i32);
    // The events of a retried workflow task are written only when it completes.
    head.workflow_task = head
        .workflow_task
        .filter(|task| task.attempt == 1)
        .map(|task| record::WorkflowTask {
            // Leaving the start queue moves it.
            scheduled_time: if is_limited { None } else { task.scheduled_time },
            original_scheduled_time: None,
            queue: None,
            schedule_to_start_timeout: None,
            is_imported: false,
            ..task
        });
    head
}

fn replayable_fields(run: &Run) -> record::Fields {
    let mut fields = (*run.fields).clone();
    fields.registered_types.clear();
    if let Some(attributes) = &mut fields.search_attributes {
        attributes.indexed_fields.remove("TemporalReportedProblems");
        attributes.indexed_fields.remove("TemporalPauseInfo");
        attributes
            .indexed_fields
            .remove(bristlecone_machine::start_queue::WAITS_ATTRIBUTE);
    }
    fields.search_attributes = fields
        .search_attributes
        .filter(|attributes| !attributes.indexed_fields.is_empty());
    fields
}

/// Returns the operation without the attempts of its calls. The result of the cancel call may not be recorded either.
fn replayable_operation(operation: &record::NexusOperation) -> record::NexusOperation {
    let mut operation = record::NexusOperation {
        start: None,
        ..operation.clone()
    };
    if let Some(cancellation) = &mut operation.cancellation {
        cancellation.call = None;
        cancellation.outcome = 0;
    }
    operation
}

fn replayable_activity(activity: &record::Activity) -> record::Activity {
    let mut activity = activity.clone();
    // Changes made by an operator are not recorded in history.
    if let Some(original) = activity.original_options.take() {
        activity.task_queue = original.task_queue.map_or_default(|queue| queue.name);
        activity.schedule_to_close_timeout = original.schedule_to_close_timeout;
        activity.schedule_to_start_timeout = original.schedule_to_start_timeout;
        activity.start_to_close_timeout = original.start_to_close_timeout;
        activity.heartbeat_timeout = original.heartbeat_timeout;
        activity.retry_policy = original.retry_policy;
        activity.priority = original.priority;
    }
    record::Activity {
        scheduled_event_id: activity.scheduled_event_id,
        scheduled_batch_id: activity.scheduled_batch_id,
        activity_id: activity.activity_id,
        activity_type: activity.activity_type,
        task_queue: activity.task_queue,
        schedule_to_close_timeout: activity.schedule_to_close_timeout,
        schedule_to_start_timeout: activity.schedule_to_start_timeout,
        start_to_close_timeout: activity.start_to_close_timeout,
        heartbeat_timeout: activity.heartbeat_timeout,
        retry_policy: activity.retry_policy,
        first_scheduled_time: activity.first_scheduled_time,
        cancel_requested: activity.cancel_requested,
        cancel_requested_event_id: activity.cancel_requested_event_id,
        priority: activity.priority,
        ..record::Activity::default()
    }
}
