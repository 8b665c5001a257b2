//! Finds closed runs whose retention period has ended, so that the actor can purge them.
//!
//! # Contract
//! A sweep reads each namespace's visibility index backwards, earliest close time first, and stops at the first run
//! that must be kept. It uses the namespace's current retention, not the one in effect when the run closed. A sweep
//! that reaches its limit continues after the last run it found, so runs that cannot be purged do not block the others.
//!
//! The close time of a run that skipped time is ahead of real time, so such runs have a second index row, with the
//! real time. The sweep reads those rows too.
//!
//! Runs that wait for archival are passed over, and do not count towards that limit. The sweep only saves work by this:
//! the state machine decides whether a run may be purged.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::entity::{EntityId, PurgeRun, input};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::DeleteWorkflowExecutionRequest;
use bristlecone_storage::planted::{self, Bug};
use bristlecone_storage::runtime::UnixNanos;
use bristlecone_storage::state::keys::{Attribute, IndexValue, Key, Slot};
use bristlecone_storage::state::{Cursor, Direction, Error, KeyRange, Read, keys};
use bytes::Bytes;
use tokio::time::Instant;

use super::background::{Background, Event};
use super::mailbox::ShardMessage;
use crate::config::DynamicConfig;
use crate::loader;
use crate::metadata::{MetaView, NamespaceEntry};

/// Lower limit of the configured pause between complete sweeps.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
/// A sweep over many namespaces is slow, so the pause is at least this multiple of its duration.
const PAUSE_FACTOR: u32 = 100;
/// Maximum pause, in intervals. A single disk stall must not postpone the next sweep indefinitely.
const PAUSE_INTERVALS_MAX: u32 = 60;
/// Pause before continuing a sweep that reached [`RUNS_MAX`].
const CONTINUE_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of runs that one sweep returns.
const RUNS_MAX: usize = 1_000;
/// A sweep leaves a namespace's slot after this many runs that wait for archival. Runs are archived oldest first, so
/// the later ones most likely wait too.
const DUE_RUNS_MAX: usize = 16;

/// A run whose retention period has ended.
#[derive(Debug, PartialEq, Eq)]
pub struct Expired {
    /// The run's entity.
    pub entity: EntityId,
    /// The run to purge.
    pub run_id: String,
}

/// The last index row read by a sweep that reached its limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    slot: Slot,
    namespace_id: String,
    key: Bytes,
}

/// The result of a sweep.
#[derive(Debug, Default)]
pub struct Swept {
    /// The runs to purge.
    pub expired: Vec<Expired>,
    /// Where to continue; `None` if the sweep covered all slots.
    pub next: Option<Position>,
}

/// Schedules a shard's sweeps, one at a time.
#[derive(Debug)]
pub struct Sweeper {
    /// When the next sweep is due; `None` while one is in flight.
    next_at: Option<Instant>,
    /// Where the next sweep continues.
    after: Option<Position>,
    dynamic: Arc<DynamicConfig>,
}

/// The settings of a namespace that a sweep needs.
#[derive(Debug, Clone, Copy)]
struct Policy {
    /// In nanoseconds; 0 means unlimited.
    retention: i64,
    archives: bool,
}

impl Expired {
    /// Returns the message that purges the run.
    pub fn into_purge(self) -> ShardMessage {
        let Self { entity, run_id } = self;
        if planted::has(Bug::PurgedBeforeArchived) {
            let workflow_execution = Some(WorkflowExecution { workflow_id: entity.encoded_id.clone(), run_id });
            let delete = DeleteWorkflowExecutionRequest { workflow_execution, ..Default::default() };
            return ShardMessage::one_way(entity, input::Kind::Delete(delete));
        }
        ShardMessage::one_way(entity, input::Kind::PurgeRun(PurgeRun { run_id }))
    }
}

impl Sweeper {
    /// Schedules the first sweep one interval from now, because a new leader has more urgent work.
    pub fn after_failover(dynamic: Arc<DynamicConfig>) -> Self {
        let mut sweeper = Self { next_at: None, after: None, dynamic };
        sweeper.postpone();
        sweeper
    }

    /// Returns when the next sweep is due, or `None` while one is in flight.
    pub fn next_at(&self) -> Option<Instant> {
        self.next_at
    }

    /// Returns whether a sweep is due. If so, the caller must start or postpone it.
    pub fn take_due(&mut self, now: Instant) -> bool {
        self.next_at.take_if(|at| *at <= now).is_some()
    }

    /// Postpones a due sweep by one interval.
    pub fn postpone(&mut self) {
        self.next_at = Some(Instant::now() + self.interval());
    }

