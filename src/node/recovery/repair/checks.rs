//! The background checks that find damage while other replicas are still intact: the scrubber, which verifies this
//! node's checksums, and the comparison of replicas.
//!
//! Startup calls [`spawn_checks`]. Rows are *disputed* if a comparison found that the replicas differ, but could not
//! tell which replica is wrong.
//!
//! # Contract
//! Each check covers all rows once per interval. A group's leader compares one slot at a time, and the wall clock
//! determines which slot is due. So no progress needs to be stored, and a pass continues across restarts and changes of
//! leader.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::time::Duration;

use bristlecone_config::DynamicConfig;
use bristlecone_proto::admin::CheckReplicasResponse;
use bristlecone_raft::Group;
use bristlecone_runtime::{Clock, Tasks, tick};
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{self, KeyRange, StateStore};
use tokio::time::{Instant, sleep};

use super::publish_history;
use super::scrub_throttle::ScrubThrottle;
use crate::Env;
use crate::reconciler::ReconcilerContext;

/// How often the loops look for due work and for a changed interval.
const TICK: Duration = Duration::from_secs(1);
/// The rate at which a leader has rows compared, at most.
const BYTES_PER_SECOND: f64 = (16 << 20) as f64;
/// How often disputed rows are compared again, unless the interval is shorter.
const DISPUTE_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the checks, which run until the node stops.
pub(crate) fn spawn_checks(ctx: &Arc<ReconcilerContext>, env: &Env) {
    env.tasks.spawn_service("scrubber", scrub(Arc::clone(ctx)));
    env.tasks.spawn_service(
        "replica comparison",
        compare_periodically(Arc::clone(ctx), Arc::clone(&env.clock)),
    );
    env.tasks
        .spawn_service("repair monitor", monitor(Arc::clone(ctx), env.clone()));
}

async fn scrub(ctx: Arc<ReconcilerContext>) {
    let shards = &ctx.shard_context;
    let groups = ctx.groups.clone();
    let applied = move || groups.list().iter().map(Group::applied).sum::<u64>();
    let report = |error| shards.read_failures.report(&error);
    scrub_periodically(&shards.store, &shards.tasks, &shards.dynamic, Arc::new(applied), report).await;
}

/// Verifies the checksums of all rows: immediately, and then once per interval. The scrub slows down while `progress`
/// changes.
pub(crate) async fn scrub_periodically(
    store: &Arc<dyn StateStore>,
    tasks: &Tasks,
    dynamic: &DynamicConfig,
    progress: Arc<dyn Fn() -> u64 + Send + Sync>,
    report: impl Fn(state::Error),
) -> Infallible {
    loop {
        let store = Arc::clone(store);
        let progress = Arc::clone(&progress);
        // End the scrub when this task is aborted, so that a repair or a shutdown need not wait for it.
        let (_running, task) = mpsc::channel::<()>();
        let verify = move || {
            let throttle = ScrubThrottle::new(progress());
            store.verify_while(&|| match throttle.pause(&*progress) {
                Some(pause) => task.recv_timeout(pause) != Err(RecvTimeoutError::Disconnected),
                None => task.try_recv() != Err(TryRecvError::Disconnected),
            })
        };
        if let Err(error) = tasks.blocking(verify).await {
            report(error);
        }
        let finished = Instant::now();
        while interval(dynamic).is_none_or(|interval| finished.elapsed() < interval) {
            tick(TICK).await;
        }
    }
}

async fn compare_periodically(ctx: Arc<ReconcilerContext>, clock: Arc<dyn Clock>) {
    let mut now = clock.wall();
    loop {
        tick(TICK).await;
        let since = std::mem::replace(&mut now, clock.wall());
        let Some(interval) = interval(&ctx.shard_context.dynamic) else {
            continue;
        };
        for group in ctx
            .groups
            .list()
            .into_iter()
            .filter(|group| group.leadership().borrow().is_local)
        {
            for slots in due_slots(slots_of(&group), since..now, interval) {
                compare(&ctx, group.id(), keys::slot_range(slots.start, slots.end)).await;
            }
        }
    }
}

