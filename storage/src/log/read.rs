//! Reads entries from the cache or from segment files. Disk reads verify every sector and record checksum.
//! [`super::Log::read`] plans a read under the log's lock, and runs the plan after releasing the lock.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::LogEntry;
use super::error::{Corruption, LogError};
use super::files::SegmentFile;
use super::group::{Location, Span};
use super::record::{ENTRY_FRAME, Record};
use super::sector::{self, SECTOR};
use super::state::State;

/// Entries in one segment that are at most this many bytes apart are read with one call.
const COALESCE_GAP_BYTES: u64 = 16 << 10;

/// Maximum bytes per read call, unless a single entry is longer.
const READ_BYTES_MAX: u64 = 1 << 20;

/// A planned read. It holds the segment files so that they are not reused before it runs.
pub(super) struct Plan {
    parts: Vec<Part>,
    cached: Vec<LogEntry>,
}

/// The entries to read from one segment.
struct Part {
    file: Arc<SegmentFile>,
    entries: Vec<(u64, Span)>,
}

/// Plans a read; see [`super::Log::read`].
pub(super) fn plan(
    state: &State,
    group_id: u64,
    range: Range<u64>,
    max_bytes: usize,
    dir: &Path,
) -> Result<Plan, LogError> {
    let mut plan = Plan {
        parts: Vec::new(),
        cached: Vec::new(),
    };
    let Some(group) = state.groups.get(&group_id) else {
        return Ok(plan);
    };
    if group.log.purged.is_some_and(|purged| range.start <= purged.index) && range.start < range.end {
        return Err(LogError::Purged {
            group: group_id,
            index: range.start,
        });
    }
    let Some(bounds) = group.index.bounds() else {
        return Ok(plan);
    };

    // The segment of the last part of the plan. 0 means none, because segments are numbered from 1.
    let mut open = 0;
    let mut bytes = 0usize;
    for index in range.start.max(bounds.start)..range.end.min(bounds.end) {
        let missing = || Corruption {
            file: dir.to_owned(),
            offset: 0,
            what: format!("group {group_id}: entry {index} is missing"),
        };
        let location = group.index.get(index).ok_or_else(missing)?;
        bytes = bytes.saturating_add((location.span.len as usize).saturating_sub(ENTRY_FRAME));
        if bytes > max_bytes && !(plan.parts.is_empty() && plan.cached.is_empty()) {
            break;
        }
        if let Some(entry) = group.cached(index) {
            plan.cached.push(entry.clone());
        } else if open == location.segment
            && let Some(part) = plan.parts.last_mut()
        {
            part.entries.push((index, location.span));
        } else {
            let file = state.segments.file(location.segment).ok_or_else(missing)?;
            plan.parts.push(Part {
                file,
                entries: vec![(index, location.span)],
            });
            open = location.segment;
        }
    }
    Ok(plan)
}

impl Plan {
    pub(super) fn needs_disk(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Reads the uncached entries from disk and returns all entries in order.
    pub(super) fn run(self, group: u64) -> Result<Vec<LogEntry>, LogError> {
        let mut entries =
            Vec::with_capacity(self.parts.iter().map(|part| part.entries.len()).sum::<usize>() + self.cached.len());
        for part in &self.parts {
            part.read(group, &mut entries)?;
        }
        entries.extend(self.cached);
        Ok(entries)
    }
}

impl Part {
    fn read(&self, group: u64, into: &mut Vec<LogEntry>) -> Result<(), Corruption> {
        let mut rest = self.entries.as_slice();
        while let Some((_, first)) = rest.first() {
            let (start, mut end) = extent(*first);
            let mut count = 1;
            for (_, span) in rest.iter().skip(1) {
                let (next, next_end) = extent(*span);
                if next < start || next > end + COALESCE_GAP_BYTES || next_end > start + READ_BYTES_MAX {
                    break;
                }
                end = end.max(next_end);
                count += 1;
            }
            let (now, later) = rest.split_at(count);
            let bytes = read_sectors(&self.file, start, end)?;
            for (index, span) in now {
                into.push(entry(&self.file, &bytes, start, group, *index, *span)?);
            }
            rest = later;
        }
        Ok(())
    }
}

/// Reads one entry.
pub(super) fn read_entry(
    file: &SegmentFile,
    group: u64,
    index: u64,
    location: Location,
) -> Result<LogEntry, Corruption> {
    let (start, end) = extent(location.span);
    let bytes = read_sectors(file, start, end)?;
    entry(file, &bytes, start, group, index, location.span)
}

/// Returns the start and end offsets of the sectors that contain a record.
fn extent(span: Span) -> (u64, u64) {
    let at = u64::from(span.at);
    let start = at - at % SECTOR as u64;
    (start, start + sector::span(span.at as usize, span.len as usize) as u64)
}

fn read_sectors(file: &SegmentFile, start: u64, end: u64) -> Result<Vec<u8>, Corruption> {
    let mut bytes = vec![0; usize::try_from(end - start).unwrap_or(usize::MAX)];
    crate::vfs::read_exact_at(&*file.file, &mut bytes, start).map_err(|error| file.unreadable(start, &error))?;
    Ok(bytes)
}

/// Extracts and verifies one entry from `sectors`, which were read at offset `start`.
fn entry(
    file: &SegmentFile,
    sectors: &[u8],
    start: u64,
    group: u64,
    index: u64,
    span: Span,
) -> Result<LogEntry, Corruption> {
    let (own, _) = extent(span);
    let sectors = usize::try_from(own - start)
        .ok()
        .and_then(|skip| sectors.get(skip..))
        .unwrap_or_default();
    let at = u64::from(span.at);
    let record = sector::extract(sectors, own, at, span.len as usize)
        .map_err(|bad| file.corruption(bad, &format!("a sector of entry {index} of group {group} is corrupt")))?;
    match Record::decode(&record) {
        Ok((owner, Record::Entry(id, bytes) | Record::Moved(id, bytes), _)) if owner == group && id.index == index => {
            let skip = record.len() - bytes.len();
            Ok(LogEntry {
                id,
                bytes: Bytes::from(record).slice(skip..),
            })
        }
        Ok(_) => Err(file.corruption(
            at,
            &format!("expected entry {index} of group {group}, but found another record"),
        )),
        Err(what) => Err(file.corruption(at, &format!("entry {index} of group {group}: {what}"))),
    }
}
