//! Drops the waiting tasks of a fairness key from memory while the key is at its concurrency limit. `backlog/level.rs`
//! defines the terms level, flow, window and frontier.
//!
//! # Contract
//! Such tasks cannot start, and would otherwise fill the windows. Only the broker knows which keys are at their limit,
//! so it asks for a flow to be *spilled* (dropped from memory), and later *recalled* (read back)
//! (`matching/spilled.rs`).
//!
//! A spilled flow holds no task. It remembers where its oldest rows are, and a frontier for the others, so a recall
//! costs a few seeks however many tasks wait. Every row of its key that is written or read meanwhile is added to it.
//!
//! A recalled flow is read immediately, unless the level has too many flows in memory. Then it is *due*, and the due
//! flow with the oldest task is read when there is room. The recall is confirmed in both cases, so the broker never
//! waits for a flow that waits for a worker.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::record::Task;
use bristlecone_proto::time::UnixNanos;
use bristlecone_storage::state::keys::{SLOTS, Slot, slot_of};

use super::{FLOWS_EXTENDED_MAX, FLOWS_MAX, FlowId, Level, TaskPosition, WAITING_SHARE_MIN};
use crate::matching::RUNNING_MAX;

/// Maximum number of spilled flows in a level. A key is at its limit only while it has a running attempt, or if its
/// limit is 0. So this allows one flow for each attempt that can run, and 50,000 more.
const SPILLED_MAX: usize = RUNNING_MAX as usize + 50_000;
/// Most locations that a spilled flow remembers, and most rows that its recall reads.
pub const LOCATIONS_MAX: usize = WAITING_SHARE_MIN;
/// A level with many spilled flows spills further flows only while it has at least this many in memory. The broker has
/// to pass over each flow in memory for every task. Below this number, a busy key stays in memory between its tasks.
const FLOWS_KEPT_MAX: usize = 64;
/// Size of a spilled flow without its key and locations: its entries in two trees, and two allocations.
const SPILLED_BYTES: usize = 224;

/// The spilled flows of one level.
#[derive(Debug, Default)]
pub(super) struct Spill {
    namespace_id: String,
    flows: BTreeMap<FlowId, Spilled>,
    /// The flows, by their side of the ramp, whether they are due, and the time of their oldest row.
    by_age: BTreeSet<(bool, bool, UnixNanos, FlowId)>,
    /// The broker's requests, which wait until no read is in flight.
    to_spill: BTreeSet<FlowId>,
    to_recall: BTreeSet<FlowId>,
    /// The flows whose state the broker must be sent.
    changed: BTreeSet<FlowId>,
    bytes: usize,
}

/// Finds the rows of a spilled flow. Each is at one of the locations, or was scheduled at or after the frontier.
#[derive(Debug, Clone, Default)]
struct Spilled {
    /// Sorted. A location's rows may have been deleted since.
    locations: Vec<Location>,
    frontier: Option<UnixNanos>,
    is_due: bool,
}

/// Where some rows of a spilled flow are: a slot, and a range of about a microsecond of schedule time. Both fit into
/// one number, because the slot takes the place of the time's lowest bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location(i64);

/// One recalled flow's part of a refill.
#[derive(Debug)]
pub(in crate::shard::backlog) struct Recall {
    pub id: FlowId,
    pub locations: Vec<Location>,
    /// The oldest rows at those locations, at most one more than [`LOCATIONS_MAX`]. `None` if the read failed.
    pub found: Option<BTreeMap<TaskPosition, Task>>,
}

impl Level {
    /// Returns whether keys at their limit may keep others out of the windows.
    pub fn is_crowded(&self) -> bool {
        let has_overflow = |is_ramped| self.flows.contains_key(&FlowId { is_ramped, key: None });
        self.has_many_flows() || has_overflow(false) || has_overflow(true)
    }

    /// Returns the number of spilled flows.
    pub fn spilled(&self) -> usize {
        self.spill.as_ref().map_or(0, |spill| spill.flows.len())
    }

