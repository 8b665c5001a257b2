//! Counts the shard's running attempts on task queues that have a concurrency limit, and reports them to brokers.
//! Running workflows count as the attempts of their namespace's start queue.
//!
//! # Contract
//! This is the shard's half of the protocol in `matching::limiter`. Each running attempt has a permit row. To start an
//! attempt, a broker sends a numbered, single-use ticket. For each limited queue, the shard stores an *owner*, which
//! has two parts: the *ballot* that identifies the only broker that may start attempts, and the *floor*, which is the
//! number below which that broker's tickets are invalid. The owner only ever moves to a higher ballot or a higher
//! floor.
//!
//! A broker asks the shard to count its permits. Each accepted request begins a *stream* of reports: a full report,
//! followed by the changes of each batch. A stream ends with the epoch, and the next leader accepts no ticket until it
//! has been asked to count again.
//!
//! A new leader reads the rows in the background. Until it has them all it accepts no count request, and so no ticket.
//! It only notes the rows that change, and applies those changes again to the result of the read.
//!
//! Permit rows also show that a queue's workers may be busy. A worker without a free slot does not poll, and may send
//! no heartbeats either. So a few of its long attempts get a permit, even on a queue without a limit. These are called
//! silent attempts, and their permits have a `busy_version`, which is the worker's deployment version.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bristlecone_machine::Row;
use bristlecone_proto::node::{CountPermits, PermitReport, QueueKey, QueuePage, QueueSelection, SpilledFlow, Ticket};
use bristlecone_proto::raft::Extent;
use bristlecone_proto::record::{ConcurrencyLimit, LimitOwner, Permit};
use bristlecone_proto::{Message, Required};
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{Direction, Error, Read};

use super::EntityKey;
use crate::loader::report_undecodable;
use crate::matching::{LimitedQueue, Listing, counted_as, rank};
use crate::metadata::concurrency::ConcurrencyLimits;

/// Size of a running attempt without its strings: its tree entry, its entity's key, and the count of its fairness key.
const PERMIT_BYTES: usize = 512;
/// Size of a queue with its id, its owner and the first nodes of its trees.
const QUEUE_BYTES: usize = 1_024;
/// Maximum number of count requests that wait for the rows to be read. Brokers repeat the others.
const POSTPONED_MAX: usize = 4_096;
/// How many attempts of one worker get a `busy_version`. One would mostly do, because the worker polls again when an
/// attempt ends. The others are for attempts that end without a new poll, for example by a timeout.
const SILENT_ATTEMPTS_MAX: u32 = 8;
/// How many workers of a queue and version have such attempts. One such worker is enough to show that the queue's
/// workers may be busy.
const SILENT_WORKERS_MAX: usize = 200;

/// Mirrors the shard's permit rows and owner rows.
#[derive(Debug, Default)]
pub struct Permits {
    /// By entity, run id and scheduled event id.
    granted: BTreeMap<(EntityKey, String, i64), Permit>,
    /// The estimated size of `granted`.
    granted_bytes: usize,
    /// The queues that have an owner or a running attempt.
    queues: BTreeMap<LimitedQueue, Queue>,
    /// The queues whose owner must be sent a report.
    changed: BTreeSet<LimitedQueue>,
    /// Other nodes that must be told a queue's owner.
    bystanders: BTreeSet<(LimitedQueue, u64)>,
    /// `None` once the rows of earlier epochs have been read.
    unread: Option<Unread>,
}

/// The changes and requests that arrive while the rows are being read.
#[derive(Debug, Default)]
struct Unread {
    changed: BTreeMap<(EntityKey, String, i64), Option<Permit>>,
    requests: Vec<CountPermits>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The number of running attempts, by fairness key. No count is 0.
    running: BTreeMap<String, u32>,
    /// The number of permits, by `busy_version` and `busy_worker`. No count is 0, and no map is empty.
    silent: BTreeMap<String, BTreeMap<String, u32>>,
    owner: Option<LimitOwner>,
    stream: Option<Stream>,
}

/// The changes that the owner has not been sent yet.
#[derive(Debug, Default)]
struct Stream {
    /// The number of reports so far.
    sequence: u64,
    keys: BTreeSet<String>,
    tickets: Vec<u64>,
    spilled: Vec<SpilledFlow>,
}

