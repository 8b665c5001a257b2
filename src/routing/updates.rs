//! Updates and resets, as their callers see them: outcomes and histories are read where they stand.

use bristlecone_machine::reply;
use bristlecone_proto::entity::{
    EntityId, HistoryHead, Reset, RunHistory, UpdateStatus, UpdateWithStart, UpdateWithStartStatus, input,
    reply::Kind as ReplyKind,
};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::update::v1::{Outcome, UpdateRef};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ExecuteMultiOperationResponse, PollWorkflowExecutionUpdateRequest, PollWorkflowExecutionUpdateResponse,
    ResetWorkflowExecutionRequest, ResetWorkflowExecutionResponse, UpdateWorkflowExecutionRequest,
    UpdateWorkflowExecutionResponse, execute_multi_operation_response,
};
use bristlecone_storage::runtime::compute;
use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use super::route::{LEADERLESS_MAX, unavailable};
use super::{Cluster, Result, nonsense};

/// Events that are read at once for a reset.
const PAGE_EVENTS: u32 = 1_000;
/// Histories that a reset reads again because they grew meanwhile.
const RESETS_MAX: u32 = 10;
/// Runs that a reset looks through for what is to be applied again.
const RUNS_MAX: usize = 1_000;
/// Histories that a reset takes with it: they go to the shard's leader in one message.
const HISTORIES_BYTES_MAX: usize = 48 << 20;

impl Cluster {
    /// `UpdateWorkflowExecution`: answered when the update has come as far as the caller wants, or after
    /// a while. The update id must be set: with it the request may be repeated.
    pub async fn update_workflow(
        &self,
        entity: &EntityId,
        request: UpdateWorkflowExecutionRequest,
        deadline: Instant,
    ) -> Result<UpdateWorkflowExecutionResponse> {
        let status = match self.call_waiting(entity, &input::Kind::Update(request), deadline).await? {
            ReplyKind::Update(status) => status,
            other => return Err(nonsense(&other)),
        };
        self.update_response(entity, status, deadline).await
    }

    pub async fn poll_update(
        &self,
        entity: &EntityId,
        request: PollWorkflowExecutionUpdateRequest,
        deadline: Instant,
    ) -> Result<PollWorkflowExecutionUpdateResponse> {
        let status = match self.call_waiting(entity, &input::Kind::PollUpdate(request), deadline).await? {
            ReplyKind::Update(status) => status,
            other => return Err(nonsense(&other)),
        };
        let UpdateWorkflowExecutionResponse { update_ref, outcome, stage, .. } =
            self.update_response(entity, status, deadline).await?;
        Ok(PollWorkflowExecutionUpdateResponse { outcome, stage, update_ref })
    }

    /// `ExecuteMultiOperation`: a start and an update in one step.
    pub async fn update_with_start(
        &self,
        entity: &EntityId,
        request: UpdateWithStart,
        deadline: Instant,
    ) -> Result<ExecuteMultiOperationResponse> {
        use execute_multi_operation_response::{Response, response};
        let (start, status) = match self.call_waiting(entity, &input::Kind::UpdateWithStart(request), deadline).await? {
            ReplyKind::UpdateWithStart(UpdateWithStartStatus { start: Some(start), update: Some(update) }) => {
                (start, update)
            }
            other => return Err(nonsense(&other)),
        };
        let update = self.update_response(entity, status, deadline).await?;
        let responses = [response::Response::StartWorkflow(start), response::Response::UpdateWorkflow(update)]
            .map(|r| Response { response: Some(r) });
        Ok(ExecuteMultiOperationResponse { responses: responses.into() })
    }

