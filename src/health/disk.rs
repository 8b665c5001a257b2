//! Monitors free disk space, so that a node sheds load before its disk is full.
//!
//! # Contract
//! Below 5 % or 1 GiB of free space, whichever is less, the node rejects new workflows and transfers its leaderships.
//! It resumes once free space is 25 % above that threshold. A ballast file reserves some space. It is deleted if the
//! disk is full at startup, so that the node can open its files and be repaired.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bristlecone_storage::vfs::{FileType, Open, Space, Vfs};

const FREE_BYTES_MIN: u64 = 1 << 30;
const BALLAST_BYTES: u64 = 64 << 20;

/// Tracks the disk usage of the data directory and manages its ballast file.
#[derive(Debug)]
pub struct Disk {
    vfs: Arc<dyn Vfs>,
    /// The data directory, or `None` for an in-memory node.
    dir: Option<PathBuf>,
    free: AtomicU64,
    used: AtomicU64,
    size: AtomicU64,
}

impl Disk {
    /// Creates a monitor for `dir`, which is `None` for an in-memory node.
    pub fn new(vfs: Arc<dyn Vfs>, dir: Option<&Path>) -> Self {
        Self {
            vfs,
            dir: dir.map(Path::to_path_buf),
            free: AtomicU64::new(0),
            used: AtomicU64::new(0),
            size: AtomicU64::new(0),
        }
    }

    /// Deletes the ballast file if the disk is full, or creates it if there is plenty of space.
    pub fn manage_ballast(&self) {
        let Some(dir) = &self.dir else { return };
        let ballast = dir.join("ballast");
        let Ok(space) = self.vfs.space(dir) else { return };
        let held = match self.vfs.file_type(&ballast) {
            Ok(Some(FileType::File(BALLAST_BYTES))) => true,
            // A crash can leave the ballast file empty.
            Ok(None | Some(FileType::File(0))) => false,
            Ok(Some(_)) => {
                return tracing::warn!(path = %ballast.display(), "ballast file not created: another file has its name");
            }
            Err(error) => return tracing::warn!(%error, "failed to inspect the ballast file"),
        };
        // The disk counts as full below twice the ballast's size, because the next log segment alone needs as much
        // space as the ballast.
        if held && space.free < BALLAST_BYTES * 2 {
            tracing::warn!("disk is full; deleting the ballast file");
            drop(self.vfs.remove(&ballast));
        } else if !held && space.free > free_min(space) + BALLAST_BYTES * 2 {
            // The ballast is only a reserve, so failing to create it is not fatal.
            let reserved = self.vfs.open(&ballast, Open::Create).and_then(|file| file.allocate(BALLAST_BYTES));
            if let Err(error) = reserved {
                tracing::warn!(%error, path = %ballast.display(), "failed to create the ballast file");
                // Remove a partly allocated file. Its size is wrong, so it would later be mistaken for an unrelated
                // file with the same name.
                drop(self.vfs.remove(&ballast));
            }
        }
    }

    /// Records that this node uses `used` bytes, measures free space, and returns the reason to shed load, if any. If
    /// the node is already `shedding`, it continues until free space is 25 % above the threshold.
    pub fn check(&self, used: u64, shedding: bool) -> Option<String> {
        self.used.store(used, Ordering::Relaxed);
        let dir = self.dir.as_ref()?;
        let space = self.vfs.space(dir).ok()?;
        self.free.store(space.free, Ordering::Relaxed);
        self.size.store(space.total, Ordering::Relaxed);
        let needed = if shedding { free_min(space) / 4 * 5 } else { free_min(space) };
        (space.free < needed)
            .then(|| format!("the disk has {} MiB free, {} are needed", space.free >> 20, free_min(space) >> 20))
    }

    /// Returns the bytes used by this node and the bytes free, as of the last check.
    pub fn usage(&self) -> (u64, u64) {
        (self.used.load(Ordering::Relaxed), self.free.load(Ordering::Relaxed))
    }

    /// Returns the size of the file system in bytes, as of the last check. It is 0 for an in-memory node.
    pub fn size(&self) -> u64 {
        self.size.load(Ordering::Relaxed)
    }
}

/// Returns the free bytes below which a node sheds load.
pub fn free_min(space: Space) -> u64 {
    (space.total / 20).min(FREE_BYTES_MIN)
}
