//! Reads and replays everything that a set of points needs, and reports every fault instead of only the first.
//!
//! The points of one base share their work: its chunks are read once, and its log is replayed once, past each point.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::backup::{GroupPosition, LogSegment, Point};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};

use super::chunk::group_of;
use super::reader::{Content, Part, entries_between};
use super::replay::ChunkReplay;
use super::{Error, GroupPlan, PointRef, Progress, Repository};

/// Maximum number of faults that are described. Further ones are only counted.
const FAULTS_MAX: usize = 1_000;
const CONCURRENT_CHUNKS: usize = 3;
const CONCURRENT_SEGMENTS: usize = 8;
const CONCURRENT_POINTS: usize = 32;

/// The result of [`Repository::verify`].
#[derive(Debug, Default)]
pub struct Verified {
    /// The ids of the points that can be restored.
    pub restorable: BTreeSet<String>,
    /// The first faults, each of which names an object. A faulty duplicate of a log segment affects no point.
    pub faults: Vec<Error>,
    /// The number of all faults.
    pub fault_count: u64,
    /// The number of rows in the chunks that were read.
    pub rows: u64,
    /// The number of log entries that were replayed.
    pub entries: u64,
    /// The total size of the chunks and log segments that were checked.
    pub bytes: u64,
}

struct Verifier {
    repository: Repository,
    planned: Progress,
    progress: Progress,
    verified: Verified,
}

/// One group's replay, and the points that lie ahead of it.
struct Walk {
    replay: ChunkReplay,
    /// Each point's position and its number in the caller's list, with the highest index first.
    ahead: Vec<(GroupPosition, usize)>,
    /// The numbers of the points whose cursor the replay had at their index.
    confirmed: BTreeSet<usize>,
    /// The first position at which it had another cursor.
    diverged: Option<GroupPosition>,
}

impl Repository {
    /// Verifies `points`. `planned` receives the size of further objects to read, and `progress` that of each one read.
    ///
    /// # Errors
    /// [`Error::Store`], or [`Error::Key`] if the keys open none of the points. Neither says that a backup is faulty.
    pub async fn verify(&self, points: &[PointRef], planned: Progress, progress: Progress) -> Result<Verified, Error> {
        let mut bases: BTreeMap<(&str, bool), Vec<PointRef>> = BTreeMap::new();
        for point in points {
            bases.entry((&point.base_id, point.is_inconsistent)).or_default().push(point.clone());
        }
        let mut verifier = Verifier { repository: self.clone(), planned, progress, verified: Verified::default() };
        let mut is_any_readable = false;
        for names in bases.into_values() {
            for points in verifier.read_points(names).await?.into_values() {
                is_any_readable = true;
                verifier.check_points(&points).await?;
            }
        }
        let mut verified = verifier.verified;
        let is_locked_out = !is_any_readable && verified.faults.iter().all(|fault| matches!(fault, Error::Key(_)));
        match verified.faults.pop_if(|_| is_locked_out) {
            Some(error) => Err(error),
            None => Ok(verified),
        }
    }
}

impl Verifier {
    /// Returns the readable points, by manifest.
    async fn read_points(&mut self, names: Vec<PointRef>) -> Result<BTreeMap<String, Vec<(PointRef, Point)>>, Error> {
        let repository = self.repository.clone();
        let reads = stream::iter(names).map(move |name| {
            let repository = repository.clone();
            async move { repository.read_point(&name).await.map(|point| (name, point)) }
        });
        let (mut reads, mut points) = (reads.buffered(CONCURRENT_POINTS).boxed(), BTreeMap::<_, Vec<_>>::new());
        while let Some(read) = reads.next().await {
            if let Some((name, point)) = self.record(read)? {
                points.entry(point.manifest_id.clone()).or_default().push((name, point));
            }
        }
        Ok(points)
    }

    /// Checks points that share a manifest.
    async fn check_points(&mut self, points: &[(PointRef, Point)]) -> Result<(), Error> {
        let Some((name, newest)) = points.last() else {
            return Ok(());
        };
        // The clocks of different leaders may order two points differently than the log does.
        let mut furthest = newest.clone();
        for target in &mut furthest.groups {
            let positions = positions_in(points, group_of(target)).map(|(position, _)| position);
            *target = positions.max_by_key(|position| position.index).unwrap_or(*target);
        }
        let plan = self.repository.plan(name, furthest).await;
        let Some(plan) = self.record(plan)? else {
            return Ok(());
        };
        let parts = plan.groups.iter().flat_map(|group| chunks(group).into_iter().chain(segments(group)));
        let bytes = parts.map(|part| part.stored_bytes()).sum();
        (self.planned)(bytes);
        self.verified.bytes += bytes;

        let mut restorable: BTreeSet<usize> = (0..points.len()).collect();
        for group in &plan.groups {
            let has_chunks = self.check_chunks(group).await?;
            let walk = self.start_walk(group, points)?;
            let confirmed = self.check_log(group, walk).await?;
            restorable.retain(|number| has_chunks && confirmed.contains(number));
        }
        let ids = restorable.into_iter().filter_map(|number| points.get(number)).map(|(name, _)| name.id.clone());
        self.verified.restorable.extend(ids);
        Ok(())
    }

