//! Makes the rows behind listings what the runs demand: for `bristlecone visibility rebuild`.
//!
//! # Contract
//! Done by the actor while no batch is in flight or in the making, in a batch of its own: what is applied then is all
//! that there is, so no change gets lost. Doing it twice changes nothing more.
//!
//! # Used by
//! `actor.rs`; asked for by `src/routing/check.rs`.

use std::ops::ControlFlow;

use bristlecone_proto::entity::EntityId;
use bristlecone_proto::record::Visibility;
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{BatchBuilder, Direction, Error, KeyRange, Read};
use prost::Message;

use super::audit::{self, Counts, Suspect};
use super::index;
use crate::loader::LoadError;

/// Listings that are mended in one turn of the actor.
pub const RECORDS_MAX: usize = 64;

/// What is to be mended in one slot.
#[derive(Debug)]
pub enum Repair {
    /// At most [`RECORDS_MAX`].
    Records(Vec<Suspect>),
    /// The counters of a namespace, once its records are right.
    Counts { namespace_id: String },
}

/// Writes the rows of one run or schedule, its counter apart.
pub fn record(rows: &dyn Read, slot: Slot, suspect: &Suspect, batch: &mut BatchBuilder) -> Result<(), LoadError> {
    let Suspect { namespace_id, run_id, .. } = suspect;
    let stored = audit::record(rows, slot, namespace_id, run_id)?;
    let entity = EntityId {
        namespace_id: namespace_id.clone(),
        workflow_id: match &stored {
            Some(stored) if suspect.workflow_id.is_empty() => stored.workflow_id.clone(),
            _ => suspect.workflow_id.clone(),
        },
        namespace: String::new(),
    };
    let wanted = audit::expected(rows, slot, &entity, run_id)?;
    let key = Key::Visibility { namespace: Id::new(namespace_id), run: Id::new(run_id) };
    match &wanted {
        Some(wanted) => batch.put_row(slot, &key, wanted),
        None => batch.delete_row(slot, &key),
    }
    let index = |listed: &Option<Visibility>| -> Vec<Vec<u8>> {
        let rows = listed.as_ref().map(|listed| index::index_rows(namespace_id, run_id, listed));
        rows.iter().flatten().map(|row| row.encode(slot)).collect()
    };
    let mark = wanted.as_ref().map_or(&b""[..], index::mark);
    let wanted = index(&wanted);
    for stray in index(&stored).iter().map(Vec::as_slice).chain(suspect.strays.iter().map(|key| &key[..])) {
        if !wanted.iter().any(|row| row == stray) {
            // The run may have this row again one day, and `index::write` removes it then: no plain delete may have
            // met it.
            batch.delete_range(&KeyRange::one(stray.to_vec()));
        }
    }
    for row in &wanted {
        // One that is put over could not be removed as `index::write` does it.
        if rows.get(row)?.is_none() {
            batch.put(row, mark);
        }
    }
    Ok(())
}

/// Writes the counters of a namespace as its records demand.
pub fn counts(rows: &dyn Read, slot: Slot, namespace_id: &str, batch: &mut BatchBuilder) -> Result<(), Error> {
    let mut counts = Counts::new();
    rows.scan(&keys::visibility(slot, namespace_id), Direction::Forward, &mut |_, record| {
        if let Ok(record) = Visibility::decode(record) {
            audit::count(&mut counts, slot, namespace_id, &record);
        }
        ControlFlow::Continue(())
    })?;
    for (key, runs) in audit::wrong_counts(rows, slot, namespace_id, &counts)? {
        match runs {
            0 => batch.delete(&key),
            runs => batch.put(&key, &runs.to_le_bytes()),
        }
    }
    Ok(())
}
