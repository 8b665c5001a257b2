//! Deletes the backups that are older than the retention.
//!
//! # Contract
//! - The newest point is kept. So is the one that the cluster continues from, which differs if the newest was
//!   recovered from disks or is dated in the future. Nothing is deleted unless these are complete, because an older
//!   backup would then be the only usable one.
//! - Points are deleted before the objects that they need, so an interruption leaves no point without its data. The
//!   next run deletes the rest.
//! - A base without points may be in progress. It is kept while it is the newest, or has been written to recently. It
//!   starts after the bases that have points, so the log that is kept for those includes its own.
//! - Objects with names that a backup never has are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::time::Duration;

use bristlecone_storage::runtime::UnixNanos;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

use super::chunk::group_of;
use super::names::{self, SegmentRef};
use super::{Error, PointRef, Progress, Repository};
use crate::blob::Object;

/// How long a base without points must have been idle to count as abandoned, once a later one has started.
const ABANDONED_AFTER: UnixNanos = 3_600 * 1_000_000_000;
const CONCURRENT_DELETES: usize = 16;

/// The options of a prune.
#[derive(Debug, Clone, Copy)]
pub struct PruneOptions {
    /// The current time.
    pub now: UnixNanos,
    /// Points that are older than this are deleted.
    pub keep: Duration,
    /// Only count what would be deleted.
    pub dry_run: bool,
}

/// The objects that were deleted, or would be in a dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    /// The number of points.
    pub points: u64,
    /// The number of bases, including abandoned ones.
    pub bases: u64,
    /// The number of objects of all kinds.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
    /// The oldest point that remains.
    pub oldest_kept: Option<PointRef>,
    /// Why no log segments were deleted: the manifest of a kept point is unreadable.
    pub log_kept_because: Option<String>,
}

/// The points, divided into those that stay and those that go.
#[derive(Default)]
struct Survey {
    /// The points that are kept at any age, oldest first.
    protected: Vec<PointRef>,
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

impl Repository {
    /// Deletes old points, and everything that no remaining point needs. It may run during a backup, and may be
    /// cancelled at any moment. `progress` receives the size of each deleted object.
    ///
    /// # Errors
    /// As for [`Repository::open_point`] on the newest point, in which case nothing was deleted, or [`Error::Store`].
    pub async fn prune(&self, options: PruneOptions, progress: Progress) -> Result<Pruned, Error> {
        let keep = UnixNanos::try_from(options.keep.as_nanos()).unwrap_or(UnixNanos::MAX);
        let cutoff = options.now.saturating_sub(keep);
        // List the bases first: one that is started and finished during the survey must not look abandoned.
        let mut bases = self.store.list_dirs(names::BASES).await?;
        bases.retain(|id| names::time_of(id).is_some());
        let survey = self.survey(cutoff, options.now).await?;
        for point in &survey.protected {
            self.open_point(point).await?;
        }
        let oldest_kept = survey.kept.values().min_by_key(|point| &point.id).cloned();
        let pruned = Pruned { oldest_kept, ..Pruned::default() };
        let mut pruner = Pruner { repository: self, options, progress, pruned };
        pruner.delete_points(&survey, cutoff).await?;
        pruner.delete_bases(&survey, &bases).await?;
        match self.log_starts(&survey).await {
            Ok(starts) => pruner.delete_log(starts).await?,
            Err(error @ Error::Store(_)) => return Err(error),
            Err(error) => pruner.pruned.log_kept_because = Some(error.to_string()),
        }
        Ok(pruner.pruned)
    }

    async fn survey(&self, cutoff: UnixNanos, now: UnixNanos) -> Result<Survey, Error> {
        let (mut survey, mut newest, mut consistent) = (Survey::default(), None, None);
        let mut points = self.points();
        while let Some(point) = points.try_next().await? {
            survey.finished.insert(point.base_id.clone());
            if point.time >= cutoff {
                survey.keep(&point);
            }
            if !point.is_inconsistent && point.time <= now {
                consistent = Some(point.clone());
            }
            newest = Some(point);
        }
        for point in consistent.into_iter().chain(newest) {
            survey.keep(&point);
            survey.protected.push(point);
        }
        survey.protected.dedup();
        Ok(survey)
    }

    /// Returns, for each group, the index after which the kept points need its log.
    async fn log_starts(&self, survey: &Survey) -> Result<BTreeMap<u64, u64>, Error> {
        let mut starts = BTreeMap::new();
        for point in survey.kept.values() {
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
            for start in manifests.iter().flat_map(|base| &base.groups).filter_map(|group| group.start) {
                let index = starts.entry(group_of(&start)).or_insert(start.index);
                *index = start.index.min(*index);
            }
        }
        Ok(starts)
    }
}

impl Survey {
    fn keep(&mut self, point: &PointRef) {
        self.kept.entry(point.base_id.clone()).or_insert_with(|| point.clone());
    }
}

impl Pruner<'_> {
    async fn delete_points(&mut self, survey: &Survey, cutoff: UnixNanos) -> Result<(), Error> {
        // A point that was written since the survey may be older than the cutoff, but it is the newest.
        let Some(newest) = survey.protected.last().map(PointRef::key) else {
            return Ok(());
        };
        let protected = survey.protected.clone();
        let is_expired = move |point: PointRef| point.time < cutoff && !protected.contains(&point);
        let expired = (self.repository.objects(names::POINTS, None))
            .try_take_while(move |object| ready(Ok(object.key < newest)))
            .try_filter(move |object| ready(PointRef::parse(&object.key).is_some_and(&is_expired)));
        self.pruned.points = self.delete(expired.boxed()).await?;
        Ok(())
    }

    async fn delete_bases(&mut self, survey: &Survey, bases: &[String]) -> Result<(), Error> {
        // A recovered base says nothing about whether the cluster is still working on an earlier one.
        let is_recovered = |id: &String| survey.kept.get(id).is_some_and(|point| point.is_inconsistent);
        let newest = bases.iter().rfind(|id| !is_recovered(id));
        for id in bases {
            let is_finished = survey.finished.contains(id);
            if survey.kept.contains_key(id) || (!is_finished && (Some(id) == newest || self.is_recent(id).await?)) {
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
        self.repository.objects(&names::base_dir(base_id), None).try_any(|object| ready(object.modified > since)).await
    }

    async fn delete_log(&mut self, starts: BTreeMap<u64, u64>) -> Result<(), Error> {
        for (group, start) in starts {
            let dir = names::log_dir(group);
            let needed = names::segments_from(&dir, start.saturating_add(1));
            let unneeded = (self.repository.objects(&dir, None))
                .try_take_while(move |object| ready(Ok(object.key < needed)))
                .try_filter(move |object| ready(SegmentRef::parse(object).is_some_and(|it| it.last <= start)));
            self.delete(unneeded.boxed()).await?;
        }
        Ok(())
    }

    /// Deletes `objects`, and returns their number.
    async fn delete(&mut self, objects: BoxStream<'static, Result<Object, Error>>) -> Result<u64, Error> {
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
