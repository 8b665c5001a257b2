//! Effects of events that take time in proportion to the run, and are therefore applied once for many events.
//!
//! A reset folds tens of thousands of events in one step. Each of them must cost time in proportion to its own size.

use super::activity::{note_pauses, restamp};
use super::builds::Builds;
use super::pause::end_exemptions;
use crate::entity::Run;

/// What the events folded so far have left to do. The run is incomplete until [`Deferred::finish`] is called.
#[derive(Debug, Default)]
pub struct Deferred {
    pub(super) pause_changed: bool,
    pub(super) priority_changed: bool,
    pub(super) builds: Builds,
}

impl Deferred {
    /// Applies the deferred effects to the run that the events were folded into.
    pub fn finish(&mut self, run: &mut Run) {
        // A new stamp invalidates the tasks that were offered before the change.
        if core::mem::take(&mut self.priority_changed) {
            restamp(run, |activity| activity.offered);
        }
        if core::mem::take(&mut self.pause_changed) {
            restamp(run, |_| true);
            end_exemptions(run);
            note_pauses(run);
        }
        self.builds.store(run);
    }
}
