//! Finds closed runs whose retention period has ended, so that the actor can purge them.
//!
//! # Contract
//! A sweep visits the namespaces that have runs in each slot. It reads their visibility indexes backwards, earliest
//! close time first, and stops at the first run that must be kept. It uses the namespace's current retention, not the
//! one in effect when the run closed. The close time of a run that skipped time is ahead of real time, so such runs
//! have a second index row, with the real time. The sweep reads those rows too.
//!
//! If outcomes have different retentions, the sweep reads the index of each status instead of the one of all runs, so
//! it never visits the runs that are kept for longer. Only the rows with real times have no status. There it has to
//! pass over such runs, and then pauses for longer between sweeps.
//!
//! A sweep proceeds in pages, and reads the next only when the purges of the last have ended. It continues after the
//! last run that it found, so runs that cannot be purged do not block the others. Pages are small and have pauses in
//! between, which leaves most of the shard to requests. But for every run that the shard closes during a sweep, the
//! sweep *owes* two purges, and it makes those without a pause. So it gains on any rate that the shard sustains.
//!
//! Runs that wait for archival are passed over, and do not fill a page. The sweep only saves work by this: the state
//! machine decides whether a run may be purged.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::config::DynamicConfig;
use bristlecone_machine::retention::OUTCOMES;
use bristlecone_machine::time::nanos;
use bristlecone_proto::entity::{EntityId, Input, PurgeRun, input};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::workflowservice::v1::DeleteWorkflowExecutionRequest;
use bristlecone_query::{Value, index_value};
use bristlecone_storage::planted;
use bristlecone_storage::runtime::UnixNanos;
use bristlecone_storage::state::keys::{Attribute, IndexValue, Key, Slot};
use bristlecone_storage::state::{Cursor, Direction, Error, KeyRange, Read, keys};
use bytes::Bytes;
use tokio::time::Instant;

use super::background::{Background, Event};
use super::mailbox::{Body, ReplyTo, Responder, ShardMessage};
use crate::loader;
use crate::metadata::{MetaView, NamespaceEntry};
use crate::visibility::audit;

/// Lower limit of the configured pause between complete sweeps.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
/// A sweep over many namespaces is slow, so the pause is at least this multiple of the time that it searched in vain.
const PAUSE_FACTOR: u32 = 100;
/// Maximum pause, in intervals. A single disk stall must not postpone the next sweep indefinitely.
const PAUSE_INTERVALS_MAX: u32 = 60;
/// The pause after a page is as long as the page took, within these bounds.
const PAGE_PAUSE_MIN: Duration = Duration::from_millis(20);
const PAGE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The weight of the runs in a page, unless more are owed. A run weighs 1, and 1 more for every `EVENTS_PER_WEIGHT`.
const PAGE_WEIGHT: usize = 256;
const EVENTS_PER_WEIGHT: usize = 16;
/// Maximum number of owed runs in one page.
const PAGE_RUNS_MAX: usize = 2_048;
/// Purges that are owed for each closed run.
const OWED_PER_CLOSE: usize = 2;
/// Maximum number of (slot, namespace) pairs, and of runs that must be kept, that one page visits.
const PAGE_VISITS_MAX: usize = 2_048;
/// A sweep leaves an index after this many runs that wait for archival. Runs are archived oldest first, so
/// the later ones most likely wait too.
const DUE_RUNS_MAX: usize = 16;
/// The tag of the table of visibility records.
const VISIBILITY_TABLE: u8 = 0x30;

/// A run whose retention period has ended.
#[derive(Debug, PartialEq, Eq)]
pub struct Expired {
    /// The run's entity.
    pub entity: EntityId,
    /// The run to purge.
    pub run_id: String,
}

/// Where a sweep continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    slot: Slot,
    namespace_id: String,
    /// The last index row that was read, or `None` to begin with the namespace's earliest run.
    key: Option<Bytes>,
}

