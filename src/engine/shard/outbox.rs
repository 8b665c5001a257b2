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
//! | the reply is applied | receipt | The receipt may leak. It is small and never used again. |
//!
//! A stalled connection or a suspended node can delay a duplicate for a long time, and the duplicate must not be
//! applied after the receipt is deleted. Each attempt therefore expires a fixed time after its sender last confirmed
//! its leadership. After the row is deleted, the receipt is kept for longer than that time.

mod blocked;
mod recover;

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bristlecone_base::memory::{Budget, Charge, Tenant, weigh};
use bristlecone_base::prometheus::Operation;
use bristlecone_config::DynamicConfig;
use bristlecone_machine::needs_redelivery;
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::entity::{DropReceipt, EntityId, Input, Origin, OutboxReply, Reply, Send, input};
use bristlecone_proto::reply;
use bristlecone_raft::{Epoch, Group, ReadError};
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::{Clock, UnixNanos};
use bristlecone_storage::state::keys::Slot;
use tokio::time::Instant;

use super::clock::nanos;
use super::mailbox::{Mailbox, ShardMessage};
use super::start_rate::StartRateLimiter;
use super::{EntityKey, ShardContext, start_rate};
use blocked::BlockedReports;
pub use recover::OutboxPage;
use recover::Recovery;
#[cfg(test)]
pub use recover::namespace_end;

/// Timeout and validity period of one delivery attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
const RETRY: RetryPolicy = RetryPolicy::exponential("outbox_delivery", Duration::from_millis(50), BACKOFF_MAX);
/// The sender confirms its leadership again if the last confirmation is older than this.
const LEADERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a leadership confirmation that reached no quorum.
const QUORUM_RETRY: RetryPolicy = RetryPolicy::constant("outbox_leadership_check", Duration::from_millis(50));
/// How long a receipt outlives its row. This is long enough for every attempt to expire on any leader's clock.
const RECEIPT_RETENTION: Duration = Duration::from_secs(12);
/// Number of attempts to delete a receipt.
const FORGET_ATTEMPTS: u32 = 10;
const FORGET_RETRY: RetryPolicy = RetryPolicy::constant("receipt_deletion", BACKOFF_MAX).with_attempts(FORGET_ATTEMPTS);
/// The pause before a reply is pushed again to the sender's full mailbox.
const REPLY_RETRY: RetryPolicy = RetryPolicy::constant("outbox_reply", BACKOFF_MAX);

/// The undelivered messages, queued by (sender, receiver). The head of each queue is in flight.
#[derive(Debug, Default)]
pub struct Outbox {
    pairs: HashMap<(EntityKey, EntityKey), VecDeque<(u64, Send)>>,
    /// The receiver of each row.
    targets: HashMap<(EntityKey, u64), EntityKey>,
    /// Pairs whose head must be sent once the pending batch is applied.
    ready: Vec<(EntityKey, EntityKey)>,
    /// The memory charge of each row, by sender and sequence.
    charges: HashMap<(EntityKey, u64), Charge>,
    /// Keeps the [`DeliveryToken`] of each row in flight valid.
    deliveries: HashMap<(EntityKey, u64), Arc<()>>,
    start_rate: StartRateLimiter,
    /// `None` once the rows of earlier epochs have been read.
    recovery: Option<Recovery>,
}

/// Lets a delivery task make attempts, until its row is changed, deleted or sent again.
#[derive(Debug)]
pub struct DeliveryToken(Weak<()>);

impl DeliveryToken {
    fn is_valid(&self) -> bool {
        self.0.strong_count() > 0
    }
}

impl Outbox {
    /// Queues the message of a newly written row. If the row is already queued, replaces it if its state has changed.
    pub fn added(&mut self, sender: &EntityKey, sequence: u64, send: Send) {
        let Some(target) = &send.target else { return };
        let pair = (sender.clone(), EntityKey::of(target));
        let queue = self.pairs.entry(pair.clone()).or_default();
        if self
            .targets
            .insert((sender.clone(), sequence), pair.1.clone())
            .is_some()
        {
            let found = queue.iter_mut().enumerate().find(|(_, (known, _))| *known == sequence);
            if let Some((at, (_, queued))) = found.filter(|(_, (_, queued))| queued.state != send.state) {
                *queued = send;
                self.deliveries.remove(&(sender.clone(), sequence));
                self.ready.extend((at == 0).then_some(pair));
            }
            return;
        }

        queue.push_back((sequence, send));
        if queue.len() == 1 {
            self.ready.push(pair);
        }
    }

