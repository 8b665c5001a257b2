//! `UpdateActivityOptions` changes the timeouts, task queue, priority or retry policy of a pending activity.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateActivityOptionsRequest, UpdateActivityOptionsResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: UpdateActivityOptionsRequest,
) -> Result<UpdateActivityOptionsResponse> {
    let entity = frontend.workflow_of_activities(&request.namespace, &mut request.execution)?;
    frontend.router().call(&entity, request, call.work_deadline()).await
}
