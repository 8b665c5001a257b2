//! Works out which objects a restore point needs, and checks that they exist, before any row is read. A restore or a
//! standby passes the resulting [`RestorePlan`] to `reader.rs`. The backup coordinator uses only the checks.
//!
//! A base is stored as *chunks*. A log *segment* is a range of one group's Raft entries.
//!
//! # Contract
//! A group that is in the point but not in its base was created by a later split. The groups that it was split from are
//! its *ancestors*. Its rows come from the chunks of the ancestor that is in the base, the log of each ancestor up to
//! its split, and then its own log. Groups are never deleted, so the ancestors are in the point too, and a point is
//! complete if each group's own log reaches the point.
//!
//! Each coordinator has a random *writer* id, which is part of the names of its log segments. A point lists the writers
//! whose segments it may use. This keeps the logs apart if two copies of a cluster write to the same backups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bristlecone_proto::backup::{Base, Chunk, GroupBase, GroupPosition, Point};
use bristlecone_proto::{FeatureLevels, Required};
use bristlecone_raft::FIRST_INDEX;
use bristlecone_runtime::planted;
use bristlecone_storage::state::KeyRange;
use bristlecone_storage::state::keys::{META_SLOT, SLOTS};
use futures::{StreamExt, TryStreamExt, stream};

use super::chunk::{group_of, keys_of, range_of};
use super::names::{self, SegmentRef};
use super::{Error, PointRef, Repository};

/// Maximum number of log segments of one group in a plan: two months of continuous backup without a new base.
const SEGMENTS_MAX: usize = 1 << 20;
/// The number of groups whose logs are listed at a time.
const CONCURRENT_LISTINGS: usize = 8;

/// A point, and the objects that it needs.
#[derive(Debug, Clone)]
pub struct RestorePlan {
    /// The point's name.
    pub name: PointRef,
    /// The point's content.
    pub point: Point,
    /// The meta group and all shards, in the order of `point.groups`.
    pub groups: Vec<GroupPlan>,
}

/// One group's part of a [`RestorePlan`].
#[derive(Debug, Clone)]
pub struct GroupPlan {
    /// The group's extent, index and cursor at the point.
    pub target: GroupPosition,
    /// The position of the group, or of its ancestor, when the base was started. The replay of the log begins here.
    pub(super) start: GroupPosition,
    /// The chunks that have keys of the group.
    pub(super) chunks: Vec<Chunk>,
    /// The logs of the ancestors, oldest first, and then the group's own.
    pub(super) logs: Vec<Arc<LogPlan>>,
}

/// The entries `after + 1..=until` of one group's log.
#[derive(Debug, Clone)]
pub(super) struct LogPlan {
    pub group_id: u64,
    pub after: u64,
    pub until: u64,
    /// The segments that overlap the entries to replay, including duplicates, sorted by their last index.
    pub segments: Vec<SegmentRef>,
    /// The name of the segments' directory, for errors.
    pub name: String,
}

impl Repository {
    /// Reads a point and its manifest, and checks by listing that its chunks and log segments exist, with
    /// the right sizes.
    ///
    /// # Errors
    /// [`Error::Missing`], [`Error::Corrupt`], [`Error::Refused`], [`Error::Key`], [`Error::Unsupported`],
    /// [`Error::FeatureLevel`] or [`Error::Store`].
    pub async fn open_point(&self, name: &PointRef) -> Result<RestorePlan, Error> {
        let point = self.read_point(name).await?;
        let base = self.read_complete_base(&point).await?;
        self.plan(name, point, &base).await
    }

