//! Segment garbage collection: keeps a spare file ready, deletes surplus files and compacts sparse old segments.
//! Also syncs the sync watermark, off the commit path.
//!
//! A *segment* is a part of the Raft log that fills one file, and a *batch* is one write to it. The *sync watermark*
//! records the last synced batch in a separate file (`sync_watermark.rs`).
//!
//! # Contract
//! GC empties the oldest segment by copying its live entries to the head of the log in chunks, so that an idle group
//! cannot pin old segments indefinitely. An entry is read from its old location until the batch with the copy is
//! synced, and the old segment is freed only by a later record. A crash at any point leaves at least one copy.

use std::time::Instant;

use super::error::LogError;
use super::read;
use super::shared::Shared;
use super::state::Phase;
use super::sync_watermark::SYNC_EVERY;
use super::writer::{flush_watermark, segment_file_error};

/// Bytes relocated per batch. Kept small because the batch also carries writes that callers are waiting for.
const CHUNK: usize = 256 << 10;

/// Runs the GC thread until the log ends.
pub(super) fn run(shared: &Shared) {
    if let Err(error) = run_loop(shared) {
        shared.stop(&error, Vec::new());
    }
}

fn run_loop(shared: &Shared) -> Result<(), LogError> {
    let mut watermark_due = Instant::now() + SYNC_EVERY;
    while let Some(requested) = shared.wait_for_gc_request(watermark_due) {
        if Instant::now() >= watermark_due || shared.watermark.has_unsynced_segment() {
            watermark_due = Instant::now() + SYNC_EVERY;
            flush_watermark(shared)?;
        }
        if requested {
            prepare(shared)?;
            run_once(shared)?;
        }
    }
    Ok(())
}

/// Runs one GC pass. In single-threaded mode there is no GC thread to create spare files in advance, so segment files
/// are created on demand.
pub(super) fn run_once(shared: &Shared) -> Result<(), LogError> {
    if shared.watermark.has_unsynced_segment() {
        flush_watermark(shared)?;
    }
    let is_short = is_disk_short(shared);
    shared.state.lock().segments.is_disk_short = is_short;
    let spares = if is_short { 1 } else { shared.options.spare_segments };
    shared
        .files
        .trim(spares, shared.options.segment_bytes)
        .map_err(|error| segment_file_error(shared, &error))?;
    while move_chunk(shared)? {}
    Ok(())
}

/// Creates a spare segment file. A full disk is not an error until the segment is actually needed.
fn prepare(shared: &Shared) -> Result<(), LogError> {
    // Create no spare if the disk is nearly full and two files exist. The log can continue by alternating between those
    // two, if it is purged in time.
    if is_disk_short(shared) && shared.files.bytes() >= 2 * shared.options.segment_bytes {
        return Ok(());
    }
    match shared.files.prepare(shared.options.segment_bytes) {
        Err(error) if crate::fatal::is_disk_full(&error) => {
            tracing::warn!(%error, "failed to preallocate a log segment: out of disk space");
            Ok(())
        }
        other => other.map_err(|error| segment_file_error(shared, &error)),
    }
}

/// Returns whether the disk has room for fewer than four more segment files.
pub(super) fn is_disk_short(shared: &Shared) -> bool {
    shared.files.free_bytes() < 4 * shared.options.segment_bytes
}

/// Relocates one chunk of the oldest segment if needed. Returns whether to try another chunk immediately.
fn move_chunk(shared: &Shared) -> Result<bool, LogError> {
    let (locations, file) = {
        let state = shared.state.lock();
        let locations = state.relocation_candidates(CHUNK);
        let Some((_, _, first)) = locations.first() else {
            return Ok(false);
        };
        let Some(file) = state.segments.file(first.segment) else {
            return Ok(false);
        };
        (locations, file)
    };
    let mut entries = Vec::with_capacity(locations.len());
    for (group, index, location) in locations {
        entries.push((group, read::read_entry(&file, group, index, location)?, location));
    }
    let mut state = shared.state.lock();
    if !matches!(state.phase, Phase::Open) {
        return Ok(false);
    }
    for (group, entry, location) in &entries {
        state.move_entry(*group, entry, *location);
    }
    let in_flight = state.has_work();
    drop(state);
    shared.wake_writer();
    Ok(!in_flight)
}
