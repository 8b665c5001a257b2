//! Prefetches workflow tasks for workers that poll in quick succession, so that their polls wait for no other node.
//!
//! # Contract
//! While a queue's broker grants it (`broker/grants.rs`), this node registers copies of a worker's poll before the
//! worker sends them. Brokers and shards treat such a *spare* like any other poll, so version routing and the rules for
//! starts apply unchanged. The worker's next poll adopts its oldest spare, and with it any task that has arrived. Tasks
//! therefore reach a worker in the order in which the broker matched them.
//!
//! A worker gets as many spares as it sent polls in the last [`RATE_WINDOW`], and at most [`DEPTH_MAX`]. If one is not
//! adopted within [`HOLD_TIME`], all of them are *retired*: the polls are canceled, and their starts are undone. The
//! same happens when the grant is revoked, memory is short, or the worker or this node shuts down.
//!
//! Activities are never prefetched, because a crash would use up their attempts.
//!
//! # Safety
//! A prefetched task has an ordinary start, so losing it is no different from losing a poll response. A soft start is
//! undone when its shard loses contact with this node, and a persisted one times out.
//!
//! Before a signal or a read persists a start, its shard *recalls* the task (`shard/actor/recall.rs`). But a start can
//! still be persisted while its task waits here, for example by a leadership transfer, and then cannot be undone. Such
//! a start is *passed on*: this node offers it to the broker, and the claim repeats the spare's request id, so that the
//! shard sends the same start to another poll. Two workers must never hold one token, because the second completion
//! would be taken for a retry of the first. So only a retired spare's start is passed on, which no worker can have
//! seen. That happens once, and the broker drops the offer after one claim.

mod lines;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bristlecone_proto::entity::{Poll, input};
use bristlecone_proto::node::{
    Deliver, Offer, OfferedTask, PrefetchGrant, QueueKey, Request, TaskKind, Undelivered, deliver, request, response,
};
use bristlecone_storage::planted::{self, Bug};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{Parked, Queues};
use crate::memory::{Account, Priority, Tenant};
use crate::transport::PeerError;
use lines::Lines;

/// How long a grant lasts unless the broker renews it.
pub(super) const GRANT_TIME: Duration = Duration::from_millis(250);
/// How long a spare waits for its worker. It is well below the age at which a soft start is persisted.
pub(super) const HOLD_TIME: Duration = Duration::from_millis(150);
/// A worker's spares last about this long at its current rate of polls.
pub(super) const RATE_WINDOW: Duration = Duration::from_millis(50);
/// Most spares of one worker on one queue.
const DEPTH_MAX: usize = 32;
/// How often overdue spares are retired.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// Allowance for the decoded form of a task, beyond its encoded size.
const TASK_EXTRA_BYTES: usize = 8 << 10;

/// The result of a recall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecallOutcome {
    /// No worker has the task, and none will receive it.
    Recalled,
    /// A worker may have the task.
    Kept,
    /// The node did not respond in time.
    TimedOut,
    /// The connection to the node has failed.
    Disconnected,
}

/// A node's spares.
#[derive(Debug)]
pub(super) struct Prefetch {
    /// Must not be locked while a [`Parked`] is dropped, because that gives back its task.
    lines: Mutex<Lines>,
    /// Holds the tasks of spares.
    memory: Account,
    /// Wakes the sweep when a grant arrives.
    granted: Notify,
}

/// Stops prefetching when dropped. A spare refers to the queues, so it would keep a stopped node's resources alive.
struct CloseOnDrop(Queues);

impl Prefetch {
    /// Creates a node's spares, whose tasks are charged to `memory`.
    pub fn new(memory: Account) -> Self {
        Self { lines: Mutex::default(), memory, granted: Notify::new() }
    }
}

impl Queues {
    /// Like [`Queues::park`], but adopts a spare if the worker has one, and adds spares if the queue has a grant.
    /// `new_request_id` must return a unique id for each of them.
    pub fn park_ahead(
        &self,
        queue: QueueKey,
        poll: Poll,
        until: Instant,
        new_request_id: impl Fn() -> String,
    ) -> Parked {
        let arrival = self.inner.prefetch.lines.lock().arrive(&queue, &poll, Instant::now());
        drop(arrival.retired);
        let template = (arrival.wanted > 0).then(|| (queue.clone(), lines::worker_of(&poll)));
        let parked = match arrival.adopted {
            Some(spare) => {
                metrics::counter!("task_prefetches_used").increment(1);
                spare.ending_by(until)
            }
            None => self.park(queue, poll, until),
        };
        if let Some((queue, worker)) = template {
            for _ in 0..arrival.wanted {
                let poll =
                    Poll { node_id: self.inner.me, request_id: new_request_id(), is_spare: true, ..worker.clone() };
                // The poll that adopts the spare arrives later than this one, and so has a later deadline.
                self.add_spare(&queue, poll, until + HOLD_TIME);
            }
        }
        parked
    }

