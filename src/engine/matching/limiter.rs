//! Enforces the concurrency limit of one task queue, or the workflow limits of one namespace, at its broker.
//!
//! The brokers own the limiters (`broker/limits.rs`). A limiter sends a *count request* to a shard, which responds with
//! a *stream* of numbered reports: the first has all its counts, and later ones have the changes. Each request has a
//! *floor*, a ticket number that identifies the stream. Once the shard has committed the request, tickets with a lower
//! number are void. A *recount* is a new request to a shard that was already counted.
//!
//! # Contract
//! The shards hold the authoritative count: they store one permit row for each running attempt. A broker's *limiter*
//! maintains an upper bound on the number of those rows. A shard starts an attempt only if the claim has a *ticket*,
//! and the limiter issues a ticket only while its bound is below the limit. The bound is the sum of the counts that the
//! shards last reported, plus the tickets that no report has included yet.
//!
//! Two nodes may both consider themselves the broker. So each limiter has a *ballot*, which works like a Raft term, and
//! issues no ticket until **every** shard has committed that ballot and reported its counts. A shard never returns to a
//! lower ballot, so by then no earlier broker can start anything. A new ballot is derived from the clock, but safety
//! does not depend on the clock.
//!
//! The limiter does not use the shard map to decide whether every shard has reported, because the map may be stale.
//! Instead, each report names its slots, and the reports must cover each slot exactly once. After a split, the new
//! shard inherits its parent's ballot and accepts no ticket until it has been counted. The parent's counts from before
//! the split therefore remain an upper bound for both shards.
//!
//! | Event | Consequence |
//! | --- | --- |
//! | A claim's outcome is unknown | Its ticket keeps counting. A *recount* of the shard includes it or voids it |
//! | A report is lost | The next one reveals the gap, and causes a recount. Shards report at least every ten seconds |
//! | A shard has a new leader | The shard reports this, and refuses tickets until a recount |
//! | A shard splits | Both halves report this. Once one half is counted, no ticket is issued until the other is too |
//! | A shard does not respond | Its permits still count. After one failed claim, only other shards get tickets |
//! | A shard reports a higher ballot | After a pause, the limiter starts over with an even higher ballot |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::start_queue::{self, Lane};
use bristlecone_proto::node::{CountPermits, KeyStatus, PermitReport, QueueKey, Throttle, Ticket};
use bristlecone_proto::raft::Extent;
use bristlecone_proto::record::{Ballot, ConcurrencyLimit, LimitOwner};
use bristlecone_runtime::planted;
use tokio::time::Instant;

use super::holders::{Holders, key_of_class};
use super::spilled::SpilledFlows;
use crate::metadata::slots;

/// Most running attempts on a limited queue, whatever its limits. It bounds the size of limiters and reports.
pub const RUNNING_MAX: u32 = 150_000;
/// Bounds on the pause between two count requests to a shard, each of which costs a log entry. It doubles while the
/// shard does not respond. It begins short, because a shard ignores requests until it has learned of a new limit.
const COUNT_PAUSE_MIN: Duration = Duration::from_millis(50);
const COUNT_PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long a limiter that has seen a higher ballot waits before it competes again. Two brokers thus take turns, and
/// both make progress.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(1);
/// Size of a count or a ticket, with a fairness key of maximum length.
pub(super) const COUNT_BYTES: usize = 160;

/// Identifies an activity task queue, or a start queue, that has or had a concurrency limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LimitedQueue {
    /// The id of the queue's namespace.
    pub namespace_id: String,
    /// The queue's name.
    pub name: String,
}

/// A broker's upper bound on the running attempts of one queue.
#[derive(Debug)]
pub(crate) struct Limiter {
    limit: Arc<ConcurrencyLimit>,
    ballot: Ballot,
    /// The shards that are in the map or have sent a report.
    shards: BTreeMap<u64, Shard>,
    /// No count request is sent before this time.
    first_ask_at: Instant,
    /// Whether the counts cover each slot exactly once.
    is_covered: bool,
    /// When to send a count request to the shards that are not in `shards`, such as the child of a split. Set while a
    /// split has left the counts incomplete.
    search_at: Option<Instant>,
    next_ticket: u64,
    /// The tickets that no report has accounted for, each with its shard and its fairness key.
    tickets: BTreeMap<u64, (u64, String)>,
    used: Used,
    spilled: SpilledFlows,
}

