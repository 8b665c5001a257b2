//! The [`Vfs`] implementation for the operating system's file system.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::io::ErrorKind::{DirectoryNotEmpty, InvalidInput, PermissionDenied, ReadOnlyFilesystem};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;

use super::{DirLock, FileType, Open, Space, Vfs, VfsFile, failed};
use crate::permissions::{explain_directory, inherit_owner};

/// The file that is locked in order to lock its directory.
const LOCK_FILE: &str = "LOCK";
/// The smallest common page size.
const PAGE: usize = 4096;
/// Bounds the removal of a directory in which files keep appearing.
const REMOVAL_PASSES_MAX: usize = 100;

/// The operating system's file system. Paths are passed through unchanged.
#[derive(Debug, Default, Clone, Copy)]
pub struct RealVfs;

impl Vfs for RealVfs {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn VfsFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600);
        match how {
            Open::Existing => {}
            Open::ReadOnly => options = read_only(),
            Open::Create => {
                options.create(true).truncate(false);
            }
            Open::CreateNew => {
                options.create_new(true);
            }
        }
        let file = open_regular(&options, path).map_err(failed("open", path))?;
        if how == Open::CreateNew {
            inherit_owner(&file, || path.with_file_name(".").metadata());
        }
        Ok(Arc::new(RealFile(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if from.parent() != to.parent() {
            return Err(io::Error::new(
                InvalidInput,
                "cannot rename a file into another directory",
            ));
        }
        fs::rename(from, to).map_err(failed("replace", to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path).map_err(failed("remove", path))
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        for _ in 0..REMOVAL_PASSES_MAX {
            match fs::remove_dir_all(dir) {
                Err(error) if error.kind() == DirectoryNotEmpty => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                other => return other.map_err(failed("remove", dir)),
            }
        }
        Err(failed("remove", dir)(DirectoryNotEmpty.into()))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
            names.push(
                entry
                    .map_err(failed("list", dir))?
                    .file_name()
                    .to_string_lossy()
                    .into_owned(),
            );
        }
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists().map_err(failed("access", path))
    }

    fn file_type(&self, path: &Path) -> io::Result<Option<FileType>> {
        match path.symlink_metadata() {
            Ok(found) if found.is_file() => Ok(Some(FileType::File(found.len()))),
            Ok(found) if found.is_dir() => Ok(Some(FileType::Directory)),
            Ok(_) => Ok(Some(FileType::Other)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("access", path)(error)),
        }
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        let exists = dir.is_dir();
        if !exists {
            if let Some(parent) = parent {
                self.create_dir_all(parent)?;
            }
            match fs::DirBuilder::new().mode(0o700).create(dir) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
                // The path is a file, or a symbolic link whose target is missing or inaccessible.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    let cause = dir.metadata().err().unwrap_or_else(|| Errno::NOTDIR.into());
                    return Err(failed(if dir.is_symlink() { "follow the link" } else { "use" }, dir)(
                        cause,
                    ));
                }
                Err(error) => {
                    let text = format!("cannot create {}: {}", dir.display(), explain_directory(dir, &error));
                    return Err(io::Error::new(error.kind(), text));
                }
                Ok(()) => {}
            }
        }
        // Sync even if the directory existed, because its creator may have crashed before syncing.
        match self.sync_dir(parent.unwrap_or(Path::new("."))) {
            // The parent of a mount point may be unreadable, or on a read-only file system that has no fsync. Ignore
            // that if the directory already existed.
            Err(error) if exists && matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | InvalidInput) => {
                Ok(())
            }
            other => other,
        }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)
            .and_then(|dir| dir.sync_all())
            .map_err(failed("sync", dir))
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(dir)
            .map_err(io::Error::from)
            .map_err(failed("get the free space of", dir))?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        // A disk without free inodes is full too, so once fewer than 4,096 are left, each counts as 1 MiB of free
        // space. Some file systems have no limit on inodes, and report a total of 0.
        let by_inodes = if stat.f_files > 0 && stat.f_favail < 4_096 {
            stat.f_favail << 20
        } else {
            u64::MAX
        };
        Ok(Space {
            free: bytes(stat.f_bavail).min(by_inodes),
            total: bytes(stat.f_blocks),
        })
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        let path = dir.join(LOCK_FILE);
        // Create the file only if no entry exists, so that it is never created through a symbolic link.
        let is_new = self.file_type(&path)?.is_none();
        let file = open_regular(
            OpenOptions::new().read(true).write(true).create(is_new).truncate(false),
            &path,
        );
        let file = file.map_err(failed("open", &path))?;
        locked(file.try_lock(), file, dir)
    }

    fn lock_read_only(&self, dir: &Path) -> io::Result<Option<Box<dyn DirLock>>> {
        let path = dir.join(LOCK_FILE);
        match open_regular(&read_only(), &path) {
            // Take a shared lock, because NFS grants an exclusive lock only to a writer. A shared lock is enough to
            // keep out a node, which asks for an exclusive one.
            Ok(file) => locked(file.try_lock_shared(), file, dir).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("open", &path)(error)),
        }
    }
}

/// Turns the outcome of locking `file`, the lock file of `dir`, into a guard.
fn locked(outcome: Result<(), TryLockError>, file: File, dir: &Path) -> io::Result<Box<dyn DirLock>> {
    match outcome {
        Ok(()) => Ok(Box::new(RealLock { _file: file })),
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            io::ErrorKind::WouldBlock,
            format!("another process uses {}", dir.display()),
        )),
        Err(TryLockError::Error(error)) => Err(failed("lock", &dir.join(LOCK_FILE))(error)),
    }
}

fn read_only() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    options
}

/// Opens a file and fails unless it is a regular file. `options` must request both read and write access, or be
/// non-blocking, so that opening a named pipe does not block.
fn open_regular(options: &OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.open(path)?;
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(io::Error::other("not a regular file"))
    }
}

#[derive(Debug)]
struct RealFile(File);

impl VfsFile for RealFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut read = 0;
        while let Some(rest) = buffer.get_mut(read..).filter(|rest| !rest.is_empty()) {
            match self.0.read_at(rest, offset + read as u64) {
                Ok(0) => break,
                Ok(some) => read += some,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    /// Writes one page per call. Recent Linux kernels cache a larger write as one large folio, and then count all of it
    /// as dirty and as written whenever a byte of it changes.
    fn write_pages_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut pages = bytes.chunks(PAGE).zip((offset..).step_by(PAGE));
        pages.try_for_each(|(page, at)| self.0.write_all_at(page, at))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(()),
            // If the file system cannot reserve space, at least set the length.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) if self.len()? < len => self.0.set_len(len),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}

#[derive(Debug)]
struct RealLock {
    _file: File,
}

impl DirLock for RealLock {}
