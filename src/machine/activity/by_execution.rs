//! `UnpauseActivityExecution`, `ResetActivityExecution` and `UpdateActivityExecutionOptions` for a workflow's activity.
//! These requests address a standalone activity unless they have a workflow id, in which case `dispatch.rs` sends them
//! here.
//!
//! # Contract
//! Each request is translated to the equivalent command in `operator.rs`. Those commands have no request id, so this
//! module deduplicates retries: the activity remembers the latest request of each kind that changed it, and a retry of
//! that request succeeds without effect.

use alloc::string::String;

use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::record::{Activity, ActivityRequestIds};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetActivityExecutionRequest, ResetActivityRequest, UnpauseActivityExecutionRequest, UnpauseActivityRequest,
    UpdateActivityExecutionOptionsRequest, UpdateActivityOptionsRequest, UpdateActivityOptionsResponse,
    reset_activity_request, unpause_activity_request, update_activity_options_request,
};

use super::operator;
use crate::Step;
use crate::entity::draft::Draft;

/// Handles `UnpauseActivityExecution`.
pub(crate) fn unpause(mut draft: Draft<'_>, request: &UnpauseActivityExecutionRequest) -> Step {
    let execution = WorkflowExecution {
        workflow_id: request.workflow_id.clone(),
        run_id: request.run_id.clone(),
    };
    if let Some(activity) = find(&mut draft, &execution, &request.activity_id)
        && replace_id(&mut request_ids(activity).unpause, &request.request_id)
    {
        return draft.unchanged(reply::done());
    }
    let translated = UnpauseActivityRequest {
        execution: Some(execution),
        activity: Some(unpause_activity_request::Activity::Id(request.activity_id.clone())),
        jitter: request.jitter,
        ..UnpauseActivityRequest::default()
    };
    operator::unpause_activity(draft, &translated)
}

/// Handles `ResetActivityExecution`.
pub(crate) fn reset(mut draft: Draft<'_>, request: &ResetActivityExecutionRequest) -> Step {
    let execution = WorkflowExecution {
        workflow_id: request.workflow_id.clone(),
        run_id: request.run_id.clone(),
    };
    if let Some(activity) = find(&mut draft, &execution, &request.activity_id)
        && replace_id(&mut request_ids(activity).reset, &request.request_id)
    {
        return draft.unchanged(reply::done());
    }
    let translated = ResetActivityRequest {
        execution: Some(execution),
        activity: Some(reset_activity_request::Activity::Id(request.activity_id.clone())),
        keep_paused: request.keep_paused,
        jitter: request.jitter,
        restore_original_options: request.restore_original_options,
        reset_heartbeat: request.reset_heartbeat,
        ..ResetActivityRequest::default()
    };
    operator::reset_activity(draft, &translated)
}

/// Handles `UpdateActivityExecutionOptions`. A retry gets the current options.
pub(crate) fn update_options(mut draft: Draft<'_>, request: &UpdateActivityExecutionOptionsRequest) -> Step {
    let execution = WorkflowExecution {
        workflow_id: request.workflow_id.clone(),
        run_id: request.run_id.clone(),
    };
    if let Some(activity) = find(&mut draft, &execution, &request.activity_id)
        && replace_id(&mut request_ids(activity).options, &request.request_id)
    {
        let response = UpdateActivityOptionsResponse {
            activity_options: Some(operator::current_options(activity)),
        };
        return draft.unchanged(reply::of(Kind::ActivityOptions(response)));
    }
    let translated = UpdateActivityOptionsRequest {
        execution: Some(execution),
        activity: Some(update_activity_options_request::Activity::Id(
            request.activity_id.clone(),
        )),
        activity_options: request.activity_options.clone(),
        update_mask: request.update_mask.clone(),
        restore_original: request.restore_original,
        ..UpdateActivityOptionsRequest::default()
    };
    operator::update_activity_options(draft, &translated)
}

/// Returns the pending activity so that the caller can record its request id. The change is discarded if the command
/// fails or has no effect.
fn find<'d>(draft: &'d mut Draft<'_>, execution: &WorkflowExecution, activity_id: &str) -> Option<&'d mut Activity> {
    let run_id = draft.find_running(Some(execution)).ok()?;
    let scheduled_event_id = *draft.run(&run_id).activity_ids.get(&String::from(activity_id))?;
    draft.begin_transition(&run_id);
    draft.run_mut(&run_id).activities.get_mut(&scheduled_event_id)
}

fn request_ids(activity: &mut Activity) -> &mut ActivityRequestIds {
    activity.request_ids.get_or_insert_default()
}

/// Stores a request's id, and returns whether the request is a retry.
fn replace_id(stored: &mut String, request_id: &str) -> bool {
    core::mem::replace(stored, request_id.into()) == request_id && !request_id.is_empty()
}
