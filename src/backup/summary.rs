//! Summarizes a cluster's backups for `bristlecone backup list`. It uses listings, a few restore points, and the
//! manifest of each base. It reads no rows.

use std::collections::BTreeMap;
use std::future::ready;

use bristlecone_objects::KeyId;
use bristlecone_objects::frame::{HEADER_BYTES, Header};
use bristlecone_runtime::UnixNanos;
use futures::TryStreamExt;

use super::{Error, PointRef, Repository, names};

/// Points that are further apart than this belong to different ranges, unless the cluster was idle between them.
pub(super) const RANGE_GAP_MAX: UnixNanos = 30 * 1_000_000_000;

/// The backups of one cluster.
#[derive(Debug, Default)]
pub struct Summary {
    /// The bases, oldest first.
    pub bases: Vec<BaseSummary>,
    /// The points, oldest first, without those that are known to be incomplete.
    pub points: Vec<PointRef>,
    /// The total size of the log segments that the bases share.
    pub log_bytes: u64,
}

/// A base, and the state of its points.
#[derive(Debug)]
pub struct BaseSummary {
    /// The base's id, which starts with the time at which it was started.
    pub id: String,
    /// The total size of its objects.
    pub bytes: u64,
    /// The key that one of its objects is encrypted with.
    pub key: Option<KeyId>,
    /// The number of its points. A base without any is in progress or abandoned.
    pub points: usize,
    /// How many of its points need an object that is missing.
    pub incomplete_points: usize,
    /// Why its newest point cannot be opened. If the cause is not damage to the backup, its points were not checked.
    pub problem: Option<Error>,
}

/// A period in which continuous backup took points without interruption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeRange {
    /// The time of the first point.
    pub from: UnixNanos,
    /// The time of the last point.
    pub until: UnixNanos,
    /// The number of points.
    pub points: usize,
}

impl Repository {
    /// Lists the bases and points, and checks that the objects that they need exist. Without the key, it only lists.
    ///
    /// # Errors
    /// [`Error::Store`], or [`Error::Invalid`] if there are too many points.
    pub async fn summary(&self) -> Result<Summary, Error> {
        let ids = self
            .store
            .list_dirs(names::BASES)
            .await?
            .into_iter()
            .filter(|id| names::time_of(id).is_some());
        let mut bases: BTreeMap<String, Vec<PointRef>> = ids.map(|id| (id, Vec::new())).collect();
        for point in self.all_points().await? {
            bases.entry(point.base_id.clone()).or_default().push(point);
        }
        let mut summary = Summary {
            log_bytes: self.bytes_in(names::LOG).await?,
            ..Summary::default()
        };
        for (id, points) in bases {
            let bytes = self.bytes_in(&names::base_dir(&id)).await?;
            // Some stores keep listing the directory of a pruned base, so skip an empty one.
            if bytes == 0 && points.is_empty() {
                continue;
            }
            let (complete, problem) = self.count_complete(&points).await?;
            summary.bases.push(BaseSummary {
                bytes,
                key: self.key_of_base(&id).await?,
                id,
                points: points.len(),
                incomplete_points: points.len() - complete,
                problem,
            });
            summary.points.extend(points.into_iter().take(complete));
        }
        summary.points.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(summary)
    }

    /// Returns how many of the first points of a base are complete, and what is wrong with the last one. A point needs
    /// everything that the earlier ones need, so this is a binary search.
    async fn count_complete(&self, points: &[PointRef]) -> Result<(usize, Option<Error>), Error> {
        let problem = self.problem_of(points.last()).await?;
        if !problem.as_ref().is_some_and(Error::is_fault_in_backup) {
            return Ok((points.len(), problem));
        }
        let mut complete = 0;
        let mut first_faulty = points.len().saturating_sub(1);
        while complete < first_faulty {
            let middle = complete.midpoint(first_faulty);
            match self.problem_of(points.get(middle)).await? {
                None => complete = middle + 1,
                Some(_) => first_faulty = middle,
            }
        }
        Ok((complete, problem))
    }

    async fn problem_of(&self, point: Option<&PointRef>) -> Result<Option<Error>, Error> {
        let Some(point) = point else {
            return Ok(None);
        };
        match self.check_stored_point(point).await {
            Err(error @ Error::Store(_)) => Err(error),
            opened => Ok(opened.err()),
        }
    }

    async fn bytes_in(&self, dir: &str) -> Result<u64, Error> {
        self.objects(dir, None)
            .try_fold(0, |bytes, object| ready(Ok(bytes + object.bytes)))
            .await
    }

    async fn key_of_base(&self, id: &str) -> Result<Option<KeyId>, Error> {
        let mut objects = self.objects(&names::base_dir(id), None);
        while let Some(object) = objects.try_next().await? {
            match self
                .get_prefix(&object.key, HEADER_BYTES)
                .await
                .and_then(|prefix| Ok(Header::decode(&object.key, &prefix)?))
            {
                Ok(header) => return Ok(header.key),
                Err(error @ Error::Store(_)) => return Err(error),
                Err(Error::Refused(_)) => break,
                Err(_) => {}
            }
        }
        Ok(None)
    }
}

impl Summary {
    /// Returns the periods of continuous backup, oldest first.
    pub fn ranges(&self) -> Vec<TimeRange> {
        let consistent: Vec<&PointRef> = self.points.iter().filter(|point| !point.is_inconsistent).collect();
        (consistent.chunk_by(|earlier, later| !later.is_interrupted_since(earlier, RANGE_GAP_MAX)))
            .filter(|points| points.iter().any(|point| !point.ends_run))
            .filter_map(|points| {
                Some(TimeRange {
                    from: points.first()?.time,
                    until: points.last()?.time,
                    points: points.len(),
                })
            })
            .collect()
    }
}
