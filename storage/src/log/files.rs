//! Creation, reuse and deletion of segment files. A *segment* is a numbered part of the Raft log that fills one file. A
//! *spare* is a file that is ready for the next segment. The log's writer takes spares, and its garbage collector
//! (`gc.rs`) creates and deletes them.
//!
//! # Contract
//! A file is never renamed once it has its final name, `<number>.seg`. Files are reused, so a file's first batch
//! records which segment the file currently holds. A new file is zero-filled and synced before it gets its final name,
//! so later writes never change file metadata. A reused file is not cleared: the numbers of the batches, which are the
//! log's units of writing, distinguish its stale data from new data. A *retired* file is deleted instead of being
//! reused (`erasure.rs`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bristlecone_runtime::planted;
use parking_lot::Mutex;

use super::error::Corruption;
use super::sector::SECTOR;
use crate::vfs::{Open, Vfs, VfsFile};

/// Bytes written per sync when zero-filling a new file.
const FILL_CHUNK_BYTES: usize = 1 << 20;

/// Extensions of a complete segment file and of one that is still being created.
pub(super) const SEGMENT_EXTENSION: &str = "seg";
const TEMP_EXTENSION: &str = "new";

/// Returns whether `name` is a file name that the log uses in its directory.
pub fn is_log_file(name: &str) -> bool {
    parse_name(name).is_some()
}

/// Splits a segment file name into its number and extension.
fn parse_name(name: &str) -> Option<(u64, &str)> {
    let (digits, extension) = name.split_once('.')?;
    let number: u64 = digits.parse().ok()?;
    (format!("{number:08}") == digits && [SEGMENT_EXTENSION, TEMP_EXTENSION].contains(&extension))
        .then_some((number, extension))
}

/// An open segment file. Readers hold a clone of the `Arc`, which prevents the file from being reused.
#[derive(Debug)]
pub(super) struct SegmentFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn VfsFile>,
    /// File length, rounded down to whole sectors.
    pub(super) bytes: u64,
}

impl SegmentFile {
    /// Returns the number in the file name.
    pub(super) fn number(&self) -> Option<u32> {
        self.path.file_stem()?.to_str()?.parse().ok()
    }

    pub(super) fn corruption(&self, offset: u64, what: &str) -> Corruption {
        Corruption {
            file: self.path.clone(),
            offset,
            what: what.to_owned(),
        }
    }

    pub(super) fn unreadable(&self, offset: u64, error: &io::Error) -> Corruption {
        self.corruption(offset, &format!("read failed: {error}"))
    }
}

/// The log directory and its pool of spare files.
#[derive(Debug)]
pub(super) struct Files {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    spares: Mutex<Spares>,
    /// Total size of all segment files.
    bytes: AtomicU64,
    /// The files with a lower number are retired.
    retired_below: AtomicU64,
}

#[derive(Debug, Default)]
struct Spares {
    files: Vec<Arc<SegmentFile>>,
    next_name: u64,
}

impl Files {
    /// Opens all segment files in `dir`, creating the directory if needed. Removes partly created files and ignores
    /// foreign ones. Syncs the directory, because a previous process may have crashed before doing so.
    pub(super) fn open(vfs: Arc<dyn Vfs>, dir: PathBuf) -> io::Result<(Self, Vec<Arc<SegmentFile>>)> {
        vfs.create_dir_all(&dir)?;
        for name in vfs.list(&dir)? {
            if matches!(parse_name(&name), Some((_, TEMP_EXTENSION))) {
                vfs.remove(&dir.join(name))?;
            }
        }
        vfs.sync_dir(&dir)?;
        Self::find(vfs, dir, Open::Existing)
    }

    /// Opens all segment files in `dir` as `how` says, and changes nothing.
    pub(super) fn find(vfs: Arc<dyn Vfs>, dir: PathBuf, how: Open) -> io::Result<(Self, Vec<Arc<SegmentFile>>)> {
        let mut found = Vec::new();
        let mut next_name = 1;
        let mut bytes = 0;
        for name in vfs.list(&dir)? {
            let Some((number, SEGMENT_EXTENSION)) = parse_name(&name) else {
                continue;
            };
            next_name = next_name.max(number.saturating_add(1));
            let path = dir.join(&name);
            let file = vfs.open(&path, how)?;
            let whole = file.len()? / SECTOR as u64 * SECTOR as u64;
            bytes += whole;
            found.push(Arc::new(SegmentFile {
                path,
                file,
                bytes: whole,
            }));
        }

        let spares = Mutex::new(Spares {
            files: Vec::new(),
            next_name,
        });
        Ok((
            Self {
                vfs,
                dir,
                spares,
                bytes: AtomicU64::new(bytes),
                retired_below: AtomicU64::new(0),
            },
            found,
        ))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.vfs.space(&self.dir).map_or(u64::MAX, |space| space.free)
    }

    pub(super) fn spares(&self) -> usize {
        self.spares.lock().files.len()
    }

