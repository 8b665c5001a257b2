//! `UnpauseActivityExecution` resumes a workflow's paused activity or a paused standalone activity.

use bristlecone_machine::validate::activity_command::ActivityCommand;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    UnpauseActivityExecutionRequest, UnpauseActivityExecutionResponse,
};

use crate::frontend::activities::CommandTarget;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: UnpauseActivityExecutionRequest,
) -> Result<UnpauseActivityExecutionResponse> {
    frontend.fill_id(&mut request.request_id);
    let UnpauseActivityExecutionRequest {
        namespace,
        workflow_id,
        activity_id,
        run_id,
        request_id,
        identity,
        reason,
        ..
    } = &request;
    let command = ActivityCommand {
        activity_id,
        run_id,
        request_id,
        identity,
        reason,
        jitter: request.jitter,
    };
    let CommandTarget { entity, .. } = frontend.command_target(namespace, workflow_id, command)?;
    frontend.router().call(&entity, request, call.work_deadline()).await?;
    Ok(UnpauseActivityExecutionResponse {})
}
