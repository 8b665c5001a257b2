//! A *level* of a shard's backlog: the tasks of one queue that have the same priority and the same deployment version
//! in their keys.
//!
//! A level is divided into *flows*, each ordered oldest task first. There is one flow per fairness key and side of a
//! deployment's ramp. When there are too many keys, the remaining keys share an *overflow flow*.
//!
//! # Contract
//! Two limits apply to a level: the *in-memory window* bounds the waiting tasks that are held in memory, and the *offer
//! window* bounds the tasks on offer. Each flow gets a share of both. The broker can therefore choose among all keys,
//! even if one key has a flood of older tasks, and a version without workers does not block the other side of a ramp.
//!
//! A flow's *frontier* is the position from which it has yet to read rows from the store. Every row is either held in
//! memory, or lies at or after the frontier of a flow that will read it, or belongs to a *spilled* flow. A flow is
//! spilled (dropped from memory) while its key is at its concurrency limit, and *recalled* (read back) afterwards
//! (`level/spill.rs`).

mod crowding;
mod spill;
mod unread;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bristlecone_machine::versioning::Route;
use bristlecone_proto::node::LevelBacklog;
use bristlecone_proto::record::Task;
use bristlecone_proto::time::UnixNanos;

use self::spill::Spill;
pub(super) use self::spill::{LOCATIONS_MAX, Recall};
use self::unread::Unread;
use super::TaskPosition;
use crate::metadata::deployments::is_in_ramp;

/// The window of waiting tasks held in memory, which the flows share, and the minimum share per flow.
pub(super) const WAITING_MAX: usize = 4_096;
const WAITING_SHARE_MIN: usize = 32;
/// The window of offered tasks, which the flows share, and the minimum share per flow.
pub(super) const OFFERED_MAX: usize = 512;
const OFFERED_SHARE_MIN: usize = 4;
/// Maximum number of fairness keys that get a separate flow.
pub(super) const FLOWS_MAX: usize = 512;
/// Maximum number of flows, including those of keys that were moved out of the overflow flow (`level/crowding.rs`) or
/// recalled.
const FLOWS_EXTENDED_MAX: usize = 2 * FLOWS_MAX;
/// The windows of a *narrow* level are smaller by this factor. A level is narrowed when memory is short.
pub(super) const NARROWING: usize = 16;
/// Estimated overheads in bytes. For a level, this includes its first tree node. For a flow, it includes its key and
/// the first nodes of its two sets. For a task, it covers its run id and its set entry.
const LEVEL_BYTES: usize = 512;
const FLOW_BYTES: usize = 1_024;
const TASK_BYTES: usize = 160;

/// Identifies a flow within its level.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlowId {
    /// Whether the flow's workflows are inside the ramp.
    pub is_ramped: bool,
    /// The fairness key. `None` is the overflow flow, shared by all keys beyond [`FLOWS_MAX`].
    pub key: Option<Arc<str>>,
}

/// The tasks of one queue with one key version and priority.
#[derive(Debug, Default)]
pub(super) struct Level {
    /// The versions that the tasks go to. The route's ramp percentage does not change while a read is in flight.
    route: Route,
    held: HashMap<TaskPosition, Held>,
    /// Contains no empty flows.
    flows: BTreeMap<FlowId, Box<Flow>>,
    /// The rows that are not held in memory. If such a row is overwritten, it is counted twice; the count is corrected
    /// once all rows have been read.
    unread: Unread,
    /// Number of tasks added since the last report, outside the ramp and inside it.
    added: (u32, u32),
    /// Whether stored rows were found since the last report. They raise the count, but are not new tasks.
    has_found: bool,
    /// The rows that have changed since the read in flight began, or `None` if no read is in flight. The read may
    /// return stale results for these rows. If a row must be admitted once the read has ended, its value is the task.
    changed_while_reading: Option<BTreeMap<TaskPosition, Option<Task>>>,
    /// Set under memory pressure, to hold and offer fewer tasks.
    is_narrow: bool,
    /// `None` unless a flow is spilled, or the broker waits for a response about one.
    spill: Option<Box<Spill>>,
}

/// A task in memory. It is in one of its flow's sets unless a worker has taken it.
#[derive(Debug)]
struct Held {
    task: Task,
    flow: FlowId,
    /// False for a speculative task, which therefore cannot be reloaded.
    has_row: bool,
}

