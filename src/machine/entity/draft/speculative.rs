//! Speculative workflow tasks, which exist only in memory and only to deliver updates.
//!
//! # Contract
//! | state | trigger | result |
//! |---|---|---|
//! | none | an update is admitted and no workflow task is pending | scheduled: offered to workers, with no rows |
//! | none | a completion asks for the next workflow task while updates are waiting | soft-started |
//! | scheduled | a poll | soft-started, until its start-to-close timeout |
//! | scheduled, started | any transition of the run, or the task's timeout | persisted as a normal workflow task |
//! | scheduled | the run closes | discarded |
//! | started | a completion that only rejects updates | discarded |
//! | started | any other response | persisted, then handled as a normal workflow task |
//! | started | the shard hands it over to its next epoch | persisted. The worker's response repeats its updates |
//! | scheduled, started | the epoch ends otherwise | lost, together with its updates |
//!
//! The task's events use the run's next event ids. This is safe because the task is persisted before any other event.

use alloc::boxed::Box;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use bristlecone_proto::time::{NANOS_PER_MS, duration, timestamp};

use super::Draft;
use super::task::{current_queue, start_to_close_timeout};
use crate::workflow::workflow_task::response;

impl Draft<'_> {
    /// Schedules a workflow task if updates are waiting and none is pending. The task is speculative if possible.
    pub fn schedule_task_for_updates(&mut self, run_id: &str) {
        let run = self.run(run_id);
        if run.admitted.is_empty() || !run.is_running() || run.is_paused() || run.pending_task().is_some() {
            return;
        }
        if run.head.next_workflow_task_attempt > 1 || !run.buffered.is_empty() || run.waits_for_limit() {
            self.begin_transition(run_id);
            self.schedule_workflow_task(run_id);
        } else {
            self.schedule_speculative_task(run_id);
        }
    }

    fn schedule_speculative_task(&mut self, run_id: &str) {
        let now = timestamp(self.now());
        let limits = self.ctx().limits;
        let run = self.run(run_id);
        let queue = current_queue(run);
        let wait = match &run.head.sticky {
            Some(sticky) if queue.kind() == TaskQueueKind::Sticky => sticky.schedule_to_start_timeout,
            _ => None,
        };
        let wait = wait.unwrap_or_else(|| duration(limits.speculative_wait_ms_max.saturating_mul(NANOS_PER_MS)));
        let task = record::WorkflowTask {
            scheduled_event_id: run.head.next_event_id,
            attempt: 1,
            scheduled_time: Some(now),
            original_scheduled_time: Some(now),
            start_to_close_timeout: Some(start_to_close_timeout(run, 1, limits)),
            queue: Some(queue),
            schedule_to_start_timeout: Some(wait),
            priority: run.head.priority.clone(),
            ..record::WorkflowTask::default()
        };
        self.soft_mut(run_id).speculative = Some(Box::new(task));
        self.leave_outdated_sticky_queue(run_id);
    }

    /// Persists the speculative task, if any, as a normal workflow task. The run's transition must have begun.
    pub(super) fn write_speculative_task(&mut self, run_id: &str) {
        if self.run(run_id).speculative.is_none() {
            return;
        }
        if let Some(task) = self.soft_mut(run_id).speculative.take() {
            let event = response::scheduled_event(self.run(run_id), &task);
            self.add_event(run_id, event);
        }
    }

    /// Discards a speculative task that no worker has started. Call it before force-closing a run, to keep the task
    /// out of the history.
    pub fn drop_unclaimed_task(&mut self, run_id: &str) {
        let run = self.run(run_id);
        if run.speculative.is_some() && run.soft_start.is_none() {
            self.drop_speculative_task(run_id);
        }
    }

    /// Discards the speculative task and its soft start.
    pub fn drop_speculative_task(&mut self, run_id: &str) {
        let run = self.soft_mut(run_id);
        run.speculative = None;
        run.soft_start = None;
    }
}
