//! Decides when a compaction would free enough disk space to be worth its cost. `reclaim.rs` runs the compactions.
//! *Garbage* is the space that deleted or overwritten rows still occupy.
//!
//! A *purge* here is a deletion of many rows, for example by retention. It is unrelated to the purging of the Raft log.
//!
//! # Contract
//! The bytes that are rewritten are proportional to the garbage, and the size of a single compaction does not grow with
//! the store.
//!
//! RocksDB keeps large values in *blob files*, and can copy the live values only out of the oldest of these files.
//! Retention deletes rows in about that order, so most files become garbage as a whole, and need no copying. The
//! remaining files are collected in *rounds*, each of which empties a few of the oldest files.

/// Blob files are collected once this percentage of them is garbage. [`URGENT_BLOB_GARBAGE_PERCENT`] applies instead if
/// rows were deleted in order to free space.
const BLOB_GARBAGE_PERCENT: u64 = 20;
const URGENT_BLOB_GARBAGE_PERCENT: u64 = 5;
/// The total size of the blob files that one round empties. A round also rewrites the table files, which all refer to
/// these blob files. To justify that cost, it may empty up to twice the size of the table files if that is more. One
/// compaction then copies at most this much, or about twice its input.
const ROUND_BYTES: u64 = 512 << 20;
/// A table file in which this percentage of the entries are tombstones is from a purge. Short workflows also leave many
/// tombstones, which the usual compactions remove.
const PURGE_FILE_PERCENT: u64 = 80;
/// The store is compacted once a purge has deleted this percentage of its rows. [`ENDED_PURGE_PERCENT`] applies instead
/// if the purge has ended. The compaction rewrites all other rows, so it writes at most nine rows for each deleted one.
/// A smaller purge is left to the usual compactions.
const PURGED_PERCENT: u64 = 25;
const ENDED_PURGE_PERCENT: u64 = 10;
/// A purge counts as advancing only if its tombstones change by more than their number divided by this. So the few runs
/// that keep expiring do not prolong it.
const TRICKLE_DIVISOR: u64 = 500;
/// The stored size of a row, for when RocksDB knows the entries of no file.
const USUAL_ENTRY_BYTES: u64 = 45;

/// The sizes of a store, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    pub tables: u64,
    /// The blob files, including their garbage.
    pub blobs: u64,
    pub blob_garbage: u64,
    pub free: u64,
}

/// The blob files that compactions empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Round {
    /// How many files are emptied, counted from the oldest.
    pub files: usize,
    /// Whether RocksDB starts compactions for this purpose.
    pub is_forced: bool,
}

/// One table file. RocksDB reports no entries for a file whose properties it has not read yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Table {
    pub bytes: u64,
    pub entries: u64,
    pub tombstones: u64,
}

impl Sizes {
    /// Returns the current round. `files` lists the size of each blob file, oldest first. `is_urgent` says that rows
    /// were deleted in order to free space.
    pub fn round(&self, is_urgent: bool, files: impl FnOnce() -> Vec<u64>) -> Round {
        let percent = if is_urgent {
            URGENT_BLOB_GARBAGE_PERCENT
        } else {
            BLOB_GARBAGE_PERCENT
        };
        let is_needed = is_urgent && self.blob_garbage >= self.free / 4;
        if self.blob_garbage == 0 || (self.blob_garbage * 100 < self.blobs * percent && !is_needed) {
            return Round::default();
        }
        let mut room = self.round_bytes();
        let fitting = files().into_iter().map_while(|bytes| {
            room = room.checked_sub(bytes)?;
            Some(())
        });
        // Force compactions only if space is short, or if the garbage is large compared with the table files that they
        // would rewrite. Otherwise the round waits for the compactions that happen anyway.
        let is_forced = is_needed || self.blob_garbage * 100 >= self.tables * percent;
        Round {
            files: fitting.count(),
            is_forced,
        }
    }

    /// Returns the total size of the blob files that one round may empty.
    pub fn round_bytes(&self) -> u64 {
        // The live values are copied before their files are freed, so use at most a quarter of the free space.
        ROUND_BYTES.max(2 * self.tables).min(self.free / 4)
    }
}

/// Returns the tombstones of purges, and their percentage of the other entries.
pub(super) fn purged(tables: impl Iterator<Item = Table>) -> (u64, u64) {
    let mut tombstones = 0;
    let mut bytes = 0;
    let mut known_bytes = 0;
    let mut known_entries = 0;
    for table in tables {
        if table.entries > 0 && table.tombstones * 100 >= table.entries * PURGE_FILE_PERCENT {
            tombstones += table.tombstones;
            continue;
        }
        bytes += table.bytes;
        known_bytes += if table.entries > 0 { table.bytes } else { 0 };
        known_entries += table.entries;
    }
    let entries = (u128::from(known_entries) * u128::from(bytes)).checked_div(known_bytes.into());
    let entries = entries.unwrap_or((bytes / USUAL_ENTRY_BYTES).into());
    (
        tombstones,
        u64::try_from(u128::from(tombstones) * 100 / entries.max(1)).unwrap_or(u64::MAX),
    )
}

/// Returns whether a purge has advanced, given its earlier and its current number of tombstones.
pub(super) fn has_advanced(before: u64, tombstones: u64) -> bool {
    tombstones.abs_diff(before) > before / TRICKLE_DIVISOR
}

/// Returns whether a purge that has deleted `percent` of the rows justifies compacting all of them.
pub(super) fn justifies_compaction(percent: u64, has_ended: bool) -> bool {
    percent >= if has_ended { ENDED_PURGE_PERCENT } else { PURGED_PERCENT }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_round_needs_garbage_and_does_not_grow_with_the_blobs() {
        let round = |tables, blob_garbage, free, is_urgent| {
            let round = Sizes {
                tables,
                blobs: 300 * GIB,
                blob_garbage,
                free,
            }
            .round(is_urgent, || vec![GIB / 32; 9_600]);
            (round.files, round.is_forced)
        };
        assert_eq!(round(GIB / 8, 59 * GIB, 500 * GIB, false), (0, false));
        assert_eq!(round(GIB / 8, 60 * GIB, 500 * GIB, false), (16, true));
        assert_eq!(round(GIB / 8, 15 * GIB, 500 * GIB, true), (16, true));
        assert_eq!(round(GIB / 8, GIB, GIB / 2, true), (4, true), "a nearly full disk");
        assert_eq!(
            round(400 * GIB, 60 * GIB, 40 * GIB, false),
            (320, false),
            "the tables outweigh the garbage"
        );
    }

    #[test]
    fn only_purges_count_and_unread_files_are_estimated() {
        let table = |bytes, entries, tombstones| Table {
            bytes,
            entries,
            tombstones,
        };
        let purge = table(10, 100, 100);
        let mixed = table(100, 100, 50);
        let unread = table(900, 0, 0);
        assert_eq!(purged([purge, mixed, unread].into_iter()), (100, 10));
        assert_eq!(purged([purge, table(45_000, 0, 0)].into_iter()), (100, 10));
        assert_eq!(purged([mixed].into_iter()), (0, 0));
    }

    #[test]
    fn steady_expiry_does_not_prolong_a_purge() {
        assert_eq!(
            [1_500_100, 1_600_000, 0].map(|now| has_advanced(1_500_000, now)),
            [false, true, true]
        );
    }
}
