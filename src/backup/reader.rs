//! Reads one group's rows as they were at a restore point, for a restore or a standby. It first returns the *chunks*
//! (key ranges) of the base, and then the mutations from the log. For a group that a split created, the logs of the
//! groups that it was split from, its *ancestors*, come before its own.
//!
//! # Contract
//! Writing the batches to an empty store, in order, yields the group's rows at the point. The rows must not be used
//! until [`GroupReader::next`] has returned `None`, because only then has the log been checked against the point.
//!
//! Objects are fetched ahead of the caller. A reader holds about `READ_AHEAD_BYTES`, the object that the caller is
//! processing, and the stored form of the chunks that are being decoded.

use std::collections::VecDeque;
use std::sync::Arc;

use bristlecone_proto::Message;
use bristlecone_proto::backup::{Chunk, GroupPosition, LogSegment};
use bristlecone_storage::state::{Batch, BatchBuilder, KeyRange, Op};
use bytes::Bytes;
use tokio::task::JoinHandle;

use super::chunk::{group_of, keys_of, range_of};
use super::names::SegmentRef;
use super::replay::ChunkReplay;
use super::{CHUNK_BYTES, Error, GroupPlan, Repository, RestorePlan};

const READ_AHEAD_BYTES: u64 = 2 * CHUNK_BYTES as u64;
/// Most log segments are small, so their latency is what limits a restore.
const READ_AHEAD_OBJECTS: usize = 32;
/// Fetching one object takes about as long as replaying this much log.
pub(super) const OBJECT_WEIGHT_BYTES: u64 = 64 << 10;

/// Is called with the stored size of each object that has been read.
pub type Progress = Arc<dyn Fn(u64) + Send + Sync>;

/// The next part of a group's rows.
#[derive(Debug)]
pub enum Rows {
    /// Puts in ascending key order, above those of all earlier chunks. The batch may be empty.
    Chunk(Batch),
    /// Mutations of any kind, to be applied in order. They follow the last chunk.
    Replayed(Vec<Batch>),
}

/// Reads one group at a point. Dropping it cancels its requests.
pub struct GroupReader {
    repository: Repository,
    plan: GroupPlan,
    progress: Progress,
    /// The chunks, and the segments of the log that is being replayed.
    waiting: VecDeque<Part>,
    fetching: VecDeque<Fetch>,
    /// `None` after an error, and while a blocking thread has it.
    replay: Option<ChunkReplay>,
}

/// An object to read.
#[derive(Debug, Clone)]
pub(super) enum Part {
    Chunk(Chunk),
    Segment(SegmentRef),
}

/// The verified content of a [`Part`].
pub(super) enum Content {
    Chunk(Batch),
    Segment(LogSegment),
}

struct Fetch {
    part: Part,
    task: JoinHandle<Result<Fetched, Error>>,
}

/// An object that was read ahead. A log segment stays compressed until it is replayed. Its uncompressed size is not
/// known in advance, so decompressing many segments early could use any amount of memory.
enum Fetched {
    Decoded(Content),
    Stored(Bytes),
}

impl Repository {
    /// Starts to read one group of a plan from [`Repository::open_point`].
    pub fn read_group(&self, plan: &GroupPlan, progress: Progress) -> GroupReader {
        let chunks = plan.chunks.iter().cloned().map(Part::Chunk);
        GroupReader {
            repository: self.clone(),
            plan: plan.clone(),
            progress,
            waiting: chunks.chain(segments_after(plan, &plan.start)).collect(),
            fetching: VecDeque::new(),
            replay: Some(replay_from(plan, &plan.start)),
        }
    }

    async fn fetch_part(&self, part: Part) -> Result<Fetched, Error> {
        let object = self.get(part.key()).await?;
        match part {
            Part::Chunk(_) => self.decode_part(part, object).await.map(Fetched::Decoded),
            Part::Segment(_) => Ok(Fetched::Stored(object)),
        }
    }

    pub(super) async fn decode_part(&self, part: Part, object: Bytes) -> Result<Content, Error> {
        let key = part.key().to_owned();
        let decode = move |content: Bytes, checksum: &[u8]| match part {
            Part::Chunk(chunk) => decode_chunk(&chunk, content, checksum).map(Content::Chunk),
            Part::Segment(name) => decode_segment(&name, content).map(Content::Segment),
        };
        self.decode(&key, object, decode).await
    }
}

impl RestorePlan {
    /// Estimates the work of reading all groups, in bytes. Each request counts too, because most segments are small.
    pub fn weight(&self) -> u64 {
        let of_group = |group: &GroupPlan| {
            let segments: usize = group.logs.iter().map(|log| log.segments.len()).sum();
            group.stored_bytes() + (group.chunks.len() + segments) as u64 * OBJECT_WEIGHT_BYTES
        };
        self.groups.iter().map(of_group).sum()
    }
}

