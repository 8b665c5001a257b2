//! Finds closed runs whose retention period has ended, so that the actor can purge them.
//!
//! # Contract
//! A *sweep* is one periodic pass over the shard. It visits the namespaces that have runs in each slot. It reads their
//! visibility indexes backwards, earliest close time first, and stops at the first run that must be kept. It uses the
//! namespace's current retention, not the one in effect when the run closed. The close time of a run that skipped time
//! is ahead of real time, so such runs have a second index row, with the real time. The sweep reads those rows too.
//!
//! When a retention is shortened, the former one still applies during a grace period (`metadata/grace.rs`).
//!
//! If a namespace has different retentions for different *outcomes* (the statuses with which runs close), the sweep
//! reads the index of each status instead of the index of all runs, so it never visits the runs that are kept for
//! longer. The index of real close times is not divided by status, so there the sweep has to skip over such runs, and
//! then pauses for longer between sweeps.
//!
//! A sweep proceeds in pages, and reads the next page only when the purges of the previous page have ended. It
//! continues after the last run that it found, so runs that cannot be purged do not block the others. Pages are small
//! and have pauses in between, which leaves most of the shard to requests. But for every run that the shard closes
//! during a sweep, the sweep *owes* two purges, and it makes those without a pause. The sweep therefore purges runs
//! faster than the shard closes them.
//!
//! Namespaces take turns. A namespace that keeps a sweep busy for too long is *parked*: the sweep ends without it, and
//! the next sweep begins immediately and resumes the namespace where it stopped. A sweep starts each index at its
//! *floor*, the earliest close time that it can still contain, and so skips the tombstones that earlier sweeps left
//! (`retention/floors.rs`).
//!
//! Runs that wait for archival are passed over, and do not fill a page. This is only an optimization: the state machine
//! decides whether a run may be purged.

mod floors;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_config::DynamicConfig;
use bristlecone_machine::retention::OUTCOMES;
use bristlecone_proto::entity::{EntityId, Input, PurgeRun, input};
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::workflowservice::v1::DeleteWorkflowExecutionRequest;
use bristlecone_proto::time::{RealTime, nanos};
use bristlecone_query::{Value, index_value};
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{Attribute, IndexValue, Key, Slot};
use bristlecone_storage::state::{Cursor, Direction, Error, KeyRange, Read, keys};
use bytes::Bytes;
use tokio::time::Instant;

use self::floors::{FloorTracker, Floors};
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
/// The turn of a namespace is as long as the pause between sweeps, and at least this long.
const TURN_MIN: Duration = Duration::from_secs(10);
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
/// The tag of the table of run counters, in which a sweep finds the namespaces of a slot. Unlike visibility records,
/// counters leave no tombstones when runs are purged.
const RUN_COUNT_TABLE: u8 = 0x32;

/// A run whose retention period has ended.
#[derive(Debug, PartialEq, Eq)]
pub struct Expired {
    /// The run's entity.
    pub entity: EntityId,
    /// The run to purge.
    pub run_id: String,
}

/// The closed runs whose visibility records a batch writes.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClosedRuns {
    count: usize,
    /// The earliest of their real close times. It can be long ago, because an imported run keeps its close time.
    earliest: Option<UnixNanos>,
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
    /// The earliest close times in the indexes that the page has read.
    floors: Floors,
}

/// The rows that the pages of a sweep skip.
#[derive(Debug, Clone, Default)]
struct Skipped {
    floors: Arc<Floors>,
    /// Where the previous sweep parked namespaces, and where the current sweep did, by namespace id.
    resumed: BTreeMap<String, Position>,
    parked: BTreeMap<String, Position>,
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
    skipped: Skipped,
    floors: FloorTracker,
    /// The length of a turn, and when the current one ends.
    turn: Duration,
    turn_ends: Instant,
    dynamic: Arc<DynamicConfig>,
}

/// The settings of a namespace that a sweep needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Policy {
    /// The retention of each outcome in nanoseconds; 0 means unlimited.
    retentions: [(Status, i64); OUTCOMES.len()],
    archives: bool,
}

/// An index of a namespace's runs in one slot, by close time.
struct Index {
    /// Distinguishes this index from the namespace's other indexes under the same policy.
    number: usize,
    /// The runs that closed from its floor on, and before `oldest_kept`.
    range: KeyRange,
    /// The earliest close time that the shortest retention of its runs keeps.
    oldest_kept: UnixNanos,
    /// Whether some of its runs have a longer retention.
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
    skipped: &'a Skipped,
    swept: Swept,
}

