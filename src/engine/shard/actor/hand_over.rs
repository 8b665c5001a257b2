//! Passes soft starts on to the next epoch, which would otherwise give their tasks to a second worker.
//!
//! # Contract
//! | The epoch ends because | Its soft starts, including those of speculative tasks |
//! | --- | --- |
//! | the shard is paused for a transfer or a stop, is split, or a hold begins | are persisted first |
//! | a commit failed, and this node leads next | are *inherited*: restored when their entities are loaded, then persisted |
//! | another node was elected, or this one crashed | are lost. A worker's token stays valid until its run changes |

use std::collections::HashMap;

use bristlecone_machine::{self as machine, Entity, SoftStartedTask};
use bristlecone_proto::entity::{Input, PersistTaskStart, input};
use bristlecone_raft::Split;
use bristlecone_runtime::planted;

use super::Actor;
use crate::shard::mailbox::ShardMessage;
use crate::shard::status::EpochEndReason;
use crate::shard::{EntityKey, split};

/// The soft-started tasks that workers may be running. There is at most one for each entity that an epoch had cached.
pub type SoftStarts = HashMap<EntityKey, SoftStartedTask>;

impl Actor {
    /// Takes over the soft starts of this node's previous epoch. Call it before [`Actor::run`].
    pub fn inherit(&mut self, starts: SoftStarts) {
        // Those of a child's slots would never be loaded.
        let slots = self.slots.clone();
        let own = starts.into_iter().filter(|(key, _)| slots.contains(&key.slot()));
        for (key, task) in own.filter(|_| !planted!(SoftStartsNotInherited)) {
            let persist = ShardMessage::one_way(key.to_id(), persist_start());
            self.inherited_starts.insert(key, task);
            self.admit(persist);
        }
    }

    /// Returns the soft starts of an epoch that has ended. If its last batch failed, they are those from before that
    /// batch, which delivered no task and may have persisted none.
    pub fn take_soft_starts(&mut self) -> SoftStarts {
        let cached = self
            .entities
            .soft_started()
            .map(|entity| (EntityKey::of(&entity.id), SoftStartedTask::of(entity)));
        let known: HashMap<_, _> = cached.chain(self.starts_before_batch.drain()).collect();
        known
            .into_iter()
            .filter_map(|(key, task)| Some((key, task?)))
            .chain(self.inherited_starts.drain())
            .collect()
    }

    /// Gives an entity that was just loaded its inherited soft start, if it has one.
    pub(super) fn restore_soft_start(&mut self, key: &EntityKey) {
        let Some((task, cached)) = self.inherited_starts.remove(key).zip(self.entities.loaded(key)) else {
            return;
        };
        for (task_key, task) in task.restore(&mut cached.entity) {
            self.backlog
                .on_speculative(key.namespace_id(), key.workflow_id(), &task_key, task);
        }
        self.deadlines.set_soft(key, machine::deadline(&cached.entity).soft);
    }

    /// Persists all soft starts, and then splits the shard. Either way, the epoch has ended.
    pub(super) async fn end_with_split(&mut self, due: Split) -> EpochEndReason {
        self.is_splitting = true;
        self.split.note_pause();
        tracing::info!(
            group = self.proposer.group().id(),
            child = due.child,
            "pausing the shard for a split"
        );
        match self.persist_soft_starts().await {
            Ok(()) => split::commit(&self.ctx, &mut self.proposer, due).await,
            Err(reason) => reason,
        }
    }

    /// Persists all soft starts, in as many batches as they need.
    pub(super) async fn persist_soft_starts(&mut self) -> Result<(), EpochEndReason> {
        let is_dropped = |entity: &Entity| {
            planted!(SpeculativeTaskNotHandedOver) && entity.current().is_some_and(|run| run.speculative.is_some())
        };
        let ids: Vec<_> = self
            .entities
            .soft_started()
            .filter(|it| !is_dropped(it))
            .map(|it| it.id.clone())
            .collect();
        let input = Input {
            kind: Some(persist_start()),
            origin: None,
        };
        for id in ids {
            if self.pending.bytes() >= self.proposer.limits().full {
                self.commit().await?;
            }
            // The step needs no metadata and no other run, so it does not wait even if the entity is blocked.
            self.passed_barrier = true;
            if let Err(error) = self.step(&EntityKey::of(&id), &id, &input, 0) {
                tracing::debug!(workflow = id.encoded_id, %error, "failed to persist the start of a workflow task");
            }
        }
        self.commit().await
    }
}

/// Returns the input that persists the soft start of an entity's current run.
pub(super) fn persist_start() -> input::Kind {
    input::Kind::PersistTaskStart(PersistTaskStart::default())
}
