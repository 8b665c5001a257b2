//! Verifies restore points, for `bristlecone backup verify`, the coordinator and pruning. It downloads and replays
//! everything that the points need, and reports every fault instead of only the first.
//!
//! A base is stored as *chunks*. The points of one base share their work: its chunks are read once, and its log is
//! replayed once, past each point. The replay of a split's child starts from the position that the replay of its parent
//! has found.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_objects::OutageRetry;
use bristlecone_proto::backup::{Chunk, GroupBase, GroupPosition, LogSegment, Point, ReadBack};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep_until};

use super::chunk::{group_of, keys_of};
use super::plan::{LogPlan, follows};
use super::reader::{Content, Part, entries_between};
use super::replay::ChunkReplay;
use super::{CHUNK_BYTES, Error, PointRef, Progress, Repository};

/// Maximum number of faults that are described. Further ones are only counted.
const FAULTS_MAX: usize = 1_000;
const CONCURRENT_OBJECTS: usize = 16;
/// How long reads are retried during an outage of the store. A brief outage must not discard a long verification.
const OUTAGE_MAX: Duration = Duration::from_secs(25);

/// The memory and bandwidth that a verification may use. The default suits a process that does nothing else.
#[derive(Debug, Clone, Copy)]
pub struct ReadLimits {
    /// The total stored size of the objects that are fetched at once. A larger object is fetched alone.
    pub fetched_bytes: usize,
    /// The number of objects that are decoded at once, at least 1.
    pub decoded_objects: usize,
    /// The download rate, or 0 for no limit.
    pub bytes_per_second: u64,
}

impl Default for ReadLimits {
    fn default() -> Self {
        Self {
            fetched_bytes: 3 * CHUNK_BYTES,
            decoded_objects: 3,
            bytes_per_second: 0,
        }
    }
}

/// Saves which groups a verification has found intact, so that another attempt need not download the same groups again.
pub trait ReadPositions: Sync {
    /// Returns the position that was saved for the points that end with `point_id`.
    fn load(&self, point_id: &str) -> Option<ReadBack>;

    /// Replaces the position for `position.point_id`.
    fn save(&self, position: ReadBack);
}

/// Saves nothing, so every attempt reads everything.
#[derive(Debug)]
pub struct FromStart;

impl ReadPositions for FromStart {
    fn load(&self, _: &str) -> Option<ReadBack> {
        None
    }

    fn save(&self, _: ReadBack) {}
}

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

struct Verifier<'a> {
    repository: Repository,
    positions: &'a dyn ReadPositions,
    limits: ReadLimits,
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
    /// The positions and numbers of the points at which the replay had a different cursor.
    diverged: Vec<(GroupPosition, usize)>,
    /// The first position of each child that the replay has split off.
    children: Vec<GroupPosition>,
}

/// A group to check, and the numbers of the points for which it starts like this. A split's child has no chunks.
type Pending = (GroupBase, BTreeSet<usize>);

impl Repository {
    /// Verifies `points`. `planned` receives the size of further objects to read, and `progress` that of each one read.
    ///
    /// # Errors
    /// [`Error::Store`], or [`Error::Key`] or [`Error::Refused`] if none of the points can be opened. These errors do
    /// not mean that the backup is faulty.
    pub fn verify<'a>(
        &'a self,
        points: &'a [PointRef],
        planned: Progress,
        progress: Progress,
    ) -> BoxFuture<'a, Result<Verified, Error>> {
        Box::pin(async move {
            let repository = self.clone();
            let limits = ReadLimits::default();
            let verified = Verified::default();
            Verifier {
                repository,
                positions: &FromStart,
                limits,
                planned,
                progress,
                verified,
            }
            .run(points)
            .await
        })
    }

    /// Like [`Repository::verify`], within `limits`, and without the groups that `positions` has as intact.
    ///
    /// # Errors
    /// Only [`Error::Store`]. Points that cannot be opened are among the faults.
    pub async fn read_back(
        &self,
        points: &[PointRef],
        limits: ReadLimits,
        positions: &dyn ReadPositions,
    ) -> Result<Verified, Error> {
        let progress: Progress = Arc::new(|_| ());
        let repository = self.clone();
        let planned = progress.clone();
        let verified = Verified::default();
        let verifier = Verifier {
            repository,
            positions,
            limits,
            planned,
            progress,
            verified,
        };
        verifier.run(points).await.or_else(|error| match error {
            Error::Store(_) => Err(error),
            fault => Ok(Verified {
                faults: vec![fault],
                fault_count: 1,
                ..Verified::default()
            }),
        })
    }
}

