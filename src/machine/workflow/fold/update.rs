//! Folds update events: admitted (written only by a reset), accepted and completed.

use alloc::boxed::Box;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::Callback;
use bristlecone_proto::temporal::api::history::v1::{
    HistoryEvent, WorkflowExecutionUpdateAcceptedEventAttributes, WorkflowExecutionUpdateAdmittedEventAttributes,
    WorkflowExecutionUpdateCompletedEventAttributes,
};
use bristlecone_proto::temporal::api::nexus::v1::PropagatedSerializationContext;
use bristlecone_proto::temporal::api::update::v1::Request;

use super::BUFFERED_EVENT_ID;
use crate::callback;
use crate::entity::Run;

/// Records that an update was admitted.
pub fn admitted(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionUpdateAdmittedEventAttributes) {
    let Some(id) = update_id(a.request.as_ref()) else {
        return;
    };
    let mut update = run.updates.get(&id.into()).cloned().unwrap_or_default();
    update.serialization_context = serialization_context(a.request.as_ref());
    update.admitted_event_id = if event.event_id == 0 {
        BUFFERED_EVENT_ID
    } else {
        event.event_id
    };
    run.updates.put(id.into(), update);
    attach_own(run, event, id, a.request.as_ref());
}

/// Records the id assigned to an update's buffered admitted event.
pub fn numbered(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionUpdateAdmittedEventAttributes) {
    if let Some(update) = update_id(a.request.as_ref()).and_then(|id| run.updates.get_mut(&id.into())) {
        update.admitted_event_id = event.event_id;
    }
    if let Some(request) = &a.request {
        number_request(run, event, &request.request_id);
    }
}

/// Records that the worker accepted an update.
pub fn accepted(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionUpdateAcceptedEventAttributes) {
    // Drop any admitted event id: the update may have been rejected and resubmitted since that event.
    let serialization_context = match &a.accepted_request {
        Some(request) => serialization_context(Some(request)),
        // The request is in the admitted event.
        None => run
            .updates
            .get(&a.protocol_instance_id)
            .and_then(|update| update.serialization_context.clone()),
    };
    let update = record::Update {
        accepted_event_id: event.event_id,
        serialization_context,
        ..Default::default()
    };
    run.updates.put(a.protocol_instance_id.clone(), update);
    attach_own(run, event, &a.protocol_instance_id, a.accepted_request.as_ref());
}

/// Records that an update has completed.
pub fn completed(run: &mut Run, event: &HistoryEvent, a: &WorkflowExecutionUpdateCompletedEventAttributes) {
    let Some(meta) = &a.meta else { return };
    let mut update = run.updates.get(&meta.update_id).cloned().unwrap_or_default();
    update.completed_event_id = event.event_id;
    run.updates.put(meta.update_id.clone(), update);
}

/// Records that `event` registers a request for an update, with the request's callbacks.
pub fn attach(run: &mut Run, event: &HistoryEvent, (update_id, request_id): (&str, &str), callbacks: &[Callback]) {
    if !request_id.is_empty() {
        let info = record::RequestIdInfo {
            event_type: event.event_type,
            event_id: event.event_id,
            signal_hash: 0,
        };
        run.head.request_ids.entry(request_id.into()).or_insert(info);
    }
    callback::attach_to_update(run, (update_id, request_id), event.event_time, callbacks);
}

/// Records the id assigned to a buffered event that registered a request.
pub fn number_request(run: &mut Run, event: &HistoryEvent, request_id: &str) {
    if run
        .head
        .request_ids
        .get(request_id)
        .is_some_and(|info| info.event_id == 0)
        && let Some(info) = run.head.request_ids.get_mut(request_id)
    {
        info.event_id = event.event_id;
    }
}

/// Registers the request that created an update, if the request has callbacks or links. Other requests are left out,
/// because no link refers to their request ids and each id enlarges the head.
fn attach_own(run: &mut Run, event: &HistoryEvent, update_id: &str, request: Option<&Request>) {
    if let Some(request) =
        request.filter(|request| !request.completion_callbacks.is_empty() || !request.links.is_empty())
    {
        attach(
            run,
            event,
            (update_id, &request.request_id),
            &request.completion_callbacks,
        );
    }
}

fn serialization_context(request: Option<&Request>) -> Option<Box<PropagatedSerializationContext>> {
    request?.propagated_nexus_serialization_context.clone().map(Box::new)
}

fn update_id(request: Option<&Request>) -> Option<&str> {
    Some(request?.meta.as_ref()?.update_id.as_str())
}
