//! Gives back the tasks that reached this node but no worker.

use bristlecone_proto::node::{Deliver, Offer, Undelivered, notice};

use super::{Queues, UNDOS_MAX, polls};
use crate::in_flight::Operation;

/// A task start that its shard's current leader must undo.
#[derive(Debug)]
pub struct Undo {
    /// The entity and the input that undoes the start.
    pub undelivered: Box<Undelivered>,
    /// The offer to send, once, if the shard responds that the start is already persisted.
    pub pass_on: Option<Box<Offer>>,
    /// A stopping node waits until this is dropped.
    pub operation: Operation,
}

impl Queues {
    /// Gives back a delivery from `shard_node` that no poll has taken.
    pub(super) fn give_back_delivery(&self, shard_node: u64, delivery: &Deliver) {
        let back = polls::give_back(delivery);
        let leader = (shard_node, delivery.group_id);
        let pass_on =
            delivery.task.as_ref().and_then(|task| self.offer_of_unseen(delivery.poll_id, task, &back, leader));
        self.give_back(shard_node, back, pass_on);
    }

    /// Undoes the start of a task whose poll on this node has ended. That poll can never get the task, so the undo is
    /// safe to retry. Retries are needed because `shard_node` may have lost leadership since it delivered the task.
    pub(super) fn give_back(&self, shard_node: u64, undelivered: Box<Undelivered>, pass_on: Option<Box<Offer>>) {
        // A query or Nexus task (it has no `undo`) must go back to the node that delivered it, because it exists only
        // in that node's memory.
        let sender = self.inner.undo_sender.get().filter(|_| undelivered.undo.is_some());
        if let Some(sender) = sender {
            if self.inner.undos.count() < UNDOS_MAX
                && let Ok(permit) = sender.try_reserve()
            {
                return permit.send(Undo { undelivered, pass_on, operation: self.inner.undos.begin() });
            }
            ::metrics::counter!("task_undos_not_retried").increment(1);
        }
        self.send_notice(shard_node, notice::Kind::Undelivered(undelivered));
    }
}