    /// Returns whether all chunks of the group are intact.
    async fn check_chunks(&mut self, group: &GroupPlan) -> Result<bool, Error> {
        let (mut reads, mut is_intact) = (self.read(chunks(group), CONCURRENT_CHUNKS), true);
        while let Some((_, content)) = reads.next().await {
            match self.record(content)? {
                Some(Content::Chunk(rows)) => self.verified.rows += rows.len() as u64,
                Some(Content::Segment(_)) | None => is_intact = false,
            }
        }
        Ok(is_intact)
    }

    fn start_walk(&mut self, group: &GroupPlan, points: &[(PointRef, Point)]) -> Result<Walk, Error> {
        let mut ahead = Vec::new();
        for (position, number) in positions_in(points, group.group_id()) {
            if group.follows_base(&position) {
                ahead.push((position, number));
            } else if let Some((name, _)) = points.get(number) {
                self.record_fault(self.repository.base_mismatch(name, &position))?;
            }
        }
        ahead.sort_by_key(|(position, _)| std::cmp::Reverse(position.index));
        let replay = ChunkReplay::new(&group.start, group.chunks.clone());
        let mut walk = Walk { replay, ahead, confirmed: BTreeSet::new(), diverged: None };
        walk.pass_points();
        Ok(walk)
    }

    /// Reads every segment, even after a gap, and returns the numbers of the points that the log leads to.
    async fn check_log(&mut self, group: &GroupPlan, mut walk: Walk) -> Result<BTreeSet<usize>, Error> {
        let (mut reads, until) = (self.read(segments(group), CONCURRENT_SEGMENTS), group.target.index);
        while let Some((part, content)) = reads.next().await {
            if let Some(Content::Segment(segment)) = self.record(content)? {
                let replayed;
                let work = move || (walk.follow(segment, until), walk);
                (replayed, walk) = self.repository.tasks.blocking(work).await;
                self.record(replayed.map_err(|reason| Error::corrupt(&self.repository.name(part.key()), reason)))?;
            }
        }
        self.verified.entries += walk.replay.index() - group.start.index;
        let gap = group.route(group.start.index).1;
        for fault in gap.into_iter().chain(walk.diverged.map(|position| group.diverged(&position))) {
            self.record_fault(fault)?;
        }
        Ok(walk.confirmed)
    }

    fn read(&self, parts: Vec<Part>, concurrency: usize) -> BoxStream<'static, (Part, Result<Content, Error>)> {
        let (repository, progress) = (self.repository.clone(), self.progress.clone());
        let reads = stream::iter(parts).map(move |part| {
            let (repository, progress) = (repository.clone(), progress.clone());
            async move {
                let content = repository.read_part(part.clone()).await;
                progress(part.stored_bytes());
                (part, content)
            }
        });
        reads.buffered(concurrency).boxed()
    }

    /// Returns the value, or records the fault and returns `None`.
    fn record<T>(&mut self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        result.map(Some).or_else(|fault| self.record_fault(fault).map(|()| None))
    }

    /// Fails if `fault` is an outage of the store, which must not be reported as a faulty backup.
    fn record_fault(&mut self, fault: Error) -> Result<(), Error> {
        if matches!(fault, Error::Store(_)) {
            return Err(fault);
        }
        self.verified.fault_count += 1;
        if self.verified.faults.len() < FAULTS_MAX {
            self.verified.faults.push(fault);
        }
        Ok(())
    }
}

impl Walk {
    /// Replays the entries of `segment` up to `until`, if it continues the log.
    fn follow(&mut self, segment: LogSegment, until: u64) -> Result<(), String> {
        if segment.first_index > self.replay.index().saturating_add(1) {
            return Ok(());
        }
        for entry in entries_between(segment, self.replay.index(), until) {
            self.replay.apply(entry)?;
            self.pass_points();
        }
        Ok(())
    }

    fn pass_points(&mut self) {
        let index = self.replay.index();
        while let Some((position, number)) = self.ahead.pop_if(|(position, _)| position.index <= index) {
            if self.replay.is_at(&position) {
                self.confirmed.insert(number);
            } else {
                self.diverged.get_or_insert(position);
            }
        }
    }
}

/// Returns each point's position in `group`, with the point's number.
fn positions_in(points: &[(PointRef, Point)], group: u64) -> impl Iterator<Item = (GroupPosition, usize)> {
    points.iter().enumerate().filter_map(move |(number, (_, point))| {
        Some((*point.groups.iter().find(|position| group_of(position) == group)?, number))
    })
}

fn chunks(group: &GroupPlan) -> Vec<Part> {
    group.chunks.iter().cloned().map(Part::Chunk).collect()
}

fn segments(group: &GroupPlan) -> Vec<Part> {
    group.segments.iter().cloned().map(Part::Segment).collect()
}
