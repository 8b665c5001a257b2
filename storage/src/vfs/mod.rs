//! A file system abstraction that lets the same code run on a real or a simulated disk.
//!
//! # Contract
//! - [`RealVfs`] uses the operating system. [`ModelVfs`] is an in-memory disk that can simulate power loss. Both must
//!   pass the same conformance suite (`conformance.rs`).
//! - Written bytes are durable only after the file is synced. Creating, renaming or removing a file is durable only
//!   after [`Vfs::sync_dir`] on its directory.
//! - After a failed sync, the state of the disk is unknown, and a later successful sync does not cover the affected
//!   bytes. A failed sync must therefore never be retried; the process must exit.
//! - A power loss may preserve only part of an unsynced write. Each aligned block of [`SECTOR`] bytes is either
//!   written completely or not at all.
//! - All calls are blocking.
//!
//! RocksDB does not use this abstraction; [`crate::state`] has a separate model.

pub mod corruption;
mod model;
mod model_disk;
mod real;

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod model_tests;

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use model::{Counts, ModelVfs};
pub use real::RealVfs;

/// Size in bytes of the unit that is written atomically, even during a power loss.
pub const SECTOR: usize = 512;

/// A file system.
///
/// Paths refer to files unless a method says otherwise. Errors use the same kinds as `std::fs`, such as `NotFound`,
/// `AlreadyExists` and `StorageFull`, and any method may fail with an I/O error. Errors from [`RealVfs`] name the path.
pub trait Vfs: Debug + Send + Sync + 'static {
    /// Opens a file for reading and, except with [`Open::ReadOnly`], for writing.
    ///
    /// # Errors
    /// `NotFound` or `AlreadyExists` if the file does not meet the requirement of `how`, or `StorageFull`.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn VfsFile>>;

    /// Atomically renames a file within its directory, replacing any file at `to`. Durable after [`Vfs::sync_dir`].
    ///
    /// # Errors
    /// `InvalidInput` if the directories differ, or `NotFound` if `from` does not exist.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Open handles remain usable. Durable after [`Vfs::sync_dir`].
    ///
    /// # Errors
    /// `NotFound` if the file does not exist.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory recursively, if it exists. Durable after [`Vfs::sync_dir`] on its parent.
    ///
    /// This includes the files that an open store or an abandoned blocking task creates meanwhile.
    ///
    /// # Errors
    /// An entry cannot be removed, or new ones keep appearing.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Returns the sorted names of the files and subdirectories in `dir`.
    ///
    /// # Errors
    /// `NotFound` if the directory does not exist.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Returns whether a file or directory exists at `path`.
    ///
    /// # Errors
    /// Fails if the path cannot be accessed.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Returns the type of the entry at `path` without following a symbolic link, or `None` if there is no entry.
    ///
    /// # Errors
    /// Fails if the path cannot be accessed.
    fn file_type(&self, path: &Path) -> io::Result<Option<FileType>>;

    /// Durably creates a directory and any missing parents. Succeeds if the directory already exists.
    ///
    /// # Errors
    /// Fails if a path component is not a directory or cannot be created or synced.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Makes the entries of a directory durable.
    ///
    /// # Errors
    /// `NotFound` if the directory does not exist, or the error of the failed sync.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the free and total space of the file system that contains `dir`.
    ///
    /// # Errors
    /// `NotFound` if the directory does not exist.
    fn space(&self, dir: &Path) -> io::Result<Space>;

    /// Takes an exclusive lock on a directory, which is held until the guard is dropped or the process exits.
    ///
    /// # Errors
    /// `WouldBlock` if this or another process already holds the lock.
    fn lock(&self, dir: &Path) -> io::Result<Box<dyn DirLock>>;

    /// Like [`Vfs::lock`], but changes nothing, so it works on a read-only file system. Returns `None` if the directory
    /// has no lock file, in which case no process uses it.
    ///
    /// # Errors
    /// As for [`Vfs::lock`].
    fn lock_read_only(&self, dir: &Path) -> io::Result<Option<Box<dyn DirLock>>> {
        self.lock(dir).map(Some)
    }
}

