//! Dirty markers, which record that an entity must be copied from a migration's source.
//!
//! # Contract
//! Whoever learns of a change at the source then adds a dirty marker to its entity. The copier reads the marker's
//! counter, reads the source, imports what it has read, and clears the marker with that counter. The marker stays if
//! its counter has changed, or if the copy is unsettled. So an entity without a marker has every change for which one
//! was ever added.

use bristlecone_proto::entity::{AddMark, Rejection, Reply, reply::Kind};
use bristlecone_proto::record::Mark;

use super::outdated;
use crate::entity::draft::Draft;
use crate::entity::ids;
use crate::{Step, reply};

/// Maximum number of runs that a marker names. The copier has a lower limit than the migration proxy, because it can
/// retry without harm.
const RUNS_MAX: usize = 1_024;
const COPIER_RUNS_MAX: usize = 256;

/// Handles `AddMark`.
pub(crate) fn add(mut draft: Draft<'_>, input: &AddMark) -> Step {
    let record = draft.record_mut();
    // The outbox's sequence never repeats a number, even after the entity has been without a record.
    let counter = record.next_send;
    record.next_send += 1;
    let mark = record.mark.get_or_insert_with(|| Mark { floor: counter, ..Mark::default() }.into());
    mark.counter = counter;
    let before = mark.runs.len();
    // A client may send any run id, but only a UUID can name a run at the source.
    mark.runs.extend(input.run_ids.iter().filter(|id| ids::is_uuid(id)).map(|id| (id.clone(), counter)));
    if mark.runs.len() > before.max(if input.is_from_gateway { RUNS_MAX } else { COPIER_RUNS_MAX }) {
        return draft.reject(reply::busy_workflow("too many runs of this workflow are waiting to be copied"));
    }
    draft.finish(answer(true))
}

/// Handles `ClearMark`.
pub(crate) fn clear(mut draft: Draft<'_>, counter: u64) -> Step {
    let Some(mut mark) = draft.record().and_then(|record| record.mark.clone()) else {
        return draft.unchanged(answer(false));
    };
    let is_unsettled = draft.entity().current().is_some_and(|run| run.head.is_unsettled);
    let remains = mark.counter != counter || is_unsettled;
    mark.runs.retain(|_, named_at| *named_at > counter);
    draft.record_mut().mark = remains.then_some(mark);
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
    let mark = draft.record_mut().mark.as_mut().filter(|mark| mark.floor <= read);
    mark.ok_or_else(|| outdated("the entity has been copied since this import began"))?.floor = read;
    Ok(())
}

fn answer(is_marked: bool) -> Reply {
    reply::of(Kind::IsMarked(is_marked))
}
