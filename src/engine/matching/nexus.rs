//! The Nexus tasks whose callers wait on this node.
//!
//! `routing/dispatcher/nexus.rs` adds a task for each Nexus request that a worker must handle, and waits for its
//! result.
//!
//! # Contract
//! A Nexus task is never persisted. It stays in the memory of its caller's node, which acts as the task's shard: it
//! offers the task to the queue's broker, decides claims, and delivers the task to the poll's node. The worker's result
//! returns here, from whichever node the worker calls.
//!
//! A broker holds only offers, so the loss of a broker loses no task. A task that may not have reached its worker is
//! offered again. A task can therefore be delivered twice, and the first result counts.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bristlecone_proto::entity::NexusTaskToken;
use bristlecone_proto::node::claim_result::Outcome as ClaimOutcome;
use bristlecone_proto::node::nexus_task_result::Outcome;
use bristlecone_proto::node::{
    Claim, Deliver, LevelBacklog, NexusDelivery, Offer, OfferedTask, QueueKey, TaskKind, Undelivered, deliver, notice,
};
use bristlecone_proto::temporal::api::nexus::v1::Request;
use bristlecone_proto::time::{nanos, timestamp};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{LEVEL_DEFAULT, Listing, Queues};
use crate::nexus::header;

/// Stands in for a shard's group id in offers and claims. No Raft group has this id.
const NO_GROUP: u64 = u64::MAX;
/// Older Java SDKs look for the request timeout under this spelling.
const REQUEST_TIMEOUT_CAPITALIZED: &str = "Request-Timeout";

/// A request for a worker, with its time limits.
#[derive(Debug)]
pub struct NexusTask {
    /// The request, as the worker receives it apart from its scheduled time and its timeout headers.
    pub request: Request,
    /// When the caller stops waiting for the worker's result.
    pub deadline: Instant,
    /// When the caller stops waiting for the operation, if it says so.
    pub operation_deadline: Option<Instant>,
}

/// A task that waits for its result. Dropping it cancels the task.
#[derive(Debug)]
pub struct PendingNexusTask {
    queues: Queues,
    id: u64,
    result: oneshot::Receiver<Outcome>,
}

/// The tasks on this node, by id.
#[derive(Debug)]
pub(super) struct NexusTasks {
    waiting: Mutex<BTreeMap<u64, Box<Waiting>>>,
    last_id: AtomicU64,
}

#[derive(Debug)]
struct Waiting {
    queue: QueueKey,
    offered: OfferedTask,
    task: NexusTask,
    /// The node id and poll id of the poll that the task was delivered to.
    claimed_by: Option<(u64, u64)>,
    result: oneshot::Sender<Outcome>,
}

impl Queues {
    /// Offers a task to the workers of `queue` that have `version`, which is empty for unversioned workers. The caller
    /// accounts for the task's memory.
    pub fn add_nexus_task(&self, queue: QueueKey, version: String, mut task: NexusTask) -> PendingNexusTask {
        let tasks = &self.inner.nexus;
        let id = tasks.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let now = timestamp(self.inner.clock.wall());
        task.request.scheduled_time = Some(now);
        let offered = OfferedTask {
            // Brokers identify a task by these fields, and ids are unique only within a node.
            run_id: self.inner.me.to_string(),
            query_id: id,
            target_version: version,
            priority: LEVEL_DEFAULT,
            scheduled_time: Some(now),
            ..OfferedTask::default()
        };
        let (sender, result) = oneshot::channel();
        let waiting = Box::new(Waiting {
            queue,
            offered,
            task,
            claimed_by: None,
            result: sender,
        });
        let offer = waiting.offer(1);
        tasks.waiting.lock().insert(id, waiting);
        self.offer(offer);
        PendingNexusTask {
            queues: self.clone(),
            id,
            result,
        }
    }

    /// Passes a worker's result to the task's caller. Returns `false` if no such task is waiting on this node.
    pub fn complete_nexus_task(&self, task_id: u64, outcome: Outcome) -> bool {
        self.remove_nexus_task(task_id)
            .is_some_and(|result| result.send(outcome).is_ok())
    }

    /// Decides a claim and delivers its task, or returns `None` if the claim is for a shard's task.
    pub(super) fn decide_nexus_claim(&self, claim: &Claim) -> Option<ClaimOutcome> {
        (claim.group_id == NO_GROUP).then(|| match self.inner.nexus.claim(self.inner.me, claim) {
            Ok((node, delivery)) => {
                self.deliver(node, delivery);
                ClaimOutcome::Started
            }
            Err(outcome) => outcome,
        })
    }

    /// Returns a task that did not reach a worker to its source, which is a shard or a caller on this node.
    pub(super) fn undelivered(&self, undelivered: Box<Undelivered>) {
        if undelivered.entity.is_some() {
            return self.inner.shards.undelivered(undelivered);
        }
        self.change_nexus_task(undelivered.query_id, |waiting| waiting.claimed_by = None);
    }

