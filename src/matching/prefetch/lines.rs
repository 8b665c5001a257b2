//! The spares of each worker, and the decisions when to add, adopt and retire them.
//!
//! # Contract
//! A spare leaves its line exactly once: it is adopted or retired. Retired spares are returned to the caller, which
//! must drop them after it has released its lock.

use std::collections::{BTreeMap, HashMap, VecDeque};

use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::QueueKey;
use prost::Message;
use tokio::time::Instant;

use super::{DEPTH_MAX, GRANT_TIME, HOLD_TIME, RATE_WINDOW};
use crate::matching::Parked;
use crate::memory::Charge;

/// A worker must send this many polls, none of them [`HOLD_TIME`] after the one before, until it gets spares.
pub(super) const WARM_UP_POLLS: usize = 16;
/// Most queues with a grant, most lines, and most spares on one node. Beyond these, polls are not prefetched.
const QUEUES_MAX: usize = 1_024;
const LINES_MAX: usize = 1_024;
const SPARES_MAX: usize = 4_096;
/// Largest encoded poll that is copied. The copies are not charged to the memory budget.
pub(super) const POLL_BYTES_MAX: usize = 2 << 10;
/// Most retired spares that are remembered, for the tasks that are still on their way to them.
const RETIRED_MAX: usize = 2 * SPARES_MAX;

/// The lines of all queues that have, or recently had, a grant.
#[derive(Debug, Default)]
pub(super) struct Lines {
    is_open: bool,
    queues: HashMap<QueueKey, Granted>,
    /// The number of lines in all queues.
    count: usize,
    /// The poll id of every spare in a line, with the memory of its task once that has arrived.
    spares: HashMap<u64, Option<Charge>>,
    /// The retired spares by poll id, with their workers' deployment versions until their tasks are given back.
    retired: BTreeMap<u64, Option<String>>,
}

/// One worker's spares on one queue.
#[derive(Debug)]
pub(super) struct Line {
    /// The worker's poll, without the fields that differ between its polls.
    worker: Poll,
    /// The times of its latest polls, oldest first.
    arrivals: VecDeque<Instant>,
    /// The spares with their creation times, oldest first.
    spares: VecDeque<(Instant, Parked)>,
}

/// The consequences of a worker's poll.
#[derive(Debug, Default)]
pub(super) struct Arrival {
    /// The spare that serves the poll.
    pub adopted: Option<Parked>,
    /// The number of spares to add.
    pub wanted: usize,
    pub retired: Vec<Parked>,
}

#[derive(Debug)]
struct Granted {
    until: Instant,
    /// By worker identity.
    lines: BTreeMap<String, Line>,
}

impl Lines {
    /// Starts to accept grants.
    pub fn open(&mut self) {
        self.is_open = true;
    }

    /// Stops accepting grants, and retires all spares.
    pub fn close(&mut self) -> Vec<Parked> {
        self.is_open = false;
        let retired = self.retire_where(|_, _| true);
        self.queues.clear();
        retired
    }

    /// Returns whether there is nothing that can expire.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Records or renews a grant.
    pub fn grant(&mut self, queue: QueueKey, now: Instant) {
        if self.is_open && (self.queues.len() < QUEUES_MAX || self.queues.contains_key(&queue)) {
            let until = now + GRANT_TIME;
            self.queues.entry(queue).or_insert(Granted { until, lines: BTreeMap::new() }).until = until;
        }
    }

    /// Ends a grant, and retires the queue's spares.
    pub fn revoke(&mut self, queue: &QueueKey) -> Vec<Parked> {
        let lines = self.queues.remove(queue).map(|granted| granted.lines).unwrap_or_default();
        self.retire(lines.into_values())
    }

    /// Records a worker's poll.
    pub fn arrive(&mut self, queue: &QueueKey, poll: &Poll, now: Instant) -> Arrival {
        let Some(granted) = self.queues.get_mut(queue) else { return Arrival::default() };
        let is_granted = now < granted.until;
        let Some(line) = granted.lines.get_mut(&poll.identity) else {
            if is_granted && self.count < LINES_MAX && poll.encoded_len() <= POLL_BYTES_MAX {
                let line = Line { worker: worker_of(poll), arrivals: [now].into(), spares: VecDeque::new() };
                granted.lines.insert(poll.identity.clone(), line);
                self.count += 1;
            }
            return Arrival::default();
        };
        // The sweep may be late, for example if the process was paused.
        if line.is_overdue(now) {
            let line = granted.lines.remove(&poll.identity);
            return Arrival { retired: self.retire(line), ..Arrival::default() };
        }
        if line.worker != worker_of(poll) {
            return Arrival::default();
        }
        line.note_arrival(now);
        let adopted = line.spares.pop_front().map(|(_, spare)| spare);
        if let Some(spare) = &adopted {
            self.spares.remove(&spare.id());
        }
        let room = if is_granted { SPARES_MAX.saturating_sub(self.spares.len()) } else { 0 };
        Arrival { adopted, wanted: line.wanted(now).min(room), retired: Vec::new() }
    }

