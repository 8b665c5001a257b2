//! The backup coordinator's record of what is stored and what is still to be stored. All of the coordinator's loops
//! read and update it, and ask it what to do next. It does no I/O.
//!
//! A base is stored as *chunks*. A *writer* is one coordinator's period of leadership. A *gap* is a period without
//! restore points, and *damage* is a range of stored points that cannot be restored.
//!
//! To *ship* log entries is to upload them. A *cut* is a consistent log position in every group, which becomes a
//! restore point once the log is shipped up to it. A *run* is one manual or scheduled backup.
//!
//! # Contract
//! A *chain* is a base, which may still be uploading, together with the stored log that continues it. Each group's log
//! is stored without a hole from the start of the base up to `shipped`. If entries are lost, the chain is broken: all
//! of it is forgotten, and the next chain starts with a new base. Restore points that were stored before remain valid.
//!
//! A chain continues across a split: the child needs no chunks, and its log is stored from the beginning.

use std::collections::{BTreeMap, VecDeque};

use bristlecone_engine::metadata::META_GROUP;
use bristlecone_engine::metadata::backup::{end_chain, full_interval, is_continuous};
use bristlecone_proto::backup::{
    BaseProgress, CopiedChunk, Damage, ForeignPoint, Gap, GroupPosition, GroupProgress, NumberedChunk, Pass, Point,
    PointSummary, Progress, SaveProgress, ShippedLog, State, Verification,
};
use bristlecone_proto::time::{duration_nanos, nanos, timestamp};
use bristlecone_raft::FIRST_INDEX;
use bristlecone_runtime::UnixNanos;

use super::leader_reports::Positions;
use crate::reader::OBJECT_WEIGHT_BYTES;
use crate::{IDLE_POINT_INTERVAL, Inventory};

const SECOND: UnixNanos = 1_000_000_000;
/// The most cuts that wait for the store: an hour's worth by default. Beyond that, every second cut is dropped.
const CUTS_MAX: usize = 720;
/// Without a schedule, the log is kept this long for another manual backup.
const MANUAL_LOG_AGE_MAX: UnixNanos = 7 * 24 * 3_600 * SECOND;
/// A log below this size is never a reason for a new base: between runs, and in continuous mode.
const RUN_LOG_BYTES_MIN: u64 = 64 << 20;
const CONTINUOUS_LOG_BYTES_MIN: u64 = 1 << 30;
/// A chain ends after this many coordinators, because each of its points lists them.
const WRITERS_MAX: usize = 256;
/// The most damaged bases that are tracked. Once there are this many, no point before the oldest of them counts as
/// restorable.
pub(super) const DAMAGE_MAX: usize = 8;

/// The progress of the backups to one target.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    progress: Progress,
    /// `progress` differs from what was last handed out for saving.
    is_dirty: bool,
    unsaved_chunks: Vec<NumberedChunk>,
    /// By group id: the index up to which the log should be stored.
    ship_to: BTreeMap<u64, u64>,
    /// Cuts that are not stored yet, oldest first.
    cuts: VecDeque<Cut>,
    newest: Option<NewestCut>,
    current_as_of: Option<UnixNanos>,
    /// This coordinator's id in `progress.writers`, or 0 if it has not registered yet.
    writer: u64,
    checks: Checks,
}

/// The work that reads restore points back.
#[derive(Debug, Clone, Copy)]
pub(super) enum PassKind {
    Verify,
    Prune,
}

/// The points that `check.rs` works on: the last one stored, the last one checked, and the run for which all objects
/// were checked. They are not saved in the metadata.
#[derive(Debug, Default)]
struct Checks {
    stored: Option<Point>,
    checked: Option<Point>,
    run: Option<u64>,
}

/// A consistent cut across all groups, which becomes a restore point once its log is stored.
#[derive(Debug, Clone)]
pub(super) struct Cut {
    pub time: UnixNanos,
    pub groups: Positions,
    /// Set if the cut ends a run. It then finishes all requested runs up to this number.
    pub run: Option<u64>,
    /// The cut only repeats the previous one at a later time.
    pub is_repeat: bool,
    /// The stop that every shard enforced at the cut, if there was one.
    pub final_stop: Option<FinalStop>,
}

