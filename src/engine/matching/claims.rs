//! Sends and serves *claims*. When a broker has matched a task with a poll, it sends a claim to the leader of the
//! task's shard, which decides whether the task starts.
//!
//! # Contract
//! Claims for the same remote node are batched: the task that sends them takes all claims that were made before it ran,
//! up to [`BATCH_MAX`] for each request. There is no batching delay, and a request never waits for an earlier request.
//!
//! Each claim is decided independently. The response contains all outcomes. Outcomes that are known earlier are also
//! sent ahead as notices, so a stuck shard delays only the polls that were matched with its own tasks.

use std::collections::BTreeMap;
use std::iter;

use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_proto::node::{Claim, ClaimBatch, ClaimOutcomes, OfferedTask, notice, request, response};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::Instant;

use super::broker::Match;
use super::metrics::ClaimTimer;
use super::{CLAIM_RETRY, CLAIM_TIMEOUT, Queues};

/// Most claims in one request.
const BATCH_MAX: usize = 64;

/// The claims of this node's brokers that have no outcome yet. Their number is bounded, because each occupies a poll or
/// counts towards the limit of its start queue.
#[derive(Debug)]
pub(super) struct Claims {
    /// By destination node. For each entry, a Tokio task has been spawned that will send its claims.
    unsent: BTreeMap<u64, Vec<Match>>,
    /// By batch id. A claim is taken out when its outcome arrives.
    batches: BTreeMap<u64, Vec<Option<Sent>>>,
    last_batch_id: u64,
}

#[derive(Debug)]
struct Sent {
    matched: Match,
    timer: Option<ClaimTimer>,
}

impl Claims {
    /// `first_id` must differ at each start of the node, because outcomes for the previous process may still arrive.
    pub fn new(first_id: u64) -> Self {
        Self {
            unsent: BTreeMap::new(),
            batches: BTreeMap::new(),
            last_batch_id: first_id,
        }
    }

    fn add_batch(&mut self, matches: Vec<Match>) -> ClaimBatch {
        let claims: Vec<Claim> = matches.iter().map(claim_of).collect();
        let timers = claims.iter().map(ClaimTimer::start);
        let sent = matches
            .into_iter()
            .zip(timers)
            .map(|(matched, timer)| Some(Sent { matched, timer }))
            .collect();
        self.last_batch_id += 1;
        self.batches.insert(self.last_batch_id, sent);
        ClaimBatch {
            batch_id: self.last_batch_id,
            claims,
        }
    }

    /// Removes and returns the claims for which `outcomes` has a decision. Those that an earlier message decided are
    /// already gone.
    fn take_decided(&mut self, outcomes: &ClaimOutcomes) -> Vec<(Sent, Outcome)> {
        let claims = self.batches.get_mut(&outcomes.batch_id).into_iter().flatten();
        let decided = claims.zip(&outcomes.outcomes).filter_map(|(sent, outcome)| {
            let outcome = Outcome::try_from(*outcome)
                .ok()
                .filter(|outcome| *outcome != Outcome::Unspecified)?;
            Some((sent.take()?, outcome))
        });
        decided.collect()
    }
}

impl Queues {
    /// Serves `claim_batch` for the node `broker`.
    pub async fn serve_claims(&self, broker: u64, batch: ClaimBatch) -> ClaimOutcomes {
        let outcomes = vec![i32::from(Outcome::Unspecified); batch.claims.len()];
        let mut known = ClaimOutcomes {
            batch_id: batch.batch_id,
            outcomes,
        };
        let mut undecided = FuturesUnordered::new();
        for (index, claim) in batch.claims.into_iter().enumerate() {
            undecided.push(async move { (index, self.decide(claim).await) });
        }
        while let Some(first) = undecided.next().await {
            if !undecided.is_empty() {
                // The other shards are often about to decide too. Yield, so that one message carries their outcomes as
                // well.
                tokio::task::yield_now().await;
            }
            let others = iter::from_fn(|| undecided.next().now_or_never().flatten());
            for (index, outcome) in iter::once(first).chain(others) {
                if let Some(known) = known.outcomes.get_mut(index) {
                    *known = i32::from(outcome);
                }
            }
            if !undecided.is_empty() {
                self.send_notice(broker, notice::Kind::ClaimOutcomes(known.clone()));
            }
        }
        known
    }