    /// Returns the estimated memory use of the spilled flows, in bytes.
    pub fn spilled_bytes(&self) -> usize {
        self.spill.as_ref().map_or(0, |spill| spill.bytes)
    }

    /// Records a broker's request to spill a flow.
    pub fn request_spill(&mut self, namespace_id: &str, id: FlowId) {
        self.spill_mut(namespace_id).to_spill.insert(id);
    }

    /// Records a broker's request to recall a flow.
    pub fn request_recall(&mut self, namespace_id: &str, id: FlowId) {
        self.spill_mut(namespace_id).to_recall.insert(id);
    }

    /// Recalls all flows, because the queue has no limit any more.
    pub fn recall_all(&mut self) {
        let Some(spill) = &mut self.spill else { return };
        spill.to_spill.clear();
        let ids = spill.not_due();
        spill.to_recall.extend(ids);
    }

    /// Makes [`Level::take_spill_changes`] return all spilled flows, for a broker that knows none of them.
    pub fn report_all_spilled(&mut self) {
        let Some(spill) = &mut self.spill else { return };
        let ids = spill.not_due();
        spill.changed.extend(ids);
    }

    /// Spills the requested flows. Skips a flow that is not keeping any other key out of the windows.
    pub fn spill_requested(&mut self) {
        // A read in flight has already assigned its rows to flows, so the flows must not change until it ends.
        if self.is_reading() {
            return;
        }
        let has_many_flows = self.has_many_flows();
        let Some(spill) = self.spill.as_mut().filter(|spill| !spill.to_spill.is_empty()) else {
            return;
        };

        let mut in_overflow: BTreeMap<FlowId, Vec<TaskPosition>> = BTreeMap::new();
        for (position, held) in self.held.iter().filter(|(_, held)| held.flow.key.is_none()) {
            let id = FlowId {
                key: Some(held.task.fairness_key.as_str().into()),
                ..held.flow
            };
            if spill.to_spill.contains(&id) {
                in_overflow.entry(id).or_default().push(position.clone());
            }
        }
        for id in std::mem::take(&mut spill.to_spill) {
            let positions = in_overflow.remove(&id).unwrap_or_default();
            let has_own = self.flows.contains_key(&id);
            // A flow that is in memory may be spilled beyond the usual limit, because due flows wait for the room that
            // it frees.
            let spilled_max = SPILLED_MAX + if has_own { 2 * FLOWS_EXTENDED_MAX } else { 0 };
            if self.spilled() < spilled_max && (has_many_flows || !has_own || !positions.is_empty()) {
                self.spill_flow(id, positions);
            }
        }
    }

    /// Returns the flows whose state has changed, each with its approximate number of tasks if it waits for a recall.
    /// Call this after [`Level::offer`], so that the broker has a flow's oldest task when its recall is confirmed.
    pub fn take_spill_changes(&mut self) -> Vec<(FlowId, Option<u32>)> {
        if self.is_reading() {
            return Vec::new();
        }
        let Some(spill) = &mut self.spill else {
            return Vec::new();
        };
        let changes = std::mem::take(&mut spill.changed).into_iter().map(|id| {
            let spilled = spill.flows.get(&id).filter(|spilled| !spilled.is_due);
            (id, spilled.map(|spilled| spilled.locations.len() as u32))
        });
        let changes = changes.collect();
        self.spill
            .take_if(|spill| spill.flows.is_empty() && spill.to_spill.is_empty() && spill.to_recall.is_empty());
        changes
    }

    /// Applies the requested recalls, and returns the due flows that there is room for.
    pub(super) fn begin_recalls(&mut self) -> Vec<Recall> {
        let Some(spill) = &mut self.spill else {
            return Vec::new();
        };
        for id in std::mem::take(&mut spill.to_recall) {
            if let Some(spilled) = spill.remove(&id) {
                spill.insert(
                    id.clone(),
                    Spilled {
                        is_due: true,
                        ..spilled
                    },
                );
            }
            spill.changed.insert(id);
        }
        let due = [false, true].into_iter().flat_map(|is_ramped| {
            let in_memory = self.flows.keys().filter(|id| id.is_ramped == is_ramped).count();
            spill
                .oldest_first(is_ramped, true)
                .take(FLOWS_EXTENDED_MAX.saturating_sub(in_memory))
        });
        let locations = |id: &FlowId| Some(spill.flows.get(id)?.locations.clone());
        due.filter_map(|(_, id)| {
            Some(Recall {
                id: id.clone(),
                locations: locations(id)?,
                found: None,
            })
        })
        .collect()
    }

