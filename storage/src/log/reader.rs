//! Reads the log of a stopped node without changing any file. `bristlecone cluster recover` uses it to get the latest
//! entries from the disks of a cluster that has lost its quorum.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::error::LogError;
use super::files::Files;
use super::state::State;
use super::{GroupLog, LogEntry, read, recover, sync_watermark};
use crate::vfs::{Open, Vfs};

/// A log that is open for reading only.
pub struct LogReader {
    dir: PathBuf,
    state: State,
    lost_tail: Option<LogError>,
}

impl LogReader {
    /// Reads and verifies the log in `dir`. Unlike [`super::Log::open`], it accepts a log whose tail is missing; see
    /// [`LogReader::lost_tail`]. Blocks on the disk.
    ///
    /// # Errors
    /// - [`LogError::Corrupt`]: a segment file that is still in use is corrupt or missing.
    /// - [`LogError::NewerFormat`]: a newer version wrote the log.
    /// - [`LogError::Open`]: a file could not be opened.
    pub fn open(vfs: &Arc<dyn Vfs>, dir: &Path) -> Result<Self, LogError> {
        let found = Files::find(Arc::clone(vfs), dir.to_owned(), Open::ReadOnly);
        let (files, found) = found.map_err(|error| LogError::Open(error.to_string().into()))?;
        let watermark = sync_watermark::read(&**vfs, &sync_watermark::sync_watermark_path(dir), Open::ReadOnly, false);
        let (state, lost_tail) = recover::inspect(&files, found, watermark.as_ref().ok().and_then(Option::as_ref))?;
        Ok(Self {
            dir: dir.to_owned(),
            state,
            lost_tail: lost_tail.map(LogError::from).or(watermark.err()),
        })
    }

    /// Returns why the log may end before entries that it acknowledged, or `None` if it is complete.
    pub fn lost_tail(&self) -> Option<&LogError> {
        self.lost_tail.as_ref()
    }

    /// Returns a group's metadata.
    pub fn state(&self, group: u64) -> GroupLog {
        self.state.groups.get(&group).map_or_default(|group| group.log.clone())
    }

    /// Like [`super::Log::read`].
    ///
    /// # Errors
    /// As for [`super::Log::read`].
    pub fn read(&self, group: u64, range: Range<u64>, max_bytes: usize) -> Result<Vec<LogEntry>, LogError> {
        read::plan(&self.state, group, range, max_bytes, &self.dir)?.run(group)
    }
}

impl fmt::Debug for LogReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogReader")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}
