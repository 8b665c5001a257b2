//! Reports update state changes to waiting callers, and ends updates that the worker did not resolve.
//!
//! A run's *successor* is its retry, its next cron run, or the run that it continues as.

use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::update::v1::Outcome;

use super::{aborted_by_closing, failed, run_closed, unprocessed};
use crate::entity::draft::Draft;

/// A change to one update during a step.
#[derive(Debug, Clone, PartialEq)]
pub struct UpdateStateChange {
    /// The run that the update belongs to.
    pub run_id: String,
    /// The update's id, which is unique within the run.
    pub update_id: String,
    /// The change to the update's state.
    pub event: UpdateEvent,
}

/// An event in an update's lifecycle that waiting callers are notified of.
#[derive(Debug, Clone, PartialEq)]
pub enum UpdateEvent {
    /// The worker accepted the update.
    Accepted,
    /// The update has an outcome. A rejection by the worker is reported as a failed outcome.
    Completed(Box<Outcome>),
    /// The update was dropped without an outcome. Callers receive this error.
    Aborted(Rejection),
    /// The run closed before accepting the update, but it has a successor on which the caller can retry.
    Continuing,
}

impl Draft<'_> {
    /// Adds a state change to the step's output.
    pub(super) fn report_update(&mut self, run_id: &str, update_id: &str, event: UpdateEvent) {
        self.update_changes.push(UpdateStateChange {
            run_id: run_id.to_string(),
            update_id: update_id.to_string(),
            event,
        });
    }

    /// Fails or aborts the run's unfinished updates if the run closed in this step.
    pub(crate) fn end_updates(&mut self, run_id: &str) {
        let run = self.run(run_id);
        if run.is_running() || !self.was_running(run_id) {
            return;
        }
        let continues = !run.head.successor_run_id.is_empty();
        let accepted = run
            .updates
            .iter()
            .filter(|(_, u)| u.accepted_event_id != 0 && u.completed_event_id == 0);
        let accepted: Vec<String> = accepted.map(|(id, _)| id.clone()).collect();
        for id in accepted {
            self.report_update(run_id, &id, UpdateEvent::Completed(failed(run_closed()).into()));
        }
        let run = self.run(run_id);
        // Updates that a reset admitted are stored in rows. The others are only in memory.
        let waiting = run
            .updates
            .iter()
            .filter(|(_, update)| update.accepted_event_id == 0)
            .map(|(id, _)| id);
        let waiting: Vec<String> = waiting
            .chain(run.admitted.iter().map(|update| &update.id))
            .cloned()
            .collect();
        for id in waiting {
            let event = if continues {
                UpdateEvent::Continuing
            } else {
                UpdateEvent::Aborted(aborted_by_closing())
            };
            self.report_update(run_id, &id, event);
        }
        if !self.run(run_id).admitted.is_empty() {
            self.soft_mut(run_id).admitted.clear();
        }
    }

    /// Aborts the sent updates, after an invalid completion of the workflow task that delivered them.
    pub(crate) fn abort_sent_updates(&mut self, run_id: &str) {
        for id in self.take_sent_updates(run_id) {
            let rejection = reply::workflow_not_ready(
                "Unable to perform workflow execution update due to unexpected workflow task failure.",
            );
            self.report_update(run_id, &id, UpdateEvent::Aborted(rejection));
        }
    }

    /// Rejects the updates that the worker received but did not process in its completion.
    pub(crate) fn reject_unprocessed_updates(&mut self, run_id: &str) {
        // Updates that a reset admitted were delivered to the worker as history events, so they count as received too.
        let from_reset = self
            .run(run_id)
            .updates
            .iter()
            .filter(|(_, update)| update.accepted_event_id == 0);
        let from_reset: Vec<String> = from_reset.map(|(id, _)| id.clone()).collect();
        for id in &from_reset {
            self.begin_transition(run_id);
            self.run_mut(run_id).updates.remove(id);
        }
        for id in self.take_sent_updates(run_id).into_iter().chain(from_reset) {
            self.report_update(run_id, &id, UpdateEvent::Completed(failed(unprocessed()).into()));
        }
    }

    fn take_sent_updates(&mut self, run_id: &str) -> Vec<String> {
        if !self.run(run_id).admitted.iter().any(|update| update.sent) {
            return Vec::new();
        }
        let admitted = &mut self.soft_mut(run_id).admitted;
        let (sent, waiting): (Vec<_>, Vec<_>) = core::mem::take(admitted).into_iter().partition(|update| update.sent);
        *admitted = waiting;
        sent.into_iter().map(|update| update.id).collect()
    }
}
