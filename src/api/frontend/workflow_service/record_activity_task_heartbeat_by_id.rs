//! `RecordActivityTaskHeartbeatById` records the heartbeat of an activity identified by its ids.

use bristlecone_proto::entity::HeartbeatActivity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RecordActivityTaskHeartbeatByIdRequest, RecordActivityTaskHeartbeatByIdResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RecordActivityTaskHeartbeatByIdRequest,
) -> Result<RecordActivityTaskHeartbeatByIdResponse> {
    let (entity, activity) = frontend.activity_by_id(
        &request.namespace,
        &request.workflow_id,
        request.run_id,
        request.activity_id,
    )?;
    let input = HeartbeatActivity {
        activity: Some(activity),
        details: request.details,
        identity: request.identity,
    };
    let response = frontend.router().call(&entity, input, call.work_deadline()).await?;
    Ok(RecordActivityTaskHeartbeatByIdResponse {
        cancel_requested: response.cancel_requested,
        activity_paused: response.activity_paused,
        activity_reset: response.activity_reset,
    })
}
