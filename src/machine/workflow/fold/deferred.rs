//! Event effects whose cost grows with the size of the run. They are collected and applied once for many events.
//!
//! A reset folds tens of thousands of events in one step, so the cost of folding an event must depend only on the size
//! of that event.

use super::activity::{restamp, update_pause_info};
use super::builds::Builds;
use super::pause::end_exemptions;
use crate::entity::Run;

/// The pending effects of the events folded so far. The run is incomplete until [`Deferred::finish`] is called.
#[derive(Debug, Default)]
pub struct Deferred {
    pub(super) pause_changed: bool,
    pub(super) priority_changed: bool,
    pub(super) builds: Builds,
}

impl Deferred {
    /// Applies the deferred effects to the run that the events were folded into.
    pub fn finish(&mut self, run: &mut Run) {
        // Each offered task carries its activity's *stamp*, a counter. Incrementing the stamp invalidates the tasks
        // that were offered before the change.
        if core::mem::take(&mut self.priority_changed) {
            restamp(run, |activity| activity.offered);
        }
        if core::mem::take(&mut self.pause_changed) {
            restamp(run, |_| true);
            end_exemptions(run);
            update_pause_info(run);
        }
        self.builds.store(run);
    }
}
