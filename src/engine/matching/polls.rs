//! The polls that wait on this node.
//!
//! `Queues::park` adds each worker's poll here, and registers it with the queue's broker. A shard's leader then
//! *delivers* a started task to the poll. The delivery carries an *undo message*: the input that makes the shard
//! reverse the start.
//!
//! # Contract
//! A poll ends exactly once: with a delivery, an empty response or a rejection, at its deadline, or when its client
//! disconnects (the [`Parked`] is dropped). If a task is delivered to a poll that has ended, it is handed back so that
//! its start can be undone.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_proto::Message;
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::{Deliver, PollRegister, QueueKey, Undelivered, deliver};
use bristlecone_runtime::millis;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::Queues;

/// Most polls that wait on one node.
const POLLS_MAX: usize = 200_000;
/// How many worker shutdowns a node remembers, and for how long.
const SHUTDOWNS_MAX: usize = 10_000;
const SHUTDOWN_RETENTION: Duration = Duration::from_secs(30);

/// How many delivered tasks a node remembers, to recognize duplicates.
const SERVED_MAX: usize = 20_000;

/// The polls that wait on this node, by id.
#[derive(Debug, Default)]
pub struct Polls {
    waiting: Arc<Mutex<HashMap<u64, Waiting>>>,
    /// When each worker instance announced its shutdown, by queue and instance key.
    gone: Mutex<HashMap<(QueueKey, String), Instant>>,
    last_id: AtomicU64,
    /// Recent deliveries. A retried claim can deliver the same task twice, and this list detects the duplicate. Each
    /// entry is a poll id and an undo message. The message is kept encoded, because it takes 2 KiB when decoded.
    served: Mutex<VecDeque<(u64, Vec<u8>)>>,
    /// The highest id of a poll that may have been served although `served` does not list it.
    forgotten_id: AtomicU64,
}

#[derive(Debug)]
struct Waiting {
    queue: QueueKey,
    poll: Poll,
    until: Instant,
    deliver: oneshot::Sender<Option<Delivered>>,
}

/// A started task that was delivered to a poll.
#[derive(Debug)]
pub struct Delivered {
    /// The task.
    pub task: deliver::Task,
    /// The Raft group of the shard that started the task.
    pub group_id: u64,
    /// The node that delivered the task, which was the shard's leader.
    pub from: u64,
    /// The backlog size to report to the worker.
    pub backlog_count_hint: i64,
    /// The suggested change in the worker's number of pollers; 0 for no suggestion.
    pub poller_delta: i32,
    poll_id: u64,
    give_back: Box<Undelivered>,
}

/// A poll was rejected because a node has reached its limit on polls or task queues.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("too many task queues are being polled, or too many polls are waiting; retry later")]
pub struct PollRejected;

/// A waiting poll. Dropping it cancels the poll.
#[derive(Debug)]
pub struct Parked {
    queues: Queues,
    queue: QueueKey,
    id: u64,
    poll: Poll,
    until: Instant,
    delivered: oneshot::Receiver<Option<Delivered>>,
}

impl Polls {
    /// Creates an empty set of polls. `first_id` must differ at each start of the node, because brokers may still hold
    /// polls of the previous process.
    pub(super) fn new(first_id: u64) -> Self {
        Self {
            last_id: AtomicU64::new(first_id),
            forgotten_id: AtomicU64::new(first_id),
            ..Self::default()
        }
    }

    /// Assigns an id to a poll and adds it to the waiting polls. The poll ends immediately if its worker has shut down,
    /// and is rejected if too many polls are waiting.
    pub(super) fn park(&self, queues: Queues, queue: QueueKey, mut poll: Poll, until: Instant) -> Parked {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        poll.poll_id = id;
        let (deliver, delivered) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        if self.is_gone(&queue, &poll.worker_instance_key) {
            // The poll was in transit when its worker shut down, and the worker is waiting for it to end.
            drop(deliver.send(None));
        } else if waiting.len() < POLLS_MAX {
            // Beyond the limit the sender is dropped, which rejects the poll.
            waiting.insert(
                id,
                Waiting {
                    queue: queue.clone(),
                    poll: poll.clone(),
                    until,
                    deliver,
                },
            );
        }
        drop(waiting);
        Parked {
            queues,
            queue,
            id,
            poll,
            until,
            delivered,
        }
    }

