//! Tracks when entities must be woken. Near deadlines are kept in memory; the rest stay in the deadline rows.
//!
//! # Contract
//! [`Deadlines::due`] returns every entity whose deadline row or *soft deadline* is due. A soft deadline exists only in
//! memory, and says when a soft start must be persisted. The actor sends each such entity a wake message.
//!
//! The *horizon* is a time up to a minute ahead, and rows that are due before it are *near*. A slot's rows are read
//! only when they become near, so slots are never polled. If the near rows exceed the shard's share of memory, the rows
//! that are due last are evicted, and are read again as the earlier ones fire.
//!
//! Rows fire in the order of their times, except that namespaces with many overdue rows are moved to *lanes* of their
//! own, which take turns with the others (`deadlines/lanes.rs`).
//!
//! A namespace is *frozen* while it is soft-deleted or held for a migration. Its rows stay in the store, but scans skip
//! them and the actor drops their wakes. All slots are read again when a namespace *thaws*, that is, stops being
//! frozen.

mod lanes;
mod near;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::CacheShare;
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{Direction, Error, KeyRange, Read};
use lanes::{Lanes, lane_of};
use metrics::{Histogram, histogram};
use near::{Near, Row};

use super::EntityKey;
use super::clock::nanos;
use crate::metadata::FrozenNamespaces;

/// How far ahead deadline rows are loaded into memory.
const HORIZON: Duration = Duration::from_secs(60);
/// Maximum number of entities woken at a time. No more are woken while this many wakes are in flight, so that a restart
/// with many overdue timers does not starve other work.
pub const WAKES_MAX: usize = 256;
/// Maximum number of due rows that one call examines while skipping the namespaces that the actor has deferred
/// (`ready.rs`).
const SCANNED_MAX: usize = 32_768;
/// Maximum size of the rows that one scan returns, so that the first timers fire soon however many are due.
const SCAN_BYTES_MAX: usize = 2 << 20;
/// Maximum number of rows of other lanes or frozen namespaces that a scan skips in one slot. The next scan continues
/// where it stopped.
const PASSED_PER_SLOT_MAX: usize = 512;

/// Each slot with the row to start at, or `None` to start at its first row.
type Starts = BTreeMap<Slot, Option<Row>>;

/// The deadlines of one shard.
#[derive(Debug)]
pub struct Deadlines {
    /// Rows that are due before the horizon.
    near: Lanes,
    /// Retries of failed wakes. A retry may have no deadline row to reload it from, so it cannot be evicted.
    retries: BTreeSet<Row>,
    /// The earliest row of each slot that is due at or after the horizon.
    far: BTreeMap<Slot, UnixNanos>,
    horizon: UnixNanos,
    soft: BTreeSet<(UnixNanos, EntityKey)>,
    soft_of: HashMap<EntityKey, UnixNanos>,
    share: CacheShare,
    is_scanning: bool,
    frozen: FrozenNamespaces,
    /// The slots that the next scan must read because a namespace has thawed.
    thawed: Range<Slot>,
    lateness: Histogram,
}

/// A request to read deadline rows.
#[derive(Debug)]
pub struct Scan {
    /// The slots to read for each lane, and the namespaces that have their own lane.
    lanes: Vec<Starts>,
    namespaces: Vec<String>,
    horizon: UnixNanos,
    bytes_max: usize,
    frozen: FrozenNamespaces,
}

/// The rows that a [`Scan`] read.
#[derive(Debug)]
pub struct ScanResult {
    lanes: Vec<Near>,
    far: Vec<(Slot, UnixNanos)>,
}

impl Deadlines {
    /// Creates an empty set whose near rows stay within `share`.
    pub fn new(share: CacheShare) -> Self {
        Self {
            near: Lanes::new(share.equal_part()),
            retries: BTreeSet::new(),
            far: BTreeMap::new(),
            horizon: 0,
            soft: BTreeSet::new(),
            soft_of: HashMap::new(),
            share,
            is_scanning: false,
            frozen: Arc::default(),
            thawed: 0..0,
            lateness: histogram!(
                "task_latency_queue",
                "operation" => "TimerActiveTaskWake",
                "service_name" => "history"
            ),
        }
    }

