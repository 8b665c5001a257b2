//! Decides changes to the backup settings, and records the coordinator's progress (`src/backup/coordinator`).
//!
//! The meta group's leader calls `change` (`decide.rs`). A *target* is a backup's destination with its encryption key,
//! and a *run* is one requested backup. A base is uploaded in *chunks*. A *gap* is a period without restore points.
//!
//! # Contract
//! The progress describes what has been stored at one destination, so it is discarded when the destination changes.
//! Saving it is a compare-and-set: the save fails if the revision has changed since the coordinator read it.
//!
//! When the encryption key changes, later log entries are stored under the new key, and the coordinator takes a new
//! base.

use std::collections::BTreeMap;

use bristlecone_proto::backup::{
    BaseProgress, Change, Chunk, Gap, Progress, RetiredKey, SetSchedule, State, Target, change,
};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::meta_call;
use bristlecone_proto::reply;
use bristlecone_proto::time::{duration_nanos, nanos, timestamp};
use bristlecone_proto::{Message, Required};
use bristlecone_raft::FIRST_INDEX;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::{Key, META_SLOT};
use bristlecone_storage::state::{BatchBuilder, Direction, KeyRange, Limit, StateStore};

use super::view::MetaView;
use crate::put_row::PutRow;

const DAY: UnixNanos = 24 * 3_600 * 1_000_000_000;
/// The most replaced keys that the status reports.
const RETIRED_KEYS_MAX: usize = 32;

/// Returns the metadata call that makes a change.
pub fn call(kind: change::Kind) -> meta_call::Kind {
    meta_call::Kind::Backup(Box::new(Change { kind: Some(kind) }))
}

/// Returns whether the backup is continuous, meaning that restore points are also taken between backup runs.
pub fn is_continuous(state: &State) -> bool {
    state.schedule.is_some_and(|schedule| schedule.continuous)
}

/// Returns the nodes that have the destination, if it is a directory that some members do not have. Only these nodes
/// can coordinate and upload. The result is empty for any other destination.
pub fn directory_holders(state: &State) -> &[u64] {
    match &state.progress {
        Some(progress) => &progress.directory_holders,
        None => &[],
    }
}

/// Returns the index up to which continuous backup has stored a group's log, or `None` if it needs no further entries.
pub fn continuous_position(state: &State, group_id: u64) -> Option<u64> {
    let shipped = &state.progress.as_ref()?.shipped;
    if !is_continuous(state) || shipped.is_empty() {
        return None;
    }
    // A group that is not listed yet is the child of a split, whose whole log is needed.
    Some(shipped.get(&group_id).copied().unwrap_or(FIRST_INDEX))
}

/// Returns the age in nanoseconds at which a base is replaced, or `None` if there is no schedule.
pub fn full_interval(state: &State) -> Option<i64> {
    let schedule = state.schedule?;
    // A base contains data that has been deleted since, which must not outlive the backup's retention by much. So by
    // default, a base is replaced after the retention period, or after a week if that is shorter.
    let default = schedule
        .keep
        .map_or(i64::MAX, |keep| duration_nanos(Some(&keep)))
        .min(7 * DAY);
    Some(
        schedule
            .full_every
            .map_or(default, |every| duration_nanos(Some(&every))),
    )
}

/// Returns the nanoseconds between verifications.
pub fn verify_interval(state: &State) -> i64 {
    state
        .schedule
        .and_then(|schedule| schedule.verify_every)
        .map_or(DAY, |every| duration_nanos(Some(&every)))
}

/// Returns the first and last time of each period with usable restore points, oldest first. The newest stored point has
/// all writes up to `stored_until`.
pub fn restorable_periods(progress: &Progress, stored_until: Option<UnixNanos>) -> Vec<(UnixNanos, UnixNanos)> {
    let oldest = progress
        .oldest
        .or(progress.point.as_ref().and_then(|point| point.time))
        .as_ref()
        .map(nanos);
    let mut periods = Vec::from_iter(oldest.zip(stored_until).map(|(from, until)| (from.min(until), until)));
    let damaged = progress.damage.iter().filter_map(|damage| damage.gap.as_ref());
    for gap in damaged
        .chain(&progress.interruptions)
        .chain(progress.gap.iter().filter(|gap| gap.until.is_some()))
    {
        let after = gap.from.as_ref().map_or(i64::MIN, nanos);
        let before = gap.until.as_ref().map_or(i64::MAX, nanos);
        let split = |(from, until): (i64, i64)| [(from, until.min(after)), (from.max(before), until)];
        periods = periods
            .into_iter()
            .flat_map(split)
            .filter(|(from, until)| from <= until)
            .collect();
    }
    periods
}

