//! Delivers messages between entities: at least once, and in order for each sender and receiver.
//!
//! A step that affects another entity, such as a child workflow, writes an *outbox row*. Once that row is applied, the
//! actor spawns a task that delivers it. The receiver stores its reply in a *receipt*, to recognize duplicates.
//!
//! # Contract
//! An outbox row remains until its sender has applied the reply. Each (sender, receiver) pair has one message in flight
//! at a time. Failed deliveries are retried indefinitely with exponential backoff, and the receiver deduplicates them
//! with a receipt. The retries end when the row is changed or deleted, as when its sender aborts it.
//!
//! | Crash after | Stored state | Recovery |
//! |---|---|---|
//! | the row is applied | row | The next epoch sends it. |
//! | the receiver applied it | row and receipt | It is resent, and the receipt supplies the reply. |
//! | the reply is applied | receipt | A sweep deletes the receipt (`routing/receipts.rs`). |
//!
//! A stalled connection or a suspended node can delay a duplicate for a long time, and the duplicate must not be
//! applied after the receipt is deleted. Each attempt therefore expires a fixed time after its sender last confirmed
//! its leadership. After the row is deleted, the receipt is kept for longer than that time.
//!
//! Steps can write far more messages than fit into memory, as when a tree of child workflows is closed. Each namespace
//! therefore has limited room (`room.rs`). Its other messages are *spilled*: they stay on disk until there is room
//! (`spill.rs`). While room is scarce, a message that fails is spilled too, and is retried after the others.

mod blocked;
mod room;
mod spill;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bristlecone_base::memory::{Budget, Charge, Tenant};
use bristlecone_base::prometheus::Operation;
use bristlecone_config::DynamicConfig;
use bristlecone_machine::{Entity, Row, needs_redelivery};
use bristlecone_proto::entity::rejection::Cause;
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::entity::{DropReceipt, EntityId, Input, Origin, OutboxReply, Rejection, Reply, Send, input};
use bristlecone_proto::reply;
use bristlecone_raft::{Epoch, Group, ReadError};
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::{Clock, UnixNanos, planted};
use bristlecone_storage::state::keys::Slot;
use tokio::time::Instant;

use super::clock::nanos;
use super::mailbox::{Mailbox, ShardMessage};
use super::start_rate::StartRateLimiter;
use super::{EntityKey, ShardContext, start_rate};
use blocked::BlockedReports;
use room::Source;
use spill::Rounds;
#[cfg(test)]
pub use spill::namespace_end;
pub use spill::{OutboxPage, namespaces_with_messages};

/// Timeout and validity period of one delivery attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const RETRY: RetryPolicy = RetryPolicy::exponential("outbox_delivery", Duration::from_millis(50), BACKOFF_MAX);
/// The sender confirms its leadership again if the last confirmation is older than this.
const LEADERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a leadership confirmation that reached no quorum.
const QUORUM_RETRY: RetryPolicy = RetryPolicy::constant("outbox_leadership_check", Duration::from_millis(50));
/// How long a receipt outlives its row. This is long enough for every attempt to expire on any leader's clock.
pub(crate) const RECEIPT_RETENTION: Duration = Duration::from_secs(12);
const DROP_RECEIPT_RETRY: RetryPolicy = RetryPolicy::constant("receipt_deletion", BACKOFF_MAX).with_attempts(10);
/// The pause before a reply is pushed again to the sender's full mailbox.
const REPLY_RETRY: RetryPolicy = RetryPolicy::constant("outbox_reply", BACKOFF_MAX);
/// The delay before the round that loads a message again, after it was spilled because it had to wait.
const SPILLED_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The undelivered messages that are in memory. For each (sender, receiver) pair, those are its oldest messages.
#[derive(Debug)]
pub struct Outbox {
    budget: Arc<Budget>,
    senders: HashMap<EntityKey, Messages>,
    /// The bytes of this shard's messages, by the tenant that is charged for them.
    held: BTreeMap<Tenant, usize>,
    /// Pairs whose head must be sent once the pending batch is applied.
    ready: Vec<(EntityKey, EntityKey)>,
    start_rate: StartRateLimiter,
    rounds: Rounds,
}

/// The messages of one sender that are in memory.
#[derive(Debug, Default)]
struct Messages {
    by_sequence: BTreeMap<u64, Queued>,
    /// The sequences for each receiver, in order. The head of each queue is in flight.
    queues: HashMap<EntityKey, VecDeque<u64>>,
}