/// One page of a sweep.
#[derive(Debug, Default)]
pub struct Swept {
    /// The runs to purge.
    pub expired: Vec<Expired>,
    /// Where to continue; `None` if the sweep has covered all slots.
    pub next: Option<Position>,
}

/// Schedules the pages of a shard's sweeps, one at a time.
#[derive(Debug)]
pub struct Sweeper {
    /// When the next page is due; `None` while one is in flight.
    next_at: Option<Instant>,
    /// Where the next page continues; `None` between sweeps.
    after: Option<Position>,
    /// When the last page began.
    began: Instant,
    /// The time that this sweep has spent reading pages that reached [`PAGE_VISITS_MAX`].
    searched: Duration,
    /// The number of runs that this sweep must find before it may pause again.
    owed: usize,
    dynamic: Arc<DynamicConfig>,
}

/// The settings of a namespace that a sweep needs.
#[derive(Debug, Clone, Copy)]
struct Policy {
    /// The retention of each outcome in nanoseconds; 0 means unlimited.
    retentions: [(Status, i64); OUTCOMES.len()],
    archives: bool,
}

/// An index of a namespace's runs in one slot, by close time.
struct Index {
    range: KeyRange,
    /// The shortest retention of its runs.
    retention: i64,
    /// Whether some of its runs have a longer one.
    is_mixed: bool,
}

/// A page that is being read. It is full when both `weight_left` and `owed_left` are 0.
struct Page<'a> {
    rows: &'a dyn Read,
    cursor: Box<dyn Cursor + 'a>,
    now: UnixNanos,
    weight_left: usize,
    owed_left: usize,
    visits: usize,
    expired: Vec<Expired>,
}

impl Expired {
    /// Returns the message that purges the run.
    pub fn into_purge(self, respond: Responder) -> ShardMessage {
        let Self { entity, run_id } = self;
        let kind = if planted!(PurgedBeforeArchived) {
            let workflow_execution = Some(WorkflowExecution { workflow_id: entity.encoded_id.clone(), run_id });
            input::Kind::Delete(DeleteWorkflowExecutionRequest { workflow_execution, ..Default::default() })
        } else {
            input::Kind::PurgeRun(PurgeRun { run_id })
        };
        let input = Box::new(Input { kind: Some(kind), origin: None });
        ShardMessage { entity, body: Body::Input { input, respond: ReplyTo::Caller(respond) }, deadline: None }
    }
}

impl Sweeper {
    /// Schedules the first sweep one interval from now, because a new leader has more urgent work.
    pub fn after_failover(dynamic: Arc<DynamicConfig>) -> Self {
        let began = Instant::now();
        let mut sweeper = Self { next_at: None, after: None, began, searched: Duration::ZERO, owed: 0, dynamic };
        sweeper.postpone();
        sweeper
    }

    /// Returns when the next page is due, or `None` while one is in flight.
    pub fn next_at(&self) -> Option<Instant> {
        self.next_at
    }

    /// Returns whether a page is due. If so, the caller must start or postpone it.
    pub fn take_due(&mut self, now: Instant) -> bool {
        self.next_at.take_if(|at| *at <= now).is_some()
    }

    /// Postpones a due page: by one interval, or only briefly in the middle of a sweep.
    pub fn postpone(&mut self) {
        self.next_at = Some(Instant::now() + if self.after.is_some() { PAGE_PAUSE_MAX } else { self.interval() });
    }

    /// Records that a step has closed `runs` runs.
    pub fn count_closed(&mut self, runs: usize) {
        if self.after.is_some() {
            self.owed = self.owed.saturating_add(OWED_PER_CLOSE * runs);
        }
    }

