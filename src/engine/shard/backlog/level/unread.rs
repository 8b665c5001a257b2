//! Counts the task rows of a backlog level that are not in memory. The counts are kept per ramp percentage, so the
//! backlog of each deployment version can be reported without reading the rows, even after the ramp changes.

use crate::metadata::deployments::ramp_threshold;

const PERCENTS: usize = 100;

/// Entry N counts the rows whose workflows move to the ramping version when a deployment's ramp rises from N% to N+1%.
/// Allocates nothing until the first row.
#[derive(Debug, Default)]
pub(super) struct Unread(Vec<u32>);

impl Unread {
    pub fn add(&mut self, workflow_id: &str) {
        self.0.resize(PERCENTS, 0);
        if let Some(rows) = self.0.get_mut(ramp_threshold(workflow_id) as usize) {
            *rows = rows.saturating_add(1);
        }
    }

    pub fn remove(&mut self, workflow_id: &str) {
        if let Some(rows) = self.0.get_mut(ramp_threshold(workflow_id) as usize) {
            *rows = rows.saturating_sub(1);
        }
    }

    pub fn total(&self) -> u64 {
        self.0.iter().copied().map(u64::from).sum()
    }

    /// Returns the number of rows inside a ramp. If `percentage` is not a whole number, the rows in its last fraction
    /// of a percent are estimated.
    pub fn in_ramp(&self, percentage: f32) -> u64 {
        let part = |(percent, rows): (usize, &u32)| {
            (f64::from(*rows) * (f64::from(percentage) - percent as f64).clamp(0.0, 1.0)).round() as u64
        };
        self.0.iter().enumerate().map(part).sum()
    }

    pub fn bytes(&self) -> usize {
        size_of_val(self.0.as_slice())
    }
}
