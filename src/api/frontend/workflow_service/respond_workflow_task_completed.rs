//! `RespondWorkflowTaskCompleted` completes a workflow task and applies the worker's commands.

use bristlecone_machine::validate;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::command::v1::Command;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondWorkflowTaskCompletedRequest, RespondWorkflowTaskCompletedResponse,
};
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::planted;
use bytes::Bytes;

use crate::frontend::{Call, Frontend, Result, check, entity_id};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    mut request: RespondWorkflowTaskCompletedRequest,
) -> Result<RespondWorkflowTaskCompletedResponse> {
    let mut token = frontend.open_workflow_task(&request.task_token, &request.namespace)?;
    let namespace = frontend.token_namespace(&token.namespace_id, &request.namespace)?;
    check::identity(&request.identity, &frontend.settings().core)?;
    let build = request
        .worker_version_stamp
        .as_ref()
        .map(|stamp| (stamp.build_id.as_str(), stamp.use_versioning));
    let sticky = request
        .sticky_attributes
        .as_ref()
        .and_then(|sticky| sticky.worker_task_queue.as_ref());
    check::versioning(build, request.deployment_options.as_ref(), sticky, &frontend.settings())?;
    // The queue name becomes part of its tasks' storage keys, whose length is limited.
    let sticky_name = sticky.map_or("", |queue| &queue.name);
    validate::length(sticky_name, "StickyTaskQueue", &frontend.settings().core).map_err(reply::invalid_argument)?;
    if bristlecone_machine::is_page(&request) {
        frontend.check_completion_pages(&namespace.record.name)?;
    }
    request.worker_control_task_queue =
        frontend.control_queue(&namespace.record.name, request.worker_control_task_queue)?;
    // Start no eager activities while a member is shutting down, or while a migration has paused activities. If the
    // shard loses its quorum in a shutdown, this call may commit without the worker getting the response, and the
    // worker would never receive the activities that it started.
    let is_exporting = namespace.record.migration_phase().pauses_activities();
    if !call.supports_eager_activities || frontend.dispatcher().is_member_departing() || is_exporting {
        request.commands.iter_mut().for_each(without_eager_start);
    }
    // The shard takes an instance key to mean that the worker's heartbeats will show its eager activities. So clear the
    // key of a worker that sends no heartbeats.
    if !frontend
        .workers()
        .has_heartbeat(&namespace.record.id, &request.worker_instance_key)
    {
        request.worker_instance_key.clear();
    }
    check::annotate_types_in_commands(&mut request.commands, &namespace.record, &frontend.meta());
    if planted!(StartedRewritten)
        && let Some(started) = &mut token.started_event
    {
        started.event_time = Some(timestamp(frontend.wall()));
    }
    // Drop the encoded token, because the shard receives the decoded one.
    request.task_token = Bytes::new();
    let entity = entity_id(&namespace.record, &token.workflow_id);
    frontend
        .dispatcher()
        .complete_workflow_task(&entity, token, request, call.work_deadline())
        .await
}

fn without_eager_start(command: &mut Command) {
    if let Some(Attributes::ScheduleActivityTaskCommandAttributes(activity)) = &mut command.attributes {
        activity.request_eager_execution = false;
    }
}