    /// Records that the pending batch writes a deadline row, or deletes it if `armed` is false.
    pub fn on_row(&mut self, slot: Slot, entity: &EntityKey, due: UnixNanos, armed: bool) {
        if due >= self.horizon {
            if armed {
                let earliest = self.far.entry(slot).or_insert(due);
                *earliest = due.min(*earliest);
            }
        } else if armed {
            self.near.insert((due, entity.clone()));
        } else {
            self.near.remove(&(due, entity.clone()));
        }
    }

    /// Replaces the entity's soft deadline. `None` clears it.
    pub fn set_soft(&mut self, entity: &EntityKey, due: Option<UnixNanos>) {
        if let Some(before) = self.soft_of.get(entity).copied() {
            if Some(before) == due {
                return;
            }
            self.soft_of.remove(entity);
            self.soft.remove(&(before, entity.clone()));
        }
        if let Some(due) = due {
            self.soft_of.insert(entity.clone(), due);
            self.soft.insert((due, entity.clone()));
        }
    }

    /// Schedules an extra wake of the entity, for example after a failed one.
    pub fn retry_at(&mut self, entity: &EntityKey, due: UnixNanos) {
        self.retries.insert((due, entity.clone()));
    }

    /// Takes over the frozen namespaces from the metadata. `slots` are those of the shard. Returns whether a
    /// namespace has thawed.
    pub fn set_frozen(&mut self, frozen: &FrozenNamespaces, slots: &Range<Slot>) -> bool {
        if Arc::ptr_eq(&self.frozen, frozen) {
            return false;
        }
        let has_thawed = !self.frozen.is_subset(frozen);
        if has_thawed && !planted!(FrozenDeadlinesLost) {
            self.thawed = slots.clone();
        }
        self.frozen = Arc::clone(frozen);
        has_thawed
    }

    /// Returns whether a wake of the entity may be dropped, because its row is read again when its namespace thaws.
    pub fn is_frozen(&self, entity: &EntityKey) -> bool {
        self.frozen.contains(entity.namespace_id())
    }

    /// Returns the earliest deadline in memory, or 0 if [`Deadlines::next_scan`] has rows to reload. A time of 0 is
    /// always in the past, so the actor wakes up immediately.
    pub fn next(&self) -> Option<UnixNanos> {
        if !self.is_scanning && (self.near.needs_reload() || !self.thawed.is_empty()) {
            return Some(0);
        }
        self.sets().filter_map(|set| set.first().map(|(due, _)| *due)).min()
    }

    /// Takes the entities with the oldest due deadlines, at most [`WAKES_MAX`].
    ///
    /// A taken row is not returned again until it is rewritten. `skipped` lists the ids of namespaces whose rows must
    /// not be taken.
    pub fn due(&mut self, now: UnixNanos, skipped: &[&str]) -> Vec<EntityKey> {
        let mut entities = BTreeSet::new();
        let mut all = Vec::new();
        let is_due = |set: &BTreeSet<Row>| set.first().is_some_and(|(due, _)| *due <= now);
        let mut sets_left = self.sets().filter(|set| is_due(set)).count();
        for set in self.sets().filter(|set| is_due(set)) {
            let share = (WAKES_MAX - entities.len()).div_ceil(sets_left);
            sets_left -= 1;
            let due = set.iter().take_while(|(due, _)| *due <= now).take(SCANNED_MAX);
            let wanted = due.filter(|(_, entity)| !skipped.contains(&entity.namespace_id()));
            let taken: Vec<_> = wanted.take(share).cloned().collect();
            entities.extend(taken.iter().map(|(_, entity)| entity.clone()));
            all.extend(taken);
        }
        for row in &all {
            self.lateness.record(now.saturating_sub(row.0) as f64 / 1e9);
            self.near.remove(row);
            self.retries.remove(row);
            self.soft.remove(row);
        }
        for entity in &entities {
            self.soft_of.remove(entity);
        }
        entities.into_iter().collect()
    }

    fn sets(&self) -> impl Iterator<Item = &BTreeSet<Row>> {
        [&self.retries, &self.soft]
            .into_iter()
            .chain(self.near.iter().map(Near::rows))
    }

    /// Returns the scan of all slots that starts an epoch. The shard need not wait for it: a row that is deleted in the
    /// meantime only causes a needless wake.
    pub fn first_scan(&mut self, slots: Range<Slot>, now: UnixNanos) -> Scan {
        self.horizon = now + nanos(HORIZON);
        self.begin_scan(vec![slots.map(|slot| (slot, None)).collect()])
    }