impl GroupReader {
    /// Skips the chunks up to the one that has `key`, whose rows an earlier reader of the same base returned.
    /// Call this before [`GroupReader::next`].
    pub fn skip_chunks_through(&mut self, key: &[u8]) {
        let is_done = |part: &Part| matches!(part, Part::Chunk(chunk) if chunk.start_key.as_ref() <= key);
        (self.progress)(
            self.waiting
                .iter()
                .filter(|part| is_done(part))
                .map(Part::stored_bytes)
                .sum(),
        );
        self.waiting.retain(|part| !is_done(part));
    }

    /// Continues from the [`GroupReader::position`] of an earlier reader of the same base, which had returned all
    /// chunks. Call this before [`GroupReader::next`].
    pub fn skip_to(&mut self, position: &GroupPosition) {
        (self.progress)(
            self.plan
                .stored_bytes()
                .saturating_sub(self.plan.log_bytes_after(position)),
        );
        self.waiting = segments_after(&self.plan, position);
        self.replay = Some(replay_from(&self.plan, position));
    }

    /// Returns the position that the replay has reached, which may be in an ancestor's log, or `None` after an error.
    pub fn position(&self) -> Option<GroupPosition> {
        self.replay.as_ref().map(ChunkReplay::position)
    }

    /// Returns the next rows, or `None` once all have been returned and verified. It is not cancel-safe.
    ///
    /// # Errors
    /// As for [`Repository::open_point`]. Discard the rows that were returned, and the reader.
    pub async fn next(&mut self) -> Result<Option<Rows>, Error> {
        let replay = self.replay.take().ok_or_else(|| {
            Error::Invalid("internal error: a failed read of the backup was resumed; please report this".into())
        })?;
        loop {
            self.read_ahead();
            let Some(mut fetch) = self.fetching.pop_front() else {
                if !replay.is_at(&self.plan.target) {
                    return Err(self.repository.diverged(&self.plan.target));
                }
                self.replay = Some(replay);
                return Ok(None);
            };
            self.read_ahead();
            let content = match fetch.content(&self.repository).await {
                Ok(content) => content,
                Err(error) => {
                    self.route_around(&fetch.part, &replay.position(), error)?;
                    continue;
                }
            };
            let (replay, rows) = match content {
                Content::Chunk(rows) => (replay, Rows::Chunk(self.own_rows(&fetch.part, rows).await?)),
                Content::Segment(segment) => self.apply(replay, fetch.part.key(), segment).await?,
            };
            self.replay = Some(self.follow_split(replay));
            (self.progress)(fetch.part.stored_bytes());
            return Ok(Some(rows));
        }
    }

    /// Drops the rows of a chunk that a later split gave to another group.
    async fn own_rows(&self, part: &Part, rows: Batch) -> Result<Batch, Error> {
        let keys = self.plan.keys();
        if matches!(part, Part::Chunk(chunk) if keys.covers(&range_of(chunk))) {
            return Ok(rows);
        }
        self.repository.tasks.blocking(move || rows_within(&rows, &keys)).await
    }

    /// Leaves an ancestor's log if its last entry gave the group's slots to a child. Returns the replay to continue.
    fn follow_split(&mut self, replay: ChunkReplay) -> ChunkReplay {
        let Some(child) = heir(&replay, &self.plan.keys()) else {
            return replay;
        };
        let unread = self.fetching.iter().map(|fetch| &fetch.part).chain(&self.waiting);
        (self.progress)(unread.map(Part::stored_bytes).sum());
        self.fetching.clear();
        self.waiting = segments_after(&self.plan, &child);
        replay_from(&self.plan, &child)
    }

    fn read_ahead(&mut self) {
        let mut bytes: u64 = self.fetching.iter().map(|fetch| fetch.part.memory()).sum();
        while bytes < READ_AHEAD_BYTES && self.fetching.len() < READ_AHEAD_OBJECTS {
            let Some(part) = self.waiting.pop_front() else { return };
            bytes += part.memory();
            let repository = self.repository.clone();
            let wanted = part.clone();
            let task = self
                .repository
                .tasks
                .spawn_joined(async move { repository.fetch_part(wanted).await });
            self.fetching.push_back(Fetch { part, task });
        }
    }

    /// Continues after `at` without an unreadable segment, or returns `error` if no other segments have its entries.
    fn route_around(&mut self, part: &Part, at: &GroupPosition, error: Error) -> Result<(), Error> {
        if matches!(part, Part::Chunk(_)) || matches!(error, Error::Store(_) | Error::Invalid(_)) {
            return Err(error);
        }
        let Some(log) = self
            .plan
            .logs
            .iter_mut()
            .find(|log| log.group_id == group_of(at))
            .map(Arc::make_mut)
        else {
            return Err(error);
        };
        log.segments.retain(|segment| segment.key != part.key());
        let (route, None) = log.route(at.index) else {
            return Err(error);
        };
        tracing::warn!(%error, "skipping a log segment whose entries are also in other segments");
        self.waiting = route.into_iter().cloned().map(Part::Segment).collect();
        self.fetching.clear();
        Ok(())
    }

