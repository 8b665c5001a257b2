//! The tasks of one priority of one queue, as *flows*: those of one fairness key, the oldest first.
//!
//! # Contract
//! Each flow has its share of what is held and of what is offered, so that the broker has tasks of every key to choose
//! from, however many of another key came first. Every row is held, or stands at or behind the *frontier* of a flow that
//! will read it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bristlecone_machine::context::UnixNanos;
use bristlecone_proto::node::LevelBacklog;
use bristlecone_proto::record::Task;

use super::TaskPosition;

/// Tasks that wait in memory, shared among the flows; and the least share.
pub(super) const WAITING_MAX: usize = 4_096;
const WAITING_SHARE_MIN: usize = 32;
/// The same of tasks that are offered.
pub(super) const OFFERED_MAX: usize = 512;
const OFFERED_SHARE_MIN: usize = 4;
/// Fairness keys with a flow of their own.
pub(super) const FLOWS_MAX: usize = 512;
/// The windows of a narrow level are smaller by this factor.
pub(super) const NARROWING: usize = 16;
/// A level with its first tree node; a flow with its key and the first nodes of its two sets; a task's run id and its
/// place in a set.
const LEVEL_BYTES: usize = 512;
const FLOW_BYTES: usize = 1_024;
const TASK_BYTES: usize = 160;

/// The fairness key; `None` stands for all keys that came when there were too many.
pub(super) type FlowId = Option<Arc<str>>;

#[derive(Debug, Default)]
pub(super) struct Level {
    held: HashMap<TaskPosition, Held>,
    /// None of them is empty.
    flows: BTreeMap<FlowId, Box<Flow>>,
    /// Rows that are not held. One that is written over meanwhile counts twice, until all are read.
    unread: u64,
    /// Tasks that came since the last report.
    added: u32,
    /// While rows are read: those that changed meanwhile, of which what is read may be out of date; with the task where
    /// it has to stand behind what is read.
    changed_while_reading: Option<BTreeMap<TaskPosition, Option<Task>>>,
    /// Memory is short: it holds and offers fewer tasks.
    is_narrow: bool,
}

/// A task that its flow names, or else a worker has.
#[derive(Debug)]
struct Held {
    task: Task,
    flow: FlowId,
    /// A speculative task has none, and so cannot be read again.
    has_row: bool,
}

#[derive(Debug, Default)]
struct Flow {
    offered: BTreeSet<TaskPosition>,
    waiting: BTreeSet<TaskPosition>,
    /// From where rows are being read, and from where they are still to be.
    reading: Option<TaskPosition>,
    unread: Option<TaskPosition>,
}

/// What is read for a flow.
#[derive(Debug)]
pub(super) struct FlowRead {
    /// Its frontier, which the reader moves behind what it found; `None`: there are no more rows.
    pub from: Option<TaskPosition>,
    /// How many rows; with 0 the flow is only named, so that no other takes its rows.
    pub rows: usize,
    pub found: BTreeMap<TaskPosition, Task>,
}

