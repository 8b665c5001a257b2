//! The draft's methods with which `import.rs` appends an imported run's events, makes the run visible and ends the
//! step.

use alloc::vec::Vec;

use bristlecone_proto::entity::{Rejection, Reply};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;

use super::Draft;
use crate::activity::silent;
use crate::entity::Run;
use crate::workflow::{fold, rebuild, routing};
use crate::{Step, budget, start_queue, stuck};

impl Draft<'_> {
    /// Folds an event batch that continues the run's history, and appends it unchanged. `accept` sees each event first.
    ///
    /// # Errors
    /// The first error of `accept`.
    pub fn append_imported(
        &mut self,
        run_id: &str,
        batch: Vec<HistoryEvent>,
        accept: impl Fn(&mut Run, &HistoryEvent) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        self.spend(batch.len() * budget::EVENT_WORK);
        let limits = self.ctx.limits;
        let (run, writing) = self.run_and_history(run_id);
        let batch_id = run.head.next_event_id;
        for event in &batch {
            accept(run, event)?;
            rebuild::fold_event(run, event, batch_id, limits, &mut writing.deferred);
        }
        writing.finished.push(batch);
        Ok(())
    }

    /// Makes the run visible to requests, if it is still staged. If it becomes the current run, the previous current
    /// run must be closed.
    pub fn publish_imported(&mut self, run_id: &str, is_current: bool) {
        let first_run_id = self.run(run_id).started.first_execution_run_id.clone();
        let previous = self
            .entity
            .current()
            .filter(|current| current.started.first_execution_run_id == first_run_id);
        // If an earlier run of the same chain has started a child, this run counts as a parent too (`start_queue.rs`).
        let follows_parent = is_current && previous.is_some_and(|previous| previous.head.is_parent);
        let head = &mut self.run_mut(run_id).head;
        head.is_staged = false;
        head.is_parent |= follows_parent;
        let record = self.record_mut();
        record.staging.take_if(|staging| staging.run_id == run_id);
        if is_current {
            record.current_run_id = run_id.into();
            record.first_run_id = first_run_id;
        }
    }

    /// Ends a step that has changed only this run. Unlike [`Draft::finish`], it does not react to the run's state, so
    /// it adds no event and triggers no callback.
    pub fn finish_import(mut self, run_id: &str, reply: Reply) -> Step {
        self.end_batch(run_id);
        self.finish_folding(run_id);
        start_queue::enroll_imported(&mut self, run_id);
        silent::after_import(&mut self, run_id);
        let callbacks = stuck::of_callbacks(&self.entity.due_callbacks, run_id);
        let run = self.run_mut(run_id);
        run.head.stuck = stuck::of_run(run, callbacks);
        fold::activity::update_pause_info(run);
        routing::store_key_version(run);
        self.move_out_ids(run_id);
        self.record_search_types();
        self.update_state_sizes();
        self.seal(reply)
    }
}
