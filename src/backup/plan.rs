//! Works out which objects a point needs, and checks that they exist, before any row is read.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::FEATURE_LEVEL_MAX;
use bristlecone_proto::backup::{Base, Chunk, GroupBase, GroupPosition, Point};
use bristlecone_raft::extent_keys;
use bristlecone_storage::state::keys::{META_SLOT, SLOTS};
use futures::TryStreamExt;

use super::chunk::group_of;
use super::names::{self, SegmentRef};
use super::{Error, PointRef, Repository};

/// Maximum number of log segments of one group in a plan: two months of continuous backup without a new base.
const SEGMENTS_MAX: usize = 1 << 20;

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
    pub(super) start: GroupPosition,
    pub(super) chunks: Vec<Chunk>,
    /// The segments that overlap the entries to replay, including duplicates, sorted by their last index.
    pub(super) segments: Vec<SegmentRef>,
    /// The name of the segments' directory, for errors.
    pub(super) log_name: String,
}

impl Repository {
    /// Reads a point and its manifest, and checks by listing that its chunks and log segments exist, with
    /// the right sizes.
    ///
    /// # Errors
    /// [`Error::Missing`], [`Error::Corrupt`], [`Error::Refused`], [`Error::Key`], [`Error::Unsupported`] or
    /// [`Error::Store`].
    pub async fn open_point(&self, name: &PointRef) -> Result<RestorePlan, Error> {
        let point = self.read_point(name).await?;
        let mut groups = Vec::new();
        self.check_groups(&point, |group| groups.push(group)).await?;
        Ok(RestorePlan { name: name.clone(), point, groups })
    }

    /// Makes the checks of [`Repository::open_point`] for a point that need not be stored yet, one group at a time.
    ///
    /// # Errors
    /// As for [`Repository::open_point`].
    pub async fn check_point(&self, point: &Point) -> Result<(), Error> {
        self.check_groups(point, drop).await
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
        if point.feature_level > FEATURE_LEVEL_MAX {
            let reason = format!("it has feature level {}, above {FEATURE_LEVEL_MAX}", point.feature_level);
            return Err(Error::Unsupported { object, reason });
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

    async fn check_groups(&self, point: &Point, mut accept: impl FnMut(GroupPlan)) -> Result<(), Error> {
        let base = self.read_manifest(point).await?;
        self.check_chunks_exist(&base).await?;
        for target in &point.groups {
            let group = self.plan_group(&base, target, &point.writers).await?;
            if let (_, Some(gap)) = group.route(group.start.index) {
                return Err(gap);
            }
            accept(group);
        }
        Ok(())
    }

    /// Builds a group's plan without checking that it is complete.
    pub(super) async fn plan_group(
        &self,
        base: &Base,
        target: &GroupPosition,
        writers: &[u64],
    ) -> Result<GroupPlan, Error> {
        let GroupBase { start, chunks } = (base.groups.iter())
            .find(|group| group.start.as_ref().map(group_of) == Some(group_of(target)))
            .ok_or_else(|| self.base_mismatch(&base.id, target))?
            .clone();
        let (start, dir) = (start.unwrap_or_default(), names::log_dir(group_of(target)));
        let mut segments = self.segments(&dir, start.index, target.index, writers).await?;
        drop_superseded(&mut segments, writers);
        let group = GroupPlan { target: *target, start, chunks, segments, log_name: self.name(&dir) };
        if group.follows_base(target) { Ok(group) } else { Err(self.base_mismatch(&base.id, target)) }
    }

    pub(super) fn base_mismatch(&self, base_id: &str, target: &GroupPosition) -> Error {
        let reason = format!("it does not lead to a point's entry {} of group {}", target.index, group_of(target));
        Error::corrupt(&self.name(&names::base_dir(base_id)), reason)
    }

    /// Lists the segments of `writers` that have entries in `after + 1..=until`. It stops at the last writer's first
    /// segment beyond them, unless there is a gap, which a longer segment that ends even later may close.
    async fn segments(&self, dir: &str, after: u64, until: u64, writers: &[u64]) -> Result<Vec<SegmentRef>, Error> {
        let last_writer = writers.last().copied().unwrap_or(0);
        let (mut segments, mut reached) = (Vec::new(), after);
        if until <= after {
            return Ok(segments);
        }
        let mut objects = self.objects(dir, Some(names::segments_from(dir, after + 1)));
        while let Some(object) = objects.try_next().await? {
            match SegmentRef::parse(&object).filter(|it| it.writer == 0 || writers.contains(&it.writer)) {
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
                    "the point needs over {SEGMENTS_MAX} objects in {dir}; use an earlier one"
                )));
            }
        }
        Ok(segments)
    }

    async fn check_chunks_exist(&self, base: &Base) -> Result<(), Error> {
        let chunks = base.groups.iter().flat_map(|group| &group.chunks);
        let mut unseen: BTreeMap<&str, u64> = chunks.map(|chunk| (chunk.object.as_str(), chunk.stored_bytes)).collect();
        let mut objects = self.objects(&names::base_dir(&base.id), None);
        while let Some(object) = objects.try_next().await? {
            if let Some(expected) = unseen.remove(object.key.as_str()).filter(|bytes| *bytes != object.bytes) {
                let reason = format!("it has {} bytes instead of {expected}", object.bytes);
                return Err(Error::corrupt(&self.name(&object.key), reason));
            }
        }
        unseen.keys().next().map_or(Ok(()), |key| Err(Error::Missing(self.name(key))))
    }
}