impl Expired {
    /// Returns the message that purges the run.
    pub fn into_purge(self, respond: Responder) -> ShardMessage {
        let Self { entity, run_id } = self;
        let kind = if planted!(PurgedBeforeArchived) {
            let workflow_execution = Some(WorkflowExecution {
                workflow_id: entity.encoded_id.clone(),
                run_id,
            });
            input::Kind::Delete(DeleteWorkflowExecutionRequest {
                workflow_execution,
                ..Default::default()
            })
        } else {
            input::Kind::PurgeRun(PurgeRun { run_id })
        };
        let input = Box::new(Input {
            kind: Some(kind),
            origin: None,
        });
        ShardMessage {
            entity,
            body: Body::Input {
                input,
                respond: ReplyTo::Caller(respond),
            },
            deadline: None,
        }
    }
}

impl ClosedRuns {
    /// Adds a run, if it is closed.
    pub fn add(&mut self, run: &Visibility) {
        let Some(closed) = run.close_time.as_ref().map(nanos) else {
            return;
        };
        let closed = closed.min(closed.saturating_sub(run.close_time_offset));
        self.count += 1;
        self.earliest = Some(self.earliest.map_or(closed, |earliest| earliest.min(closed)));
    }
}

impl Sweeper {
    /// Schedules the first sweep one interval from now, because a new leader has more urgent work.
    pub fn after_failover(dynamic: Arc<DynamicConfig>) -> Self {
        let began = Instant::now();
        let mut sweeper = Self {
            next_at: None,
            after: None,
            began,
            searched: Duration::ZERO,
            owed: 0,
            skipped: Skipped::default(),
            floors: FloorTracker::new(),
            turn: TURN_MIN,
            turn_ends: began,
            dynamic,
        };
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
        self.next_at = Some(
            Instant::now()
                + if self.is_busy() {
                    PAGE_PAUSE_MAX
                } else {
                    self.interval()
                },
        );
    }

    /// Records that a batch with these closed runs has been applied.
    pub fn count_closed(&mut self, closed: ClosedRuns) {
        if let Some(earliest) = closed.earliest {
            self.floors.lower(earliest);
        }
        if self.is_busy() {
            self.owed = self.owed.saturating_add(OWED_PER_CLOSE * closed.count);
        }
    }

    /// Reads a page on a reader task. Its result must be passed to [`Sweeper::page_read`].
    pub fn start(&mut self, background: &Background, meta: Arc<MetaView>, slots: Range<Slot>, now: UnixNanos) {
        self.begin_page();
        let after = self.after.clone();
        let owed = self.owed;
        let skipped = self.skipped.clone();
        background.read_rows(move |store| {
            let begun = Instant::now();
            let policy_of = |id: &str| meta.namespace_by_id(id).map(|entry| Policy::of(entry, now));
            let page = Page::new(store, &slots, now, owed, &skipped);
            Event::Expired(
                page.and_then(|page| page.read(slots, &policy_of, after)),
                begun.elapsed(),
            )
        });
    }

    fn begin_page(&mut self) {
        self.began = Instant::now();
        if self.after.is_none() {
            self.turn_ends = self.began + self.turn;
            self.skipped.floors = self.floors.begin_sweep();
        }
    }

    /// Returns the runs to purge. The caller must call [`Sweeper::page_purged`] once those purges have ended.
    pub fn page_read(&mut self, swept: Swept, took: Duration) -> Vec<Expired> {
        self.floors.add(swept.floors);
        let Skipped { resumed, parked, .. } = &mut self.skipped;
        if let Some(next) = swept
            .next
            .as_ref()
            .filter(|next| next.key.is_some() && !swept.expired.is_empty())
        {
            self.owed = self.owed.saturating_sub(swept.expired.len());
            if Instant::now() >= self.turn_ends {
                parked.insert(next.namespace_id.clone(), next.clone());
                self.turn_ends = Instant::now() + self.turn;
            }
        } else {
            // Few runs have expired, so there is nothing to catch up with.
            if resumed.is_empty() && parked.is_empty() {
                self.owed = 0;
            }
            // A sweep over few namespaces is one short page, which is slow only if the node has stalled. So do not
            // count the time of a sweep's last page.
            self.searched += if swept.next.is_some() { took } else { Duration::ZERO };
        }
        if swept.next.is_none() {
            self.floors.end_sweep(resumed.keys().chain(parked.keys()));
            *resumed = std::mem::take(parked);
        }
        self.after = swept.next;
        swept.expired
    }

    /// Schedules the next page.
    pub fn page_purged(&mut self) {
        let mut pause = Duration::ZERO;
        if self.after.is_none() {
            let interval = self.interval();
            pause = (std::mem::take(&mut self.searched) * PAUSE_FACTOR).clamp(interval, interval * PAUSE_INTERVALS_MAX);
            self.turn = pause.max(TURN_MIN);
        }
        if !self.is_busy() {
            self.owed = 0;
        } else if self.owed >= PAGE_WEIGHT {
            pause = Duration::ZERO;
        } else {
            pause = self.began.elapsed().clamp(PAGE_PAUSE_MIN, PAGE_PAUSE_MAX);
        }
        self.next_at = Some(Instant::now() + pause);
    }