#[derive(Debug, Default)]
struct Flow {
    offered: BTreeSet<TaskPosition>,
    waiting: BTreeSet<TaskPosition>,
    /// `reading` is where the read in flight starts, and `unread` is where the rows start that no read has been begun
    /// for.
    reading: Option<TaskPosition>,
    unread: Option<TaskPosition>,
}

/// One flow's part of a *refill*, which is a read of further task rows from the store (`read.rs`).
#[derive(Debug)]
pub(super) struct FlowRead {
    /// The flow's frontier. The reader advances it past the rows it found, or clears it if there are no more.
    pub from: Option<TaskPosition>,
    /// Number of rows to read. A flow that needs none is still listed, so that the reader does not assign that flow's
    /// rows to the overflow flow.
    pub rows: usize,
    /// The rows that were read.
    pub found: BTreeMap<TaskPosition, Task>,
}

impl Level {
    /// Creates an empty level whose tasks go to `route`.
    pub fn new(route: Route) -> Self {
        Self {
            route,
            ..Self::default()
        }
    }

    /// Returns whether the level has no tasks, held or unread.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.flows.is_empty() && self.spill.is_none()
    }

    /// Returns whether no task on one side of the ramp is waiting to be offered.
    pub fn is_all_offered(&self, is_ramped: bool) -> bool {
        let mut flows = self.flows.iter().filter(|(id, _)| id.is_ramped == is_ramped);
        flows.all(|(_, flow)| flow.waiting.is_empty() && flow.frontier().is_none())
            && self.oldest_spilled(is_ramped).is_none()
    }

    /// Returns the percentage that divides the tasks between the two sides of the ramp.
    pub fn ramp_percentage(&self) -> f32 {
        self.route.ramp_percentage
    }

    /// Sends the tasks to `route` from now on. Returns whether they must be offered again. A new percentage is ignored
    /// while a read is in flight, so call this again when the read has ended.
    pub fn reroute(&mut self, route: Route) -> bool {
        let is_split_anew = route.ramp_percentage != self.route.ramp_percentage;
        if is_split_anew && self.is_reading() {
            return false;
        }
        let before = std::mem::replace(&mut self.route, route);
        if is_split_anew {
            self.split_flows();
            self.split_spilled();
        }
        is_split_anew
            || before.current.version != self.route.current.version
            || before.ramping.version != self.route.ramping.version
    }

    /// Divides the tasks between the two sides of the ramp again. An unread row may now belong to either side, so both
    /// sides read from the earlier of their frontiers.
    fn split_flows(&mut self) {
        for (id, flow) in std::mem::take(&mut self.flows) {
            if let Some(frontier) = &flow.unread {
                self.leave_unread_on_each_side(id.key.as_ref(), frontier);
            }
            for position in flow.offered.into_iter().chain(flow.waiting) {
                if let Some(held) = self.held.remove(&position) {
                    let is_ramped = is_in_ramp(&held.task.workflow_id, self.route.ramp_percentage);
                    self.insert(
                        position,
                        Held {
                            flow: FlowId {
                                is_ramped,
                                key: id.key.clone(),
                            },
                            ..held
                        },
                    );
                }
            }
        }
    }

    fn leave_unread_on_each_side(&mut self, key: Option<&Arc<str>>, position: &TaskPosition) {
        let percentage = self.route.ramp_percentage;
        for (is_ramped, has_tasks) in [(false, percentage < 100.0), (true, percentage > 0.0)] {
            if has_tasks {
                self.flows
                    .entry(FlowId {
                        is_ramped,
                        key: key.cloned(),
                    })
                    .or_default()
                    .leave_unread(position.clone());
            }
        }
    }

    /// Returns whether tasks were added or found since the last report.
    pub fn has_grown(&self) -> bool {
        self.added != (0, 0) || self.has_found
    }

    /// Records that a row was written or overwritten.
    pub fn put(&mut self, position: TaskPosition, task: Task) {
        self.invalidate_read(&position);
        if self.release(&position).is_some() {
            self.hold(self.flow_of(&task), position, task);
        } else {
            self.count_added(&task);
            self.admit(position, task);
        }
    }

    /// Adds a speculative task.
    pub fn put_without_row(&mut self, position: TaskPosition, task: Task) {
        self.release(&position);
        self.count_added(&task);
        self.insert(
            position,
            Held {
                flow: self.flow_of(&task),
                task,
                has_row: false,
            },
        );
    }

    fn count_added(&mut self, task: &Task) {
        let is_ramped = is_in_ramp(&task.workflow_id, self.route.ramp_percentage);
        let added = if is_ramped {
            &mut self.added.1
        } else {
            &mut self.added.0
        };
        *added = added.saturating_add(1);
    }

    /// Records that a row was deleted.
    pub fn remove(&mut self, position: &TaskPosition, workflow_id: &str) {
        self.invalidate_read(position);
        if self.release(position).is_none() {
            self.unread.remove(workflow_id);
        }
    }

    /// Marks a task as taken by a worker, and returns whether it is held. A task that was not in memory is inserted
    /// from `row`, so that a later read does not offer it again.
    pub fn take(&mut self, position: &TaskPosition, row: Option<Task>) -> bool {
        let held = self.release(position).or_else(|| {
            row.map(|task| Held {
                task,
                flow: FlowId::default(),
                has_row: true,
            })
        });
        held.map(|held| self.held.insert(position.clone(), held)).is_some()
    }

    /// Drops a taken task.
    pub fn forget(&mut self, position: &TaskPosition) {
        self.release(position);
    }

    /// Returns a taken task to its flow.
    pub fn give_back(&mut self, position: TaskPosition) {
        if let Some(held) = self.release(&position) {
            self.insert(
                position,
                Held {
                    flow: self.flow_of(&held.task),
                    ..held
                },
            );
        }
    }

    /// Moves a task that is on offer back to waiting, so that it is offered again.
    pub fn offer_again(&mut self, position: TaskPosition) {
        if let Some(flow) = self.held.get(&position).and_then(|held| self.flows.get_mut(&held.flow))
            && flow.offered.remove(&position)
        {
            flow.waiting.insert(position);
        }
    }

    /// Drops a task and schedules its row to be read again, if this attempt and stamp are on offer. The read shows
    /// whether the task still waits.
    pub fn recheck(&mut self, position: TaskPosition, attempt: i32, stamp: i32) {
        if let Some(held) = self.held.get(&position)
            && (held.task.attempt, held.task.stamp) == (attempt, stamp)
            && let Some(flow) = self.flows.get_mut(&held.flow)
            && flow.offered.remove(&position)
        {
            self.unread.add(&held.task.workflow_id);
            self.held.remove(&position);
            flow.leave_unread(position);
        }
    }

    /// Moves the waiting tasks on one side of the ramp into the offer window while it has space. Calls `visit` for
    /// each, with the version that it goes to.
    pub fn offer(&mut self, is_ramped: bool, mut visit: impl FnMut(&TaskPosition, &Task, &str)) {
        let shares = self.shares();
        let target = if is_ramped {
            &self.route.ramping
        } else {
            &self.route.current
        };
        for (id, flow) in self.flows.iter_mut().filter(|(id, _)| id.is_ramped == is_ramped) {
            while flow.offered.len() < shares.offered(id)
                && let Some(position) = flow.waiting.pop_first()
            {
                if let Some(held) = self.held.get(&position) {
                    visit(&position, &held.task, &target.version);
                }
                flow.offered.insert(position);
            }
        }
    }

    /// Returns the tasks on offer, each with the version that it goes to.
    pub fn offered(&self) -> impl Iterator<Item = (&TaskPosition, &Task, &str)> {
        self.flows.iter().flat_map(move |(id, flow)| {
            let target = if id.is_ramped {
                &self.route.ramping
            } else {
                &self.route.current
            };
            let version = target.version.as_str();
            flow.offered
                .iter()
                .filter_map(move |position| Some((position, &self.held.get(position)?.task, version)))
        })
    }

    /// Moves all offered tasks back to waiting.
    pub fn requeue_offered(&mut self) {
        for flow in self.flows.values_mut() {
            flow.waiting.append(&mut flow.offered);
        }
    }

    /// Returns the backlog of each side of the ramp that has tasks or new ones, with the version that it goes to. Taken
    /// tasks are not counted.
    pub fn backlogs(&self) -> impl Iterator<Item = (&str, LevelBacklog)> {
        let flows = |is_ramped| {
            self.flows
                .iter()
                .filter(move |(id, _)| id.is_ramped == is_ramped)
                .map(|(_, flow)| flow)
        };
        let has_unread = |is_ramped| {
            flows(is_ramped).any(|flow| flow.frontier().is_some()) || self.oldest_spilled(is_ramped).is_some()
        };
        let unread = match (has_unread(false), has_unread(true)) {
            (false, false) => (0, 0),
            (true, false) => (self.unread.total(), 0),
            (false, true) => (0, self.unread.total()),
            (true, true) => {
                let ramped = self.unread.in_ramp(self.route.ramp_percentage);
                (self.unread.total().saturating_sub(ramped), ramped)
            }
        };
        let side = |is_ramped, unread: u64, added| {
            let held: usize = flows(is_ramped)
                .map(|flow| flow.offered.len() + flow.waiting.len())
                .sum();
            let firsts =
                flows(is_ramped).flat_map(|flow| [flow.offered.first(), flow.waiting.first(), flow.frontier()]);
            let times = firsts
                .flatten()
                .map(|position| position.scheduled)
                .chain(self.oldest_spilled(is_ramped));
            let oldest = times.filter(|at| ![UnixNanos::MIN, UnixNanos::MAX].contains(at)).min();
            LevelBacklog {
                count: held as u64 + unread,
                oldest: oldest.unwrap_or_default(),
                added,
            }
        };
        let current = (self.route.current.version.as_str(), side(false, unread.0, self.added.0));
        let ramping = (self.route.ramping.version.as_str(), side(true, unread.1, self.added.1));
        [current, ramping]
            .into_iter()
            .filter(|(_, backlog)| backlog.count > 0 || backlog.added > 0)
    }

    /// Records that the broker has been sent [`Level::backlogs`].
    pub fn reported(&mut self) {
        self.added = (0, 0);
        self.has_found = false;
    }

    /// Starts a read once some flow with unread rows has drained to half of its share. Other flows are topped up too,
    /// because the reader scans past their rows anyway. A recall also starts a read, but no scan.
    pub fn begin_reading(&mut self) -> Option<(BTreeMap<FlowId, FlowRead>, Vec<Recall>)> {
        if self.is_reading() {
            return None;
        }
        let recalls = self.begin_recalls();
        let shares = self.shares();
        let limit = |id: &FlowId| shares.waiting(id);
        let needs_refill = |id: &FlowId, flow: &Flow| flow.unread.is_some() && flow.waiting.len() <= limit(id) / 2;
        let needs_scan = self.flows.iter().any(|(id, flow)| needs_refill(id, flow));
        if !needs_scan && recalls.is_empty() {
            return None;
        }
        self.changed_while_reading = Some(BTreeMap::new());
        let unread = self
            .flows
            .iter_mut()
            .filter(|(_, flow)| needs_scan && flow.unread.is_some());
        let wanted = unread.map(|(id, flow)| {
            flow.reading = flow.unread.take();
            let rows = limit(id).saturating_sub(flow.waiting.len());
            (
                id.clone(),
                FlowRead {
                    from: flow.reading.clone(),
                    rows,
                    found: BTreeMap::new(),
                },
            )
        });
        Some((wanted.collect(), recalls))
    }

    /// Merges the results of a read with the changes made while it was in flight.
    pub fn end_reading(&mut self, read: BTreeMap<FlowId, FlowRead>, recalls: Vec<Recall>) {
        let changed_while_reading = self.changed_while_reading.take().unwrap_or_default();
        let mut rows: Vec<_> = recalls
            .into_iter()
            .map(|recall| (recall.id.clone(), self.end_recall(recall)))
            .collect();
        for (id, FlowRead { from, found, .. }) in read {
            let flow = self.flows.entry(id.clone()).or_default();
            flow.reading = None;
            if let Some(rest) = from {
                flow.leave_unread(rest);
            }
            rows.push((id, found));
        }
        for (id, found) in rows {
            for (position, task) in found {
                if changed_while_reading.contains_key(&position) || self.held.contains_key(&position) {
                    continue;
                }
                if let Some(spilled) = self.spilled_flow_of(&task) {
                    self.add_to_spilled(spilled, &position, &task);
                } else {
                    self.unread.remove(&task.workflow_id);
                    self.hold(id.clone(), position, task);
                }
            }
        }
        self.flows.retain(|_, flow| !flow.is_empty());
        for (position, task) in changed_while_reading {
            if let Some(task) = task {
                self.unread.remove(&task.workflow_id);
                self.admit_unless_held(position, task);
            }
        }
        if self.spilled() == 0 && self.flows.values().all(|flow| flow.unread.is_none()) {
            self.unread = Unread::default();
        }
    }

    /// Adds a row that was read from the store, unless its task is already in memory.
    pub fn admit_unless_held(&mut self, position: TaskPosition, task: Task) {
        if !self.held.contains_key(&position) {
            self.has_found = true;
            self.admit(position, task);
        }
    }

    /// Holds a new row in memory, unless its flow is full, is spilled or has older unread rows.
    fn admit(&mut self, position: TaskPosition, task: Task) {
        if let Some(id) = self.spilled_flow_of(&task) {
            self.unread.add(&task.workflow_id);
            return match &mut self.changed_while_reading {
                // The read in flight may be recalling this flow, so decide where the task belongs when the read ends.
                Some(changed_while_reading) => drop(changed_while_reading.insert(position, Some(task))),
                None => self.add_to_spilled(id, &position, &task),
            };
        }
        let id = self.flow_of(&task);
        let limit = self.shares().waiting(&id);
        let is_behind = |flow: &Flow| flow.frontier().is_some_and(|frontier| *frontier <= position);
        let Some(flow) = self
            .flows
            .get_mut(&id)
            .filter(|flow| is_behind(flow) || flow.waiting.len() >= limit)
        else {
            return self.hold(id, position, task);
        };
        self.unread.add(&task.workflow_id);
        match &mut self.changed_while_reading {
            // Admit the task when the read ends. Otherwise a flow with a steady stream of new tasks would never catch
            // up.
            Some(changed_while_reading) if flow.reading.is_some() => {
                drop(changed_while_reading.insert(position, Some(task)));
            }
            _ => flow.leave_unread(position),
        }
    }

    /// Drops the waiting tasks that lie after an unread row. Call this after admitting rows out of order.
    pub fn keep_oldest(&mut self) {
        for flow in self.flows.values_mut() {
            let Some(frontier) = &flow.unread else { continue };
            for position in flow.waiting.split_off(frontier) {
                if self.held.get(&position).is_some_and(|held| !held.has_row) {
                    flow.waiting.insert(position);
                } else if let Some(held) = self.held.remove(&position) {
                    self.unread.add(&held.task.workflow_id);
                }
            }
        }
    }

    /// Shrinks the windows, and drops the waiting tasks that no longer fit. They are read again later.
    pub fn narrow(&mut self) {
        self.is_narrow = true;
        let shares = self.shares();
        for (id, flow) in &mut self.flows {
            let excess = flow.waiting.iter().skip(shares.waiting(id));
            let excess: Vec<TaskPosition> = excess
                .filter(|at| self.held.get(at).is_some_and(|held| held.has_row))
                .cloned()
                .collect();
            for position in excess {
                flow.waiting.remove(&position);
                if let Some(held) = self.held.remove(&position) {
                    self.unread.add(&held.task.workflow_id);
                }
                flow.leave_unread(position);
            }
        }
        self.held.shrink_to_fit();
    }

    /// Restores the full windows.
    pub fn widen(&mut self) {
        self.is_narrow = false;
    }

    /// Returns whether the windows are narrowed.
    pub fn is_narrow(&self) -> bool {
        self.is_narrow
    }

    /// Returns whether narrowing would free a significant amount of memory.
    pub fn is_worth_narrowing(&self) -> bool {
        !self.is_narrow && self.held.capacity() > 2 * WAITING_MAX / NARROWING
    }

    /// Returns whether a read is in flight.
    pub fn is_reading(&self) -> bool {
        self.changed_while_reading.is_some()
    }

    /// Drops all tasks except taken and speculative ones; [`Level::reload`] finds them again. Must not be called while
    /// a read is in flight.
    pub fn evict(&mut self) {
        self.unread = Unread::default();
        for flow in self.flows.values_mut() {
            flow.unread = None;
            for positions in [&mut flow.offered, &mut flow.waiting] {
                positions.retain(|position| {
                    let stays = self.held.get(position).is_some_and(|held| !held.has_row);
                    if !stays {
                        self.held.remove(position);
                    }
                    stays
                });
            }
        }
        self.flows.retain(|_, flow| !flow.is_empty());
        self.held.shrink_to_fit();
    }

    /// Schedules all rows that are not held to be read, oldest first regardless of fairness key.
    pub fn reload(&mut self) {
        self.is_narrow = true;
        self.leave_unread_on_each_side(None, &TaskPosition::first());
    }

    /// Returns the estimated memory use in bytes.
    pub fn bytes(&self) -> usize {
        let tasks: usize = self.held.values().map(|held| task_bytes(&held.task)).sum();
        let table = self.held.capacity().next_power_of_two() * size_of::<(TaskPosition, Held)>();
        let versions = self.route.current.version.len() + self.route.ramping.version.len();
        LEVEL_BYTES + versions + self.flows.len() * FLOW_BYTES + table + tasks + self.unread.bytes()
    }

    fn shares(&self) -> Shares {
        Shares {
            flows: self.flows.len() + self.spilled(),
            divisor: if self.is_narrow { NARROWING } else { 1 },
        }
    }

    fn flow_of(&self, task: &Task) -> FlowId {
        let own = FlowId::of(task, self.route.ramp_percentage);
        match self.flows.get_key_value(&own) {
            Some((known, _)) => known.clone(),
            None if self.flows.len() < FLOWS_MAX => own,
            None => own.overflow(),
        }
    }

    fn hold(&mut self, flow: FlowId, position: TaskPosition, task: Task) {
        self.insert(
            position,
            Held {
                task,
                flow,
                has_row: true,
            },
        );
    }

    fn insert(&mut self, position: TaskPosition, held: Held) {
        self.flows
            .entry(held.flow.clone())
            .or_default()
            .waiting
            .insert(position.clone());
        self.held.insert(position, held);
    }

    fn release(&mut self, position: &TaskPosition) -> Option<Held> {
        let held = self.held.remove(position)?;
        if let Some(flow) = self.flows.get_mut(&held.flow)
            && (flow.offered.remove(position) || flow.waiting.remove(position))
            && flow.is_empty()
        {
            self.flows.remove(&held.flow);
        }
        Some(held)
    }

    fn invalidate_read(&mut self, position: &TaskPosition) {
        if let Some(changed_while_reading) = &mut self.changed_while_reading {
            changed_while_reading.insert(position.clone(), None);
        }
    }

    /// Returns whether the level belongs to a sticky queue, as far as its tasks in memory show.
    pub fn is_sticky(&self) -> bool {
        self.held.values().next().is_some_and(|held| held.task.sticky)
    }

    /// Returns the number of tasks in memory.
    pub fn held(&self) -> usize {
        self.held.len()
    }
}

