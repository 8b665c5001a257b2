//! The sync watermark: a small file next to the log's directory that records the last synced batch.
//!
//! `writer.rs` writes it, and `recover.rs` checks it when the log is opened. A *batch* is one write to the log, and a
//! *segment* is a part of the log that fills one file. The *slots* of this file are unrelated to a shard's slots.
//!
//! # Contract
//! From the segments alone, recovery cannot tell whether the last batches were lost or were never written. The
//! watermark makes that possible:
//! - It is written after a batch is synced and before its callbacks run. It therefore never claims more than is
//!   durable, and after a process crash it covers everything that was acknowledged.
//! - It is not synced on the commit path. It is synced on open, on close, when a segment begins, and every
//!   [`SYNC_EVERY`] in the background, so after a power loss it may lag by that much.
//! - It is stored outside the directory, so it also detects that the whole directory was replaced by an older copy.
//!
//! The file has two slots in separate pages, which are written alternately. The kernel may write a page back while it
//! is being changed, which can tear one slot but not both. The valid slot with the higher batch number wins. Each slot
//! is one sector (integers are little-endian):
//!
//! | bytes | content |
//! | --- | --- |
//! | 0..4 | CRC32C of bytes 4..512 |
//! | 4..8 | magic |
//! | 8..16 | number of the last synced batch, or 0 if there is none |
//! | 16..24 | hash chain after that batch |
//! | 24..32 | segment that contains that batch |
//! | 32..40 | length of that segment's file |
//! | 40..512 | file numbers (4 bytes each) of that segment and its predecessors; 0 if unknown |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::error::{Corruption, LogError};
use super::files::SegmentFile;
use super::sector::SECTOR;
use crate::vfs::{Open, Vfs, VfsFile, create_temporary};

/// How long a written watermark may stay unsynced.
pub(super) const SYNC_EVERY: Duration = Duration::from_secs(1);

const MAGIC: [u8; 4] = *b"BLM1";
/// Offset of the second slot.
const PAGE: usize = 4096;
/// Length of the part of a slot that precedes the file numbers.
const FIXED: usize = 40;
const FILES_MAX: usize = (SECTOR - FIXED) / 4;

/// An operator writes this text into the watermark file to have the watermark rebuilt from the segments. Unlike a
/// missing or empty file, this content cannot result from corruption.
const REBUILD: &[u8] = b"rebuild";

/// Returns the path of the sync watermark for the log in `dir`.
pub fn sync_watermark_path(dir: &Path) -> PathBuf {
    dir.with_extension("mark")
}

/// The position up to which the log is synced.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) batch: u64,
    pub(super) hash_chain: u64,
    pub(super) segment: u64,
    pub(super) segment_bytes: u64,
    /// File numbers of recent segments, newest first. Only used to name a missing file in errors.
    files: Vec<u32>,
}

impl Position {
    /// Advances to the next segment, which is stored in `file`.
    pub(super) fn enter(&mut self, segment: u64, file: &SegmentFile) {
        self.files.truncate(FILES_MAX - 1);
        self.files.insert(0, file.number().unwrap_or(0));
        self.segment = segment;
        self.segment_bytes = file.bytes;
    }

    /// Returns the number of the file that held `segment`, if it is recorded.
    pub(super) fn file_of(&self, segment: u64) -> Option<u32> {
        let age = usize::try_from(self.segment.checked_sub(segment)?).ok()?;
        self.files.get(age).copied().filter(|number| *number != 0)
    }

    fn encode(&self) -> Vec<u8> {
        let mut slot = Vec::with_capacity(SECTOR);
        slot.extend_from_slice(&[0; 4]);
        slot.extend_from_slice(&MAGIC);
        for field in [self.batch, self.hash_chain, self.segment, self.segment_bytes] {
            slot.extend_from_slice(&field.to_le_bytes());
        }
        for number in &self.files {
            slot.extend_from_slice(&number.to_le_bytes());
        }
        slot.resize(SECTOR, 0);
        let (crc, body) = slot.split_at_mut(4);
        crc.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
        slot
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (crc, body) = bytes.get(..SECTOR)?.split_first_chunk::<4>()?;
        if u32::from_le_bytes(*crc) != crc32c::crc32c(body) {
            return None;
        }
        let (fields, files) = body.strip_prefix(&MAGIC)?.split_at_checked(FIXED - 8)?;
        let mut fields = fields.as_chunks::<8>().0.iter().map(|field| u64::from_le_bytes(*field));
        Some(Self {
            batch: fields.next()?,
            hash_chain: fields.next()?,
            segment: fields.next()?,
            segment_bytes: fields.next()?,
            files: files
                .as_chunks::<4>()
                .0
                .iter()
                .map(|number| u32::from_le_bytes(*number))
                .collect(),
        })
    }
}