#[derive(Debug)]
struct Queued {
    send: Arc<Send>,
    receiver: EntityKey,
    charge: Arc<Charge>,
    /// Keeps the message's [`Delivery`] valid while it is in flight.
    delivery: Option<Arc<()>>,
}

/// Lets a task attempt to deliver a message, until the message is changed, deleted, spilled or sent again.
#[derive(Debug)]
pub struct Delivery {
    sender: EntityKey,
    sequence: u64,
    send: Arc<Send>,
    validity: Weak<()>,
    /// The message stays charged until its task has ended too.
    _charge: Arc<Charge>,
}

impl Delivery {
    fn is_valid(&self) -> bool {
        self.validity.strong_count() > 0
    }
}

impl Outbox {
    /// Creates the empty outbox of a new epoch. [`Outbox::recover`] tells it of the stored messages.
    pub fn new(budget: Arc<Budget>, slots: Range<Slot>) -> Self {
        Self {
            budget,
            senders: HashMap::new(),
            held: BTreeMap::new(),
            ready: Vec::new(),
            start_rate: StartRateLimiter::default(),
            rounds: Rounds::new(slots),
        }
    }

    /// Queues, replaces, spills or dequeues the messages among the rows of a step. `before` is the sender's state
    /// before the step. Returns the deleted messages as sequence and receiver. Their receipts are no longer needed.
    pub fn track_step(&mut self, sender: &EntityKey, before: &Entity, rows: &[Row]) -> Vec<(u64, EntityId)> {
        // A new message must not overtake a spilled one, so it is queued only if all older messages are.
        let mut has_spilled = self.has_spilled(sender, before) && !planted!(UnreadMessageOvertaken);
        let mut spilled = 0;
        let mut deleted = Vec::new();
        for row in rows {
            let Row::Send { sequence, send } = row else { continue };
            let sequence = *sequence;
            let Some(send) = send else {
                self.dequeue(sender, sequence);
                let target = before.sends.get(&sequence).and_then(|known| known.target.clone());
                deleted.extend(target.map(|target| (sequence, target)));
                continue;
            };

            if self.queued(sender, sequence).is_some() {
                self.replace(sender, sequence, send);
            } else if !has_spilled && let Some(charge) = self.try_charge(sender, send, Source::Step) {
                self.enqueue(sender, sequence, Arc::clone(send), charge);
            } else {
                has_spilled = true;
                spilled += 1;
            }
        }

        if spilled > 0 {
            count_spilled(spilled);
            self.rounds.request(sender.namespace_id(), Duration::ZERO);
        }
        deleted
    }

    /// Resends a message whose row still exists after the sending entity processed the reply to it. That happens if the
    /// step for the reply failed. It also happens if the step ended the run instead of applying the reply, for example
    /// because the run reached a limit. In that case, the next reply goes to the closed run.
    pub fn resend(&mut self, sender: &EntityKey, sequence: u64) {
        let Some(queued) = self.queued(sender, sequence) else {
            return;
        };
        if room::may_wait(&self.budget, sender.namespace_id()) {
            let pair = (sender.clone(), queued.receiver.clone());
            self.ready.push(pair);
        } else {
            self.spill_pair(sender, sequence);
        }
    }

    /// Spills a message whose task has stopped retrying in order to make room ([`deliver`]).
    pub fn gave_up(&mut self, delivery: &Delivery) {
        if delivery.is_valid() {
            self.spill_pair(&delivery.sender, delivery.sequence);
        }
    }

    /// Drops the messages of a quarantined sender from memory. It cannot process their replies, so they would take up
    /// room until its release.
    pub fn suspend(&mut self, sender: &EntityKey) {
        let Some(messages) = self.senders.remove(sender) else {
            return;
        };
        for queued in messages.by_sequence.values() {
            self.release(&queued.charge);
        }
    }

    /// Has the messages of a sender that leaves quarantine sent again.
    pub fn resume(&mut self, sender: &EntityKey, entity: &Entity) {
        if self.has_spilled(sender, entity) {
            self.rounds.request(sender.namespace_id(), Duration::ZERO);
        }
    }

    /// Takes the messages to send now, holding back scheduled starts that exceed their namespace's rate limit. Stops
    /// any earlier task that delivers the same message.
    pub fn take_sendable(&mut self, config: &DynamicConfig, slots: &Range<Slot>, now: UnixNanos) -> Vec<Delivery> {
        let heads = self.take_ready();
        let rate_of = |namespace: &str| config.for_namespace(namespace).core.schedule_starts_per_second;

        // The limiter is moved out, so that its callbacks can use the rest of the outbox.
        let mut limiter = std::mem::take(&mut self.start_rate);
        let sendable = limiter.admit(heads, (slots, now), rate_of, |row| self.is_current(row));
        limiter.shed(|row| {
            let (sender, sequence, _) = row;
            if room::may_wait(&self.budget, sender.namespace_id()) {
                return false;
            }
            if self.is_current(row) {
                self.spill_pair(sender, *sequence);
            }
            true
        });
        self.start_rate = limiter;

        sendable
            .into_iter()
            .filter_map(|row| self.begin_delivery(row))
            .collect()
    }