/// What makes a restore point final.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FinalStop {
    /// The number of the stop entry in the owner log.
    pub number: u64,
    pub unfinished_tasks: u32,
}

/// The newest cut, which is either stored or waiting.
#[derive(Debug)]
struct NewestCut {
    cut: Cut,
    meta_changes: u64,
    /// The latest time at which nothing had been written since the cut.
    idle_until: UnixNanos,
}

impl Catalog {
    pub fn new(progress: Progress) -> Self {
        let current_as_of = progress.point.as_ref().and_then(|point| point.time.as_ref()).map(nanos);
        Self {
            progress,
            current_as_of,
            ..Self::default()
        }
    }

    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns the time before which all acknowledged writes are in a stored restore point.
    pub fn current_as_of(&self) -> Option<UnixNanos> {
        self.current_as_of
    }

    pub fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Returns what has to be saved, and counts it as saved.
    pub fn take_unsaved(&mut self, revision: u64) -> SaveProgress {
        self.is_dirty = false;
        SaveProgress {
            revision,
            progress: Some(self.progress.clone()),
            chunks: std::mem::take(&mut self.unsaved_chunks),
        }
    }

    /// Records a pruning. That alone is not worth a log entry, so it is saved with the next change.
    pub fn note_pruned(&mut self, now: UnixNanos) {
        self.progress.pruned = Some(timestamp(now));
    }

    fn edit(&mut self) -> &mut Progress {
        self.is_dirty = true;
        &mut self.progress
    }
}

/// Decisions about the next step.
impl Catalog {
    pub fn has_chain(&self) -> bool {
        !self.progress.shipped.is_empty()
    }

    /// Returns whether chunks or a manifest remain to be stored.
    pub fn is_uploading(&self) -> bool {
        self.progress.upload.is_some() && self.finished_upload().is_none()
    }

    /// Returns whether any backup is under way or due.
    pub fn is_active(&self, state: &State, now: UnixNanos) -> bool {
        is_continuous(state) || self.progress.upload.is_some() || self.wants_run(state, now)
    }

    /// Returns whether something should happen before the next regular round.
    pub fn needs_round(&self, state: &State, now: UnixNanos) -> bool {
        self.needs_base(state, now) || self.must_cut(state, now)
    }

    pub fn needs_base(&self, state: &State, now: UnixNanos) -> bool {
        // Continuous backup also takes a new base once the current one is old, or its log is over twice its size.
        let is_needed = self.newest_base().is_none()
            || self.wants_full(state)
            || (is_continuous(state)
                && (self.is_base_old(state, now) || self.log_outweighs(0, 2, CONTINUOUS_LOG_BYTES_MIN)));
        is_needed && !self.is_uploading() && self.is_active(state, now)
    }

    /// Returns whether the upload must start over, because a group was split before all its chunks were stored.
    pub fn is_upload_split(&self, positions: &Positions) -> bool {
        let generation = |at: &GroupPosition| at.extent.unwrap_or_default().generation;
        let mut groups = self.progress.upload.iter().flat_map(|upload| &upload.groups);
        groups.any(|(id, group)| {
            !group.is_complete && positions.get(id).map(generation) > group.start.as_ref().map(generation)
        })
    }

    /// Returns whether a cut is needed even if nothing was written: to end a run, or as the first point of a base.
    pub fn must_cut(&self, state: &State, now: UnixNanos) -> bool {
        self.run_to_end(state, now).is_some() || (self.finished_upload().is_some() && self.cuts.is_empty())
    }

    /// Returns the run that a cut would end if it were taken now.
    pub fn run_to_end(&self, state: &State, now: UnixNanos) -> Option<u64> {
        (self.can_end_run(state, now) && !self.run_awaits_check(state, now)).then_some(state.requested_run)
    }

    /// Returns whether a run waits for `check.rs`, so that checking the run's point does not delay later points.
    pub fn run_awaits_check(&self, state: &State, now: UnixNanos) -> bool {
        let is_unchecked = self.stored_point().is_some() && self.checked_for_run(state).is_none();
        is_continuous(state) && is_unchecked && self.can_end_run(state, now)
    }