    /// Dequeues the message of a deleted row. Returns the receiver, whose receipt is no longer needed.
    pub fn removed(&mut self, sender: &EntityKey, sequence: u64) -> Option<EntityId> {
        if let Some(recovery) = &mut self.recovery {
            recovery.on_deleted(sender, sequence);
        }
        self.deliveries.remove(&(sender.clone(), sequence));
        let pair = (sender.clone(), self.targets.remove(&(sender.clone(), sequence))?);
        let queue = self.pairs.get_mut(&pair)?;
        let at = queue.iter().position(|(known, _)| *known == sequence)?;
        let (_, send) = queue.remove(at)?;
        if queue.is_empty() {
            self.pairs.remove(&pair);
        } else if at == 0 {
            self.ready.push(pair);
        }
        send.target
    }

    /// Resends a message whose row still exists after the sending entity processed the reply to it. That happens if the
    /// step for the reply failed. It also happens if the step ended the run instead of applying the reply, for example
    /// because the run reached a limit. In that case, the next reply goes to the closed run.
    pub fn resend(&mut self, sender: &EntityKey, sequence: u64) {
        if let Some(target) = self.targets.get(&(sender.clone(), sequence)) {
            self.ready.push((sender.clone(), target.clone()));
        }
    }

    /// Resends all in-flight messages of a sender that leaves quarantine, because their replies were rejected.
    pub fn resend_all(&mut self, sender: &EntityKey) {
        self.ready
            .extend(self.pairs.keys().filter(|(from, _)| from == sender).cloned());
    }

    /// Charges a row that was written to the memory budget, or releases the charge if `send` is `None`.
    pub fn charge(&mut self, budget: &Budget, sender: &EntityKey, sequence: u64, send: Option<&Send>) {
        let key = (sender.clone(), sequence);
        match send {
            Some(send) => self.charges.insert(
                key,
                budget.pinned.charge(Tenant::of(sender.namespace_id()), weigh(send)),
            ),
            None => self.charges.remove(&key),
        };
    }

    /// Takes the messages to send now, holding back scheduled starts that exceed their namespace's rate limit.
    pub fn take_sendable(
        &mut self,
        config: &DynamicConfig,
        slots: &Range<Slot>,
        now: UnixNanos,
    ) -> Vec<start_rate::Row> {
        let rows = self.take_ready();
        let rate_of = |namespace: &str| config.for_namespace(namespace).core.schedule_starts_per_second;
        let exists = |(sender, sequence, send): &start_rate::Row| {
            let target = self.targets.get(&(sender.clone(), *sequence));
            let head = target.and_then(|target| self.pairs.get(&(sender.clone(), target.clone()))?.front());
            head.is_some_and(|(known, queued)| known == sequence && queued.state == send.state)
        };
        self.start_rate.admit(rows, (slots, now), rate_of, exists)
    }

    /// Returns the token for a new task that delivers a row, and stops the row's earlier task.
    pub fn begin_delivery(&mut self, sender: &EntityKey, sequence: u64) -> DeliveryToken {
        let owner = Arc::new(());
        let token = DeliveryToken(Arc::downgrade(&owner));
        self.deliveries.insert((sender.clone(), sequence), owner);
        token
    }

    /// Returns when [`Outbox::take_sendable`] must be called again for starts that were held back.
    pub fn next_send(&self) -> Option<UnixNanos> {
        self.start_rate.next()
    }

