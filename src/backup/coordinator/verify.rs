//! The backup coordinator's loop that lists the stored restore points, verifies them, and deletes (*prunes*) expired
//! ones. One loop does all three, so they never overlap. To *read back* a base is to download its objects and replay
//! its log. A *pass* is one verification or prune.
//!
//! # Contract
//! | When | Checked by listing | Read back |
//! | --- | --- | --- |
//! | Every hour, and after pruning | The newest base | That base, if the check fails |
//! | At the schedule's interval, and after a new base | Every base | The newest, the damaged, and one other in turn |
//!
//! So the cost of a verification does not grow with the retention. An outage of the store is never mistaken for damage.
//! A verification and a prune save which groups they have read, and continue there after an outage or a new leader.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::metadata::backup::verify_interval;
use bristlecone_engine::metadata::time_mark;
use bristlecone_proto::backup::{Gap, Pass, PointSummary, Progress, ReadBack, Verification};
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::{Clock, UnixNanos};
use futures::TryStreamExt;
use prost_types::Timestamp;
use tokio::time::{Instant, sleep};

use super::catalog::{Catalog, DAMAGE_MAX, PassKind};
use super::{Attempt, Session, Step};
use crate::{BasePoints, Error, FromStart, Inventory, PointRef, PruneOptions, ReadPositions};

const LIST_INTERVAL: Duration = Duration::from_secs(3_600);
/// Once in this many point intervals, the loop checks whether the oldest known point still exists.
const OLDEST_CHECK_ROUNDS: u64 = 12;
/// Pruning reads a base back, so it runs only this often, unless the retention is short.
const PRUNE_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(900);
/// A verification or prune that began longer ago than this starts over, because the objects that it has read may have
/// changed.
const PASS_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3_600);
/// A verification reads the damaged bases and two others.
const POSITIONS_MAX: usize = DAMAGE_MAX + 2;

/// Saves in the coordinator's progress which groups a pass has read. Nothing is saved unless the pass has begun.
struct SavedPositions<'a> {
    session: &'a Session<'a>,
    kind: PassKind,
}

/// Doubles the pause after each failure of a step, because each attempt may download a whole base.
#[derive(Default)]
struct Backoff {
    /// How many consecutive attempts have failed.
    failures: u32,
    until: Option<Instant>,
}

