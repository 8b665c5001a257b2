//! `RecordActivityTaskHeartbeat` records an activity's heartbeat and reports whether the activity should stop.

use bristlecone_proto::entity::HeartbeatActivity;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RecordActivityTaskHeartbeatRequest, RecordActivityTaskHeartbeatResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RecordActivityTaskHeartbeatRequest,
) -> Result<RecordActivityTaskHeartbeatResponse> {
    let (entity, activity) = frontend.activity_by_token(&request.task_token, &request.namespace)?;
    let input = HeartbeatActivity {
        activity: Some(activity),
        details: request.details,
        identity: request.identity,
    };
    frontend.router().call(&entity, input, call.work_deadline()).await
}
