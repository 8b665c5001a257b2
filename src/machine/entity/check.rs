//! Invariants that hold between any two steps.
//!
//! # Contract
//! A violation is always a bug, never a user error, and the shard quarantines the entity. The cost is proportional to
//! the number of pending operations, so the shard checks only a sample of the steps, and the steps of an entity that
//! has already had a failure. Tests check after every step.

use alloc::format;
use alloc::string::String;

use bristlecone_proto::record;
use bristlecone_proto::time::nanos;

use crate::entity::draft::state_size;
use crate::entity::outbox;
use crate::entity::{Due, DueKind, Entity, Run};
use crate::{activity, nexus, schedule, stuck};

/// A description of a violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation(pub String);

/// Checks the invariants of an entity and its loaded runs.
///
/// # Errors
/// Returns the first violation found.
pub fn check(entity: &Entity) -> Result<(), Violation> {
    let current = entity.record.as_ref().map_or("", |record| &record.current_run_id);
    for run in entity.runs.values() {
        check_run(entity, run).map_err(|text| Violation(format!("run {}: {text}", run.id)))?;
        if run.is_running() && run.id != current {
            return Err(Violation(format!("run {} is open and not the current one", run.id)));
        }
    }
    let Some(record) = &entity.record else { return Ok(()) };
    if let Some((sequence, _)) = entity.sends.iter().last()
        && *sequence >= record.next_send
    {
        return Err(Violation(format!(
            "outbox sequence {sequence} is not below {}",
            record.next_send
        )));
    }
    if let Some(schedule) = &entity.schedule {
        schedule::check(entity, schedule).map_err(Violation)?;
        return check_deadline(entity, record);
    }
    let Some(run) = entity.current() else { return Ok(()) };
    if record.current_status != run.head.status || record.request_ids != run.head.request_ids {
        return Err(Violation("entity record does not match its current run".into()));
    }
    // An *unsettled* run is a copy from a migration that cannot run here yet (`import.rs`). Its messages are in flight
    // in Temporal, so it has no outbox rows for them.
    if run.is_running() && !run.head.is_unsettled {
        outbox::check(entity, run).map_err(Violation)?;
    }
    check_deadline(entity, record)
}

/// Checks that the entity's deadline row is not later than its real deadline. A `deadline_row` of 0 means no row.
fn check_deadline(entity: &Entity, record: &record::Entity) -> Result<(), Violation> {
    let earliest = crate::entity::deadline::durable(entity);
    match (earliest, record.deadline_row) {
        (Some(due), row) if row == 0 || row > due => {
            Err(Violation(format!("deadline {due} is earlier than its row {row}")))
        }
        (None, row) if row != 0 => Err(Violation(format!(
            "deadline row {row} is set, but the entity has no deadline"
        ))),
        _ => Ok(()),
    }
}

fn check_run(entity: &Entity, run: &Run) -> Result<(), String> {
    let head = &run.head;
    ensure(!head.is_staged, "a staged run is visible")?;
    ensure(head.next_event_id > 1, "history has no first event")?;
    ensure(
        head.last_batch_id < head.next_event_id,
        "last batch starts after the last event",
    )?;
    ensure(
        head.buffered_count == count(run.buffered.len()),
        "buffered event count does not match the buffer",
    )?;
    ensure(head.buffered_bytes >= 0, "buffered byte count is negative")?;
    ensure(head.transitions > 0, "transition count is not positive")?;
    ensure(
        head.state_bytes == state_size(run),
        "recorded state size does not match the rows",
    )?;
    let reasons = || stuck::of_run(run, stuck::of_callbacks(&entity.due_callbacks, &run.id));
    ensure(
        head.stuck.is_empty() || head.stuck == reasons(),
        "reasons for being stuck are out of date",
    )?;
    check_indexes(run)?;
    if !run.is_running() {
        ensure(
            !run.has_started_task() && run.soft_start.is_none(),
            "closed run has a started workflow task",
        )?;
        ensure(head.close_time.is_some(), "closed run has no close time")?;
        ensure(
            run.admitted.is_empty() && run.speculative.is_none(),
            "closed run has pending updates",
        )?;
        let calls = run
            .nexus_operations
            .iter()
            .any(|(_, operation)| nexus::pending_call(run, operation).is_some());
        ensure(!calls, "closed run has a pending Nexus call")?;
        let offered = run.activities.iter().any(|(_, activity)| activity.offered);
        return ensure(
            !offered && run.timers.is_empty() && run.buffered.is_empty(),
            "closed run has pending work",
        );
    }
    ensure(head.close_time.is_none(), "open run has a close time")?;
    check_task(run)?;
    check_due_times(run)
}

