//! Buffers the events that arrive while a workflow task is started, and assigns their ids when it closes.
//!
//! # Contract
//! A buffered event is folded on arrival and stored as a separate row, with an arrival number but no event id. Flushing
//! preserves arrival order, except that events which close an activity or child go last. A step flushes the buffer
//! unless it ends with a workflow task still started.

use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::enums::v1::WorkflowTaskFailedCause;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;

use super::Draft;
use crate::workflow::event::{self, Link};
use crate::workflow::{fold, time_skipping};

impl Draft<'_> {
    /// Folds the event and appends it to the buffer.
    pub(super) fn buffer(&mut self, run_id: &str, mut event: HistoryEvent) {
        self.record_principal(&mut event);
        let limits = self.ctx.limits;
        let (run, writing) = self.run_and_history(run_id);
        // A buffered event is in no event batch yet, so its batch id is 0.
        fold::apply(run, &event, 0, limits, &mut writing.deferred);
        let arrival = run.head.next_arrival;
        run.head.next_arrival += 1;
        run.head.buffered_count += 1;
        run.head.buffered_bytes += encoded_len(&event);
        run.buffered.put(arrival, event);
    }

    /// Returns whether the run has buffered events.
    pub fn has_buffered(&self, run_id: &str) -> bool {
        !self.run(run_id).buffered.is_empty()
    }

    /// Removes and returns the first buffered event that matches. Its effect on the run's state is not undone.
    pub fn take_buffered(&mut self, run_id: &str, fits: impl Fn(&Attributes) -> bool) -> Option<HistoryEvent> {
        let (run, _) = self.run_and_history(run_id);
        let arrival = run
            .buffered
            .iter()
            .find(|(_, event)| event.attributes.as_ref().is_some_and(&fits))
            .map(|(arrival, _)| *arrival)?;
        let event = run.buffered.remove(&arrival)?;
        run.head.buffered_count -= 1;
        run.head.buffered_bytes -= encoded_len(&event);
        Some(Arc::unwrap_or_clone(event))
    }

    /// Assigns ids to all buffered events and appends them to the current event batch.
    pub fn flush_buffer(&mut self, run_id: &str) {
        if !self.has_buffered(run_id) {
            return;
        }
        let (run, writing) = self.run_and_history(run_id);
        let arrivals: Vec<i64> = run.buffered.iter().map(|(arrival, _)| *arrival).collect();
        let events = arrivals
            .iter()
            .filter_map(|arrival| run.buffered.remove(arrival))
            .map(Arc::unwrap_or_clone);
        let (last, first): (Vec<_>, Vec<_>) = events.partition(|event| event::is_flushed_last(event.event_type()));
        run.head.buffered_count = 0;
        run.head.buffered_bytes = 0;
        for mut event in first.into_iter().chain(last) {
            let id = run.head.next_event_id;
            run.head.next_event_id += 1;
            event.event_id = id;
            event.task_id = run.task_id(id);
            match event::link(&mut event) {
                Link::Started(scheduled_id) => {
                    writing.started_ids.insert(scheduled_id, id);
                }
                Link::Closed(scheduled_id, started_id) => {
                    if let Some(id) = writing.started_ids.get(&scheduled_id) {
                        *started_id = *id;
                    }
                }
                Link::None => {}
            }
            fold::number(run, &event);
            writing.batch.push(event);
        }
    }

    /// Completes the transition of each changed run. Must be called before the rows are computed.
    pub(super) fn close_transitions(&mut self) {
        let run_ids: Vec<_> = self.writing.keys().cloned().collect();
        for run_id in run_ids {
            if self.run(&run_id).is_running() {
                self.enforce_buffer_limits(&run_id);
                if !self.run(&run_id).has_started_task() {
                    self.flush_buffer(&run_id);
                }
                self.schedule_task_for_updates(&run_id);
                self.reset_from_bad_binary(&run_id);
                time_skipping::skip_if_idle(self, &run_id);
            }
            self.end_batch(&run_id);
        }
    }

    /// Fails the started workflow task if the buffer exceeds its limits, so that the buffer can be flushed.
    fn enforce_buffer_limits(&mut self, run_id: &str) {
        let limits = self.ctx.limits;
        let run = self.run(run_id);
        let too_large =
            run.head.buffered_count > limits.buffered_events_max || run.head.buffered_bytes > limits.buffered_bytes_max;
        if too_large && run.has_started_task() {
            self.fail_started_task(run_id, WorkflowTaskFailedCause::ForceCloseCommand);
            self.schedule_workflow_task(run_id);
        }
    }
}

pub(super) fn encoded_len(event: &HistoryEvent) -> i64 {
    i64::try_from(event.encoded_len()).unwrap_or(i64::MAX)
}