    /// Starts a sweep on a reader task. Its result must be passed to [`Sweeper::finished`].
    pub fn start(&self, background: &Background, meta: &MetaView, slots: Range<Slot>, now: UnixNanos) {
        let slots: Vec<Slot> = slots.collect();
        let policies = meta.namespaces().map(|entry| (entry.record.id.clone(), Policy::of(entry))).collect();
        let after = self.after.clone();
        background.read_rows(move |store| {
            let begun = Instant::now();
            let found = sweep(store, &slots, &policies, now, after.as_ref());
            Event::Expired(found, begun.elapsed())
        });
    }

    /// Schedules the next sweep, and returns the runs to purge.
    pub fn finished(&mut self, swept: Swept, took: Duration) -> Vec<Expired> {
        let interval = self.interval();
        let full_pause = (took * PAUSE_FACTOR).clamp(interval, interval * PAUSE_INTERVALS_MAX);
        let pause = if swept.next.is_none() { full_pause } else { CONTINUE_DELAY };
        self.after = swept.next;
        self.next_at = Some(Instant::now() + pause);
        swept.expired
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.dynamic.global().closed_runs.sweep_interval_ms.unsigned_abs()).max(INTERVAL_MIN)
    }
}

impl Policy {
    fn of(entry: &NamespaceEntry) -> Self {
        let archives = entry.for_machine.archives.any() && !planted::has(Bug::PurgedBeforeArchived);
        Self { retention: entry.for_machine.retention, archives }
    }
}

/// Finds up to [`RUNS_MAX`] expired runs, starting after `after`. `policies` is keyed by namespace id.
///
/// # Errors
/// Fails if the store cannot be read.
fn sweep(
    rows: &(impl Read + ?Sized),
    slots: &[Slot],
    policies: &BTreeMap<String, Policy>,
    now: UnixNanos,
    after: Option<&Position>,
) -> Result<Swept, Error> {
    let mut swept = Swept::default();
    let (Some(first), Some(last)) = (slots.first(), slots.last()) else { return Ok(swept) };
    let mut cursor = rows.cursor(&keys::slot_range(*first, last + 1))?;
    let mut remaining = RUNS_MAX;
    for &slot in slots {
        for (namespace_id, policy) in policies.iter().filter(|(_, policy)| policy.retention > 0) {
            if after.is_some_and(|after| (slot, namespace_id) < (after.slot, &after.namespace_id)) {
                continue;
            }
            let oldest_kept = now.saturating_sub(policy.retention);
            let mut closed = Vec::new();
            // The sweep moves towards smaller keys, so the index with the larger keys comes first.
            for attribute in [Attribute::RealCloseTime, Attribute::All] {
                let mut range = keys::index_of(slot, namespace_id, &attribute, &IndexValue::Absent);
                match after.filter(|after| (slot, namespace_id) == (after.slot, &after.namespace_id)) {
                    Some(after) if after.key <= range.start => continue,
                    Some(after) if range.contains(&after.key) => range.end = after.key.clone(),
                    _ => {}
                }
                closed.extend(closed_before(&mut *cursor, &range, oldest_kept, remaining + DUE_RUNS_MAX)?);
            }
            let mut due_runs = 0;
            for (key, run_id) in closed {
                if policy.archives && loader::head(rows, slot, &run_id)?.is_some_and(|head| head.archive_due != 0) {
                    due_runs += 1;
                    if due_runs == DUE_RUNS_MAX {
                        break;
                    }
                    continue;
                }
                if let Some(encoded_id) = loader::indexed_workflow_id(rows, slot, namespace_id, &run_id)? {
                    let entity = EntityId { namespace_id: namespace_id.clone(), encoded_id, namespace: String::new() };
                    swept.expired.push(Expired { entity, run_id });
                }
                remaining -= 1;
                if remaining == 0 {
                    swept.next = Some(Position { slot, namespace_id: namespace_id.clone(), key });
                    return Ok(swept);
                }
            }
        }
    }
    Ok(swept)
}

