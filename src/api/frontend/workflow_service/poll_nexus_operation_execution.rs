//! `PollNexusOperationExecution` waits until a standalone Nexus operation has started or closed.

use bristlecone_machine::nexus::standalone::DELETE_REASON;
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::enums::v1::{NexusOperationWaitStage as Stage, PendingNexusOperationState};
use bristlecone_proto::temporal::api::nexus::v1::PropagatedSerializationContext;
use bristlecone_proto::temporal::api::workflowservice::v1::describe_nexus_operation_execution_response as described;
use bristlecone_proto::temporal::api::workflowservice::v1::poll_nexus_operation_execution_response::Outcome;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNexusOperationExecutionRequest, DescribeNexusOperationExecutionResponse,
    PollNexusOperationExecutionRequest, PollNexusOperationExecutionResponse,
};

use crate::frontend::{Call, Frontend, Result, standalone};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: PollNexusOperationExecutionRequest,
) -> Result<PollNexusOperationExecutionResponse> {
    let entity = frontend.operation_entity(&request.namespace, &request.operation_id)?;
    let stage = Stage::try_from(request.wait_stage)
        .map_err(|_| reply::invalid_argument(format!("unsupported wait_stage: {}", request.wait_stage)))?;
    let mut describe = DescribeNexusOperationExecutionRequest {
        operation_id: request.operation_id,
        run_id: request.run_id,
        include_outcome: true,
        ..DescribeNexusOperationExecutionRequest::default()
    };
    loop {
        let description = frontend
            .describe_operation(&entity, describe.clone(), call.work_deadline())
            .await?;
        // An empty run id means the run that was current at the first read, so stay with that run.
        describe.run_id.clone_from(&description.run_id);
        let transitions = description.info.as_ref().map_or(0, |info| info.state_transition_count);
        if let Some(response) = response_at(stage, description) {
            return Ok(response);
        }
        // Wait for any change, or with `i64::MAX`, which no run's transitions exceed, only for the close.
        let after = if stage == Stage::Started { transitions } else { i64::MAX };
        let _permit = frontend.acquire_wait_permit(&request.namespace)?;
        match frontend.await_change(&entity, &describe.run_id, after, &call).await {
            Err(gone) if gone.code == code::NOT_FOUND => return Ok(deleted(describe.run_id)),
            Err(rejection) => return Err(rejection),
            // For a standalone operation, `next_event_id` holds the number of transitions. Here the long poll has
            // expired before the awaited change, and an empty response tells the client to poll again.
            Ok(end) if end.running && end.next_event_id <= after => {
                return Ok(PollNexusOperationExecutionResponse::default());
            }
            Ok(_) => {}
        }
    }
}

/// Returns the response if the operation has reached `wanted`. An unspecified stage means the close.
fn response_at(
    wanted: Stage,
    description: DescribeNexusOperationExecutionResponse,
) -> Option<PollNexusOperationExecutionResponse> {
    let info = description.info?;
    let reached = match (info.close_time, info.state(), wanted) {
        (Some(_), ..) => Stage::Closed,
        (None, PendingNexusOperationState::Started, Stage::Started) => Stage::Started,
        (None, ..) => return None,
    };
    Some(PollNexusOperationExecutionResponse {
        run_id: description.run_id,
        wait_stage: reached.into(),
        operation_token: info.operation_token,
        propagated_nexus_serialization_context: Some(PropagatedSerializationContext {
            endpoint: info.endpoint,
            service: info.service,
            operation: info.operation,
        }),
        outcome: description.outcome.map(|outcome| match outcome {
            described::Outcome::Result(result) => Outcome::Result(result),
            described::Outcome::Failure(failure) => Outcome::Failure(failure),
        }),
    })
}

/// Returns the response for a caller whose operation was deleted while it waited.
fn deleted(run_id: String) -> PollNexusOperationExecutionResponse {
    PollNexusOperationExecutionResponse {
        run_id,
        wait_stage: Stage::Closed.into(),
        outcome: Some(Outcome::Failure(standalone::deleted(DELETE_REASON))),
        ..PollNexusOperationExecutionResponse::default()
    }
}
