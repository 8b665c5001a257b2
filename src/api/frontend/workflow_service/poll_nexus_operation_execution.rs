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
        let now = frontend
            .describe_operation(&entity, describe.clone(), call.work_deadline())
            .await?;
        // An empty run id means the run that was current at first.
        describe.run_id.clone_from(&now.run_id);
        let transitions = now.info.as_ref().map_or(0, |info| info.state_transition_count);
        if let Some(response) = response_at(stage, now) {
            return Ok(response);
        }
        let after = if stage == Stage::Started { transitions } else { i64::MAX };
        let _permit = frontend.acquire_wait_permit(&request.namespace)?;
        match frontend.await_change(&entity, &describe.run_id, after, &call).await {
            Err(gone) if gone.code == code::NOT_FOUND => return Ok(deleted(describe.run_id)),
            Err(rejection) => return Err(rejection),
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
    now: DescribeNexusOperationExecutionResponse,
) -> Option<PollNexusOperationExecutionResponse> {
    let info = now.info?;
    let reached = match (info.close_time, info.state(), wanted) {
        (Some(_), ..) => Stage::Closed,
        (None, PendingNexusOperationState::Started, Stage::Started) => Stage::Started,
        (None, ..) => return None,
    };
    Some(PollNexusOperationExecutionResponse {
        run_id: now.run_id,
        wait_stage: reached.into(),
        operation_token: info.operation_token,
        propagated_nexus_serialization_context: Some(PropagatedSerializationContext {
            endpoint: info.endpoint,
            service: info.service,
            operation: info.operation,
        }),
        outcome: now.outcome.map(|outcome| match outcome {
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