    /// Takes the queue heads that are ready to be sent.
    fn take_ready(&mut self) -> Vec<(EntityKey, u64, Send)> {
        // A pair is listed twice if a reply to an earlier epoch's delivery removed its first message before it was
        // sent.
        let mut ready = std::mem::take(&mut self.ready);
        let mut seen = HashSet::new();
        ready.retain(|pair| seen.insert(pair.clone()));
        let heads = ready.into_iter().filter_map(|pair| {
            let (sequence, send) = self.pairs.get(&pair)?.front()?;
            Some((pair.0, *sequence, send.clone()))
        });
        heads.collect()
    }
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

/// Sends one message until it gets a reply, then puts the reply into the sender's mailbox.
pub async fn deliver(mut from: Sender, token: DeliveryToken, sender: EntityId, sequence: u64, send: Send) {
    let origin = Origin {
        sender: Some(sender.clone()),
        sequence,
        ..Origin::default()
    };
    let reports = BlockedReports::new(&sender, sequence, &send);
    let Some(reply) = attempt(&mut from, &token, &send, origin, reports).await else {
        return;
    };

    let answer = OutboxReply {
        sequence,
        run_id: send.run_id,
        reply: Some(reply.into()),
    };
    let mut message = ShardMessage::one_way(sender, input::Kind::OutboxReply(answer));
    let mut retries = REPLY_RETRY.begin();
    while let Err(back) = from.mailbox.push(message) {
        message = *back;
        retries.pause().await;
    }
}

/// Asks the receiver to delete its receipt, after every duplicate of the message has expired.
pub async fn forget(ctx: Arc<ShardContext>, sender: EntityId, sequence: u64, target: EntityId) {
    tokio::time::sleep(RECEIPT_RETENTION).await;
    let send = || {
        let forget = DropReceipt {
            sender: Some(sender.clone()),
            sequence,
        };
        let input = Input {
            kind: Some(input::Kind::DropReceipt(forget)),
            origin: None,
        };
        ctx.cluster.deliver(&target, input, Instant::now() + ATTEMPT_TIMEOUT)
    };
    // Boxed, because one task per message spends most of its life in the wait above.
    drop(Box::pin(FORGET_RETRY.begin().run(send, |_| true)).await);
}

async fn attempt(
    from: &mut Sender,
    token: &DeliveryToken,
    send: &Send,
    origin: Origin,
    mut reports: BlockedReports<'_>,
) -> Option<Reply> {
    const OPERATION: &str = "TransferActiveTaskSend";
    let sends = Operation::task(OPERATION);
    let first_began = Instant::now();
    let target = send.target.as_ref()?;
    let kind = &send.input.as_ref()?.kind;

    let mut retries = RETRY.begin();
    let mut attempts = 0u32;
    loop {
        let valid_until = from.valid_until().await?;
        if !token.is_valid() {
            return None;
        }

        let input = Input {
            kind: kind.clone(),
            origin: Some(Origin {
                valid_until,
                ..origin.clone()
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
            return Some(reply);
        }

        if let Some(ReplyKind::Rejected(rejection)) = &reply.kind {
            reports.failed(rejection, &from.mailbox);
        }
        retries.pause().await;
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::send::State;

    use super::*;

    #[test]
    fn a_delivery_stops_when_its_row_is_aborted_or_deleted() {
        let sender = EntityKey::new("n", "schedule");
        let mut outbox = Outbox::default();
        let send = Send {
            target: Some(EntityKey::new("n", "workflow").to_id()),
            ..Send::default()
        };
        outbox.added(&sender, 1, send.clone());
        assert_eq!(outbox.take_ready().len(), 1);
        let first = outbox.begin_delivery(&sender, 1);
        outbox.added(&sender, 1, send.clone());
        assert!(
            first.is_valid() && outbox.take_ready().is_empty(),
            "the row has not changed"
        );

        let aborted = Send {
            state: State::Aborted.into(),
            ..send
        };
        outbox.added(&sender, 1, aborted.clone());
        assert!(!first.is_valid());
        assert_eq!(outbox.take_ready(), [(sender.clone(), 1, aborted)]);
        let second = outbox.begin_delivery(&sender, 1);
        outbox.removed(&sender, 1);
        assert!(!second.is_valid());
    }

    #[test]
    fn resends_a_row_that_outlives_its_reply() {
        let target = EntityId {
            namespace_id: "n".into(),
            encoded_id: "child".into(),
            namespace: String::new(),
        };
        let sender = EntityKey::new("n", "parent");
        let mut outbox = Outbox::default();
        let sequences = |outbox: &mut Outbox| -> Vec<u64> {
            outbox
                .take_ready()
                .into_iter()
                .map(|(_, sequence, _)| sequence)
                .collect()
        };
        for sequence in [1, 2] {
            outbox.added(
                &sender,
                sequence,
                Send {
                    target: Some(target.clone()),
                    ..Send::default()
                },
            );
        }
        assert_eq!(sequences(&mut outbox), [1], "one message in flight per pair");
        outbox.resend(&sender, 1);
        assert_eq!(sequences(&mut outbox), [1]);
        assert_eq!(outbox.removed(&sender, 1), Some(target));
        outbox.resend(&sender, 1);
        assert_eq!(sequences(&mut outbox), [2], "the row of the first is gone");
    }
}
