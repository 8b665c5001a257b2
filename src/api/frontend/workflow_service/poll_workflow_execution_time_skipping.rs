//! `PollWorkflowExecutionTimeSkipping` waits until a fast-forward has completed, or no longer can. A *fast-forward* is
//! a request that a workflow skip its time ahead to a target time.

use std::time::Duration;

use bristlecone_machine::workflow::time_skipping;
use bristlecone_proto::entity::{FastForwardState, HistoryHead};
use bristlecone_proto::temporal::api::enums::v1::FastForwardPollingResult;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowExecutionTimeSkippingRequest, PollWorkflowExecutionTimeSkippingResponse,
};
use prost_types::Timestamp;
use tokio::time::Instant;

use crate::frontend::history::HistorySource;
use crate::frontend::{Call, Frontend, Result, check, entity_id};

/// Longest wait between two reads of the fast-forward's state. Each change of that state adds an event, which normally
/// ends the wait on the history. A buffered event does not, so the state is also read at this interval.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a poll, and the reason if the fast-forward failed.
type Outcome = (FastForwardPollingResult, &'static str);

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: PollWorkflowExecutionTimeSkippingRequest,
) -> Result<PollWorkflowExecutionTimeSkippingResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let settings = frontend.settings_of(&request.namespace);
    let mut execution = check::execution(request.workflow_execution.as_ref(), &settings.core)?.clone();
    time_skipping::check_enabled(&settings.core)?;
    time_skipping::check_fast_forward_id(&request.fast_forward_id)?;
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    let _permit = frontend.acquire_wait_permit(&request.namespace)?;
    let until = call.wait_until(Duration::from_millis(settings.frontend.history_wait_ms.unsigned_abs()));
    let mut first_target = None;
    loop {
        let workflow_execution = Some(execution.clone());
        let read = PollWorkflowExecutionTimeSkippingRequest {
            workflow_execution,
            ..request.clone()
        };
        let state = frontend.router().call(&entity, read, call.work_deadline()).await?;
        let target = *first_target.get_or_insert(state.info.as_ref().and_then(|info| info.target_time));
        let timed_out = Instant::now() >= until || frontend.is_draining();
        let timeout = timed_out.then_some((FastForwardPollingResult::PollTimeout, ""));
        if let Some((result, reason)) = outcome(&state, &request.fast_forward_id, target).or(timeout) {
            return Ok(PollWorkflowExecutionTimeSkippingResponse {
                fast_forward_polling_result: result.into(),
                failed_reason: reason.to_owned(),
                fast_forward_info: state.info,
            });
        }
        if state.running {
            execution.run_id = state.run_id;
            let head = HistoryHead {
                execution: Some(execution.clone()),
                ..HistoryHead::default()
            };
            frontend
                .end(
                    &entity,
                    head,
                    Some(state.next_event_id),
                    until.min(Instant::now() + READ_INTERVAL),
                )
                .await?;
        } else {
            execution.run_id = state.successor_run_id;
        }
    }
}

/// Returns `None` while the fast-forward with this id, whose target was `target` at first, is still pending.
fn outcome(state: &FastForwardState, id: &str, target: Option<Timestamp>) -> Option<Outcome> {
    let failed = |reason| Some((FastForwardPollingResult::FastForwardFailed, reason));
    match state.info.as_ref().filter(|info| info.fast_forward_id == id) {
        None => failed("the requested fast_forward_id does not match the execution's current fast-forward"),
        Some(info) if info.target_time != target => failed("the fast-forward was reset"),
        Some(info) if info.has_completed => Some((FastForwardPollingResult::FastForwardCompleted, "")),
        // The API also has `FastForwardIncomplete` for this, but the Go and Python SDKs recognize only this reason.
        Some(_) if !state.running && state.successor_run_id.is_empty() => {
            failed("the execution ended before the fast-forward completed")
        }
        Some(_) if !state.skipping_enabled => failed("time skipping was disabled before the fast-forward completed"),
        Some(_) => None,
    }
}