impl Verifier<'_> {
    async fn run(mut self, points: &[PointRef]) -> Result<Verified, Error> {
        let mut bases: BTreeMap<(&str, bool), Vec<PointRef>> = BTreeMap::new();
        for point in points {
            bases
                .entry((&point.base_id, point.is_inconsistent))
                .or_default()
                .push(point.clone());
        }
        let mut is_any_readable = false;
        for names in bases.into_values() {
            for points in self.read_points(names).await?.into_values() {
                is_any_readable = true;
                self.check_points(&points).await?;
            }
        }

        let mut verified = self.verified;
        let is_locked_out = !is_any_readable
            && verified
                .faults
                .iter()
                .all(|fault| matches!(fault, Error::Key(_) | Error::Refused(_)));
        if is_locked_out && let Some(error) = verified.faults.pop() {
            return Err(error);
        }
        Ok(verified)
    }

    /// Returns the readable points, by manifest.
    async fn read_points(&mut self, names: Vec<PointRef>) -> Result<BTreeMap<String, Vec<(PointRef, Point)>>, Error> {
        let repository = self.repository.clone();
        let reads = stream::iter(names).map(move |name| {
            let repository = repository.clone();
            async move { repository.read_point(&name).await.map(|point| (name, point)) }
        });
        let mut reads = reads.buffered(CONCURRENT_OBJECTS).boxed();
        let mut points = BTreeMap::<_, Vec<_>>::new();
        while let Some(read) = reads.next().await {
            if let Some((name, point)) = self.record(read)? {
                points.entry(point.manifest_id.clone()).or_default().push((name, point));
            }
        }
        Ok(points)
    }

    /// Checks points that share a manifest.
    async fn check_points(&mut self, points: &[(PointRef, Point)]) -> Result<(), Error> {
        let Some((newest_name, newest)) = points.last() else {
            return Ok(());
        };
        let base = self.repository.read_manifest(newest).await;
        let Some(base) = self.record(base)? else {
            return Ok(());
        };
        let point_id = newest_name.id.clone();
        let groups = base.groups.len() as u32;
        let unread = ReadBack {
            point_id,
            intact_groups: Vec::new(),
            groups,
        };
        let mut position = self.positions.load(&newest_name.id).unwrap_or(unread);
        let mut intact_groups = vec![0; points.len()];
        for group in base.groups {
            let start = group.start.unwrap_or_default();
            let descendants: Vec<usize> = points
                .iter()
                .map(|(_, point)| count_descendants(point, &start))
                .collect();
            let mut intact = descendants.clone();
            if !position.intact_groups.contains(&group_of(&start)) {
                intact = self.check_with_children(&base.id, group, points).await?;
                position
                    .intact_groups
                    .extend((intact == descendants).then(|| group_of(&start)));
                self.positions.save(position.clone());
            }
            intact_groups
                .iter_mut()
                .zip(intact)
                .for_each(|(total, intact)| *total += intact);
        }
        for ((name, point), intact) in points.iter().zip(intact_groups) {
            if intact == point.groups.len() {
                self.verified.restorable.insert(name.id.clone());
            } else if self.verified.fault_count == 0 {
                let reason = "its Raft groups are neither in its base nor split from the base's groups";
                self.record_fault(Error::corrupt(&self.repository.name(&name.key()), reason))?;
            }
        }
        Ok(())
    }

    /// Checks a group of the base and the shards that were split off it. Returns how many are intact at each point.
    async fn check_with_children(
        &mut self,
        base_id: &str,
        group: GroupBase,
        points: &[(PointRef, Point)],
    ) -> Result<Vec<usize>, Error> {
        let mut pending = VecDeque::from([(group, (0..points.len()).collect())]);
        let mut intact = vec![0; points.len()];
        while let Some(group) = pending.pop_front() {
            let confirmed = self.check_group(base_id, group, points, &mut pending).await?;
            intact
                .iter_mut()
                .enumerate()
                .for_each(|(number, count)| *count += usize::from(confirmed.contains(&number)));
        }
        Ok(intact)
    }

    /// Returns the numbers of the points at which a group can be restored. The newest point's log normally passes
    /// through all other points. Any other point, such as one from a copy of the cluster, is checked against the
    /// segments of its own writers. The group's children are added to `pending`.
    async fn check_group(
        &mut self,
        base_id: &str,
        (group, numbers): Pending,
        points: &[(PointRef, Point)],
        pending: &mut VecDeque<Pending>,
    ) -> Result<BTreeSet<usize>, Error> {
        let writers_of = |number: usize| points.get(number).map_or(&[][..], |(_, point)| &point.writers);
        let start = group.start.unwrap_or_default();
        let mut open: Vec<_> = positions_in(points, group_of(&start))
            .filter(|(_, number)| numbers.contains(number))
            .collect();
        let mut confirmed = BTreeSet::new();
        let mut has_chunks = None;
        while has_chunks != Some(false)
            && let Some(&(newest, number)) = open.last()
        {
            let writers = writers_of(number);
            let own: BTreeSet<usize> = open
                .iter()
                .map(|(_, number)| *number)
                .filter(|number| writers_of(*number) == writers)
                .collect();
            // The clocks of different leaders may order two points differently than the log does, so find the furthest
            // point by its index.
            let furthest = open
                .iter()
                .filter(|(_, number)| own.contains(number))
                .map(|(position, _)| *position)
                .max_by_key(|position| position.index);
            let log = self
                .repository
                .plan_log(start.index, &furthest.unwrap_or(newest), writers)
                .await;

            if let Some(log) = self.record(log)? {
                if has_chunks.is_none() {
                    has_chunks = Some(self.check_chunks(&group.chunks).await?);
                }
                let walk = self.start_walk(base_id, &group, &open)?;
                let walk = self.check_log(&log, walk).await?;
                if let Some((position, _)) = walk.diverged.iter().find(|(_, number)| own.contains(number)) {
                    self.record_fault(self.repository.diverged(position))?;
                }

                let child = |start| {
                    (
                        GroupBase {
                            start: Some(start),
                            chunks: Vec::new(),
                        },
                        walk.confirmed.clone(),
                    )
                };
                pending.extend(walk.children.iter().copied().map(child));
                if has_chunks == Some(true) {
                    confirmed.extend(walk.confirmed);
                }
            }
            open.retain(|(_, number)| !own.contains(number) && !confirmed.contains(number));
        }
        Ok(confirmed)
    }

    /// Returns whether all chunks are intact.
    async fn check_chunks(&mut self, chunks: &[Chunk]) -> Result<bool, Error> {
        let chunks = chunks.iter().cloned().map(Part::Chunk).collect();
        let mut reads = self.read(chunks);
        let mut is_intact = true;
        while let Some((_, content)) = reads.next().await {
            match self.record(content)? {
                Some(Content::Chunk(rows)) => self.verified.rows += rows.len() as u64,
                Some(Content::Segment(_)) | None => is_intact = false,
            }
        }
        Ok(is_intact)
    }

    fn start_walk(
        &mut self,
        base_id: &str,
        group: &GroupBase,
        points: &[(GroupPosition, usize)],
    ) -> Result<Walk, Error> {
        let mut ahead = Vec::new();
        for &(position, number) in points {
            if follows(group, &position) {
                ahead.push((position, number));
            } else {
                self.record_fault(self.repository.base_mismatch(base_id, &position))?;
            }
        }
        ahead.sort_by_key(|(position, _)| std::cmp::Reverse(position.index));
        let start = group.start.unwrap_or_default();
        let replay = ChunkReplay::new(&start, keys_of(&start), &group.chunks);
        let mut walk = Walk {
            replay,
            ahead,
            confirmed: BTreeSet::new(),
            diverged: Vec::new(),
            children: Vec::new(),
        };
        walk.pass_points();
        Ok(walk)
    }

    /// Reads every segment, even after a gap, and returns the finished walk.
    async fn check_log(&mut self, log: &LogPlan, mut walk: Walk) -> Result<Walk, Error> {
        let segments = log.segments.iter().cloned().map(Part::Segment).collect();
        let mut reads = self.read(segments);
        let until = log.until;
        while let Some((part, content)) = reads.next().await {
            if let Some(Content::Segment(segment)) = self.record(content)? {
                let replayed;
                let work = move || (walk.follow(segment, until), walk);
                (replayed, walk) = self.repository.tasks.blocking(work).await;
                self.record(replayed.map_err(|reason| Error::corrupt(&self.repository.name(part.key()), reason)))?;
            }
        }
        self.verified.entries += walk.replay.index() - log.after;
        // Report only missing entries here. A segment of the wrong size was reported when it was read.
        if let (_, Some(gap @ Error::Missing(_))) = log.route(log.after) {
            self.record_fault(gap)?;
        }
        Ok(walk)
    }

    fn read(&mut self, parts: Vec<Part>) -> BoxStream<'static, (Part, Result<Content, Error>)> {
        let bytes = parts.iter().map(Part::stored_bytes).sum();
        (self.planned)(bytes);
        self.verified.bytes += bytes;
        let ReadLimits {
            fetched_bytes,
            decoded_objects,
            bytes_per_second,
        } = self.limits;
        let largest = parts.iter().map(Part::stored_bytes).fold(1, u64::max);
        let concurrency = ((fetched_bytes as u64 / largest) as usize).clamp(1, CONCURRENT_OBJECTS);

        let mut repository = self.repository.clone();
        let mut allowed = Instant::now();
        repository.store = repository
            .store
            .with_outage_retry(OutageRetry::new(OUTAGE_MAX, |_, _| ()));
        let fetches = stream::iter(parts).map(move |part| {
            let micros = part
                .stored_bytes()
                .saturating_mul(1_000_000)
                .checked_div(bytes_per_second);
            allowed = allowed.max(Instant::now()) + Duration::from_micros(micros.unwrap_or(0));
            let repository = repository.clone();
            async move {
                sleep_until(allowed).await;
                (repository.get(part.key()).await, part)
            }
        });
        let repository = self.repository.clone();
        let progress = self.progress.clone();
        let decodes = fetches.buffered(concurrency).map(move |(object, part)| {
            let repository = repository.clone();
            let progress = progress.clone();
            async move {
                let content = async { repository.decode_part(part.clone(), object?).await }.await;
                progress(part.stored_bytes());
                (part, content)
            }
        });
        decodes.buffered(decoded_objects).boxed()
    }

    /// Returns the value, or records the fault and returns `None`.
    fn record<T>(&mut self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        result
            .map(Some)
            .or_else(|fault| self.record_fault(fault).map(|()| None))
    }

    /// Fails if `fault` is an outage of the store, which must not be reported as a faulty backup.
    fn record_fault(&mut self, fault: Error) -> Result<(), Error> {
        if matches!(fault, Error::Store(_)) {
            return Err(fault);
        }
        // An object is read again for the points of another base or of other coordinators, so report each fault only
        // once.
        let text = fault.to_string();
        if self.verified.faults.iter().any(|known| known.to_string() == text) {
            return Ok(());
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
            self.children.extend(self.replay.child());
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
                self.diverged.push((position, number));
            }
        }
    }
}

/// Returns each point's position in `group`, with the point's number.
fn positions_in(points: &[(PointRef, Point)], group: u64) -> impl Iterator<Item = (GroupPosition, usize)> {
    points.iter().enumerate().filter_map(move |(number, (_, point))| {
        Some((
            *point.groups.iter().find(|position| group_of(position) == group)?,
            number,
        ))
    })
}

/// Returns the number of a point's groups that have their slots from the group at `start`, including that group.
fn count_descendants(point: &Point, start: &GroupPosition) -> usize {
    let keys = keys_of(start);
    point
        .groups
        .iter()
        .filter(|position| keys.contains(&keys_of(position).start))
        .count()
}
