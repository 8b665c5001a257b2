//! Lists a cluster's restore points, and finds one by its time or id. The name of a point's object contains both, so
//! listing the store is normally enough.

use std::future::ready;

use bristlecone_proto::backup::Point;
use bristlecone_runtime::UnixNanos;
use futures::future::try_join;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

use super::names::{self, POINTS};
use super::{Error, PointRef, Repository, format_time};

/// How far the clock of a backup's writer may be ahead, in nanoseconds.
const CLOCK_DIFFERENCE_MAX: i64 = 600 * 1_000_000_000;

/// Maximum number of points to hold in memory: nearly four months of continuous backup.
const POINTS_MAX: usize = 2_000_000;

/// Chooses a restore point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PointSelector {
    /// The point with the latest time. See also [`Repository::newest_point`].
    Latest,
    /// The newest point that is not later than this time.
    Time(UnixNanos),
    /// The point with this id.
    Id(String),
}

/// Returns the latest time that a point can plausibly have at the time `now`. A reader that waits for new points must
/// ignore later points: they were dated by a wrong clock, and would look newer than the points that are really new.
pub fn point_time_max(now: UnixNanos) -> UnixNanos {
    now.saturating_add(CLOCK_DIFFERENCE_MAX)
}

impl Repository {
    /// Lists all points, oldest first. By default, continuous backup takes about 17,000 a day.
    pub fn points(&self) -> BoxStream<'static, Result<PointRef, Error>> {
        self.points_in(POINTS)
    }

    /// Lists the points that are not older than `first`, oldest first.
    pub fn points_from(&self, first: &PointRef) -> BoxStream<'static, Result<PointRef, Error>> {
        let after = format!("{}/{}", names::hour_dir(first.time), first.id);
        self.objects(POINTS, Some(after))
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

    /// Finds a point. This lists the points of one or two hours, however many there are in all.
    ///
    /// # Errors
    /// [`Error::NoMatch`] or [`Error::Store`].
    pub async fn find_point(&self, selector: &PointSelector) -> Result<PointRef, Error> {
        let found = match selector {
            PointSelector::Latest => self.last_point_until(UnixNanos::MAX).await?,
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
            (PointSelector::Latest, _) | (_, None) => "because no backup has finished".to_owned(),
        };
        Err(Error::NoMatch(format!(
            "cluster {} has no restore point {missing}",
            self.cluster_id()
        )))
    }

    /// Finds the point with the most recent writes. That is the point with the latest time, unless a wrong clock has
    /// dated an older point after `now`.
    ///
    /// # Errors
    /// As for [`Repository::find_point`].
    pub async fn newest_point(&self, now: UnixNanos) -> Result<PointRef, Error> {
        let latest = self.find_point(&PointSelector::Latest).await?;
        if latest.time > now
            && !latest.is_inconsistent
            && let Some(present) = self.last_point_until(now).await?
            && let Ok((future, past)) = try_join(self.read_point(&latest), self.read_point(&present)).await
        {
            let entries = |point: &Point| point.groups.iter().map(|group| u128::from(group.index)).sum::<u128>();
            return Ok(if entries(&past) > entries(&future) {
                present
            } else {
                latest
            });
        }
        Ok(latest)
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
        Ok(self.point_with_id(&point.id).await?.is_some())
    }

    fn points_in(&self, dir: &str) -> BoxStream<'static, Result<PointRef, Error>> {
        self.objects(dir, None)
            .try_filter_map(|object| ready(Ok(PointRef::parse(&object.key))))
            .boxed()
    }

    async fn point_with_id(&self, id: &str) -> Result<Option<PointRef>, Error> {
        let Some(time) = names::time_of(id) else {
            return Ok(None);
        };
        self.last_point_in(&names::hour_dir(time), |point| point.id == id).await
    }

    async fn last_point_until(&self, time: UnixNanos) -> Result<Option<PointRef>, Error> {
        let last_hour = names::hour_dir(time);
        for day in self.dirs_until(POINTS, &last_hour).await? {
            for hour in self.dirs_until(&day, &last_hour).await? {
                if let Some(point) = self.last_point_in(&hour, |point| point.time <= time).await? {
                    return Ok(Some(point));
                }
            }
        }
        Ok(None)
    }

    /// Returns the paths of the directories in `dir` that do not sort after `last`, newest first.
    async fn dirs_until(&self, dir: &str, last: &str) -> Result<Vec<String>, Error> {
        let names = self.store.list_dirs(dir).await?;
        Ok(names
            .iter()
            .rev()
            .map(|name| format!("{dir}/{name}"))
            .filter(|path| path.as_str() <= last)
            .collect())
    }

    async fn last_point_in(&self, dir: &str, wanted: impl Fn(&PointRef) -> bool) -> Result<Option<PointRef>, Error> {
        let mut points = self.points_in(dir);
        let mut last = None;
        while let Some(point) = points.try_next().await? {
            if wanted(&point) {
                last = Some(point);
            }
        }
        Ok(last)
    }
}