impl Session<'_> {
    pub(super) async fn verify_and_prune(&self) {
        let mut verifying = Backoff::default();
        let mut pruning = Backoff::default();
        let mut next_listing = Instant::now();
        for round in 0..=u64::MAX {
            let tick = self.agent.settings().point_interval();
            sleep(tick).await;
            let progress = self.read(|catalog| catalog.progress().clone());
            let Some(newest) = &progress.point else {
                continue;
            };
            if !self.clocks.is_trusted() {
                continue;
            }

            if round % OLDEST_CHECK_ROUNDS == 0 && self.is_oldest_gone(&progress).await {
                next_listing = Instant::now();
            }

            let is_due = self.is_verification_due(&progress, newest, tick);
            let keep = self.retention();
            // A shorter --keep is the remedy for a full destination, so a new schedule does not wait for the interval.
            let is_rescheduled = self.age(self.state().configured) < self.age(progress.pruned);
            let is_prune_due = pruning.is_over()
                && !self.has_clock_leaped()
                && keep.is_some_and(|keep| is_rescheduled || self.age(progress.pruned) >= PRUNE_INTERVAL.min(keep / 2));
            // Verification and pruning take turns. Otherwise frequent bases and new coordinators would keep pruning
            // from ever finishing.
            let is_prunes_turn = is_prune_due
                && progress
                    .verification
                    .as_ref()
                    .is_some_and(|last| self.age(last.finished) < self.age(progress.pruned));

            if verifying.is_over() && !is_prunes_turn && (is_due || Instant::now() >= next_listing) {
                let is_done = self.note(Step::Verify, self.verify(&progress, newest, is_due).await);
                verifying.record(is_done, tick);
                next_listing = Instant::now() + if is_done { LIST_INTERVAL } else { Duration::ZERO };
            }

            let Some(keep) = keep else {
                self.note(Step::Prune, Ok(()));
                continue;
            };
            if is_prune_due {
                pruning.record(self.note(Step::Prune, self.prune(keep).await), tick);
                next_listing = Instant::now();
            }
        }
    }

    /// Returns how long backups are kept, or `None` if none may be pruned. A replaced cluster prunes nothing.
    fn retention(&self) -> Option<Duration> {
        if self.agent.context().meta.view().replaced_by().is_some() {
            return None;
        }
        Duration::try_from(self.state().schedule?.keep?).ok()
    }

    /// Returns whether deletions wait, because the clock has leaped ahead.
    fn has_clock_leaped(&self) -> bool {
        let wall = self.clocks.wall();
        time_mark::deletion_time(&self.agent.context().meta.view().cluster, wall) < wall
    }

    /// Returns whether someone else has pruned the backups.
    async fn is_oldest_gone(&self, progress: &Progress) -> bool {
        let (Some(oldest), Ok(repository)) = (&progress.oldest, self.repository().await) else {
            return false;
        };
        let oldest = nanos(oldest);
        let has_oldest = repository.points().try_any(move |point| ready(point.time <= oldest));
        matches!(has_oldest.await, Ok(false))
    }

    fn is_verification_due(&self, progress: &Progress, newest: &PointSummary, tick: Duration) -> bool {
        let Some(last) = &progress.verification else {
            return true;
        };
        let interval = Duration::from_nanos(verify_interval(&self.state()).unsigned_abs());
        // A store that corrupts every base must not cause one upload after the other. So the delay before a new base is
        // verified triples with each damaged base.
        let after_new_base = tick.saturating_mul(3_u32.saturating_pow(progress.damage.len() as u32));
        self.age(last.finished)
            >= if last.base_id == newest.base_id {
                interval
            } else {
                interval.min(after_new_base)
            }
    }

    /// Records the state of the stored points. Unless the verification `is_due`, only the newest base is checked.
    async fn verify(&self, progress: &Progress, newest: &PointSummary, is_due: bool) -> Attempt {
        let mut inventory = self.take_inventory(newest).await?;
        if is_due {
            let unfinished = self.unfinished_inventory(progress.verifying.as_ref()).await?;
            match unfinished.filter(|unfinished| unfinished.bases.contains_key(&newest.base_id)) {
                Some(unfinished) => inventory = unfinished,
                None => self.begin_pass(PassKind::Verify, self.now()),
            }
        }
        let last_turn = progress.verification.as_ref().map_or("", |last| &last.older_base_id);
        let older = || inventory.bases.keys().filter(|id| **id != newest.base_id);
        let turn = older()
            .find(|id| id.as_str() > last_turn)
            .or_else(|| older().next())
            .cloned()
            .unwrap_or_default();
        let mut damaged_bases = 0;
        for (id, base) in inventory.bases.iter().rev() {
            let is_newest = *id == newest.base_id;
            let was_damaged = progress.damage.iter().any(|damage| damage.base_id == *id);
            if damaged_bases == DAMAGE_MAX || !(is_due || (is_newest && !was_damaged)) {
                continue;
            }
            let must_read = is_due && (is_newest || was_damaged || *id == turn);
            if let Some(gap) = self.find_damage(base, must_read).await? {
                damaged_bases += 1;
                self.update(|catalog| catalog.note_damage(id, gap, &self.state(), self.now()));
            } else if was_damaged && !is_newest {
                self.update(|catalog| catalog.clear_damage(id));
            }
        }
        if is_due {
            tracing::info!(point = newest.id, damaged_bases, "backup verification finished");
            let finished = Some(timestamp(self.now()));
            let base_id = newest.base_id.clone();
            self.update(|catalog| {
                catalog.note_verified(Verification {
                    finished,
                    base_id,
                    older_base_id: turn,
                });
            });
        }
        Ok(())
    }

    /// Returns the points that an unfinished verification was reading.
    async fn unfinished_inventory(&self, pass: Option<&Pass>) -> Attempt<Option<Inventory>> {
        let Some(began) = self.resumable_since(pass) else {
            return Ok(None);
        };
        Ok(Some(
            self.repository()
                .await?
                // The point interval is 0 because it only affects the list of interruptions, which is not used here.
                .inventory(nanos(&began), 0)
                .await
                .map_err(|error| error.to_string())?,
        ))
    }

    fn resumable_since(&self, pass: Option<&Pass>) -> Option<Timestamp> {
        pass.filter(|pass| !pass.read.is_empty() && self.age(pass.began) < PASS_AGE_MAX)?
            .began
    }

    fn begin_pass(&self, kind: PassKind, now: UnixNanos) {
        let pass = Pass {
            began: Some(timestamp(now)),
            read: Vec::new(),
        };
        self.update(|catalog| *catalog.pass_mut(kind) = Some(pass));
    }

    /// Lists the points, and records which times they cover. If neither `newest` nor a later point is in the store,
    /// records that as damage.
    async fn take_inventory(&self, newest: &PointSummary) -> Attempt<Inventory> {
        let until = newest.time.as_ref().map_or(0, nanos).max(self.now());
        let interval = self.agent.settings().point_interval_ms.saturating_mul(1_000_000);
        let inventory = self
            .repository()
            .await?
            .inventory(until, interval)
            .await
            .map_err(|error| error.to_string())?;
        self.update(|catalog| catalog.note_inventory(&inventory));
        let last = inventory.latest.as_ref();
        if last.is_none_or(|last| last.id < newest.id) {
            self.check_members().await?;
            let reason = format!("restore point {} was deleted from the store", newest.id);
            let gap = Gap {
                from: last.map(|last| timestamp(last.time)),
                until: None,
                reason,
            };
            self.update(|catalog| catalog.note_damage(&newest.base_id, gap, &self.state(), self.now()));
        }
        for damage in self.read(|catalog| catalog.progress().damage.clone()) {
            // Keep the record of the damage for a while even if the base's points are gone. Otherwise their deletion
            // would never raise an alert.
            let is_gone = damage.base_id != newest.base_id && !inventory.bases.contains_key(&damage.base_id);
            if is_gone && self.age(damage.found) >= LIST_INTERVAL {
                self.update(|catalog| catalog.clear_damage(&damage.base_id));
            }
        }
        Ok(inventory)
    }

    /// Returns the period in which the points of a base cannot be restored.
    async fn find_damage(&self, base: &BasePoints, must_read: bool) -> Attempt<Option<Gap>> {
        let repository = self.repository().await?;
        let points = &base.samples;
        let Some(last) = points.last() else { return Ok(None) };
        let saved = SavedPositions {
            session: self,
            kind: PassKind::Verify,
        };
        let positions: &dyn ReadPositions = match repository.check_stored_point(last).await {
            Ok(()) if !must_read => return Ok(None),
            // A missing key is not damage: the operator may keep the key of an older base elsewhere.
            Err(Error::Key(_)) => return Ok(None),
            Err(error @ Error::Store(_)) => return Err(error.to_string()),
            Ok(()) => &saved,
            // Read all groups again, because the fault may be in a group that was intact when it was read.
            Err(_) => &FromStart,
        };
        let (limits, _charge) = self.agent.read_limits();
        let verified = repository
            .read_back(points, limits, positions)
            .await
            .map_err(|error| error.to_string())?;
        let is_intact = |point: &&PointRef| verified.restorable.contains(&point.id);
        let Some(first_damaged) = points.iter().find(|point| !is_intact(point)) else {
            return Ok(None);
        };
        self.check_own_access().await?;
        if !repository
            .has_point(first_damaged)
            .await
            .map_err(|error| error.to_string())?
        {
            return Err(format!(
                "restore point {} was pruned while it was being read",
                first_damaged.id
            ));
        }
        let from = points
            .iter()
            .take_while(is_intact)
            .last()
            .map(|point| point.time)
            .or(base.previous);
        let until = points
            .iter()
            .rev()
            .take_while(is_intact)
            .last()
            .map(|point| point.time)
            .or(base.next);
        let reason = verified.faults.first().map_or_default(Error::to_string);
        Ok(Some(Gap {
            from: from.map(timestamp),
            until: until.map(timestamp),
            reason,
        }))
    }

    async fn prune(&self, keep: Duration) -> Attempt {
        // A jump of the clock that no majority confirms must not expire anything, and neither must a leap that has come
        // since this prune was found to be due.
        let wall = self.now().min(self.clocks.wall());
        let now = time_mark::deletion_time(&self.agent.context().meta.view().cluster, wall);
        let repository = self.repository().await?;
        let (limits, _charge) = self.agent.read_limits();
        let began = self.read(|catalog| self.resumable_since(catalog.progress().pruning.as_ref()));
        if began.is_none() {
            self.begin_pass(PassKind::Prune, now);
        }
        // An unfinished prune keeps its cutoff, so that it continues with the point that it was reading.
        let began = began.as_ref().map_or(now, nanos);
        let keep = keep.saturating_add(Duration::from_nanos(now.saturating_sub(began).max(0).unsigned_abs()));
        let positions = SavedPositions {
            session: self,
            kind: PassKind::Prune,
        };
        let prune = repository.prune(
            PruneOptions {
                now,
                keep,
                dry_run: false,
                limits,
            },
            &positions,
            Arc::new(|_| {}),
        );

        let schedule = self.state().schedule;
        let mut view = self.agent.context().meta.watch();
        let pruned = tokio::select! {
            biased;
            // The points around a takeover are the only record of the writes that the takeover lost, so stop pruning
            // once this cluster is replaced.
            () = async { drop(view.wait_for(|view| view.replaced_by().is_some()).await) } => return Ok(()),
            // An operator who corrects the retention must not have to wait for the deletion to finish.
            () = self.until_state(|state| state.schedule != schedule) => {
                self.update(|catalog| *catalog.pass_mut(PassKind::Prune) = None);
                return Ok(());
            }
            pruned = prune => pruned,
        };

        if !matches!(pruned, Err(Error::Store(_))) {
            self.update(|catalog| *catalog.pass_mut(PassKind::Prune) = None);
            if pruned.is_err() {
                self.update(Catalog::request_verification);
            }
        }
        let pruned = pruned.map_err(|error| error.to_string())?;
        if pruned.objects > 0 {
            let points = pruned.points.count;
            tracing::info!(points, bases = pruned.bases, bytes = pruned.bytes, "old backups pruned");
        }
        if let Some(reason) = pruned.log_kept_because {
            tracing::warn!(reason, "the stored log was not pruned");
        }
        self.update(|catalog| catalog.note_pruned(now));
        Ok(())
    }

    /// Returns the distance between `time` and now, or the maximum for `None`. A time in the future also counts as old,
    /// because it is from a wrong clock, and must not suspend the schedule.
    fn age(&self, time: Option<Timestamp>) -> Duration {
        time.map_or(Duration::MAX, |time| {
            Duration::from_nanos(self.now().abs_diff(nanos(&time)))
        })
    }
}

