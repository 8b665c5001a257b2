//! What becomes of updates in a step, for those who wait; and the ends that they come to by others' doing.

use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::temporal::api::update::v1::Outcome;

use super::{aborted_by_closing, failed, run_closed, unprocessed};
use crate::entity::draft::Draft;
use crate::reply;

/// Something happened to an update.
#[derive(Debug, Clone, PartialEq)]
pub struct UpdateStateChange {
    pub run_id: String,
    pub update_id: String,
    pub event: UpdateEvent,
}

#[derive(Debug, Clone, PartialEq)]
pub enum UpdateEvent {
    Accepted,
    Completed(Box<Outcome>),
    /// It is gone, and nothing came of it.
    Aborted(Rejection),
    /// Its run ended before a worker saw to it, and another follows, which may be asked.
    Continuing,
}

impl Draft<'_> {
    pub(super) fn tell(&mut self, run_id: &str, update_id: &str, event: UpdateEvent) {
        self.update_changes.push(UpdateStateChange {
            run_id: run_id.to_string(),
            update_id: update_id.to_string(),
            event,
        });
    }

    /// The run has ended in this step: so have its updates.
    pub(crate) fn end_updates(&mut self, run_id: &str) {
        let run = self.run(run_id);
        if run.is_running() || !self.was_running(run_id) {
            return;
        }
        let continues = !run.head.successor_run_id.is_empty();
        let accepted = run.updates.iter().filter(|(_, u)| u.accepted_event_id != 0 && u.completed_event_id == 0);
        let accepted: Vec<String> = accepted.map(|(id, _)| id.clone()).collect();
        for id in accepted {
            self.tell(run_id, &id, UpdateEvent::Completed(failed(run_closed()).into()));
        }
        let run = self.run(run_id);
        // History knows those that came with a reset.
        let waiting = run.updates.iter().filter(|(_, update)| update.accepted_event_id == 0).map(|(id, _)| id);
        let waiting: Vec<String> = waiting.chain(run.admitted.iter().map(|update| &update.id)).cloned().collect();
        for id in waiting {
            let event = if continues { UpdateEvent::Continuing } else { UpdateEvent::Aborted(aborted_by_closing()) };
            self.tell(run_id, &id, event);
        }
        if !self.run(run_id).admitted.is_empty() {
            self.soft_mut(run_id).admitted.clear();
        }
    }

    /// The workflow task that carried updates failed by the worker's answer.
    pub(crate) fn abort_sent_updates(&mut self, run_id: &str) {
        for id in self.take_sent_updates(run_id) {
            let rejection = reply::workflow_not_ready(
                "Unable to perform workflow execution update due to unexpected workflow task failure.",
            );
            self.tell(run_id, &id, UpdateEvent::Aborted(rejection));
        }
    }

    /// The worker completed the workflow task and said nothing of updates that it was sent.
    pub(crate) fn reject_unprocessed_updates(&mut self, run_id: &str) {
        // Those that came with a reset were sent by history.
        let told = self.run(run_id).updates.iter().filter(|(_, update)| update.accepted_event_id == 0);
        let told: Vec<String> = told.map(|(id, _)| id.clone()).collect();
        for id in &told {
            self.begin_transition(run_id);
            self.run_mut(run_id).updates.remove(id);
        }
        for id in self.take_sent_updates(run_id).into_iter().chain(told) {
            self.tell(run_id, &id, UpdateEvent::Completed(failed(unprocessed()).into()));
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