    async fn apply(
        &self,
        mut replay: ChunkReplay,
        key: &str,
        segment: LogSegment,
    ) -> Result<(ChunkReplay, Rows), Error> {
        let name = self.repository.name(key);
        let keys = self.plan.keys();
        let until = self.plan.log(group_of(&replay.position())).map_or(0, |log| log.until);
        let work = move || {
            let mut batches = Vec::new();
            for entry in entries_between(segment, replay.index(), until) {
                let batch = replay.apply(entry).map_err(|reason| Error::corrupt(&name, reason))?;
                batches.extend((!batch.is_empty()).then_some(batch));
                if heir(&replay, &keys).is_some() {
                    break;
                }
            }
            Ok((replay, Rows::Replayed(batches)))
        };
        self.repository.tasks.blocking(work).await
    }
}

impl Part {
    pub(super) fn key(&self) -> &str {
        match self {
            Self::Chunk(chunk) => &chunk.object,
            Self::Segment(segment) => &segment.key,
        }
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        match self {
            Self::Chunk(chunk) => chunk.stored_bytes,
            Self::Segment(segment) => segment.bytes,
        }
    }

    /// Returns the usual size of the part once it is [`Fetched`].
    fn memory(&self) -> u64 {
        match self {
            Self::Chunk(_) => CHUNK_BYTES as u64,
            Self::Segment(segment) => segment.bytes,
        }
    }
}

impl Fetch {
    async fn content(&mut self, repository: &Repository) -> Result<Content, Error> {
        let fetched = (&mut self.task).await;
        match fetched.map_err(|error| Error::Invalid(format!("reading the backup was interrupted: {error}")))?? {
            Fetched::Decoded(content) => Ok(content),
            Fetched::Stored(object) => repository.decode_part(self.part.clone(), object).await,
        }
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns the entries of `segment` in `after + 1..=until`.
pub(super) fn entries_between(segment: LogSegment, after: u64, until: u64) -> impl Iterator<Item = Bytes> {
    let indexed = segment.entries.into_iter().zip(segment.first_index..=u64::MAX);
    indexed
        .filter(move |(_, index)| after < *index && *index <= until)
        .map(|(entry, _)| entry)
}

/// Returns the segments with which the log of a group or of its ancestor continues after `at`.
fn segments_after(plan: &GroupPlan, at: &GroupPosition) -> VecDeque<Part> {
    let route = plan.log(group_of(at)).map_or_default(|log| log.route(at.index).0);
    route.into_iter().cloned().map(Part::Segment).collect()
}

fn replay_from(plan: &GroupPlan, at: &GroupPosition) -> ChunkReplay {
    // Every entry of a group that was split off later is newer than the chunks, so its whole log is applied.
    let chunks: &[Chunk] = if group_of(at) == group_of(&plan.start) {
        &plan.chunks
    } else {
        &[]
    };
    ChunkReplay::new(at, plan.keys(), chunks)
}

/// Returns where the child begins, if the last entry of `replay` was a split that gave it `keys`.
fn heir(replay: &ChunkReplay, keys: &KeyRange) -> Option<GroupPosition> {
    replay.child().filter(|child| keys_of(child).covers(keys))
}

fn rows_within(rows: &Batch, keys: &KeyRange) -> Result<Batch, Error> {
    let mut within = BatchBuilder::new();
    for op in rows {
        if let Op::Put { key, value } = op
            && keys.contains(key)
        {
            within.put(key, value);
        }
    }
    within.finish().map_err(|error| Error::Invalid(error.to_string()))
}

fn decode_chunk(chunk: &Chunk, content: Bytes, checksum: &[u8]) -> Result<Batch, String> {
    if chunk.digest != checksum {
        return Err("it is not the object that the manifest describes".into());
    }
    let rows = Batch::decode(content).map_err(|error| error.to_string())?;
    let range = range_of(chunk);
    let last = rows.iter().try_fold(&[][..], |previous, op| match op {
        Op::Put { key, .. } if previous < key && range.contains(key) => Some(key),
        _ => None,
    });
    if last.is_none() || rows.len() as u64 != chunk.rows {
        return Err("its rows are not the ones that the manifest describes".into());
    }
    Ok(rows)
}

fn decode_segment(name: &SegmentRef, content: Bytes) -> Result<LogSegment, String> {
    let segment = LogSegment::decode(content).map_err(|error| error.to_string())?;
    if segment.first_index != name.first
        || (segment.entries.len() as u64).checked_sub(1) != Some(name.last - name.first)
    {
        return Err("its entries do not have the indexes that its name states".into());
    }
    Ok(segment)
}