/// Publishes the state of repairs, and compares disputed rows again until their replicas agree.
async fn monitor(ctx: Arc<ReconcilerContext>, env: Env) {
    let repair = &ctx.health.repair;
    let mut compared = Instant::now();
    loop {
        if let Some(repairable) = &env.repairable {
            publish_history(&repairable.record, &env, &ctx.health);
        }
        ctx.control.reassign_disputes();
        tick(TICK).await;
        if compared.elapsed()
            < interval(&ctx.shard_context.dynamic).map_or(DISPUTE_INTERVAL, |interval| interval.min(DISPUTE_INTERVAL))
        {
            continue;
        }
        for (group_id, range) in repair.disputes() {
            let report = compare(&ctx, group_id, range.clone()).await;
            // The comparison has left out the rows that an earlier split moved to another shard, so give their dispute
            // to that shard before settling this one.
            ctx.control.reassign_disputes();
            if report.is_some_and(|report| !report.is_disputed && report.skipped.is_empty()) {
                tracing::info!(group = group_id, "the replicas no longer differ");
                repair.settle_dispute(group_id, &range);
            }
        }
        compared = Instant::now();
    }
}

/// Compares `range` at a limited rate. Returns `None` if the comparison did not finish.
async fn compare(ctx: &ReconcilerContext, group_id: u64, range: KeyRange) -> Option<CheckReplicasResponse> {
    // This fails only for a group that no longer exists.
    let mut comparison = ctx.control.compare_replicas(group_id, range).ok()?;
    while !comparison.is_done() && comparison.replicas() > 1 {
        if ctx.health.is_stopping() {
            return None;
        }
        match comparison.step().await {
            Ok(bytes) => sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await,
            Err(rejection) => {
                metrics::counter!("replica_check_skipped").increment(1);
                tracing::info!(
                    group = group_id,
                    reason = rejection.message,
                    "failed to compare replicas"
                );
                return None;
            }
        }
    }
    Some(comparison.into_report())
}

/// Returns the configured interval, or `None` if the periodic checks are off.
fn interval(dynamic: &DynamicConfig) -> Option<Duration> {
    let ms = dynamic.global().repair.check_interval_ms;
    (ms > 0).then(|| Duration::from_millis(ms.unsigned_abs()))
}

fn slots_of(group: &Group) -> Range<Slot> {
    let slot = |number: u32| Slot::try_from(number).unwrap_or(Slot::MAX);
    group
        .extent()
        .map_or(0..0, |extent| slot(extent.first_slot)..slot(extent.end_slot))
}

/// Returns the slots that became due during `time`, in Unix nanoseconds, as at most two ranges.
fn due_slots(slots: Range<Slot>, time: Range<i64>, interval: Duration) -> Vec<Range<Slot>> {
    let count = i128::from(slots.end.saturating_sub(slots.start));
    let passed = |at: i64| i128::from(at) * count / interval.as_nanos().max(1).cast_signed();
    let due = (passed(time.end) - passed(time.start)).min(count);
    if due <= 0 {
        return Vec::new();
    }
    let first = passed(time.start).rem_euclid(count);
    let slot = |offset: i128| slots.start + Slot::try_from(offset.clamp(0, count)).unwrap_or(0);
    let ranges = [slot(first)..slot(first + due), slots.start..slot(first + due - count)];
    ranges.into_iter().filter(|range| !range.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn each_slot_is_due_once_per_interval() {
        for (slots, tick) in [(341..682, 1), (341..682, 20), (0..1024, 60), (0xFFFD..0xFFFE, 1)] {
            let ticks = (1_700_000_007..1_700_000_067)
                .step_by(tick)
                .map(|at: i64| at * SECOND..(at + tick as i64) * SECOND);
            let due = ticks.flat_map(|time| due_slots(slots.clone(), time, Duration::from_secs(60)));
            let mut due: Vec<Slot> = due.flatten().collect();
            due.sort_unstable();
            assert_eq!(due, slots.collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_clock_jump_causes_at_most_one_pass() {
        let due = |from: i64, to: i64| due_slots(0..10, from * SECOND..to * SECOND, Duration::from_secs(10));
        assert_eq!(due(3, 1_000_000), [3..10, 0..3]);
        assert!(due(1_000, 3).is_empty());
    }
}