    /// Returns the ids of the waiting polls, oldest first.
    pub(super) fn ids(&self) -> Vec<u64> {
        let mut ids: Vec<u64> = self.waiting.lock().keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// Returns a registration for each of the given polls that is still waiting.
    pub(super) fn registrations(&self, ids: &[u64]) -> Vec<PollRegister> {
        let now = Instant::now();
        let waiting = self.waiting.lock();
        ids.iter()
            .filter_map(|id| waiting.get(id))
            .map(|w| registration(&w.queue, &w.poll, w.until, now))
            .collect()
    }

    /// Fails polls for which the broker has no capacity.
    pub(super) fn reject(&self, ids: &[u64]) {
        let mut waiting = self.waiting.lock();
        for id in ids {
            waiting.remove(id);
        }
    }

    /// Ends a poll without a task, at the request of its broker.
    pub(super) fn return_empty(&self, id: u64) {
        if let Some(waiting) = self.waiting.lock().remove(&id) {
            drop(waiting.deliver.send(None));
        }
    }

    /// Hands a started task to its poll.
    ///
    /// # Errors
    /// Returns the delivery if the poll has ended, unless it is a duplicate of the task that the poll received.
    pub(super) fn deliver(&self, from: u64, mut delivery: Box<Deliver>) -> Result<(), Box<Deliver>> {
        // Lock `served` first, so that another thread always finds a poll that gets a task either in `waiting` or in
        // `served`.
        let mut served = self.served.lock();
        let Some(waiting) = self.waiting.lock().remove(&delivery.poll_id) else {
            // If the worker already has this task, undoing the start would run the attempt twice.
            let undo = encoded_undo(&delivery);
            let known = served
                .iter()
                .any(|(id, known)| *id == delivery.poll_id && *known == undo);
            return if known { Ok(()) } else { Err(delivery) };
        };
        let Some(task) = delivery.task.take() else {
            return Ok(());
        };
        if delivery.undo.is_some() {
            if served.len() >= SERVED_MAX
                && let Some((id, _)) = served.pop_front()
            {
                self.forgotten_id.fetch_max(id, Ordering::Relaxed);
            }
            served.push_back((delivery.poll_id, encoded_undo(&delivery)));
        }
        drop(served);
        let delivered = Delivered {
            task,
            group_id: delivery.group_id,
            from,
            backlog_count_hint: delivery.backlog_count_hint,
            poller_delta: delivery.poller_delta,
            poll_id: delivery.poll_id,
            give_back: give_back(&delivery),
        };
        waiting.deliver.send(Some(delivered)).map_err(|_| {
            self.not_served(delivery.poll_id);
            delivery
        })
    }

    /// Returns the deliveries that certainly reached no poll. Also ends the polls of all `deliveries`, so that a
    /// delayed delivery cannot reach them later.
    pub(super) fn end_unserved(&self, mut deliveries: Vec<Deliver>) -> Vec<Deliver> {
        let served = self.served.lock();
        let served: HashSet<&(u64, Vec<u8>)> = served.iter().collect();
        deliveries.retain(|delivery| {
            let id = delivery.poll_id;
            let is_known = id > self.forgotten_id.load(Ordering::Relaxed) || self.waiting.lock().contains_key(&id);
            self.return_empty(id);
            is_known && !served.contains(&(id, encoded_undo(delivery)))
        });
        deliveries
    }

    /// Forgets a delivery that did not reach the worker.
    fn not_served(&self, poll_id: u64) {
        let mut served = self.served.lock();
        if let Some(index) = served.iter().rposition(|(id, _)| *id == poll_id) {
            served.remove(index);
        }
    }

    /// Records that a worker instance has shut down, so that its later polls of `queue` get an empty response. The
    /// caller must then end the polls that are already waiting.
    pub(super) fn worker_gone(&self, queue: &QueueKey, instance: &str) {
        let mut gone = self.gone.lock();
        if gone.len() >= SHUTDOWNS_MAX {
            gone.retain(|_, since| since.elapsed() <= SHUTDOWN_RETENTION);
        }
        // Beyond the limit, a late poll waits until its deadline.
        if gone.len() < SHUTDOWNS_MAX {
            gone.insert((queue.clone(), instance.to_string()), Instant::now());
        }
    }

    /// Returns whether this worker instance has recently announced that it is shutting down on `queue`.
    pub(super) fn is_gone(&self, queue: &QueueKey, instance: &str) -> bool {
        let gone = self.gone.lock();
        // The map is usually empty, so avoid allocating a key.
        let since = if gone.is_empty() {
            None
        } else {
            gone.get(&(queue.clone(), instance.to_string()))
        };
        since.is_some_and(|since| since.elapsed() <= SHUTDOWN_RETENTION)
    }

    /// Ends the selected polls with an empty response. Returns their queues and ids, so that brokers can be notified.
    pub(super) fn end(&self, matches: impl Fn(&QueueKey, &Poll) -> bool) -> Vec<(QueueKey, u64)> {
        let mut waiting = self.waiting.lock();
        let ended: Vec<u64> = waiting
            .iter()
            .filter(|(_, w)| matches(&w.queue, &w.poll))
            .map(|(id, _)| *id)
            .collect();
        let ended = ended.into_iter().filter_map(|id| {
            let Waiting { queue, deliver, .. } = waiting.remove(&id)?;
            // If the receiver was dropped, the poll has already ended.
            drop(deliver.send(None));
            Some((queue, id))
        });
        ended.collect()
    }

    /// Returns the number of waiting polls.
    pub fn len(&self) -> usize {
        self.waiting.lock().len()
    }
}

impl Parked {
    /// Returns whether the poll can still receive a task.
    pub(super) fn waits(&self) -> bool {
        self.queues.inner.polls.waiting.lock().contains_key(&self.id)
    }

