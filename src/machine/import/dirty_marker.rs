//! Dirty markers, which record that an entity must be copied from a migration's source.
//!
//! # Contract
//! Whoever learns of a change at the source then adds a dirty marker to its entity. The copier reads the marker's
//! counter, reads the source, imports what it has read, and clears the marker with that counter. The marker stays if
//! its counter has changed, or if the copy is unsettled. So an entity without a marker has every change for which one
//! was ever added.

use bristlecone_proto::entity::{AddDirtyMarker, Rejection, Reply, reply::Kind};
use bristlecone_proto::record::DirtyMarker;

use super::outdated;
use crate::entity::draft::Draft;
use crate::entity::ids;
use crate::{Step, reply};

/// Maximum number of runs that a marker names. The copier has a lower limit than the migration proxy, because it can
/// retry without harm.
const RUNS_MAX: usize = 1_024;
const COPIER_RUNS_MAX: usize = 256;

/// Handles `AddDirtyMarker`.
pub(crate) fn add(mut draft: Draft<'_>, input: &AddDirtyMarker) -> Step {
    let record = draft.record_mut();
    // The outbox's sequence never repeats a number, even after the entity has been without a record.
    let counter = record.next_send;
    record.next_send += 1;
    let marker =
        record.dirty_marker.get_or_insert_with(|| DirtyMarker { floor: counter, ..DirtyMarker::default() }.into());
    marker.counter = counter;
    let before = marker.runs.len();
    // A client may send any run id, but only a UUID can name a run at the source.
    marker.runs.extend(input.run_ids.iter().filter(|id| ids::is_uuid(id)).map(|id| (id.clone(), counter)));
    if marker.runs.len() > before.max(if input.is_from_proxy { RUNS_MAX } else { COPIER_RUNS_MAX }) {
        return draft.reject(reply::busy_workflow("too many runs of this workflow are waiting to be copied"));
    }
    draft.finish(answer(true))
}

/// Handles `ClearDirtyMarker`.
pub(crate) fn clear(mut draft: Draft<'_>, counter: u64) -> Step {
    let Some(mut marker) = draft.record().and_then(|record| record.dirty_marker.clone()) else {
        return draft.unchanged(answer(false));
    };
    let is_unsettled = draft.entity().current().is_some_and(|run| run.head.is_unsettled);
    let remains = marker.counter != counter || is_unsettled;
    marker.runs.retain(|_, named_at| *named_at > counter);
    draft.record_mut().dirty_marker = remains.then_some(marker);
    draft.finish(answer(remains))
}

/// Checks that no import with a later view of the source has been applied. `read` is the counter that the sender read.
///
/// # Errors
/// `ABORTED` if one may have been.
pub(super) fn admit_import(draft: &mut Draft<'_>, read: u64) -> Result<(), Rejection> {
    if read == 0 {
        return Ok(());
    }
    let marker = draft.record_mut().dirty_marker.as_mut().filter(|marker| marker.floor <= read);
    marker.ok_or_else(|| outdated("the entity has been copied since this import began"))?.floor = read;
    Ok(())
}

fn answer(is_dirty: bool) -> Reply {
    reply::of(Kind::IsDirty(is_dirty))
}
