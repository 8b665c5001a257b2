//! The polls that wait on this node.
//!
//! # Contract
//! A poll ends exactly once: by a delivery, by its time, or by its client going away (the [`Parked`]
//! is dropped). A delivery for a poll that is over is handed back, so that its start is taken back.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::{Deliver, PollRegister, QueueKey, Undelivered, deliver};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::Queues;

/// Polls that one node holds.
const POLLS_MAX: usize = 200_000;
/// Workers that said goodbye, as far as a node remembers them, and for how long.
const GONE_MAX: usize = 10_000;
const GONE_TIME: Duration = Duration::from_secs(30);

/// Tasks that polls got and a node remembers.
const SERVED_MAX: usize = 20_000;

#[derive(Debug, Default)]
pub struct Polls {
    waiting: Arc<Mutex<HashMap<u64, Waiting>>>,
    /// Queues that instances of workers said goodbye to, and when.
    gone: Mutex<HashMap<(QueueKey, String), Instant>>,
    last_id: AtomicU64,
    /// Which tasks polls got lately, by what takes their start back, encoded (as a value it takes 2 KiB): a claim that is
    /// made again is answered again.
    served: Mutex<VecDeque<(u64, Vec<u8>)>>,
}

#[derive(Debug)]
struct Waiting {
    queue: QueueKey,
    poll: Poll,
    until: Instant,
    deliver: oneshot::Sender<Option<Delivered>>,
}

/// What a poll gets.
#[derive(Debug)]
pub struct Delivered {
    pub task: deliver::Task,
    pub group_id: u64,
    /// The node that delivered: the shard's leader.
    pub from: u64,
    pub backlog_count_hint: i64,
    /// Polls that the worker should have more or fewer of the queue; 0: no opinion.
    pub poller_delta: i32,
    poll_id: u64,
    give_back: Box<Undelivered>,
}

/// A poll was rejected because a node holds as many polls or task queues as it may.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("too many task queues are being polled, or too many polls are waiting; retry later")]
pub struct PollRejected;

/// A poll that waits; dropping it ends it.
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
    /// `first_id` is another at each start of the node: brokers may still name polls of the process before.
    pub(super) fn new(first_id: u64) -> Self {
        Self { last_id: AtomicU64::new(first_id), ..Self::default() }
    }

    pub(super) fn park(&self, queues: Queues, queue: QueueKey, mut poll: Poll, until: Instant) -> Parked {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        poll.poll_id = id;
        let (deliver, delivered) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        if self.is_gone(&queue, &poll.worker_instance_key) {
            // It was under way when its worker said goodbye, who waits for it to end.
            drop(deliver.send(None));
        } else if waiting.len() < POLLS_MAX {
            // Beyond the limit the sender is dropped, which rejects the poll.
            waiting.insert(id, Waiting { queue: queue.clone(), poll: poll.clone(), until, deliver });
        }
        drop(waiting);
        Parked { queues, queue, id, poll, until, delivered }
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.waiting.lock().keys().copied().collect()
    }

    /// Registrations for those of the polls that still wait.
    pub(super) fn registrations(&self, ids: &[u64]) -> Vec<PollRegister> {
        let now = Instant::now();
        let waiting = self.waiting.lock();
        ids.iter().filter_map(|id| waiting.get(id)).map(|w| registration(&w.queue, &w.poll, w.until, now)).collect()
    }

    /// Fails polls for which the broker has no room.
    pub(super) fn reject(&self, ids: &[u64]) {
        let mut waiting = self.waiting.lock();
        for id in ids {
            waiting.remove(id);
        }
    }

    /// Ends a poll without a task, at the request of its broker.
    pub(super) fn recall(&self, id: u64) {
        if let Some(waiting) = self.waiting.lock().remove(&id) {
            drop(waiting.deliver.send(None));
        }
    }

    /// Hands a started task to its poll.
    ///
    /// # Errors
    /// The delivery when the poll is over.
    pub(super) fn deliver(&self, from: u64, mut delivery: Box<Deliver>) -> Result<(), Box<Deliver>> {
        let Some(waiting) = self.waiting.lock().remove(&delivery.poll_id) else {
            // Its worker has this very start: taken back, the attempt would run twice.
            let undo = encoded_undo(&delivery);
            let known = self.served.lock().iter().any(|(id, known)| *id == delivery.poll_id && *known == undo);
            return if known { Ok(()) } else { Err(delivery) };
        };
        let Some(task) = delivery.task.take() else { return Ok(()) };
        if delivery.undo.is_some() {
            let mut served = self.served.lock();
            if served.len() >= SERVED_MAX {
                served.pop_front();
            }
            served.push_back((delivery.poll_id, encoded_undo(&delivery)));
        }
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

    /// The poll did not get it after all.
    fn not_served(&self, poll_id: u64) {
        self.served.lock().retain(|(id, _)| *id != poll_id);
    }

    /// From now on polls of this queue by this instance of a worker get nothing. What waits is to be ended afterwards.
    pub(super) fn worker_gone(&self, queue: &QueueKey, instance: &str) {
        let mut gone = self.gone.lock();
        if gone.len() >= GONE_MAX {
            gone.retain(|_, since| since.elapsed() <= GONE_TIME);
        }
        // Beyond the limit a late poll ends when its time is up.
        if gone.len() < GONE_MAX {
            gone.insert((queue.clone(), instance.to_string()), Instant::now());
        }
    }

    pub(super) fn is_gone(&self, queue: &QueueKey, instance: &str) -> bool {
        let gone = self.gone.lock();
        // Most of the time nobody is.
        let since = if gone.is_empty() { None } else { gone.get(&(queue.clone(), instance.to_string())) };
        since.is_some_and(|since| since.elapsed() <= GONE_TIME)
    }

    /// Ends the polls that the predicate names, as if their time were up; their broker has to hear of it.
    pub(super) fn end(&self, matches: impl Fn(&QueueKey, &Poll) -> bool) -> Vec<(QueueKey, u64)> {
        let mut waiting = self.waiting.lock();
        let ended: Vec<u64> = waiting.iter().filter(|(_, w)| matches(&w.queue, &w.poll)).map(|(id, _)| *id).collect();
        let ended = ended.into_iter().filter_map(|id| {
            let Waiting { queue, deliver, .. } = waiting.remove(&id)?;
            // The receiver may be gone: then the poll is over anyway.
            drop(deliver.send(None));
            Some((queue, id))
        });
        ended.collect()
    }

    pub fn len(&self) -> usize {
        self.waiting.lock().len()
    }
}