    /// Returns whether a sweep is in progress, or the last one has left work.
    fn is_busy(&self) -> bool {
        self.after.is_some() || !self.skipped.resumed.is_empty()
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.dynamic.global().closed_runs.sweep_interval_ms.unsigned_abs()).max(INTERVAL_MIN)
    }
}

impl Policy {
    fn of(entry: &NamespaceEntry, now: UnixNanos) -> Self {
        let archives = entry.for_machine.archives.any() && !planted!(PurgedBeforeArchived);
        let retention = |status| {
            if entry.is_frozen() {
                0
            } else {
                entry.for_machine.retention_of(status, RealTime(now))
            }
        };
        let mut retentions = OUTCOMES.map(|(status, _)| (status, retention(status)));
        let periods = retentions.map(|(_, period)| period).into_iter();
        if planted!(ShortestRetentionForAll) || planted!(LongestRetentionForAll) {
            let period = if planted!(ShortestRetentionForAll) {
                periods.min()
            } else {
                periods.max()
            };
            retentions = retentions.map(|(status, _)| (status, period.unwrap_or(0)));
        }
        Self { retentions, archives }
    }

    /// Returns the indexes that have all expired runs. A sweep moves towards smaller keys, so the index with the
    /// greatest keys comes first.
    fn indexes(&self, at: &Position, floors: &Floors, now: UnixNanos) -> Vec<Index> {
        let limited = || self.retentions.into_iter().filter(|(_, retention)| *retention > 0);
        let Some(shortest) = limited().map(|(_, retention)| retention).min() else {
            return Vec::new();
        };
        let is_mixed = self.retentions.iter().any(|(_, retention)| *retention != shortest);
        let index = |number, attribute, value, retention, is_mixed| {
            let floor = floors.of(&at.namespace_id, self, number);
            let oldest_kept = now.saturating_sub(retention);
            let last = oldest_kept.saturating_sub(1);
            let range = keys::index_closed(at.slot, &at.namespace_id, &attribute, &value, floor, last);
            Index {
                number,
                range,
                oldest_kept,
                is_mixed,
            }
        };
        let mut indexes = vec![index(
            0,
            Attribute::RealCloseTime,
            IndexValue::Absent,
            shortest,
            is_mixed,
        )];
        if is_mixed {
            indexes.extend(limited().zip(1..).map(|((status, retention), number)| {
                index(
                    number,
                    Attribute::ExecutionStatus,
                    index_value(Value::Status(status)),
                    retention,
                    false,
                )
            }));
        } else {
            indexes.push(index(1, Attribute::All, IndexValue::Absent, shortest, false));
        }
        indexes.sort_unstable_by(|a, b| b.range.start.cmp(&a.range.start));
        indexes
    }
}

impl<'a> Page<'a> {
    fn new(
        rows: &'a dyn Read,
        slots: &Range<Slot>,
        now: UnixNanos,
        owed: usize,
        skipped: &'a Skipped,
    ) -> Result<Self, Error> {
        let cursor = rows.cursor(&keys::slot_range(slots.start, slots.end))?;
        let owed_left = owed.min(PAGE_RUNS_MAX);
        Ok(Self {
            rows,
            cursor,
            now,
            weight_left: PAGE_WEIGHT,
            owed_left,
            visits: 0,
            skipped,
            swept: Swept::default(),
        })
    }

    /// Finds expired runs from `after` on. `policy_of` takes a namespace id.
    fn read(
        mut self,
        slots: Range<Slot>,
        policy_of: &dyn Fn(&str) -> Option<Policy>,
        mut after: Option<Position>,
    ) -> Result<Swept, Error> {
        for slot in after.as_ref().map_or(slots.start, |after| after.slot)..slots.end {
            let mut next = if after.is_some() {
                after.take()
            } else {
                self.next_namespace(slot, None)?
            };
            while let Some(mut at) = next {
                self.visits += 1;
                let resumed = self.skipped.resumed.get(&at.namespace_id);
                if let Some(resumed) = resumed.filter(|resumed| resumed.slot == slot && at.key.is_none()) {
                    at.key.clone_from(&resumed.key);
                }
                let is_skipped = self.skipped.parked.contains_key(&at.namespace_id)
                    || resumed.is_some_and(|resumed| slot < resumed.slot);
                at.key = match policy_of(&at.namespace_id) {
                    Some(policy) if !is_skipped && self.visits <= PAGE_VISITS_MAX => {
                        self.read_namespace(&at, policy)?
                    }
                    _ => None,
                };
                if at.key.is_some() || self.visits > PAGE_VISITS_MAX {
                    return Ok(Swept {
                        next: Some(at),
                        ..self.swept
                    });
                }
                next = self.next_namespace(slot, Some(&at.namespace_id))?;
                if planted!(SweepSkipsNamespaces) {
                    next = None;
                }
            }
        }
        Ok(self.swept)
    }

