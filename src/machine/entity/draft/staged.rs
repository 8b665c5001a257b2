//! The draft's methods that change, publish and discard a *staged* run: a large run that is written in several steps,
//! and is invisible until it is published. See `entity/staging.rs`.
//!
//! A *chunk* is the part of the history that one step adds.

use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::entity::{Rejection, Reply};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;

use super::Draft;
use crate::entity::usage;
use crate::workflow::{fold, rebuild};
use crate::{Step, budget, start_queue};

impl Draft<'_> {
    /// Returns the progress of the staged run, if there is one.
    pub fn staging(&self) -> Option<&record::Staging> {
        self.record()?.staging.as_deref()
    }

    /// Returns the progress of the staged run for modification. Panics if there is no staged run.
    pub fn staging_mut(&mut self) -> &mut record::Staging {
        self.record_mut()
            .staging
            .as_mut()
            .expect("the caller has found the staging")
    }

    /// Lets this step change the staged run like any other run. The step must then call [`Draft::finish_chunk`] or
    /// [`Draft::publish_staged`]. Before the first chunk, the run is created from `first_event`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if `first_event` starts no run of this workflow, and `DATA_LOSS` if the run's rows are
    /// missing.
    pub fn open_staged(&mut self, first_event: Option<&HistoryEvent>) -> Result<(), Rejection> {
        let run_id = self.staging_mut().run_id.clone();
        let chunks = self.staging_mut().chunks;
        if chunks == 0 {
            return self.open_hidden(&run_id, first_event);
        }
        let run = self.entity.staged.take().filter(|run| run.id == run_id);
        let run = run.ok_or_else(|| reply::plain(reply::code::DATA_LOSS, "the staged run cannot be loaded"))?;
        self.entity.runs.insert(run_id.clone(), run);
        self.begin_quietly(&run_id);
        Ok(())
    }

    /// Creates a run that has no events yet. The step must stage or publish it.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if `first_event` starts no run of this workflow.
    pub fn open_hidden(&mut self, run_id: &str, first_event: Option<&HistoryEvent>) -> Result<(), Rejection> {
        let run = first_event.and_then(|event| fold::start::run(run_id, event, self.ctx.limits));
        let run = run.filter(|run| run.started.workflow_id == self.entity.id.encoded_id);
        let mut run = run
            .ok_or_else(|| reply::invalid_argument("the history does not begin with this workflow's started event"))?;
        run.head.namespace_id.clone_from(&self.entity.id.namespace_id);
        run.head.is_staged = true;
        self.entity.runs.insert(run_id.into(), Arc::new(run));
        self.begin_quietly(run_id);
        Ok(())
    }

    /// Folds an event batch from another run's history, and appends it unchanged.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the event batch is empty or its ids do not continue the history.
    pub fn append_copies(&mut self, run_id: &str, batch: Vec<HistoryEvent>) -> Result<(), Rejection> {
        self.spend(batch.len() * budget::EVENT_WORK);
        let limits = self.ctx.limits;
        let (run, writing) = self.run_and_history(run_id);
        if batch.is_empty()
            || batch
                .iter()
                .zip(run.head.next_event_id..)
                .any(|(event, id)| event.event_id != id)
        {
            return Err(reply::invalid_argument(
                "the events do not follow the last event of the staged history",
            ));
        }
        rebuild::fold_batch(run, &batch, limits, &mut writing.deferred);
        writing.finished.push(batch);
        Ok(())
    }

    /// Applies the deferred effects of the events that were folded into the run.
    pub fn finish_folding(&mut self, run_id: &str) {
        let (run, writing) = self.run_and_history(run_id);
        writing.deferred.finish(run);
    }

    /// Ends a step that has changed only the staged run. Writes the run's history and state, but no task, deadline or
    /// visibility row.
    pub fn finish_chunk(mut self, run_id: &str, reply: Reply) -> Step {
        self.flush_buffer_for_task(run_id);
        self.end_batch(run_id);
        self.finish_folding(run_id);
        self.move_out_ids(run_id);
        self.update_state_sizes();
        self.index_due(run_id);
        self.staging_mut().counted_bytes = usage::run_bytes(&self.run(run_id).head);
        let writing = self.writing.remove(run_id).unwrap_or_default();
        let mut rows = Vec::new();
        self.own_rows(self.run(run_id), writing, &mut rows);
        self.spend(rows.len() * budget::ROW_WORK);
        self.entity.staged = self.entity.runs.remove(run_id);
        let mut step = self.seal(reply);
        step.rows.append(&mut rows);
        step
    }

    /// Makes the opened staged run the current run. The previous current run must be closed, at the latest in this
    /// step. From here on, the step treats the run as one that it has created.
    pub fn publish_staged(&mut self) {
        let Some(staging) = self.record_mut().staging.take() else {
            return;
        };
        let mut run = self.run(&staging.run_id).clone();
        run.head.is_staged = false;
        start_queue::enroll(self, &mut run, self.before.current());
        let first_run_id = run.started.first_execution_run_id.clone();
        self.entity.runs.insert(run.id.clone(), Arc::new(run));
        let record = self.record_mut();
        record.current_run_id = staging.run_id;
        record.first_run_id = first_run_id;
    }

    /// Deletes the staged run, if there is one. It need not be loaded.
    pub fn discard_staging(&mut self) {
        if let Some(staging) = self.entity.record.as_mut().and_then(|record| record.staging.take()) {
            self.entity.staged = None;
            self.purged.push(staging.run_id);
        }
    }
}
