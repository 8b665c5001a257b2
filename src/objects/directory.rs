//! A directory as an object store: one file per object. It is the backend of a `Store` with a `file://` URI.
//!
//! # Contract
//! - A file is written in a staging directory, synced, and renamed, and then its directory is synced. A crash leaves
//!   the old object or the new one, and perhaps a staged file that a later write removes.
//! - A conditional write makes a hard link instead of renaming. That fails if the name exists, also on NFS.
//! - Symbolic links below the root are never followed, so other users of a shared volume cannot redirect a call.
//! - Files and directories are accessible only to their owner. What root creates belongs to the owner of the directory
//!   around it, so that a command under `sudo` leaves nothing that the node cannot use.
//! - A file system that hangs, such as a lost NFS mount, holds a bounded number of threads.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;

use bristlecone_base::permissions::{self, inherit_owner};
use bristlecone_base::platform::mounts::{Verdict, judge_copies};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, linkat, mkdirat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::backend::{Attempt, Backend, DIRS_MAX, Download, FILE_THREADS, PAGE_OBJECTS_MAX, clip, no_such_object};
use super::{Error, Object, key};

/// The most threads that work on one directory.
const THREADS_MAX: usize = 16;
/// Holds files while they are written. It is not a valid key, so listings skip it.
const STAGING: &str = "~staging";
/// The age at which a staged file is taken to be left over from a crash.
const STAGED_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Gives a staged file its final name. The arguments are the old directory and name, and then the new ones.
type Publish<T> = fn(&File, &str, &File, &str) -> io::Result<T>;

/// The store of a `file://` URI.
#[derive(Debug, Clone)]
pub(super) struct Directory {
    tree: Arc<Tree>,
    threads: Arc<Semaphore>,
}

/// The blocking operations on the files below a root.
#[derive(Debug)]
struct Tree {
    root: PathBuf,
    /// Held while directories are created and synced, so that no write relies on one that is not yet durable.
    creating: Mutex<()>,
    swept: Once,
}

impl Directory {
    /// Creates the store. The first write creates `root`.
    pub fn new(root: PathBuf) -> Self {
        let tree = Tree {
            root,
            creating: Mutex::new(()),
            swept: Once::new(),
        };
        Self {
            tree: Arc::new(tree),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }

    /// Runs `work` on a blocking thread, which keeps its permit even if the caller gives up.
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Tree) -> io::Result<T> + Send + 'static,
    ) -> Attempt<'static, T> {
        let Self { tree, threads } = self.clone();
        Box::pin(async move {
            let permit = threads.acquire_owned().await;
            let explained_work = move || {
                let _permit = permit;
                work(&tree).map_err(|error| explain(&tree.root, &error))
            };
            FILE_THREADS.run(explained_work).await
        })
    }

    fn write<T: Send + 'static>(&self, path: &str, body: Bytes, publish: Publish<T>) -> Attempt<'static, T> {
        let path = path.to_string();
        let staged = format!("{:016x}", self.unique_number());
        let written = self.run(move |tree| tree.write(&path, &staged, &body, publish));
        Box::pin(async move {
            written.await.map_err(|error| match error {
                // A concurrent delete removed a directory that had become empty. The retry creates it again.
                Error::NotFound(_) => Error::Unavailable("its directory was removed or cannot be created".to_string()),
                error => error,
            })
        })
    }
}

impl Backend for Directory {
    fn put<'a>(&'a self, path: &'a str, body: Bytes) -> Attempt<'a, ()> {
        self.write(path, body, rename)
    }

    fn create<'a>(&'a self, path: &'a str, body: Bytes) -> Attempt<'a, bool> {
        self.write(path, body, link)
    }

