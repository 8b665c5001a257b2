//! Effects on other chains: delivered at least once, in order for each pair of chains.
//!
//! # Contract
//! A row stays until its answer is applied by the chain that wrote it. For each pair (sender, receiver)
//! one row is under way at a time; what fails is tried again for ever, with a growing pause.
//!
//! | dies after … | what is left | what recovers it |
//! |---|---|---|
//! | the row is applied | the row | the next epoch sends it |
//! | the receiver took it | row and receipt | it is sent again; the receipt answers |
//! | the answer is applied | the receipt | the forget that follows, or nothing: it is small and never looked at again |
//!
//! A copy of a message can be on its way for long: on a connection that hangs, in a node that was suspended. So each is
//! valid for a while after its sender was last known to lead, and a receipt is kept for longer than that once the row
//! is gone.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::entity::{Answer, EntityId, Forget, Input, Origin, Reply, Send, input};
use bristlecone_raft::{Epoch, Group, ReadError};
use bristlecone_storage::runtime::{Clock, UnixNanos};
use tokio::time::Instant;

use super::mailbox::{Mailbox, ShardMessage};
use super::{EntityKey, ShardContext};

/// How long one attempt may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// After this it has to be asked again whether the sender leads.
const LEADERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Before a quorum that did not answer is asked again.
const QUORUM_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a receipt is kept once its row is gone: until no copy is valid any more, by any leader's clock.
const RECEIPT_RETENTION: Duration = Duration::from_secs(12);
/// Attempts to have a receipt forgotten.
const FORGET_ATTEMPTS: u32 = 10;

/// The effects that wait, by pair of chains; the first of each queue is under way.
#[derive(Debug, Default)]
pub struct Outbox {
    pairs: HashMap<(EntityKey, EntityKey), VecDeque<(u64, Send)>>,
    /// The receiver of each row.
    targets: HashMap<(EntityKey, u64), EntityKey>,
    /// Heads that are to be sent once the batch that wrote them is applied.
    ready: Vec<(EntityKey, EntityKey)>,
}

impl Outbox {
    /// A row was written.
    pub fn added(&mut self, sender: &EntityKey, sequence: u64, send: Send) {
        let Some(target) = &send.target else { return };
        let pair = (sender.clone(), EntityKey::of(target));
        if self.targets.insert((sender.clone(), sequence), pair.1.clone()).is_some() {
            return;
        }
        let queue = self.pairs.entry(pair.clone()).or_default();
        queue.push_back((sequence, send));
        if queue.len() == 1 {
            self.ready.push(pair);
        }
    }