impl Permits {
    /// Creates the permits of a new epoch. The result of [`Permits::read`] must be passed to [`Permits::finish_read`].
    pub fn unread() -> Self {
        Self {
            unread: Some(Unread::default()),
            ..Self::default()
        }
    }

    /// Returns whether the rows of earlier epochs are still being read.
    pub fn is_unread(&self) -> bool {
        self.unread.is_some()
    }

    /// Returns the count requests that can be handled now: all of them, or none while the rows are being read.
    pub fn postpone_if_unread(&mut self, requests: Vec<CountPermits>) -> Vec<CountPermits> {
        let Some(unread) = &mut self.unread else {
            return requests;
        };
        unread.requests.extend(requests);
        unread.requests.truncate(POSTPONED_MAX);
        Vec::new()
    }

    /// Takes over the rows that were read, and returns the postponed count requests.
    pub fn finish_read(&mut self, read: Self) -> Vec<CountPermits> {
        let Unread { changed, requests } = std::mem::replace(self, read).unread.unwrap_or_default();
        for ((entity, run_id, event), permit) in changed {
            self.on_row(&entity, &run_id, event, permit);
        }
        requests
    }

    /// Reads the rows of a shard that consists of `slots`. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn read(rows: &(impl Read + ?Sized), slots: &[Slot]) -> Result<Self, Error> {
        let mut permits = Self::default();
        let owners = slots.first().copied().map(keys::limit_owners);
        for range in slots.iter().copied().map(keys::permits).chain(owners) {
            rows.scan(&range, Direction::Forward, &mut |key, value| {
                if let Ok((_, key)) = Key::parse(key)
                    && let Err(error) = permits.load(key, value)
                {
                    report_undecodable("concurrency limit", &error);
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(permits)
    }

    /// Records that a permit row was written, or deleted if `permit` is `None`. A deleted row need not have existed.
    pub fn on_row(&mut self, entity: &EntityKey, run_id: &str, event: i64, permit: Option<Permit>) {
        let key = (entity.clone(), run_id.to_owned(), event);
        if let Some(unread) = &mut self.unread {
            unread.changed.insert(key, permit);
            return;
        }
        if let Some(freed) = self.granted.remove(&key) {
            self.granted_bytes -= permit_bytes(entity, run_id, &freed);
            self.count(entity, &freed, -1);
        }
        if let Some(permit) = permit {
            self.granted_bytes += permit_bytes(entity, run_id, &permit);
            self.count(entity, &permit, 1);
            self.granted.insert(key, permit);
        }
    }

    /// Returns the estimated memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.granted_bytes + self.queues.len() * QUEUE_BYTES
    }

    /// Returns the rows that free all permits of an entity.
    pub fn deletions(&self, entity: &EntityKey) -> Vec<Row> {
        let from = self
            .granted
            .range((entity.clone(), String::new(), i64::MIN)..)
            .map(|(key, _)| key);
        from.take_while(|(holder, ..)| holder == entity)
            .map(|(_, run_id, event)| Row::Permit {
                run_id: run_id.clone(),
                scheduled_event_id: *event,
                permit: None,
            })
            .collect()
    }

    /// Returns whether another attempt of this queue, version and worker should get a `busy_version`.
    pub fn wants_silent_attempt(&self, id: &LimitedQueue, version: &str, worker: &str) -> bool {
        let Some(workers) = self.queues.get(id).and_then(|queue| queue.silent.get(version)) else {
            return true;
        };
        workers
            .get(worker)
            .map_or(workers.len() < SILENT_WORKERS_MAX, |count| *count < SILENT_ATTEMPTS_MAX)
    }

    /// Lists the queues that have an attempt with a `busy_version`.
    pub fn list_silent_attempts(&self, selection: QueueSelection) -> QueuePage {
        let namespace_id = selection.namespace_id.clone();
        let mut listing = Listing::new(selection);
        let from = self.queues.range(LimitedQueue::new(&namespace_id, "")..);
        for (id, queue) in from.take_while(|(id, _)| id.namespace_id == namespace_id) {
            for version in queue.silent.keys() {
                listing.add_silent_attempt(&id.key(), version);
            }
        }
        QueuePage {
            lacks_attempts: self.is_unread(),
            ..listing.into_page()
        }
    }

    /// Returns the queue's owner.
    pub fn owner(&self, queue: &LimitedQueue) -> Option<LimitOwner> {
        self.queues.get(queue)?.owner
    }

    /// Makes `owner` the queue's owner and begins a stream, unless a later owner or floor is known. Returns whether it
    /// did, in which case the caller must store the owner before the next call of [`Permits::take_reports`].
    pub fn accept(&mut self, id: &LimitedQueue, owner: LimitOwner) -> bool {
        let queue = self.queues.entry(id.clone()).or_default();
        let known = queue.owner.filter(|known| known.generation == owner.generation);
        if known.is_some_and(|known| (rank(known.ballot), known.floor) >= (rank(owner.ballot), owner.floor)) {
            self.tell(id, owner.ballot.unwrap_or_default().node_id);
            return false;
        }
        queue.owner = Some(owner);
        queue.stream = Some(Stream {
            keys: queue.running.keys().cloned().collect(),
            ..Stream::default()
        });
        self.changed.insert(id.clone());
        true
    }

    /// Returns whether a ticket permits a start under `limit`.
    pub fn permits(&self, id: &LimitedQueue, limit: &ConcurrencyLimit, ticket: &Ticket) -> bool {
        let Some(Queue {
            owner: Some(owner),
            stream: Some(_),
            ..
        }) = self.queues.get(id)
        else {
            return false;
        };
        ticket.version == limit.version && ticket.ballot == owner.ballot && ticket.number >= owner.floor
    }

    /// Records that the claim of a permitted ticket is decided. The next report tells the broker to stop counting it.
    pub fn redeem(&mut self, id: LimitedQueue, ticket: &Ticket) {
        if let Some(stream) = self.queues.get_mut(&id).and_then(|queue| queue.stream.as_mut()) {
            stream.tickets.push(ticket.number);
            self.changed.insert(id);
        }
    }

    /// Adds to a queue's next report the fairness keys whose tasks were dropped from memory or read back
    /// (`backlog/level/spill.rs`).
    pub fn report_spilled(&mut self, id: LimitedQueue, mut flows: Vec<SpilledFlow>) {
        if let Some(stream) = self.queues.get_mut(&id).and_then(|queue| queue.stream.as_mut()) {
            stream.spilled.append(&mut flows);
            self.changed.insert(id);
        }
    }

    /// Schedules a report for every queue, to its owner and to its current broker. From these reports, a broker learns
    /// that earlier ones were lost, that the shard has a new leader, or that the owner has changed.
    pub fn announce(&mut self, broker_of: impl Fn(&QueueKey) -> u64) {
        let owned = self.queues.iter().filter(|(_, queue)| queue.owner.is_some());
        for id in owned.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.tell(&id, broker_of(&id.key()));
            self.changed.insert(id);
        }
    }

    /// Returns the queues that have an owner but no longer have a limit.
    pub fn obsolete(&self, limits: &ConcurrencyLimits) -> Vec<LimitedQueue> {
        let owned = self
            .queues
            .iter()
            .filter(|(_, queue)| queue.owner.is_some())
            .map(|(id, _)| id);
        owned
            .filter(|id| limits.get(&id.namespace_id, &id.name).is_none())
            .cloned()
            .collect()
    }

    /// Records that a queue's owner row was deleted.
    pub fn disown(&mut self, id: &LimitedQueue) {
        if let Some(queue) = self.queues.remove(id).filter(|queue| !queue.running.is_empty()) {
            self.queues.insert(
                id.clone(),
                Queue {
                    owner: None,
                    stream: None,
                    ..queue
                },
            );
        }
    }

    /// Returns the reports to send, each with its receiver. Call this only when all recorded rows have been applied.
    pub fn take_reports(&mut self, extent: Extent) -> Vec<(u64, PermitReport)> {
        let empty = |id: &LimitedQueue, owner| PermitReport {
            queue: Some(id.key()),
            group_id: extent.group_id,
            extent: Some(extent),
            owner: Some(owner),
            ..PermitReport::default()
        };
        let mut reports = Vec::new();
        for id in std::mem::take(&mut self.changed) {
            let Some(Queue {
                running,
                owner: Some(owner),
                stream,
                ..
            }) = self.queues.get_mut(&id)
            else {
                continue;
            };
            let mut report = empty(&id, *owner);
            if let Some(stream) = stream {
                stream.sequence += 1;
                report.sequence = stream.sequence;
                report.tickets = std::mem::take(&mut stream.tickets);
                report.spilled = std::mem::take(&mut stream.spilled);
                for key in std::mem::take(&mut stream.keys) {
                    let count = running.get(&key).copied().unwrap_or(0);
                    report.running.insert(key, count);
                }
            }
            reports.push((owner.ballot.unwrap_or_default().node_id, report));
        }
        for (id, node) in std::mem::take(&mut self.bystanders) {
            reports.extend(self.owner(&id).map(|owner| (node, empty(&id, owner))));
        }
        reports
    }

    /// Schedules a report to `node` that only names the owner. If `node` is the owner itself, schedules its usual
    /// report instead.
    fn tell(&mut self, id: &LimitedQueue, node: u64) {
        if self
            .owner(id)
            .and_then(|owner| owner.ballot)
            .is_some_and(|ballot| ballot.node_id == node)
        {
            self.changed.insert(id.clone());
        } else {
            self.bystanders.insert((id.clone(), node));
        }
    }

    fn count(&mut self, entity: &EntityKey, permit: &Permit, change: i32) {
        let id = LimitedQueue::new(entity.namespace_id(), &permit.task_queue);
        let queue = self.queues.entry(id.clone()).or_default();
        let key = counted_as(permit);
        add_to_count(&mut queue.running, &key, change);
        if let Some(version) = &permit.busy_version {
            let workers = queue.silent.entry(version.clone()).or_default();
            add_to_count(workers, &permit.busy_worker, change);
            if workers.is_empty() {
                queue.silent.remove(version);
            }
        }
        if let Some(stream) = &mut queue.stream {
            stream.keys.insert(key);
            self.changed.insert(id);
        } else if queue.owner.is_none() && queue.running.is_empty() {
            self.queues.remove(&id);
        }
    }

    fn load(&mut self, key: Key<'_>, value: &[u8]) -> Result<(), prost::DecodeError> {
        match key {
            Key::Permit {
                namespace,
                workflow,
                run,
                event,
            } if !planted!(PermitsForgotten) => {
                let entity = EntityKey::new(&namespace.to_string(), &workflow);
                self.on_row(&entity, &run.to_string(), event, Some(Permit::decode(value)?));
            }
            Key::LimitOwner { namespace, queue } => {
                let owner = LimitOwner::decode(value)?;
                if let Err(error) = owner.ballot.required("LimitOwner.ballot") {
                    tracing::error!(%error, "ignoring the stored owner of a concurrency limit");
                    return Ok(());
                }

                self.queues
                    .entry(LimitedQueue::new(&namespace.to_string(), &queue))
                    .or_default()
                    .owner = Some(owner);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns whether a count request is meant for a shard: the request names the shard, or lists the shards that the
/// broker knows and this shard is not among them.
pub fn is_asked_to_count(request: &CountPermits, group_id: u64) -> bool {
    let CountPermits {
        group_ids,
        known_group_ids,
        ..
    } = request;
    group_ids.contains(&group_id) || !(known_group_ids.is_empty() || known_group_ids.contains(&group_id))
}

/// Returns the key of a queue's owner row, which belongs in the shard's first slot.
pub fn owner_key(queue: &LimitedQueue) -> Key<'_> {
    Key::LimitOwner {
        namespace: Id::new(&queue.namespace_id),
        queue: queue.name.as_str().into(),
    }
}

fn add_to_count(counts: &mut BTreeMap<String, u32>, key: &str, change: i32) {
    let count = counts.remove(key).unwrap_or(0).saturating_add_signed(change);
    if count > 0 {
        counts.insert(key.to_owned(), count);
    }
}

fn permit_bytes(entity: &EntityKey, run_id: &str, permit: &Permit) -> usize {
    PERMIT_BYTES + entity.workflow_id().len() + run_id.len() + permit.encoded_len()
}

#[cfg(test)]
mod tests;
