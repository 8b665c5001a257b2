//! `PauseActivityExecution` pauses a workflow's activity or a standalone activity until it is unpaused.

use bristlecone_machine::validate::activity_command::ActivityCommand;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PauseActivityExecutionRequest, PauseActivityExecutionResponse, PauseActivityRequest, pause_activity_request,
};

use crate::frontend::activities::CommandTarget;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: PauseActivityExecutionRequest,
) -> Result<PauseActivityExecutionResponse> {
    frontend.fill_id(&mut request.request_id);
    let PauseActivityExecutionRequest {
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
        jitter: None,
    };
    let CommandTarget { entity, execution } = frontend.command_target(namespace, workflow_id, command)?;
    if execution.is_none() {
        frontend.router().call(&entity, request, call.work_deadline()).await?;
        return Ok(PauseActivityExecutionResponse {});
    }
    let translated = PauseActivityRequest {
        execution,
        activity: Some(pause_activity_request::Activity::Id(request.activity_id)),
        identity: request.identity,
        reason: request.reason,
        request_id: request.request_id,
        ..PauseActivityRequest::default()
    };
    frontend
        .router()
        .call(&entity, translated, call.work_deadline())
        .await?;
    Ok(PauseActivityExecutionResponse {})
}
