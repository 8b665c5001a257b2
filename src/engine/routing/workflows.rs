//! Workflow updates and resets, which combine an entity call with history reads.

use bristlecone_machine::reply;
use bristlecone_proto::entity::{EntityId, HistoryHead, Reset, RunHistory, UpdateStatus, UpdateWithStart};
use bristlecone_proto::temporal::api::common::v1::link::workflow_event::{Reference, RequestIdReference};
use bristlecone_proto::temporal::api::common::v1::{Link, WorkflowExecution, link};
use bristlecone_proto::temporal::api::enums::v1::{EventType, UpdateWorkflowExecutionLifecycleStage as Stage};
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::update::v1::{Outcome, UpdateRef, outcome};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ExecuteMultiOperationResponse, PollWorkflowExecutionUpdateRequest, PollWorkflowExecutionUpdateResponse,
    ResetWorkflowExecutionRequest, ResetWorkflowExecutionResponse, UpdateWorkflowExecutionRequest,
    UpdateWorkflowExecutionResponse, execute_multi_operation_response,
};
use bristlecone_storage::runtime::compute;
use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use super::errors::unavailable;
use super::{HistoryClient, Result, Router};

/// Events per history read during a reset.
const PAGE_EVENTS: u32 = 1_000;
/// Maximum number of attempts at a reset. A reset is retried if a history grows after it was read.
const RESET_ATTEMPTS_MAX: u32 = 10;
/// Maximum number of runs that a reset searches for events to reapply.
const RUNS_MAX: usize = 1_000;
/// Maximum bytes of history in one reset. All of this history is sent to the shard's leader in one message.
const HISTORIES_BYTES_MAX: usize = 48 << 20;

/// Updates and resets workflows. Cheap to clone.
#[derive(Debug, Clone)]
pub struct WorkflowClient {
    router: Router,
    history: HistoryClient,
}

impl WorkflowClient {
    /// Creates a client that sends its inputs through `router`.
    pub fn new(router: Router, history: HistoryClient) -> Self {
        Self { router, history }
    }

    /// Sends an update, and waits until it reaches the requested stage or the long poll expires. The update id must be
    /// set, because it makes the request idempotent.
    ///
    /// # Errors
    /// Fails as [`Router::call`] does, or with `NOT_FOUND` if the run is deleted before the outcome is read.
    pub async fn update_workflow(
        &self,
        entity: &EntityId,
        request: UpdateWorkflowExecutionRequest,
        deadline: Instant,
    ) -> Result<UpdateWorkflowExecutionResponse> {
        let status = self.router.call(entity, request.clone(), deadline).await?;
        let response = self.update_response(entity, status, deadline).await?;
        Ok(UpdateWorkflowExecutionResponse { link: update_link(&request, &response), ..response })
    }

    /// Waits until an existing update reaches the requested stage or the long poll expires.
    ///
    /// # Errors
    /// The same as for [`WorkflowClient::update_workflow`].
    pub async fn poll_update(
        &self,
        entity: &EntityId,
        request: PollWorkflowExecutionUpdateRequest,
        deadline: Instant,
    ) -> Result<PollWorkflowExecutionUpdateResponse> {
        let status = self.router.call(entity, request, deadline).await?;
        let UpdateWorkflowExecutionResponse { update_ref, outcome, stage, .. } =
            self.update_response(entity, status, deadline).await?;
        Ok(PollWorkflowExecutionUpdateResponse { outcome, stage, update_ref, ..Default::default() })
    }

    /// Starts a workflow and sends it an update in one step, for `ExecuteMultiOperation`.
    ///
    /// # Errors
    /// The same as for [`WorkflowClient::update_workflow`].
    pub async fn update_with_start(
        &self,
        entity: &EntityId,
        request: UpdateWithStart,
        deadline: Instant,
    ) -> Result<ExecuteMultiOperationResponse> {
        use execute_multi_operation_response::{Response, response};
        let (start, status) = self.router.call(entity, request.clone(), deadline).await?;
        let mut update = self.update_response(entity, status, deadline).await?;
        update.link = request.update.as_ref().and_then(|request| update_link(request, &update));
        let responses = [response::Response::StartWorkflow(start), response::Response::UpdateWorkflow(update)]
            .map(|r| Response { response: Some(r) });
        Ok(ExecuteMultiOperationResponse { responses: responses.into() })
    }

    async fn update_response(
        &self,
        entity: &EntityId,
        status: UpdateStatus,
        deadline: Instant,
    ) -> Result<UpdateWorkflowExecutionResponse> {
        let outcome = match status.outcome {
            None if status.completed_event_id != 0 => {
                Some(self.read_outcome(entity, &status.run_id, status.completed_event_id, deadline).await?)
            }
            outcome => outcome,
        };
        let execution = WorkflowExecution { workflow_id: entity.encoded_id.clone(), run_id: status.run_id };
        Ok(UpdateWorkflowExecutionResponse {
            update_ref: Some(UpdateRef { workflow_execution: Some(execution), update_id: status.update_id }),
            outcome,
            stage: status.stage,
            ..UpdateWorkflowExecutionResponse::default()
        })
    }