    pub(super) fn spare_bytes(&self) -> u64 {
        self.spares.lock().files.iter().map(|spare| spare.bytes).sum()
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the segment file with this number.
    pub(super) fn path_of(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{number:08}.{SEGMENT_EXTENSION}"))
    }

    /// Returns a file of length `bytes` for a new segment: a spare if one is available, otherwise a new file.
    pub(super) fn take(&self, bytes: u64) -> io::Result<Arc<SegmentFile>> {
        let is_being_read =
            |spare: &Arc<SegmentFile>| Arc::strong_count(spare) > 1 && !planted!(SegmentReusedDuringRead);
        let fits = |spare: &Arc<SegmentFile>| self.is_reusable(spare, bytes) && !is_being_read(spare);
        let mut spares = self.spares.lock();
        if let Some(at) = spares.files.iter().position(fits) {
            return Ok(spares.files.swap_remove(at));
        }
        drop(spares);
        self.create(bytes)
    }

    /// Adds the file of a freed segment to the spare pool.
    pub(super) fn add_spare(&self, file: Arc<SegmentFile>) {
        self.spares.lock().files.push(file);
    }

    /// Creates a spare file unless there already is one of length `bytes`.
    pub(super) fn prepare(&self, bytes: u64) -> io::Result<()> {
        if self
            .spares
            .lock()
            .files
            .iter()
            .any(|spare| self.is_reusable(spare, bytes))
        {
            return Ok(());
        }
        let file = self.create(bytes)?;
        self.add_spare(file);
        Ok(())
    }

    /// Deletes all spare files except for at most `kept` of length `bytes`.
    pub(super) fn trim(&self, kept: usize, bytes: u64) -> io::Result<()> {
        let mut fitting = 0;
        let surplus = |spare: &mut Arc<SegmentFile>| {
            let is_reusable = self.is_reusable(spare, bytes);
            fitting += usize::from(is_reusable);
            !is_reusable || fitting > kept
        };
        let surplus: Vec<_> = self.spares.lock().files.extract_if(.., surplus).collect();
        for file in &surplus {
            self.vfs.remove(&file.path)?;
            self.bytes.fetch_sub(file.bytes, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Retires all existing files, and returns the number of the next file.
    pub(super) fn retire_all(&self) -> u64 {
        let spares = self.spares.lock();
        self.retired_below.store(spares.next_name, Ordering::Relaxed);
        spares.next_name
    }

    /// Returns whether all files with a number below `first_kept` are durably deleted.
    pub(super) fn are_deleted_below(&self, first_kept: u64) -> io::Result<bool> {
        let names = self.vfs.list(&self.dir)?;
        if names
            .iter()
            .any(|name| parse_name(name).is_some_and(|(number, _)| number < first_kept))
        {
            return Ok(false);
        }
        self.vfs.sync_dir(&self.dir)?;
        Ok(true)
    }

    /// Returns whether `spare` can hold a segment of length `bytes`.
    fn is_reusable(&self, spare: &SegmentFile, bytes: u64) -> bool {
        let retired_below = self.retired_below.load(Ordering::Relaxed);
        spare.bytes == bytes && spare.number().map_or(0, u64::from) >= retired_below
    }

    fn create(&self, bytes: u64) -> io::Result<Arc<SegmentFile>> {
        let name = {
            let mut spares = self.spares.lock();
            spares.next_name += 1;
            format!("{:08}", spares.next_name - 1)
        };
        let temp_path = self.dir.join(format!("{name}.{TEMP_EXTENSION}"));
        let path = self.dir.join(format!("{name}.{SEGMENT_EXTENSION}"));

        let file = self.vfs.open(&temp_path, Open::CreateNew)?;
        if let Err(error) = self.zero_fill(&*file, bytes) {
            // Free the space. If this fails too, the file is removed the next time the log is opened.
            let _ = self.vfs.remove(&temp_path);
            return Err(error);
        }

        self.vfs.rename(&temp_path, &path)?;
        if !planted!(SegmentNameNotSynced) {
            self.vfs.sync_dir(&self.dir)?;
        }
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(Arc::new(SegmentFile { path, file, bytes }))
    }

    fn zero_fill(&self, file: &dyn VfsFile, bytes: u64) -> io::Result<()> {
        file.allocate(bytes)?;
        if !file.benefits_from_zero_fill() {
            return file.sync_all();
        }
        let zeros = vec![0; FILL_CHUNK_BYTES];
        let mut at = 0;
        while at < bytes {
            let count = (bytes - at).min(FILL_CHUNK_BYTES as u64);
            let zeros = usize::try_from(count).ok().and_then(|count| zeros.get(..count));
            file.write_pages_at(zeros.expect("count is at most the buffer's length"), at)?;
            // Sync in small steps so that the log's commits do not queue behind one large sync.
            file.sync_data()?;
            at += count;
        }
        file.sync_all()
    }
}
