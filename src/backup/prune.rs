//! Deletes the backups that are older than the retention. The coordinator does this for a schedule with `--keep`, and
//! `bristlecone backup prune` does it on demand.
//!
//! To *read back* a point is to download its objects and replay its log. The *cutoff* is the start of the retention.
//!
//! # Contract
//! - Every time within the retention stays restorable, so the last point before the start of the retention is kept.
//!   That point *replaces* all older points, and is downloaded and verified before any of them is deleted. If it turns
//!   out to be damaged, pruning continues only if the newest point is restorable, and also keeps the last restorable
//!   point before the damaged one.
//! - Points that were recovered from disks or are dated in the future never cause a regular point to be deleted.
//! - Nothing is deleted while the newest point is incomplete. A point that is being read under a lease (`lease.rs`) is
//!   not deleted either.
//! - Points are deleted before the objects that they need, so an interruption leaves no point without its data. The
//!   next run deletes the rest.
//! - A base without points may be in progress. Such a base is kept while it is the newest, or has been written to
//!   recently. It starts after the bases that have points, so the log that is kept for those bases includes the entries
//!   that it needs.
//! - A group that is not in a kept base was created by a later split, so its whole log is kept.
//! - Objects with names that a backup never has are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::time::Duration;

use bristlecone_objects::Object;
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::planted;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

use super::chunk::group_of;
use super::names::{self, SegmentRef};
use super::{Error, PointRef, Progress, ReadLimits, ReadPositions, Repository, format_time};

/// How long a base without points must have been idle to count as abandoned, once a later base has started.
const ABANDONED_AFTER: UnixNanos = 3_600 * 1_000_000_000;
const CONCURRENT_DELETES: usize = 16;
const SAMPLE_POINTS: usize = 5;

/// The options of a prune.
#[derive(Debug, Clone, Copy)]
pub struct PruneOptions {
    /// The current time.
    pub now: UnixNanos,
    /// The period before `now` that stays restorable.
    pub keep: Duration,
    /// Only count what would be deleted. A dry run reads as much as a real prune.
    pub dry_run: bool,
    /// The limits for reading points back.
    pub limits: ReadLimits,
}

/// The objects that were deleted, or would be in a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The restore points.
    pub points: PointSample,
    /// The number of bases, including abandoned ones.
    pub bases: u64,
    /// The number of unfinished bases that remain although a later base has begun. They were written to so recently
    /// that they may still be in progress.
    pub unfinished_bases_kept: u64,
    /// The number of objects of all kinds.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
    /// The oldest point that remains.
    pub oldest_kept: Option<PointRef>,
    /// Why no log segments were deleted: the manifest of a kept point is unreadable.
    pub log_kept_because: Option<String>,
}

/// A number of points, and a few of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PointSample {
    /// The number of points.
    pub count: u64,
    /// The oldest few, and the newest.
    pub sample: Vec<PointRef>,
}

/// The points that decide what may be deleted.
#[derive(Default)]
struct Bounds {
    oldest: Option<PointRef>,
    /// The point from which the start of the retention would be restored.
    at_cutoff: Option<PointRef>,
    /// The newest point that is not dated in the future.
    newest: Option<PointRef>,
}

/// The bases that must stay for their points, and those that are finished.
#[derive(Default)]
struct RetainedBases {
    /// The oldest kept point of each base.
    kept: BTreeMap<String, PointRef>,
    /// The bases that have any point.
    finished: BTreeSet<String>,
}

struct Pruner<'a> {
    repository: &'a Repository,
    options: PruneOptions,
    progress: Progress,
    pruned: Pruned,
}

impl PruneOptions {
    /// Returns the start of the period that stays restorable.
    pub fn cutoff(&self) -> UnixNanos {
        self.now
            .saturating_sub(UnixNanos::try_from(self.keep.as_nanos()).unwrap_or(UnixNanos::MAX))
    }
}

impl PointSample {
    /// Returns an indented line for each point of the sample, and one for the number of the others.
    pub fn lines(&self) -> Vec<String> {
        let line = |point: &PointRef| format!("  {}, from {}", point.id, format_time(point.time));
        let mut lines: Vec<_> = self.sample.iter().map(line).collect();
        let omitted = self.count.saturating_sub(lines.len() as u64);
        if omitted > 0 {
            lines.insert(lines.len().saturating_sub(1), format!("  ({omitted} more)"));
        }
        lines
    }

    fn add(&mut self, point: PointRef) {
        self.count += 1;
        self.sample.truncate(SAMPLE_POINTS - 1);
        self.sample.push(point);
    }
}

