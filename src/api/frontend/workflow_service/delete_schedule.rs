//! `DeleteSchedule` deletes a schedule. Workflows that it started keep running.

use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::workflowservice::v1::{DeleteScheduleRequest, DeleteScheduleResponse};

use crate::frontend::{Call, Frontend, Result, schedules};

pub async fn handle(frontend: Frontend, call: Call, request: DeleteScheduleRequest) -> Result<DeleteScheduleResponse> {
    let (_, entity) = frontend.schedule_of_any_id(&request.namespace, &request.schedule_id)?;
    // An empty id is accepted only if such a schedule exists. Otherwise it gets the usual error for an empty id.
    let has_id = !request.schedule_id.is_empty();
    match frontend.router().call(&entity, request, call.work_deadline()).await {
        Err(error) if !has_id && error.code == code::NOT_FOUND => Err(schedules::empty_id()),
        outcome => outcome.map(|_| DeleteScheduleResponse {}),
    }
}
