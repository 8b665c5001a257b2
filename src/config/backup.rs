//! Settings for online backups.
//!
//! To take a restore point, a backup briefly pauses all writes, which is called closing the *gate*.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The shortest interval between restore points, which limits how often shards pause.
pub(super) const POINT_INTERVAL_MS_MIN: i64 = 100;
/// The range of the gate timeout. A longer pause could make clients time out.
pub(super) const GATE_TIMEOUT_MS: RangeInclusive<i64> = 10..=1_000;

/// The pace of backups, and what they may cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupSettings {
    /// Milliseconds between the restore points of continuous backup (`bristlecone.backupPointInterval`).
    pub point_interval_ms: i64,
    /// The most milliseconds for which a restore point may delay writes (`bristlecone.backupGateTimeout`).
    pub gate_timeout_ms: i64,
    /// The most bytes of Raft log that a node keeps because the backup has not stored them yet
    /// (`bristlecone.backupMaxUnshippedBytes`).
    pub unshipped_bytes_max: u64,
    /// The rate at which a node reads rows for a base, or 0 for no limit (`bristlecone.backupBaseBytesPerSecond`).
    pub base_bytes_per_second: u64,
    /// The rate at which backups are read back, or 0 for no limit (`bristlecone.backupVerifyBytesPerSecond`).
    pub verify_bytes_per_second: u64,
}

/// The settings of a standby.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StandbySettings {
    /// The settings and flags in which a standby may differ from its primary (`bristlecone.standbyIgnoredDifferences`).
    pub ignored_differences: Vec<String>,
}

impl BackupSettings {
    /// Returns the interval between restore points.
    pub fn point_interval(&self) -> Duration {
        Duration::from_millis(self.point_interval_ms.unsigned_abs())
    }

    /// Returns how long a gate may stay closed.
    pub fn gate_timeout(&self) -> Duration {
        Duration::from_millis(self.gate_timeout_ms.unsigned_abs())
    }
}

impl Default for BackupSettings {
    fn default() -> Self {
        Self {
            point_interval_ms: 5_000,
            gate_timeout_ms: 1_000,
            unshipped_bytes_max: 2 << 30,
            base_bytes_per_second: 64 << 20,
            verify_bytes_per_second: 16 << 20,
        }
    }
}
