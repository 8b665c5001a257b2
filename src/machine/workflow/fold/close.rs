//! Folds the events that close a run.
//!
//! # Contract
//! Pending activities, pending children and an unstarted workflow task are kept, so that callers can still see what the
//! run was waiting for. None of their tasks is offered to workers.

use alloc::vec::Vec;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;

use crate::entity::Run;
use crate::entity::rows::Rows;

/// Closes the run. `successor_run_id` is empty if no run follows.
pub fn closed(run: &mut Run, event: &HistoryEvent, status: Status, successor_run_id: &str) {
    run.head.status = status.into();
    run.head.close_time = event.event_time;
    run.head.successor_run_id = successor_run_id.into();
    run.head.sticky = None;
    run.head.first_task_backoff_until = None;
    run.soft_start = None;
    run.speculative = None;
    cancel_offers(&mut run.activities);
    super::nexus::stop_calls(run);
    clear(&mut run.timers);
    clear(&mut run.external_signals);
    clear(&mut run.external_cancels);
    clear(&mut run.buffered);
    clear(&mut run.timer_ids);
    run.head.buffered_count = 0;
    run.head.buffered_bytes = 0;
}

fn cancel_offers(activities: &mut Rows<i64, record::Activity>) {
    let offered: Vec<i64> = activities
        .iter()
        .filter(|(_, activity)| activity.offered)
        .map(|(id, _)| *id)
        .collect();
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