fn check_task(run: &Run) -> Result<(), String> {
    ensure(
        run.buffered.is_empty() || run.has_started_task(),
        "events are buffered without a started workflow task",
    )?;
    let has_worker = run.has_started_task() || run.soft_start.is_some() || run.speculative.is_some();
    ensure(
        !(run.waits_for_limit() && has_worker),
        "run that waits for a limit has given a task to a worker",
    )?;
    let Some(task) = &run.head.workflow_task else {
        let task = run.speculative.is_some();
        ensure(
            !run.is_changing_version() || run.is_paused(),
            "version transition has no workflow task",
        )?;
        ensure(task || run.soft_start.is_none(), "soft start has no workflow task")?;
        ensure(
            task || run.admitted.is_empty() || run.is_paused(),
            "admitted updates have no workflow task",
        )?;
        return check_speculative(run);
    };
    ensure(
        run.speculative.is_none(),
        "run has both a speculative and a persisted workflow task",
    )?;
    ensure(task.attempt >= 1, "workflow task attempt is less than 1")?;
    ensure(
        task.scheduled_time.is_some() && task.queue.is_some(),
        "workflow task has no scheduled time or queue",
    )?;
    // A retried task has event ids, but its events are written to the history only when it completes.
    let virtual_ids = task.attempt > 1;
    ensure(
        virtual_ids || task.scheduled_event_id < run.head.next_event_id,
        "scheduled event is not in the history",
    )?;
    ensure(
        !virtual_ids || run.head.sticky.is_none(),
        "retried workflow task is on a sticky queue",
    )?;
    if task.started_event_id != 0 {
        ensure(
            run.soft_start.is_none(),
            "workflow task has both a soft and a persisted start",
        )?;
        let id = task.started_event.as_ref().map_or(0, |event| event.event_id);
        ensure(
            id == task.started_event_id,
            "workflow task does not hold its started event",
        )?;
        if virtual_ids {
            ensure(
                task.scheduled_event_id == run.head.next_event_id,
                "virtual event ids were taken by other events",
            )?;
        }
    }
    if let Some(soft) = &run.soft_start {
        ensure(
            soft.transitions == run.head.transitions,
            "run changed without persisting its soft start",
        )?;
    }
    Ok(())
}

fn check_speculative(run: &Run) -> Result<(), String> {
    if let Some(task) = &run.speculative {
        ensure(
            task.scheduled_event_id == run.head.next_event_id,
            "speculative task's event id was taken",
        )?;
        ensure(
            task.attempt == 1 && task.started_event_id == 0,
            "speculative task is a retry or has a persisted start",
        )?;
    }
    if let Some(soft) = &run.soft_start {
        ensure(
            soft.transitions == run.head.transitions,
            "run changed without persisting its soft start",
        )?;
    }
    Ok(())
}

/// Checks that nothing is stuck. Every timer must have a due time, and so must every activity that is not started,
/// offered or paused.
fn check_due_times(run: &Run) -> Result<(), String> {
    for (id, pending) in run.activities.iter() {
        let wakes = activity::is_started(pending) || pending.offered || pending.paused;
        if !wakes && activity::due(pending).is_none() {
            return Err(format!("activity {id} has no due time"));
        }
    }
    for (id, operation) in run.nexus_operations.iter() {
        if operation.started_time.is_none() && nexus::pending_call(run, operation).is_none() {
            return Err(format!("Nexus operation {id} has neither started nor a pending call"));
        }
    }
    for (id, timer) in run.timers.iter() {
        if timer.due.is_none() {
            return Err(format!("timer {id} has no due time"));
        }
    }
    Ok(())
}

/// Checks that the derived indexes match the pending activities and timers.
fn check_indexes(run: &Run) -> Result<(), String> {
    let due_activities = run.activities.iter().filter_map(|(id, pending)| {
        activity::due(pending).map(|at| Due {
            at,
            kind: DueKind::Activity,
            event_id: *id,
        })
    });
    let due_timers = run.timers.iter().filter_map(|(id, timer)| {
        timer.due.as_ref().map(|at| Due {
            at: nanos(at),
            kind: DueKind::Timer,
            event_id: *id,
        })
    });
    let due_operations = run.nexus_operations.iter().filter_map(|(id, operation)| {
        nexus::due(operation).map(|at| Due {
            at,
            kind: DueKind::NexusOperation,
            event_id: *id,
        })
    });
    let mut dues = 0;
    for due in due_activities.chain(due_timers).chain(due_operations) {
        dues += 1;
        if !run.due.contains(&due) {
            return Err(format!("{due:?} is not in the index"));
        }
    }
    if dues != run.due.len() {
        return Err(format!("due index has {} entries, expected {dues}", run.due.len()));
    }
    let named = run
        .activities
        .iter()
        .all(|(id, pending)| run.activity_ids.get(&pending.activity_id) == Some(id));
    if !named || run.activity_ids.len() != run.activities.len() {
        return Err("activity id index does not match the activities".into());
    }
    let named = run
        .timers
        .iter()
        .all(|(id, timer)| run.timer_ids.get(&timer.timer_id) == Some(id));
    if !named || run.timer_ids.len() != run.timers.len() {
        return Err("timer id index does not match the timers".into());
    }
    Ok(())
}

fn ensure(holds: bool, text: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(text.into()) }
}

fn count(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}
