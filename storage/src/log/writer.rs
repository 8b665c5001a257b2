//! Writes batches to disk, on a dedicated thread or, in single-threaded mode, as a task.
//!
//! A *batch* is the set of log records that are stored with one write. A *segment* is a part of the log that fills one
//! file. The *sync watermark* records the last synced batch in a separate file.
//!
//! # Contract
//! Batches are processed one at a time: write, sync, update the sync watermark (without syncing it), run the
//! callbacks. The first error stops the log, and nothing is written after it. Both modes share the write and sync
//! code. The task yields between the two steps, so that a simulation can crash the node there.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::thread;

use bristlecone_runtime::Tasks;
use bristlecone_runtime::planted;
use metrics::{Counter, Histogram, counter, histogram};
use tokio::time::Instant;

use super::batch::Batch;
use super::error::LogError;
use super::files::SegmentFile;
use super::gc;
use super::shared::Shared;
use super::state::Phase;
use super::sync_watermark::Position;

pub(super) struct Writer {
    shared: Arc<Shared>,
    session: u32,
    /// Position after the last batch that was written.
    position: Position,
    /// The most recently written segment.
    current: Option<(u64, Arc<SegmentFile>)>,
    sync_latency: Histogram,
    written_bytes: Counter,
}

/// Starts the writer, which runs until the log is closed or stopped.
pub(super) fn start(shared: &Arc<Shared>, tasks: &Tasks, session: u32, position: Position) -> io::Result<()> {
    let writer = Writer {
        shared: Arc::clone(shared),
        session,
        position,
        current: None,
        sync_latency: histogram!("wal_fsync_latency"),
        written_bytes: counter!("wal_written_bytes"),
    };
    if !tasks.has_threads() {
        tasks.spawn(writer.run_as_task());
        return Ok(());
    }
    thread::Builder::new()
        .name("log-writer".to_owned())
        .spawn(move || writer.run_on_thread())?;
    let shared = Arc::clone(shared);
    thread::Builder::new().name("log-gc".to_owned()).spawn(move || {
        if catch_unwind(AssertUnwindSafe(|| gc::run(&shared))).is_err() {
            shared.stop(&LogError::Poisoned("the segment GC thread panicked".into()), Vec::new());
        }
    })?;
    Ok(())
}

impl Writer {
    fn run_on_thread(mut self) {
        let shared = Arc::clone(&self.shared);
        let _ended = shared.ended_guard();
        while let Some(mut batch) = shared.wait_for_batch() {
            let result = self.write(&mut batch).and_then(|()| self.sync(&batch));
            match shared.finish(batch, result) {
                None => return,
                Some(true) => shared.wake_gc(),
                Some(false) => {}
            }
        }
        self.close();
    }

    async fn run_as_task(mut self) {
        let shared = Arc::clone(&self.shared);
        let _ended = shared.ended_guard();
        while let Some(mut batch) = shared.next_batch().await {
            let mut result = self.write(&mut batch);
            if result.is_ok() {
                self.simulate_sync_delay().await;
                result = self.sync(&batch);
            }
            let gc_result = match shared.finish(batch, result) {
                None => return,
                Some(true) => gc::run_once(&shared),
                Some(false) => Ok(()),
            };
            if let Err(error) = gc_result {
                return shared.stop(&error, Vec::new());
            }
        }
        self.close();
    }

    /// Syncs the watermark on a clean shutdown, so that it is exact.
    fn close(&self) {
        let is_clean = matches!(self.shared.state.lock().phase, Phase::Closing);
        if is_clean && let Err(error) = flush_watermark(&self.shared) {
            tracing::warn!(%error, "failed to record how far the log was synced while closing it");
        }
    }

    fn write(&mut self, batch: &mut Batch) -> Result<(), LogError> {
        if batch.is_empty() {
            return Ok(());
        }
        *self.shared.busy_since.lock() = Some(Instant::now());
        let file = self.file(batch)?;
        if batch.begins_segment {
            self.position.enter(batch.segment, &file);
        }
        self.position.batch = batch.number;
        self.position.hash_chain = batch.seal(self.session, self.position.hash_chain);
        self.written_bytes.increment(batch.sealed().len() as u64);
        file.file
            .write_at(batch.sealed(), batch.offset)
            .map_err(|error| io_failure("write", &file.path, &error))
    }

    fn sync(&self, batch: &Batch) -> Result<(), LogError> {
        let synced = match &self.current {
            Some(_) if planted!(AckBeforeSync) => Ok(()),
            Some((_, file)) if !batch.is_empty() => match file.file.sync_data() {
                Err(_) if planted!(SyncErrorIgnored) => Ok(()),
                synced => synced.map_err(|error| io_failure("sync", &file.path, &error)),
            },
            _ => Ok(()),
        };
        let recorded = synced.and_then(|()| self.advance_watermark(batch));
        let began = self.shared.busy_since.lock().take();
        if let Some(began) = began {
            self.sync_latency.record(began.elapsed());
            let mut longest = self.shared.longest_sync.lock();
            *longest = began.elapsed().max(*longest);
        }
        recorded
    }

    fn advance_watermark(&self, batch: &Batch) -> Result<(), LogError> {
        if batch.is_empty() {
            return Ok(());
        }
        let watermark = &self.shared.watermark;
        watermark
            .write(&self.position, batch.begins_segment)
            .map_err(|error| io_failure("write", &watermark.path, &error))
    }

    /// Waits for the simulated duration of a sync, letting other tasks run.
    async fn simulate_sync_delay(&self) {
        let delay = || self.current.as_ref().map_or_default(|(_, file)| file.file.sync_delay());
        // `Duration::MAX` simulates a hung disk, so wait until the simulation changes the delay.
        while delay() == std::time::Duration::MAX {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
        let delay = delay();
        if delay.is_zero() {
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns the file for a batch's segment, assigning one if the segment is new.
    fn file(&mut self, batch: &Batch) -> Result<Arc<SegmentFile>, LogError> {
        if let Some((segment, file)) = &self.current
            && *segment == batch.segment
        {
            return Ok(Arc::clone(file));
        }
        let known = self.shared.state.lock().segments.file(batch.segment);
        let file = match known {
            Some(file) => file,
            None => self.new_file(batch.segment)?,
        };
        self.current = Some((batch.segment, Arc::clone(&file)));
        Ok(file)
    }

    fn new_file(&self, segment: u64) -> Result<Arc<SegmentFile>, LogError> {
        let bytes = self.shared.options.segment_bytes;
        let file = self
            .shared
            .files
            .take(bytes)
            .map_err(|error| segment_file_error(&self.shared, &error))?;
        self.shared.state.lock().segments.set_file(segment, Arc::clone(&file));
        Ok(file)
    }
}

/// Makes the sync watermark durable.
pub(super) fn flush_watermark(shared: &Shared) -> Result<(), LogError> {
    shared
        .watermark
        .sync()
        .map_err(|error| io_failure("sync", &shared.watermark.path, &error))
}

fn io_failure(what: &str, path: &Path, error: &io::Error) -> LogError {
    classify(format!("failed to {what} {}: {error}", path.display()), error)
}

/// Converts an error from creating or deleting a segment file.
pub(super) fn segment_file_error(shared: &Shared, error: &io::Error) -> LogError {
    classify(
        format!(
            "failed to prepare a segment in {}: {error}",
            shared.files.dir().display()
        ),
        error,
    )
}

fn classify(what: String, error: &io::Error) -> LogError {
    if crate::fatal::is_disk_full(error) {
        LogError::Full(what.into())
    } else {
        LogError::Poisoned(what.into())
    }
}