    fn can_end_run(&self, state: &State, now: UnixNanos) -> bool {
        let is_ready = self.newest_base().is_some() && !self.wants_full(state);
        let is_taken = self.cuts.iter().any(|cut| cut.run.is_some());
        is_ready && !is_taken && self.wants_run(state, now)
    }

    /// Returns whether the next run would not use the log that the replicas keep for it.
    pub fn is_log_useless(&self, state: &State, unshipped_bytes: u64, now: UnixNanos) -> bool {
        let is_forgotten = state.schedule.is_none()
            && !self.is_active(state, now)
            && self
                .last_run()
                .is_some_and(|time| now.saturating_sub(time) > MANUAL_LOG_AGE_MAX);
        !self.is_uploading()
            && (is_forgotten
                || self.is_base_old(state, now)
                || self.wants_full(state)
                || self.log_outweighs(unshipped_bytes, 1, RUN_LOG_BYTES_MIN))
    }

    /// Returns the newest base whose manifest is stored.
    pub fn newest_base(&self) -> Option<&BaseProgress> {
        self.finished_upload().or(self.progress.base.as_ref())
    }

    fn finished_upload(&self) -> Option<&BaseProgress> {
        self.progress.upload.as_ref().filter(|upload| upload.finished.is_some())
    }

    fn wants_run(&self, state: &State, now: UnixNanos) -> bool {
        let every = state.schedule.map(|schedule| duration_nanos(schedule.every.as_ref()));
        // A last run in the future was taken with a wrong clock, and must not suspend the schedule.
        let is_due = |every: i64| {
            self.last_run()
                .is_none_or(|time| now.abs_diff(time) >= every.unsigned_abs())
        };
        let is_damaged = self.progress.damage.iter().any(is_open);
        self.is_pending(state, state.requested_run) || every.is_some_and(|every| is_damaged || is_due(every))
    }

    /// A base does not count as old while a run waits for the store, so that the run is not started again.
    fn is_base_old(&self, state: &State, now: UnixNanos) -> bool {
        let is_settled = self.progress.upload.is_none() && self.cuts.iter().all(|cut| cut.run.is_none());
        if !is_settled {
            return false;
        }
        let finished = self.progress.base.as_ref().and_then(|base| base.finished);
        finished
            .zip(full_interval(state))
            .is_some_and(|(time, age)| now.abs_diff(nanos(&time)) >= age.unsigned_abs())
    }

    fn wants_full(&self, state: &State) -> bool {
        let is_requested =
            self.is_pending(state, state.full_run) && self.newest_base().is_none_or(|base| base.run < state.full_run);
        is_requested || self.retired_keys_in_use().next().is_some()
    }

    /// Returns the ids of the replaced keys that a new restore point would need.
    pub fn retired_keys_in_use(&self) -> impl Iterator<Item = &str> {
        // A change of the key abandons the upload, so an upload always has the current key.
        let has_old_base = self.progress.base.is_some() && self.finished_upload().is_none();
        let keys = self.progress.retired_keys.iter();
        keys.filter(move |key| has_old_base && key.needed_before.is_none())
            .map(|key| key.id.as_str())
    }

    fn is_pending(&self, state: &State, run: u64) -> bool {
        run > self.progress.finished_run.max(state.cancelled_run)
    }

    fn last_run(&self) -> Option<UnixNanos> {
        self.progress.run_point.as_ref()?.time.as_ref().map(nanos)
    }

    /// Returns whether the log is more than `factor` times as large as its base, and larger than `bytes_min`. It is
    /// false during an upload, so that a base is always used at least once.
    fn log_outweighs(&self, unshipped_bytes: u64, factor: u64, bytes_min: u64) -> bool {
        if self.progress.upload.is_some() {
            return false;
        }
        let Some(base) = &self.progress.base else {
            return false;
        };
        let weight = base.log_bytes + unshipped_bytes + base.log_objects * OBJECT_WEIGHT_BYTES;
        weight > bytes_min.max(base.row_bytes * factor)
    }
}