    /// Adds the unclaimed tasks on this node.
    pub(super) fn list_nexus_tasks(&self, listing: &mut Listing) {
        for waiting in self
            .inner
            .nexus
            .waiting
            .lock()
            .values()
            .filter(|waiting| waiting.claimed_by.is_none())
        {
            let OfferedTask {
                target_version,
                scheduled_time,
                ..
            } = &waiting.offered;
            listing.add_tasks(
                &waiting.queue,
                target_version,
                1,
                scheduled_time.as_ref().map_or(0, nanos),
            );
        }
    }

    /// Offers all tasks on this node again, because the brokers may have changed or lost them.
    pub(super) fn reoffer(&self) {
        self.inner.shards.reoffer();
        self.reoffer_nexus_tasks(|_| true);
    }

    /// Has the shards confirm their offers, which may have been lost. Nexus tasks are simply offered again.
    pub(super) fn confirm_offers(&self) {
        self.inner.shards.confirm_offers();
        self.reoffer_nexus_tasks(|_| true);
    }

    /// Offers the tasks of one queue again, because its broker has dropped earlier offers.
    pub(super) fn reoffer_queue(&self, queue: &QueueKey, group_id: Option<u64>) {
        if queue.kind() == TaskKind::Nexus {
            self.reoffer_nexus_tasks(|key| key == queue);
        } else {
            self.inner.shards.reoffer_queue(queue, group_id);
        }
    }

    /// Offers the unclaimed Nexus tasks of the selected queues again.
    fn reoffer_nexus_tasks(&self, selects: impl Fn(&QueueKey) -> bool) {
        let offers: Vec<Offer> = {
            let waiting = self.inner.nexus.waiting.lock();
            let unclaimed = waiting
                .values()
                .filter(|waiting| waiting.claimed_by.is_none() && selects(&waiting.queue));
            unclaimed.map(|waiting| waiting.offer(0)).collect()
        };
        for offer in offers {
            self.offer(offer);
        }
    }

    /// Changes a task, and offers it again unless it is claimed.
    fn change_nexus_task(&self, id: u64, change: impl FnOnce(&mut Waiting)) {
        let offer = self.inner.nexus.waiting.lock().get_mut(&id).and_then(|waiting| {
            change(waiting);
            waiting.claimed_by.is_none().then(|| waiting.offer(0))
        });
        if let Some(offer) = offer {
            self.offer(offer);
        }
    }

    /// Removes a task, and returns the channel to its caller.
    fn remove_nexus_task(&self, id: u64) -> Option<oneshot::Sender<Outcome>> {
        let waiting = self.inner.nexus.waiting.lock().remove(&id)?;
        if waiting.claimed_by.is_none() {
            self.cancel_offer(waiting.offer(0));
        }
        Some(waiting.result)
    }

    /// Tells the broker to drop an offer, so that a queue without workers does not fill up with the offers of ended
    /// tasks. If the message is lost, a later claim finds that the offer is stale.
    fn cancel_offer(&self, offer: Offer) {
        if let Some(queue) = &offer.queue {
            self.send_notice(self.broker_of(queue), notice::Kind::OfferCancel(offer));
        }
    }
}

impl PendingNexusTask {
    /// Moves the task to the workers of another version, unless it has been delivered.
    pub fn reroute(&self, version: String) {
        self.queues
            .change_nexus_task(self.id, |waiting| waiting.offered.target_version = version);
    }

    /// Waits for the worker's result, without a time limit. Cancel-safe.
    pub async fn result(&mut self) -> Option<Outcome> {
        (&mut self.result).await.ok()
    }
}

impl Drop for PendingNexusTask {
    fn drop(&mut self) {
        self.queues.remove_nexus_task(self.id);
    }
}

impl NexusTasks {
    /// Creates an empty set. `first_id` must differ at each start of the node, because workers may still hold tokens of
    /// the previous process.
    pub(super) fn new(first_id: u64) -> Self {
        Self {
            waiting: Mutex::default(),
            last_id: AtomicU64::new(first_id),
        }
    }