    /// Returns the start of the first namespace after `previous` that has had runs in the slot.
    fn next_namespace(&mut self, slot: Slot, previous: Option<&str>) -> Result<Option<Position>, Error> {
        let mut range = keys::table(slot, RUN_COUNT_TABLE);
        if let Some(previous) = previous {
            range.start = keys::run_counts(slot, previous).end;
        }
        let mut found = None;
        self.cursor.scan(&range, Direction::Forward, &mut |key, _| {
            let Ok((_, Key::RunCount { namespace, .. })) = Key::parse(key) else {
                return ControlFlow::Continue(());
            };
            found = Some(Position {
                slot,
                namespace_id: namespace.to_string(),
                key: None,
            });
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// Adds the expired runs of one namespace in one slot. If they fill the page, returns the last index key.
    fn read_namespace(&mut self, at: &Position, policy: Policy) -> Result<Option<Bytes>, Error> {
        // Note the policy even if it reads no index. This slot is then left out, so floors that the sweep finds under
        // another policy must not be trusted.
        self.swept.floors.note(&at.namespace_id, policy, 0, UnixNanos::MAX);
        for Index {
            number,
            mut range,
            oldest_kept,
            is_mixed,
        } in policy.indexes(at, &self.skipped.floors, self.now)
        {
            self.swept.floors.note(&at.namespace_id, policy, number, oldest_kept);
            match &at.key {
                Some(key) if *key <= range.start => continue,
                Some(key) if range.contains(key) => range.end = key.clone(),
                _ => {}
            }
            let mut due_runs = 0;
            let kept_max = if is_mixed { PAGE_VISITS_MAX } else { 0 };
            let limit = self.weight_left.max(self.owed_left) + DUE_RUNS_MAX + kept_max;
            for (key, closed, run_id) in earliest_runs(&mut *self.cursor, &range, limit)? {
                self.swept.floors.note(&at.namespace_id, policy, number, closed);
                if is_mixed && !self.is_expired(at, &run_id, policy)? {
                    self.visits += 1;
                } else if policy.archives
                    && loader::head(self.rows, at.slot, &run_id)?.is_some_and(|head| head.archive_due != 0)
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
        let Some(run) = audit::record(self.rows, at.slot, &at.namespace_id, run_id)? else {
            return Ok(false);
        };
        let Some(closed) = run.close_time.as_ref().map(nanos) else {
            return Ok(false);
        };
        let age = self.now.saturating_sub(closed.saturating_sub(run.close_time_offset));
        Ok(policy
            .retentions
            .iter()
            .any(|(status, retention)| *status == run.status() && (1..age).contains(retention)))
    }

    fn add(&mut self, at: &Position, run_id: String) -> Result<(), Error> {
        let (workflow_id, events) = match audit::record(self.rows, at.slot, &at.namespace_id, &run_id)? {
            Some(record) => (
                Some(record.workflow_id),
                usize::try_from(record.history_length).unwrap_or(0),
            ),
            None => (
                loader::indexed_workflow_id(self.rows, at.slot, &at.namespace_id, &run_id)?,
                0,
            ),
        };
        self.weight_left = self.weight_left.saturating_sub(1 + events / EVENTS_PER_WEIGHT);
        self.owed_left = self.owed_left.saturating_sub(1);
        if let Some(encoded_id) = workflow_id {
            let entity = EntityId {
                namespace_id: at.namespace_id.clone(),
                encoded_id,
                namespace: String::new(),
            };
            self.swept.expired.push(Expired { entity, run_id });
        }
        Ok(())
    }
}

/// Returns the index key, close time and id of the first `limit` runs that closed in `range`.
fn earliest_runs(
    cursor: &mut dyn Cursor,
    range: &KeyRange,
    limit: usize,
) -> Result<Vec<(Bytes, UnixNanos, String)>, Error> {
    let mut runs = Vec::new();
    cursor.scan(range, Direction::Reverse, &mut |key, _| match Key::parse(key) {
        Ok((_, Key::Index { close, run, .. })) if runs.len() < limit => {
            runs.push((Bytes::copy_from_slice(key), close.0, run.to_string()));
            ControlFlow::Continue(())
        }
        _ => ControlFlow::Break(()),
    })?;
    Ok(runs)
}