    /// Plans how a standby that has the rows of an `earlier` point advances to the point `name`. The plan has no
    /// chunks, whatever the point's base, and only the log between the two points is listed.
    ///
    /// # Errors
    /// As for [`Repository::open_point`].
    pub async fn open_point_after(&self, earlier: &Point, name: &PointRef) -> Result<RestorePlan, Error> {
        let point = self.read_point(name).await?;
        let groups = earlier
            .groups
            .iter()
            .map(|at| GroupBase {
                start: Some(*at),
                chunks: Vec::new(),
            })
            .collect();

        // A point on a new base does not list the writers from before that base, but their segments are needed here.
        let forgotten = earlier
            .writers
            .iter()
            .take_while(|writer| !point.writers.contains(writer));
        let writers = forgotten.chain(&point.writers).copied().collect();

        let base = Base {
            id: earlier.base_id.clone(),
            groups,
            ..Base::default()
        };
        let mut plan = self
            .plan(
                name,
                Point {
                    writers,
                    ..point.clone()
                },
                &base,
            )
            .await?;
        if planted!(StandbySkipsEntries) {
            for (group, of_base) in plan.groups.iter_mut().zip(self.open_point(name).await?.groups) {
                group.chunks = if group.start.extent == of_base.start.extent {
                    of_base.chunks
                } else {
                    Vec::new()
                };
            }
        }
        Ok(RestorePlan { point, ..plan })
    }

    async fn plan(&self, name: &PointRef, point: Point, base: &Base) -> Result<RestorePlan, Error> {
        let mut logs = BTreeMap::new();
        let mut origins = Vec::new();
        let mut groups = Vec::new();
        let checks = Vec::from_iter(point.groups.iter().map(|target| self.check_group(base, &point, target)));
        let checked: Vec<_> = stream::iter(checks).buffered(CONCURRENT_LISTINGS).try_collect().await?;
        for (target, (origin, lineage, log)) in point.groups.iter().zip(checked) {
            logs.insert(log.group_id, Arc::new(log));
            origins.push((target, origin, lineage));
        }

        for (target, origin, lineage) in origins {
            let keys = keys_of(target);
            let chunks = origin
                .chunks
                .iter()
                .filter(|chunk| !range_of(chunk).within(&keys).is_empty());
            groups.push(GroupPlan {
                target: *target,
                start: origin.start.unwrap_or_default(),
                chunks: chunks.cloned().collect(),
                logs: lineage.iter().filter_map(|id| logs.get(id)).cloned().collect(),
            });
        }
        Ok(RestorePlan {
            name: name.clone(),
            point,
            groups,
        })
    }

    /// Makes the checks of [`Repository::open_point`] for a point that need not be stored yet, one group at a time.
    ///
    /// # Errors
    /// As for [`Repository::open_point`].
    pub async fn check_point(&self, point: &Point) -> Result<(), Error> {
        let base = self.read_complete_base(point).await?;
        for target in &point.groups {
            self.check_group(&base, point, target).await?;
        }
        Ok(())
    }

    /// Like [`Repository::check_point`], but assumes that the objects of an `earlier` point on the same base exist.
    ///
    /// # Errors
    /// As for [`Repository::open_point`].
    pub async fn check_point_since(&self, point: &Point, earlier: Option<&Point>) -> Result<(), Error> {
        let Some(earlier) = earlier.filter(|earlier| earlier.manifest_id == point.manifest_id) else {
            return self.check_point(point).await;
        };
        let base = self.read_manifest(point).await?;
        for target in &point.groups {
            match earlier.groups.iter().find(|at| group_of(at) == group_of(target)) {
                Some(at) => {
                    let log = self.plan_log(at.index, target, &point.writers).await?;
                    if let (_, Some(gap)) = log.route(at.index) {
                        return Err(gap);
                    }
                }
                None => drop(self.check_group(&base, point, target).await?),
            }
        }
        Ok(())
    }

    /// Reads a point, and makes the checks of [`Repository::check_point`].
    ///
    /// # Errors
    /// As for [`Repository::open_point`].
    pub async fn check_stored_point(&self, name: &PointRef) -> Result<(), Error> {
        self.check_point(&self.read_point(name).await?).await
    }

