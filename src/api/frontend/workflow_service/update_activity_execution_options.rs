//! `UpdateActivityExecutionOptions` changes the options of a workflow's activity or a standalone activity.

use bristlecone_machine::validate::activity_command::{ActivityCommand, check_options};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateActivityExecutionOptionsRequest, UpdateActivityExecutionOptionsResponse,
};

use crate::frontend::activities::CommandTarget;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: UpdateActivityExecutionOptionsRequest,
) -> Result<UpdateActivityExecutionOptionsResponse> {
    frontend.fill_id(&mut request.request_id);
    let UpdateActivityExecutionOptionsRequest {
        namespace,
        workflow_id,
        activity_id,
        run_id,
        request_id,
        identity,
        ..
    } = &request;
    let command = ActivityCommand {
        activity_id,
        run_id,
        request_id,
        identity,
        reason: "",
        jitter: None,
    };
    let CommandTarget { entity, .. } = frontend.command_target(namespace, workflow_id, command)?;
    let settings = frontend.settings_of(namespace);
    check_options(&mut request, &settings.core)?;
    let response = frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(UpdateActivityExecutionOptionsResponse {
        activity_options: response.activity_options,
    })
}
