//! The completion callbacks of an update request, including those of later requests with the same update id.
//!
//! # Contract
//! Callbacks are stored when their update is accepted, so an update that a worker rejects triggers no callbacks. If the
//! update is rejected or has already completed, the caller gets the outcome in its response instead.

use alloc::borrow::Cow;
use alloc::vec;
use alloc::vec::Vec;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::Link;
use bristlecone_proto::temporal::api::history::v1::WorkflowExecutionOptionsUpdatedEventAttributes;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::workflow_execution_options_updated_event_attributes::WorkflowUpdateOptionsUpdate;
use bristlecone_proto::temporal::api::update::v1::Request;

use crate::callback::{self, Subject};
use crate::context::StepContext;
use crate::entity::draft::Draft;
use crate::validate;

/// Validates the request's callbacks, links and serialization context, and returns the request as it is stored.
///
/// # Errors
/// As [`callback::check`]. A request with callbacks also needs a request id.
pub(super) fn checked<'a>(request: &'a Request, ctx: &StepContext<'_>) -> Result<Cow<'a, Request>, Rejection> {
    let has_context = request.propagated_nexus_serialization_context.is_some();
    if request.completion_callbacks.is_empty() && request.links.is_empty() && !has_context {
        return Ok(Cow::Borrowed(request));
    }
    let mut request = request.clone();
    validate::serialization_context(request.propagated_nexus_serialization_context.as_ref(), ctx.limits)
        .map_err(reply::invalid_argument)?;
    callback::check(
        &mut request.completion_callbacks,
        &mut request.links,
        Subject::Update,
        ctx,
    )?;
    if !request.completion_callbacks.is_empty() && request.request_id.is_empty() {
        let message = "invalid *update.Request: request_id is required when completion_callbacks are set";
        return Err(reply::invalid_argument(message));
    }
    validate::length(&request.request_id, "RequestId", ctx.limits).map_err(reply::invalid_argument)?;
    Ok(Cow::Owned(request))
}

/// Attaches the callbacks of a request to an unfinished update that the open run already has. Idempotent by request id.
///
/// # Errors
/// The update or the run would have too many callbacks.
pub(super) fn attach(draft: &mut Draft<'_>, run_id: &str, update_id: &str, request: &Request) -> Result<(), Rejection> {
    let run = draft.run(run_id);
    let request_id = &request.request_id;
    let is_known = run
        .admitted
        .iter()
        .filter(|update| update.id == update_id)
        .any(|update| {
            update.request.request_id == *request_id
                || update
                    .attached
                    .iter()
                    .any(|attached| attached.attached_request_id == *request_id)
        });
    if request.completion_callbacks.is_empty() || is_known || run.head.request_ids.contains_key(request_id) {
        return Ok(());
    }
    callback::check_room_for_update(run, update_id, &request.completion_callbacks, draft.ctx().limits)?;
    let attachment = WorkflowUpdateOptionsUpdate {
        update_id: update_id.into(),
        attached_request_id: request_id.clone(),
        attached_completion_callbacks: request.completion_callbacks.clone(),
    };
    match draft
        .soft_mut(run_id)
        .admitted
        .iter_mut()
        .find(|update| update.id == update_id)
    {
        Some(admitted) => admitted.attached.push(attachment),
        None => record(draft, run_id, attachment),
    }
    Ok(())
}

/// Adds the event that attaches callbacks to an update in the history.
pub(super) fn record(draft: &mut Draft<'_>, run_id: &str, attachment: WorkflowUpdateOptionsUpdate) {
    let attributes = WorkflowExecutionOptionsUpdatedEventAttributes {
        workflow_update_options: vec![attachment],
        ..WorkflowExecutionOptionsUpdatedEventAttributes::default()
    };
    draft.begin_transition(run_id);
    draft.add_ignorable(
        run_id,
        Attributes::WorkflowExecutionOptionsUpdatedEventAttributes(attributes),
    );
}

/// Returns the links of the event that accepts `request`.
pub(super) fn links(request: Option<&Request>) -> Vec<Link> {
    let callbacks = request.into_iter().flat_map(|request| &request.completion_callbacks);
    callbacks.flat_map(|callback| &callback.links).cloned().collect()
}