    /// Reads a point, without checking for the objects that it needs.
    ///
    /// # Errors
    /// As for [`Repository::open_point`].
    pub async fn read_point(&self, name: &PointRef) -> Result<Point, Error> {
        let point: Point = self.get_message(&name.key()).await?;
        let object = self.name(&name.key());

        let level = point.feature_level;
        let supported = FeatureLevels::for_reading(level);
        if !supported.contains(level) {
            let remedy = supported.remedy(level);
            return Err(Error::FeatureLevel(format!(
                "{object} is at feature level {level}, but this version supports {supported}: {remedy}"
            )));
        }

        check_slots(point.groups.iter()).map_err(|reason| Error::corrupt(&object, reason))?;
        Ok(point)
    }

    pub(super) async fn read_manifest(&self, point: &Point) -> Result<Base, Error> {
        let key = names::manifest(&point.base_id, &point.manifest_id);
        let base = self.get_message(&key).await?;
        check_base(&base).map_err(|reason| Error::corrupt(&self.name(&key), reason))?;
        Ok(base)
    }

    /// Reads a point's base, and checks that its chunks exist.
    async fn read_complete_base(&self, point: &Point) -> Result<Base, Error> {
        let base = self.read_manifest(point).await?;
        self.check_chunks_exist(&base).await?;
        Ok(base)
    }

    /// Checks that a group's own log is complete. Returns the group's [`lineage`] and that log.
    async fn check_group<'a>(
        &self,
        base: &'a Base,
        point: &Point,
        target: &GroupPosition,
    ) -> Result<(&'a GroupBase, Vec<u64>, LogPlan), Error> {
        let (origin, lineage) = lineage(base, point, target).ok_or_else(|| self.base_mismatch(&base.id, target))?;
        let after = if lineage.len() == 1 {
            origin.start.unwrap_or_default().index
        } else {
            FIRST_INDEX
        };
        let log = self.plan_log(after, target, &point.writers).await?;
        if let (_, Some(gap)) = log.route(after) {
            return Err(gap);
        }
        Ok((origin, lineage, log))
    }

    /// Plans a group's log from the entry after `after` up to `target`, without checking that it is complete.
    pub(super) async fn plan_log(&self, after: u64, target: &GroupPosition, writers: &[u64]) -> Result<LogPlan, Error> {
        let group_id = group_of(target);
        let until = target.index;
        let dir = names::log_dir(group_id);
        let mut segments = self.segments(&dir, after, until, writers).await?;
        drop_superseded(&mut segments, writers);
        Ok(LogPlan {
            group_id,
            after,
            until,
            segments,
            name: self.name(&dir),
        })
    }

    pub(super) fn base_mismatch(&self, base_id: &str, target: &GroupPosition) -> Error {
        let reason = format!(
            "the base does not match a restore point that uses it, at entry {} of group {}",
            target.index,
            group_of(target)
        );
        Error::corrupt(&self.name(&names::base_dir(base_id)), reason)
    }

    /// Returns the error for a log that does not lead to the cursor of `position` when it is replayed.
    pub(super) fn diverged(&self, position: &GroupPosition) -> Error {
        let reason = format!(
            "its entries up to {} are not the ones that the point was taken on",
            position.index
        );
        Error::corrupt(&self.name(&names::log_dir(group_of(position))), reason)
    }

    /// Lists the segments of `writers` that have entries in `after + 1..=until`. The listing normally stops at the
    /// first segment of the last writer that begins after `until`. It continues if entries are still missing, because
    /// names sort by their last index, so a long segment that has those entries may come later.
    async fn segments(&self, dir: &str, after: u64, until: u64, writers: &[u64]) -> Result<Vec<SegmentRef>, Error> {
        let last_writer = writers.last().copied().unwrap_or(0);
        let mut segments = Vec::new();
        let mut reached = after;
        if until <= after {
            return Ok(segments);
        }

        let mut objects = self.objects(dir, Some(names::segments_from(dir, after + 1)));
        while let Some(object) = objects.try_next().await? {
            match SegmentRef::parse(&object).filter(|segment| segment.writer == 0 || writers.contains(&segment.writer))
            {
                Some(segment) if segment.first <= until => {
                    if segment.first <= reached.saturating_add(1) && !segment.has_wrong_size {
                        reached = reached.max(segment.last);
                    }
                    segments.push(segment);
                }
                Some(segment) if reached >= until && segment.writer == last_writer => break,
                Some(_) | None => {}
            }
            if segments.len() > SEGMENTS_MAX {
                let dir = self.name(dir);
                return Err(Error::Invalid(format!(
                    "the point needs over {SEGMENTS_MAX} objects in {dir}; use an earlier restore point"
                )));
            }
        }
        Ok(segments)
    }

    async fn check_chunks_exist(&self, base: &Base) -> Result<(), Error> {
        let chunks = base.groups.iter().flat_map(|group| &group.chunks);
        let mut unseen: BTreeMap<&str, u64> = chunks
            .map(|chunk| (chunk.object.as_str(), chunk.stored_bytes))
            .collect();

        let mut objects = self.objects(&names::base_dir(&base.id), None);
        while let Some(object) = objects.try_next().await? {
            if let Some(expected) = unseen
                .remove(object.key.as_str())
                .filter(|bytes| *bytes != object.bytes)
            {
                let reason = format!("it has {} bytes instead of {expected}", object.bytes);
                return Err(Error::corrupt(&self.name(&object.key), reason));
            }
        }
        unseen
            .keys()
            .next()
            .map_or(Ok(()), |key| Err(Error::Missing(self.name(key))))
    }
}

