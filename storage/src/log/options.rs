//! Size limits of the Raft log. A *segment* is a part of the log that fills one file, and a *batch* is one write to it.
//! Each segment begins with a *checkpoint* of every group's metadata.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Maximum length of a vote or commit marker.
pub(super) const MARKER_BYTES_MAX: usize = 256;

/// Maximum size of a batch. A longer entry gets its own batch.
const BATCH_BYTES: u64 = 4 * MIB;

/// Maximum size of one group's checkpoint at the start of a segment.
const GROUP_BYTES: u64 = 640;

/// Size limits of a log. They may change between restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// Size of a segment file, clamped to 64 KiB..=1 GiB and rounded up to a multiple of 4 KiB. If the log contains
    /// larger segments when it is opened, new segments get that larger size.
    pub segment_bytes: u64,
    /// Number of freed segment files to keep for reuse, at least 1. Additional files are deleted.
    pub spare_segments: usize,
    /// Size of the entry cache, shared by all groups. Unsynced entries stay cached even above this limit.
    pub tail_bytes: usize,
    /// Bytes that may be queued for writing before [`super::Log::wait_for_capacity`] applies backpressure.
    pub queued_bytes: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 * MIB,
            spare_segments: 2,
            tail_bytes: 64 << 20,
            queued_bytes: 64 << 20,
        }
    }
}

impl LogOptions {
    /// Returns these options with every value clamped to its valid range.
    pub(super) fn bounded(self) -> Self {
        let segment_bytes = self.segment_bytes.clamp(64 * KIB, 1024 * MIB).next_multiple_of(4 * KIB);
        Self {
            segment_bytes,
            spare_segments: self.spare_segments.max(1),
            ..self
        }
    }

    /// Returns the maximum size of a batch, which is at most an eighth of a segment.
    pub(super) fn batch_bytes_max(&self) -> usize {
        to_usize(BATCH_BYTES.min(self.segment_bytes / 8))
    }

    /// Returns the maximum number of groups, chosen so that their checkpoints fit in a quarter of a segment.
    pub(super) fn groups_max(&self) -> usize {
        to_usize(self.segment_bytes / 4 / GROUP_BYTES)
    }

    /// Returns the maximum entry length, which is five eighths of a segment. That leaves a quarter for the checkpoints
    /// and an eighth for headers, so that an entry always fits in a new segment.
    pub(super) fn entry_bytes_max(&self) -> usize {
        to_usize(self.segment_bytes / 8 * 5)
    }
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}
