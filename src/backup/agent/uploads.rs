//! Uploads log segments and chunks of rows from this node's replicas to the backup store, when the coordinator asks for
//! them.
//!
//! A *log segment* is a range of one group's Raft entries. A *chunk* is a range of its rows, and the chunks of all
//! groups form a base.
//!
//! # Contract
//! Only applied state is read, which is the same on all replicas, so neither call depends on leadership. Segments and
//! chunks have separate limits, so that uploading the chunks of a new base never delays restore points. Together they
//! use at most about two fifths of the memory account for responses, unless a single entry or row is larger than that
//! allows.

use std::time::Duration;

use bristlecone_base::memory::{Charge, Plan, Tenant};
use bristlecone_engine::routing::Result;
use bristlecone_engine::routing::errors::unavailable;
use bristlecone_proto::Required;
use bristlecone_proto::backup::{CopiedChunk, CopyChunk, LogSegment, ShipLog, ShippedLog};
use bristlecone_proto::entity::Rejection;
use bytes::Bytes;
use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

use super::BackupAgent;
use crate::{CHUNK_BYTES, ReadLimits, SEGMENT_BYTES, cut_chunk};

const CONCURRENT_SEGMENTS: usize = 4;
const CONCURRENT_CHUNKS: usize = 2;
/// The multiple of an object's size that its upload takes in memory. An upload holds its content, the encoded or
/// compressed form, and the request.
const COPIES: usize = 3;
/// At a low rate, chunks are smaller, so that the rate is even.
const CHUNKS_PER_SECOND_MIN: u64 = 4;
const CHUNK_BYTES_MIN: usize = 16 << 10;
/// How long a lagging replica may take to apply what a call needs.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Limits the memory and the rate of a node's uploads.
#[derive(Debug)]
pub(super) struct Limits {
    segments: Semaphore,
    segment_bytes: usize,
    chunks: Semaphore,
    chunk_bytes: usize,
    /// When the rate allows the next chunk to be read.
    next_chunk: Mutex<Instant>,
}

impl Limits {
    pub fn new(plan: &Plan) -> Self {
        Self {
            segments: Semaphore::new(CONCURRENT_SEGMENTS),
            // Segments get an eighth of the memory account for responses, and chunks get a quarter.
            segment_bytes: SEGMENT_BYTES.min(plan.responses / 8 / (CONCURRENT_SEGMENTS * COPIES)),
            chunks: Semaphore::new(CONCURRENT_CHUNKS),
            chunk_bytes: CHUNK_BYTES.min(plan.responses / 4 / (CONCURRENT_CHUNKS * COPIES)),
            next_chunk: Mutex::new(Instant::now()),
        }
    }

    /// Returns the size of the next chunk at `rate` bytes per second, where 0 means no limit.
    fn chunk_bytes_at(&self, rate: u64) -> usize {
        let share = usize::try_from(rate / CHUNKS_PER_SECOND_MIN).unwrap_or(usize::MAX);
        if rate == 0 {
            self.chunk_bytes
        } else {
            share.max(CHUNK_BYTES_MIN).min(self.chunk_bytes)
        }
    }

    /// Postpones later chunks by the time that `bytes`, whose read began at `began`, take at `rate`.
    fn count_read(&self, began: Instant, bytes: usize, rate: u64) {
        if rate > 0 {
            let mut next = self.next_chunk.lock();
            *next = began.max(*next) + Duration::from_secs_f64(bytes as f64 / rate as f64);
        }
    }
}

impl BackupAgent {
    /// Returns the limits for reading backups back on this node, and the charge for the memory that they allow.
    pub fn read_limits(&self) -> (ReadLimits, Charge) {
        let fetched_bytes = self.limits.chunk_bytes;
        let bytes_per_second = self.settings().verify_bytes_per_second;
        let charge = self
            .ctx
            .memory
            .responses
            .charge(Tenant::NONE, fetched_bytes * (1 + COPIES));
        (
            ReadLimits {
                fetched_bytes,
                decoded_objects: 1,
                bytes_per_second,
            },
            charge,
        )
    }

    pub(super) async fn ship_log(&self, call: ShipLog) -> Result<ShippedLog> {
        let ShipLog {
            target,
            group_id,
            after,
            up_to,
            writer,
        } = call;
        let repository = self.own_repository(&target.required("ShipLog.target")?).await?;
        let group = self.replica(group_id)?;
        let first_index = after.saturating_add(1);
        group.wait_applied(first_index, APPLY_TIMEOUT).await.map_err(failure)?;
        let _permit = self.limits.segments.acquire().await.map_err(failure)?;
        let entries = group
            .applied_entries(after, up_to, self.limits.segment_bytes)
            .await
            .map_err(failure)?;
        let Some(entries) = entries else {
            return Ok(ShippedLog {
                is_purged: true,
                ..ShippedLog::default()
            });
        };
        let last_index = after + entries.len() as u64;
        let bytes = entries.iter().map(Bytes::len).sum::<usize>();
        let _charge = self.ctx.memory.responses.charge(Tenant::NONE, bytes * COPIES);
        let stored_bytes = repository
            .put_log(
                LogSegment {
                    group_id,
                    first_index,
                    entries,
                },
                writer,
            )
            .await
            .map_err(failure)?;
        counter!("backup_stored_bytes", "kind" => "log").increment(stored_bytes);
        Ok(ShippedLog {
            is_purged: false,
            last_index,
            entry_bytes: bytes as u64,
            stored_bytes,
        })
    }

    pub(super) async fn copy_chunk(&self, call: CopyChunk) -> Result<CopiedChunk> {
        let CopyChunk {
            target,
            base_id,
            group_id,
            progress,
        } = call;
        let repository = self.own_repository(&target.required("CopyChunk.target")?).await?;
        let progress = progress.required("CopyChunk.progress")?;
        // A restore replays the log only after `start`, so no chunk may be older than that. Wait until this replica has
        // applied it.
        let start = progress.start.required("GroupProgress.start")?;
        self.replica(group_id)?
            .wait_applied(start.index, APPLY_TIMEOUT)
            .await
            .map_err(failure)?;
        let _permit = self.limits.chunks.acquire().await.map_err(failure)?;
        let allowed = *self.limits.next_chunk.lock();
        sleep_until(allowed).await;

        let began = Instant::now();
        let rate = self.settings().base_bytes_per_second;
        let bytes_max = self.limits.chunk_bytes_at(rate);
        let mut charge = self.ctx.memory.responses.charge(Tenant::NONE, bytes_max * COPIES);
        let cut = self
            .ctx
            .store
            .read(move |store| cut_chunk(&*store.view(), group_id, &progress.next_key, bytes_max));
        let cut = cut.await.map_err(|error| match error {
            crate::Error::State(error) => self.ctx.store.read_failed(&error),
            other => failure(other),
        })?;
        if cut.position.index < start.index {
            return Err(unavailable("its replica was replaced during the call"));
        }
        if cut.position.extent != start.extent {
            return Err(unavailable("the shard was split, so the base will start over"));
        }
        let bytes = cut.rows.bytes().len();
        let is_last = cut.is_last;
        charge.resize(bytes * COPIES);
        self.limits.count_read(began, bytes, rate);

        let chunk = repository.put_chunk(&base_id, cut).await.map_err(failure)?;
        counter!("backup_stored_bytes", "kind" => "base").increment(chunk.stored_bytes);
        Ok(CopiedChunk {
            chunk: Some(chunk),
            row_bytes: bytes as u64,
            is_last,
        })
    }
}

fn failure(error: impl std::error::Error) -> Rejection {
    unavailable(&error.to_string())
}