    async fn read_outcome(&self, entity: &EntityId, run_id: &str, event_id: i64, deadline: Instant) -> Result<Outcome> {
        match self.history.read_event(entity, run_id, event_id, deadline).await? {
            Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(completed)) => {
                Ok(completed.outcome.unwrap_or_default())
            }
            // Retention may remove the run at any time.
            _ => Err(reply::not_found("the update's outcome is no longer in the workflow's history")),
        }
    }

    /// Resets a workflow. Reads the histories that the reset needs first, and starts over if a run advances meanwhile.
    ///
    /// # Errors
    /// Fails as [`Router::call`] does, with `INVALID_ARGUMENT` if more than 1,000 runs or 48 MiB of history are needed,
    /// or with `UNAVAILABLE` if the history changes during each of ten attempts.
    pub async fn reset_workflow(
        &self,
        entity: &EntityId,
        request: ResetWorkflowExecutionRequest,
        deadline: Instant,
    ) -> Result<ResetWorkflowExecutionResponse> {
        for _ in 0..RESET_ATTEMPTS_MAX {
            let runs = self.histories(entity, &request, deadline).await?;
            let reset = Reset { request: Some(request.clone()), runs, ..Reset::default() };
            match self.router.call(entity, reset, deadline).await {
                Err(rejection) if rejection.code == reply::code::ABORTED => {}
                result => return result,
            }
        }
        Err(unavailable("the workflow's history changed during every attempt to reset it; retry"))
    }

    /// Attaches the histories to a reset that an entity sent to itself through its outbox.
    pub(super) async fn read_histories(&self, entity: &EntityId, reset: &mut Reset, deadline: Instant) -> Result<()> {
        let request = reset.request.clone().unwrap_or_default();
        reset.runs = self.histories(entity, &request, deadline).await?;
        Ok(())
    }

    /// Reads the history of the run to reset, and of each later run that followed it through continue-as-new.
    async fn histories(
        &self,
        entity: &EntityId,
        request: &ResetWorkflowExecutionRequest,
        deadline: Instant,
    ) -> Result<Vec<RunHistory>> {
        let mut execution = request.workflow_execution.clone().unwrap_or_default();
        let (mut runs, mut bytes) = (Vec::new(), 0);
        loop {
            if runs.len() == RUNS_MAX {
                // Stopping here would silently lose the signals and updates of the later runs.
                return Err(reply::invalid_argument("Too many runs follow the one that is to be reset."));
            }
            // The reset point may be a workflow task that has only just started.
            let head = HistoryHead { execution: Some(execution.clone()), with_start: true, ..HistoryHead::default() };
            let end = self.history.history_end(entity, head, None, deadline).await?;
            let mut batches = self.whole_history(entity, &end.run_id, end.next_event_id, deadline).await?;
            if !runs.is_empty() {
                compute(|| keep_reapplied_batches(&mut batches));
            }
            bytes += batches.iter().map(Bytes::len).sum::<usize>();
            if bytes > HISTORIES_BYTES_MAX {
                let message = "The histories of the workflow's runs are too large for a reset.";
                return Err(reply::invalid_argument(message));
            }
            let next = compute(|| batches.last().and_then(continued_as));
            runs.push(RunHistory { run_id: end.run_id, batches });
            match next {
                Some(run_id) => execution.run_id = run_id,
                None => break,
            }
        }
        Ok(runs)
    }

    async fn whole_history(&self, entity: &EntityId, run_id: &str, end: i64, deadline: Instant) -> Result<Vec<Bytes>> {
        let mut batches = Vec::new();
        let mut first = 1;
        while first != 0 && first < end {
            let page = self.history.read_events(entity, run_id, first, end, PAGE_EVENTS, false, deadline).await?;
            batches.extend(page.batches);
            first = page.next_event_id;
        }
        Ok(batches)
    }
}

/// Keeps the batches of a later run that a reset needs: the first, the last, and those with events to reapply.
fn keep_reapplied_batches(batches: &mut Vec<Bytes>) {
    let last = batches.len().saturating_sub(1);
    let mut at = 0;
    batches.retain(|batch| {
        let is_end = at == 0 || at == last;
        at += 1;
        is_end || has_reapplied_event(batch)
    });
}

fn has_reapplied_event(batch: &Bytes) -> bool {
    // Keep a corrupt batch, so that the state machine rejects it.
    let Ok(history) = History::decode(batch.clone()) else { return true };
    history.events.iter().any(|event| {
        matches!(
            event.attributes,
            Some(
                Attributes::WorkflowExecutionSignaledEventAttributes(_)
                    | Attributes::WorkflowExecutionUpdateAdmittedEventAttributes(_)
                    | Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(_)
                    | Attributes::WorkflowExecutionOptionsUpdatedEventAttributes(_)
            )
        )
    })
}

/// Returns the id of the next run if the batch ends with a continue-as-new event.
fn continued_as(batch: &Bytes) -> Option<String> {
    match History::decode(batch.clone()).ok()?.events.pop()?.attributes? {
        Attributes::WorkflowExecutionContinuedAsNewEventAttributes(continued) => Some(continued.new_execution_run_id),
        _ => None,
    }
}

/// Returns the link to an update's accepted event. Like Temporal, links to the workflow instead if the update failed,
/// because a rejected update has no event.
fn update_link(request: &UpdateWorkflowExecutionRequest, response: &UpdateWorkflowExecutionResponse) -> Option<Link> {
    let WorkflowExecution { workflow_id, run_id } = response.update_ref.as_ref()?.workflow_execution.clone()?;
    let namespace = request.namespace.clone();
    let variant = match response.outcome.as_ref().and_then(|outcome| outcome.value.as_ref()) {
        Some(outcome::Value::Failure(_)) => {
            link::Variant::Workflow(link::Workflow { namespace, workflow_id, run_id, reason: "Update rejected".into() })
        }
        _ if response.stage() < Stage::Accepted => return None,
        _ => {
            let request_id = request.request.as_ref()?.request_id.clone();
            let event_type = EventType::WorkflowExecutionUpdateAccepted.into();
            let reference = Some(Reference::RequestIdRef(RequestIdReference { request_id, event_type }));
            link::Variant::WorkflowEvent(link::WorkflowEvent { namespace, workflow_id, run_id, reference })
        }
    };
    Some(Link { variant: Some(variant) })
}