    fn get<'a>(&'a self, path: &'a str, range: Option<Range<u64>>) -> Attempt<'a, Download> {
        let path = path.to_string();
        Box::pin(async move {
            let (file, size) = self.run(move |tree| tree.open_object(&path)).await?;
            let range = clip(range, size);
            let offset = range.start;
            let bytes = range.end - range.start;
            if bytes == 0 {
                return Ok(Download::ready(Bytes::new()));
            }
            let body = self.run(move |_| {
                let mut body = vec![0; bytes as usize];
                file.read_exact_at(&mut body, offset)?;
                Ok(Bytes::from(body))
            });
            Ok(Download { bytes, body })
        })
    }

    fn judge_storage(&self, data_dir: Option<PathBuf>) -> Attempt<'_, Verdict> {
        self.run(move |tree| Ok(judge_copies(&tree.root, data_dir.as_deref())))
    }

    fn delete<'a>(&'a self, path: &'a str) -> Attempt<'a, ()> {
        let path = path.to_string();
        self.run(move |tree| tree.delete(&path))
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>, limit: usize) -> Attempt<'a, Vec<Object>> {
        let prefix = prefix.to_string();
        let after = after.unwrap_or_default().to_string();
        self.run(move |tree| {
            let mut found = Vec::new();
            if let Some(dir) = if_exists(tree.open_dir(&prefix))? {
                collect(&dir, &prefix, &after, limit, &mut found)?;
            }
            Ok(found)
        })
    }

    /// Pages are large, because each page reads the whole directory.
    fn page_objects_max(&self) -> usize {
        PAGE_OBJECTS_MAX
    }

    fn list_dirs<'a>(&'a self, prefix: &'a str) -> Attempt<'a, Vec<String>> {
        let prefix = prefix.to_string();
        self.run(move |tree| tree.list_dirs(&prefix))
    }
}

impl Tree {
    fn write<T>(&self, path: &str, staged: &str, body: &[u8], publish: Publish<T>) -> io::Result<T> {
        let staging = self.create_dir(STAGING)?;
        self.swept.call_once(|| {
            if let Err(error) = sweep(&staging) {
                tracing::warn!(directory = %self.root.display(), %error, "failed to remove unfinished objects");
            }
        });
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(openat(&staging, staged, flags, Mode::RUSR | Mode::WUSR)?);
        inherit_owner(&file, || staging.metadata());
        let written = file.write_all(body).and_then(|()| file.sync_all());
        // NFS does not remove the name of a file that is still open.
        drop(file);

        let published = written.and_then(|()| {
            let (parent, name) = split(path);
            let dir = self.create_dir(parent)?;
            let outcome = publish(&staging, staged, &dir, name)?;
            // A conditional write that lost syncs too, because its caller is about to rely on the winner's file.
            dir.sync_all()?;
            Ok(outcome)
        });
        if published.is_err() {
            // Free the space now. If this fails too, a later sweep does it.
            let _ = unlinkat(&staging, staged, AtFlags::empty());
        }
        published
    }

    /// Returns an object's file and size.
    fn open_object(&self, path: &str) -> io::Result<(File, u64)> {
        let (parent, name) = split(path);
        let file = open_entry(&self.open_dir(parent)?, name, OFlags::empty())?;
        let metadata = file.metadata()?;
        if metadata.is_file() {
            Ok((file, metadata.len()))
        } else {
            Err(ErrorKind::NotFound.into())
        }
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let (mut parent, name) = split(path);
        let dir = self.open_dir(parent)?;
        unlinkat(&dir, name, AtFlags::empty())?;
        dir.sync_all()?;
        // Remove the directories that have become empty. The first directory that is not empty ends the loop.
        while !parent.is_empty() {
            let (above, name) = split(parent);
            if self
                .open_dir(above)
                .and_then(|dir| Ok(unlinkat(&dir, name, AtFlags::REMOVEDIR)?))
                .is_err()
            {
                break;
            }
            parent = above;
        }
        Ok(())
    }