/// Returns whether any stored restore point may need `key`.
pub fn is_key_needed(progress: &Progress, key: &RetiredKey) -> bool {
    // The object store has the times of points in whole milliseconds, so compare at that precision.
    let millis = |time| nanos(&time) / 1_000_000;
    key.needed_before
        .zip(progress.oldest)
        .is_none_or(|(before, oldest)| millis(oldest) < millis(before))
}

/// Forgets the bases and the stored log, so that the next restore point needs a new base. If `gap_from` is set, it also
/// opens a gap at that time, unless one is open already.
pub fn end_chain(progress: &mut Progress, gap_from: Option<UnixNanos>, reason: &str) {
    progress.base = None;
    progress.upload = None;
    progress.shipped.clear();
    if gap_from.is_some() && progress.gap.as_ref().is_none_or(|gap| gap.until.is_some()) {
        progress.gap = Some(Gap {
            from: gap_from.map(timestamp),
            until: None,
            reason: reason.to_string(),
        });
    }
}

/// Reads the saved chunks of the base that is being uploaded, by group id and in key order. Blocks on the disk.
///
/// # Errors
/// The store cannot be read, or a row cannot be decoded.
pub fn saved_chunks(store: &dyn StateStore) -> anyhow::Result<BTreeMap<u64, Vec<Chunk>>> {
    let key = |number| Key::BackupChunk { group: number, number }.encode(META_SLOT);
    let all = Limit {
        rows: usize::MAX,
        bytes: usize::MAX,
    };
    let mut chunks = BTreeMap::<u64, Vec<Chunk>>::new();
    for (key, value) in store
        .page(&KeyRange::new(key(0), key(u64::MAX)), Direction::Forward, all)?
        .rows
    {
        if let (_, Key::BackupChunk { group, .. }) = Key::parse(&key)? {
            chunks.entry(group).or_default().push(Chunk::decode(value)?);
        }
    }
    Ok(chunks)
}

