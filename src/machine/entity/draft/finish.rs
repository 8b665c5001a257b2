//! Ends a step. Each handler either finishes its draft, which updates derived state, enforces the size limits and
//! computes the rows to write, or discards the draft and only replies.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::entity::{Rejection, Reply};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;

use super::Draft;
use crate::entity::{cold, tasks};
use crate::workflow::workflow_task::pages;
use crate::workflow::{fold, routing, terminate};
use crate::{Step, budget, start_queue};

impl Draft<'_> {
    /// Discards all changes and starts the step again. The work already spent still counts.
    pub fn restart(self) -> Self {
        Self {
            work: self.work,
            principal: self.principal,
            ..Self::new(self.before, self.ctx)
        }
    }

    /// Ends the step and computes its rows. If a run now exceeds a history or state size limit, the changes are
    /// discarded and the run is terminated instead.
    pub fn finish(mut self, reply: Reply) -> Step {
        let history_over_limit = self.history_over_limit();
        self.settle();
        let Some((run_id, reason)) = history_over_limit.or_else(|| self.state_over_limit()) else {
            return self.seal(reply);
        };

        let mut draft = self.restart();
        terminate::by_server(&mut draft, &run_id, reason);
        draft.settle();
        draft.seal(reply_after_termination(reply, reason))
    }

    /// Updates all state that is derived from this step's changes.
    fn settle(&mut self) {
        crate::stuck::messages::forget_removed(self);
        if let Some(schedule) = &mut self.entity.schedule {
            crate::stuck::update_schedule(schedule);
        }
        self.close_transitions();

        let touched: Vec<String> = self.writing.keys().cloned().collect();
        for run_id in touched {
            self.end_updates(&run_id);
            crate::callback::trigger(self, &run_id);
            let before = self.before.runs.get(&run_id).map(|run| &**run);
            let callbacks = crate::stuck::of_callbacks(&self.entity.due_callbacks, &run_id);
            let (run, writing) = self.run_and_history(&run_id);
            writing.deferred.finish(run);
            crate::stuck::update(run, before, callbacks);
            fold::activity::update_pause_info_if_changed(run);
            start_queue::update_attribute(run);
            pages::drop_stale(run);
            routing::store_key_version(run);
            self.move_out_ids(&run_id);
        }

        self.record_search_types();
        self.update_state_sizes();
    }

    /// Moves a run's excess signal request ids and completed updates out of its state, to rows that are read only on
    /// demand; see `entity/cold.rs`.
    pub(super) fn move_out_ids(&mut self, run_id: &str) {
        let resident_max = self.ctx.limits.resident_ids_max;
        let (run, writing) = self.run_and_history(run_id);
        writing.cold = cold::move_out(run, resident_max);
    }

    /// Turns the draft into the step's result.
    pub(super) fn seal(mut self, reply: Reply) -> Step {
        let rows = self.rows();
        let offers = tasks::speculative_change(self.before, &self.entity);
        let work = self.work.get().saturating_add(rows.len() * budget::ROW_WORK);
        Step {
            next: Some(self.entity),
            rows,
            reply,
            offers,
            update_changes: self.update_changes,
            missed: self.missed,
            work,
        }
    }

    /// Finds an open run that gets new events in this step although its history is over a limit. Returns the run's id
    /// and the reason for terminating it.
    ///
    /// As in Temporal 1.31, adding a buffered event triggers the check, but the event does not count towards the limit
    /// until it is flushed. Persisting a workflow task start does not trigger the check, because even a read request
    /// can cause a start to be persisted.
    fn history_over_limit(&self) -> Option<(String, &'static str)> {
        let limits = self.ctx.limits;
        let triggers_check = |event: &HistoryEvent| event.event_type() != EventType::WorkflowTaskStarted;
        let touched = self
            .writing
            .keys()
            .filter_map(|run_id| Some((self.before.runs.get(run_id)?, self.get(run_id)?)));
        for (before, run) in touched.filter(|(_, run)| run.is_running()) {
            let buffered_any = run.head.next_arrival != before.head.next_arrival;
            if !buffered_any && !self.new_events(&run.id).any(triggers_check) {
                continue;
            }
            if before.head.history_size > limits.history_bytes_max {
                return Some((
                    run.id.clone(),
                    "Workflow history size exceeds limit. (setting: limit.historySize.error)",
                ));
            }
            if run.head.next_event_id - 1 > limits.history_events_max {
                return Some((
                    run.id.clone(),
                    "Workflow history count exceeds limit. (setting: limit.historyCount.error)",
                ));
            }
        }
        None
    }

    /// Finds an open run whose mutable state or largest new event batch is over its limit. Returns the run's id and the
    /// reason for terminating it.
    fn state_over_limit(&self) -> Option<(String, &'static str)> {
        let limits = self.ctx.limits;
        let known = self
            .writing
            .keys()
            .filter(|run_id| self.before.runs.contains_key(*run_id));
        for run in known
            .filter_map(|run_id| self.get(run_id))
            .filter(|run| run.is_running())
        {
            if run.head.state_bytes > limits.state_bytes_max {
                return Some((
                    run.id.clone(),
                    "Workflow mutable state size exceeds limit. (setting: limit.mutableStateSize.error)",
                ));
            }
            if self.batch_bytes(&run.id) > limits.transaction_bytes_max {
                return Some((
                    run.id.clone(),
                    "Transaction size exceeds limit. (setting: system.transactionSizeLimit)",
                ));
            }
        }
        None
    }

    /// Rejects the input and discards all changes.
    pub fn reject(self, rejection: Rejection) -> Step {
        self.unchanged(reply::rejected(rejection))
    }

    /// Replies and discards all changes.
    pub fn unchanged(self, reply: Reply) -> Step {
        Step {
            work: self.work.get(),
            ..Step::unchanged(reply)
        }
    }
}

/// Replaces the reply of a step that was discarded because its run exceeded a limit.
fn reply_after_termination(reply: Reply, reason: &str) -> Reply {
    let rejection = reply::invalid_argument(reason);
    match reply.kind {
        Some(Kind::WorkflowTaskCompleted(mut completed)) => {
            completed.next = None;
            completed.eager_activities = Vec::new();
            completed.another_task = false;
            completed.failed = Some(rejection);
            reply::of(Kind::WorkflowTaskCompleted(completed))
        }
        _ => reply::rejected(rejection),
    }
}