    fn list_dirs(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        let Some(dir) = if_exists(self.open_dir(prefix))? else {
            return Ok(names);
        };
        for entry in entries(&dir, usize::MAX, |entry| entry.ends_with('/'))? {
            let name = entry.trim_end_matches('/');
            let Some(child) = if_exists(open_entry(&dir, name, OFlags::DIRECTORY))? else {
                continue;
            };
            // A crash can leave an empty directory behind, so list a directory only if it has an object.
            let mut first = Vec::new();
            collect(&child, "", "", 1, &mut first)?;
            names.extend(first.first().map(|_| name.to_string()));
            if names.len() > DIRS_MAX {
                break;
            }
        }
        Ok(names)
    }

    fn open_dir(&self, path: &str) -> io::Result<File> {
        let root = File::open(&self.root)?;
        path.split_terminator('/')
            .try_fold(root, |dir, name| open_entry(&dir, name, OFlags::DIRECTORY))
    }

    /// Opens a directory, after durably creating it and its ancestors if necessary.
    fn create_dir(&self, path: &str) -> io::Result<File> {
        let _creating = self.creating.lock();
        path.split_terminator('/')
            .try_fold(create_root(&self.root)?, |dir, name| {
                if let Some(child) = if_exists(open_entry(&dir, name, OFlags::DIRECTORY))? {
                    return Ok(child);
                }
                match mkdirat(&dir, name, Mode::RWXU) {
                    Ok(()) | Err(Errno::EXIST) => dir.sync_all()?,
                    Err(error) => return Err(error.into()),
                }
                let child = open_entry(&dir, name, OFlags::DIRECTORY)?;
                inherit_owner(&child, || dir.metadata());
                Ok(child)
            })
    }
}

fn rename(staging: &File, staged: &str, dir: &File, name: &str) -> io::Result<()> {
    Ok(renameat(staging, staged, dir, name)?)
}

/// Like [`rename`], but returns false and keeps the existing file if `name` is taken.
fn link(staging: &File, staged: &str, dir: &File, name: &str) -> io::Result<bool> {
    let is_linked = match linkat(staging, staged, dir, name, AtFlags::empty()) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        // The staged file is ours, so `EPERM` is not about permissions here.
        Err(Errno::PERM | Errno::OPNOTSUPP | Errno::NOSYS) => return Err(Errno::OPNOTSUPP.into()),
        Err(error) => return Err(error.into()),
    };
    // If this fails, a later sweep removes the file.
    let _ = unlinkat(staging, staged, AtFlags::empty());
    Ok(is_linked)
}

fn create_root(path: &Path) -> io::Result<File> {
    if let Some(dir) = if_exists(File::open(path))? {
        return Ok(dir);
    }
    let parent = create_root(path.parent().ok_or(ErrorKind::NotFound)?)?;
    match std::fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => parent.sync_all()?,
    }
    // The owner of the parent may have replaced the new directory with a link, whose target must keep its owner.
    if let Some(name) = path.file_name().and_then(OsStr::to_str)
        && let Ok(created) = open_entry(&parent, name, OFlags::DIRECTORY)
    {
        inherit_owner(&created, || parent.metadata());
    }
    File::open(path)
}

/// Opens an entry of `dir` for reading. Fails on a symbolic link, and does not wait for the writer of a named pipe.
fn open_entry(dir: &File, name: &str, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(openat(dir, name, flags, Mode::empty())?.into())
}

/// Appends the objects below `dir`, whose path is `prefix`, until `found` has `limit`. Does not enter directories whose
/// objects all sort before `after`.
fn collect(dir: &File, prefix: &str, after: &str, limit: usize, found: &mut Vec<Object>) -> io::Result<()> {
    let is_ahead = |entry: &str| match after.strip_prefix(prefix) {
        Some(rest) => entry > rest || (entry.ends_with('/') && rest.starts_with(entry)),
        None => prefix > after,
    };
    let mut last = String::new();
    while found.len() < limit {
        // Directories can be empty, so this many entries may not be enough, and the loop then reads more.
        let wanted = limit - found.len() + 1;
        let batch = entries(dir, wanted, |entry| entry > last.as_str() && is_ahead(entry))?;
        let is_last = batch.len() < wanted;
        for entry in batch {
            if found.len() < limit {
                if_exists(visit(dir, prefix, &entry, after, limit, found))?;
            }
            last = entry;
        }
        if is_last {
            break;
        }
    }
    Ok(())
}