#[derive(Debug)]
struct Shard {
    /// The floor and the sequence number of the last report that was applied.
    stream: Option<(u64, u64)>,
    /// The slots that the stream covers, if its reports name them.
    extent: Option<Extent>,
    /// The reported counts, by fairness key. A key without permits has no entry.
    running: BTreeMap<String, u32>,
    /// Set during a recount: the lowest floor that ends it.
    awaits_floor: Option<u64>,
    /// The earliest time for the next count request, and the pause that will follow it.
    ask_at: Instant,
    pause: Duration,
}

/// The sums of all reported counts and open tickets.
#[derive(Debug, Default)]
struct Used {
    total: u32,
    /// A key without permits has no entry.
    by_key: BTreeMap<String, u32>,
    /// Set for a start queue. There, the keys of `by_key` are not fairness keys but classes of runs (`holders.rs`).
    holders: Option<Holders>,
}

impl LimitedQueue {
    /// Creates the id of the activity queue `name`.
    pub fn new(namespace_id: &str, name: &str) -> Self {
        Self {
            namespace_id: namespace_id.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Returns the id of an activity queue.
    pub fn of(key: &QueueKey) -> Self {
        Self::new(&key.namespace_id, &key.name)
    }

    /// Returns the key that matching uses for the queue.
    pub fn key(&self) -> QueueKey {
        let kind = crate::metadata::concurrency::limited_kind(&self.name).into();
        QueueKey {
            namespace_id: self.namespace_id.clone(),
            name: self.name.clone(),
            kind,
        }
    }
}

/// Returns the sort key of a ballot.
pub fn rank(ballot: Option<Ballot>) -> (u64, u64) {
    ballot.map_or((0, 0), |ballot| (ballot.term, ballot.node_id))
}

impl Limiter {
    /// Creates a limiter that asks the shards `groups` for their counts from `ask_at` on. `ballot` must be unused.
    pub fn new(limit: Arc<ConcurrencyLimit>, ballot: Ballot, groups: &[u64], ask_at: Instant) -> Self {
        let shards = groups.iter().map(|id| (*id, Shard::uncounted(ask_at))).collect();
        let holders = (!limit.workflow_types.is_empty()).then(Holders::default);
        let tickets = BTreeMap::new();
        let used = Used {
            holders,
            ..Used::default()
        };
        Self {
            limit,
            ballot,
            shards,
            first_ask_at: ask_at,
            is_covered: false,
            search_at: None,
            next_ticket: 0,
            tickets,
            used,
            spilled: SpilledFlows::default(),
        }
    }

    pub fn limit(&self) -> &Arc<ConcurrencyLimit> {
        &self.limit
    }

    pub fn term(&self) -> u64 {
        self.ballot.term
    }

    /// Applies a changed limit or shard map. Returns `false` if a new limiter is needed, because the limit has a new
    /// generation, as it does when it was removed and set again.
    pub fn update(&mut self, limit: &Arc<ConcurrencyLimit>, groups: &[u64]) -> bool {
        let continues = limit.generation == self.limit.generation;
        if continues {
            if std::mem::replace(&mut self.limit, Arc::clone(limit)).version != limit.version {
                self.spilled.on_all_freed();
            }
            for group_id in groups {
                self.shards
                    .entry(*group_id)
                    .or_insert_with(|| Shard::uncounted(self.first_ask_at));
            }
        }
        continues
    }

    /// Returns the number of permits in use.
    pub fn used(&self) -> u32 {
        self.used.total
    }

    /// Returns whether the counts cover all shards. Until then, nothing may start.
    pub fn is_covered(&self) -> bool {
        self.is_covered || planted!(SilentShardUncounted)
    }

    /// Returns the runs that hold the permits of a start queue.
    pub(super) fn holders(&self) -> &Holders {
        self.used.holders.as_ref().unwrap_or(Holders::none())
    }

    /// Returns the estimated memory use in bytes.
    pub fn bytes(&self) -> usize {
        let reported: usize = self.shards.values().map(|shard| shard.running.len()).sum();
        // In a start queue, `Holders` has four more counts for each class: by key and by rank, both for the run's type
        // and for all types.
        let copies = if self.used.holders.is_some() { 5 } else { 1 };
        let counts = reported + copies * self.used.by_key.len() + self.tickets.len();
        size_of::<Self>() + self.shards.len() * size_of::<(u64, Shard)>() + counts * COUNT_BYTES + self.spilled.bytes()
    }

    /// Returns why no task of the queue may start, or `Throttle::None` if the queue as a whole has room.
    pub fn queue_throttle(&self) -> Throttle {
        if !self.is_covered() {
            Throttle::Counting
        } else if self.used.total >= self.limit.queue_max.unwrap_or(RUNNING_MAX) {
            Throttle::Queue
        } else {
            Throttle::None
        }
    }

    /// Returns whether a fairness key is below its own limit.
    pub fn has_room_for(&self, key: &str) -> bool {
        !self.is_at_key_limit("", key)
    }

    /// Returns whether an activity with this fairness key may start, as far as its key is concerned.
    pub fn admits(&self, key: &str) -> bool {
        self.has_room_for(key) && !self.spilled.awaits_recall(key)
    }

    /// Returns whether a limit on a fairness key stops its tasks. In a start queue, `version` is their lane.
    pub fn is_at_key_limit(&self, version: &str, key: &str) -> bool {
        self.used.is_at_key_limit(&self.limit, version, key)
    }

    pub(super) fn spilled(&self) -> &SpilledFlows {
        &self.spilled
    }

    pub(super) fn spilled_mut(&mut self) -> &mut SpilledFlows {
        &mut self.spilled
    }

    /// Recalls the spilled flows (`spilled.rs`) whose keys are below their limit again. Does nothing until all shards
    /// are counted, because incomplete counts would show room for too many keys.
    pub fn recall_flows(&mut self, now: Instant) {
        if self.is_covered() {
            self.spilled
                .recall(|version, key| self.used.is_at_key_limit(&self.limit, version, key), now);
        }
    }

    /// Stops waiting for old requests to spill or recall flows. Returns whether there were any.
    pub fn expire_spill_requests(&mut self, now: Instant) -> bool {
        let late = self.spilled.late_shards(now);
        for group_id in &late {
            self.recount(*group_id);
        }
        self.spilled.expire_spill_requests(now) || !late.is_empty()
    }

    /// Returns whether tickets may be issued for a shard's tasks, which is not the case while its counts are awaited.
    /// Without this rule, a shard that does not respond would collect all free permits.
    pub fn trusts(&self, group_id: u64) -> bool {
        self.shards
            .get(&group_id)
            .is_some_and(|shard| shard.awaits_floor.is_none())
    }

    /// Takes a permit. The caller has checked [`Limiter::queue_throttle`], [`Limiter::has_room_for`] and
    /// [`Limiter::trusts`].
    pub fn issue(&mut self, group_id: u64, key: &str) -> Ticket {
        let number = self.next_ticket;
        self.next_ticket += 1;
        self.tickets.insert(number, (group_id, key.to_owned()));
        self.used.replace(key, 0, 1);
        Ticket {
            ballot: Some(self.ballot),
            number,
            version: self.limit.version,
        }
    }

    /// Frees the permit of a ticket that certainly started nothing.
    pub fn refund(&mut self, ticket: &Ticket) {
        if ticket.ballot == Some(self.ballot) {
            self.close_ticket(ticket.number);
        }
    }

    /// Begins a recount of a shard, unless a recount is already in progress. A recount in progress covers all tickets,
    /// because no ticket is issued for the shard until it ends.
    pub fn recount(&mut self, group_id: u64) {
        if let Some(shard) = self
            .shards
            .get_mut(&group_id)
            .filter(|shard| shard.awaits_floor.is_none())
        {
            // The next count request has at least this floor.
            shard.awaits_floor = Some(self.next_ticket + 1);
            self.spilled.forget_shard(group_id);
            metrics::counter!("concurrency_limit_recounts").increment(1);
        }
    }

    /// Returns the count request that is due, if any.
    pub fn take_request(&mut self, queue: &LimitedQueue, now: Instant) -> Option<CountPermits> {
        let mut group_ids = Vec::new();
        for (id, shard) in self
            .shards
            .iter_mut()
            .filter(|(_, shard)| shard.awaits_floor.is_some() && shard.ask_at <= now)
        {
            shard.ask_at = now + shard.pause;
            shard.pause = COUNT_PAUSE_MAX.min(2 * shard.pause);
            group_ids.push(*id);
        }
        let mut known_group_ids = Vec::new();
        if self.search_at.is_some_and(|at| at <= now) {
            self.search_at = Some(now + COUNT_PAUSE_MAX);
            known_group_ids.extend(self.shards.keys().copied());
        }
        if group_ids.is_empty() && known_group_ids.is_empty() {
            return None;
        }
        // Each request has its own floor, which identifies the stream of reports that it begins.
        self.next_ticket += 1;
        let owner = LimitOwner {
            generation: self.limit.generation,
            ballot: Some(self.ballot),
            floor: self.next_ticket,
        };
        Some(CountPermits {
            queue: Some(queue.key()),
            owner: Some(owner),
            group_ids,
            known_group_ids,
        })
    }

    /// Returns when [`Limiter::take_request`] has the next request.
    pub fn next_request(&self) -> Option<Instant> {
        let awaited = self.shards.values().filter(|shard| shard.awaits_floor.is_some());
        awaited.map(|shard| shard.ask_at).chain(self.search_at).min()
    }

    /// Applies a shard's report. Reports may be lost, repeated or out of order.
    pub fn on_report(&mut self, report: PermitReport, now: Instant) {
        let Some(owner) = report.owner.filter(|owner| owner.generation == self.limit.generation) else {
            return;
        };
        let group_id = report.group_id;
        self.shards
            .entry(group_id)
            .or_insert_with(|| Shard::uncounted(self.first_ask_at));
        if rank(owner.ballot) > rank(Some(self.ballot)) {
            let ballot = Ballot {
                term: rank(owner.ballot).0.saturating_add(1),
                ..self.ballot
            };
            let groups: Vec<u64> = self.shards.keys().copied().collect();
            *self = Self::new(Arc::clone(&self.limit), ballot, &groups, now + TAKEOVER_PAUSE);
            return;
        }
        if owner.ballot != Some(self.ballot) {
            return;
        }

        let Some(shard) = self.shards.get(&group_id) else {
            return;
        };
        let (floor, sequence) = shard.stream.unwrap_or_default();
        // Report 1 begins a stream. A report with the number 0 has no counts, as after a change of leader, so it causes
        // a recount, like a gap in the numbers.
        if owner.floor > floor && report.sequence == 1 {
            self.begin_stream(&report, owner.floor, now);
            self.apply(owner.floor, report);
            self.check_coverage(now);
        } else if (owner.floor, report.sequence) == (floor, sequence + 1) {
            self.apply(floor, report);
        } else if owner.floor >= floor && (report.sequence == 0 || (owner.floor, report.sequence) > (floor, sequence)) {
            self.recount(group_id);
        }
    }

    /// Returns the shards whose counts are awaited.
    pub fn uncounted_shards(&self) -> Vec<u64> {
        self.shards.keys().copied().filter(|id| !self.trusts(*id)).collect()
    }

    /// Returns the fairness keys that use a permit or have a limit of their own. A key may be returned twice.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.used
            .by_key
            .keys()
            .chain(self.limit.key_max.keys())
            .map(String::as_str)
    }

    /// Returns the fairness keys that use permits, each with their number.
    pub fn running(&self) -> impl Iterator<Item = (&str, u32)> {
        self.used.by_key.iter().map(|(key, count)| (key.as_str(), *count))
    }

    /// Describes a fairness key for which the broker holds `waiting` tasks.
    pub fn describe_key(&self, key: &str, waiting: usize) -> KeyStatus {
        let throttle = if self.has_room_for(key) {
            self.queue_throttle()
        } else {
            Throttle::Key
        };
        let running = self.used.of(key).into();
        let waiting = waiting as u64;
        KeyStatus {
            fairness_key: key.to_owned(),
            running,
            waiting,
            max: self.max_of(key),
            throttle: throttle.into(),
        }
    }

    fn max_of(&self, key: &str) -> Option<u32> {
        start_queue::key_max(&self.limit, key)
    }

    /// Drops what a full report replaces: the shard's extent and counts, and its tickets below `floor`.
    fn begin_stream(&mut self, report: &PermitReport, floor: u64, now: Instant) {
        let group_id = report.group_id;
        let Some(shard) = self.shards.get_mut(&group_id) else {
            return;
        };
        shard.extent = report.extent;
        self.spilled.forget_shard(group_id);
        self.spilled.on_all_freed();
        for (key, count) in std::mem::take(&mut shard.running) {
            self.used.replace(&key, count, 0);
        }
        if shard.awaits_floor.take_if(|awaited| *awaited <= floor).is_some() {
            shard.ask_at = now + COUNT_PAUSE_MIN;
            shard.pause = COUNT_PAUSE_MIN;
        }
        let void = self.tickets.range(..floor).filter(|(_, (of, _))| *of == group_id);
        for number in void.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.close_ticket(number);
        }
    }

