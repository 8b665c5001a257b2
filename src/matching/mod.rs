//! Task queues: brokers match waiting polls with the tasks that shards offer; polls wait on the node
//! that the client called.
//!
//! ```text
//! polls.rs    the polls that wait on this node, and what is delivered to them
//! broker.rs   the queues that this node brokers: polls × offers → claims
//! fair.rs     the order of tasks: by priority, then fairly among fairness keys
//! stop.rs     withdrawing polls and moving queues when a node stops
//! pace.rs     how fast tasks may go, and advice on the number of polls
//! ```
//!
//! # Contract
//! Everything here is soft state. A queue's broker is the first live member in rendezvous order; two
//! brokers at once are safe, because a match is only a claim, and the shard that owns the task decides.
//! Polls are registered again, and shards offer again, on every change of the live members and every
//! ten seconds, so that whatever is lost comes back.
//! A `Deliver` without a task comes from a broker, and ends its poll with an empty response (`broker/advice.rs`).
//!
//! # Depends on
//! `peer` (notices, claims), `shard` (local claims).

mod broker;
mod fair;
mod local_shards;
mod pace;
mod polls;
mod rendezvous;
mod stop;

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{
    Claim, ClaimResult, Deliver, Notice, Offer, OfferedTask, PollCancel, PollRegister, QueueDescription, QueueKey,
    QueuesEvicted, Request, Subscribe, Undelivered, deliver, notice, request, response,
};
use bristlecone_storage::planted::{self, Bug};
use bristlecone_storage::runtime::{Clock, Tasks};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

pub use local_shards::LocalShards;
pub use polls::{Delivered, Parked};

use crate::in_flight::{InFlight, Operation};
use crate::memory::CacheShare;
use crate::metadata::MetaView;
use crate::transport::{Change, Peers};

/// A delivery that is older has arrived, or its connection would have been found dead before.
const DOUBT: Duration = Duration::from_secs(4);
/// Deliveries to one node that are remembered.
const DELIVERED_MAX: usize = 20_000;
/// How often polls are registered and backlogs offered again.
pub const REPEAT: Duration = Duration::from_secs(10);
/// Polls that are registered again at a time, and the pause before the next ones.
const REGISTERED_AT_ONCE: usize = 1_024;
const REGISTER_PAUSE: Duration = Duration::from_millis(25);
/// Between two claims of a task that were not decided.
const CLAIM_PAUSE: Duration = Duration::from_millis(250);
/// How long a broker waits for the outcome of a claim.
const CLAIM_TIME: Duration = Duration::from_secs(5);

/// Starts that a node takes back at one time with retries; beyond that the node that delivered is told once.
const UNDOS_MAX: usize = 10_000;
/// Most tasks of one queue that a shard offers at once, unless the queue has dozens of priorities.
pub const OFFERED_IN_ALL_MAX: usize = 16 * 512;

/// The task queues as one node sees them. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Queues {
    inner: Arc<Inner>,
}

/// What takes deliveries back, the oldest first.
type Doubtful = VecDeque<(Instant, Box<Undelivered>)>;

#[derive(Debug)]
struct Inner {
    me: u64,
    members: RwLock<stop::Members>,
    /// Whether this node has withdrawn its polls. Read-locked while a poll is registered, so that no registration
    /// follows the withdrawal.
    withdrawn: RwLock<bool>,
    /// Claims that shards on this node are deciding, and started tasks whose events are being read.
    starts: InFlight,
    /// Starts that are being taken back because their poll on this node is over.
    undos: InFlight,
    undo_sender: OnceLock<mpsc::Sender<(Box<Undelivered>, Operation)>>,
    peers: Peers,
    shards: Arc<dyn LocalShards>,
    tasks: Tasks,
    clock: Arc<dyn Clock>,
    polls: polls::Polls,
    brokers: Mutex<broker::Brokers>,
    /// By node: workflow tasks and queries that were delivered a moment ago.
    delivered: Mutex<HashMap<u64, Doubtful>>,
    /// Hears in which namespaces (by id) there are tasks for the server's own workers.
    own_work: OnceLock<mpsc::Sender<String>>,
}