    /// Returns when [`Outbox::take_sendable`] must be called again for starts that were held back.
    pub fn next_send(&self) -> Option<UnixNanos> {
        self.start_rate.next()
    }

    /// Takes the queue heads that are ready to be sent.
    fn take_ready(&mut self) -> Vec<start_rate::Row> {
        // A pair is listed twice if a reply to an earlier epoch's delivery removed its first message before it was
        // sent.
        let mut ready = std::mem::take(&mut self.ready);
        let mut seen = HashSet::new();
        ready.retain(|pair| seen.insert(pair.clone()));
        let heads = ready.into_iter().filter_map(|(sender, receiver)| {
            let messages = self.senders.get(&sender)?;
            let sequence = *messages.queues.get(&receiver)?.front()?;
            let send = Arc::clone(&messages.by_sequence.get(&sequence)?.send);
            Some((sender, sequence, send))
        });
        heads.collect()
    }

    fn begin_delivery(&mut self, (sender, sequence, send): start_rate::Row) -> Option<Delivery> {
        let queued = self.senders.get_mut(&sender)?.by_sequence.get_mut(&sequence)?;
        let validity = Arc::downgrade(queued.delivery.insert(Arc::new(())));
        Some(Delivery {
            sender,
            sequence,
            send,
            validity,
            _charge: Arc::clone(&queued.charge),
        })
    }

    /// Returns whether a message has been neither changed, deleted nor spilled since it was taken from its queue.
    fn is_current(&self, (sender, sequence, send): &start_rate::Row) -> bool {
        self.queued(sender, *sequence)
            .is_some_and(|queued| Arc::ptr_eq(&queued.send, send))
    }

    /// Returns whether any of a sender's messages is only on disk.
    fn has_spilled(&self, sender: &EntityKey, entity: &Entity) -> bool {
        if entity.sends.is_empty() {
            return false;
        }
        let in_memory = self
            .senders
            .get(sender)
            .map_or(0, |messages| messages.by_sequence.len());
        in_memory < entity.sends.len()
    }

    fn queued(&self, sender: &EntityKey, sequence: u64) -> Option<&Queued> {
        self.senders.get(sender)?.by_sequence.get(&sequence)
    }

    /// Appends a message to the queue of its pair. All older messages of the pair must be queued.
    fn enqueue(&mut self, sender: &EntityKey, sequence: u64, send: Arc<Send>, charge: Charge) {
        let Some(target) = &send.target else { return };
        let receiver = EntityKey::of(target);
        *self.held.entry(charge.tenant()).or_default() += charge.bytes();

        let messages = self.senders.entry(sender.clone()).or_default();
        let queue = messages.queues.entry(receiver.clone()).or_default();
        queue.push_back(sequence);
        if queue.len() == 1 {
            self.ready.push((sender.clone(), receiver.clone()));
        }
        let queued = Queued {
            send,
            receiver,
            charge: Arc::new(charge),
            delivery: None,
        };
        messages.by_sequence.insert(sequence, queued);
    }

    /// Replaces a queued message if its state has changed, and sends it again if it is in flight.
    fn replace(&mut self, sender: &EntityKey, sequence: u64, send: &Arc<Send>) {
        let Some(messages) = self.senders.get_mut(sender) else {
            return;
        };
        let Some(queued) = messages.by_sequence.get_mut(&sequence) else {
            return;
        };
        if queued.send.state == send.state {
            return;
        }

        queued.send = Arc::clone(send);
        queued.delivery = None;
        if messages.queues.get(&queued.receiver).and_then(VecDeque::front) == Some(&sequence) {
            self.ready.push((sender.clone(), queued.receiver.clone()));
        }
    }

    /// Removes a message from memory, if it is there. The next message of its pair becomes ready.
    fn dequeue(&mut self, sender: &EntityKey, sequence: u64) {
        let Some(messages) = self.senders.get_mut(sender) else {
            return;
        };
        let Some(queued) = messages.by_sequence.remove(&sequence) else {
            return;
        };
        if let Some(queue) = messages.queues.get_mut(&queued.receiver)
            && let Some(at) = queue.iter().position(|known| *known == sequence)
        {
            queue.remove(at);
            if queue.is_empty() {
                messages.queues.remove(&queued.receiver);
            } else if at == 0 {
                self.ready.push((sender.clone(), queued.receiver.clone()));
            }
        }

        if messages.by_sequence.is_empty() {
            self.senders.remove(sender);
        }
        self.release(&queued.charge);
    }

