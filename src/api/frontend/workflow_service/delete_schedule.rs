//! `DeleteSchedule` deletes a schedule. Workflows that it started keep running.

use bristlecone_proto::temporal::api::workflowservice::v1::{DeleteScheduleRequest, DeleteScheduleResponse};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(frontend: Frontend, call: Call, request: DeleteScheduleRequest) -> Result<DeleteScheduleResponse> {
    let (_, entity) = frontend.schedule(&request.namespace, &request.schedule_id)?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(DeleteScheduleResponse {})
}
