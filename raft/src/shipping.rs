//! Lets the backup agent read a replica's committed entries, and keeps those entries from being purged until the backup
//! has stored them.

use std::sync::atomic::Ordering;

use bristlecone_storage::log::LogError;
use bytes::Bytes;

use crate::error::Error;
use crate::group::Group;

impl Group {
    /// Prevents the purging of entries after `index`, or with `None` allows it again. The caller must limit how much
    /// log this keeps.
    pub fn keep_entries_after(&self, index: Option<u64>) {
        self.inner
            .kept_for_backup
            .store(index.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Keeps the whole log of a split's child if a backup is keeping the entries of `parent`, until the backup has
    /// noticed the child.
    pub(crate) fn inherit_retention(&self, parent: &Self) {
        if parent.inner.kept_for_backup.load(Ordering::Relaxed) != u64::MAX {
            self.keep_entries_after(Some(0));
        }
    }

    /// Returns the size on disk of this replica's entries after `index`.
    pub fn entry_bytes_after(&self, index: u64) -> u64 {
        self.inner.log.bytes_after(self.id(), index)
    }

    /// Returns consecutive applied entries, each an encoded `raft.v1.Entry`, from the one after `after` to at most
    /// `up_to`. The first entry is included even if it exceeds `bytes_max`. Returns `None` if this replica does not
    /// have that entry, because it was purged or was covered by a snapshot.
    ///
    /// # Errors
    /// - [`Error::Busy`]: this replica has not applied the first entry yet.
    /// - [`Error::Storage`]: the log cannot be read.
    pub async fn applied_entries(&self, after: u64, up_to: u64, bytes_max: usize) -> Result<Option<Vec<Bytes>>, Error> {
        let first = after + 1;
        let last = up_to.min(self.applied());
        if last < first {
            return Err(Error::Busy(format!("entry {first} is not applied yet")));
        }
        // While a snapshot is installed, the rows can be ahead of a log that still has entries that were never
        // committed. Entries are only known to be the applied ones if the log also has the last applied entry.
        let applied = self.inner.shared.with_applied(|applied| applied.log_id);
        let log = self.inner.log.state(self.id());
        if log.last.as_ref().map(crate::types::log_id_from) < applied {
            return Err(Error::Busy(
                "the replica's log has not caught up with its snapshot yet".to_string(),
            ));
        }
        match self.inner.log.fetch(self.id(), first..last + 1, bytes_max).await {
            Ok(entries) if entries.first().is_some_and(|entry| entry.id.index == first) => {
                Ok(Some(entries.into_iter().map(|entry| entry.bytes).collect()))
            }
            Ok(_) | Err(LogError::Purged { .. }) => Ok(None),
            Err(error) => Err(Error::storage(error)),
        }
    }
}
