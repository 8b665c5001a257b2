//! The messages that the actor can decide now, and the work budget of a batch. A message is *ready* once its entity is
//! loaded and waits for nothing else.
//!
//! # Contract
//! A batch takes messages until it has done [`BATCH_WORK`] units of work (`machine::budget`); a step is never split.
//! Each message is charged at least one unit for every microsecond that it takes. This covers work that the state
//! machine does not count, such as copying a large entity. The simulation's clock does not advance within a batch, so
//! simulated batches stay deterministic.
//!
//! When a batch fills up, the namespace that did the most work in it is *deferred*: its remaining messages move to a
//! separate queue, and the actor takes no more of its messages from the mailbox until that queue is empty. Deferred
//! namespaces are served round-robin, in batches that alternate with batches for all other namespaces. A cheap request
//! therefore waits for at most one expensive batch. The messages of a namespace keep their order.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use tokio::time::Instant;

use super::mailbox::ShardMessage;

/// Work units at which a batch is closed: about 20 ms of CPU.
pub const BATCH_WORK: usize = 20_000;
/// Work units that every message costs.
const MESSAGE_WORK: usize = 10;
/// Bytes of rows per work unit.
const BYTES_PER_WORK: usize = 64;

/// The messages that are ready to be decided.
#[derive(Debug, Default)]
pub struct ReadyQueue {
    /// Messages of all namespaces that are not deferred, in order of arrival.
    shared: VecDeque<ShardMessage>,
    /// Messages of the deferred namespaces, by namespace id. No queue is empty.
    deferred: BTreeMap<String, VecDeque<ShardMessage>>,
    /// The deferred namespace that was served last.
    last_served: String,
    /// Whether the next batch is for the deferred namespaces, if there are any.
    deferred_next: bool,
    batch: Batch,
}

/// The work of the batch that is being built.
#[derive(Debug, Default)]
struct Batch {
    of_deferred: bool,
    work: usize,
    bytes: usize,
    /// Namespace of the message that was taken last; work is charged to it.
    namespace: String,
    by_namespace: BTreeMap<String, usize>,
    /// When the last message was taken, and how much work the batch had done until then.
    taken: Option<(Instant, usize)>,
}

impl ReadyQueue {
    /// Appends a message to its namespace's deferred queue if there is one, otherwise to the shared queue.
    pub fn push_back(&mut self, message: ShardMessage) {
        self.deferred
            .get_mut(&message.entity.namespace_id)
            .unwrap_or(&mut self.shared)
            .push_back(message);
    }

    /// Returns the number of messages ahead of a new one, excluding those of deferred namespaces.
    pub fn len(&self) -> usize {
        self.shared.len()
    }

    /// Returns the messages that [`ReadyQueue::len`] counts.
    pub fn iter(&self) -> impl Iterator<Item = &ShardMessage> {
        self.shared.iter()
    }

    /// Returns whether there are no messages, deferred or not.
    pub fn is_empty(&self) -> bool {
        self.shared.is_empty() && self.deferred.is_empty()
    }

    /// Returns the ids of the deferred namespaces.
    pub fn deferred(&self) -> Vec<&str> {
        self.deferred.keys().map(String::as_str).collect()
    }

    /// Returns the number of deferred messages.
    pub fn deferred_len(&self) -> usize {
        self.deferred.values().map(VecDeque::len).sum()
    }

    /// Resets the work budget, and chooses whether the next batch serves the deferred or the other namespaces.
    pub fn begin_batch(&mut self) {
        let of_deferred = !self.deferred.is_empty() && (self.deferred_next || self.shared.is_empty());
        self.deferred_next = !of_deferred;
        self.batch = Batch {
            of_deferred,
            ..Batch::default()
        };
    }

    /// Returns the next message to decide, or `None` to end the batch. `bytes` is the batch's current size, and `full`
    /// is the size at which it closes.
    pub fn next(&mut self, bytes: usize, full: usize, now: Instant) -> Option<ShardMessage> {
        let written = bytes.saturating_sub(std::mem::replace(&mut self.batch.bytes, bytes));
        self.charge(written / BYTES_PER_WORK);
        if let Some((taken_at, work_before)) = self.batch.taken.take() {
            let micros = usize::try_from(now.duration_since(taken_at).as_micros()).unwrap_or(BATCH_WORK);
            self.charge(micros.saturating_sub(self.batch.work - work_before));
        }
        if self.batch.work >= BATCH_WORK || bytes >= full {
            self.defer_heaviest();
            return None;
        }
        let message = if self.batch.of_deferred {
            self.pop_deferred()
        } else {
            self.shared.pop_front()
        }?;
        self.batch.namespace.clone_from(&message.entity.namespace_id);
        self.batch.taken = Some((now, self.batch.work));
        self.charge(MESSAGE_WORK);
        Some(message)
    }

    /// Charges work to the message that was taken last. Its time and the bytes of its rows are charged by
    /// [`ReadyQueue::next`].
    pub fn charge(&mut self, work: usize) {
        let batch = &mut self.batch;
        batch.work += work;
        match batch.by_namespace.get_mut(&batch.namespace) {
            Some(sum) => *sum += work,
            None if work > 0 => drop(batch.by_namespace.insert(batch.namespace.clone(), work)),
            None => {}
        }
    }

