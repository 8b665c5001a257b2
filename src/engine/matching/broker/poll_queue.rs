//! The polls that wait at a broker for one deployment version of a task queue, in arrival order. Each `Pool` has one
//! such queue.

use std::collections::{HashSet, VecDeque};

use bristlecone_proto::entity::Poll;
use tokio::time::Instant;

/// A poll, with its arrival time and its deadline.
#[derive(Debug, Clone)]
pub(super) struct Waiting {
    pub poll: Poll,
    pub since: Instant,
    pub until: Instant,
}

/// A FIFO queue of polls with constant-time lookup by id. Thousands may wait, and their nodes register each of them
/// again every few seconds, so the broker often has to check whether it already has a poll.
#[derive(Debug, Default)]
pub(super) struct PollQueue {
    /// May contain canceled polls, which are absent from `ids`. Removing each one immediately would be quadratic.
    waiting: VecDeque<Waiting>,
    /// The live polls, as (node id, poll id).
    ids: HashSet<(u64, u64)>,
}

impl Waiting {
    pub fn id(&self) -> (u64, u64) {
        (self.poll.node_id, self.poll.poll_id)
    }
}

impl PollQueue {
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

    /// Puts back a poll that was popped but did not get a task.
    pub fn push_front(&mut self, waiting: Waiting) {
        self.ids.insert(waiting.id());
        self.waiting.push_front(waiting);
    }

    /// Returns the poll that [`PollQueue::pop`] would return.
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