impl ReadPositions for SavedPositions<'_> {
    fn load(&self, point_id: &str) -> Option<ReadBack> {
        self.session.read(|catalog| {
            let pass = match self.kind {
                PassKind::Verify => &catalog.progress().verifying,
                PassKind::Prune => &catalog.progress().pruning,
            };
            pass.as_ref()?
                .read
                .iter()
                .find(|read| read.point_id == point_id)
                .cloned()
        })
    }

    fn save(&self, position: ReadBack) {
        self.session.update(|catalog| {
            let Some(pass) = catalog.pass_mut(self.kind) else {
                return;
            };
            pass.read.retain(|read| read.point_id != position.point_id);
            pass.read.push(position);
            pass.read.drain(..pass.read.len().saturating_sub(POSITIONS_MAX));
        });
    }
}

impl Backoff {
    fn is_over(&self) -> bool {
        self.until.is_none_or(|until| Instant::now() >= until)
    }

    fn record(&mut self, is_done: bool, first_pause: Duration) {
        if is_done {
            *self = Self::default();
            return;
        }

        // The policy is built for each failure, because `first_pause` comes from a setting that may change.
        let policy = RetryPolicy::exponential("backup_upkeep", first_pause, RETRY_PAUSE_MAX);
        self.failures = self.failures.saturating_add(1);
        self.until = Some(Instant::now() + policy.pause_after(self.failures));
    }
}
