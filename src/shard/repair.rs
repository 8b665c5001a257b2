//! Queues visibility repairs and writes them into a batch.

#[cfg(test)]
mod tests;

use bristlecone_proto::entity::Reply;
use bristlecone_storage::state::keys::Slot;

use super::CallError;
use super::actor::{Actor, EpochEndReason};
use super::mailbox::Responder;
use crate::loader::LoadError;
use crate::visibility::repair::{Repair, counts, record};

impl Actor {
    pub fn repair(&mut self, slot: Slot, repair: &Repair, respond: Responder) -> Result<(), EpochEndReason> {
        if !self.slots.contains(&slot) {
            // Who asked may be gone.
            drop(respond.send(Err(CallError::WrongShard)));
            return Ok(());
        }
        let store = &*self.ctx.store;
        let (savepoint, limits) = (self.pending.rows.savepoint(), self.batch_limits());
        let repaired = match repair {
            Repair::Records(suspects) => suspects.iter().try_for_each(|suspect| {
                // The caller audits the slot again and asks for the rest.
                if self.pending.bytes() >= limits.full {
                    return Ok(());
                }
                match record(store, slot, suspect, &mut self.pending.rows) {
                    // It says so whenever it is asked for anything.
                    Err(LoadError::Corrupt(_)) => Ok(()),
                    Err(LoadError::Store(error)) => Err(error),
                    Ok(()) => Ok(()),
                }
            }),
            Repair::Counts { namespace_id } => counts(store, slot, namespace_id, &mut self.pending.rows),
        };
        repaired.map_err(|error| self.storage(&error))?;
        if let Err(error) = limits.check(&self.pending.rows, 0) {
            tracing::error!(slot, %error, "visibility rows cannot be repaired");
            self.pending.rows.roll_back(savepoint);
        }
        self.pending.reply(respond, Reply::default());
        Ok(())
    }
}
