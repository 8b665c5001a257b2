//! Decides changes to the backup settings, and records the coordinator's progress (`jobs/backup`).
//!
//! # Contract
//! Progress describes what one target holds, so it is discarded when the destination or the key changes. It is saved
//! only on top of the revision that the coordinator read.

use bristlecone_machine::reply;
use bristlecone_machine::time::timestamp;
use bristlecone_proto::Feature;
use bristlecone_proto::backup::{BaseProgress, Change, Progress, SaveProgress, SetSchedule, State, Target, change};
use bristlecone_proto::entity::Rejection;
use bristlecone_storage::runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use super::view::MetaView;

/// Returns whether a requested run is neither finished nor cancelled.
pub fn has_pending_run(state: &State) -> bool {
    let finished = state.progress.as_ref().map_or(0, |progress| progress.finished_run);
    state.requested_run > finished.max(state.cancelled_run)
}

/// Returns whether restore points are taken between runs.
pub fn is_continuous(state: &State) -> bool {
    state.schedule.is_some_and(|schedule| schedule.continuous)
}

/// Checks that the cluster's feature level allows backups.
///
/// # Errors
/// `FAILED_PRECONDITION`, with the level that is needed.
pub fn check_level(view: &MetaView) -> Result<(), Rejection> {
    if view.has_feature(Feature::Backups) {
        return Ok(());
    }
    Err(reply::failed_precondition(format!(
        "backups need feature level {}, but the cluster is at level {}; run `bristlecone cluster upgrade finalize`",
        Feature::Backups.level(),
        view.cluster.feature_level
    )))
}

/// Writes the rows of a change, and returns the number of the latest requested run.
pub(super) fn change(
    view: &MetaView,
    rows: &mut BatchBuilder,
    change: Change,
    now: UnixNanos,
) -> Result<u64, Rejection> {
    check_level(view)?;
    let before = &*view.backup;
    let mut state = before.clone();
    match change.kind.ok_or_else(|| reply::not_understood("backup change"))? {
        change::Kind::RequestRun(run) => {
            let target = run.target.unwrap_or_default();
            if let Some(current) = before.target.as_ref().filter(|_| before.schedule.is_some())
                && current.uri != target.uri
            {
                return Err(reply::failed_precondition(format!(
                    "scheduled backups go to {}, and a cluster has one destination; omit --to, or change it with \
                     `bristlecone backup schedule --to`",
                    current.uri
                )));
            }
            set_target(&mut state, target)?;
            state.requested_run += 1;
            if run.full {
                state.full_run = state.requested_run;
            }
        }
        change::Kind::SetSchedule(SetSchedule { target: Some(target), schedule }) => {
            set_target(&mut state, target)?;
            state.schedule = schedule;
        }
        change::Kind::SetSchedule(SetSchedule { target: None, .. }) => {
            (state.target, state.schedule) = (None, None);
            if before.target.is_some() {
                discard_progress(&mut state);
            }
        }
        change::Kind::SetKey(target) => {
            if before.target.as_ref().is_some_and(|current| current.uri == target.uri) {
                set_target(&mut state, target)?;
            }
        }
        change::Kind::SaveProgress(save) => save_progress(&mut state, rows, save)?,
    }
    if (&state.target, state.schedule) != (&before.target, before.schedule) {
        state.configured = Some(timestamp(now));
    }
    if let Some(ended) = upload_of(before).filter(|old| upload_of(&state).is_none_or(|new| new.id != old.id)) {
        delete_chunks(rows, ended);
    }
    if state != *before {
        rows.put_row(META_SLOT, &Key::Backup, &state);
    }
    Ok(state.requested_run)
}

fn set_target(state: &mut State, target: Target) -> Result<(), Rejection> {
    match &state.target {
        Some(current) if *current == target => return Ok(()),
        // A lost flag must not turn encryption off unnoticed.
        Some(current) if !current.key_id.is_empty() && target.key_id.is_empty() => {
            return Err(reply::failed_precondition(
                "backups are encrypted, but the nodes have no key; restart them with --backup-key-file, or first run \
                 `bristlecone backup schedule --off` to stop encrypting",
            ));
        }
        Some(current) if current.uri == target.uri => {
            // The stored points remain valid, and a pending run continues with the new key.
            let progress = state.progress.take().unwrap_or_default();
            state.progress = Some(Progress { base: None, upload: None, shipped: Default::default(), ..progress });
            state.revision += 1;
        }
        _ => discard_progress(state),
    }
    state.target = Some(target);
    Ok(())
}

/// Forgets what the destination holds, and cancels the runs that were meant for it.
fn discard_progress(state: &mut State) {
    state.progress = None;
    state.cancelled_run = state.requested_run;
    state.revision += 1;
}

fn save_progress(state: &mut State, rows: &mut BatchBuilder, save: SaveProgress) -> Result<(), Rejection> {
    if save.revision != state.revision {
        return Err(reply::plain(reply::code::ABORTED, "the backup settings or their coordinator have changed"));
    }
    for numbered in save.chunks {
        let key = Key::BackupChunk { group: numbered.group_id, number: numbered.number };
        rows.put_row(META_SLOT, &key, &numbered.chunk.unwrap_or_default());
    }
    state.progress = save.progress;
    state.revision += 1;
    Ok(())
}

fn upload_of(state: &State) -> Option<&BaseProgress> {
    state.progress.as_ref()?.upload.as_ref()
}

fn delete_chunks(rows: &mut BatchBuilder, upload: &BaseProgress) {
    for (group, progress) in &upload.groups {
        for number in 0..progress.chunks {
            rows.delete(&Key::BackupChunk { group: *group, number }.encode(META_SLOT));
        }
    }
}