/// Returns the index keys and ids of up to `limit` runs in `range` that closed before `time`, earliest first.
fn closed_before(
    cursor: &mut dyn Cursor,
    range: &KeyRange,
    time: UnixNanos,
    limit: usize,
) -> Result<Vec<(Bytes, String)>, Error> {
    let mut runs = Vec::new();
    cursor.scan(range, Direction::Reverse, &mut |key, _| match Key::parse(key) {
        Ok((_, Key::Index { close, run, .. })) if close != keys::OPEN && close.0 < time && runs.len() < limit => {
            runs.push((Bytes::copy_from_slice(key), run.to_string()));
            ControlFlow::Continue(())
        }
        _ => ControlFlow::Break(()),
    })?;
    Ok(runs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bristlecone_machine::time::timestamp;
    use bristlecone_proto::record::{Head, Visibility};
    use bristlecone_storage::state::keys::RunRow;
    use bristlecone_storage::state::{BatchBuilder, ModelOptions, ModelStore, StateStore};
    use bristlecone_storage::vfs::ModelVfs;

    const NAMESPACE: &str = "2b1f0d7a-3f0c-4f4e-9c2b-0a4f8d1c5e6f";

    fn run(number: usize, closed: Option<i64>) -> (String, Visibility) {
        let run_id = format!("00000000-0000-4000-8000-{number:012}");
        let record = Visibility {
            workflow_id: format!("w{number}"),
            run_id: run_id.clone(),
            workflow_type: "t".into(),
            start_time: Some(timestamp(1)),
            close_time: closed.map(timestamp),
            ..Visibility::default()
        };
        (run_id, record)
    }

    #[test]
    fn only_runs_that_closed_long_enough_ago_are_found() {
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        let mut batch = BatchBuilder::default();
        for (run_id, record) in [run(1, Some(100)), run(2, Some(500)), run(3, None), run(4, Some(50))] {
            crate::visibility::index::write(7, NAMESPACE, &run_id, None, Some(&record), &mut batch);
        }
        store.write(&[batch.finish().expect("a batch")]).expect("write succeeds");
        let found = |retention, now| {
            let policies = BTreeMap::from([(NAMESPACE.to_string(), Policy { retention, archives: false })]);
            let expired = sweep(&store, &[6, 7, 8], &policies, now, None).expect("rows").expired;
            expired.into_iter().map(|expired| expired.entity.encoded_id).collect::<Vec<_>>()
        };
        assert_eq!(found(300, 401), ["w4", "w1"]);
        assert_eq!(found(300, 400), ["w4"]);
        assert_eq!(found(300, 10_000), ["w4", "w1", "w2"]);
        assert!(found(0, 10_000).is_empty());
    }

    #[test]
    fn a_run_that_skipped_time_expires_by_its_real_close_time() {
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        let mut batch = BatchBuilder::default();
        let (run_id, record) = run(1, Some(9_100));
        let record = Visibility { close_time_offset: 9_000, ..record };
        crate::visibility::index::write(7, NAMESPACE, &run_id, None, Some(&record), &mut batch);
        store.write(&[batch.finish().expect("a batch")]).expect("write succeeds");
        let policies = BTreeMap::from([(NAMESPACE.to_string(), Policy { retention: 300, archives: false })]);
        let found = |now| sweep(&store, &[7], &policies, now, None).expect("rows").expired.len();
        assert_eq!([found(400), found(401)], [0, 1]);
    }

    #[test]
    fn runs_that_are_never_purged_do_not_hide_the_others() {
        const RUNS: usize = 2 * RUNS_MAX + 500;
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        let mut batch = BatchBuilder::default();
        for number in 0..RUNS {
            let (run_id, record) = run(number, Some(100));
            let slot = if number < RUNS_MAX + 200 { 6 } else { 8 };
            crate::visibility::index::write(slot, NAMESPACE, &run_id, None, Some(&record), &mut batch);
        }
        store.write(&[batch.finish().expect("a batch")]).expect("write succeeds");
        let policies = BTreeMap::from([(NAMESPACE.to_string(), Policy { retention: 1, archives: false })]);
        let (mut found, mut after) = (std::collections::BTreeSet::new(), None);
        for _ in 0..3 {
            let swept = sweep(&store, &[6, 7, 8], &policies, 10_000, after.as_ref()).expect("rows");
            found.extend(swept.expired.into_iter().map(|expired| expired.run_id));
            after = swept.next;
        }
        assert_eq!((found.len(), after), (RUNS, None));
    }

    #[test]
    fn runs_that_wait_for_archival_do_not_use_up_the_sweep() {
        const DUE: usize = 2 * RUNS_MAX;
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        let mut batch = BatchBuilder::default();
        for number in 0..DUE + 3 {
            let (run_id, record) = run(number, Some(100 + number as i64));
            // Slot 7 has one due run, followed by three archived ones.
            let slot = if number < DUE - 1 { 6 } else { 7 };
            let head = Head { archive_due: i64::from(number < DUE), ..Head::default() };
            batch.put_row(slot, &Key::run(&run_id, RunRow::Head), &head);
            crate::visibility::index::write(slot, NAMESPACE, &run_id, None, Some(&record), &mut batch);
        }
        store.write(&[batch.finish().expect("a batch")]).expect("write succeeds");
        let policies = BTreeMap::from([(NAMESPACE.to_string(), Policy { retention: 1, archives: true })]);
        let swept = sweep(&store, &[6, 7], &policies, 10_000, None).expect("rows");
        assert_eq!((swept.expired.len(), swept.next), (3, None));
    }
}
