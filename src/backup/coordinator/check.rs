//! The backup coordinator's loop that checks that the store still has the objects which new restore points depend on.
//! It runs separately from the loop that stores the points, so it does not delay them.
//!
//! If an object of a base or of its log is lost, the base is *abandoned*, and the coordinator stores a new one.
//!
//! # Contract
//! Continuous backup checks the objects that are new since the last check. `verify.rs` covers the older ones.
//!
//! A manual or scheduled backup (a *run*) reports success only if all of its objects exist. Checking all of them can
//! take long. So in continuous mode, this loop first checks all objects of the newest point, while further points are
//! being stored. For the run's own point, only the objects that were added since then remain to be checked.

use std::time::Duration;

use bristlecone_engine::metadata::backup::is_continuous;
use bristlecone_proto::backup::{Point, State};
use tokio::time::{Instant, sleep};

use super::{Attempt, Session, Step};
use crate::Error;

/// How often continuous backup checks its new objects.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// Objects that fail for this long, in a store that otherwise works, count as lost.
const UNREADABLE_TIME_MAX: Duration = Duration::from_secs(60);

impl Session<'_> {
    pub(super) async fn check_chain(&self) {
        let mut due = Instant::now() + CHECK_INTERVAL;
        let mut unreadable_since = None;
        loop {
            let state = self.state();
            let is_for_run = self.read(|catalog| catalog.run_awaits_check(&state, self.now()));
            let newest = if is_continuous(&state) {
                self.read(|catalog| catalog.stored_point().cloned())
            } else {
                None
            };
            if newest.is_none() {
                // Clear any earlier failure, because it concerned points that no new point builds on.
                self.update_failures(Step::Check, Ok(()));
            }

            if (is_for_run || Instant::now() >= due)
                && let Some(point) = newest
            {
                // Looking for points that a copy of this cluster has stored needs a response from every leader. It is
                // done in this loop, where a slow leader delays no restore point.
                drop(self.look_for_copy().await);
                let earlier = if is_for_run {
                    None
                } else {
                    self.read(|catalog| catalog.checked_point().cloned())
                };
                let outcome = self.check(&point, earlier.as_ref(), &mut unreadable_since).await;
                if self.note(Step::Check, outcome) {
                    self.update(|catalog| catalog.note_checked(point, is_for_run.then_some(state.requested_run)));
                    due = Instant::now() + CHECK_INTERVAL;
                }
            }

            tokio::select! {
                biased;
                () = self.until_state(|now: &State| now.requested_run != state.requested_run) => {}
                () = sleep(self.agent.settings().point_interval()) => {}
            }
        }
    }

    /// Checks the objects of `point` that `earlier` does not need. A fault abandons the point's base. Any other error
    /// is worth a retry. `unreadable_since` tracks since when the checks have failed although the store works.
    pub(super) async fn check(
        &self,
        point: &Point,
        earlier: Option<&Point>,
        unreadable_since: &mut Option<Instant>,
    ) -> Attempt {
        let since = unreadable_since.take().unwrap_or_else(Instant::now);
        let Err(error) = self.repository().await?.check_point_since(point, earlier).await else {
            return Ok(());
        };
        self.check_own_access().await?;
        let is_replaced = self.read(|catalog| catalog.newest_base().is_some_and(|base| base.id != point.base_id));
        if matches!(error, Error::Store(_)) && !is_replaced && since.elapsed() < UNREADABLE_TIME_MAX {
            *unreadable_since = Some(since);
            return Err(error.to_string());
        }
        // The store works now, but it may have recovered only after the failed check. So check once more before
        // abandoning the base.
        let Err(error) = self.repository().await?.check_point_since(point, earlier).await else {
            return Ok(());
        };
        let fault = error.to_string();
        self.update(|catalog| catalog.note_fault(&point.base_id, &fault, &self.state(), self.now()));
        Err(fault)
    }
}
