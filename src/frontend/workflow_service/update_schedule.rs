//! UpdateSchedule: the schedule is replaced as a whole, save what it has done.

use bristlecone_proto::temporal::api::workflowservice::v1::{UpdateScheduleRequest, UpdateScheduleResponse};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, check, schedules};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: UpdateScheduleRequest,
) -> Result<UpdateScheduleResponse> {
    let (namespace, entity) = frontend.schedule(&request.namespace, &request.schedule_id)?;
    frontend.check_request_id(&request.request_id)?;
    check::note_types(request.search_attributes.as_mut(), &namespace);
    schedules::note_types(request.schedule.as_mut(), &namespace);
    frontend.router().call(&entity, request, call.answer_by()).await?;
    Ok(UpdateScheduleResponse {})
}