    /// Enables prefetching, and retires the spares that are overdue. Runs until the node stops.
    pub async fn run_prefetch(self) {
        let _close = CloseOnDrop(self.clone());
        let prefetch = &self.inner.prefetch;
        prefetch.lines.lock().open();
        loop {
            if prefetch.lines.lock().is_empty() {
                prefetch.granted.notified().await;
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
            if !planted::has(Bug::PrefetchKept) {
                self.retire(|lines| lines.expire(Instant::now()));
            }
        }
    }

    /// Asks `node` to [recall](Queues::recall_spare) a spare. Waits for at most `timeout`.
    pub async fn recall(&self, node: u64, poll_id: u64, timeout: Duration) -> RecallOutcome {
        if node == self.inner.me {
            return if self.recall_spare(poll_id) { RecallOutcome::Recalled } else { RecallOutcome::Kept };
        }
        let request = Request { timeout_ms: 0, trace: None, kind: Some(request::Kind::RecallSpare(poll_id)) };
        match self.inner.peers.call(node, request, timeout).await.map(|response| response.kind) {
            Ok(Some(response::Kind::Recalled(true))) => RecallOutcome::Recalled,
            Err(PeerError::TimedOut { .. }) => RecallOutcome::TimedOut,
            Err(PeerError::Unreachable(_) | PeerError::NotSent(_) | PeerError::Lost(_)) => RecallOutcome::Disconnected,
            Ok(_)
            | Err(PeerError::Busy(_) | PeerError::Refused(_) | PeerError::TooLarge { .. } | PeerError::Failed(_)) => {
                RecallOutcome::Kept
            }
        }
    }

    /// Retires a spare unless a poll has adopted it. Returns `true` only if no worker can ever receive its task.
    pub fn recall_spare(&self, poll_id: u64) -> bool {
        self.retire(|lines| lines.retire_spare(poll_id).into_iter().collect());
        self.inner.prefetch.lines.lock().is_retired(poll_id) || planted::has(Bug::AdoptedTaskRecalled)
    }

    /// Handles a broker's grant, or its revocation.
    pub(super) fn handle_grant(&self, grant: PrefetchGrant) {
        let Some(queue) = grant.queue.filter(|queue| queue.kind() == TaskKind::Workflow) else { return };
        if grant.is_revoked {
            return self.retire(|lines| lines.revoke(&queue));
        }
        self.inner.prefetch.lines.lock().grant(queue, Instant::now());
        self.inner.prefetch.granted.notify_one();
    }

    /// Retires the spares of the workers whose polls `matches` selects.
    pub(super) fn end_spares(&self, matches: impl Fn(&QueueKey, &Poll) -> bool) {
        self.retire(|lines| lines.retire_where(|queue, line| matches(queue, line.worker())));
    }

    /// Retires all spares, and ignores further grants.
    pub(super) fn close_prefetch(&self) {
        self.retire(Lines::close);
    }

    /// Charges the memory of a task that is about to be delivered to a spare. If there is none, the worker's spares are
    /// retired, so that the delivery fails and is undone.
    pub(super) fn charge_prefetched(&self, delivery: &Deliver) {
        let (Some(task), Some(entity)) = (&delivery.task, &delivery.entity) else { return };
        let charge = || {
            let bytes = task.encoded_len() + TASK_EXTRA_BYTES;
            self.inner.prefetch.memory.try_charge(Tenant::of(&entity.namespace_id), bytes, Priority::Waiter).ok()
        };
        self.retire(|lines| lines.hold(delivery.poll_id, charge));
    }

    /// Returns the offer that passes on the start of `task`, if it was delivered to a retired spare. It is returned at
    /// most once for each spare. `leader` is the node and the group that delivered the task.
    pub(super) fn offer_of_unseen(
        &self,
        poll_id: u64,
        task: &deliver::Task,
        back: &Undelivered,
        leader: (u64, u64),
    ) -> Option<Box<Offer>> {
        let target_version = self.inner.prefetch.lines.lock().take_retired(poll_id)?;
        metrics::counter!("task_prefetches_returned").increment(1);
        let deliver::Task::Workflow(workflow) = task else { return None };
        let started = workflow.started.as_ref().filter(|_| !planted::has(Bug::PrefetchedStartDropped))?;
        let (token, entity) = (started.token.as_ref()?, back.entity.clone()?);
        let Some(input::Kind::UndoWorkflowTaskStart(undo)) = &back.undo.as_ref()?.kind else {
            return None;
        };
        // Always the normal queue, because the worker of a sticky queue may be gone.
        let (namespace_id, name) = (entity.namespace_id.clone(), started.task_queue.clone());
        let task = OfferedTask {
            entity: Some(entity),
            run_id: token.run_id.clone(),
            scheduled_event_id: token.scheduled_event_id,
            attempt: token.attempt,
            stamp: token.stamp,
            // It outranks the waiting tasks, because its timeout is already running.
            priority: 0,
            scheduled_time: started.scheduled_time,
            // The start has recorded the worker's version, so no other version may continue it.
            target_version,
            started_request_id: undo.request_id.clone(),
            ..OfferedTask::default()
        };
        let queue = Some(QueueKey { namespace_id, name, kind: TaskKind::Workflow.into() });
        let (node_id, group_id) = leader;
        Some(Box::new(Offer { queue, node_id, group_id, tasks: vec![task], ..Offer::default() }))
    }

    fn add_spare(&self, queue: &QueueKey, poll: Poll, until: Instant) {
        let identity = poll.identity.clone();
        let spare = self.inner.polls.park(self.clone(), queue.clone(), poll, until);
        if !spare.waits() {
            return;
        }
        let registration = spare.registration();
        let refused = self.inner.prefetch.lines.lock().push(queue, &identity, spare, Instant::now());
        if refused.is_none() {
            self.register(registration);
        }
    }

    /// Drops the spares that `select` removes, once the lock is released.
    fn retire(&self, select: impl FnOnce(&mut Lines) -> Vec<Parked>) {
        let retired = select(&mut self.inner.prefetch.lines.lock());
        drop(retired);
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close_prefetch();
    }
}