impl Parked {
    /// Whether a task may still be delivered to it.
    pub(super) fn waits(&self) -> bool {
        self.queues.inner.polls.waiting.lock().contains_key(&self.id)
    }

    pub(super) fn registration(&self) -> PollRegister {
        registration(&self.queue, &self.poll, self.until, Instant::now())
    }

    /// Waits for a task; `None` when the poll's time is up first.
    ///
    /// # Errors
    /// This node or the queue's broker has no room for the poll.
    pub async fn wait(mut self) -> Result<Option<Delivered>, PollRejected> {
        match timeout_at(self.until, &mut self.delivered).await {
            Ok(Ok(delivered)) => Ok(delivered),
            Ok(Err(_)) => {
                metrics::counter!("task_queue_polls_rejected").increment(1);
                Err(PollRejected)
            }
            Err(_) => {
                // Take the poll out; a delivery that was faster is not lost.
                self.queues.inner.polls.waiting.lock().remove(&self.id);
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
        // From here on a delivery fails, and whoever brings it gives it back.
        self.delivered.close();
        // The client went away between the delivery and the answer.
        if let Ok(Some(delivered)) = self.delivered.try_recv() {
            self.queues.decline(delivered);
        }
    }
}

impl Queues {
    /// Gives back a task that will not reach its worker, so that it is offered again.
    pub fn decline(&self, delivered: Delivered) {
        self.inner.polls.not_served(delivered.poll_id);
        self.give_back(delivered.from, delivered.give_back);
    }
}

/// What the shard has to hear when nobody took the delivery.
pub(super) fn give_back(delivery: &Deliver) -> Box<Undelivered> {
    Box::new(Undelivered { entity: delivery.entity.clone(), undo: delivery.undo.clone(), query_id: delivery.query_id })
}

fn encoded_undo(delivery: &Deliver) -> Vec<u8> {
    delivery.undo.as_ref().map(Message::encode_to_vec).unwrap_or_default()
}

fn registration(queue: &QueueKey, poll: &Poll, until: Instant, now: Instant) -> PollRegister {
    let left = until.saturating_duration_since(now);
    PollRegister {
        queue: Some(queue.clone()),
        poll: Some(poll.clone()),
        left_ms: u64::try_from(left.as_millis()).unwrap_or(u64::MAX),
    }
}
