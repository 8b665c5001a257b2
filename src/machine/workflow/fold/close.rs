//! Folds the events that close a run.
//!
//! # Contract
//! Pending activities, pending children and an unstarted workflow task are kept, so that callers can still see what the
//! run was waiting for. None of their tasks is offered to workers.

use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::history::v1::{
    HistoryEvent, WorkflowExecutionCompletedEventAttributes, WorkflowExecutionContinuedAsNewEventAttributes,
    WorkflowExecutionFailedEventAttributes, WorkflowExecutionTimedOutEventAttributes,
};

use crate::entity::Run;
use crate::entity::rows::Rows;

/// Closes the run as completed.
pub fn completed(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionCompletedEventAttributes) {
    close(run, event, Status::Completed, &a.new_execution_run_id);
}

/// Closes the run as failed.
pub fn failed(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionFailedEventAttributes) {
    close(run, event, Status::Failed, &a.new_execution_run_id);
}

/// Closes the run as timed out.
pub fn timed_out(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionTimedOutEventAttributes) {
    close(run, event, Status::TimedOut, &a.new_execution_run_id);
}

/// Closes the run as terminated.
pub fn terminated(run: &mut Run, event: &HistoryEvent) {
    close(run, event, Status::Terminated, "");
}

/// Closes the run as canceled.
pub fn canceled(run: &mut Run, event: &HistoryEvent) {
    close(run, event, Status::Canceled, "");
}

/// Closes the run as continued-as-new.
pub fn continued_as_new(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionContinuedAsNewEventAttributes) {
    close(run, event, Status::ContinuedAsNew, &a.new_execution_run_id);
}

fn close(run: &mut Run, event: &HistoryEvent, status: Status, successor_run_id: &str) {
    run.head.status = status.into();
    run.head.close_time = event.event_time;
    run.head.successor_run_id = successor_run_id.into();
    run.head.sticky = None;
    run.head.first_task_backoff_until = None;
    run.soft_start = None;
    run.speculative = None;
    withdraw(&mut run.activities);
    super::nexus::stop_calls(run);
    clear(&mut run.timers);
    clear(&mut run.external_signals);
    clear(&mut run.external_cancels);
    clear(&mut run.buffered);
    clear(&mut run.timer_ids);
    run.head.buffered_count = 0;
    run.head.buffered_bytes = 0;
}

fn withdraw(activities: &mut Rows<i64, record::Activity>) {
    let offered: Vec<i64> = activities.iter().filter(|(_, activity)| activity.offered).map(|(id, _)| *id).collect();
    for id in offered {
        if let Some(activity) = activities.get_mut(&id) {
            activity.offered = false;
        }
    }
}

fn clear<K: Ord + Clone, V: Clone>(rows: &mut Rows<K, V>) {
    let keys: Vec<K> = rows.iter().map(|(key, _)| key.clone()).collect();
    for key in keys {
        rows.remove(&key);
    }
}