    /// Spills a message that has to wait, together with all other messages of its pair.
    fn spill_pair(&mut self, sender: &EntityKey, sequence: u64) {
        let Some(messages) = self.senders.get_mut(sender) else {
            return;
        };
        let Some(queued) = messages.by_sequence.get(&sequence) else {
            return;
        };
        let Some(queue) = messages.queues.remove(&queued.receiver) else {
            return;
        };

        count_spilled(queue.len());
        for spilled in queue {
            self.dequeue(sender, spilled);
        }
        self.rounds.request(sender.namespace_id(), SPILLED_RETRY_DELAY);
    }

    /// Charges a message to the memory budget. Returns `None` if its namespace has no room.
    fn try_charge(&self, sender: &EntityKey, send: &Send, source: Source) -> Option<Charge> {
        let namespace_id = sender.namespace_id();
        let bytes = room::message_bytes(sender, send);
        if !self.has_room(namespace_id, source, bytes) {
            return None;
        }
        Some(self.budget.outbox.charge(source.tenant(namespace_id), bytes))
    }

    /// Returns whether a namespace may add a message of `bytes` on this shard.
    fn has_room(&self, namespace_id: &str, source: Source, bytes: usize) -> bool {
        let tenant = source.tenant(namespace_id);
        room::may_add(&self.budget, tenant, self.held_by(tenant), bytes)
            && !room::has_too_many_receipts(&self.budget, namespace_id)
    }

    fn held_by(&self, tenant: Tenant) -> usize {
        self.held.get(&tenant).copied().unwrap_or(0)
    }

    /// Records that the message with this charge has left its queue.
    fn release(&mut self, charge: &Charge) {
        let left = self.held_by(charge.tenant()).saturating_sub(charge.bytes());
        if left == 0 {
            self.held.remove(&charge.tenant());
        } else {
            self.held.insert(charge.tenant(), left);
        }
    }
}

fn count_spilled(messages: usize) {
    metrics::counter!("memory_budget_evictions", "account" => "outbox").increment(messages as u64);
}

/// The services and state that a delivery task takes from the epoch that started it.
#[derive(Debug, Clone)]
pub struct Sender {
    /// The node's shared services.
    pub ctx: Arc<ShardContext>,
    /// Receives the reply.
    pub mailbox: Mailbox,
    /// The shard's Raft group, for confirming leadership.
    pub group: Group,
    /// Delivery stops when this epoch ends.
    pub epoch: Epoch,
    /// The latest wall time at which this node is known to have been the leader.
    pub led_at: UnixNanos,
}

impl Sender {
    /// Returns the expiry time for an attempt made now, or `None` if the epoch has ended. The next epoch then resends.
    async fn valid_until(&mut self) -> Option<UnixNanos> {
        let mut now = self.ctx.clocks.wall();
        let mut retries = QUORUM_RETRY.begin();
        while now.saturating_sub(self.led_at) > nanos(LEADERSHIP_CHECK_INTERVAL) {
            match self.group.confirm(&self.epoch).await {
                // Do not check the age again: even after a slow confirmation, most of the validity period remains.
                Ok(()) => {
                    self.led_at = now;
                    break;
                }
                // Retry, because the epoch may continue and no other task would send the row during it.
                Err(ReadError::NoQuorum) => retries.pause().await,
                Err(ReadError::NotLeader { .. } | ReadError::Stopped) => return None,
            }
            now = self.ctx.clocks.wall();
        }
        // Do not extend the validity if the clocks were set back in the meantime.
        Some(self.led_at.min(now).saturating_add(nanos(ATTEMPT_TIMEOUT)))
    }
}

/// Why a task has stopped its attempts to deliver a message.
enum Stopped {
    Replied(Box<Reply>),
    /// An attempt has failed, and the namespace needs the message's room.
    GaveUp,
    /// The delivery is no longer valid, or the epoch has ended.
    Cancelled,
}