    fn apply(&mut self, floor: u64, report: PermitReport) {
        let Some(shard) = self.shards.get_mut(&report.group_id) else {
            return;
        };
        shard.stream = Some((floor, report.sequence));
        for (key, count) in report.running {
            self.used.replace(&key, shard.running.remove(&key).unwrap_or(0), count);
            self.spilled.on_freed(self.used.fairness_key(&key));
            if count > 0 {
                shard.running.insert(key, count);
            }
        }
        // Ignore the spilled flows of a shard that is being recounted. It might not respond to a recall, and it reports
        // its flows again anyway.
        if shard.awaits_floor.is_none() {
            for flow in report.spilled {
                self.spilled.on_report(report.group_id, flow);
            }
        }
        for number in report.tickets {
            self.close_ticket(number);
        }
    }

    /// Decides whether the counts cover each slot exactly once, and asks for those that are outdated or missing.
    fn check_coverage(&mut self, now: Instant) {
        let mut extents: Vec<Extent> = self.shards.values().filter_map(|shard| shard.extent).collect();
        if extents
            .iter()
            .all(|extent| extent.generation <= slots::FIRST_GENERATION)
        {
            // All counts are from before the cluster's first split. Every shard map lists the shards of that time, so
            // it is enough that each known shard has reported.
            self.is_covered = self.shards.values().all(|shard| shard.stream.is_some());
            return;
        }
        extents.sort_by_key(|extent| extent.first_slot);
        // A shard keeps its lower slots, so of two extents that overlap, the one that starts first is the older.
        let neighbors = extents.iter().zip(extents.iter().skip(1));
        let mut outdated: Vec<u64> = neighbors
            .filter(|(low, high)| low.end_slot > high.first_slot)
            .map(|(low, _)| low.group_id)
            .collect();
        outdated.extend(
            self.shards
                .iter()
                .filter(|(_, shard)| shard.extent.is_none())
                .map(|(id, _)| *id),
        );
        for group_id in outdated {
            self.recount(group_id);
        }
        let mut ranges = extents.iter().map(slots::of_extent);
        let end = ranges.try_fold(slots::ALL.start, |next, range| {
            (range.start == next).then_some(range.end)
        });
        self.is_covered = end == Some(slots::ALL.end);
        self.search_at = (!self.is_covered).then(|| self.search_at.unwrap_or(now + COUNT_PAUSE_MIN));
    }