impl FlowId {
    /// Returns the flow of a task's own fairness key.
    pub fn of(task: &Task, ramp_percentage: f32) -> Self {
        Self {
            is_ramped: is_in_ramp(&task.workflow_id, ramp_percentage),
            key: Some(task.fairness_key.as_str().into()),
        }
    }

    /// Returns the overflow flow on the same side of the ramp.
    pub fn overflow(&self) -> Self {
        Self {
            is_ramped: self.is_ramped,
            key: None,
        }
    }
}

impl Flow {
    fn is_empty(&self) -> bool {
        self.offered.is_empty() && self.waiting.is_empty() && self.frontier().is_none()
    }

    fn frontier(&self) -> Option<&TaskPosition> {
        self.reading.iter().chain(&self.unread).min()
    }

    fn leave_unread(&mut self, position: TaskPosition) {
        self.unread = self.unread.take().into_iter().chain([position]).min();
    }
}

/// How a level's windows are divided among its flows.
#[derive(Clone, Copy)]
struct Shares {
    flows: usize,
    divisor: usize,
}

impl Shares {
    fn waiting(self, id: &FlowId) -> usize {
        self.of(id, WAITING_MAX, WAITING_SHARE_MIN)
    }

    fn offered(self, id: &FlowId) -> usize {
        self.of(id, OFFERED_MAX, OFFERED_SHARE_MIN)
    }

    /// Returns one flow's share of a window of `all` tasks. The overflow flow may contain most of the tasks, so it gets
    /// a whole window.
    fn of(self, id: &FlowId, all: usize, least: usize) -> usize {
        let share = if id.key.is_some() {
            (all / self.flows.max(1)).max(least)
        } else {
            all
        };
        share.div_ceil(self.divisor)
    }
}

/// Returns an amortized upper bound on the bytes that one more task adds. The bound assumes that the task needs a new
/// level, a new flow and a new hash table.
pub(super) fn added_bytes(task: &Task) -> usize {
    LEVEL_BYTES + FLOW_BYTES + 4 * size_of::<(TaskPosition, Held)>() + task_bytes(task)
}

fn task_bytes(task: &Task) -> usize {
    TASK_BYTES + task.workflow_id.len() + task.fairness_key.len()
}