    /// Submits a claim to a shard on this node and returns the outcome.
    pub async fn decide(&self, claim: Claim) -> Outcome {
        // Register the start before the quorum check, so that either a stopping node waits for this claim, or the
        // check sees that the node is stopping.
        let _deciding = self.begin_start();
        if let Some(outcome) = self.decide_nexus_claim(&claim) {
            return outcome;
        }
        if self.is_losing_quorum(claim.group_id) {
            return Outcome::Retry;
        }
        let timer = ClaimTimer::start(&claim);
        let Some(outcome) = self.inner.shards.submit_claim(claim) else {
            return Outcome::Retry;
        };
        let outcome = outcome.await.unwrap_or(Outcome::Retry);
        if let Some(timer) = timer {
            timer.served();
        }
        outcome
    }

    /// Asks the task's shard to start it for the matched poll, and later completes the match with the outcome.
    pub(super) fn claim(&self, matched: Match) {
        let node = matched.node;
        let mut claims = self.inner.claims.lock();
        let unsent = claims.unsent.entry(node).or_default();
        let needs_sender = unsent.is_empty();
        unsent.push(matched);
        drop(claims);
        if needs_sender {
            self.inner.tasks.spawn(self.clone().send_claims(node));
        }
    }

    /// Settles the claims of a batch whose outcomes have become known.
    pub(super) fn handle_outcomes(&self, outcomes: &ClaimOutcomes) {
        let decided = self.inner.claims.lock().take_decided(outcomes);
        for (sent, outcome) in decided {
            self.conclude(sent, outcome);
        }
    }

    async fn send_claims(self, node: u64) {
        let mut unsent = self
            .inner
            .claims
            .lock()
            .unsent
            .remove(&node)
            .unwrap_or_default()
            .into_iter();
        let can_batch = node != self.inner.me;
        let mut requests = FuturesUnordered::new();
        while !unsent.as_slice().is_empty() {
            let matches = unsent.by_ref().take(if can_batch { BATCH_MAX } else { 1 }).collect();
            requests.push(self.send_request(node, matches));
        }
        while requests.next().await.is_some() {}
    }

    async fn send_request(&self, node: u64, mut matches: Vec<Match>) {
        if matches.len() > 1 {
            return self.send_batch(node, matches).await;
        }
        let Some(matched) = matches.pop() else { return };
        let claim = claim_of(&matched);
        let timer = ClaimTimer::start(&claim);
        let outcome = self.ask(node, claim).await;
        self.conclude(Sent { matched, timer }, outcome);
    }

    async fn send_batch(&self, node: u64, matches: Vec<Match>) {
        let batch = self.inner.claims.lock().add_batch(matches);
        let batch_id = batch.batch_id;
        let deadline = Instant::now() + CLAIM_TIMEOUT;
        let of_the_rest = match self
            .inner
            .peers
            .ask(node, request::Kind::ClaimBatch(batch), deadline)
            .await
        {
            Ok(Some(response::Kind::ClaimOutcomes(outcomes))) => {
                self.handle_outcomes(&outcomes);
                Outcome::Unspecified
            }
            Err(error) if error.outcome_unknown() => Outcome::Unspecified,
            _ => Outcome::Retry,
        };
        let rest = self.inner.claims.lock().batches.remove(&batch_id).unwrap_or_default();
        for sent in rest.into_iter().flatten() {
            self.conclude(sent, of_the_rest);
        }
    }

    /// Sends a claim to a shard's leader. Returns `Unspecified` if it is unknown whether the task was started.
    async fn ask(&self, node: u64, claim: Claim) -> Outcome {
        if node == self.inner.me {
            return self.decide(claim).await;
        }
        match self
            .inner
            .peers
            .ask(node, request::Kind::Claim(claim), Instant::now() + CLAIM_TIMEOUT)
            .await
        {
            Ok(Some(response::Kind::Claimed(result))) => result.outcome(),
            Err(error) if error.outcome_unknown() => Outcome::Unspecified,
            _ => Outcome::Retry,
        }
    }

    /// Handles the outcome of a match's first claim.
    fn conclude(&self, sent: Sent, outcome: Outcome) {
        self.settle_ticket(&sent.matched, outcome);
        if outcome != Outcome::Unspecified {
            return self.settle(sent, outcome);
        }
        let queues = self.clone();
        self.inner.tasks.spawn(async move {
            let outcome = queues.repeat(&sent.matched).await;
            queues.settle(sent, outcome);
        });
    }

