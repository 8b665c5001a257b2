//! Rewrites visibility rows from the runs they describe. Backs `bristlecone visibility rebuild`. The shard's actor runs
//! it between batches (`shard/reindex.rs`), for the runs in which `audit.rs` found a fault.
//!
//! # Contract
//! A reindex reads the store directly, so the caller must have no unapplied writes; otherwise the reindex could undo
//! them. Reindexes are idempotent.

use bristlecone_proto::entity::EntityId;
use bristlecone_proto::record::Visibility;
use bristlecone_storage::state::keys::{Id, Key, Slot};
use bristlecone_storage::state::{BatchBuilder, Error, KeyRange, Read};

use super::audit::{self, Suspect};
use super::index;
use crate::loader::LoadError;
use crate::put_row::PutRow;

/// Maximum number of runs in one reindex request.
pub const RECORDS_MAX: usize = 64;

/// A request to reindex visibility rows in one slot.
#[derive(Debug)]
pub enum Reindex {
    /// Rewrites the records and index rows of these runs. Callers send at most 64 per request.
    Records(Vec<Suspect>),
    /// Recomputes a namespace's counters from its records, which must be reindexed first.
    Counts {
        /// The namespace whose counters to recompute.
        namespace_id: String,
    },
}

/// Rewrites the record and index rows of one run or schedule. Does not touch the counters.
///
/// # Errors
/// Fails if the store cannot be read or the run's rows are corrupt.
pub fn record(rows: &dyn Read, slot: Slot, suspect: &Suspect, batch: &mut BatchBuilder) -> Result<(), LoadError> {
    let Suspect {
        namespace_id, run_id, ..
    } = suspect;
    let stored = audit::record(rows, slot, namespace_id, run_id)?;
    let entity = EntityId {
        namespace_id: namespace_id.clone(),
        encoded_id: match &stored {
            Some(stored) if suspect.workflow_id.is_empty() => stored.workflow_id.clone(),
            _ => suspect.workflow_id.clone(),
        },
        namespace: String::new(),
    };
    let wanted = audit::expected(rows, slot, &entity, run_id)?;
    let key = Key::Visibility {
        namespace: Id::new(namespace_id),
        run: Id::new(run_id),
    };
    match &wanted {
        Some(wanted) => batch.put_row(slot, &key, wanted),
        None => batch.delete_row(slot, &key),
    }
    let index = |listed: &Option<Visibility>| -> Vec<Vec<u8>> {
        let rows = listed
            .as_ref()
            .map(|listed| index::index_rows(namespace_id, run_id, listed));
        rows.iter().flatten().map(|row| row.encode(slot)).collect()
    };
    let mark = wanted.as_ref().map_or(&b""[..], index::mark);
    let wanted = index(&wanted);
    for stray in index(&stored)
        .iter()
        .map(Vec::as_slice)
        .chain(suspect.strays.iter().map(|key| &key[..]))
    {
        if !wanted.iter().any(|row| row == stray) {
            // The run may get this row again later, and the normal write path would then remove it with a single
            // delete. Single deletes must not be mixed with plain deletes of the same key, so use a range delete.
            batch.delete_range(&KeyRange::one(stray.to_vec()));
        }
    }
    for row in &wanted {
        // A single delete only works on a key that was put once, so never overwrite an index row.
        if rows.get(row)?.is_none() {
            batch.put(row, mark);
        }
    }
    Ok(())
}

/// Rewrites the counters of a namespace that disagree with its visibility records.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn counts(rows: &dyn Read, slot: Slot, namespace_id: &str, batch: &mut BatchBuilder) -> Result<(), Error> {
    for (key, runs) in audit::wrong_counts(rows, slot, namespace_id)?.0 {
        match runs {
            0 => batch.delete(&key),
            runs => batch.put(&key, &runs.to_le_bytes()),
        }
    }
    Ok(())
}