    /// A call that waits in the leader's memory: one that a leader took with it is asked of the next.
    async fn call_waiting(&self, entity: &EntityId, input: &input::Kind, deadline: Instant) -> Result<ReplyKind> {
        loop {
            let asked = Instant::now();
            match self.call(entity, input.clone(), deadline).await {
                Err(rejection)
                    if rejection.code == reply::code::UNAVAILABLE
                        && asked.elapsed() > LEADERLESS_MAX * 2
                        && Instant::now() < deadline => {}
                answered => return answered,
            }
        }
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
        let execution = WorkflowExecution { workflow_id: entity.workflow_id.clone(), run_id: status.run_id };
        Ok(UpdateWorkflowExecutionResponse {
            update_ref: Some(UpdateRef { workflow_execution: Some(execution), update_id: status.update_id }),
            outcome,
            stage: status.stage,
            ..UpdateWorkflowExecutionResponse::default()
        })
    }

    async fn read_outcome(&self, entity: &EntityId, run_id: &str, event_id: i64, deadline: Instant) -> Result<Outcome> {
        match self.read_event(entity, run_id, event_id, deadline).await? {
            Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(completed)) => {
                Ok(completed.outcome.unwrap_or_default())
            }
            // Retention may remove the run at any time.
            _ => Err(reply::not_found("the outcome of the update is gone")),
        }
    }

    /// `ResetWorkflowExecution`: what is needed of the histories is read first; a run that went on meanwhile
    /// is read again.
    pub async fn reset_workflow(
        &self,
        entity: &EntityId,
        request: ResetWorkflowExecutionRequest,
        deadline: Instant,
    ) -> Result<ResetWorkflowExecutionResponse> {
        for _ in 0..RESETS_MAX {
            let runs = self.histories(entity, &request, deadline).await?;
            let reset = Reset { request: Some(request.clone()), runs, ..Reset::default() };
            match self.call(entity, input::Kind::Reset(reset), deadline).await {
                Ok(ReplyKind::Reset(response)) => return Ok(response),
                Ok(other) => return Err(nonsense(&other)),
                Err(rejection) if rejection.code == reply::code::ABORTED => {}
                Err(rejection) => return Err(rejection),
            }
        }
        Err(unavailable("the workflow goes on too fast to be reset"))
    }

    /// Gives a reset that a chain asks of itself what it needs.
    pub(super) async fn read_histories(&self, entity: &EntityId, reset: &mut Reset, deadline: Instant) -> Result<()> {
        let request = reset.request.clone().unwrap_or_default();
        reset.runs = self.histories(entity, &request, deadline).await?;
        Ok(())
    }

    /// The history of the run that is meant, and of those as which it was continued.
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
                // What was said to the later ones would be lost.
                return Err(reply::invalid_argument("Too many runs follow the one that is to be reset."));
            }
            // The point may be the workflow task that a worker has just been given.
            let head = HistoryHead { execution: Some(execution.clone()), with_start: true, ..HistoryHead::default() };
            let end = self.history_end(entity, head, None, deadline).await?;
            let mut batches = self.whole_history(entity, &end.run_id, end.next_event_id, deadline).await?;
            if !runs.is_empty() {
                compute(|| keep_what_was_said(&mut batches));
            }
            bytes += batches.iter().map(Bytes::len).sum::<usize>();
            if bytes > HISTORIES_BYTES_MAX {
                let said = "The histories of the workflow's runs are too large for a reset.";
                return Err(reply::invalid_argument(said));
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
            let page = self.read_events(entity, run_id, first, end, PAGE_EVENTS, false, deadline).await?;
            batches.extend(page.batches);
            first = page.next_event_id;
        }
        Ok(batches)
    }
}

/// Of a run that followed, a reset needs what was said to it, and how it begins and ends.
fn keep_what_was_said(batches: &mut Vec<Bytes>) {
    let last = batches.len().saturating_sub(1);
    let mut at = 0;
    batches.retain(|batch| {
        let is_end = at == 0 || at == last;
        at += 1;
        is_end || says_something(batch)
    });
}

fn says_something(batch: &Bytes) -> bool {
    // One that cannot be read is for the core to refuse.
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

/// The run as which a history that ends with this batch goes on.
fn continued_as(batch: &Bytes) -> Option<String> {
    match History::decode(batch.clone()).ok()?.events.pop()?.attributes? {
        Attributes::WorkflowExecutionContinuedAsNewEventAttributes(continued) => Some(continued.new_execution_run_id),
        _ => None,
    }
}
