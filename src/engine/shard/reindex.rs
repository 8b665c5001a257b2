//! Queues requests to rebuild parts of the visibility index. The actor runs them one at a time, between its batches.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;

use bristlecone_proto::entity::Reply;
use bristlecone_storage::state::keys::Slot;
use bristlecone_storage::state::{Error, StateStore};

use super::CallError;
use super::limits::BatchLimits;
use super::mailbox::Responder;
use super::pending::PendingBatch;
use crate::loader::LoadError;
use crate::visibility::reindex::{Reindex, counts, record};

/// Reindexes that wait until the actor has no pending batch.
#[derive(Debug, Default)]
pub struct ReindexQueue(VecDeque<(Slot, Box<Reindex>, Responder)>);

impl ReindexQueue {
    /// Queues a reindex of one slot.
    pub fn push(&mut self, slot: Slot, reindex: Box<Reindex>, respond: Responder) {
        self.0.push_back((slot, reindex, respond));
    }

    /// Adds the oldest queued reindex to the batch, which must be empty. Returns whether there was one.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn run_next(
        &mut self,
        store: &dyn StateStore,
        slots: &Range<Slot>,
        limits: BatchLimits,
        pending: &mut PendingBatch,
    ) -> Result<bool, Error> {
        let Some((slot, reindex, respond)) = self.0.pop_front() else {
            return Ok(false);
        };
        if !slots.contains(&slot) {
            // The caller may have stopped waiting.
            drop(respond.send(Err(CallError::WrongShard)));
            return Ok(true);
        }
        let savepoint = pending.rows().savepoint();
        let reindexed = match &*reindex {
            Reindex::Records(suspects) => suspects.iter().try_for_each(|suspect| {
                // The batch is full, so skip the remaining runs. The caller checks the slot again and asks for the
                // rest.
                if pending.bytes() >= limits.full {
                    return Ok(());
                }
                match record(store, slot, suspect, pending.rows()) {
                    // A corrupt run reports its own error whenever it is accessed, so skip it here.
                    Err(LoadError::Corrupt(_)) => Ok(()),
                    Err(LoadError::Store(error)) => Err(error),
                    Ok(()) => Ok(()),
                }
            }),
            Reindex::Counts { namespace_id } => counts(store, slot, namespace_id, pending.rows()),
        };
        reindexed?;
        if let Err(error) = limits.check(pending.rows(), 0) {
            tracing::error!(slot, %error, "visibility reindex failed");
            pending.rows().roll_back(savepoint);
        }
        pending.reply(respond, Reply::default());
        Ok(true)
    }
}