    /// Adds a spare to its worker's line. Returns it if that line is full or gone.
    pub fn push(&mut self, queue: &QueueKey, identity: &str, spare: Parked, now: Instant) -> Option<Parked> {
        let line = self.queues.get_mut(queue).and_then(|granted| granted.lines.get_mut(identity));
        let fits = |line: &&mut Line| line.spares.len() < DEPTH_MAX && line.worker == worker_of(spare.poll());
        let Some(line) = line.filter(fits) else { return Some(spare) };
        self.spares.insert(spare.id(), None);
        line.spares.push_back((now, spare));
        None
    }

    /// If `poll_id` is a spare, keeps the charge for its task. Without a charge, the spare's line is retired.
    pub fn hold(&mut self, poll_id: u64, charge: impl FnOnce() -> Option<Charge>) -> Vec<Parked> {
        let Some(held) = self.spares.get_mut(&poll_id).filter(|held| held.is_none()) else { return Vec::new() };
        *held = charge();
        if held.is_some() {
            return Vec::new();
        }
        self.retire_where(|_, line| line.spares.iter().any(|(_, spare)| spare.id() == poll_id))
    }

    /// Retires the lines that are overdue, and forgets the grants that have ended.
    pub fn expire(&mut self, now: Instant) -> Vec<Parked> {
        let retired = self.retire_where(|_, line| line.is_overdue(now));
        self.queues.retain(|_, granted| now < granted.until || !granted.lines.is_empty());
        retired
    }

    /// Retires the lines that `selects` accepts.
    pub fn retire_where(&mut self, selects: impl Fn(&QueueKey, &Line) -> bool) -> Vec<Parked> {
        let mut selected = Vec::new();
        for (queue, granted) in &mut self.queues {
            selected.extend(granted.lines.extract_if(.., |_, line| selects(queue, line)).map(|(_, line)| line));
        }
        self.retire(selected)
    }

    /// Retires one spare, if it is in a line.
    pub fn retire_spare(&mut self, poll_id: u64) -> Option<Parked> {
        self.spares.remove(&poll_id)?;
        let mut lines = self.queues.values_mut().flat_map(|granted| granted.lines.values_mut());
        let (_, spare) = lines.find_map(|line| {
            let index = line.spares.iter().position(|(_, spare)| spare.id() == poll_id)?;
            line.spares.remove(index)
        })?;
        self.note_retired(&spare);
        Some(spare)
    }

    /// Returns whether a poll is known to be a retired spare.
    pub fn is_retired(&self, poll_id: u64) -> bool {
        self.retired.contains_key(&poll_id)
    }

    /// Returns the deployment version of a retired spare's worker, but only once.
    pub fn take_retired(&mut self, poll_id: u64) -> Option<String> {
        self.retired.get_mut(&poll_id)?.take()
    }

    fn retire(&mut self, lines: impl IntoIterator<Item = Line>) -> Vec<Parked> {
        let mut retired = Vec::new();
        for line in lines {
            self.count -= 1;
            for (_, spare) in line.spares {
                self.spares.remove(&spare.id());
                self.note_retired(&spare);
                retired.push(spare);
            }
        }
        retired
    }

    fn note_retired(&mut self, spare: &Parked) {
        self.retired.insert(spare.id(), Some(spare.poll().worker_version.clone()));
        if self.retired.len() > RETIRED_MAX {
            self.retired.pop_first();
        }
    }
}

impl Line {
    /// Returns the fields that all polls of the worker share.
    pub fn worker(&self) -> &Poll {
        &self.worker
    }

    /// Returns whether a spare has waited too long, or the worker has stopped polling.
    fn is_overdue(&self, now: Instant) -> bool {
        let since = self.spares.front().map(|(created, _)| created).or(self.arrivals.back());
        since.is_none_or(|since| now.saturating_duration_since(*since) >= HOLD_TIME)
    }

    fn note_arrival(&mut self, now: Instant) {
        if self.arrivals.len() > DEPTH_MAX {
            self.arrivals.pop_front();
        }
        self.arrivals.push_back(now);
    }

    /// Returns the number of spares to add. They are added a quarter of the line at a time, so that their
    /// registrations, claims and deliveries share writes and wake-ups.
    fn wanted(&self, now: Instant) -> usize {
        if self.arrivals.len() < WARM_UP_POLLS {
            return 0;
        }
        let recent = self.arrivals.iter().rev().take_while(|at| now.saturating_duration_since(**at) < RATE_WINDOW);
        // The poll that has just arrived says nothing about the rate.
        let depth = recent.count().saturating_sub(1);
        let missing = depth.saturating_sub(self.spares.len());
        if missing >= depth / 4 { missing } else { 0 }
    }
}

/// Returns a poll without the fields that differ between the polls of one worker.
pub(super) fn worker_of(poll: &Poll) -> Poll {
    Poll { node_id: 0, poll_id: 0, request_id: String::new(), trace: None, is_spare: false, ..poll.clone() }
}
