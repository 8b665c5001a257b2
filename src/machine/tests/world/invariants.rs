//! Liveness invariants across all entities: everything that waits has a deadline or a message that will wake it.

use bristlecone_machine::{Entity, Run, deadline};
use bristlecone_proto::entity::{Send, input};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::ParentClosePolicy;
use bristlecone_proto::time::{duration_nanos, nanos};

use prost_types::{Duration, Timestamp};

use crate::shell::Shell;

pub fn check(shell: &Shell) {
    for workflow_id in shell.workflow_ids() {
        let Some(entity) = shell.with_all_runs(&workflow_id) else {
            continue;
        };
        let Some(run) = entity.current().filter(|run| run.is_running()) else {
            continue;
        };
        check_deadlines(shell, &workflow_id, &entity, run);
        check_children(shell, &entity, run);
        check_first_task(shell, &workflow_id, run);
    }
}

/// Checks that no timer or timeout is earlier than the entity's deadline, and that the deadline has a row.
fn check_deadlines(shell: &Shell, workflow_id: &str, entity: &Entity, run: &Run) {
    let deadlines = deadline(entity);
    let deadline = deadlines.durable.unwrap_or(i64::MAX);
    let row = shell
        .store(workflow_id)
        .and_then(|store| store.deadlines.first().copied())
        .unwrap_or(i64::MAX);
    assert!(row <= deadline, "the deadline {deadline} has no row: {row}");
    for (id, timer) in run.timers.iter() {
        let due = timer.due.as_ref().map_or(0, nanos);
        assert!(
            deadline <= due,
            "timer {id} is due at {due}, but the entity wakes at {deadline}"
        );
    }
    for (id, activity) in run.activities.iter() {
        let by = next_due(activity);
        assert!(
            deadline <= by,
            "activity {id} is due at {by}, but the entity wakes at {deadline}"
        );
    }
    let Some(task) = run.pending_task() else { return };
    assert!(
        run.speculative.is_none() || deadlines.soft.is_some(),
        "a speculative task has no deadline"
    );
    if let Some(soft) = &run.soft_start {
        assert!(
            deadlines.soft.is_some_and(|at| at <= soft.persist_by),
            "a soft start is not persisted in time"
        );
    } else if task.started_event_id != 0
        && let Some(started) = &task.started_time
    {
        let by = nanos(started) + duration_nanos(task.start_to_close_timeout.as_ref());
        assert!(
            deadline <= by,
            "the workflow task times out at {by}, but the entity wakes at {deadline}"
        );
    }
}

/// Returns the time of an activity's earliest timeout or next attempt, or `i64::MAX` if it is paused.
fn next_due(activity: &record::Activity) -> i64 {
    if activity.paused {
        return i64::MAX;
    }
    let after = |from: Option<Timestamp>, timeout: Option<Duration>| {
        let timeout = duration_nanos(timeout.as_ref());
        if timeout <= 0 {
            return None;
        }
        from.map(|from| nanos(&from) + timeout)
    };
    let whole = after(activity.first_scheduled_time, activity.schedule_to_close_timeout);
    let own = match (activity.started_time, activity.offered) {
        (Some(started), _) => {
            let heartbeat = activity
                .last_heartbeat_time
                .filter(|heartbeat| nanos(heartbeat) > nanos(&started));
            let alive = after(heartbeat.or(Some(started)), activity.heartbeat_timeout);
            alive
                .into_iter()
                .chain(after(Some(started), activity.start_to_close_timeout))
                .min()
        }
        (None, true) => after(activity.scheduled_time, activity.schedule_to_start_timeout),
        (None, false) => activity.scheduled_time.as_ref().map(nanos),
    };
    whole.into_iter().chain(own).min().unwrap_or(i64::MAX)
}

/// Checks that each started child is running, or that a message is pending which reports or requests its result.
fn check_children(shell: &Shell, parents: &Entity, parent: &Run) {
    for (id, child) in parent.children.iter().filter(|(_, child)| child.started_event_id != 0) {
        let Some(entity) = shell.with_all_runs(&child.workflow_id) else {
            panic!("child {id} does not exist")
        };
        let runs = entity
            .current()
            .is_some_and(|run| run.is_running() && run.started.first_execution_run_id == child.first_run_id);
        let is_notified = sends(&entity).any(|(_, kind)| {
            // After a reset, the children still refer to the parent's previous run.
            let was_reset = parent.head.reset_start_time.is_some();
            let is_parent = |run_id: &str| was_reset || run_id == parent.id;
            matches!(kind, input::Kind::ChildClosed(m) if is_parent(&m.parent_run_id) && m.initiated_event_id == *id)
        });
        let is_awaited = sends(parents)
            .any(|(_, kind)| matches!(kind, input::Kind::AwaitChild(m) if m.first_run_id == child.first_run_id));
        assert!(
            runs || is_notified || is_awaited,
            "the parent will never get the result of child {id}: {child:?}"
        );
    }
}

/// Checks that a child that is waiting for its parent has a message on the way that will unblock it.
fn check_first_task(shell: &Shell, workflow_id: &str, run: &Run) {
    if !run.head.awaits_parent || run.head.workflow_task.is_some() {
        return;
    }
    let parent = run
        .started
        .parent_workflow_execution
        .as_ref()
        .expect("only a child waits for its parent");
    let Some(entity) = shell.entity(&parent.workflow_id) else {
        panic!("the parent does not exist")
    };
    let is_notified = sends(entity).any(|(send, kind)| {
        let here = send
            .target
            .as_ref()
            .is_some_and(|target| target.encoded_id == workflow_id);
        let initiated = run.started.parent_initiated_event_id;
        // Accept a message from any run, because the parent may have started a new run since.
        here && match kind {
            input::Kind::StartChild(m) => m.initiated_event_id == initiated,
            input::Kind::ParentRecorded(m) => m.run_id == run.id,
            input::Kind::ParentClosed(m) => {
                m.policy() != ParentClosePolicy::Abandon && m.initiated_event_id == initiated
            }
            _ => false,
        }
    });
    assert!(is_notified, "{workflow_id} will never get its first workflow task");
}

fn sends(entity: &Entity) -> impl Iterator<Item = (&Send, &input::Kind)> {
    entity
        .sends
        .iter()
        .filter_map(|(_, send)| Some((send, send.input.as_ref()?.kind.as_ref()?)))
}

/// Asserts that no run is open and that no messages, receipts, tasks or deadlines remain.
pub fn assert_finished(shell: &Shell) {
    for workflow_id in shell.workflow_ids() {
        let (Some(entity), Some(store)) = (shell.with_all_runs(&workflow_id), shell.store(&workflow_id)) else {
            continue;
        };
        let open = entity.current().filter(|run| run.is_running());
        assert!(open.is_none(), "{workflow_id} is still running: {open:?}");
        assert!(
            entity.sends.is_empty(),
            "messages of {workflow_id} are left: {:?}",
            entity.sends
        );
        assert!(
            entity.receipts.is_empty(),
            "receipts of {workflow_id} are left: {:?}",
            entity.receipts
        );
        assert!(
            store.tasks.is_empty(),
            "tasks of {workflow_id} are left: {:?}",
            store.tasks
        );
        assert!(
            store.deadlines.is_empty(),
            "deadlines of {workflow_id} are left: {:?}",
            store.deadlines
        );
    }
}