impl GroupPlan {
    /// Returns the group's id.
    pub fn group_id(&self) -> u64 {
        group_of(&self.target)
    }

    /// Returns the keys that the group owns at the point.
    pub fn keys(&self) -> KeyRange {
        keys_of(&self.target)
    }

    /// Returns the size of the objects that reading the group may fetch, which is what its progress adds up to.
    pub fn stored_bytes(&self) -> u64 {
        self.log_bytes_after(&self.start) + self.chunks.iter().map(|chunk| chunk.stored_bytes).sum::<u64>()
    }

    /// Returns the size of the segments that a replay which has reached `at` may still fetch.
    pub(super) fn log_bytes_after(&self, at: &GroupPosition) -> u64 {
        let logs = self.logs.iter().skip_while(|log| log.group_id != group_of(at));
        let routes = logs.map(|log| {
            log.route(if log.group_id == group_of(at) {
                at.index
            } else {
                log.after
            })
            .0
        });
        routes.flatten().map(|segment| segment.bytes).sum()
    }

    /// Returns the log of the group, or of one of its ancestors.
    pub(super) fn log(&self, group_id: u64) -> Option<&LogPlan> {
        self.logs.iter().find(|log| log.group_id == group_id).map(Arc::as_ref)
    }
}

impl LogPlan {
    /// Chooses segments that lead from entry `after` to the target, or as far as the first gap, which is also returned.
    pub fn route(&self, after: u64) -> (Vec<&SegmentRef>, Option<Error>) {
        let mut route = Vec::new();
        let mut reached = after;
        for segment in self.segments.iter().filter(|segment| !segment.has_wrong_size) {
            if reached < self.until && reached < segment.last && segment.first <= reached + 1 {
                reached = segment.last;
                route.push(segment);
            }
        }

        let gap = (reached < self.until).then(|| {
            if let Some(skipped) = self
                .segments
                .iter()
                .find(|segment| segment.first <= reached + 1 && reached < segment.last)
            {
                let file = skipped.key.rsplit('/').next().unwrap_or_default();
                let reason = format!("it has {} bytes, which is not the size that was written", skipped.bytes);
                return Error::corrupt(&format!("{}/{file}", self.name), reason);
            }
            let resumes = self
                .segments
                .iter()
                .map(|segment| segment.first)
                .filter(|first| *first > reached)
                .min();
            let last = resumes.map_or(self.until, |first| first - 1);
            Error::Missing(format!("entries {} to {last} in {}", reached + 1, self.name))
        });
        (route, gap)
    }
}

