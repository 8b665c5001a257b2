//! Removes the bytes of purged entries from the disk. They otherwise stay in the newest segment until it is full, and
//! in a freed file until later entries overwrite them.
//!
//! A *segment* is a part of the log that fills one file. An entry is *live* until it is purged or truncated.
//!
//! # Contract
//! An erasure *retires* all existing files, so that none of them is used for another segment, and begins a new segment.
//! The garbage collector (`gc.rs`) then relocates the live entries of the earlier segments, and deletes their files.
//! These are the log's usual steps, so a crash needs no other recovery. It only ends the erasure.

use std::sync::Arc;
use std::time::Duration;

use super::gc::is_disk_short;
use super::state::State;
use super::{Done, Log, LogError};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Log {
    /// Returns once no file contains an entry that was purged or truncated before the call. Other operations continue
    /// meanwhile.
    ///
    /// # Errors
    /// - [`LogError::Rejected`]: the disk is nearly full, or a file operation failed. The log remains usable.
    /// - The error that has stopped the log.
    pub async fn erase(&self) -> Result<(), LogError> {
        let failed = |error: std::io::Error| LogError::Rejected(format!("cannot replace its files: {error}").into());
        // Whatever is queued may have been purged since, so it must not reach a new file.
        self.durably(|_| {}).await?;

        let shared = Arc::clone(&*self.owner.shared);
        let retire = move || {
            if is_disk_short(&shared) {
                return Err(std::io::ErrorKind::StorageFull.into());
            }
            let first_kept = shared.files.retire_all();
            // Create the next file here, or all writes would wait while the writer does.
            shared.files.prepare(shared.options.segment_bytes).map(|()| first_kept)
        };
        let first_kept = self.owner.tasks.blocking(retire).await.map_err(failed)?;
        self.durably(State::abandon_segments).await?;

        loop {
            // A file is freed by a record that waits for the next sync, which an idle log would never make.
            self.durably(|_| {}).await?;
            let shared = Arc::clone(&*self.owner.shared);
            let check = move || shared.files.are_deleted_below(first_kept);
            if self.owner.tasks.blocking(check).await.map_err(failed)? {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Applies `operation`, and waits until it and all earlier operations are durable.
    pub(super) async fn durably(&self, operation: fn(&mut State)) -> Result<(), LogError> {
        let (sender, synced) = tokio::sync::oneshot::channel();
        let done: Done = Box::new(move |result| drop(sender.send(result)));
        self.submit(done, |state| {
            operation(state);
            Ok(())
        });
        synced.await.unwrap_or(Err(LogError::Closed))
    }
}
