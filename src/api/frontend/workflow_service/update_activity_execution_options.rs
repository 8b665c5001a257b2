//! `UpdateActivityExecutionOptions` changes the options of a workflow's activity or a standalone activity.

use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateActivityExecutionOptionsRequest, UpdateActivityExecutionOptionsResponse, UpdateActivityOptionsRequest,
    update_activity_options_request,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: UpdateActivityExecutionOptionsRequest,
) -> Result<UpdateActivityExecutionOptionsResponse> {
    let (entity, execution) =
        frontend.resolve_activity(&request.namespace, &request.workflow_id, &request.activity_id, &request.run_id)?;
    let translated = UpdateActivityOptionsRequest {
        execution: Some(execution),
        activity: Some(update_activity_options_request::Activity::Id(request.activity_id)),
        identity: request.identity,
        activity_options: request.activity_options,
        update_mask: request.update_mask,
        restore_original: request.restore_original,
        ..UpdateActivityOptionsRequest::default()
    };
    let response = frontend.router().call(&entity, translated, call.work_deadline()).await?;
    Ok(UpdateActivityExecutionOptionsResponse { activity_options: response.activity_options })
}