    /// Assigns a task to the claim's poll, and returns the poll's node and the delivery. Otherwise returns the outcome
    /// of a claim that needs no delivery.
    fn claim(&self, me: u64, claim: &Claim) -> Result<(u64, Box<Deliver>), ClaimOutcome> {
        let (Some(offered), Some(poll)) = (&claim.task, &claim.poll) else {
            return Err(ClaimOutcome::Stale);
        };
        let now = Instant::now();
        let claimant = (poll.node_id, poll.poll_id);
        let mut tasks = self.waiting.lock();
        let waiting = tasks.get_mut(&offered.query_id).ok_or(ClaimOutcome::Stale)?;
        // The broker repeats a claim whose response it has missed.
        if waiting.claimed_by == Some(claimant) {
            return Err(ClaimOutcome::Started);
        }
        if waiting.claimed_by.is_some() || waiting.task.deadline <= now {
            return Err(ClaimOutcome::Stale);
        }
        // The task was rerouted, and its new offer is on the way.
        if waiting.offered.target_version != poll.worker_version {
            return Err(ClaimOutcome::Misrouted);
        }
        waiting.claimed_by = Some(claimant);
        let namespace_id = waiting.queue.namespace_id.clone();
        let token = NexusTaskToken {
            namespace_id,
            node_id: me,
            task_id: offered.query_id,
        };
        let task = NexusDelivery {
            token: Some(token),
            request: Some(waiting.task.request_at(now)),
        };
        let delivery = Deliver {
            poll_id: poll.poll_id,
            task: Some(deliver::Task::Nexus(Box::new(task))),
            query_id: offered.query_id,
            poller_delta: claim.poller_delta,
            ..Deliver::default()
        };
        Ok((poll.node_id, Box::new(delivery)))
    }
}

impl NexusTask {
    /// Returns the request with the time that is left at `now` in its timeout headers.
    fn request_at(&self, now: Instant) -> Request {
        let mut request = self.request.clone();
        let mut set = |name: &str, until: Instant| {
            request.header.insert(
                name.to_owned(),
                header::format_duration(until.saturating_duration_since(now)),
            );
        };
        set(header::REQUEST_TIMEOUT, self.deadline);
        set(REQUEST_TIMEOUT_CAPITALIZED, self.deadline);
        if let Some(until) = self.operation_deadline {
            set(header::OPERATION_TIMEOUT, until);
        }
        request
    }
}

impl Waiting {
    /// Builds the task's offer. `added` is 1 the first time, so that the queue's statistics count the task once. As in
    /// Temporal, Nexus tasks are not reported as backlog.
    fn offer(&self, added: u32) -> Offer {
        Offer {
            queue: Some(self.queue.clone()),
            group_id: NO_GROUP,
            tasks: vec![self.offered.clone()],
            backlog: [(
                LEVEL_DEFAULT,
                LevelBacklog {
                    added,
                    ..LevelBacklog::default()
                },
            )]
            .into(),
            ..Offer::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bristlecone_proto::entity::Poll;
    use bristlecone_proto::temporal::api::nexus::v1::Response;

    use super::*;
    use crate::matching::{Delivered, tests};

    fn queues() -> (Queues, QueueKey) {
        let (queues, key) = tests::queues();
        (
            queues,
            QueueKey {
                kind: TaskKind::Nexus.into(),
                ..key
            },
        )
    }

    fn add(queues: &Queues, key: &QueueKey, version: &str) -> PendingNexusTask {
        let now = Instant::now();
        let task = NexusTask {
            request: Request::default(),
            deadline: now + Duration::from_secs(9),
            operation_deadline: Some(now),
        };
        queues.add_nexus_task(key.clone(), version.into(), task)
    }

    async fn poll(queues: &Queues, key: &QueueKey, version: &str) -> Option<Delivered> {
        let poll = Poll {
            worker_version: version.into(),
            ..Poll::default()
        };
        queues
            .park(key.clone(), poll, Instant::now() + Duration::from_secs(1))
            .wait()
            .await
            .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_goes_to_one_poll_until_it_is_declined_and_its_first_result_counts() {
        let (queues, key) = queues();
        let mut pending = add(&queues, &key, "");
        let delivered = poll(&queues, &key, "").await.unwrap();
        queues.reoffer();
        assert!(poll(&queues, &key, "").await.is_none());
        queues.decline(delivered);
        let deliver::Task::Nexus(task) = poll(&queues, &key, "").await.unwrap().task else {
            panic!("another kind")
        };
        let header = task.request.unwrap().header;
        assert_eq!(
            (&*header["request-timeout"], &*header["operation-timeout"]),
            ("8000ms", "0ms")
        );

        let id = task.token.unwrap().task_id;
        let outcome = Outcome::Response(Response::default());
        assert!(queues.complete_nexus_task(id, outcome.clone()));
        assert!(!queues.complete_nexus_task(id, outcome.clone()));
        assert_eq!(pending.result().await, Some(outcome));
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_follows_its_version_and_ends_with_its_caller() {
        let (queues, key) = queues();
        let pending = add(&queues, &key, "d:1");
        assert!(poll(&queues, &key, "").await.is_none());
        pending.reroute("d:2".into());
        assert!(poll(&queues, &key, "d:1").await.is_none());
        assert!(poll(&queues, &key, "d:2").await.is_some());

        drop(add(&queues, &key, ""));
        assert!(poll(&queues, &key, "").await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_broker_gets_the_waiting_tasks() {
        let (queues, key) = queues();
        let _pending = add(&queues, &key, "");
        *queues.inner.brokers.write() = Default::default();
        queues.reoffer();
        assert!(poll(&queues, &key, "").await.is_some());
    }
}
