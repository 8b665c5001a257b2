//! Reads a segment batch by batch and distinguishes a torn write from corruption.
//!
//! `recover.rs` uses it when the log is opened. A *segment* is a part of the log that fills one file, and a *batch* is
//! one write to it. A batch is *torn* if a crash left only some of its sectors on disk. A *session* is one opening of
//! the log, and each sector names the session that wrote it.
//!
//! # Contract
//! Batch n + 1 is written only after batch n is synced, so only the last batch can be torn or unacknowledged. A tail
//! that is lost entirely looks like the end of the log here; [`super::recover`] detects that case with the sync
//! watermark. In the tables, n is the batch number expected at the current offset.
//!
//! | first sector | result |
//! | --- | --- |
//! | blank, or from a batch before n | end of the log; corruption if a later sector is from a batch after n |
//! | from a batch after n | corruption: batch n was synced but is missing |
//! | bad checksum | corruption: a crash never tears a sector |
//! | from batch n, with an invalid header or the wrong segment or hash chain | corruption |
//! | from batch n | depends on the remaining sectors |
//!
//! | remaining sectors | result |
//! | --- | --- |
//! | all from batch n and the same session | complete batch |
//! | some blank, older or from another session | torn: end of the log, unless a later sector is from a batch after n |
//! | some with a bad checksum, the rest from batch n | corruption |
//! | some from a batch after n | corruption |

use std::sync::Arc;

use super::batch::{self, Header};
use super::error::Corruption;
use super::files::SegmentFile;
use super::sector::{self, SECTOR, Sector};

/// A cursor over the batches of one segment.
pub(super) struct Scan {
    pub(super) file: Arc<SegmentFile>,
    bytes: Vec<u8>,
    segment: u64,
    /// Offset of the next batch.
    at: usize,
    /// Number of the next batch.
    number: u64,
    /// Hash chain preceding the next batch, if known.
    hash_chain: Option<u64>,
}

/// A complete batch.
pub(super) struct ScannedBatch {
    pub(super) offset: usize,
    /// The batch's header and records, without the headers of its sectors.
    pub(super) stream: Vec<u8>,
    /// Bytes that the batch occupies in the file.
    pub(super) extent: usize,
    pub(super) begins_segment: bool,
}

impl Scan {
    /// Loads a segment whose first batch is `number`. `hash_chain` is the chain preceding that batch, if known.
    pub(super) fn open(
        file: &Arc<SegmentFile>,
        segment: u64,
        number: u64,
        hash_chain: Option<u64>,
    ) -> Result<Self, Corruption> {
        let mut bytes = vec![0; usize::try_from(file.bytes).unwrap_or(usize::MAX)];
        let read = file
            .file
            .read_at(&mut bytes, 0)
            .map_err(|error| file.unreadable(0, &error))?;
        bytes.truncate(read);
        Ok(Self {
            file: Arc::clone(file),
            bytes,
            segment,
            at: 0,
            number,
            hash_chain,
        })
    }

    /// Returns the end offset of the batches read so far.
    pub(super) fn end(&self) -> u64 {
        self.at as u64
    }

    /// Returns the number that the next batch must have.
    pub(super) fn next_number(&self) -> u64 {
        self.number
    }

    pub(super) fn hash_chain(&self) -> Option<u64> {
        self.hash_chain
    }

    /// Returns raw bytes of the file.
    pub(super) fn bytes(&self, offset: usize, len: usize) -> &[u8] {
        self.bytes.get(offset..offset + len).unwrap_or_default()
    }

    /// Returns the next batch, or `None` at a possible end of the log. Use [`Scan::ends_here`] to confirm the end.
    pub(super) fn next(&mut self) -> Result<Option<ScannedBatch>, Corruption> {
        let number = self.number;
        let session = match self.inspect(self.at) {
            Sector::Blank => return Ok(None),
            Sector::Corrupt => return Err(self.corruption(self.at, "the first sector of a batch is corrupt")),
            Sector::Written { number: other, .. } if other < number => return Ok(None),
            Sector::Written { number: other, .. } if other > number => {
                return Err(self.corruption(self.at, &format!("found batch {other} where batch {number} belongs")));
            }
            Sector::Written { session, .. } => session,
        };

        let Some(header) = Header::decode(sector::payload(self.sector(self.at))) else {
            return Err(self.corruption(self.at, "the batch has no valid header"));
        };
        if header.segment != self.segment || header.begins_segment != (self.at == 0) {
            return Err(self.corruption(
                self.at,
                &format!("found a misplaced batch from segment {}", header.segment),
            ));
        }
        if self
            .hash_chain
            .is_some_and(|hash_chain| hash_chain != header.hash_chain)
        {
            return Err(self.corruption(self.at, &format!("batch {number} does not follow the previous batch")));
        }
        if !self.is_complete(session, sector::count(header.len))? {
            return Ok(None);
        }

        let offset = self.at;
        let extent = sector::extent(header.len);
        let sealed = self.bytes(offset, extent);
        let hash_chain = batch::hash_chain_after(header.hash_chain, sealed);
        let mut stream = Vec::with_capacity(extent);
        for sector in sealed.chunks(SECTOR) {
            stream.extend_from_slice(sector::payload(sector));
        }
        stream.truncate(header.len);

        self.at = offset + extent;
        self.number = number + 1;
        self.hash_chain = Some(hash_chain);
        Ok(Some(ScannedBatch {
            offset,
            stream,
            extent,
            begins_segment: header.begins_segment,
        }))
    }

    /// Confirms that the log ends here by checking that no batch after the expected one exists. Returns whether torn
    /// parts of the expected batch are present.
    pub(super) fn ends_here(&self) -> Result<bool, Corruption> {
        match sector::newest(self.bytes.get(self.at..).unwrap_or_default(), self.end(), self.number) {
            Some(number) if number > self.number => {
                let what = format!(
                    "batch {} is corrupt: it must have been synced, because batch {number} exists",
                    self.number
                );
                Err(self.corruption(self.at, &what))
            }
            torn => Ok(torn.is_some()),
        }
    }

    pub(super) fn corruption(&self, at: usize, what: &str) -> Corruption {
        self.file.corruption(at as u64, what)
    }

    /// Checks the sectors of the next batch, whose first sector is valid. Returns `false` if the batch is torn.
    fn is_complete(&self, session: u32, count: usize) -> Result<bool, Corruption> {
        let mut torn = false;
        let mut corrupt = None;
        for at in (self.at..).step_by(SECTOR).take(count) {
            match self.inspect(at) {
                Sector::Blank => torn = true,
                Sector::Corrupt => corrupt = corrupt.or(Some(at)),
                Sector::Written { session: same, number } if number == self.number && same == session => {}
                Sector::Written { number, .. } if number > self.number => {
                    let what = format!("found a sector of batch {number} inside batch {}", self.number);
                    return Err(self.corruption(at, &what));
                }
                Sector::Written { .. } => torn = true,
            }
        }
        match corrupt {
            Some(at) if !torn => Err(self.corruption(at, &format!("a sector of batch {} is corrupt", self.number))),
            _ => Ok(!torn),
        }
    }

    fn inspect(&self, at: usize) -> Sector {
        sector::inspect(self.sector(at), at as u64)
    }

    /// Returns the sector at offset `at`, which may be short at the end of the file.
    fn sector(&self, at: usize) -> &[u8] {
        let rest = self.bytes.get(at..).unwrap_or_default();
        rest.get(..SECTOR).unwrap_or(rest)
    }
}
