//! Handles the few requests that the migration proxy must inspect, because it rejects them for their content or changes
//! them before it forwards them to Temporal. During a cutover, the migration pauses the schedules in Temporal and
//! writes to their notes. Callers do not see those changes.

use bristlecone_migrate::job::undo_cutover_changes;
use bristlecone_migrate::source::HANDOVER_KEY;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{NamespaceState, UpdateWorkflowExecutionLifecycleStage as Stage};
use bristlecone_proto::temporal::api::update::v1::WaitPolicy;
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use bristlecone_proto::{EntityKind, Message};
use bytes::Bytes;

use crate::frontend::Result;

/// Checks that a call may be forwarded. `encoded_id` is the id of the entity that the call acts on.
///
/// # Errors
/// The call would use the migration's credentials for a change that only Temporal's operator may make, or would start a
/// workflow with a reserved id, which could not be moved here.
pub fn check(method: &str, request: &Bytes, encoded_id: &str) -> Result<()> {
    match method {
        "UpdateNamespace" => {
            match operators_setting(&api::UpdateNamespaceRequest::decode(request.clone()).unwrap_or_default()) {
                Some(setting) => Err(reply::failed_precondition(format!(
                    "Temporal owns this namespace, and a change of its {setting} is not forwarded there"
                ))),
                None => Ok(()),
            }
        }
        "StartWorkflowExecution" | "SignalWithStartWorkflowExecution" | "ExecuteMultiOperation"
            if EntityKind::of(encoded_id) != EntityKind::Workflow =>
        {
            Err(reply::invalid_argument(
                "WorkflowId begins with a prefix that is reserved by the server.",
            ))
        }
        _ => Ok(()),
    }
}

/// Returns whether a call replaces the notes of a schedule.
pub fn replaces_notes(method: &str, request: &Bytes) -> bool {
    let patch = || api::PatchScheduleRequest::decode(request.clone()).ok()?.patch;
    method == "UpdateSchedule"
        || (method == "PatchSchedule"
            && patch().is_some_and(|patch| !(patch.pause.is_empty() && patch.unpause.is_empty())))
}

/// Makes an update return once it is accepted, after which its SDK polls that run for the outcome. If its wait were
/// interrupted instead, the SDK would send it again, perhaps to the next run.
pub fn until_accepted(request: &[u8]) -> Bytes {
    let wait_policy = Some(WaitPolicy {
        lifecycle_stage: Stage::Accepted.into(),
    });
    let change = api::UpdateWorkflowExecutionRequest {
        wait_policy,
        ..Default::default()
    };
    [request, change.encode_to_vec().as_slice()].concat().into()
}

/// Returns an `UpdateSchedule` without the changes of a cutover, if its caller has read those and sends them back.
pub fn owners_update(request: &Bytes) -> Option<Bytes> {
    let mut update = api::UpdateScheduleRequest::decode(request.clone()).ok()?;
    undo_cutover_changes(update.schedule.as_mut()?).then(|| update.encode_to_vec().into())
}

/// Returns the response to `DescribeSchedule` without the changes of a cutover, if it has any.
pub fn owners_description(response: &Bytes) -> Option<Bytes> {
    let mut described = api::DescribeScheduleResponse::decode(response.clone()).ok()?;
    undo_cutover_changes(described.schedule.as_mut()?).then(|| described.encode_to_vec().into())
}

/// Returns the name of a setting in the update that only Temporal's operator may change, if there is one.
fn operators_setting(update: &api::UpdateNamespaceRequest) -> Option<&'static str> {
    let info = update.update_info.as_ref();
    let config = update.config.as_ref();
    let is_replication = update
        .replication_config
        .as_ref()
        .is_some_and(|replication| replication.encoded_len() > 0);
    let settings = [
        (
            info.is_some_and(|info| info.state != 0 && info.state() != NamespaceState::Registered),
            "state",
        ),
        (
            info.is_some_and(|info| info.data.keys().any(|key| key.starts_with(HANDOVER_KEY))),
            "handover record",
        ),
        (update.promote_namespace || is_replication, "replication"),
        (
            config.is_some_and(|config| {
                !(config.history_archival_uri.is_empty() && config.visibility_archival_uri.is_empty())
            }),
            "archival URI",
        ),
    ];
    settings
        .into_iter()
        .find_map(|(is_changed, setting)| is_changed.then_some(setting))
}