    /// Reads a page on a reader task. Its result must be passed to [`Sweeper::page_read`].
    pub fn start(&mut self, background: &Background, meta: Arc<MetaView>, slots: Range<Slot>, now: UnixNanos) {
        self.began = Instant::now();
        let (after, owed) = (self.after.clone(), self.owed);
        background.read_rows(move |store| {
            let begun = Instant::now();
            let policy_of = |id: &str| meta.namespace_by_id(id).map(|entry| Policy::of(entry));
            let found = Page::new(store, &slots, now, owed).and_then(|page| page.read(slots, &policy_of, after));
            Event::Expired(found, begun.elapsed())
        });
    }

    /// Returns the runs to purge. The caller must call [`Sweeper::page_purged`] once those purges have ended.
    pub fn page_read(&mut self, swept: Swept, took: Duration) -> Vec<Expired> {
        let is_full = !swept.expired.is_empty() && swept.next.as_ref().is_some_and(|next| next.key.is_some());
        if is_full {
            self.owed = self.owed.saturating_sub(swept.expired.len());
        } else {
            // Few runs have expired, so there is nothing to catch up with.
            self.owed = 0;
            // A sweep over few namespaces is one short page, which is slow only if the node has stalled.
            self.searched += if swept.next.is_some() { took } else { Duration::ZERO };
        }
        self.after = swept.next;
        swept.expired
    }

    /// Schedules the next page.
    pub fn page_purged(&mut self) {
        let pause = if self.after.is_none() {
            let interval = self.interval();
            (std::mem::take(&mut self.searched) * PAUSE_FACTOR).clamp(interval, interval * PAUSE_INTERVALS_MAX)
        } else if self.owed >= PAGE_WEIGHT {
            Duration::ZERO
        } else {
            self.began.elapsed().clamp(PAGE_PAUSE_MIN, PAGE_PAUSE_MAX)
        };
        self.next_at = Some(Instant::now() + pause);
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.dynamic.global().closed_runs.sweep_interval_ms.unsigned_abs()).max(INTERVAL_MIN)
    }
}

impl Policy {
    fn of(entry: &NamespaceEntry) -> Self {
        let archives = entry.for_machine.archives.any() && !planted!(PurgedBeforeArchived);
        let retention = |status| if entry.is_frozen() { 0 } else { entry.for_machine.retention_of(status) };
        let mut retentions = OUTCOMES.map(|(status, _)| (status, retention(status)));
        let periods = retentions.map(|(_, period)| period).into_iter();
        if planted!(ShortestRetentionForAll) || planted!(LongestRetentionForAll) {
            let period = if planted!(ShortestRetentionForAll) { periods.min() } else { periods.max() };
            retentions = retentions.map(|(status, _)| (status, period.unwrap_or(0)));
        }
        Self { retentions, archives }
    }

    /// Returns the indexes that have all expired runs. A sweep moves towards smaller keys, so the last comes first.
    fn indexes(&self, at: &Position) -> Vec<Index> {
        let limited = || self.retentions.into_iter().filter(|(_, retention)| *retention > 0);
        let Some(shortest) = limited().map(|(_, retention)| retention).min() else { return Vec::new() };
        let is_mixed = self.retentions.iter().any(|(_, retention)| *retention != shortest);
        let index = |attribute, value, retention, is_mixed| Index {
            range: keys::index_of(at.slot, &at.namespace_id, &attribute, &value),
            retention,
            is_mixed,
        };
        let mut indexes = vec![index(Attribute::RealCloseTime, IndexValue::Absent, shortest, is_mixed)];
        if is_mixed {
            indexes.extend(limited().map(|(status, retention)| {
                index(Attribute::ExecutionStatus, index_value(Value::Status(status)), retention, false)
            }));
        } else {
            indexes.push(index(Attribute::All, IndexValue::Absent, shortest, false));
        }
        indexes.sort_unstable_by(|a, b| b.range.start.cmp(&a.range.start));
        indexes
    }
}

