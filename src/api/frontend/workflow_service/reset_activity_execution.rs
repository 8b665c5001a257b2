//! `ResetActivityExecution` restarts the attempt count of a workflow's activity or a standalone activity.

use bristlecone_machine::validate::activity_command::ActivityCommand;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetActivityExecutionRequest, ResetActivityExecutionResponse, ResetActivityRequest, reset_activity_request,
};

use crate::frontend::activities::CommandTarget;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: ResetActivityExecutionRequest,
) -> Result<ResetActivityExecutionResponse> {
    frontend.fill_id(&mut request.request_id);
    let ResetActivityExecutionRequest { namespace, workflow_id, activity_id, run_id, request_id, identity, .. } =
        &request;
    let command = ActivityCommand { activity_id, run_id, request_id, identity, reason: "", jitter: request.jitter };
    let CommandTarget { entity, execution } = frontend.command_target(namespace, workflow_id, command)?;
    if execution.is_none() {
        frontend.router().call(&entity, request, call.work_deadline()).await?;
        return Ok(ResetActivityExecutionResponse {});
    }
    let translated = ResetActivityRequest {
        execution,
        activity: Some(reset_activity_request::Activity::Id(request.activity_id)),
        identity: request.identity,
        keep_paused: request.keep_paused,
        jitter: request.jitter,
        restore_original_options: request.restore_original_options,
        reset_heartbeat: request.reset_heartbeat,
        ..ResetActivityRequest::default()
    };
    frontend.router().call(&entity, translated, call.work_deadline()).await?;
    Ok(ResetActivityExecutionResponse {})
}
