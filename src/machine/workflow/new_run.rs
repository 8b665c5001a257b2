//! Helpers for creating a run, whether a client, a parent or the previous run starts it.

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::temporal::api::common::v1::{Link, Memo, SearchAttributes};
use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionStartedEventAttributes;
use bristlecone_proto::temporal::api::sdk::v1::UserMetadata;
use bristlecone_proto::time::{NANOS_PER_MS, UnixNanos, duration, duration_nanos, timestamp};
use prost_types::{Duration, Timestamp};

use crate::context::Limits;
use crate::entity::draft::Draft;
use crate::workflow::fold;

/// The arguments of [`Draft::create_run`].
#[derive(Debug, Clone)]
pub(crate) struct NewRun {
    pub run_id: String,
    /// Lets a retried start request find this run.
    pub request_id: String,
    pub attributes: WorkflowExecutionStartedEventAttributes,
    pub user_metadata: Option<UserMetadata>,
    pub links: Vec<Link>,
}

/// Schedules the first workflow task, unless a backoff delays it.
pub(crate) fn first_task(draft: &mut Draft<'_>, run_id: &str) {
    if draft.run(run_id).head.first_task_backoff_until.is_none() {
        draft.schedule_workflow_task(run_id);
    }
}

/// Returns the run timeout, capped by the execution timeout. Zero means no timeout.
pub(crate) fn run_timeout(run: Option<&Duration>, execution: Option<&Duration>) -> Option<Duration> {
    match (duration_nanos(run), duration_nanos(execution)) {
        (_, 0) => run.copied(),
        (0, execution) => Some(duration(execution)),
        (run_nanos, execution) if run_nanos <= execution => run.copied(),
        (_, execution) => Some(duration(execution)),
    }
}

/// Returns the workflow task timeout, or the default if unset, capped by the configured maximum and the run timeout.
pub(crate) fn task_timeout(task: Option<&Duration>, run: Option<&Duration>, limits: &Limits) -> Option<Duration> {
    let requested = match duration_nanos(task) {
        0 => limits.workflow_task_timeout_ms_default.saturating_mul(NANOS_PER_MS),
        requested => requested,
    };
    let maximum = limits.workflow_task_timeout_ms_max.saturating_mul(NANOS_PER_MS);
    let nanos = match duration_nanos(run) {
        0 => requested.min(maximum),
        run => requested.min(maximum).min(run),
    };
    Some(duration(nanos))
}

/// Returns when an execution that starts at `now` times out, rounded to the nearest millisecond.
pub(crate) fn expiration(now: UnixNanos, execution_timeout: Option<&Duration>) -> Option<Timestamp> {
    let timeout = duration_nanos(execution_timeout);
    if timeout <= 0 {
        return None;
    }
    let at = now.saturating_add(timeout).saturating_add(NANOS_PER_MS / 2);
    Some(timestamp(at - at.rem_euclid(NANOS_PER_MS)))
}

/// Removes search attributes with a nil value. Returns `None` if none remain.
pub(crate) fn search_attributes(attributes: Option<SearchAttributes>) -> Option<SearchAttributes> {
    let mut attributes = attributes?;
    attributes.indexed_fields.retain(|_, payload| !fold::is_nil(payload));
    (!attributes.indexed_fields.is_empty()).then_some(attributes)
}

/// Removes memo fields with a nil value. Returns `None` if none remain.
pub(crate) fn memo(memo: Option<Memo>) -> Option<Memo> {
    let mut memo = memo?;
    memo.fields.retain(|_, payload| !fold::is_nil(payload));
    (!memo.fields.is_empty()).then_some(memo)
}
