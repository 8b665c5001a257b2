//! Script commands for standalone activities. `standalone=a` gives the activity id, here and in worker and operator
//! commands.

use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, OnConflictOptions};
use bristlecone_proto::temporal::api::enums::v1::{ActivityIdConflictPolicy, ActivityIdReusePolicy};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteActivityExecutionRequest, DescribeActivityExecutionRequest, PauseActivityExecutionRequest,
    RequestCancelActivityExecutionRequest, ResetActivityExecutionRequest, StartActivityExecutionRequest,
    TerminateActivityExecutionRequest, UnpauseActivityExecutionRequest, UpdateActivityExecutionOptionsRequest,
};

use super::clients::{activity_options, links, priority, retry_policy, serialization_context};
use super::{Commands, Line, duration, payloads};

/// Returns the workflow, standalone activity or standalone Nexus operation that a command targets.
pub fn entity_of(line: &Line) -> String {
    if let Some(id) = line.value("op") {
        return EntityKind::NexusOperation.encode(id);
    }
    line.value("standalone")
        .map_or_else(|| line.or("id", "wf"), |id| EntityKind::Activity.encode(id))
}

impl Commands {
    pub fn standalone_input(&mut self, line: &Line) -> Option<Kind> {
        let activity_id = line.or("standalone", "");
        let run_id = self.names.id(&line.or("run", ""));
        Some(match line.name() {
            "start-standalone" => Kind::StartStandalone(self.start_standalone(line).into()),
            "describe-standalone" => Kind::DescribeStandalone(DescribeActivityExecutionRequest {
                activity_id,
                run_id,
                include_input: line.has("input"),
                include_outcome: line.has("outcome"),
                include_heartbeat_details: true,
                include_last_failure: true,
                ..DescribeActivityExecutionRequest::default()
            }),
            "cancel-standalone" => Kind::CancelStandalone(RequestCancelActivityExecutionRequest {
                activity_id,
                run_id,
                identity: "client".into(),
                request_id: line.or("request", "cancel"),
                reason: line.or("reason", ""),
                ..RequestCancelActivityExecutionRequest::default()
            }),
            "terminate-standalone" => Kind::TerminateStandalone(TerminateActivityExecutionRequest {
                activity_id,
                run_id,
                identity: "client".into(),
                request_id: line.or("request", "terminate"),
                reason: line.or("reason", ""),
                ..TerminateActivityExecutionRequest::default()
            }),
            "delete-standalone" => Kind::DeleteStandalone(DeleteActivityExecutionRequest {
                activity_id,
                run_id,
                ..DeleteActivityExecutionRequest::default()
            }),
            "pause-standalone" => Kind::PauseStandalone(PauseActivityExecutionRequest {
                activity_id,
                request_id: line.or("request", ""),
                ..PauseActivityExecutionRequest::default()
            }),
            "unpause-standalone" => Kind::UnpauseStandalone(UnpauseActivityExecutionRequest {
                activity_id,
                request_id: line.or("request", ""),
                jitter: duration(line.nanos("jitter")),
                ..UnpauseActivityExecutionRequest::default()
            }),
            "reset-standalone" => Kind::ResetStandalone(ResetActivityExecutionRequest {
                activity_id,
                request_id: line.or("request", ""),
                reset_heartbeat: line.has("heartbeat"),
                keep_paused: line.has("keep-paused"),
                restore_original_options: line.has("restore"),
                ..ResetActivityExecutionRequest::default()
            }),
            "update-standalone" => {
                let update = activity_options(None, line);
                let request = UpdateActivityExecutionOptionsRequest {
                    activity_id,
                    request_id: line.or("request", ""),
                    activity_options: update.activity_options,
                    update_mask: update.update_mask,
                    restore_original: update.restore_original,
                    ..UpdateActivityExecutionOptionsRequest::default()
                };
                Kind::UpdateStandalone(request.into())
            }
            _ => return None,
        })
    }

    fn start_standalone(&mut self, line: &Line) -> StartActivityExecutionRequest {
        let reuse = match line.or("reuse", "").as_str() {
            "" => ActivityIdReusePolicy::Unspecified,
            "failed-only" => ActivityIdReusePolicy::AllowDuplicateFailedOnly,
            "reject" => ActivityIdReusePolicy::RejectDuplicate,
            other => panic!("unknown reuse policy {other}"),
        };
        let conflict = if line.has("use") {
            ActivityIdConflictPolicy::UseExisting
        } else {
            ActivityIdConflictPolicy::Unspecified
        };
        StartActivityExecutionRequest {
            identity: "client".into(),
            request_id: line.or("request", "start"),
            activity_id: line.or("standalone", ""),
            activity_type: Some(ActivityType {
                name: line.or("type", "work"),
            }),
            task_queue: Some(TaskQueue {
                name: line.or("queue", "q"),
                ..TaskQueue::default()
            }),
            schedule_to_close_timeout: duration(line.nanos("schedule-to-close")),
            schedule_to_start_timeout: duration(line.nanos("schedule-to-start")),
            start_to_close_timeout: duration(line.nanos("start-to-close")),
            heartbeat_timeout: duration(line.nanos("heartbeat")),
            retry_policy: retry_policy(line),
            input: payloads(line.value("input")),
            id_reuse_policy: reuse.into(),
            id_conflict_policy: conflict.into(),
            priority: priority(line),
            start_delay: duration(line.nanos("delay")),
            links: links(line),
            request_eager_execution: line.has("eager"),
            propagated_nexus_serialization_context: serialization_context(line),
            on_conflict_options: line.value("attach").map(|what| OnConflictOptions {
                attach_request_id: what.contains("request"),
                attach_completion_callbacks: what.contains("callbacks"),
                attach_links: what.contains("links"),
            }),
            completion_callbacks: super::callbacks::of(line),
            ..StartActivityExecutionRequest::default()
        }
    }
}