    /// Builds the message that registers this poll with its broker.
    pub(super) fn registration(&self) -> PollRegister {
        registration(&self.queue, &self.poll, self.until, Instant::now())
    }

    /// Waits for a task. Returns `None` if the poll times out or is ended without one.
    ///
    /// # Errors
    /// Fails if this node or the queue's broker has no capacity for the poll.
    pub async fn wait(mut self) -> Result<Option<Delivered>, PollRejected> {
        match timeout_at(self.until, &mut self.delivered).await {
            Ok(Ok(delivered)) => Ok(delivered),
            Ok(Err(_)) => {
                metrics::counter!("task_queue_polls_rejected").increment(1);
                Err(PollRejected)
            }
            Err(_) => {
                // Remove the poll first, then check for a delivery that raced with the timeout.
                self.queues.inner.polls.waiting.lock().remove(&self.id);
                // A registration with no time left tells the broker that the worker has waited until now.
                self.queues.register(self.registration());
                Ok(self.delivered.try_recv().ok().flatten())
            }
        }
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        if self.queues.inner.polls.waiting.lock().remove(&self.id).is_some() {
            self.queues.cancel(&self.queue, self.id);
        }
        // After this call, any attempt to deliver to the poll fails, and the delivering code undoes the start.
        self.delivered.close();
        // The client disconnected after the delivery but before the response.
        if let Ok(Some(delivered)) = self.delivered.try_recv() {
            self.queues.decline(delivered);
        }
    }
}

impl Queues {
    /// Hands back a task that will not reach its worker, so that its shard offers it again.
    pub fn decline(&self, delivered: Delivered) {
        self.inner.polls.not_served(delivered.poll_id);
        self.give_back(delivered.from, delivered.give_back);
    }
}

/// Builds the message that makes the shard undo a delivery.
pub(super) fn give_back(delivery: &Deliver) -> Box<Undelivered> {
    Box::new(Undelivered {
        entity: delivery.entity.clone(),
        undo: delivery.undo.clone(),
        query_id: delivery.query_id,
    })
}

fn encoded_undo(delivery: &Deliver) -> Vec<u8> {
    delivery.undo.as_ref().map_or_default(Message::encode_to_vec)
}

fn registration(queue: &QueueKey, poll: &Poll, until: Instant, now: Instant) -> PollRegister {
    let left = until.saturating_duration_since(now);
    PollRegister {
        queue: Some(queue.clone()),
        poll: Some(poll.clone()),
        left_ms: millis(left),
    }
}