impl<'a> Page<'a> {
    fn new(rows: &'a dyn Read, slots: &Range<Slot>, now: UnixNanos, owed: usize) -> Result<Self, Error> {
        let cursor = rows.cursor(&keys::slot_range(slots.start, slots.end))?;
        let owed_left = owed.min(PAGE_RUNS_MAX);
        Ok(Self { rows, cursor, now, weight_left: PAGE_WEIGHT, owed_left, visits: 0, expired: Vec::new() })
    }

    /// Finds expired runs from `after` on. `policy_of` takes a namespace id.
    fn read(
        mut self,
        slots: Range<Slot>,
        policy_of: &dyn Fn(&str) -> Option<Policy>,
        mut after: Option<Position>,
    ) -> Result<Swept, Error> {
        for slot in after.as_ref().map_or(slots.start, |after| after.slot)..slots.end {
            let mut next = if after.is_some() { after.take() } else { self.next_namespace(slot, None)? };
            while let Some(mut at) = next {
                self.visits += 1;
                at.key = match policy_of(&at.namespace_id) {
                    Some(policy) if self.visits <= PAGE_VISITS_MAX => self.read_namespace(&at, policy)?,
                    _ => None,
                };
                if at.key.is_some() || self.visits > PAGE_VISITS_MAX {
                    return Ok(Swept { expired: self.expired, next: Some(at) });
                }
                next = self.next_namespace(slot, Some(&at.namespace_id))?;
                next = next.filter(|_| !planted!(SweepSkipsNamespaces));
            }
        }
        Ok(Swept { expired: self.expired, next: None })
    }

