//! Checks a step against the store's limits before it joins the batch.
//!
//! # Contract
//! A batch that exceeds a limit ends the epoch for every entity in the shard, so all rows must pass through here.
//! A batch is closed once it reaches [`BatchLimits::full`] bytes. One step may add at most the maximum log entry size
//! minus `2 * full` bytes. Whether a step fits therefore does not depend on the rest of its batch, and the batch always
//! has space left for the rows that quarantine the step's entity. The last fifth of an entry is only for namespaces
//! whose payload limit is raised.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bristlecone_machine::{Entity, Row};
use bristlecone_runtime::panic_message;
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::Slot;
use bristlecone_storage::state::{BatchBuilder, Malformed};

use super::rows;
use crate::loader::WrittenHistory;

/// Size at which a batch is closed, unless the maximum log entry size is very small.
const BATCH_BYTES: usize = 1 << 20;

/// Size limits in bytes, derived from the maximum log entry size.
#[derive(Debug, Clone, Copy)]
pub struct BatchLimits {
    /// A batch of this size accepts no further steps.
    pub full: usize,
    step_max: usize,
    entry_max: usize,
}

/// Why rows cannot be written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unwritable {
    /// The store rejects a key.
    #[error(transparent)]
    Key(Malformed),
    /// The rows exceed the limit for one step.
    #[error("more than {max} bytes in one transaction")]
    TooLarge { max: usize },
    /// Encoding a row panicked.
    #[error("encoding panicked: {0}")]
    Panicked(String),
}

impl BatchLimits {
    /// Derives the limits from the maximum log entry size in bytes.
    pub fn new(entry_max: usize) -> Self {
        // Leave out the last fifth, as the module's contract says. With `full` at no more than an eighth of the rest, a
        // step can always use three quarters of it.
        let usual_max = entry_max / 5 * 4;
        let full = BATCH_BYTES.min(usual_max / 8);
        Self {
            full,
            step_max: usual_max - 2 * full,
            entry_max,
        }
    }

    /// If `is_allowed`, lets a step use a whole entry, which fits two copies of the largest payload.
    pub fn with_large_payloads(self, is_allowed: bool) -> Self {
        if is_allowed {
            Self {
                step_max: self.entry_max - 2 * self.full,
                ..self
            }
        } else {
            self
        }
    }

    /// Appends an entity's rows to the batch, all or none. Returns the event batches among them.
    ///
    /// # Errors
    /// Returns the limit that the rows exceed, and leaves the batch unchanged.
    pub fn append(
        self,
        slot: Slot,
        entity: &Entity,
        rows: &[Row],
        batch: &mut BatchBuilder,
    ) -> Result<Vec<WrittenHistory>, Unwritable> {
        let savepoint = batch.savepoint();
        let start = batch.bytes_len();
        let mut written = Vec::new();
        let write_all = || {
            rows.iter().try_for_each(|row| {
                written.extend(write(slot, entity, row, batch));
                self.check(batch, start)
            })
        };
        let outcome = catch_unwind(AssertUnwindSafe(write_all))
            .unwrap_or_else(|panic| Err(Unwritable::Panicked(panic_message(&*panic).to_string())));
        outcome.inspect_err(|_| batch.roll_back(savepoint)).map(|()| written)
    }

    /// Checks what was added to the batch since it had `start` bytes.
    ///
    /// # Errors
    /// Returns the limit that is exceeded.
    pub fn check(self, batch: &BatchBuilder, start: usize) -> Result<(), Unwritable> {
        match batch.malformed() {
            _ if planted!(StepNotMeasured) => Ok(()),
            Some(malformed) => Err(Unwritable::Key(malformed)),
            None if batch.bytes_len() > self.entry_max.min(start + self.step_max) => {
                Err(Unwritable::TooLarge { max: self.step_max })
            }
            None => Ok(()),
        }
    }
}

fn write(slot: Slot, entity: &Entity, row: &Row, batch: &mut BatchBuilder) -> Option<WrittenHistory> {
    // `entity` is the state before the step. If this step closed the run, the run has new rows that `entity` does not
    // list. Such a run must be deleted by range. Only a run that was already closed can be deleted key by key.
    if let Row::PurgeRun { run_id } = row
        && let Some(run) = entity.runs.get(run_id).filter(|run| !run.is_running())
    {
        rows::purge(slot, run, batch);
        return None;
    }
    rows::write(slot, &entity.id, row, batch)
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::EntityId;

    use super::*;

    fn signal(request_id_bytes: usize) -> Row {
        Row::SignalRequest {
            run_id: "run".into(),
            request_id: "x".repeat(request_id_bytes),
            request: Some(Default::default()),
        }
    }

    #[test]
    fn an_oversized_step_leaves_the_batch_unchanged() {
        let limits = BatchLimits::new(80_000);
        let entity = Entity::new(EntityId::default());
        let mut batch = BatchBuilder::new();
        limits.append(1, &entity, &[signal(10)], &mut batch).expect("small");
        let before = batch.clone().finish().expect("well-formed");

        let long_key = limits.append(1, &entity, &[signal(10), signal(17_000)], &mut batch);
        assert!(matches!(long_key, Err(Unwritable::Key(_))), "{long_key:?}");
        let too_large = limits.append(1, &entity, &vec![signal(10_000); 5], &mut batch);
        assert_eq!(too_large.err(), Some(Unwritable::TooLarge { max: 48_000 }));
        assert_eq!(batch.clone().finish(), Ok(before));

        limits
            .append(1, &entity, &vec![signal(10_000); 4], &mut batch)
            .expect("it fits");
        assert_eq!(batch.finish().map(|batch| batch.len()), Ok(5));
    }
}