/// Bases.
impl Catalog {
    /// Forgets the chain. In continuous mode, that opens a gap.
    pub fn break_chain(&mut self, state: &State, reason: &str) {
        if is_continuous(state) {
            tracing::warn!(reason, "continuous backup is interrupted until a new base is stored");
            metrics::counter!("backup_gaps").increment(1);
        } else {
            tracing::info!(reason, "no longer keeping the log for an incremental backup");
        }
        let gap_from = if is_continuous(state) { self.current_as_of } else { None };
        end_chain(self.edit(), gap_from, reason);
        self.unsaved_chunks.clear();
        self.ship_to.clear();
        self.cuts.clear();
        self.newest = None;
    }

    /// Starts a base at `start`, unless a deposed leader reported a position that the stored log may not continue.
    pub fn start_upload(&mut self, id: String, start: &Positions, now: UnixNanos) {
        if start
            .iter()
            .any(|(group, at)| self.progress.shipped.get(group).is_some_and(|index| at.index < *index))
        {
            return;
        }
        tracing::info!(base = id, "backup base started");
        self.unsaved_chunks.clear();
        let progress = self.edit();
        let first_writer = progress.writers.last().copied().unwrap_or(0);
        let mut upload = BaseProgress {
            id,
            started: Some(timestamp(now)),
            first_writer,
            ..BaseProgress::default()
        };
        for (group, at) in start {
            upload.groups.insert(
                *group,
                GroupProgress {
                    start: Some(*at),
                    index: at.index,
                    ..Default::default()
                },
            );
            progress.shipped.entry(*group).or_insert(at.index);
        }
        progress.upload = Some(upload);
    }

    /// Returns the upload with this id, unless it has been abandoned.
    pub fn upload(&self, id: &str) -> Option<&BaseProgress> {
        self.progress.upload.as_ref().filter(|upload| upload.id == id)
    }

    pub fn add_chunk(&mut self, base_id: &str, group_id: u64, copied: CopiedChunk) {
        let Some(upload) = self.progress.upload.as_mut().filter(|upload| upload.id == base_id) else {
            return;
        };
        let (Some(group), Some(chunk)) = (upload.groups.get_mut(&group_id), copied.chunk) else {
            return;
        };
        let number = group.chunks;
        group.chunks += 1;
        group.next_key = chunk.end_key.clone();
        group.is_complete = copied.is_last;
        group.index = group.index.max(chunk.index);
        upload.rows += chunk.rows;
        upload.row_bytes += copied.row_bytes;
        self.edit().stored_bytes += chunk.stored_bytes;
        self.unsaved_chunks.push(NumberedChunk {
            group_id,
            number,
            chunk: Some(chunk),
        });
    }

    pub fn finish_upload(&mut self, base_id: &str, manifest_id: String, state: &State, now: UnixNanos) {
        if let Some(upload) = self.edit().upload.as_mut().filter(|upload| upload.id == base_id) {
            tracing::info!(
                base = base_id,
                rows = upload.rows,
                bytes = upload.row_bytes,
                "backup base stored"
            );
            upload.manifest_id = manifest_id;
            upload.finished = Some(timestamp(now));
            upload.run = state.requested_run;
        }
    }
}

/// The results of the checks of the store.
impl Catalog {
    /// Returns the last point that this coordinator has stored, if new points use its base.
    pub fn stored_point(&self) -> Option<&Point> {
        self.checks
            .stored
            .as_ref()
            .filter(|point| self.newest_base().is_some_and(|base| base.id == point.base_id))
    }

    /// Returns the last point whose objects have been checked.
    pub fn checked_point(&self) -> Option<&Point> {
        self.checks.checked.as_ref()
    }

    /// Returns the last checked point, if all objects have been checked for the run that is to end next.
    pub fn checked_for_run(&self, state: &State) -> Option<&Point> {
        if self.checks.run == Some(state.requested_run) {
            self.checked_point()
        } else {
            None
        }
    }

    pub fn note_stored(&mut self, point: Point) {
        if point.ends_run {
            self.checks.checked = Some(point.clone());
            self.checks.run = None;
        }
        self.checks.stored = Some(point);
    }

    /// Records that the objects of `point` exist. With `run`, even the old ones have just been checked.
    pub fn note_checked(&mut self, point: Point, run: Option<u64>) {
        self.checks.checked = Some(point);
        self.checks.run = run.or(self.checks.run);
    }