    /// Makes a recalled flow an ordinary one, and returns the rows that it must hold.
    pub(super) fn end_recall(&mut self, recall: Recall) -> BTreeMap<TaskPosition, Task> {
        let Some((mut found, spill)) = recall.found.zip(self.spill.as_mut()) else {
            return BTreeMap::new();
        };
        let frontier = spill.remove(&recall.id).and_then(|spilled| spilled.frontier);
        let frontier = frontier.map(|scheduled| TaskPosition {
            scheduled,
            ..TaskPosition::first()
        });
        let excess = if found.len() > LOCATIONS_MAX {
            found.pop_last().map(|(position, _)| position)
        } else {
            None
        };
        for position in frontier.into_iter().chain(excess) {
            self.flows.entry(recall.id.clone()).or_default().leave_unread(position);
        }
        found
    }

    /// Returns the flow of a task, if that is spilled.
    pub(super) fn spilled_flow_of(&self, task: &Task) -> Option<FlowId> {
        let spill = self.spill.as_ref()?;
        Some(FlowId::of(task, self.route.ramp_percentage)).filter(|id| spill.flows.contains_key(id))
    }

    /// Adds a row that is counted as unread to a spilled flow.
    pub(super) fn add_to_spilled(&mut self, id: FlowId, position: &TaskPosition, task: &Task) {
        let Some(spill) = &mut self.spill else { return };
        let mut spilled = spill.remove(&id).unwrap_or_default();
        let before = spilled.locations.len();
        spilled.add(Location::new(
            slot_of(&spill.namespace_id, &task.workflow_id),
            position.scheduled,
        ));
        if !spilled.is_due && spilled.locations.len() != before {
            spill.changed.insert(id.clone());
        }
        spill.insert(id, spilled);
    }

    /// Returns the schedule time of the oldest spilled row on one side of the ramp, if that side has a spilled flow.
    pub(super) fn oldest_spilled(&self, is_ramped: bool) -> Option<UnixNanos> {
        let spill = self.spill.as_ref()?;
        [false, true]
            .into_iter()
            .filter_map(|is_due| Some(spill.oldest_first(is_ramped, is_due).next()?.0))
            .min()
    }

    /// Follows a new percentage of the ramp. A spilled row may now belong to either side, so both look for it.
    pub(super) fn split_spilled(&mut self) {
        let Some(spill) = &mut self.spill else { return };
        for (id, spilled) in spill.flows.clone() {
            let other_id = FlowId {
                is_ramped: !id.is_ramped,
                key: id.key,
            };
            let mut other = spill.remove(&other_id).unwrap_or(Spilled {
                is_due: true,
                ..Spilled::default()
            });
            spilled.locations.into_iter().for_each(|location| other.add(location));
            spilled
                .frontier
                .into_iter()
                .for_each(|scheduled| other.leave_unread(scheduled));
            spill.insert(other_id, other);
        }
    }

    /// Spills a key's own flow, and its tasks at `positions` in the overflow flow.
    fn spill_flow(&mut self, id: FlowId, positions: Vec<TaskPosition>) {
        let Some(spill) = &mut self.spill else { return };
        let flow = *self.flows.remove(&id).unwrap_or_default();
        let mut spilled = Spilled {
            is_due: false,
            ..spill.remove(&id).unwrap_or_default()
        };
        if let Some(frontier) = flow.unread {
            spilled.leave_unread(frontier.scheduled);
        }
        spill.insert(id.clone(), spilled);
        spill.changed.insert(id.clone());
        // All tasks of a queue with a concurrency limit have rows, so each of them can be read back.
        for position in flow.offered.into_iter().chain(flow.waiting).chain(positions) {
            if let Some(held) = self.release(&position) {
                self.unread.add(&held.task.workflow_id);
                self.add_to_spilled(id.clone(), &position, &held.task);
            }
        }
    }

