//! The settings of schedules.

use super::BUFFER_MAX;

const DAY_MS: i64 = 24 * 3_600_000;

/// The fields of Temporal's `scheduler.tweakables` that apply here. Times are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduleLimits {
    /// How long an idle schedule is kept, or 0 to keep it forever (`IdleTime`).
    pub idle_ms: i64,
    /// Maximum number of buffered actions, from 1 to [`BUFFER_MAX`] (`MaxBufferSize`).
    pub buffer_max: usize,
    /// The catchup window of a schedule that is created or updated without one (`DefaultCatchupWindow`).
    pub catchup_ms_default: i64,
    /// A shorter catchup window is raised to this (`MinCatchupWindow`).
    pub catchup_ms_min: i64,
}

impl Default for ScheduleLimits {
    fn default() -> Self {
        Self {
            idle_ms: 7 * DAY_MS,
            buffer_max: BUFFER_MAX,
            catchup_ms_default: 365 * DAY_MS,
            catchup_ms_min: 10_000,
        }
    }
}
