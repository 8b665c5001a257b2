//! Derives *permit* rows. Each counts one running activity attempt, or one running workflow, towards a concurrency
//! limit. The end of each step calls [`change`] (`entity/draft/diff.rs`).
//!
//! # Contract
//! An attempt that was given a permit has a permit row from its start until it ends or its run closes. A workflow has a
//! permit row from when it leaves the start queue until it closes. The rows are derived from the state at the end of
//! each step, so a handler can neither leak a permit nor free it twice.

use alloc::vec::Vec;

use bristlecone_proto::record;

use crate::activity::is_started;
use crate::entity::Run;
use crate::entity::row::Row;
use crate::start_queue;

/// Appends the row changes of a step that turned the run `before` into `now`.
pub(crate) fn change(before: Option<&Run>, now: &Run, rows: &mut Vec<Row>) {
    // Closing a run does not modify its started activities, so the comparison below would not free their permits.
    if !now.is_running()
        && let Some(before) = before
    {
        return free_all(before, rows);
    }
    let own = start_queue::permit(now);
    if before.and_then(start_queue::permit) != own {
        rows.push(of_run(now, own));
    }
    for (id, activity_before, activity) in now.activities.changes() {
        let held = before
            .zip(activity_before)
            .and_then(|(run, activity)| of_activity(run, activity));
        let permit = activity.and_then(|activity| of_activity(now, activity));
        if held != permit {
            rows.push(Row::Permit {
                run_id: now.id.clone(),
                scheduled_event_id: *id,
                permit: permit.cloned(),
            });
        }
    }
}

/// Appends the deletions of all of the run's permit rows.
pub(crate) fn free_all(run: &Run, rows: &mut Vec<Row>) {
    rows.extend(start_queue::permit(run).map(|_| of_run(run, None)));
    for (id, _) in run
        .activities
        .iter()
        .filter(|(_, activity)| of_activity(run, activity).is_some())
    {
        rows.push(Row::Permit {
            run_id: run.id.clone(),
            scheduled_event_id: *id,
            permit: None,
        });
    }
}

/// Returns the change that writes or deletes the run's own permit. No event has the id 0, so that id stands for the
/// run.
pub(crate) fn of_run(run: &Run, permit: Option<record::Permit>) -> Row {
    Row::Permit {
        run_id: run.id.clone(),
        scheduled_event_id: 0,
        permit,
    }
}

/// Returns the permit that the activity's current attempt holds.
fn of_activity<'a>(run: &Run, activity: &'a record::Activity) -> Option<&'a record::Permit> {
    if is_started(activity) && run.is_running() {
        activity.permit.as_deref()
    } else {
        None
    }
}