    /// Returns the start of the first namespace after `previous` that has runs in the slot.
    fn next_namespace(&mut self, slot: Slot, previous: Option<&str>) -> Result<Option<Position>, Error> {
        let mut range = keys::table(slot, VISIBILITY_TABLE);
        if let Some(previous) = previous {
            range.start = keys::visibility(slot, previous).end;
        }
        let mut found = None;
        self.cursor.scan(&range, Direction::Forward, &mut |key, _| {
            let Ok((_, Key::Visibility { namespace, .. })) = Key::parse(key) else { return ControlFlow::Continue(()) };
            found = Some(Position { slot, namespace_id: namespace.to_string(), key: None });
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// Adds the expired runs of one namespace in one slot. If they fill the page, returns the last index key.
    fn read_namespace(&mut self, at: &Position, policy: Policy) -> Result<Option<Bytes>, Error> {
        for Index { mut range, retention, is_mixed } in policy.indexes(at) {
            match &at.key {
                Some(key) if *key <= range.start => continue,
                Some(key) if range.contains(key) => range.end = key.clone(),
                _ => {}
            }
            let (oldest_kept, mut due_runs) = (self.now.saturating_sub(retention), 0);
            let kept_max = if is_mixed { PAGE_VISITS_MAX } else { 0 };
            let limit = self.weight_left.max(self.owed_left) + DUE_RUNS_MAX + kept_max;
            for (key, run_id) in closed_before(&mut *self.cursor, &range, oldest_kept, limit)? {
                if is_mixed && !self.is_expired(at, &run_id, policy)? {
                    self.visits += 1;
                } else if policy.archives
                    && loader::head(self.rows, at.slot, &run_id)?.is_some_and(|it| it.archive_due != 0)
                {
                    due_runs += 1;
                } else {
                    self.add(at, run_id)?;
                }
                if (self.weight_left == 0 && self.owed_left == 0) || self.visits > PAGE_VISITS_MAX {
                    return Ok(Some(key));
                }
                if due_runs == DUE_RUNS_MAX {
                    break;
                }
            }
        }
        Ok(None)
    }

    /// Returns whether a run has outlived the retention of its outcome, in real time.
    fn is_expired(&self, at: &Position, run_id: &str, policy: Policy) -> Result<bool, Error> {
        let Some(run) = audit::record(self.rows, at.slot, &at.namespace_id, run_id)? else { return Ok(false) };
        let Some(closed) = run.close_time.as_ref().map(nanos) else { return Ok(false) };
        let age = self.now.saturating_sub(closed.saturating_sub(run.close_time_offset));
        Ok(policy.retentions.iter().any(|(status, retention)| *status == run.status() && (1..age).contains(retention)))
    }

    fn add(&mut self, at: &Position, run_id: String) -> Result<(), Error> {
        let (workflow_id, events) = match audit::record(self.rows, at.slot, &at.namespace_id, &run_id)? {
            Some(record) => (Some(record.workflow_id), usize::try_from(record.history_length).unwrap_or(0)),
            None => (loader::indexed_workflow_id(self.rows, at.slot, &at.namespace_id, &run_id)?, 0),
        };
        self.weight_left = self.weight_left.saturating_sub(1 + events / EVENTS_PER_WEIGHT);
        self.owed_left = self.owed_left.saturating_sub(1);
        if let Some(encoded_id) = workflow_id {
            let entity = EntityId { namespace_id: at.namespace_id.clone(), encoded_id, namespace: String::new() };
            self.expired.push(Expired { entity, run_id });
        }
        Ok(())
    }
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
    use bristlecone_machine::time::timestamp;
    use bristlecone_proto::record::{Head, Visibility};
    use bristlecone_storage::state::keys::RunRow;
    use bristlecone_storage::state::{BatchBuilder, ModelOptions, ModelStore, StateStore};
    use bristlecone_storage::vfs::ModelVfs;

    use super::*;
    use crate::put_row::PutRow;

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

    fn uniform(retention: i64, archives: bool) -> Policy {
        Policy { retentions: OUTCOMES.map(|(status, _)| (status, retention)), archives }
    }

    /// Reads one page of the slots 6 to 8, in which every namespace has `policy`.
    fn sweep(store: &ModelStore, policy: Policy, now: UnixNanos, after: Option<Position>, owed: usize) -> Swept {
        Page::new(store, &(6..9), now, owed).unwrap().read(6..9, &|_| Some(policy), after).unwrap()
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
            let expired = sweep(&store, uniform(retention, false), now, None, 0).expired;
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
        let found = |now| sweep(&store, uniform(300, false), now, None, 0).expired.len();
        assert_eq!([found(400), found(401)], [0, 1]);
    }

    #[test]
    fn runs_that_are_kept_for_longer_cost_nothing_unless_they_skipped_time() {
        const KEPT: usize = PAGE_VISITS_MAX + 100;
        const EXPIRED: usize = PAGE_WEIGHT + 10;
        let retentions = OUTCOMES.map(|(status, _)| (status, if status == Status::Failed { 1_000_000 } else { 1 }));
        for (offset, pages_expected) in [(0, 2), (5_000_000, 3)] {
            let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
            let mut batch = BatchBuilder::default();
            for number in 0..KEPT + EXPIRED {
                let (run_id, record) = run(number, Some(number as i64 + offset));
                let status =
                    if number < KEPT { Status::Failed } else { [Status::Completed, Status::TimedOut][number % 2] };
                let record = Visibility { status: status.into(), close_time_offset: offset, ..record };
                crate::visibility::index::write(7, NAMESPACE, &run_id, None, Some(&record), &mut batch);
            }
            store.write(&[batch.finish().expect("a batch")]).expect("write succeeds");
            let (mut found, mut after, mut pages) = (Vec::new(), None, 0);
            while pages == 0 || after.is_some() {
                let swept = sweep(&store, Policy { retentions, archives: false }, 10_000, after, 0);
                found.extend(swept.expired.into_iter().map(|expired| expired.run_id));
                (after, pages) = (swept.next, pages + 1);
            }
            found.sort();
            assert_eq!(found, Vec::from_iter((KEPT..KEPT + EXPIRED).map(|number| run(number, None).0)));
            assert_eq!(pages, pages_expected);
        }
    }

    #[test]
    fn runs_that_are_never_purged_do_not_hide_the_others() {
        const RUNS: usize = 2 * PAGE_WEIGHT + 100;
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        let mut batch = BatchBuilder::default();
        for number in 0..RUNS {
            let (run_id, record) = run(number, Some(100));
            let slot = if number < PAGE_WEIGHT + 50 { 6 } else { 8 };
            crate::visibility::index::write(slot, NAMESPACE, &run_id, None, Some(&record), &mut batch);
        }
        store.write(&[batch.finish().expect("a batch")]).expect("write succeeds");
        let (mut found, mut after) = (std::collections::BTreeSet::new(), None);
        for _ in 0..3 {
            let swept = sweep(&store, uniform(1, false), 10_000, after, 0);
            found.extend(swept.expired.into_iter().map(|expired| expired.run_id));
            after = swept.next;
        }
        assert_eq!((found.len(), after), (RUNS, None));
    }

    #[test]
    fn runs_that_wait_for_archival_do_not_use_up_the_sweep() {
        const DUE: usize = 2 * PAGE_WEIGHT;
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
        let swept = sweep(&store, uniform(1, true), 10_000, None, 0);
        assert_eq!((swept.expired.len(), swept.next), (3, None));
    }

    /// Returns a store with `runs` runs in slot 7, spread over `namespaces`. Run `n` closed at time `n`.
    fn store_with(runs: usize, namespaces: usize) -> ModelStore {
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        let mut batch = BatchBuilder::default();
        for number in 0..runs {
            let ((run_id, record), namespace) = (run(number, Some(number as i64)), (number % namespaces).to_string());
            crate::visibility::index::write(7, &namespace, &run_id, None, Some(&record), &mut batch);
        }
        store.write(&[batch.finish().expect("a batch")]).expect("write succeeds");
        store
    }

    #[test]
    fn a_page_visits_a_limited_number_of_namespaces_and_the_next_continues() {
        let (store, policy) = (store_with(PAGE_VISITS_MAX + 10, PAGE_VISITS_MAX + 10), uniform(1, false));
        let first = sweep(&store, policy, 0, None, 0);
        assert!(first.expired.is_empty() && first.next.is_some());
        let second = sweep(&store, policy, 10_000, first.next, 0);
        assert_eq!((second.expired.len(), second.next), (10, None));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_sweep_over_many_namespaces_lengthens_the_pause() {
        let mut sweeper = Sweeper::after_failover(Arc::new(DynamicConfig::fixed(Default::default())));
        let (interval, took) = (sweeper.interval(), Duration::from_secs(2));
        let mut pause_after = |next| {
            sweeper.page_read(Swept { expired: Vec::new(), next }, took);
            sweeper.page_purged();
            sweeper.next_at().unwrap() - Instant::now()
        };
        assert_eq!(pause_after(None), interval);
        assert_eq!(pause_after(Some(Position { slot: 7, namespace_id: NAMESPACE.into(), key: None })), PAGE_PAUSE_MIN);
        assert_eq!(pause_after(None), took * PAUSE_FACTOR);
    }

    #[tokio::test(start_paused = true)]
    async fn a_sweep_pauses_on_a_quiet_shard_and_outpaces_a_busy_one() {
        let (store, policy) = (store_with(4_000, 3), uniform(1, false));
        let mut sweeper = Sweeper::after_failover(Arc::new(DynamicConfig::fixed(Default::default())));
        let mut page = |closed| {
            let swept = sweep(&store, policy, 10_000, sweeper.after.clone(), sweeper.owed);
            let found = sweeper.page_read(swept, Duration::ZERO).len();
            sweeper.count_closed(closed);
            sweeper.page_purged();
            (found, sweeper.take_due(Instant::now()))
        };
        assert_eq!(page(0), (PAGE_WEIGHT, false));
        assert_eq!(page(1_500), (PAGE_WEIGHT, true));
        assert_eq!(page(0), (PAGE_RUNS_MAX, true));
        assert_eq!(page(0), (3_000 - PAGE_RUNS_MAX, false));
    }
}