    fn has_many_flows(&self) -> bool {
        self.flows.len() >= FLOWS_KEPT_MAX && self.flows.len() + self.spilled() >= FLOWS_MAX
    }

    fn spill_mut(&mut self, namespace_id: &str) -> &mut Spill {
        self.spill.get_or_insert_with(|| {
            Box::new(Spill {
                namespace_id: namespace_id.to_owned(),
                ..Spill::default()
            })
        })
    }
}

impl Spill {
    fn insert(&mut self, id: FlowId, spilled: Spilled) {
        self.bytes += spilled.bytes(&id);
        self.by_age
            .insert((id.is_ramped, spilled.is_due, spilled.oldest(), id.clone()));
        self.flows.insert(id, spilled);
    }

    fn remove(&mut self, id: &FlowId) -> Option<Spilled> {
        let (id, spilled) = self.flows.remove_entry(id)?;
        self.bytes -= spilled.bytes(&id);
        self.by_age
            .remove(&(id.is_ramped, spilled.is_due, spilled.oldest(), id));
        Some(spilled)
    }

    fn oldest_first(&self, is_ramped: bool, is_due: bool) -> impl Iterator<Item = (UnixNanos, &FlowId)> {
        let from = self
            .by_age
            .range((is_ramped, is_due, UnixNanos::MIN, FlowId::default())..);
        from.take_while(move |entry| (entry.0, entry.1) == (is_ramped, is_due))
            .map(|(.., oldest, id)| (*oldest, id))
    }

    fn not_due(&self) -> Vec<FlowId> {
        let flows = [false, true]
            .into_iter()
            .flat_map(|is_ramped| self.oldest_first(is_ramped, false));
        flows.map(|(_, id)| id.clone()).collect()
    }
}

impl Spilled {
    fn add(&mut self, location: Location) {
        if self.frontier.is_none_or(|frontier| location.start() <= frontier)
            && let Err(index) = self.locations.binary_search(&location)
        {
            self.locations.reserve_exact(1);
            self.locations.insert(index, location);
            if self.locations.len() > LOCATIONS_MAX
                && let Some(last) = self.locations.pop()
            {
                self.leave_unread(last.start());
            }
        }
    }

    fn leave_unread(&mut self, scheduled: UnixNanos) {
        let frontier = *self
            .frontier
            .insert(self.frontier.map_or(scheduled, |known| known.min(scheduled)));
        // Forget the locations after the frontier, or their rows would overtake the older unread rows.
        self.locations.retain(|location| location.start() <= frontier);
    }

    fn oldest(&self) -> UnixNanos {
        self.locations
            .first()
            .map(|location| location.start())
            .or(self.frontier)
            .unwrap_or(UnixNanos::MAX)
    }

    fn bytes(&self, id: &FlowId) -> usize {
        SPILLED_BYTES + id.key.as_ref().map_or(0, |key| key.len()) + size_of_val(self.locations.as_slice())
    }
}

impl Location {
    const SLOT_MASK: i64 = SLOTS as i64 - 1;

    fn new(slot: Slot, scheduled: UnixNanos) -> Self {
        Self((scheduled & !Self::SLOT_MASK) | i64::from(slot))
    }

    pub fn slot(self) -> Slot {
        (self.0 & Self::SLOT_MASK) as Slot
    }

    /// Returns the earliest schedule time of the rows at this location.
    pub fn start(self) -> UnixNanos {
        self.0 & !Self::SLOT_MASK
    }

    /// Returns the first schedule time after those rows.
    pub fn end(self) -> UnixNanos {
        (self.0 | Self::SLOT_MASK).saturating_add(1)
    }
}