    /// Records that no new point can use a base. All its points count as damaged until they are verified.
    pub fn note_fault(&mut self, base_id: &str, reason: &str, state: &State, now: UnixNanos) {
        if let Some(base) = self.progress.base.as_ref().filter(|base| base.id == base_id) {
            let gap = Gap {
                from: base.previous_point,
                until: None,
                reason: reason.to_string(),
            };
            self.note_damage(base_id, gap, state, now);
        } else if self.upload(base_id).is_some() {
            self.break_chain(state, &format!("the new base cannot be used: {reason}"));
        }
    }

    /// Records that the points of a base within `gap` cannot be restored. If new points use that base, it is abandoned.
    pub fn note_damage(&mut self, base_id: &str, mut gap: Gap, state: &State, now: UnixNanos) {
        match self.progress.point.as_ref().filter(|newest| newest.base_id != base_id) {
            Some(newest) => gap.until = gap.until.or(newest.time),
            None if gap.until.is_some() || self.progress.base.is_none() => {}
            // The upload of a new base needs none of the damaged objects, so forget only the old base.
            None if self.progress.upload.is_some() => self.edit().base = None,
            None => self.break_chain(state, &format!("the stored backup cannot be continued: {}", gap.reason)),
        }
        let damage = &mut self.edit().damage;
        if let Some(known) = damage.iter_mut().find(|known| known.base_id == base_id) {
            if gap.until.is_none() && !is_open(known) {
                known.found = Some(timestamp(now));
            }
            known.gap = Some(gap);
        } else {
            tracing::warn!(
                base = base_id,
                reason = gap.reason,
                "stored restore points cannot be restored"
            );
            damage.push(Damage {
                base_id: base_id.to_string(),
                gap: Some(gap),
                found: Some(timestamp(now)),
            });
            damage.sort_by(|a, b| a.base_id.cmp(&b.base_id));
        }
        if let Some(excess) = damage.len().checked_sub(DAMAGE_MAX) {
            damage.drain(..excess);
            damage
                .iter_mut()
                .take(1)
                .filter_map(|oldest| oldest.gap.as_mut())
                .for_each(|gap| gap.from = None);
        }
    }

    /// Forgets damage whose points have been read back or deleted.
    pub fn clear_damage(&mut self, base_id: &str) {
        self.edit().damage.retain(|damage| damage.base_id != base_id);
    }

    pub fn note_inventory(&mut self, inventory: &Inventory) {
        let gap = |(from, until): &(i64, i64)| Gap {
            from: Some(timestamp(*from)),
            until: Some(timestamp(*until)),
            reason: String::new(),
        };
        let interruptions: Vec<Gap> = inventory.interruptions.iter().map(gap).collect();
        let oldest = inventory.oldest.map(timestamp);
        self.is_dirty |= (oldest, &interruptions) != (self.progress.oldest, &self.progress.interruptions);
        self.progress.oldest = oldest;
        self.progress.interruptions = interruptions;
    }

    pub fn note_verified(&mut self, verification: Verification) {
        self.edit().verification = Some(verification);
        self.edit().verifying = None;
    }

    /// Returns the position of the unfinished verification or prune.
    pub fn pass_mut(&mut self, kind: PassKind) -> &mut Option<Pass> {
        match kind {
            PassKind::Verify => &mut self.edit().verifying,
            PassKind::Prune => &mut self.edit().pruning,
        }
    }

    /// Makes the newest base count as not verified, so that a verification begins.
    pub fn request_verification(&mut self) {
        self.edit()
            .verification
            .iter_mut()
            .for_each(|last| last.base_id.clear());
        self.edit().verifying = None;
    }

    pub fn note_foreign_point(&mut self, id: String, now: UnixNanos) {
        self.edit().foreign_point = Some(ForeignPoint {
            id,
            found: Some(timestamp(now)),
        });
    }

    /// Records the nodes that have the directory, or none if all members have it.
    pub fn note_directory_holders(&mut self, holders: Vec<u64>) {
        if self.progress.directory_holders != holders {
            self.edit().directory_holders = holders;
        }
    }
}

