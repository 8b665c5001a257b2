//! The polls of one queue that wait, the longest waiting first.

use std::collections::{HashSet, VecDeque};

use bristlecone_proto::entity::Poll;
use tokio::time::Instant;

#[derive(Debug, Clone)]
pub(super) struct Waiting {
    pub poll: Poll,
    pub since: Instant,
    pub until: Instant,
}

/// Thousands may wait, and all are registered again every few seconds: so it knows without looking through them who is
/// there.
#[derive(Debug, Default)]
pub(super) struct Line {
    /// May hold cancelled polls, which are not in `ids`: removing each at once would be quadratic.
    waiting: VecDeque<Waiting>,
    /// By the node's id and the poll's.
    ids: HashSet<(u64, u64)>,
}

impl Waiting {
    pub fn id(&self) -> (u64, u64) {
        (self.poll.node_id, self.poll.poll_id)
    }
}

impl Line {
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub fn len(&self) -> usize {
        self.ids.len()
    }

    pub fn contains(&self, id: (u64, u64)) -> bool {
        self.ids.contains(&id)
    }

    pub fn push_back(&mut self, waiting: Waiting) {
        self.ids.insert(waiting.id());
        self.waiting.push_back(waiting);
    }

    /// For one that was taken out in vain.
    pub fn push_front(&mut self, waiting: Waiting) {
        self.ids.insert(waiting.id());
        self.waiting.push_front(waiting);
    }

    /// The poll that [`Line::pop`] would return.
    pub fn first(&self) -> Option<&Waiting> {
        self.waiting.iter().find(|waiting| self.ids.contains(&waiting.id()))
    }

    pub fn pop(&mut self) -> Option<Waiting> {
        std::iter::from_fn(|| self.waiting.pop_front()).find(|waiting| self.ids.remove(&waiting.id()))
    }

    pub fn remove(&mut self, node: u64, poll_ids: &[u64]) {
        for poll_id in poll_ids {
            self.ids.remove(&(node, *poll_id));
        }
        if self.waiting.len() > 2 * self.ids.len() {
            self.waiting.retain(|waiting| self.ids.contains(&waiting.id()));
        }
    }

    pub fn remove_node(&mut self, node: u64) {
        self.ids.retain(|(at, _)| *at != node);
        self.waiting.retain(|waiting| waiting.poll.node_id != node);
    }

    pub fn expire(&mut self, now: Instant) {
        self.waiting.retain(|waiting| {
            if waiting.until <= now {
                self.ids.remove(&waiting.id());
            }
            self.ids.contains(&waiting.id())
        });
    }
}