/// Sends one message until it gets a reply, then puts the reply into the sender's mailbox.
///
/// Returns the delivery if an attempt fails while the namespace is short of room. It must then be passed to
/// [`Outbox::gave_up`].
pub async fn deliver(mut from: Sender, delivery: Delivery) -> Option<Delivery> {
    let sender = delivery.sender.to_id();
    let stopped = attempt(&mut from, &delivery, &sender).await;
    let reply = match stopped {
        Stopped::Replied(reply) => *reply,
        Stopped::GaveUp => return Some(delivery),
        Stopped::Cancelled => return None,
    };

    let answer = OutboxReply {
        sequence: delivery.sequence,
        run_id: delivery.send.run_id.clone(),
        reply: Some(reply.into()),
    };
    let mut message = ShardMessage::one_way(sender, input::Kind::OutboxReply(answer));
    let mut retries = REPLY_RETRY.begin();
    while let Err(back) = from.mailbox.push(message) {
        message = *back;
        retries.pause().await;
    }
    None
}

/// Asks the receiver to delete its receipt, after every duplicate of the message has expired.
pub async fn forget(ctx: Arc<ShardContext>, sender: EntityId, sequence: u64, target: EntityId) {
    let _charge = room::charge_receipt(&ctx.memory, &sender, &target);
    tokio::time::sleep(RECEIPT_RETENTION).await;

    let deliver = |input, deadline| ctx.cluster.deliver(&target, input, deadline);
    // Boxed, because one task per message spends most of its life in the wait above. After a failure, a sweep deletes
    // the receipt.
    drop(Box::pin(drop_receipt(&sender, sequence, deliver)).await);
}

/// Deletes the receipt of a message. `deliver` sends an input to the message's receiver, with a deadline.
///
/// A quarantine can last for days, and must not delay the deletion of other receipts. So a quarantined receiver is not
/// an error, and keeps its receipt until a later sweep.
///
/// # Errors
/// The last error of `deliver`, if ten attempts have failed. They take up to two and a half minutes.
pub(crate) async fn drop_receipt<F>(
    sender: &EntityId,
    sequence: u64,
    deliver: impl Fn(Input, Instant) -> F,
) -> Result<(), Rejection>
where
    F: Future<Output = Result<Reply, Rejection>>,
{
    let send = || {
        let request = DropReceipt {
            sender: Some(sender.clone()),
            sequence,
        };
        let input = Input {
            kind: Some(input::Kind::DropReceipt(request)),
            origin: None,
        };
        deliver(input, Instant::now() + ATTEMPT_TIMEOUT)
    };
    let is_quarantined = |rejection: &Rejection| rejection.cause() == Cause::Quarantined;
    let retries = DROP_RECEIPT_RETRY.begin();
    match retries.run(send, |rejection| !is_quarantined(rejection)).await {
        Err(rejection) if !is_quarantined(&rejection) => Err(rejection),
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn attempt(from: &mut Sender, delivery: &Delivery, sender: &EntityId) -> Stopped {
    const OPERATION: &str = "TransferActiveTaskSend";
    let sends = Operation::task(OPERATION);
    let first_began = Instant::now();
    let (Some(target), Some(stored)) = (&delivery.send.target, &delivery.send.input) else {
        return Stopped::Cancelled;
    };
    let mut reports = BlockedReports::new(sender, delivery.sequence, &delivery.send);

    let mut retries = RETRY.begin();
    let mut attempts = 0u32;
    loop {
        let Some(valid_until) = from.valid_until().await else {
            return Stopped::Cancelled;
        };
        if !delivery.is_valid() {
            return Stopped::Cancelled;
        }

        let input = Input {
            kind: stored.kind.clone(),
            origin: Some(Origin {
                sender: Some(sender.clone()),
                sequence: delivery.sequence,
                valid_until,
                ..Origin::default()
            }),
        };
        let began = Instant::now();
        let (reply, is_final) = match from.ctx.cluster.deliver(target, input, began + ATTEMPT_TIMEOUT).await {
            Ok(reply) if !needs_redelivery(&reply) => (reply, true),
            Ok(reply) => (reply, false),
            Err(rejection) => (reply::rejected(rejection), false),
        };

        sends.record(began.elapsed(), !is_final);
        attempts = attempts.saturating_add(1);
        if is_final {
            let labels = [("operation", OPERATION), ("service_name", "history")];
            metrics::histogram!("task_latency", &labels).record(first_began.elapsed());
            metrics::histogram!("task_attempt", &labels).record(attempts);
            return Stopped::Replied(Box::new(reply));
        }

        if let Some(ReplyKind::Rejected(rejection)) = &reply.kind {
            reports.failed(rejection, &from.mailbox);
        }
        if !room::may_wait(&from.ctx.memory, &sender.namespace_id) {
            return Stopped::GaveUp;
        }
        retries.pause().await;
    }
}
