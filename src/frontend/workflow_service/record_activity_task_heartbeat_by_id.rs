//! RecordActivityTaskHeartbeatById.

use bristlecone_proto::entity::{HeartbeatActivity, input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RecordActivityTaskHeartbeatByIdRequest, RecordActivityTaskHeartbeatByIdResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RecordActivityTaskHeartbeatByIdRequest,
) -> Result<RecordActivityTaskHeartbeatByIdResponse> {
    let (entity, activity) =
        frontend.activity_by_id(&request.namespace, &request.workflow_id, request.run_id, request.activity_id)?;
    let input = input::Kind::HeartbeatActivity(HeartbeatActivity {
        activity: Some(activity),
        details: request.details,
        identity: request.identity,
    });
    match frontend.cluster().call(&entity, input, call.answer_by()).await? {
        reply::Kind::Heartbeat(response) => Ok(RecordActivityTaskHeartbeatByIdResponse {
            cancel_requested: response.cancel_requested,
            activity_paused: response.activity_paused,
            activity_reset: response.activity_reset,
        }),
        _ => Err(errors::unexpected_reply()),
    }
}