/// Reads the watermark. Returns `None` if the file is missing and not `required`, or if the operator requested a
/// rebuild.
pub(super) fn read(vfs: &dyn Vfs, path: &Path, how: Open, required: bool) -> Result<Option<Position>, LogError> {
    let corrupt = |what: String| {
        LogError::from(Corruption {
            file: path.to_owned(),
            offset: 0,
            what,
        })
    };
    let unreadable = |error: io::Error| {
        corrupt(format!(
            "the record of how far the log was synced cannot be read: {error}"
        ))
    };
    let file = match vfs.open(path, how) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound && !required => return Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(unreadable(error)),
        // Other errors, such as missing permissions, do not indicate corruption.
        Err(error) => return Err(LogError::Open(error.to_string().into())),
    };
    let mut bytes = vec![0; PAGE + SECTOR];
    let read = file.read_at(&mut bytes, 0).map_err(unreadable)?;
    bytes.truncate(read);
    if bytes.trim_ascii() == REBUILD {
        tracing::warn!(
            path = %path.display(),
            "rebuilding the record of how far the log was synced; entries lost from its end cannot be detected"
        );
        return Ok(None);
    }
    let slots = bytes.chunks(PAGE).filter_map(Position::decode);
    let newest = slots.max_by_key(|position| position.batch);
    newest
        .map(Some)
        .ok_or_else(|| corrupt("the record of how far the log was synced is corrupt".to_owned()))
}

/// The open watermark file. One thread writes it; another may sync it.
#[derive(Debug)]
pub(super) struct SyncWatermark {
    pub(super) path: PathBuf,
    file: Arc<dyn VfsFile>,
    unsynced: Mutex<Unsynced>,
}

/// Tracks what has been written since the last sync started.
#[derive(Debug, Default)]
struct Unsynced {
    batch: bool,
    segment: bool,
}

impl SyncWatermark {
    /// Stores `position` durably. If the existing file `was_valid`, it is overwritten in place, which works on a full
    /// disk. Otherwise it is replaced atomically, so that a crash never leaves a watermark without a valid slot.
    pub(super) fn store(vfs: &dyn Vfs, path: PathBuf, position: &Position, was_valid: bool) -> io::Result<Self> {
        let mut page = position.encode();
        page.resize(PAGE, 0);
        let (target, file) = match was_valid {
            true => (path.clone(), vfs.open(&path, Open::Existing)?),
            false => create_temporary(vfs, &path, |head| Position::decode(head).is_some())?,
        };
        file.write_at(&page.repeat(2), 0)?;
        file.sync_all()?;
        if !was_valid {
            vfs.rename(&target, &path)?;
        }
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        vfs.sync_dir(parent.unwrap_or(Path::new(".")))?;
        Ok(Self {
            path,
            file,
            unsynced: Mutex::default(),
        })
    }

    /// Records that a batch has been synced. Does not sync the watermark itself.
    pub(super) fn write(&self, position: &Position, begins_segment: bool) -> io::Result<()> {
        self.file
            .write_at(&position.encode(), position.batch % 2 * PAGE as u64)?;
        let mut unsynced = self.unsynced.lock();
        unsynced.batch = true;
        unsynced.segment |= begins_segment;
        Ok(())
    }

    /// Returns whether a new segment has begun since the last sync.
    pub(super) fn has_unsynced_segment(&self) -> bool {
        self.unsynced.lock().segment
    }

    /// Makes the watermark durable, if it changed.
    pub(super) fn sync(&self) -> io::Result<()> {
        let changed = std::mem::take(&mut *self.unsynced.lock()).batch;
        if changed { self.file.sync_data() } else { Ok(()) }
    }
}