impl Repository {
    /// Returns the points that no time from `cutoff` on needs, and stops counting at `count_max`. It reads only their
    /// names, so a prune may keep some of them.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub async fn expired_points(&self, cutoff: UnixNanos, count_max: u64) -> Result<PointSample, Error> {
        let mut expired = PointSample::default();
        let mut earlier = PointSample::default();
        let mut points = self.scan_points().await?;
        let mut newest = None;
        while expired.count < count_max
            && let Some(point) = points.try_next().await?
        {
            if point.time > cutoff {
                continue;
            }
            if replaces(&point, newest.as_ref()) {
                expired = earlier.clone();
                newest = Some(point.clone());
            }
            earlier.add(point);
        }
        Ok(expired)
    }

    /// Deletes old points, and everything that no remaining point needs. It may run during a backup, and may be
    /// cancelled at any moment. `progress` receives the size of each deleted object.
    ///
    /// # Errors
    /// As for [`Repository::open_point`] on a point that must remain, in which case nothing was deleted. Otherwise
    /// [`Error::Store`].
    pub fn prune<'a>(
        &'a self,
        options: PruneOptions,
        positions: &'a dyn ReadPositions,
        progress: Progress,
    ) -> BoxFuture<'a, Result<Pruned, Error>> {
        Box::pin(async move {
            let replaced = self.replaced_before(options.cutoff(), options, positions).await?;
            // Look for leases only now, because reading back can take long, and a reader may have begun in the
            // meantime.
            let cutoff = match self.oldest_leased(options).await? {
                Some(leased) if !planted!(LeasedPointPruned) => leased.min(replaced),
                _ => replaced,
            };

            // List the bases first: a base that is started and finished while the points are read must not look
            // abandoned.
            let mut bases = self.store.list_dirs(names::BASES).await?;
            bases.retain(|id| names::time_of(id).is_some());
            let retained = self.retained_bases(cutoff).await?;
            let oldest_kept = retained.kept.values().min_by_key(|point| &point.id).cloned();
            let pruned = Pruned {
                oldest_kept,
                ..Pruned::default()
            };

            let mut pruner = Pruner {
                repository: self,
                options,
                progress,
                pruned,
            };
            pruner.delete_points(cutoff).await?;
            pruner.delete_bases(&retained, &bases).await?;
            match self.log_starts(&retained).await {
                Ok(starts) => pruner.delete_log(starts).await?,
                Err(error @ Error::Store(_)) => return Err(error),
                Err(error) => pruner.pruned.log_kept_because = Some(error.to_string()),
            }
            Ok(pruner.pruned)
        })
    }

    /// Returns the time before which the points have a replacement that was read back. It is not after `cutoff`.
    async fn replaced_before(
        &self,
        cutoff: UnixNanos,
        options: PruneOptions,
        positions: &dyn ReadPositions,
    ) -> Result<UnixNanos, Error> {
        let Bounds {
            oldest,
            at_cutoff,
            newest,
        } = self.bounds(cutoff, options.now).await?;
        let Some(newest) = newest else {
            return Ok(UnixNanos::MIN);
        };
        self.check_stored_point(&newest).await?;
        let Some(at_cutoff) = at_cutoff.filter(|point| Some(point) != oldest.as_ref()) else {
            return Ok(UnixNanos::MIN);
        };
        let Some(fault) = self.fault_of(&at_cutoff, options.limits, positions).await? else {
            return Ok(at_cutoff.time);
        };
        if at_cutoff == newest {
            return Err(fault);
        }
        if let Some(fault) = self.fault_of(&newest, options.limits, positions).await? {
            return Err(fault);
        }
        // The point at the cutoff is damaged, so look for the last restorable point before it. The point interval of 0
        // only affects the list of interruptions, which is not used here.
        for base in self.inventory(at_cutoff.time, 0).await?.bases.into_values().rev() {
            let restorable = self
                .read_back(&base.samples, options.limits, positions)
                .await?
                .restorable;
            if let Some(time) = restorable.last().and_then(|id| names::time_of(id)) {
                return Ok(time);
            }
        }
        Ok(at_cutoff.time)
    }

    async fn bounds(&self, cutoff: UnixNanos, now: UnixNanos) -> Result<Bounds, Error> {
        let mut bounds = Bounds::default();
        let mut points = self.points();
        while let Some(point) = points.try_next().await? {
            if point.time > now {
                continue;
            }
            bounds.oldest.get_or_insert_with(|| point.clone());
            if replaces(&point, bounds.newest.as_ref()) {
                if point.time <= cutoff {
                    bounds.at_cutoff = Some(point.clone());
                }
                bounds.newest = Some(point);
            }
        }
        Ok(bounds)
    }

    /// Reads a point back, and returns why it cannot be restored.
    async fn fault_of(
        &self,
        point: &PointRef,
        limits: ReadLimits,
        positions: &dyn ReadPositions,
    ) -> Result<Option<Error>, Error> {
        let mut verified = self.read_back(std::slice::from_ref(point), limits, positions).await?;
        let is_restorable = verified.restorable.contains(&point.id) || planted!(PrunedWithoutReadBack);
        let unknown = || Error::Missing(format!("a part of point {}", point.id));
        Ok((!is_restorable).then(|| verified.faults.pop().unwrap_or_else(unknown)))
    }

    async fn retained_bases(&self, cutoff: UnixNanos) -> Result<RetainedBases, Error> {
        let mut retained = RetainedBases::default();
        let mut points = self.points();
        while let Some(point) = points.try_next().await? {
            retained.finished.insert(point.base_id.clone());
            if point.time >= cutoff {
                retained.kept.entry(point.base_id.clone()).or_insert(point);
            }
        }
        Ok(retained)
    }

    /// Returns, for each group, the index after which the kept points need its log. The groups whose whole log
    /// they need are left out.
    async fn log_starts(&self, retained: &RetainedBases) -> Result<BTreeMap<u64, u64>, Error> {
        let mut starts: Option<BTreeMap<u64, u64>> = None;
        for point in retained.kept.values() {
            if point.is_inconsistent {
                continue;
            }
            // Other points of the base may use other manifests, which may start earlier.
            let mut objects = self.objects(&names::base_dir(&point.base_id), None);
            let mut manifests = vec![self.read_manifest(&self.read_point(point).await?).await?];
            while let Some(object) = objects.try_next().await? {
                if object.key.ends_with(names::MANIFEST_SUFFIX) {
                    manifests.push(self.get_message(&object.key).await?);
                }
            }
            for base in manifests {
                let own = base
                    .groups
                    .iter()
                    .filter_map(|group| group.start)
                    .map(|at| (group_of(&at), at.index));
                let mut own: BTreeMap<u64, u64> = own.collect();
                if let Some(others) = &starts {
                    own = own
                        .into_iter()
                        .filter_map(|(id, index)| Some((id, index.min(*others.get(&id)?))))
                        .collect();
                }
                starts = Some(own);
            }
        }
        Ok(starts.unwrap_or_default())
    }
}