    fn close_ticket(&mut self, number: u64) {
        if let Some((_, key)) = self.tickets.remove(&number) {
            self.used.replace(&key, 1, 0);
            self.spilled.on_freed(self.used.fairness_key(&key));
        }
    }
}

impl Shard {
    /// Returns a shard that is asked for its counts from `ask_at` on.
    fn uncounted(ask_at: Instant) -> Self {
        let running = BTreeMap::new();
        Self {
            stream: None,
            extent: None,
            running,
            // Any floor ends the first count.
            awaits_floor: Some(0),
            ask_at,
            pause: COUNT_PAUSE_MIN,
        }
    }
}

impl Used {
    /// Returns the fairness key of a name under which permits are counted.
    fn fairness_key<'a>(&self, name: &'a str) -> &'a str {
        if self.holders.is_some() {
            key_of_class(name)
        } else {
            name
        }
    }

    fn is_at_key_limit(&self, limit: &ConcurrencyLimit, version: &str, key: &str) -> bool {
        match &self.holders {
            Some(holders) => holders.is_at_key_limit(limit, Lane::parse(version), key),
            None => start_queue::key_max(limit, key).is_some_and(|max| self.of(key) >= max),
        }
    }

    fn of(&self, key: &str) -> u32 {
        self.by_key.get(key).copied().unwrap_or(0)
    }

    /// Subtracts `old` from the sums and adds `new`, as when a shard's count for `key` changes or a ticket is closed.
    fn replace(&mut self, key: &str, old: u32, new: u32) {
        self.total = self.total.saturating_sub(old).saturating_add(new);
        if let Some(holders) = &mut self.holders {
            holders.replace(key, old, new);
        }
        match self.of(key).saturating_sub(old).saturating_add(new) {
            0 => self.by_key.remove(key),
            sum => self.by_key.insert(key.to_owned(), sum),
        };
    }
}
