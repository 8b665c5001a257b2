//! Dirty markers, which record that an entity must be copied from a migration's source.
//!
//! During a migration, Temporal (the *source*) keeps running the workflows, while the copier imports them into this
//! cluster. The markers tell the copier which copies are out of date.
//!
//! # Contract
//! A marker is added after each change at the source, for example by the proxy that forwarded a client's call. The
//! copier reads the marker's counter, reads the source, imports what it has read, and asks to clear the marker with
//! that counter. The marker stays if its counter has changed since, if the copier could not copy everything (the copy
//! is *partial*), or if the copy is unsettled (see `import.rs`). So if an entity has no marker, its copy includes every
//! change that was ever reported.
//!
//! A marker also lists the runs that the changes have named, so that the copier copies them too. Adding a marker never
//! fails, because a client's call depends on it. So if the list is full, the marker drops its oldest runs. The copier
//! then finds those runs by listing the workflow's runs at the source.

use alloc::string::String;

use bristlecone_proto::entity::{AddDirtyMarker, ClearDirtyMarker, Rejection, Reply, reply::Kind};
use bristlecone_proto::record::DirtyMarker;
use bristlecone_proto::reply;

use super::outdated;
use crate::Step;
use crate::entity::draft::Draft;
use crate::entity::ids;

/// Maximum number of runs that a marker names.
const RUNS_MAX: usize = 1_024;

/// Handles `AddDirtyMarker`.
pub(crate) fn add(mut draft: Draft<'_>, input: &AddDirtyMarker) -> Step {
    let record = draft.record_mut();
    // Take the counter from the outbox's sequence, which never repeats, even if the entity is deleted and recreated.
    let counter = record.next_send;
    record.next_send += 1;

    let marker = record.dirty_marker.get_or_insert_with(|| {
        DirtyMarker {
            floor: counter,
            ..DirtyMarker::default()
        }
        .into()
    });
    marker.counter = counter;
    name_runs(marker, &input.run_ids, counter);
    draft.finish(answer(true))
}

/// Handles `ClearDirtyMarker`.
pub(crate) fn clear(mut draft: Draft<'_>, input: &ClearDirtyMarker) -> Step {
    let Some(mut marker) = draft.record().and_then(|record| record.dirty_marker.clone()) else {
        return draft.unchanged(answer(false));
    };

    let is_unsettled = draft.entity().current().is_some_and(|run| run.head.is_unsettled);
    let remains = marker.counter != input.counter || is_unsettled || input.is_partial;
    // Remove the runs that were named before this copy began. A marker drops its oldest runs first. So if this frees
    // room in a full marker, every dropped run was also named before the copy began, and has been copied unless the
    // copy is partial.
    marker.runs.retain(|_, named_at| *named_at > input.counter);
    marker.has_dropped_runs &= input.is_partial || marker.runs.len() >= RUNS_MAX;
    name_runs(&mut marker, &input.remaining_run_ids, input.counter);

    draft.record_mut().dirty_marker = remains.then_some(marker);
    draft.finish(answer(remains))
}

/// Checks that no import with a later view of the source has been applied, and then raises the marker's `floor`, which
/// is the lowest counter that is still accepted, to `counter_read`. That is the counter that the sender read, or 0 if
/// it read none, in which case nothing is checked or changed.
///
/// # Errors
/// `ABORTED` if a more recent import may have been applied, or if the marker has been cleared since it was read.
pub(super) fn admit_import(draft: &mut Draft<'_>, counter_read: u64) -> Result<(), Rejection> {
    if counter_read == 0 {
        return Ok(());
    }
    let marker = draft
        .record_mut()
        .dirty_marker
        .as_mut()
        .filter(|marker| marker.floor <= counter_read)
        .ok_or_else(|| outdated("the import is outdated: the entity has been copied since this import began"))?;
    marker.floor = counter_read;
    Ok(())
}

/// Adds runs to the marker, and drops its oldest runs if it overflows.
fn name_runs(marker: &mut DirtyMarker, run_ids: &[String], counter: u64) {
    // A client may send any run id, but only a UUID can name a run at the source.
    for id in run_ids.iter().filter(|id| ids::is_uuid(id)) {
        let named_at = marker.runs.entry(id.clone()).or_default();
        *named_at = counter.max(*named_at);
        if marker.runs.len() > RUNS_MAX
            && let Some(oldest) = marker
                .runs
                .iter()
                .min_by_key(|(_, named_at)| **named_at)
                .map(|(id, _)| id.clone())
        {
            marker.runs.remove(&oldest);
            marker.has_dropped_runs = true;
        }
    }
}

fn answer(is_dirty: bool) -> Reply {
    reply::of(Kind::IsDirty(is_dirty))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_marker_drops_the_run_that_was_named_longest_ago() {
        let mut marker = DirtyMarker::default();
        let id = |n| alloc::format!("00000000-0000-4000-8000-{n:012}");
        for counter in 0..=RUNS_MAX as u64 {
            assert!(!marker.has_dropped_runs);
            name_runs(&mut marker, &[id(9_999 - counter)], counter);
        }
        assert!(marker.has_dropped_runs && marker.runs.len() == RUNS_MAX && !marker.runs.contains_key(&id(9_999)));
    }
}