impl Level {
    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.flows.is_empty()
    }

    pub fn is_all_offered(&self) -> bool {
        self.flows.values().all(|flow| flow.waiting.is_empty() && flow.frontier().is_none())
    }

    pub fn has_grown(&self) -> bool {
        self.added > 0
    }

    /// A row was written, or written over.
    pub fn put(&mut self, position: TaskPosition, task: Task) {
        self.invalidate_read(&position);
        if self.release(&position).is_some() {
            self.hold(self.flow_of(&task), position, task);
        } else {
            self.added = self.added.saturating_add(1);
            self.admit(position, task);
        }
    }

    pub fn put_without_row(&mut self, position: TaskPosition, task: Task) {
        self.release(&position);
        self.added = self.added.saturating_add(1);
        self.insert(position, Held { flow: self.flow_of(&task), task, has_row: false });
    }

    pub fn remove(&mut self, position: &TaskPosition) {
        self.invalidate_read(position);
        if self.release(position).is_none() {
            self.unread = self.unread.saturating_sub(1);
        }
    }

    /// A worker has the task. It is held from `row` if it was not, so that no read offers it again. Whether it is held.
    pub fn take(&mut self, position: &TaskPosition, row: Option<Task>) -> bool {
        let held = self.release(position).or_else(|| row.map(|task| Held { task, flow: None, has_row: true }));
        held.map(|held| self.held.insert(position.clone(), held)).is_some()
    }

    /// Drops a task that a worker has.
    pub fn forget(&mut self, position: &TaskPosition) {
        self.release(position);
    }

    pub fn give_back(&mut self, position: TaskPosition) {
        if let Some(held) = self.release(&position) {
            self.insert(position, Held { flow: self.flow_of(&held.task), ..held });
        }
    }

    /// Has the row of a task read again, if this very task is on offer.
    pub fn recheck(&mut self, position: TaskPosition, attempt: i32, stamp: i32) {
        if let Some(held) = self.held.get(&position)
            && (held.task.attempt, held.task.stamp) == (attempt, stamp)
            && let Some(flow) = self.flows.get_mut(&held.flow)
            && flow.offered.remove(&position)
        {
            self.held.remove(&position);
            self.unread += 1;
            flow.leave_unread(position);
        }
    }

    /// Shows the tasks for which there is room on offer.
    pub fn offer(&mut self, mut visit: impl FnMut(&TaskPosition, &Task)) {
        let shares = self.shares();
        for (id, flow) in &mut self.flows {
            while flow.offered.len() < shares.offered(id)
                && let Some(position) = flow.waiting.pop_first()
            {
                if let Some(held) = self.held.get(&position) {
                    visit(&position, &held.task);
                }
                flow.offered.insert(position);
            }
        }
    }

    /// What is offered waits again.
    pub fn withdraw(&mut self) {
        for flow in self.flows.values_mut() {
            flow.waiting.append(&mut flow.offered);
        }
    }

    /// What workers have does not wait, though its rows are still there.
    pub fn report(&mut self) -> LevelBacklog {
        let held: usize = self.flows.values().map(|flow| flow.offered.len() + flow.waiting.len()).sum();
        let firsts = self.flows.values().flat_map(|flow| [flow.offered.first(), flow.waiting.first(), flow.frontier()]);
        let oldest = firsts
            .flatten()
            .map(|position| position.scheduled)
            .filter(|at| *at != UnixNanos::MIN)
            .min()
            .unwrap_or_default();
        LevelBacklog { count: held as u64 + self.unread, oldest, added: std::mem::take(&mut self.added) }
    }

    /// What is to be read, once a flow has used up half of its share. Others that have room go along: the reader passes
    /// their rows anyway.
    pub fn begin_reading(&mut self) -> Option<BTreeMap<FlowId, FlowRead>> {
        let shares = self.shares();
        let limit = |id: &FlowId| shares.waiting(id);
        let needs_refill = |id: &FlowId, flow: &Flow| flow.unread.is_some() && flow.waiting.len() <= limit(id) / 2;
        if self.changed_while_reading.is_some() || !self.flows.iter().any(|(id, flow)| needs_refill(id, flow)) {
            return None;
        }
        self.changed_while_reading = Some(BTreeMap::new());
        let unread = self.flows.iter_mut().filter(|(_, flow)| flow.unread.is_some());
        let wanted = unread.map(|(id, flow)| {
            flow.reading = flow.unread.take();
            let rows = limit(id).saturating_sub(flow.waiting.len());
            (id.clone(), FlowRead { from: flow.reading.clone(), rows, found: BTreeMap::new() })
        });
        Some(wanted.collect())
    }

    pub fn end_reading(&mut self, read: BTreeMap<FlowId, FlowRead>) {
        let changed_while_reading = self.changed_while_reading.take().unwrap_or_default();
        for (id, FlowRead { from, found, .. }) in read {
            let flow = self.flows.entry(id.clone()).or_default();
            flow.reading = None;
            if let Some(rest) = from {
                flow.leave_unread(rest);
            }
            for (position, task) in found {
                if !changed_while_reading.contains_key(&position) && !self.held.contains_key(&position) {
                    self.unread = self.unread.saturating_sub(1);
                    self.hold(id.clone(), position, task);
                }
            }
        }
        self.flows.retain(|_, flow| !flow.is_empty());
        for (position, task) in changed_while_reading {
            if let Some(task) = task {
                self.unread = self.unread.saturating_sub(1);
                self.admit(position, task);
            }
        }
        if self.flows.values().all(|flow| flow.unread.is_none()) {
            self.unread = 0;
        }
    }

    /// A row that is not held: it is, unless older ones of its flow are not, or there is no room.
    pub fn admit(&mut self, position: TaskPosition, task: Task) {
        let id = self.flow_of(&task);
        let limit = self.shares().waiting(&id);
        let is_behind = |flow: &Flow| flow.frontier().is_some_and(|frontier| *frontier <= position);
        let Some(flow) = self.flows.get_mut(&id).filter(|flow| is_behind(flow) || flow.waiting.len() >= limit) else {
            return self.hold(id, position, task);
        };
        self.unread += 1;
        match &mut self.changed_while_reading {
            // Or a flow to which tasks keep coming would never be done with reading.
            Some(changed_while_reading) if flow.reading.is_some() => {
                drop(changed_while_reading.insert(position, Some(task)))
            }
            _ => flow.leave_unread(position),
        }
    }

    /// After rows were admitted in no order: lets go of those that stand behind one that is not held.
    pub fn keep_oldest(&mut self) {
        for flow in self.flows.values_mut() {
            let Some(frontier) = &flow.unread else { continue };
            for position in flow.waiting.split_off(frontier) {
                self.held.remove(&position);
                self.unread += 1;
            }
        }
    }

    /// Shrinks the windows, and leaves the waiting tasks beyond them to their rows.
    pub fn narrow(&mut self) {
        self.is_narrow = true;
        let shares = self.shares();
        for (id, flow) in &mut self.flows {
            let excess = flow.waiting.iter().skip(shares.waiting(id));
            let excess: Vec<TaskPosition> =
                excess.filter(|at| self.held.get(at).is_some_and(|it| it.has_row)).cloned().collect();
            for position in excess {
                flow.waiting.remove(&position);
                self.held.remove(&position);
                self.unread += 1;
                flow.leave_unread(position);
            }
        }
        self.held.shrink_to_fit();
    }

    pub fn widen(&mut self) {
        self.is_narrow = false;
    }

    pub fn is_narrow(&self) -> bool {
        self.is_narrow
    }

    pub fn is_worth_narrowing(&self) -> bool {
        !self.is_narrow && self.held.capacity() > 2 * WAITING_MAX / NARROWING
    }

    pub fn is_reading(&self) -> bool {
        self.changed_while_reading.is_some()
    }

    /// Forgets all rows except those of tasks that workers have; [`Level::reload`] finds them again. Not while reading.
    pub fn evict(&mut self) {
        self.unread = 0;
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

    /// Has all rows read that are not held, the oldest first whatever their fairness keys.
    pub fn reload(&mut self) {
        self.is_narrow = true;
        self.flows.entry(None).or_default().leave_unread(TaskPosition::first());
    }

    /// Bytes in memory.
    pub fn bytes(&self) -> usize {
        let tasks: usize = self.held.values().map(|held| task_bytes(&held.task)).sum();
        let table = self.held.capacity().next_power_of_two() * size_of::<(TaskPosition, Held)>();
        LEVEL_BYTES + self.flows.len() * FLOW_BYTES + table + tasks
    }

    fn shares(&self) -> Shares {
        Shares { flows: self.flows.len(), divisor: if self.is_narrow { NARROWING } else { 1 } }
    }

    fn flow_of(&self, task: &Task) -> FlowId {
        let own = Some(task.fairness_key.as_str().into());
        match self.flows.get_key_value(&own) {
            Some((known, _)) => known.clone(),
            None => own.filter(|_| self.flows.len() < FLOWS_MAX),
        }
    }

    fn hold(&mut self, flow: FlowId, position: TaskPosition, task: Task) {
        self.insert(position, Held { task, flow, has_row: true });
    }

    fn insert(&mut self, position: TaskPosition, held: Held) {
        self.flows.entry(held.flow.clone()).or_default().waiting.insert(position.clone());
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

    /// Number of tasks in memory.
    pub fn held(&self) -> usize {
        self.held.len()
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

    /// What one flow gets of `all`. That of the other keys may stand for most tasks: it gets as much as all.
    fn of(self, id: &FlowId, all: usize, least: usize) -> usize {
        let share = if id.is_some() { (all / self.flows.max(1)).max(least) } else { all };
        share.div_ceil(self.divisor)
    }
}

/// The most bytes that one more task adds, amortized: it may need a level, a flow and a table of its own.
pub(super) fn added_bytes(task: &Task) -> usize {
    LEVEL_BYTES + FLOW_BYTES + 4 * size_of::<(TaskPosition, Held)>() + task_bytes(task)
}

fn task_bytes(task: &Task) -> usize {
    TASK_BYTES + task.workflow_id.len() + task.fairness_key.len()
}