    /// Returns a scan of the rows that have come within the horizon or must be reloaded, if there are any. Its result
    /// must be passed to [`Deadlines::finish_scan`]. Call this only when every reported row has been applied.
    ///
    /// This call may advance the horizon. Rows reported afterwards count as near if they are due before the new
    /// horizon.
    pub fn next_scan(&mut self, now: UnixNanos) -> Option<Scan> {
        // Updating the memory charge takes the memory account's lock, so skip it when nothing has changed.
        let bytes = self.near.bytes();
        let evictions = self.near.take_evictions();
        if evictions > 0 || self.share.bytes() != bytes.max(1) {
            self.share.settle(bytes, evictions);
        }
        if !self.is_scanning {
            self.near.regroup(now);
        }
        self.near.resize(self.share.equal_part());
        if self.is_scanning {
            return None;
        }
        let mut for_all = Starts::new();
        // Advance the horizon when only a third of it is left.
        if now + nanos(HORIZON / 3) >= self.horizon {
            self.horizon = now + nanos(HORIZON);
            // A scan from the slot's first key would pass the tombstones of all past deadlines, so start just before
            // the slot's earliest known row.
            let start = |(slot, due): (Slot, UnixNanos)| (slot, Some((due.saturating_sub(1), EntityKey::new("", ""))));
            for_all.extend(self.far.extract_if(.., |_, due| *due < self.horizon).map(start));
        }
        for_all.extend(std::mem::take(&mut self.thawed).map(|slot| (slot, None)));
        if for_all.is_empty() && !self.near.needs_reload() {
            return None;
        }
        let of_lane = |lane: &mut Near| {
            let mut starts = for_all.clone();
            for (slot, first) in if lane.needs_reload() {
                lane.take_evicted()
            } else {
                BTreeMap::new()
            } {
                let start = starts.entry(slot).or_insert_with(|| Some(first.clone()));
                *start = start.take().min(Some(first));
            }
            starts
        };
        let lanes = self.near.iter_mut().map(of_lane).collect();
        Some(self.begin_scan(lanes))
    }

    fn begin_scan(&mut self, lanes: Vec<Starts>) -> Scan {
        self.is_scanning = true;
        let bytes_max = (self.share.equal_part() / 2).min(SCAN_BYTES_MAX) / lanes.len();
        Scan {
            lanes,
            namespaces: self.near.namespaces().to_vec(),
            horizon: self.horizon,
            bytes_max,
            frozen: Arc::clone(&self.frozen),
        }
    }

    /// Adds the rows that a [`Scan`] read.
    pub fn finish_scan(&mut self, found: ScanResult) {
        self.is_scanning = false;
        if planted!(DeadlinesForgotten) {
            return;
        }
        for (lane, rows) in self.near.iter_mut().zip(found.lanes) {
            lane.merge(rows);
        }
        for (slot, due) in found.far {
            let earliest = self.far.entry(slot).or_insert(due);
            *earliest = due.min(*earliest);
        }
    }
}