/// Does the work of [`collect`] for one entry. Fails with `NotFound` if it has just been deleted.
fn visit(dir: &File, prefix: &str, entry: &str, after: &str, limit: usize, found: &mut Vec<Object>) -> io::Result<()> {
    let key = format!("{prefix}{entry}");
    if let Some(name) = entry.strip_suffix('/') {
        return collect(&open_entry(dir, name, OFlags::DIRECTORY)?, &key, after, limit, found);
    }
    let metadata = open_entry(dir, entry, OFlags::empty())?.metadata()?;
    let modified = metadata
        .mtime()
        .saturating_mul(NANOS_PER_SECOND)
        .saturating_add(metadata.mtime_nsec());
    found.push(Object {
        key,
        bytes: metadata.len(),
        modified,
    });
    Ok(())
}

/// Returns the first `limit` files and directories of `dir` that are valid keys and pass `filter`, in order. The names
/// of directories end with `/`, which makes them sort as the keys in them do.
fn entries(dir: &File, limit: usize, filter: impl Fn(&str) -> bool) -> io::Result<Vec<String>> {
    let mut first = std::collections::BinaryHeap::new();
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let Some(name) = entry.file_name().to_str().ok().filter(|name| key::is_valid(name)) else {
            continue;
        };
        let kind = match entry.file_type() {
            // Some network file systems do not report types in listings.
            FileType::Unknown => {
                let status = if_exists(statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from))?;
                status.map_or(FileType::Unknown, |status| FileType::from_raw_mode(status.st_mode))
            }
            kind => kind,
        };
        let name = match kind {
            FileType::RegularFile => name.to_string(),
            FileType::Directory => format!("{name}/"),
            _ => continue,
        };
        if filter(&name) {
            first.push(name);
            if first.len() > limit {
                first.pop();
            }
        }
    }
    Ok(first.into_sorted_vec())
}

/// Removes the staged files that crashed processes have left.
fn sweep(staging: &File) -> io::Result<()> {
    for name in entries(staging, DIRS_MAX, |entry| !entry.ends_with('/'))? {
        let Some(file) = if_exists(open_entry(staging, &name, OFlags::empty()))? else {
            continue;
        };
        if file
            .metadata()?
            .modified()?
            .elapsed()
            .is_ok_and(|age| age > STAGED_AGE_MAX)
        {
            if_exists(unlinkat(staging, name.as_str(), AtFlags::empty()).map_err(io::Error::from))?;
        }
    }
    Ok(())
}

/// Splits a path into its directory, which may be empty, and its last segment.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

fn if_exists<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

fn explain(root: &Path, error: &io::Error) -> Error {
    match Errno::from_io_error(error) {
        _ if error.kind() == ErrorKind::NotFound => no_such_object(),
        Some(Errno::ACCESS | Errno::PERM | Errno::ROFS) => Error::Denied(permissions::explain_directory(root, error)),
        Some(Errno::NOTDIR | Errno::ISDIR | Errno::LOOP | Errno::NAMETOOLONG | Errno::XDEV) => Error::Invalid(format!(
            "{error}; the URI must name a directory, with no symbolic links or mount points below it"
        )),
        Some(Errno::OPNOTSUPP) => Error::Unsupported(format!(
            "{error}; use a file system that has hard links, such as a local one or NFS"
        )),
        Some(Errno::NOSPC | Errno::DQUOT) => Error::Unavailable(format!("{error}; free some space on that volume")),
        _ => Error::Unavailable(format!("{error}; check that the volume is mounted and healthy")),
    }
}