/// An open file. All offsets and lengths are in bytes.
pub trait VfsFile: Debug + Send + Sync + 'static {
    /// Reads into `buffer` starting at `offset` and returns the number of bytes read. The read is short only at the
    /// end of the file.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`, with a single system call if possible. Extends the file as needed.
    ///
    /// # Errors
    /// `StorageFull` or another I/O error. Any part of the data may have been written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Like [`VfsFile::write_at`], for a range that will later be overwritten and synced in small pieces.
    ///
    /// # Errors
    /// As for [`VfsFile::write_at`].
    fn write_pages_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)
    }

    /// Extends the file with zeros to at least `len` bytes and reserves the disk space.
    ///
    /// # Errors
    /// `StorageFull` or another I/O error.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Sets the file's length. Extending it adds zeros without reserving disk space.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn truncate(&self, len: u64) -> io::Result<()>;

    /// Returns the file's length.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the file's length is zero.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Makes the file's contents and length durable.
    ///
    /// # Errors
    /// Fails on an I/O error. Never retry a failed sync, because the data may already be lost.
    fn sync_data(&self) -> io::Result<()>;

    /// Like [`VfsFile::sync_data`], but also syncs all file metadata.
    ///
    /// # Errors
    /// As for [`VfsFile::sync_data`].
    fn sync_all(&self) -> io::Result<()>;

    /// Returns whether zero-filling allocated space speeds up later writes. It does on a real disk, where the first
    /// write to each allocated block also updates file system metadata.
    fn benefits_from_zero_fill(&self) -> bool {
        true
    }

    /// Returns how long the next sync should take on a simulated disk. An async caller sleeps this long on tokio's
    /// clock before calling [`VfsFile::sync_data`]. Zero for a real disk, where the sync call itself blocks.
    /// [`Duration::MAX`] means that the disk hangs until this returns another value.
    fn sync_delay(&self) -> Duration {
        Duration::ZERO
    }
}

/// The guard returned by [`Vfs::lock`]. Dropping it releases the lock.
pub trait DirLock: Debug + Send + Sync {}

/// Whether [`Vfs::open`] requires or creates the file. Only its owner may access a new file (mode 0600).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// The file must exist.
    Existing,
    /// The file must exist, and will not be written. This works on a read-only file system.
    ReadOnly,
    /// The file is created if it does not exist.
    Create,
    /// The file is created and must not already exist.
    CreateNew,
}

/// The type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileType {
    /// A regular file of this many bytes.
    File(u64),
    /// A directory.
    Directory,
    /// A symbolic link, pipe, socket or device. A node creates none of these.
    Other,
}

/// The capacity of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Space available to an unprivileged process.
    pub free: u64,
    /// Total size.
    pub total: u64,
}

/// Creates an empty temporary file that the caller will rename to `target`. Only its owner may access it.
///
/// The file is named `<target>.new`. If an unrelated file has that name, it is named `<target>.new1`, and so on. A file
/// left over from an interrupted attempt is replaced. A file counts as a leftover if its first sector is blank or
/// satisfies `is_own`.
///
/// # Errors
/// Fails if a directory has the temporary name, or on an I/O error.
pub fn create_temporary(
    vfs: &dyn Vfs,
    target: &Path,
    is_own: impl Fn(&[u8]) -> bool,
) -> io::Result<(PathBuf, Arc<dyn VfsFile>)> {
    let mut path = target.with_added_extension("new");
    for attempt in 1.. {
        match vfs.file_type(&path)? {
            None => break,
            Some(FileType::Other) => {}
            Some(FileType::File(_) | FileType::Directory) => {
                let head = read_head(vfs, &path, SECTOR)?;
                if head.iter().all(|byte| *byte == 0) || is_own(&head) {
                    vfs.remove(&path)?;
                    break;
                }
            }
        }
        path = target.with_added_extension(format!("new{attempt}"));
    }
    let file = vfs.open(&path, Open::CreateNew)?;
    Ok((path, file))
}

/// Reads up to `bytes_max` bytes from the start of a file.
///
/// # Errors
/// Fails if the file cannot be opened or read. The error names the file.
pub fn read_head(vfs: &dyn Vfs, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; bytes_max];
    let read = vfs
        .open(path, Open::ReadOnly)?
        .read_at(&mut bytes, 0)
        .map_err(failed("read", path))?;
    bytes.truncate(read);
    Ok(bytes)
}

/// Adds the operation and path to an error's message, preserving its kind.
fn failed<'a>(operation: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> io::Error + 'a {
    move |error| {
        let cause = crate::permissions::explain(path, &error);
        io::Error::new(error.kind(), format!("cannot {operation} {}: {cause}", path.display()))
    }
}

/// Fills all of `buffer` from `offset`.
///
/// # Errors
/// `UnexpectedEof` if the file is too short, or the error from [`VfsFile::read_at`].
pub fn read_exact_at(file: &dyn VfsFile, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let wanted = buffer.len();
    let read = file.read_at(buffer, offset)?;
    if read == wanted {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::UnexpectedEof,
        format!("read only {read} of {wanted} bytes at offset {offset}"),
    ))
}