/// The log, and restore points.
impl Catalog {
    pub fn writer(&self) -> u64 {
        self.writer
    }

    pub fn add_writer(&mut self, id: u64, state: &State) {
        if self.progress.writers.len() >= WRITERS_MAX {
            self.break_chain(state, "the metadata leader has changed too often since the last base");
            // The next chain does not need the earlier writers, so forget the older half.
            self.progress.writers.drain(..WRITERS_MAX / 2);
        }
        self.writer = id;
        self.edit().writers.push(id);
    }

    /// Continues the chain with the groups that splits have created.
    pub fn add_children(&mut self, positions: &Positions) {
        for group in positions.keys() {
            if self.shipped(*group).is_none() {
                self.edit().shipped.insert(*group, FIRST_INDEX);
            }
        }
    }

    pub fn ship_up_to(&mut self, positions: &Positions) {
        for (group, at) in positions {
            let index = self.ship_to.entry(*group).or_default();
            *index = at.index.max(*index);
        }
    }

    /// Returns the groups whose log should be stored further, each with the index to reach.
    pub fn unshipped(&self) -> impl Iterator<Item = (u64, u64)> {
        let targets = self.ship_to.iter().map(|(group, index)| (*group, *index));
        targets.filter(|(group, index)| self.shipped(*group).is_some_and(|shipped| shipped < *index))
    }

    pub fn shipped(&self, group_id: u64) -> Option<u64> {
        self.progress.shipped.get(&group_id).copied()
    }

    /// Records a segment that starts after the index `after`, unless the chain was broken in the meantime.
    pub fn add_segment(&mut self, group_id: u64, after: u64, segment: ShippedLog) {
        if self.shipped(group_id) != Some(after) {
            return;
        }
        let progress = self.edit();
        progress.shipped.insert(group_id, segment.last_index);
        progress.stored_bytes += segment.stored_bytes;
        for base in progress.base.iter_mut().chain(&mut progress.upload) {
            base.log_bytes += segment.entry_bytes;
            base.log_objects += 1;
        }
    }

    /// Queues a cut. `meta_changes` is the value of [`super::Session::meta_changes`] before it was taken.
    pub fn add_cut(&mut self, cut: Cut, meta_changes: u64) {
        // Mark the end of an idle period, so that there is a restore point shortly before every write.
        self.repeat_newest(1);
        self.ship_up_to(&cut.groups);
        self.newest = Some(NewestCut {
            idle_until: cut.time,
            cut: cut.clone(),
            meta_changes,
        });
        self.queue(cut);
    }

    /// Returns whether no group has changed since the newest cut.
    pub fn is_unchanged(&self, positions: &Positions, meta_changes: u64) -> bool {
        self.newest.as_ref().is_some_and(|newest| {
            let mut shards = positions.iter().filter(|(group, _)| **group != META_GROUP);
            newest.meta_changes == meta_changes && shards.all(|(group, at)| newest.cut.groups.get(group) == Some(at))
        })
    }

    /// Records that nothing was written between the newest cut and `time`.
    pub fn note_idle(&mut self, time: UnixNanos) {
        let Some(newest) = &mut self.newest else { return };
        newest.idle_until = time;
        if self.cuts.iter().all(|cut| cut.is_repeat) {
            self.current_as_of = Some(time);
        }
        self.repeat_newest(IDLE_POINT_INTERVAL);
    }

    /// Returns whether the next point does not continue from a stored one. The first point counts too, because the
    /// destination may have points from before backups were turned off or sent elsewhere.
    pub fn is_after_gap(&self) -> bool {
        self.progress.point.is_none() || self.progress.gap.as_ref().is_some_and(|gap| gap.until.is_none())
    }

    pub fn oldest_cut(&self) -> Option<&Cut> {
        self.cuts.front()
    }

    /// Returns whether the log is stored up to `cut`.
    pub fn is_shipped(&self, cut: &Cut) -> bool {
        cut.groups
            .iter()
            .all(|(group, at)| self.shipped(*group).is_none_or(|shipped| shipped >= at.index))
    }