impl Pruner<'_> {
    async fn delete_points(&mut self, cutoff: UnixNanos) -> Result<(), Error> {
        let mut points = PointSample::default();
        let expired = (self.repository.objects(names::POINTS, None))
            .try_filter_map(|object| ready(Ok(PointRef::parse(&object.key).map(|point| (point, object)))))
            .try_filter(move |(point, _)| ready(point.time < cutoff))
            .map_ok(|(point, object)| {
                points.add(point);
                object
            });
        self.delete(expired.boxed()).await?;
        self.pruned.points = points;
        Ok(())
    }

    async fn delete_bases(&mut self, retained: &RetainedBases, bases: &[String]) -> Result<(), Error> {
        // A recovered base says nothing about whether the cluster is still working on an earlier base, so it does not
        // count as the newest.
        let is_recovered = |id: &String| retained.kept.get(id).is_some_and(|point| point.is_inconsistent);
        let newest = bases.iter().rfind(|id| !is_recovered(id));
        for id in bases {
            let is_finished = retained.finished.contains(id);
            let is_needed = retained.kept.contains_key(id) && !planted!(NeededBasePruned);
            if is_needed || (!is_finished && Some(id) == newest) {
                continue;
            }
            if !is_finished && self.is_recent(id).await? {
                self.pruned.unfinished_bases_kept += 1;
                continue;
            }

            let objects = self.repository.objects(&names::base_dir(id), None);
            let own = objects.try_filter(|object| ready(names::is_in_base(&object.key)));
            let deleted = self.delete(own.boxed()).await?;
            self.pruned.bases += u64::from(deleted > 0);
        }
        Ok(())
    }

    async fn is_recent(&self, base_id: &str) -> Result<bool, Error> {
        let since = self.options.now.saturating_sub(ABANDONED_AFTER);
        self.repository
            .objects(&names::base_dir(base_id), None)
            .try_any(|object| ready(object.modified > since))
            .await
    }

    async fn delete_log(&mut self, starts: BTreeMap<u64, u64>) -> Result<(), Error> {
        for (group, start) in starts {
            let dir = names::log_dir(group);
            let needed = names::segments_from(&dir, start.saturating_add(1));
            let unneeded = (self.repository.objects(&dir, None))
                .try_take_while(move |object| ready(Ok(object.key < needed)))
                .try_filter(move |object| {
                    ready(SegmentRef::parse(object).is_some_and(|segment| segment.last <= start))
                });
            self.delete(unneeded.boxed()).await?;
        }
        Ok(())
    }

    /// Deletes `objects`, and returns their number.
    async fn delete(&mut self, objects: BoxStream<'_, Result<Object, Error>>) -> Result<u64, Error> {
        let store = (!self.options.dry_run).then(|| self.repository.store.clone());
        let deletes = objects.map_ok(move |object| {
            let store = store.clone();
            async move {
                if let Some(store) = store {
                    store.delete(&object.key).await?;
                }
                Ok::<_, Error>(object.bytes)
            }
        });
        let mut deleted = deletes.try_buffered(CONCURRENT_DELETES).boxed();
        let before = self.pruned.objects;
        while let Some(bytes) = deleted.try_next().await? {
            self.pruned.objects += 1;
            self.pruned.bytes += bytes;
            (self.progress)(bytes);
        }
        Ok(self.pruned.objects - before)
    }
}

/// Returns whether `point` can replace an earlier one. A point that was recovered from surviving disks never replaces a
/// regular point.
fn replaces(point: &PointRef, earlier: Option<&PointRef>) -> bool {
    !point.is_inconsistent || earlier.is_none_or(|earlier| earlier.is_inconsistent)
}
