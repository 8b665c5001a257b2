//! DeleteSchedule: what the schedule has started goes on.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{DeleteScheduleRequest, DeleteScheduleResponse};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, errors};

pub async fn handle(frontend: Frontend, call: Call, request: DeleteScheduleRequest) -> Result<DeleteScheduleResponse> {
    let (_, entity) = frontend.schedule(&request.namespace, &request.schedule_id)?;
    match frontend.cluster().call(&entity, input::Kind::DeleteSchedule(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(DeleteScheduleResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