/// Writes the rows of a change, and returns the number of the latest requested run.
pub(super) fn change(
    view: &MetaView,
    rows: &mut BatchBuilder,
    change: Change,
    now: UnixNanos,
) -> Result<u64, Rejection> {
    let before = &*view.backup;
    let mut state = before.clone();
    let mut chunks = Vec::new();
    match change.kind.ok_or_else(|| reply::not_understood("backup change"))? {
        change::Kind::RequestRun(run) => {
            let target = run.target.required("RequestRun.target")?;
            if before.schedule.is_some()
                && let Some(current) = &before.target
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
        change::Kind::SetSchedule(SetSchedule {
            target: Some(target),
            schedule,
        }) => {
            set_target(&mut state, target)?;
            state.schedule = schedule;
            state.inherited = None;
        }
        change::Kind::SetSchedule(SetSchedule { target: None, .. }) => {
            state.target = None;
            state.schedule = None;
            state.inherited = None;
            if before.target.is_some() {
                discard_progress(&mut state);
            }
        }
        change::Kind::SetKey(target) => {
            if before.target.as_ref().is_some_and(|current| current.uri == target.uri) {
                set_target(&mut state, target)?;
            }
        }
        change::Kind::SaveProgress(save) => {
            if save.revision != state.revision {
                return Err(reply::plain(
                    reply::code::ABORTED,
                    "cannot save the backup's progress: the backup settings or their coordinator have changed",
                ));
            }
            state.progress = save.progress;
            chunks = save.chunks;
            state.revision += 1;
        }
    }
    if (&state.target, state.schedule) != (&before.target, before.schedule) {
        state.configured = Some(timestamp(now));
    }
    if let Some(ended) = upload_of(before).filter(|old| upload_of(&state).is_none_or(|new| new.id != old.id)) {
        delete_chunks(rows, ended);
    }
    // Write the chunks' rows after the deletions, because a new upload uses the same row keys.
    for numbered in chunks {
        let key = Key::BackupChunk {
            group: numbered.group_id,
            number: numbered.number,
        };
        rows.put_row(META_SLOT, &key, &numbered.chunk.required("NumberedChunk.chunk")?);
    }
    if state != *before {
        rows.put_row(META_SLOT, &Key::Backup, &state);
    }
    Ok(state.requested_run)
}

fn set_target(state: &mut State, target: Target) -> Result<(), Rejection> {
    // If the nodes were restarted or restored without `--backup-key-file` by mistake, that must not silently turn
    // encryption off.
    let inherited = state.inherited.as_ref().and_then(|schedule| schedule.target.as_ref());
    let previous = state.target.as_ref().or(inherited);
    if target.key_id.is_empty() && previous.is_some_and(|previous| !previous.key_id.is_empty()) {
        return Err(reply::failed_precondition(
            "backups are encrypted, but the nodes have no key; restart them with --backup-key-file, or first run \
             `bristlecone backup schedule --off` to stop encrypting",
        ));
    }

    match &state.target {
        Some(current) if *current == target => return Ok(()),
        Some(current) if current.uri == target.uri => {
            // The stored points remain valid, and a pending run continues with the new key.
            let has_gap = is_continuous(state);
            let progress = state.progress.get_or_insert_default();
            if current.key_id.is_empty() {
                // A reader with a key rejects unencrypted objects, so no restore point can have both kinds.
                let newest = progress.point.as_ref().and_then(|point| point.time.as_ref()).map(nanos);
                let gap_start = if has_gap { newest } else { None };
                end_chain(progress, gap_start, "encryption was turned on");
            } else {
                retire_key(progress, &current.key_id, &target.key_id);
            }
            state.revision += 1;
        }
        _ => discard_progress(state),
    }
    state.target = Some(target);
    Ok(())
}

fn retire_key(progress: &mut Progress, old: &str, new: &str) {
    // The chunks that were uploaded so far are encrypted with the old key, so the unfinished base starts over.
    progress.upload = None;
    if progress.base.is_none() {
        progress.shipped.clear();
    }
    let keys = &mut progress.retired_keys;
    keys.retain(|key| key.id != new);
    keys.push(RetiredKey {
        id: old.to_owned(),
        needed_before: None,
    });
    keys.drain(..keys.len().saturating_sub(RETIRED_KEYS_MAX));
}

/// Forgets what the destination holds, and cancels the runs that were meant for it.
fn discard_progress(state: &mut State) {
    state.progress = None;
    state.cancelled_run = state.requested_run;
    state.revision += 1;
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

#[cfg(test)]
mod tests {
    use bristlecone_proto::backup::{RequestRun, SaveProgress, Schedule};

    use super::*;

    fn apply(view: &MetaView, kind: change::Kind) -> Result<MetaView, String> {
        let mut rows = BatchBuilder::new();
        change(view, &mut rows, Change { kind: Some(kind) }, 0).map_err(|rejection| rejection.message)?;
        Ok(view
            .after(view.index + 1, &rows.finish().expect("small"))
            .expect("own rows"))
    }

    fn target(uri: &str, key_id: &str) -> Option<Target> {
        Some(Target {
            uri: uri.into(),
            key_id: key_id.into(),
        })
    }

    fn run(uri: &str, key_id: &str) -> change::Kind {
        change::Kind::RequestRun(RequestRun {
            target: target(uri, key_id),
            full: false,
        })
    }

    fn save(revision: u64) -> change::Kind {
        let progress = Some(Progress {
            shipped: [(2, 7)].into(),
            ..Progress::default()
        });
        change::Kind::SaveProgress(SaveProgress {
            revision,
            progress,
            chunks: Vec::new(),
        })
    }

    #[test]
    fn progress_belongs_to_one_target_and_one_coordinator() {
        let requested = apply(&MetaView::default(), run("a", "")).expect("accepted");
        let revision = requested.backup.revision;
        let saved = apply(&requested, save(revision)).expect("accepted");
        assert!(apply(&saved, save(revision)).is_err(), "a second coordinator");
        for (change, cancelled_run) in [(run("b", ""), 1), (run("a", "key"), 0)] {
            let changed = apply(&saved, change).expect("accepted");
            assert!(
                changed
                    .backup
                    .progress
                    .as_ref()
                    .is_none_or(|progress| progress.shipped.is_empty())
            );
            assert_eq!(
                (changed.backup.requested_run, changed.backup.cancelled_run),
                (2, cancelled_run)
            );
            assert!(apply(&changed, save(revision + 1)).is_err());
        }
    }

    #[test]
    fn a_restored_cluster_does_not_drop_the_key_of_its_source() {
        let mut state = State {
            inherited: Some(SetSchedule {
                target: target("a", "key"),
                schedule: Some(Schedule::default()),
            }),
            ..State::default()
        };
        let mut accepts = |key_id| set_target(&mut state, target("b", key_id).expect("a target")).is_ok();
        assert!(!accepts(""));
        assert!(accepts("other"));
    }

    #[test]
    fn a_run_cannot_redirect_the_schedule_or_drop_the_key() {
        let schedule = SetSchedule {
            target: target("a", "key"),
            schedule: Some(Schedule::default()),
        };
        let view = apply(&MetaView::default(), change::Kind::SetSchedule(schedule)).expect("accepted");
        assert!(
            apply(&view, run("b", "key"))
                .expect_err("rejected")
                .contains("one destination")
        );
        assert!(
            apply(&view, run("a", ""))
                .expect_err("rejected")
                .contains("--backup-key-file")
        );
    }
}
