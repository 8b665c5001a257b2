//! Detects a workflow whose runs keep failing, and are started again by a retry policy or a cron schedule.
//!
//! A run's *successor* is its retry, its next cron run, or the run that it continues as.
//!
//! # Contract
//! After three consecutive failures, the open run is marked as stuck. The mark is removed once its history passes the
//! point at which the earlier runs failed. Without that rule, a long workflow would stay marked for months after an
//! outage.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;

use bristlecone_proto::record::StuckState;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus;
use bristlecone_proto::temporal::api::failure::v1::Failure;

use super::{FAILURES_MIN, is_benign, workflow_type};
use crate::entity::Run;

/// Returns the initial [`StuckState`] of the successor of a run that has closed with `failure`.
pub(crate) fn for_successor(closed: &Run, failure: Option<&Failure>) -> Option<Box<StuckState>> {
    if failure.is_none_or(is_benign) {
        return None;
    }
    let (count, furthest) = closed
        .head
        .stuck_state
        .as_ref()
        .map_or((0, 0), |state| (state.failed_runs, state.failed_at_event_id));
    // A run that timed out has not failed at any particular event, so the next run's progress proves nothing. Use a
    // point that no history passes.
    let timed_out = closed.head.status() == WorkflowExecutionStatus::TimedOut;
    let failed_at = if timed_out {
        i64::MAX
    } else {
        closed.head.previous_started_event_id
    };
    let failed_runs = count.saturating_add(1);
    let failed_at_event_id = furthest.max(failed_at);
    Some(Box::new(StuckState {
        failed_runs,
        failed_at_event_id,
        ..StuckState::default()
    }))
}

/// Returns the text that reports the run as stuck (`stuck.rs`), if its predecessors keep failing.
pub(super) fn reason(run: &Run) -> Option<String> {
    let state = run.head.stuck_state.as_ref()?;
    let is_stuck = state.failed_runs >= FAILURES_MIN && run.head.previous_started_event_id < state.failed_at_event_id;
    is_stuck.then(|| format!("WorkflowRunsFailing:{}", workflow_type(run)))
}