    /// A row was removed: its answer was applied. Returns the receiver, who may forget it.
    pub fn removed(&mut self, sender: &EntityKey, sequence: u64) -> Option<EntityId> {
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

    /// An answer came. Is its row still there, then the step failed, or the run has ended over it, as one does that hits
    /// a limit: sent again, the row is answered once more, or to the closed run.
    pub fn resend(&mut self, sender: &EntityKey, sequence: u64) {
        if let Some(target) = self.targets.get(&(sender.clone(), sequence)) {
            self.ready.push((sender.clone(), target.clone()));
        }
    }

    /// The sender is in service again. Answers that came meanwhile were refused: they are asked for once more.
    pub fn resend_all(&mut self, sender: &EntityKey) {
        self.ready.extend(self.pairs.keys().filter(|(from, _)| from == sender).cloned());
    }

    /// Whether the row still waits for its reply.
    pub fn contains(&self, sender: &EntityKey, sequence: u64) -> bool {
        self.targets.contains_key(&(sender.clone(), sequence))
    }

    /// Takes what is to be sent now.
    pub fn take_ready(&mut self) -> Vec<(EntityKey, u64, Send)> {
        let ready = std::mem::take(&mut self.ready);
        let heads = ready.into_iter().filter_map(|pair| {
            let (sequence, send) = self.pairs.get(&pair)?.front()?;
            Some((pair.0, *sequence, send.clone()))
        });
        heads.collect()
    }
}

/// Who sends: the leader of an epoch.
#[derive(Debug, Clone)]
pub struct Sender {
    pub ctx: Arc<ShardContext>,
    pub mailbox: Mailbox,
    pub group: Group,
    pub epoch: Epoch,
    /// It led at this time or later.
    pub led_at: UnixNanos,
}

impl Sender {
    /// Until when a copy that leaves now is valid; `None` when the epoch is over: the next one sends the row.
    async fn valid_until(&mut self) -> Option<UnixNanos> {
        let mut now = self.ctx.clocks.wall();
        while now.saturating_sub(self.led_at) > nanos(LEADERSHIP_CHECK_INTERVAL) {
            match self.group.confirm(&self.epoch).await {
                // However long that took, most of the copy's time is left.
                Ok(()) => {
                    self.led_at = now;
                    break;
                }
                // The epoch may outlast this, and nobody else sends the row in it.
                Err(ReadError::NoQuorum) => tokio::time::sleep(QUORUM_RETRY_DELAY).await,
                Err(ReadError::NotLeader { .. } | ReadError::Stopped) => return None,
            }
            now = self.ctx.clocks.wall();
        }
        // Should all clocks have been set back meanwhile, a copy is not valid for longer.
        Some(self.led_at.min(now).saturating_add(nanos(ATTEMPT_TIMEOUT)))
    }
}

fn nanos(duration: Duration) -> UnixNanos {
    UnixNanos::try_from(duration.as_nanos()).unwrap_or(UnixNanos::MAX)
}

/// Sends one effect until it is answered, and puts the answer into the sender's mailbox.
pub async fn deliver(mut from: Sender, sender: EntityId, sequence: u64, send: Send) {
    let (Some(target), Some(mut input)) = (send.target, send.input) else { return };
    input.origin = Some(Origin { sender: Some(sender.clone()), sequence, ..Origin::default() });
    let Some(reply) = attempt(&mut from, &target, input).await else { return };
    let answer = Answer { sequence, run_id: send.run_id, reply: Some(reply.into()) };
    let mut message = ShardMessage::one_way(sender, input::Kind::Answer(answer));
    while let Err(back) = from.mailbox.push(message) {
        message = *back;
        tokio::time::sleep(BACKOFF_MAX).await;
    }
}

/// Tells a receiver that a row is gone.
pub async fn forget(ctx: Arc<ShardContext>, sender: EntityId, sequence: u64, target: EntityId) {
    tokio::time::sleep(RECEIPT_RETENTION).await;
    for _ in 0..FORGET_ATTEMPTS {
        let forget = Forget { sender: Some(sender.clone()), sequence };
        let input = Input { kind: Some(input::Kind::Forget(forget)), origin: None };
        if ctx.cluster.deliver(&target, input, Instant::now() + ATTEMPT_TIMEOUT).await.is_ok() {
            return;
        }
        tokio::time::sleep(BACKOFF_MAX).await;
    }
}

async fn attempt(from: &mut Sender, target: &EntityId, mut input: Input) -> Option<Reply> {
    let mut backoff = Duration::from_millis(50);
    loop {
        let valid_until = from.valid_until().await?;
        if let Some(origin) = &mut input.origin {
            origin.valid_until = valid_until;
        }
        if let Ok(reply) = from.ctx.cluster.deliver(target, input.clone(), Instant::now() + ATTEMPT_TIMEOUT).await
            && !bristlecone_machine::is_for_later(&reply)
        {
            return Some(reply);
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_outlives_its_answer_is_sent_again() {
        let target = EntityId { namespace_id: "n".into(), workflow_id: "child".into(), namespace: String::new() };
        let sender = EntityKey::new("n", "parent");
        let mut outbox = Outbox::default();
        let sequences = |outbox: &mut Outbox| -> Vec<u64> {
            outbox.take_ready().into_iter().map(|(_, sequence, _)| sequence).collect()
        };
        for sequence in [1, 2] {
            outbox.added(&sender, sequence, Send { target: Some(target.clone()), ..Send::default() });
        }
        assert_eq!(sequences(&mut outbox), [1], "one after the other");
        outbox.resend(&sender, 1);
        assert_eq!(sequences(&mut outbox), [1]);
        assert_eq!(outbox.removed(&sender, 1), Some(target));
        outbox.resend(&sender, 1);
        assert_eq!(sequences(&mut outbox), [2], "the row of the first is gone");
    }
}