impl Queues {
    pub fn new(
        me: u64,
        peers: Peers,
        shards: Arc<dyn LocalShards>,
        tasks: Tasks,
        clock: Arc<dyn Clock>,
        memory: CacheShare,
    ) -> Self {
        let polls = polls::Polls::new(clock.wall().unsigned_abs());
        let inner = Inner {
            me,
            members: RwLock::new(stop::Members::alone(me)),
            withdrawn: RwLock::new(false),
            starts: InFlight::default(),
            undos: InFlight::default(),
            undo_sender: OnceLock::new(),
            peers,
            shards,
            tasks,
            clock,
            polls,
            brokers: Mutex::new(broker::Brokers::new(memory)),
            delivered: Mutex::default(),
            own_work: OnceLock::new(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Names the namespaces, by id, in which tasks are offered to the server's own workers. To be called once.
    pub fn own_work(&self) -> mpsc::Receiver<String> {
        const NAMESPACES_MAX: usize = 256;
        let (sender, receiver) = mpsc::channel(NAMESPACES_MAX);
        drop(self.inner.own_work.set(sender));
        receiver
    }

    /// Yields the starts that no poll on this node took. The receiver has each undone by the current leader of its
    /// shard, and keeps the operation until then. To be called once.
    pub fn undos(&self) -> mpsc::Receiver<(Box<Undelivered>, Operation)> {
        let (sender, receiver) = mpsc::channel(UNDOS_MAX);
        drop(self.inner.undo_sender.set(sender));
        receiver
    }

    /// Keeps polls registered, tasks offered, and to what operators set; runs until the node stops.
    pub async fn run(self, mut meta: watch::Receiver<Arc<MetaView>>) {
        let mut every = tokio::time::interval(REPEAT);
        let mut connections = self.inner.peers.changes();
        meta.mark_changed();
        loop {
            tokio::select! {
                _ = every.tick() => {}
                // Offers and registrations may be lost with a connection, or were refused while there was none.
                Some(change) = connections.recv() => {
                    match change {
                        Change::Connected => {}
                        Change::Lost(node) => self.take_back(node),
                        Change::Unsent(notices) => {
                            self.take_back_unsent(notices);
                            continue;
                        }
                    }
                    self.register_all();
                    self.inner.shards.reoffer();
                    continue;
                }
                Ok(()) = meta.changed() => {
                    let configs = Arc::clone(meta.borrow_and_update().queue_configs());
                    let matches = self.inner.brokers.lock().configure(&configs, Instant::now());
                    self.claim_all(matches);
                    continue;
                }
            }
            self.inner.brokers.lock().expire(Instant::now());
            self.register_all();
            self.inner.shards.reoffer();
        }
    }

    /// The members that answer, as of now. Polls move to their new brokers.
    pub fn set_members(&self, mut members: Vec<u64>) {
        if !members.contains(&self.inner.me) {
            members.push(self.inner.me);
        }
        members.sort_unstable();
        {
            let mut known = self.inner.members.write();
            if planted::has(Bug::BrokerKept) && known.live.len() > 1 {
                return;
            }
            known.live = members;
        }
        self.choose_brokers();
    }

    pub fn polls(&self) -> &polls::Polls {
        &self.inner.polls
    }

    /// Parks a poll on this node and registers it with the queue's broker.
    pub fn park(&self, queue: QueueKey, mut poll: bristlecone_proto::entity::Poll, until: Instant) -> Parked {
        poll.node_id = self.inner.me;
        let until = self.limit_wait(until);
        let parked = self.inner.polls.park(self.clone(), queue, poll, until);
        if parked.waits() {
            self.register(parked.registration());
        }
        parked
    }

    /// Ends the polls on this node that the predicate names.
    pub fn end_polls(&self, matches: impl Fn(&QueueKey, &bristlecone_proto::entity::Poll) -> bool) {
        for (queue, poll_id) in self.inner.polls.end(matches) {
            self.cancel(&queue, poll_id);
        }
    }

    /// Polls of a queue by this instance of a worker that are still on their way here get nothing.
    pub fn worker_gone(&self, queue: &QueueKey, instance: &str) {
        self.inner.polls.worker_gone(queue, instance);
    }

    /// A shard on this node offers tasks.
    pub fn offer(&self, offer: Offer) {
        let Some(queue) = &offer.queue else { return };
        self.tell(self.broker_of(queue), notice::Kind::Offer(offer));
    }

    /// A shard on this node has evicted queues of these namespaces: brokers have to ask for those that are polled.
    pub fn announce_evicted(&self, namespace_ids: &[String]) {
        let members = self.inner.members.read().live.clone();
        for node in members {
            self.tell(node, notice::Kind::QueuesEvicted(QueuesEvicted { namespace_ids: namespace_ids.to_vec() }));
        }
    }

    /// A started task for a poll, from a shard on this node.
    pub fn deliver(&self, to: u64, delivery: Box<Deliver>) {
        if to == self.inner.me {
            self.take_delivery(self.inner.me, delivery);
        } else {
            let back = polls::give_back(&delivery);
            // The polls of a node that died are known for a while.
            if self.inner.peers.is_silent(to) {
                return self.inner.shards.undelivered(back);
            }
            let is_activity = matches!(delivery.task, Some(deliver::Task::Activity(_)));
            match self.inner.peers.notify(to, notice(notice::Kind::Deliver(delivery))) {
                Ok(()) if is_activity => {}
                Ok(()) => self.remember(to, back),
                Err(error) => {
                    tracing::debug!(peer = to, %error, "a started task could not be delivered, its start is taken back");
                    self.inner.shards.undelivered(back);
                }
            }
        }
    }

    /// Remembers a delivery for as long as it may be lost with its connection. Not that of an activity: a worker may have
    /// it for all that, and an attempt must not run twice; its timeouts find out.
    fn remember(&self, to: u64, back: Box<Undelivered>) {
        let now = Instant::now();
        let mut delivered = self.inner.delivered.lock();
        let delivered = delivered.entry(to).or_default();
        while delivered.len() >= DELIVERED_MAX || delivered.front().is_some_and(|(at, _)| now - *at > DOUBT) {
            delivered.pop_front();
        }
        delivered.push_back((now, back));
    }

    /// Takes the starts back that may not have reached a node. Should a worker have one of these tasks nevertheless, its
    /// completion is refused, as if it had come too late.
    fn take_back(&self, node: u64) {
        let delivered = self.inner.delivered.lock().remove(&node).unwrap_or_default();
        for (at, back) in delivered {
            if at.elapsed() <= DOUBT {
                self.inner.shards.undelivered(back);
            }
        }
    }

    /// What never left reached no worker: activities, too, may be started again. Other notices are repeated anyway.
    fn take_back_unsent(&self, notices: Vec<Notice>) {
        for notice in notices {
            if let Some(notice::Kind::Deliver(delivery)) = notice.kind
                && delivery.task.is_some()
            {
                self.inner.shards.undelivered(polls::give_back(&delivery));
            }
        }
    }

    /// Tells a node, which may be this one. What is lost on the way comes again within `REPEAT`, or times out.
    fn tell(&self, node: u64, kind: notice::Kind) {
        if node == self.inner.me {
            self.notice(node, kind);
        } else {
            drop(self.inner.peers.notify(node, notice(kind)));
        }
    }

    /// A message about queues from a node.
    pub fn notice(&self, from: u64, kind: notice::Kind) {
        match kind {
            notice::Kind::PollRegister(register) => self.take_registration(register),
            notice::Kind::PollCancel(cancel) => self.take_cancel(from, cancel),
            notice::Kind::Offer(offer) => self.take_offer(from, offer),
            notice::Kind::Deliver(delivery) => self.take_delivery(from, delivery),
            notice::Kind::Undelivered(undelivered) => self.inner.shards.undelivered(undelivered),
            notice::Kind::ClaimResult(result) => self.inner.shards.claim_result(result),
            notice::Kind::PollRejected(rejected) => self.inner.polls.reject(&rejected.poll_ids),
            notice::Kind::Subscribe(subscribe) => self.inner.shards.reoffer_queue(&subscribe.queue.unwrap_or_default()),
            notice::Kind::QueuesEvicted(evicted) => {
                let polled = self.inner.brokers.lock().note_evicted(&evicted.namespace_ids, Instant::now());
                for queue in polled {
                    self.tell(from, notice::Kind::Subscribe(Subscribe { queue: Some(queue) }));
                }
            }
            notice::Kind::LeaderHint(_)
            | notice::Kind::WorkerHeartbeats(_)
            | notice::Kind::Clock(_)
            | notice::Kind::Runs(_) => {}
        }
    }

    /// Who polls a queue that this node brokers, and what waits there.
    pub fn describe(&self, queue: &QueueKey) -> QueueDescription {
        self.inner.brokers.lock().describe(queue, Instant::now(), self.inner.clock.wall())
    }

    /// The node that brokers a queue.
    pub fn broker_of(&self, queue: &QueueKey) -> u64 {
        rendezvous::first(queue, &self.inner.members.read().brokers).unwrap_or(self.inner.me)
    }

    /// Nobody polls this sticky queue any more: its tasks go to the normal queue at once.
    pub fn shut(&self, queue: &QueueKey) {
        let orphans = self.inner.brokers.lock().shut(queue);
        for (node, group_id, task) in orphans {
            self.report(node, group_id, queue, task, Outcome::NoPollers);
        }
    }

    /// A worker polls this queue no more, if this node brokers it.
    pub fn forget_poller(&self, queue: &QueueKey, identity: &str) {
        self.inner.brokers.lock().forget_poller(queue, identity);
    }

    /// Registers all polls again; many are spread over time, so that they do not flood the connections to brokers.
    fn register_all(&self) {
        let mut ids = self.inner.polls.ids();
        let rest = ids.split_off(ids.len().min(REGISTERED_AT_ONCE));
        self.register_again(&ids);
        if rest.is_empty() {
            return;
        }
        let queues = self.clone();
        self.inner.tasks.spawn(async move {
            for ids in rest.chunks(REGISTERED_AT_ONCE) {
                tokio::time::sleep(REGISTER_PAUSE).await;
                queues.register_again(ids);
            }
        });
    }

    fn register_again(&self, ids: &[u64]) {
        for registration in self.inner.polls.registrations(ids) {
            self.register(registration);
        }
    }

    fn register(&self, registration: PollRegister) {
        let Some(queue) = &registration.queue else { return };
        let withdrawn = self.inner.withdrawn.read();
        if !*withdrawn {
            self.tell(self.broker_of(queue), notice::Kind::PollRegister(registration));
        }
    }

    /// A poll on this node is over.
    fn cancel(&self, queue: &QueueKey, poll_id: u64) {
        let cancel = PollCancel { queue: Some(queue.clone()), poll_ids: vec![poll_id] };
        self.tell(self.broker_of(queue), notice::Kind::PollCancel(cancel));
    }

    fn take_registration(&self, register: PollRegister) {
        let mut brokers = self.inner.brokers.lock();
        // A registration that its worker's shutdown overtook would list the worker again. Checked under the lock that
        // `forget_poller` takes, so that the shutdown cannot come between the check and the registration.
        if let (Some(queue), Some(poll)) = (&register.queue, &register.poll)
            && self.inner.polls.is_gone(queue, &poll.worker_instance_key)
        {
            return;
        }
        let matches = brokers.register(register, Instant::now(), self.inner.clock.wall());
        let followup = brokers.take_followup();
        drop(brokers);
        self.claim_all(matches);
        match followup {
            Some(broker::Followup::Reject { queue, node, poll_id }) => {
                self.tell(node, notice::Kind::PollRejected(PollCancel { queue: Some(queue), poll_ids: vec![poll_id] }));
            }
            Some(broker::Followup::RequestOffers(queue)) => {
                let members = self.inner.members.read().live.clone();
                for node in members {
                    self.tell(node, notice::Kind::Subscribe(Subscribe { queue: Some(queue.clone()) }));
                }
            }
            None => {}
        }
    }

    fn take_cancel(&self, node: u64, cancel: PollCancel) {
        if let Some(queue) = &cancel.queue {
            self.inner.brokers.lock().cancel(queue, node, &cancel.poll_ids);
        }
    }

    fn take_offer(&self, from: u64, offer: Offer) {
        let Some(queue) = offer.queue.clone() else { return };
        let group_id = offer.group_id;
        if queue.name == bristlecone_machine::validate::INTERNAL_TASK_QUEUE
            && !offer.tasks.is_empty()
            && let Some(own_work) = self.inner.own_work.get()
        {
            // What is not heard now is offered again.
            drop(own_work.try_send(queue.namespace_id.clone()));
        }
        let (matches, orphans) = self.inner.brokers.lock().offer(from, offer, Instant::now());
        self.claim_all(matches);
        for task in orphans {
            self.report(from, group_id, &queue, task, Outcome::NoPollers);
        }
    }

    fn take_delivery(&self, from: u64, delivery: Box<Deliver>) {
        if delivery.task.is_none() {
            return self.inner.polls.recall(delivery.poll_id);
        }
        let Err(delivery) = self.inner.polls.deliver(from, delivery) else { return };
        tracing::debug!(poll = delivery.poll_id, "the poll is gone, the start of its task is taken back");
        self.give_back(from, polls::give_back(&delivery));
    }

    /// Takes back the start of a task whose poll on this node is over. That poll can never get the task, so the undo is
    /// safe to retry, and it has to be: `shard_node` may have lost the leadership since it delivered.
    fn give_back(&self, shard_node: u64, undelivered: Box<Undelivered>) {
        // A query lives only in the memory of the node that delivered it.
        let sender = self.inner.undo_sender.get().filter(|_| undelivered.undo.is_some());
        if let Some(sender) = sender {
            if self.inner.undos.count() < UNDOS_MAX
                && let Ok(room) = sender.try_reserve()
            {
                return room.send((undelivered, self.inner.undos.begin()));
            }
            metrics::counter!("task_undos_not_retried").increment(1);
        }
        self.tell(shard_node, notice::Kind::Undelivered(undelivered));
    }

    fn claim_all(&self, matches: Vec<broker::Match>) {
        let (timers, recalled) = {
            let mut brokers = self.inner.brokers.lock();
            (brokers.take_timers(), brokers.take_recalled())
        };
        for (node, poll_id) in recalled {
            metrics::counter!("task_queue_polls_recalled").increment(1);
            self.tell(node, notice::Kind::Deliver(Box::new(Deliver { poll_id, ..Deliver::default() })));
        }
        for (queue, pause) in timers {
            let queues = self.clone();
            self.inner.tasks.spawn(async move {
                tokio::time::sleep(pause).await;
                let matches = queues.inner.brokers.lock().wake(&queue, Instant::now());
                queues.claim_all(matches);
            });
        }
        for matched in matches {
            let queues = self.clone();
            self.inner.tasks.spawn(async move { queues.claim(matched).await });
        }
    }

    /// Lets a task wait whose claim was not decided, and has it claimed again.
    fn claim_later(&self, undecided: broker::Undecided) {
        let queues = self.clone();
        self.inner.tasks.spawn(async move {
            tokio::time::sleep(CLAIM_PAUSE).await;
            let matches = queues.inner.brokers.lock().retry(undecided, Instant::now());
            queues.claim_all(matches);
        });
    }

    /// Asks the task's shard to start it for the poll, and settles what becomes of both.
    async fn claim(self, matched: broker::Match) {
        let claim = Claim {
            queue: Some(matched.queue.clone()),
            group_id: matched.group_id,
            task: Some(matched.task.clone()),
            poll: Some(matched.poll.clone()),
            backlog_count_hint: matched.backlog_count,
            poller_delta: matched.poller_delta,
        };
        let mut outcome = self.ask(matched.node, claim.clone()).await;
        if outcome == Outcome::Unspecified {
            // It may be started, and no other poll would be given it: whoever leads the shard now knows.
            let give_up = Instant::now() + CLAIM_TIME;
            while matches!(outcome, Outcome::Unspecified | Outcome::Retry) && Instant::now() < give_up {
                tokio::time::sleep(CLAIM_PAUSE).await;
                let group = self.inner.shards.group(matched.group_id);
                let leader = group.and_then(|group| group.leadership().borrow().leader);
                outcome = self.ask(leader.unwrap_or(matched.node), claim.clone()).await;
            }
            if outcome == Outcome::Unspecified {
                outcome = Outcome::Retry;
            }
        }
        let (matches, undecided) = {
            let mut brokers = self.inner.brokers.lock();
            (brokers.settle(matched, outcome, Instant::now()), brokers.take_undecided())
        };
        for undecided in undecided {
            self.claim_later(undecided);
        }
        self.claim_all(matches);
    }

    /// Has a shard on this node decide a claim.
    pub async fn decide(&self, claim: Claim) -> Outcome {
        // Begun before the check, so that a stopping node either waits for this claim or is seen by it.
        let _deciding = self.begin_start();
        if self.is_losing_quorum(claim.group_id) {
            return Outcome::Retry;
        }
        let Some(outcome) = self.inner.shards.submit_claim(claim) else { return Outcome::Retry };
        outcome.await.unwrap_or(Outcome::Retry)
    }

    /// Marks a task as being started or prepared for delivery. A stopping node waits until the result is dropped.
    pub fn begin_start(&self) -> Operation {
        self.inner.starts.begin()
    }

    /// Has the leader of a shard decide a claim. Unspecified: nobody knows whether the task was started.
    async fn ask(&self, node: u64, claim: Claim) -> Outcome {
        if node == self.inner.me {
            return self.decide(claim).await;
        }
        let request = Request { timeout_ms: 0, kind: Some(request::Kind::Claim(claim)) };
        match self.inner.peers.call(node, request, CLAIM_TIME).await.map(|response| response.kind) {
            Ok(Some(response::Kind::Claimed(result))) => result.outcome(),
            Err(error) if error.outcome_unknown() => Outcome::Unspecified,
            _ => Outcome::Retry,
        }
    }

    fn report(&self, node: u64, group_id: u64, queue: &QueueKey, task: OfferedTask, outcome: Outcome) {
        let result = ClaimResult {
            queue: Some(queue.clone()),
            task: Some(task),
            group_id,
            outcome: outcome.into(),
            ..ClaimResult::default()
        };
        self.tell(node, notice::Kind::ClaimResult(result));
    }
}

fn notice(kind: notice::Kind) -> Notice {
    Notice { kind: Some(kind) }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::Poll;
    use bristlecone_storage::runtime::SystemClock;

    use super::*;
    use crate::transport::{Identity, Policy, TcpNetwork};

    #[derive(Debug)]
    struct Alone;

    impl Policy for Alone {
        fn identity(&self) -> Identity {
            Identity { cluster_id: "c".into(), node_id: 1, incarnation: 1, boot: 1 }
        }

        fn is_removed(&self, _: u64) -> bool {
            false
        }

        fn expected_here(&self, _: u64, _: &str) {}
    }

    fn queues() -> (Queues, QueueKey) {
        let tasks = Tasks::single_threaded();
        let peers = Peers::new(Arc::new(TcpNetwork), Arc::new(Alone), tasks.clone());
        let key = QueueKey { namespace_id: "n".into(), name: "q".into(), kind: 1 };
        (
            Queues::new(
                1,
                peers,
                Arc::new(local_shards::NoShards),
                tasks,
                Arc::new(SystemClock),
                CacheShare::default(),
            ),
            key,
        )
    }

    #[tokio::test]
    async fn a_registration_that_arrives_after_its_workers_shutdown_does_not_list_the_worker() {
        let (queues, key) = queues();
        queues.worker_gone(&key, "gone");
        queues.forget_poller(&key, "gone");
        for (poll_id, name) in [(1, "gone"), (2, "alive")] {
            let poll = Poll {
                node_id: 2,
                poll_id,
                identity: name.into(),
                worker_instance_key: name.into(),
                ..Poll::default()
            };
            let register = PollRegister { queue: Some(key.clone()), poll: Some(poll), left_ms: 60_000 };
            queues.notice(2, notice::Kind::PollRegister(register));
        }
        let listed: Vec<String> = queues.describe(&key).pollers.into_iter().map(|poller| poller.identity).collect();
        assert_eq!(listed, ["alive"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_delivery_without_a_task_ends_its_poll() {
        let (queues, key) = queues();
        let begun = Instant::now();
        let parked = queues.park(key, Poll::default(), begun + REPEAT);
        let recall = Deliver { poll_id: queues.polls().ids()[0], ..Deliver::default() };
        queues.notice(2, notice::Kind::Deliver(Box::new(recall)));
        assert!(matches!(parked.wait().await, Ok(None)));
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_that_arrives_after_the_withdrawal_is_not_registered_and_ends_after_a_pause() {
        let (queues, key) = queues();
        queues.withdraw().await;
        let began = Instant::now();
        let poll = Poll { identity: "late".into(), ..Poll::default() };
        let parked = queues.park(key.clone(), poll, began + REPEAT);
        assert!(queues.describe(&key).pollers.is_empty());
        assert!(parked.wait().await.expect("not an error").is_none());
        assert!((Duration::from_millis(100)..Duration::from_secs(1)).contains(&began.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_poll_that_the_broker_rejects_fails() {
        let (queues, key) = queues();
        let parked = queues.park(key.clone(), Poll::default(), Instant::now() + REPEAT);
        queues.notice(2, notice::Kind::PollRejected(PollCancel { queue: Some(key), poll_ids: queues.polls().ids() }));
        assert!(parked.wait().await.is_err());
    }
}
