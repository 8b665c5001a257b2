//! Marks *silent attempts*: long-running activity attempts whose worker is not known to send worker heartbeats. The
//! mark prevents a false report that the task queue has no worker.
//!
//! # Contract
//! A fully busy worker does not poll, so a running attempt may be the only evidence that the worker exists. The mark is
//! a permit, the row that otherwise counts an attempt towards a concurrency limit (`entity/permits.rs`). Its
//! `busy_version` is set to the deployment version that the worker serves. The shard limits the number of these
//! permits.

use alloc::vec::Vec;
use core::time::Duration;

use bristlecone_proto::node::TaskKind;
use bristlecone_proto::record::{Activity, Permit};
use bristlecone_proto::time::duration_nanos;

use super::is_started;
use crate::entity::draft::Draft;
use crate::entity::tasks;
use crate::workflow::routing;

/// A worker counts as present for this long after a poll. A running worker polls or sends a heartbeat every minute.
pub const PRESENCE_TIME: Duration = Duration::from_secs(90);

/// Marks an attempt that has just started, if it is long (see [`is_long`]). Call it only if the worker is not known to
/// send worker heartbeats.
pub(crate) fn after_start(draft: &mut Draft<'_>, run_id: &str, id: i64) {
    if let Some(activity) = draft
        .run(run_id)
        .activities
        .get(&id)
        .filter(|activity| is_long(activity))
    {
        let queue = activity.task_queue.clone();
        mark(draft, run_id, id, &queue);
    }
}

/// Marks the long attempts of a run that began on Temporal, whose workers this cluster has never seen.
pub(crate) fn after_import(draft: &mut Draft<'_>, run_id: &str) {
    let run = draft.run(run_id);
    if !run.is_running() {
        return;
    }

    let imported: Vec<i64> = run
        .activities
        .iter()
        .filter(|(_, activity)| activity.imported_start.is_some() && activity.permit.is_none())
        .map(|(id, _)| *id)
        .collect();
    for id in imported {
        after_start(draft, run_id, id);
    }
}

/// Applies an operator's `change` to an activity, and marks its running attempt if the change makes the attempt long.
/// It is no longer known whether that attempt's worker sends worker heartbeats, so assume that it does not.
pub(super) fn around_change(draft: &mut Draft<'_>, run_id: &str, id: i64, change: impl FnOnce(&mut Draft<'_>)) {
    let short = draft
        .run(run_id)
        .activities
        .get(&id)
        .filter(|activity| is_started(activity) && !is_long(activity));
    // Read the queue first, because the change may move later attempts to another queue.
    let queue = short.map(|activity| activity.task_queue.clone());
    change(draft);
    if let Some(queue) = queue
        && draft.run(run_id).activities.get(&id).is_some_and(is_long)
    {
        mark(draft, run_id, id, &queue);
    }
}

fn mark(draft: &mut Draft<'_>, run_id: &str, id: i64, queue: &str) {
    let version = routing::target(
        draft,
        TaskKind::Activity,
        queue,
        &routing::key_version(draft.run(run_id)),
    )
    .version;
    let worker = draft
        .run(run_id)
        .activities
        .get(&id)
        .map_or("", |activity| &activity.identity);
    if !draft
        .ctx()
        .namespaces
        .wants_silent_attempt(&draft.id().namespace_id, queue, &version, worker)
    {
        return;
    }
    let run = draft.run_mut(run_id);
    let Some(activity) = run.activities.get_mut(&id) else {
        return;
    };
    // The permit also counts towards a concurrency limit that is set later, so it needs the fairness key.
    let priority = tasks::merge(run.head.priority.as_ref(), activity.priority.as_ref()).unwrap_or_default();
    let permit = Permit {
        task_queue: queue.into(),
        fairness_key: priority.fairness_key,
        ..Permit::default()
    };
    let worker = activity.identity.clone();
    let permit = activity.permit.get_or_insert_with(|| permit.into());
    permit.busy_version = Some(version);
    permit.busy_worker = worker;
}

/// Returns whether an attempt is running, and its start-to-close timeout exceeds [`PRESENCE_TIME`]. Its worker may then
/// stop counting as present before the attempt ends.
fn is_long(activity: &Activity) -> bool {
    let timeout = duration_nanos(activity.start_to_close_timeout.as_ref());
    is_started(activity) && Duration::from_nanos(timeout.unsigned_abs()) > PRESENCE_TIME
}
