//! Lists a cluster's restore points, and finds one by its time or id. The name of a point's object contains both, so
//! listing the store is enough.
//!
//! # Contract
//! "Older" and "newer" refer to the order in which the points were taken ([`crate::Sequence`]). Their times follow that
//! order only if no clock was ever set back, so a search by time must look at all points.

use std::future::ready;

use bristlecone_runtime::UnixNanos;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use super::names::{self, POINTS};
use super::{Error, PointRef, Repository, format_time};

/// How many directories of points a search lists at a time.
const CONCURRENT_LISTINGS: usize = 16;
/// Maximum number of points to hold in memory: nearly four months of continuous backup.
const POINTS_MAX: usize = 2_000_000;

/// Chooses a restore point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PointSelector {
    /// The point that was taken last, whatever its time.
    Latest,
    /// Like `Latest`, but never a point that was recovered from surviving disks, which may have uncommitted entries.
    LatestConsistent,
    /// The point with the latest time that is not after this one.
    Time(UnixNanos),
    /// The point with this id.
    Id(String),
}

impl Repository {
    /// Lists all points, oldest first. By default, continuous backup takes about 17,000 a day.
    pub fn points(&self) -> BoxStream<'static, Result<PointRef, Error>> {
        self.points_in(POINTS)
    }

    /// Lists the points that are not older than `first`, oldest first.
    pub fn points_from(&self, first: &PointRef) -> BoxStream<'static, Result<PointRef, Error>> {
        self.objects(POINTS, Some(first.sequence.prefix()))
            .try_filter_map(|object| ready(Ok(PointRef::parse(&object.key))))
            .boxed()
    }

    /// Collects [`Repository::points`].
    ///
    /// # Errors
    /// [`Error::Store`], or [`Error::Invalid`] if there are more than two million.
    pub async fn all_points(&self) -> Result<Vec<PointRef>, Error> {
        let points: Vec<PointRef> = self.points().take(POINTS_MAX + 1).try_collect().await?;
        if points.len() > POINTS_MAX {
            let remedy = "delete old points with `bristlecone backup prune`";
            return Err(Error::Invalid(format!(
                "there are more than {POINTS_MAX} restore points; {remedy}"
            )));
        }
        Ok(points)
    }

    /// Finds a point. The newest takes two requests, however many points there are.
    ///
    /// # Errors
    /// [`Error::NoMatch`] or [`Error::Store`].
    pub async fn find_point(&self, selector: &PointSelector) -> Result<PointRef, Error> {
        let found = match selector {
            PointSelector::Latest => self.newest_where(|_| true).await?,
            PointSelector::LatestConsistent => self.newest_where(|point| !point.is_inconsistent).await?,
            PointSelector::Time(time) => self.last_point_until(*time).await?,
            PointSelector::Id(id) => self.point_with_id(id).await?,
        };
        if let Some(point) = found {
            return Ok(point);
        }

        let missing = match (selector, self.points().try_next().await?) {
            (PointSelector::Id(id), Some(_)) => format!("with the id {id:?}; `bristlecone backup list` shows the ids"),
            (PointSelector::Time(time), Some(oldest)) => {
                format!(
                    "at or before {}; the oldest is from {}",
                    format_time(*time),
                    format_time(oldest.time)
                )
            }
            (PointSelector::Latest | PointSelector::LatestConsistent, _) | (_, None) => {
                "because no backup has finished".to_owned()
            }
        };
        Err(Error::NoMatch(format!(
            "cluster {} has no restore point {missing}",
            self.cluster_id()
        )))
    }

    /// Returns whether the next point shows that nothing was written between `point` and it.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub async fn was_idle_after(&self, point: &PointRef) -> Result<bool, Error> {
        let mut later = self.objects(POINTS, Some(point.key()));
        while let Some(object) = later.try_next().await? {
            if let Some(next) = PointRef::parse(&object.key) {
                return Ok(next.state == point.state);
            }
        }
        Ok(false)
    }

    /// Returns whether `point` is still in the store.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub async fn has_point(&self, point: &PointRef) -> Result<bool, Error> {
        self.points_in(&point.sequence.dir())
            .try_any(|stored| ready(stored.id == point.id))
            .await
    }

    /// Like [`Repository::points`], but faster for a caller that needs all of them.
    pub(super) async fn scan_points(&self) -> Result<BoxStream<'static, Result<PointRef, Error>>, Error> {
        Ok(self.points_in_each(self.point_dirs().await?))
    }

    fn points_in(&self, dir: &str) -> BoxStream<'static, Result<PointRef, Error>> {
        self.objects(dir, None)
            .try_filter_map(|object| ready(Ok(PointRef::parse(&object.key))))
            .boxed()
    }

    /// Lists the directories concurrently, and returns their points in the order of `dirs`.
    fn points_in_each(&self, dirs: Vec<String>) -> BoxStream<'static, Result<PointRef, Error>> {
        let repository = self.clone();
        stream::iter(dirs)
            .map(move |dir: String| repository.points_in(&dir).try_collect::<Vec<PointRef>>())
            .buffered(CONCURRENT_LISTINGS)
            .map_ok(|points| stream::iter(points).map(Ok::<PointRef, Error>))
            .try_flatten()
            .boxed()
    }

    /// Returns the paths of the directories of points, oldest first.
    async fn point_dirs(&self) -> Result<Vec<String>, Error> {
        let names = self.store.list_dirs(POINTS).await?;
        Ok(names.iter().map(|name| format!("{POINTS}/{name}")).collect())
    }

    async fn newest_where(&self, is_wanted: fn(&PointRef) -> bool) -> Result<Option<PointRef>, Error> {
        let mut dirs = self.point_dirs().await?;
        while let Some(dir) = dirs.pop() {
            let points: Vec<PointRef> = self.points_in(&dir).try_collect().await?;
            if let Some(point) = points.into_iter().rfind(is_wanted) {
                return Ok(Some(point));
            }
        }
        Ok(None)
    }

    async fn point_with_id(&self, id: &str) -> Result<Option<PointRef>, Error> {
        if names::time_of(id).is_none() {
            return Ok(None);
        }

        // Most ids that are asked for are recent.
        let mut dirs = self.point_dirs().await?;
        dirs.reverse();
        let mut points = self.points_in_each(dirs);
        while let Some(point) = points.try_next().await? {
            if point.id == id {
                return Ok(Some(point));
            }
        }
        Ok(None)
    }

    async fn last_point_until(&self, time: UnixNanos) -> Result<Option<PointRef>, Error> {
        let mut points = self.scan_points().await?;
        let mut last: Option<PointRef> = None;
        while let Some(point) = points.try_next().await? {
            if point.time <= time && last.as_ref().is_none_or(|last| last.time <= point.time) {
                last = Some(point);
            }
        }
        Ok(last)
    }
}