impl GroupPlan {
    /// Returns the group's id.
    pub fn group_id(&self) -> u64 {
        group_of(&self.target)
    }

    /// Returns the size of the objects that reading the group fetches, which is what its progress adds up to.
    pub fn stored_bytes(&self) -> u64 {
        let log: u64 = self.route(self.start.index).0.iter().map(|segment| segment.bytes).sum();
        log + self.chunks.iter().map(|chunk| chunk.stored_bytes).sum::<u64>()
    }

    /// Returns whether replaying the log over the chunks can lead to `position`.
    pub(super) fn follows_base(&self, position: &GroupPosition) -> bool {
        position.extent == self.start.extent && self.chunks.iter().all(|chunk| chunk.index <= position.index)
    }

    /// Returns the error for a log that leads to another cursor than that of `position`.
    pub(super) fn diverged(&self, position: &GroupPosition) -> Error {
        let reason = format!("its entries up to {} are not the ones that the point was taken on", position.index);
        Error::corrupt(&self.log_name, reason)
    }

    /// Chooses segments that lead from entry `after` to the target, or as far as the first gap, which is also returned.
    pub(super) fn route(&self, after: u64) -> (Vec<&SegmentRef>, Option<Error>) {
        let (mut route, mut reached) = (Vec::new(), after);
        for segment in self.segments.iter().filter(|segment| !segment.has_wrong_size) {
            if reached < self.target.index && reached < segment.last && segment.first <= reached + 1 {
                reached = segment.last;
                route.push(segment);
            }
        }
        let gap = (reached < self.target.index).then(|| {
            if let Some(skipped) = self.segments.iter().find(|it| it.first <= reached + 1 && reached < it.last) {
                let file = skipped.key.rsplit('/').next().unwrap_or_default();
                let reason = format!("it has {} bytes, which is not the size that was written", skipped.bytes);
                return Error::corrupt(&format!("{}/{file}", self.log_name), reason);
            }
            let resumes = self.segments.iter().map(|segment| segment.first).filter(|first| *first > reached).min();
            let last = resumes.map_or(self.target.index, |first| first - 1);
            Error::Missing(format!("entries {} to {last} in {}", reached + 1, self.log_name))
        });
        (route, gap)
    }
}

/// Drops the segments that reach into the entries of a later writer. If that writer ran on a copy of the disks, the
/// earlier one may have gone on to store other entries under the same indexes.
fn drop_superseded(segments: &mut Vec<SegmentRef>, writers: &[u64]) {
    let mut later = BTreeSet::new();
    for writer in writers.iter().rev() {
        later.insert(*writer);
        if let Some(first) = segments.iter().filter(|it| it.writer == *writer).map(|it| it.first).min() {
            segments.retain(|segment| segment.last < first || later.contains(&segment.writer));
        }
    }
}

/// Checks that a base's groups cover all slots, and that each group's chunks partition its keys.
pub(super) fn check_base(base: &Base) -> Result<(), String> {
    check_slots(base.groups.iter().filter_map(|group| group.start.as_ref()))?;
    for group in &base.groups {
        let start = group.start.ok_or("a group has no start")?;
        let keys = extent_keys(&start.extent.unwrap_or_default());
        let reached = group.chunks.iter().try_fold(&keys.start, |next, chunk| {
            (chunk.start_key == *next && chunk.start_key < chunk.end_key).then_some(&chunk.end_key)
        });
        if reached != Some(&keys.end) {
            return Err(format!("the chunks of group {} do not partition its keys", group_of(&start)));
        }
        if group.chunks.iter().any(|chunk| chunk.index < start.index) {
            return Err(format!("a chunk of group {} is older than the start of its log", group_of(&start)));
        }
    }
    Ok(())
}

/// Checks that the groups hold every slot and the metadata exactly once.
pub(super) fn check_slots<'a>(groups: impl Iterator<Item = &'a GroupPosition>) -> Result<(), String> {
    let extents = groups.map(|group| group.extent.unwrap_or_default());
    let mut ranges: Vec<_> = extents.map(|extent| (extent.first_slot, extent.end_slot)).collect();
    ranges.sort_unstable();
    let has_meta = ranges.pop() == Some((META_SLOT.into(), u32::from(META_SLOT) + 1));
    let reached = ranges.into_iter().try_fold(0, |next, (first, end)| (first == next && first < end).then_some(end));
    if has_meta && reached == Some(SLOTS.into()) {
        return Ok(());
    }
    Err("its groups do not hold every slot and the metadata exactly once".into())
}
