//! `UpdateSchedule` replaces a schedule's definition and keeps its record of past actions.

use bristlecone_migrate::job::undo_cutover_changes;
use bristlecone_proto::temporal::api::workflowservice::v1::{UpdateScheduleRequest, UpdateScheduleResponse};

use crate::frontend::{Call, Frontend, Result, check, schedules};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: UpdateScheduleRequest,
) -> Result<UpdateScheduleResponse> {
    let (namespace, entity) = frontend.schedule(&request.namespace, &request.schedule_id)?;
    frontend.check_request_id(&request.request_id)?;
    check::annotate_types(request.search_attributes.as_mut(), &namespace.record);
    schedules::annotate_types(request.schedule.as_mut(), &namespace.record);
    // A client sends back the schedule that it has read. If it read that from Temporal during a migration's cutover,
    // the schedule has the cutover's temporary changes, so remove them.
    if let Some(schedule) = &mut request.schedule {
        undo_cutover_changes(schedule);
    }
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(UpdateScheduleResponse {})
}
