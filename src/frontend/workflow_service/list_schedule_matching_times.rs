//! ListScheduleMatchingTimes: the times that a schedule's spec names, paused or not.

use bristlecone_proto::entity::{input, reply};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ListScheduleMatchingTimesRequest, ListScheduleMatchingTimesResponse,
};

use crate::frontend::call::Call;
use crate::frontend::{Frontend, Result, errors};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ListScheduleMatchingTimesRequest,
) -> Result<ListScheduleMatchingTimesResponse> {
    let (_, entity) = frontend.schedule(&request.namespace, &request.schedule_id)?;
    match frontend.cluster().call(&entity, input::Kind::ScheduleMatchingTimes(request), call.answer_by()).await? {
        reply::Kind::ScheduleMatchingTimes(response) => Ok(response),
        _ => Err(errors::unexpected_reply()),
    }
}