    fn pop_deferred(&mut self) -> Option<ShardMessage> {
        let later = self
            .deferred
            .range::<str, _>((Bound::Excluded(self.last_served.as_str()), Bound::Unbounded));
        let namespace = later.chain(&self.deferred).next()?.0;
        self.last_served.clone_from(namespace);
        let queue = self.deferred.get_mut(&self.last_served)?;
        let message = queue.pop_front();
        if queue.is_empty() {
            self.deferred.remove(&self.last_served);
        }
        message
    }

    fn defer_heaviest(&mut self) {
        let Some((namespace, _)) = self.batch.by_namespace.iter().max_by_key(|(_, work)| **work) else {
            return;
        };
        let is_heavy = |message: &ShardMessage| message.entity.namespace_id == *namespace;
        if self.batch.of_deferred || !self.shared.iter().any(is_heavy) {
            return;
        }
        let (heavy, others) = self.shared.drain(..).partition(is_heavy);
        self.shared = others;
        self.deferred.insert(namespace.clone(), heavy);
        // Serve the other namespaces next, because they have just waited for an expensive batch.
        self.deferred_next = false;
        metrics::counter!("shard_namespace_deferrals").increment(1);
    }
}

impl Extend<ShardMessage> for ReadyQueue {
    fn extend<I: IntoIterator<Item = ShardMessage>>(&mut self, messages: I) {
        for message in messages {
            self.push_back(message);
        }
    }
}

impl IntoIterator for ReadyQueue {
    type Item = ShardMessage;
    type IntoIter = std::collections::vec_deque::IntoIter<ShardMessage>;

    fn into_iter(mut self) -> Self::IntoIter {
        self.shared.extend(self.deferred.into_values().flatten());
        self.shared.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::{EntityId, Wake, input};

    use super::*;

    fn message(namespace: &str, number: usize) -> ShardMessage {
        let entity = EntityId {
            namespace_id: namespace.into(),
            encoded_id: number.to_string(),
            ..EntityId::default()
        };
        ShardMessage::one_way(entity, input::Kind::Wake(Wake {}))
    }

    /// Runs one batch in which each step of the namespaces `x` and `y` uses the whole budget.
    fn batch(ready: &mut ReadyQueue) -> Vec<String> {
        ready.begin_batch();
        let mut decided = Vec::new();
        let now = Instant::now();
        while let Some(ShardMessage { entity, .. }) = ready.next(0, 1_000, now) {
            ready.charge(if ["x", "y"].contains(&entity.namespace_id.as_str()) {
                BATCH_WORK
            } else {
                1
            });
            decided.push(entity.namespace_id + &entity.encoded_id);
        }
        decided
    }

    #[test]
    fn cheap_requests_wait_for_one_expensive_batch_and_expensive_ones_advance_in_order() {
        let mut ready = ReadyQueue::default();
        ready.extend(
            (0..1_000)
                .map(|number| message("x", number))
                .chain([message("a", 0), message("b", 0)]),
        );
        assert_eq!(batch(&mut ready), ["x0"]);
        assert_eq!(
            (ready.deferred(), ready.len(), ready.deferred_len()),
            (vec!["x"], 2, 999)
        );
        assert_eq!(batch(&mut ready), ["a0", "b0"]);
        for number in 1..10 {
            ready.extend([message("a", number), message("x", 1_000 + number)]);
            assert_eq!(batch(&mut ready), [format!("x{number}")]);
            assert_eq!(batch(&mut ready), [format!("a{number}")]);
        }
        assert_eq!(ready.into_iter().count(), 999);
    }

    #[test]
    fn serves_deferred_namespaces_round_robin() {
        let mut ready = ReadyQueue::default();
        ready.extend(
            ["x", "y"]
                .into_iter()
                .flat_map(|namespace| (0..3).map(move |number| message(namespace, number))),
        );
        let decided: Vec<String> = (0..6).flat_map(|_| batch(&mut ready)).collect();
        assert_eq!(decided, ["x0", "y0", "x1", "y1", "x2", "y2"]);
        assert!(ready.is_empty());
    }

    #[test]
    fn a_batch_is_bounded_by_messages_and_by_bytes() {
        let mut ready = ReadyQueue::default();
        ready.extend((0..10_000).map(|number| message("a", number)));
        assert_eq!(batch(&mut ready).len(), BATCH_WORK.div_ceil(MESSAGE_WORK + 1));
        ready.begin_batch();
        let now = Instant::now();
        assert!(ready.next(0, 1_000, now).is_some() && ready.next(1_000, 1_000, now).is_none());
    }

    #[test]
    fn elapsed_time_counts_as_work() {
        let mut ready = ReadyQueue::default();
        ready.extend(
            (0..1_000)
                .map(|number| message("slow", number))
                .chain([message("a", 0)]),
        );
        ready.begin_batch();
        let begun = Instant::now();
        let times = (0..).map(|step| begun + std::time::Duration::from_millis(5 * step));
        assert_eq!(times.map_while(|now| ready.next(0, 1_000, now)).count(), 4);
        assert_eq!(batch(&mut ready), ["a0"]);
    }
}