impl Scan {
    /// Reads the earliest rows that are due before the horizon, and each slot's first row after it.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn read(self, rows: &(impl Read + ?Sized)) -> Result<ScanResult, Error> {
        let mut found = ScanResult {
            lanes: Vec::new(),
            far: Vec::new(),
        };
        for (lane, starts) in self.lanes.iter().enumerate() {
            let mut near = Near::new(self.bytes_max);
            for (slot, first) in starts {
                let far = self.read_slot(rows, lane, (*slot, first.as_ref()), &mut near)?;
                found.far.extend(far.map(|due| (*slot, due)));
            }
            found.lanes.push(near);
        }
        Ok(found)
    }

    /// Adds a lane's rows in one slot to `near`. Returns the first time after the horizon, if the scan reaches one.
    fn read_slot(
        &self,
        rows: &(impl Read + ?Sized),
        lane: usize,
        (slot, first): (Slot, Option<&Row>),
        near: &mut Near,
    ) -> Result<Option<UnixNanos>, Error> {
        let mut range = keys::deadlines(slot);
        if let Some((due, entity)) = first {
            let namespace = Id::new(entity.namespace_id());
            let workflow = entity.workflow_id().into();
            range = KeyRange::new(
                Key::Deadline {
                    due: *due,
                    namespace,
                    workflow,
                }
                .encode(slot),
                range.end,
            );
        }
        let mut far = None;
        let mut passed = 0;
        rows.scan(&range, Direction::Forward, &mut |key, _| {
            let Ok((
                _,
                Key::Deadline {
                    due,
                    namespace,
                    workflow,
                },
            )) = Key::parse(key)
            else {
                return ControlFlow::Continue(());
            };
            if due >= self.horizon {
                far = Some(due);
                return ControlFlow::Break(());
            }
            let namespace = namespace.to_string();
            if !self.frozen.contains(&namespace) && lane_of(&self.namespaces, &namespace) == lane {
                near.insert((due, EntityKey::new(&namespace, &workflow)));
            } else if passed == PASSED_PER_SLOT_MAX {
                near.mark_evicted((due, EntityKey::new(&namespace, &workflow)));
            } else {
                passed += 1;
            }
            if near.has_evicted_in(slot) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        Ok(far)
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::EntityId;
    use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};

    use super::*;
    use crate::shard::rows;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn fires_near_rows_in_order_and_loads_far_rows_at_the_horizon() {
        let mut deadlines = Deadlines::new(CacheShare::default());
        assert!(deadlines.next_scan(0).is_none());
        deadlines.on_row(1, &EntityKey::new("ns", "b"), 20 * SECOND, true);
        deadlines.on_row(1, &EntityKey::new("ns", "a"), 10 * SECOND, true);
        deadlines.on_row(2, &EntityKey::new("ns", "gone"), 5 * SECOND, true);
        deadlines.on_row(2, &EntityKey::new("ns", "gone"), 5 * SECOND, false);
        deadlines.on_row(3, &EntityKey::new("ns", "far"), 100 * SECOND, true);
        assert_eq!(deadlines.horizon, 60 * SECOND);
        assert_eq!(deadlines.next(), Some(10 * SECOND));
        assert_eq!(deadlines.due(9 * SECOND, &[]), []);
        assert_eq!(deadlines.due(20 * SECOND, &[]).len(), 2);
        assert_eq!(deadlines.next(), None);
        assert!(deadlines.next_scan(30 * SECOND).is_none());
        let Scan { lanes, horizon, .. } = deadlines.next_scan(45 * SECOND).expect("the horizon is near");
        let before_far = (100 * SECOND - 1, EntityKey::new("", ""));
        assert_eq!((lanes, horizon), (vec![[(3, Some(before_far))].into()], 105 * SECOND));
    }

    /// Rows are never deleted here, and hundreds are due at the same instant. Neither may prevent reading later rows.
    #[test]
    fn rows_that_do_not_fit_are_woken_on_time() {
        const BYTES_MAX: usize = 20_000;
        for recovers in [false, true] {
            let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
            let mut deadlines = Deadlines::new(CacheShare::alone(BYTES_MAX));
            assert!(deadlines.next_scan(0).is_none());
            let mut batch = BatchBuilder::new();
            let mut expected = BTreeMap::<i64, BTreeSet<EntityKey>>::new();
            for number in 0..1_500 {
                let second = 1 + number * 7 % 5;
                let entity = EntityKey::new("ns", &number.to_string());
                let id = EntityId {
                    namespace_id: "ns".into(),
                    encoded_id: number.to_string(),
                    ..EntityId::default()
                };
                let row = bristlecone_machine::Row::Deadline {
                    due: second * SECOND,
                    armed: true,
                };
                rows::write(entity.slot(), &id, &row, &mut batch);
                deadlines.on_row(entity.slot(), &entity, second * SECOND, true);
                expected.entry(second).or_default().insert(entity);
            }
            store.write(&[batch.finish().unwrap()]).unwrap();
            if recovers {
                deadlines = Deadlines::new(CacheShare::alone(BYTES_MAX));
                let found = deadlines.first_scan(0..keys::SLOTS, 0).read(&store).unwrap();
                deadlines.finish_scan(found);
            }
            for (second, expected) in expected {
                let mut woken = BTreeSet::new();
                loop {
                    assert!(deadlines.near.bytes() <= BYTES_MAX);
                    woken.extend(deadlines.due(second * SECOND, &[]));
                    let Some(scan) = deadlines.next_scan(second * SECOND) else {
                        break;
                    };
                    deadlines.finish_scan(scan.read(&store).unwrap());
                }
                assert_eq!(woken, expected, "second {second}");
            }
        }
    }

    #[test]
    fn overdue_timers_of_one_namespace_do_not_delay_those_of_another() {
        const BURST: usize = 30 * WAKES_MAX;
        let id = |namespace: &str, number: usize| EntityId {
            namespace_id: namespace.into(),
            encoded_id: number.to_string(),
            ..EntityId::default()
        };
        let burst = (0..BURST).map(|number| (id("busy", number), SECOND));
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        let mut batch = BatchBuilder::new();
        for (id, due) in burst.chain((0..3).map(|number| (id("quiet", number), 2 * SECOND))) {
            let row = bristlecone_machine::Row::Deadline { due, armed: true };
            rows::write(keys::slot_of(&id.namespace_id, &id.encoded_id), &id, &row, &mut batch);
        }
        store.write(&[batch.finish().unwrap()]).unwrap();

        for bytes_max in [100_000, 10_000_000] {
            let mut deadlines = Deadlines::new(CacheShare::alone(bytes_max));
            let mut woken = Vec::new();
            let found = deadlines.first_scan(0..keys::SLOTS, 5 * SECOND).read(&store).unwrap();
            deadlines.finish_scan(found);
            while deadlines.next().is_some() {
                woken.extend(deadlines.due(5 * SECOND, &[]));
                if let Some(scan) = deadlines.next_scan(5 * SECOND) {
                    deadlines.finish_scan(scan.read(&store).unwrap());
                }
            }
            let waited = woken
                .iter()
                .rposition(|entity| entity.namespace_id() == "quiet")
                .unwrap();
            assert!(waited < 4 * WAKES_MAX, "{waited}");
            assert_eq!(BTreeSet::from_iter(woken).len(), BURST + 3);
            assert!(deadlines.near.namespaces().is_empty());
        }
    }

    #[test]
    fn a_scan_continues_after_many_rows_of_a_frozen_namespace() {
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        let mut batch = BatchBuilder::new();
        let frozen = EntityKey::new("frozen", "a");
        let last = 2 * PASSED_PER_SLOT_MAX as i64 + 5;
        let mut others = (0..u32::MAX).map(|number| EntityKey::new("other", &number.to_string()));
        let neighbor = others.find(|entity| entity.slot() == frozen.slot()).unwrap();
        for (due, entity) in (0..last).map(|due| (due, &frozen)).chain([(last, &neighbor)]) {
            let namespace = Id::new(entity.namespace_id());
            let workflow = entity.workflow_id().into();
            batch.put(
                &Key::Deadline {
                    due,
                    namespace,
                    workflow,
                }
                .encode(frozen.slot()),
                b"",
            );
        }
        store.write(&[batch.finish().unwrap()]).unwrap();

        let mut deadlines = Deadlines::new(CacheShare::default());
        let mut scans = 0;
        deadlines.set_frozen(&Arc::new(["frozen".to_owned()].into()), &(0..keys::SLOTS));
        let mut scan = Some(deadlines.first_scan(0..keys::SLOTS, 0));
        while let Some(next) = scan {
            deadlines.finish_scan(next.read(&store).unwrap());
            scan = deadlines.next_scan(0);
            scans += 1;
        }
        assert_eq!((scans, deadlines.due(SECOND, &[])), (3, vec![neighbor]));
    }

    #[test]
    fn soft_deadlines_are_replaced() {
        let mut deadlines = Deadlines::new(CacheShare::default());
        let entity = EntityKey::new("ns", "a");
        deadlines.set_soft(&entity, Some(5));
        deadlines.set_soft(&entity, Some(9));
        assert_eq!(deadlines.due(8, &[]), []);
        assert_eq!(deadlines.due(9, &[]), std::slice::from_ref(&entity));
        deadlines.set_soft(&entity, Some(10));
        deadlines.set_soft(&entity, None);
        assert_eq!(deadlines.next(), None);
    }

    #[test]
    fn a_skipped_namespace_neither_wakes_nor_hides_others() {
        let mut deadlines = Deadlines::new(CacheShare::default());
        for number in 0..10 * WAKES_MAX {
            deadlines.retry_at(&EntityKey::new("busy", &number.to_string()), 1);
        }
        deadlines.retry_at(&EntityKey::new("quiet", "a"), 2);
        assert_eq!(deadlines.due(2, &["busy"]), [EntityKey::new("quiet", "a")]);
        assert_eq!(deadlines.due(2, &[]).len(), WAKES_MAX);
    }
}
