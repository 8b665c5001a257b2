//! Test support for corruption at rest: imitates what a failing disk, a file system check or a careless restore can do
//! to the files of a stopped node.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::{Open, SECTOR, Vfs, VfsFile, read_exact_at};

/// A way to corrupt a file. Positions refer to the written part of the file, because segments are preallocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorruptionKind {
    /// Zeroes the first sector.
    ZeroStart,
    /// Zeroes a sector in the middle.
    ZeroMiddle,
    /// Zeroes the last written sector.
    ZeroEnd,
    /// Zeroes everything from the middle to the end.
    ZeroSecondHalf,
    /// Zeroes the whole file.
    ZeroAll,
    /// Truncates the file just before its last written byte.
    TruncateEnd,
    /// Truncates the file in the middle.
    TruncateHalf,
    /// Truncates the file to zero length.
    TruncateAll,
    /// Deletes the file.
    Remove,
    /// Restores the file from an older [`Image`], or deletes it if the image does not contain it.
    OlderCopy,
}

impl CorruptionKind {
    /// Every kind of corruption.
    pub const ALL: [Self; 10] = [
        Self::ZeroStart,
        Self::ZeroMiddle,
        Self::ZeroEnd,
        Self::ZeroSecondHalf,
        Self::ZeroAll,
        Self::TruncateEnd,
        Self::TruncateHalf,
        Self::TruncateAll,
        Self::Remove,
        Self::OlderCopy,
    ];

    /// Corrupts the file at `path`, or every file below it if it is a directory. `older` is used only by
    /// [`Self::OlderCopy`].
    ///
    /// # Errors
    /// Fails if a file system operation fails.
    pub fn apply(self, vfs: &dyn Vfs, path: &Path, older: &Image) -> io::Result<()> {
        match self {
            Self::Remove => remove(vfs, path),
            Self::OlderCopy => older.restore(vfs, path),
            _ => files_below(vfs, path)
                .iter()
                .try_for_each(|file| self.change(&*vfs.open(file, Open::Existing)?)),
        }
    }

    fn change(self, file: &dyn VfsFile) -> io::Result<()> {
        let Content { len, written } = Content::read(file)?;
        let used = written.len();
        // Use whole sectors, unless the file is so small that its start, middle and end could share one.
        let unit = if len >= 8 * SECTOR as u64 {
            SECTOR
        } else {
            used.div_ceil(3).max(1)
        };
        let middle = used / 2 / unit * unit;
        let last = used.saturating_sub(1) / unit * unit;
        let zero = |range: Range<usize>| file.write_at(&vec![0; range.end.min(used) - range.start], range.start as u64);
        match self {
            Self::ZeroStart => zero(0..unit),
            Self::ZeroMiddle => zero(middle..middle + unit),
            Self::ZeroEnd => zero(last..used),
            Self::ZeroSecondHalf => zero(middle..used),
            Self::ZeroAll => zero(0..used),
            Self::TruncateEnd => file.truncate(used.saturating_sub(1) as u64),
            Self::TruncateHalf => file.truncate(middle as u64),
            Self::TruncateAll => file.truncate(0),
            Self::Remove | Self::OlderCopy => Ok(()),
        }?;
        file.sync_all()
    }
}

/// An in-memory copy of all files below a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Image {
    files: BTreeMap<PathBuf, Content>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Content {
    len: u64,
    /// The file's contents without trailing zeros.
    written: Vec<u8>,
}

impl Image {
    /// Copies the files below `dir`.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn capture(vfs: &dyn Vfs, dir: &Path) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for path in files_below(vfs, dir) {
            let content = Content::read(&*vfs.open(&path, Open::Existing)?)?;
            files.insert(path, content);
        }
        Ok(Self { files })
    }

    /// Returns the paths of all files, sorted.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.files.keys().cloned().collect()
    }

    /// Returns the paths of the files that have been added or changed since `older`.
    pub fn changed_since(&self, older: &Self) -> Vec<PathBuf> {
        let changed = self
            .files
            .iter()
            .filter(|(path, content)| older.files.get(*path) != Some(content));
        changed.map(|(path, _)| path.clone()).collect()
    }

    /// Replaces the file or directory at `path` with its contents in this image.
    ///
    /// # Errors
    /// Fails if a file system operation fails.
    pub fn restore(&self, vfs: &dyn Vfs, path: &Path) -> io::Result<()> {
        remove(vfs, path)?;
        for (path, content) in self.files.iter().filter(|(file, _)| file.starts_with(path)) {
            let dir = path.parent().unwrap_or(path);
            vfs.create_dir_all(dir)?;
            let file = vfs.open(path, Open::CreateNew)?;
            file.write_at(&content.written, 0)?;
            file.truncate(content.len)?;
            file.sync_all()?;
            vfs.sync_dir(dir)?;
        }
        Ok(())
    }
}

impl Content {
    fn read(file: &dyn VfsFile) -> io::Result<Self> {
        let len = file.len()?;
        let mut written = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        read_exact_at(file, &mut written, 0)?;
        // Strip whole sectors first for speed, since most of a segment is zeros.
        while written.ends_with(&[0; SECTOR]) {
            written.truncate(written.len() - SECTOR);
        }
        written.truncate(written.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        written.shrink_to_fit();
        Ok(Self { len, written })
    }
}

/// Returns all files below `path`, or `path` itself if it is not a directory.
fn files_below(vfs: &dyn Vfs, path: &Path) -> Vec<PathBuf> {
    match vfs.list(path) {
        Ok(names) => names
            .iter()
            .flat_map(|name| files_below(vfs, &path.join(name)))
            .collect(),
        Err(_) => vec![path.to_owned()],
    }
}

fn remove(vfs: &dyn Vfs, path: &Path) -> io::Result<()> {
    if vfs.list(path).is_ok() {
        vfs.remove_dir_all(path)?;
    } else if vfs.exists(path)? {
        vfs.remove(path)?;
    } else {
        return Ok(());
    }
    vfs.sync_dir(path.parent().unwrap_or(path))
}
