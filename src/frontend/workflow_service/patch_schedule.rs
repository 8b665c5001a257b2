//! PatchSchedule: trigger, backfill, pause, unpause.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{PatchScheduleRequest, PatchScheduleResponse};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, errors};

pub async fn handle(frontend: Frontend, call: Call, request: PatchScheduleRequest) -> Result<PatchScheduleResponse> {
    let (_, entity) = frontend.schedule(&request.namespace, &request.schedule_id)?;
    frontend.check_request_id(&request.request_id)?;
    match frontend.cluster().call(&entity, input::Kind::PatchSchedule(request), call.answer_by()).await? {
        reply::Kind::Done(_) => Ok(PatchScheduleResponse {}),
        _ => Err(errors::unexpected_reply()),
    }
}