    /// Repeats a claim at the shard's current leader until its outcome is known. The task may have started for this
    /// poll, in which case no other poll can get it.
    async fn repeat(&self, matched: &Match) -> Outcome {
        // Only the first claim carries the ticket, which allows one start under a concurrency limit. If that start is
        // undone, a repeated claim must not use the same ticket to start the task again.
        let claim = Claim {
            ticket: None,
            ..claim_of(matched)
        };
        let mut retries = CLAIM_RETRY.begin();
        while retries.has_next() {
            retries.pause().await;
            let leader = self.leader_of(&matched.task).unwrap_or(matched.node);
            let outcome = self.ask(leader, claim.clone()).await;
            if !matches!(outcome, Outcome::Unspecified | Outcome::Retry) {
                return outcome;
            }
        }
        Outcome::Retry
    }

    fn settle(&self, sent: Sent, outcome: Outcome) {
        if let Some(timer) = sent.timer {
            timer.returned(outcome);
        }
        let outcome = if outcome == Outcome::NoPermit {
            Outcome::Retry
        } else {
            outcome
        };
        let matches = self.inner.brokers.read().settle(sent.matched, outcome, Instant::now());
        self.claim_all(matches);
    }

    /// Returns the leader of the shard that holds a task now, if this node has a replica that knows it.
    fn leader_of(&self, task: &OfferedTask) -> Option<u64> {
        self.inner
            .shards
            .group_of(task.entity.as_ref()?)
            .and_then(|group| group.leadership().borrow().leader)
    }
}

fn claim_of(matched: &Match) -> Claim {
    Claim {
        queue: Some(matched.queue.clone()),
        group_id: matched.group_id,
        task: Some(matched.task.clone()),
        poll: Some(matched.poll.clone()),
        backlog_count_hint: matched.backlog_count,
        poller_delta: matched.poller_delta,
        ticket: matched.ticket,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::time::Duration;

    use bristlecone_proto::entity::Poll;
    use bristlecone_proto::node::{Offer, PollRegister, QueueKey};
    use tokio::time::timeout;

    use super::*;
    use crate::matching::local_shards::FakeShards;
    use crate::matching::tests::queues_with;

    const WAIT: Duration = Duration::from_secs(1);

    /// Matches a task of shard 2 with a poll on the node that has the same number.
    fn matched(queues: &Queues, key: &QueueKey, number: u64) -> Match {
        let poll = Some(Poll {
            node_id: number,
            ..Poll::default()
        });
        let register = PollRegister {
            queue: Some(key.clone()),
            poll,
            left_ms: 60_000,
        };
        let tasks = vec![OfferedTask {
            run_id: number.to_string(),
            ..OfferedTask::default()
        }];
        let offer = Offer {
            queue: Some(key.clone()),
            group_id: 2,
            tasks,
            ..Offer::default()
        };
        let mut brokers = queues.inner.brokers.write();
        let now = Instant::now();
        brokers.make_room_for_poll(&register, now);
        brokers.add_poll(register, now, 0);
        brokers.add_offer(1, offer, now).0.pop().expect("a match")
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_claim_does_not_delay_the_others_of_its_batch() {
        let shards = Arc::new(FakeShards::default());
        let (queues, key) = queues_with(Arc::clone(&shards));
        let matches = Vec::from([7, 8].map(|number| matched(&queues, &key, number)));
        let batch = queues.inner.claims.lock().add_batch(matches);
        let unsettled = || [7, 8].map(|node| queues.inner.brokers.read().has_claims(|of| of == node));

        let mut served = pin!(queues.serve_claims(1, batch));
        assert!(timeout(WAIT, &mut served).await.is_err());
        assert_eq!(unsettled(), [true, true]);
        let decide_last = |outcome| {
            shards
                .claims
                .lock()
                .pop()
                .expect("a claim")
                .1
                .send(outcome)
                .expect("awaited");
        };
        decide_last(Outcome::Stale);
        assert!(timeout(WAIT, &mut served).await.is_err());
        assert_eq!(unsettled(), [true, false]);

        decide_last(Outcome::Started);
        let response = served.await;
        assert_eq!(response.outcomes, [Outcome::Started, Outcome::Stale].map(i32::from));
        queues.handle_outcomes(&response);
        assert_eq!(unsettled(), [false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_cannot_be_sent_is_settled() {
        let (queues, key) = queues_with(Arc::default());
        queues
            .send_batch(9, Vec::from([7, 8].map(|number| matched(&queues, &key, number))))
            .await;
        assert!(!queues.inner.brokers.read().has_claims(|_| true));
        assert!(queues.inner.claims.lock().batches.is_empty());
    }
}