/// Returns the part of the base that `target` builds on, and the ids of the groups from the ancestor in the base down
/// to `target`.
///
/// A group keeps its first slot permanently, and a newer group has a higher id. The groups between a child and its
/// parent were split off later than the child, so the parent is the nearest group with lower slots that has a lower id.
fn lineage<'a>(base: &'a Base, point: &Point, target: &GroupPosition) -> Option<(&'a GroupBase, Vec<u64>)> {
    let first_slot = |at: &GroupPosition| at.extent.unwrap_or_default().first_slot;
    let mut group = *target;
    let mut ids = Vec::new();
    loop {
        let id = group_of(&group);
        let slot = first_slot(&group);
        ids.insert(0, id);
        if let Some(origin) = base
            .groups
            .iter()
            .find(|origin| origin.start.as_ref().map(group_of) == Some(id))
        {
            let is_origin = follows(origin, &group) && keys_of(&origin.start?).covers(&keys_of(target));
            return is_origin.then_some((origin, ids));
        }

        let earlier = point
            .groups
            .iter()
            .copied()
            .filter(|other| group_of(other) < id && first_slot(other) < slot);
        group = earlier.max_by_key(first_slot)?;
    }
}

/// Returns whether replaying a group's log over its chunks can lead to `position`.
pub(super) fn follows(group: &GroupBase, position: &GroupPosition) -> bool {
    keys_of(&group.start.unwrap_or_default()).covers(&keys_of(position))
        && group.chunks.iter().all(|chunk| chunk.index <= position.index)
}

/// Drops the segments that reach into the entries of a later writer. If that writer ran on a copy of the disks, the
/// earlier writer may have continued to store other entries under the same indexes.
fn drop_superseded(segments: &mut Vec<SegmentRef>, writers: &[u64]) {
    let mut later = BTreeSet::new();
    for writer in writers.iter().rev() {
        later.insert(*writer);
        if let Some(first) = segments
            .iter()
            .filter(|segment| segment.writer == *writer)
            .map(|segment| segment.first)
            .min()
        {
            segments.retain(|segment| segment.last < first || later.contains(&segment.writer));
        }
    }
}

/// Checks that a base's groups cover all slots, and that each group's chunks partition its keys.
pub(super) fn check_base(base: &Base) -> Result<(), String> {
    check_slots(base.groups.iter().filter_map(|group| group.start.as_ref()))?;
    for group in &base.groups {
        let start = group
            .start
            .required("GroupBase.start")
            .map_err(|missing| missing.to_string())?;
        let keys = keys_of(&start);
        let reached = group.chunks.iter().try_fold(&keys.start, |next, chunk| {
            (chunk.start_key == *next && chunk.start_key < chunk.end_key).then_some(&chunk.end_key)
        });
        if reached != Some(&keys.end) {
            return Err(format!(
                "the chunks of group {} do not partition its keys",
                group_of(&start)
            ));
        }
        if group.chunks.iter().any(|chunk| chunk.index < start.index) {
            return Err(format!(
                "a chunk of group {} is older than the start of its log",
                group_of(&start)
            ));
        }
    }
    Ok(())
}

/// Checks that the groups hold every slot and the metadata exactly once, and that each position has its extent and its
/// cursor. Every point and base passes this check when it is written or read, so other code relies on both fields.
pub(super) fn check_slots<'a>(groups: impl Iterator<Item = &'a GroupPosition>) -> Result<(), String> {
    let mut ranges = Vec::new();
    for group in groups {
        let extent = group
            .extent
            .required("GroupPosition.extent")
            .map_err(|missing| missing.to_string())?;
        group
            .cursor
            .required("GroupPosition.cursor")
            .map_err(|missing| missing.to_string())?;
        ranges.push((extent.first_slot, extent.end_slot));
    }
    ranges.sort_unstable();

    let has_meta = ranges.pop() == Some((META_SLOT.into(), u32::from(META_SLOT) + 1));
    let reached = ranges
        .into_iter()
        .try_fold(0, |next, (first, end)| (first == next && first < end).then_some(end));
    if has_meta && reached == Some(SLOTS.into()) {
        return Ok(());
    }
    Err("its groups do not hold every slot and the metadata exactly once".into())
}
