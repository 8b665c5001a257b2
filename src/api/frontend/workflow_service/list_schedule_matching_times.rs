//! `ListScheduleMatchingTimes` returns the times that match a schedule's spec, even if the schedule is paused.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    ListScheduleMatchingTimesRequest, ListScheduleMatchingTimesResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ListScheduleMatchingTimesRequest,
) -> Result<ListScheduleMatchingTimesResponse> {
    let (_, entity) = frontend.schedule(&request.namespace, &request.schedule_id)?;
    frontend.router().call(&entity, request, call.work_deadline()).await
}
