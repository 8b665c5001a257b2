//! A batch of the Raft log: the records, of any groups, that are written with one call and made durable with one sync.
//! It is unrelated to a shard's batch of rows, which is the payload of a single entry.
//!
//! A *segment* is a part of the log that fills one file. GC copies the entries that are still needed out of old
//! segments.
//!
//! # Contract
//! A batch is a header followed by records (see [`super::record`]). These bytes, called its stream, are spread over
//! one or more sectors (see [`super::sector`]). A batch's file offset is fixed when it is started, so the location of
//! each record is known as soon as it is added. The hash chain is filled in when the batch is sealed.
//!
//! Header layout (integers are little-endian):
//!
//! | bytes | content |
//! | --- | --- |
//! | 0..4 | magic |
//! | 4..8 | total length of the records |
//! | 8..16 | segment number |
//! | 16..24 | hash chain over all earlier batches |
//! | 24..28 | 1 for the first batch of a segment, otherwise 0 |
//! | 28..32 | zero |

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::group::Location;
use super::record::Record;
use super::{Done, sector};

const MAGIC: u32 = u32::from_le_bytes(*b"BLG1");

/// Length of the batch header.
pub(super) const HEADER_BYTES: usize = 32;

/// Largest buffer that is reused for the next batch.
const REUSED_BUFFER_BYTES_MAX: usize = 8 << 20;

/// An entry that segment GC relocates with this batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Move {
    pub(super) group: u64,
    pub(super) index: u64,
    pub(super) from: Location,
    pub(super) to: Location,
}

/// A batch that is being filled or is waiting to be written.
#[derive(Default)]
pub(super) struct Batch {
    /// Sequence number in the log; 0 while the batch is empty.
    pub(super) number: u64,
    pub(super) segment: u64,
    /// Offset in the segment.
    pub(super) offset: u64,
    pub(super) begins_segment: bool,
    /// Length of the stream including the header; 0 while the batch is empty.
    len: usize,
    /// Total length of the records.
    pub(super) queued: usize,
    sectors: Vec<u8>,
    frame: Vec<u8>,
    pub(super) callbacks: Vec<Done>,
    /// Whether to write the batch now, because a callback or segment GC is waiting for it.
    pub(super) urgent: bool,
    pub(super) moves: Vec<Move>,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the length that the stream would have after adding `more` bytes.
    pub(super) fn len_with(&self, more: usize) -> usize {
        self.len.max(HEADER_BYTES) + more
    }

    /// Returns the number of bytes that the batch occupies in the file.
    pub(super) fn extent(&self) -> usize {
        sector::extent(self.len)
    }

    /// Starts an empty batch at `offset` in `segment`.
    pub(super) fn start(&mut self, number: u64, segment: u64, offset: u64, begins_segment: bool) {
        self.number = number;
        self.segment = segment;
        self.offset = offset;
        self.begins_segment = begins_segment;
        sector::put(&mut self.sectors, &[0; HEADER_BYTES]);
        self.len = HEADER_BYTES;
    }

    /// Appends a record and returns its location.
    pub(super) fn put(&mut self, group: u64, record: &Record<'_>) -> Location {
        let tail = record.encode(group, &mut self.frame);
        let at = self.offset + sector::position(self.len) as u64;
        let len = self.frame.len() + tail.len();
        sector::put(&mut self.sectors, &self.frame);
        sector::put(&mut self.sectors, tail);
        self.len += len;
        self.queued += len;
        Location::new(self.segment, at, len)
    }

    /// Fills in the header and sector checksums, and returns the hash chain including this batch. `session` identifies
    /// this opening of the log.
    pub(super) fn seal(&mut self, session: u32, hash_chain: u64) -> u64 {
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.extend_from_slice(&MAGIC.to_le_bytes());
        let len = u32::try_from(self.len - HEADER_BYTES).expect("a batch is smaller than its segment, at most 1 GiB");
        header.extend_from_slice(&len.to_le_bytes());
        header.extend_from_slice(&self.segment.to_le_bytes());
        header.extend_from_slice(&hash_chain.to_le_bytes());
        header.extend_from_slice(&u32::from(self.begins_segment).to_le_bytes());
        header.extend_from_slice(&[0; 4]);
        let dest = sector::position(0)..sector::position(0) + HEADER_BYTES;
        self.sectors
            .get_mut(dest)
            .expect("a started batch has a header")
            .copy_from_slice(&header);
        sector::seal(&mut self.sectors, self.offset, session, self.number);
        hash_chain_after(hash_chain, &self.sectors)
    }

    /// Returns the bytes to write. Valid only after [`Batch::seal`].
    pub(super) fn sealed(&self) -> &[u8] {
        &self.sectors
    }

    /// Resets the batch for reuse, keeping its buffers.
    pub(super) fn recycle(mut self) -> Self {
        self.sectors.clear();
        self.callbacks.clear();
        self.moves.clear();
        if self.sectors.capacity() > REUSED_BUFFER_BYTES_MAX {
            self.sectors = Vec::new();
        }
        Self {
            sectors: self.sectors,
            frame: self.frame,
            callbacks: self.callbacks,
            moves: self.moves,
            ..Self::default()
        }
    }
}

/// Extends the hash chain with the bytes of a sealed batch.
pub(super) fn hash_chain_after(hash_chain: u64, sealed: &[u8]) -> u64 {
    xxh3_64_with_seed(sealed, hash_chain)
}

/// A decoded batch header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// Length of the stream including the header.
    pub(super) len: usize,
    pub(super) segment: u64,
    pub(super) hash_chain: u64,
    pub(super) begins_segment: bool,
}

impl Header {
    /// Decodes the header at the start of a batch's stream, or returns `None` if it is invalid.
    pub(super) fn decode(stream: &[u8]) -> Option<Self> {
        let (magic, rest) = stream.split_first_chunk::<4>()?;
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let (segment, rest) = rest.split_first_chunk::<8>()?;
        let (hash_chain, rest) = rest.split_first_chunk::<8>()?;
        let (begins, rest) = rest.split_first_chunk::<4>()?;
        let (zero, _) = rest.split_first_chunk::<4>()?;
        let begins_segment = match u32::from_le_bytes(*begins) {
            0 => false,
            1 => true,
            _ => return None,
        };
        if u32::from_le_bytes(*magic) != MAGIC || *zero != [0; 4] {
            return None;
        }
        Some(Self {
            len: HEADER_BYTES.checked_add(usize::try_from(u32::from_le_bytes(*len)).ok()?)?,
            segment: u64::from_le_bytes(*segment),
            hash_chain: u64::from_le_bytes(*hash_chain),
            begins_segment,
        })
    }
}
