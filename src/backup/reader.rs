//! Streams one group's rows at a point: first its chunks, then the mutations from its log.
//!
//! # Contract
//! Writing the batches to an empty store, in order, yields the group's rows at the point. The rows must not be used
//! until [`GroupReader::next`] has returned `None`, because only then has the log been checked against the point.
//!
//! Objects are fetched ahead of the caller. A reader holds about `READ_AHEAD_BYTES`, the object that the caller is
//! processing, and the stored form of the chunks that are being decoded.

use std::collections::VecDeque;
use std::sync::Arc;

use bristlecone_proto::backup::{Chunk, GroupPosition, LogSegment};
use bristlecone_storage::state::{Batch, KeyRange, Op};
use bytes::Bytes;
use prost::Message;
use tokio::task::JoinHandle;

use super::names::SegmentRef;
use super::replay::ChunkReplay;
use super::{CHUNK_BYTES, Error, GroupPlan, Repository};

const READ_AHEAD_BYTES: u64 = 2 * CHUNK_BYTES as u64;
/// Most log segments are small, so their latency is what limits a restore.
const READ_AHEAD_OBJECTS: usize = 32;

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

/// An object that was read ahead. A segment stays compressed until its turn: the size of its content is not known in
/// advance, so that is the only way to limit the memory of many at once.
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
            waiting: chunks.chain(plan.route(plan.start.index).0.into_iter().cloned().map(Part::Segment)).collect(),
            fetching: VecDeque::new(),
            replay: Some(ChunkReplay::new(&plan.start, plan.chunks.clone())),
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

impl GroupReader {
    /// Skips the chunks up to the one that has `key`, whose rows an earlier reader of the same base returned.
    /// Call this before [`GroupReader::next`].
    pub fn skip_chunks_through(&mut self, key: &[u8]) {
        self.skip(|part| matches!(part, Part::Chunk(chunk) if chunk.start_key.as_ref() <= key));
    }

    /// Continues from the [`GroupReader::position`] of an earlier reader of the same base, which had returned all
    /// chunks. Call this before [`GroupReader::next`].
    pub fn skip_to(&mut self, position: &GroupPosition) {
        let is_complete = position.index >= self.plan.target.index;
        self.skip(|part| is_complete || !matches!(part, Part::Segment(segment) if segment.last > position.index));
        self.replay = Some(ChunkReplay::new(position, self.plan.chunks.clone()));
    }

    /// Returns how far the log has been replayed, or `None` after an error.
    pub fn position(&self) -> Option<GroupPosition> {
        let replay = self.replay.as_ref()?;
        Some(GroupPosition { index: replay.index(), cursor: Some(replay.cursor()), ..self.plan.target })
    }

    /// Returns the next rows, or `None` once all have been returned and verified. It is not cancel-safe.
    ///
    /// # Errors
    /// As for [`Repository::open_point`]. Discard the rows that were returned, and the reader.
    pub async fn next(&mut self) -> Result<Option<Rows>, Error> {
        let replay = self.replay.take().ok_or_else(|| Error::Invalid("the backup reader has failed".into()))?;
        loop {
            self.read_ahead();
            let Some(mut fetch) = self.fetching.pop_front() else {
                if !replay.is_at(&self.plan.target) {
                    return Err(self.plan.diverged(&self.plan.target));
                }
                self.replay = Some(replay);
                return Ok(None);
            };
            self.read_ahead();
            let content = match fetch.content(&self.repository).await {
                Ok(content) => content,
                Err(error) => {
                    self.route_around(&fetch.part, replay.index(), error)?;
                    continue;
                }
            };
            let (replay, rows) = match content {
                Content::Chunk(rows) => (replay, Rows::Chunk(rows)),
                Content::Segment(segment) => self.apply(replay, fetch.part.key(), segment).await?,
            };
            self.replay = Some(replay);
            (self.progress)(fetch.part.stored_bytes());
            return Ok(Some(rows));
        }
    }

    fn skip(&mut self, is_done: impl Fn(&Part) -> bool) {
        (self.progress)(self.waiting.iter().filter(|part| is_done(part)).map(Part::stored_bytes).sum());
        self.waiting.retain(|part| !is_done(part));
    }

    fn read_ahead(&mut self) {
        let mut bytes: u64 = self.fetching.iter().map(|fetch| fetch.part.memory()).sum();
        while bytes < READ_AHEAD_BYTES && self.fetching.len() < READ_AHEAD_OBJECTS {
            let Some(part) = self.waiting.pop_front() else { return };
            bytes += part.memory();
            let (repository, wanted) = (self.repository.clone(), part.clone());
            let task = self.repository.tasks.spawn_joined(async move { repository.fetch_part(wanted).await });
            self.fetching.push_back(Fetch { part, task });
        }
    }

    /// Continues after entry `index` without an unreadable segment, or returns `error` if no others have its entries.
    fn route_around(&mut self, part: &Part, index: u64, error: Error) -> Result<(), Error> {
        if matches!(part, Part::Chunk(_)) || matches!(error, Error::Store(_) | Error::Invalid(_)) {
            return Err(error);
        }
        self.plan.segments.retain(|segment| segment.key != part.key());
        let (route, None) = self.plan.route(index) else {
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
        let (name, until) = (self.repository.name(key), self.plan.target.index);
        let work = move || {
            let mut batches = Vec::new();
            for entry in entries_between(segment, replay.index(), until) {
                let batch = replay.apply(entry).map_err(|reason| Error::corrupt(&name, reason))?;
                batches.extend((!batch.is_empty()).then_some(batch));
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
    indexed.filter(move |(_, index)| after < *index && *index <= until).map(|(entry, _)| entry)
}

fn decode_chunk(chunk: &Chunk, content: Bytes, checksum: &[u8]) -> Result<Batch, String> {
    if chunk.digest != checksum {
        return Err("it is not the object that the manifest describes".into());
    }
    let rows = Batch::decode(content).map_err(|error| error.to_string())?;
    let range = KeyRange::new(chunk.start_key.clone(), chunk.end_key.clone());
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
        return Err("its entries are not the ones in its name".into());
    }
    Ok(segment)
}