    /// Returns the newest base that has no chunk newer than `cut`.
    pub fn base_for(&self, cut: &Cut) -> Option<&BaseProgress> {
        self.finished_upload()
            .into_iter()
            .chain(&self.progress.base)
            .find(|base| {
                base.groups
                    .iter()
                    .all(|(id, group)| cut.groups.get(id).is_some_and(|at| group.index <= at.index))
            })
    }

    /// Drops the oldest cut, which no base fits.
    pub fn drop_cut(&mut self) {
        self.cuts.pop_front();
        self.newest = None;
    }

    /// Records that `cut` is stored as the restore point `id`.
    pub fn add_point(&mut self, cut: &Cut, id: String, base_id: String) {
        self.cuts.retain(|queued| queued.time != cut.time);
        // A repeated cut adds nothing to the progress. Neither does a point of a damaged base, whose damage may have
        // been found while the point was being stored.
        if cut.is_repeat
            || self
                .progress
                .damage
                .iter()
                .any(|damage| damage.base_id == base_id && is_open(damage))
        {
            return;
        }
        let newest = self.newest.as_ref().filter(|newest| newest.cut.time == cut.time);
        self.current_as_of = Some(newest.map_or(cut.time, |newest| newest.idle_until.max(cut.time)));
        let has_chain = self.newest_base().is_some();
        let progress = self.edit();
        if let Some(upload) = progress.upload.take_if(|upload| upload.id == base_id) {
            let unneeded = progress
                .writers
                .iter()
                .position(|id| *id == upload.first_writer)
                .unwrap_or(0);
            progress.writers.drain(..unneeded);
            let previous_point = progress.point.as_ref().and_then(|point| point.time);
            progress.base = Some(BaseProgress {
                previous_point,
                ..upload
            });
            for key in &mut progress.retired_keys {
                key.needed_before.get_or_insert(timestamp(cut.time));
            }
        }
        let time = Some(timestamp(cut.time));
        progress.oldest = progress.oldest.or(time);
        for gap in progress.damage.iter_mut().filter_map(|damage| damage.gap.as_mut()) {
            gap.until = gap.until.or(time);
        }
        if let Some(gap) = progress.gap.as_mut().filter(|gap| gap.until.is_none() && has_chain) {
            gap.until = time;
        }
        let point = PointSummary {
            id,
            time,
            base_id,
            ..PointSummary::default()
        };
        if let Some(run) = cut.run {
            tracing::info!(point = point.id, "backup finished");
            let has_new_base = progress
                .run_point
                .as_ref()
                .is_none_or(|previous| previous.base_id != point.base_id);
            let stored_bytes = std::mem::take(&mut progress.stored_bytes);
            progress.run_point = Some(PointSummary {
                has_new_base,
                stored_bytes,
                ..point.clone()
            });
            progress.finished_run = run;
        }
        progress.point = Some(point);
    }

    /// Queues the newest cut again, if it is known to be valid for at least `nanos` longer, or the clock has gone back
    /// since it was taken.
    fn repeat_newest(&mut self, nanos: UnixNanos) {
        if let Some(newest) = self
            .newest
            .as_mut()
            .filter(|newest| !(0..nanos).contains(&(newest.idle_until - newest.cut.time)))
        {
            newest.cut = Cut {
                time: newest.idle_until,
                run: None,
                is_repeat: true,
                ..newest.cut.clone()
            };
            let repeat = newest.cut.clone();
            self.queue(repeat);
        }
    }

    fn queue(&mut self, cut: Cut) {
        if self.cuts.len() >= CUTS_MAX {
            let mut is_kept = true;
            self.cuts.retain(|cut| {
                is_kept = !is_kept;
                is_kept || cut.run.is_some()
            });
            // If `cut` repeats an earlier cut, the earlier cut may just have been dropped. So store `cut` as an
            // original.
            self.cuts.push_back(Cut {
                is_repeat: false,
                ..cut
            });
        } else {
            self.cuts.push_back(cut);
        }
    }
}

/// Returns whether the damage includes the newest restore point.
fn is_open(damage: &Damage) -> bool {
    damage.gap.as_ref().is_some_and(|gap| gap.until.is_none())
}

#[cfg(test)]
mod tests;
