//! Takes a prefetched workflow task back before a request would persist its start.
//!
//! A prefetched task has a soft start, but may wait on another node for its worker's next poll (`matching::prefetch`).
//! A signal, or any other request that sees the start, would persist it. The worker would then get a task that lacks
//! the signal, and if it stopped polling, the task could no longer go back to its queue.
//!
//! # Contract
//! Such a request blocks its entity while the shard asks that node. If no worker has the task, the node ensures that
//! none ever will, and the start is undone before the request is decided. Otherwise the start counts as an ordinary one.
//! A task is recalled at most [`RECALLS_MAX`] times, so requests cannot starve it.
//!
//! A persisted start on a node that hangs or is cut off would wait for its timeout. So the start is also undone if the
//! connection fails, or if the node does not respond when the start is due to be persisted. A worker may have that
//! task after all. As after a failover, its completion is accepted unless the run has changed since.

use std::time::Duration;

use bristlecone_proto::entity::{UndoWorkflowTaskStart, input};
use bristlecone_storage::planted::{self, Bug};

use super::Actor;
use crate::matching::RecallOutcome;
use crate::shard::EntityKey;
use crate::shard::background::Event;
use crate::shard::cache::{CachedEntity, PrefetchedStart, Recalls};
use crate::shard::mailbox::{Body, Claim, ShardMessage, is_wake};
use crate::transport::DOWN_AFTER;

const RECALLS_MAX: u32 = 4;
/// How long a request waits for a recall. That is too short to give up on the node, so the start stays.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a wake waits for a recall: until the node is presumed down.
const WAKE_TIMEOUT: Duration = DOWN_AFTER;

impl Actor {
    /// Records the poll for which a workflow task was just started, if it is a spare.
    pub(super) fn note_prefetched(&mut self, key: &EntityKey, claim: &Claim) {
        let Some(cached) = self.entities.loaded(key) else { return };
        let may_recall = cached.recalls.note_start(claim.task.scheduled_event_id);
        if !claim.poll.is_spare || !may_recall || planted::has(Bug::PrefetchNotRecalled) {
            cached.prefetched = None;
            return;
        }
        let undo = UndoWorkflowTaskStart {
            run_id: claim.task.run_id.clone(),
            scheduled_event_id: claim.task.scheduled_event_id,
            request_id: claim.poll.request_id.clone(),
        };
        let (node_id, poll_id) = (claim.poll.node_id, claim.poll.poll_id);
        cached.prefetched = Some(Box::new(PrefetchedStart { node_id, poll_id, undo }));
    }

    /// Blocks the entity and recalls its prefetched task, if `message` could persist the start. Otherwise returns it.
    pub(super) fn recall_before(&mut self, key: &EntityKey, message: ShardMessage) -> Option<ShardMessage> {
        let cached = self.entities.loaded(key).filter(|_| may_persist_start(&message.body));
        let Some(start) = cached.and_then(take_prefetched) else { return Some(message) };
        let Some(waiting) = self.entities.block(key) else { return Some(message) };
        let for_wake = is_wake(&message.body);
        waiting.push_back(message);
        if for_wake && !planted::has(Bug::RecallDelaysTimers) {
            // The wakes that wait for one node must not hold back the timers of other entities.
            self.wakes.finished();
        }
        let (queues, key) = (self.ctx.queues.clone(), key.clone());
        self.background.spawn(async move {
            let timeout = if for_wake { WAKE_TIMEOUT } else { REQUEST_TIMEOUT };
            let is_undone = match queues.recall(start.node_id, start.poll_id, timeout).await {
                RecallOutcome::Recalled => true,
                RecallOutcome::Kept => false,
                RecallOutcome::TimedOut | RecallOutcome::Disconnected if planted::has(Bug::SilentPrefetchKept) => false,
                RecallOutcome::TimedOut => for_wake,
                RecallOutcome::Disconnected => true,
            };
            Event::Recalled(key, is_undone.then_some(start.undo))
        });
        None
    }

    /// Unblocks an entity after a recall. `undo` is set if the task was taken back.
    pub(super) fn recall_ended(&mut self, key: &EntityKey, undo: Option<UndoWorkflowTaskStart>) {
        let Some(mut waiting) = self.entities.unblock(key) else { return };
        if waiting.front().is_some_and(|message| is_wake(&message.body)) && !planted::has(Bug::RecallDelaysTimers) {
            self.wakes.queued();
        }
        if let Some(cached) = self.entities.loaded(key) {
            cached.has_ready_message = true;
            if let Some(undo) = undo {
                cached.recalls.count += 1;
                waiting.push_front(ShardMessage::one_way(key.to_id(), input::Kind::UndoWorkflowTaskStart(undo)));
            }
        }
        self.ready.extend(waiting);
    }
}

impl Recalls {
    /// Records that a workflow task was started, and returns whether it may still be recalled.
    fn note_start(&mut self, scheduled_event_id: i64) -> bool {
        if self.scheduled_event_id != scheduled_event_id {
            *self = Self { scheduled_event_id, count: 0 };
        }
        self.count < RECALLS_MAX
    }
}

/// Takes an entity's prefetched start, and returns it if it is still soft.
fn take_prefetched(cached: &mut CachedEntity) -> Option<Box<PrefetchedStart>> {
    let start = cached.prefetched.take()?;
    let soft = cached.entity.runs.get(&start.undo.run_id)?.soft_start.as_ref()?;
    (soft.request_id == start.undo.request_id).then_some(start)
}

/// Errs on the side of `true`, which costs only a recall.
fn may_persist_start(body: &Body) -> bool {
    use input::Kind;
    match body {
        Body::Input { input, .. } => !matches!(
            input.kind,
            Some(
                Kind::StartWorkflowTask(_)
                    | Kind::UndoWorkflowTaskStart(_)
                    | Kind::CompleteWorkflowTask(_)
                    | Kind::FailWorkflowTask(_)
                    // It does persist the start, but a leader that is about to stop cannot wait.
                    | Kind::PersistTaskStart(_)
            )
        ),
        Body::AwaitHistory { head, .. } => head.head.as_ref().is_some_and(|head| head.with_start),
        Body::Query { .. } | Body::AnswerQuery { .. } | Body::QueryEvent { .. } | Body::Repair { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_task_is_recalled_at_most_four_times() {
        let mut recalls = Recalls::default();
        for scheduled_event_id in [2, 7] {
            for _ in 0..4 {
                assert!(recalls.note_start(scheduled_event_id));
                recalls.count += 1;
            }
            assert!(!recalls.note_start(scheduled_event_id));
        }
    }
}
