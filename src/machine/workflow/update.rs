//! Workflow updates: requests that a worker either rejects, or accepts and later completes.
//!
//! # Contract
//! | State | Stored in | Trigger | Next state |
//! |---|---|---|---|
//! | – | | a request arrives | admitted |
//! | admitted | memory ([`crate::entity::Admitted`]) | a workflow task starts | sent |
//! | admitted, sent | memory | the worker rejects it, or ignores a sent update | removed; the caller gets the failure |
//! | admitted, sent | memory | the worker accepts it (an event) | accepted |
//! | accepted | a row | the worker responds (an event) | completed |
//! | admitted, sent | memory | the run closes | removed; `NOT_FOUND`, or the caller retries on the next run |
//! | accepted | a row | the run closes | failed permanently |
//!
//! An update is not persisted until a worker accepts it. If the leader fails before then, the update is lost and the
//! caller retries with the same update id. Every admitted update has a workflow task to deliver it. If necessary that
//! is a speculative task (`entity/draft/speculative.rs`), which also exists only in memory.
//!
//! Callers wait in the shard actor. [`crate::Step::update_changes`] reports how a step changed their updates.

mod admit;
mod callbacks;
pub(crate) mod message;
mod state_change;
mod with_start;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::Name;
use bristlecone_proto::entity::{Rejection, UpdateStatus, reply::Kind};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{ApplicationFailureInfo, Failure};
use bristlecone_proto::temporal::api::protocol::v1::Message as ProtocolMessage;
use bristlecone_proto::temporal::api::protocol::v1::message::SequencingId;
use bristlecone_proto::temporal::api::update::v1::{Outcome, outcome};
use bristlecone_proto::temporal::api::workflowservice::v1::PollWorkflowExecutionUpdateRequest;
use prost_types::Any;

use crate::Step;
use crate::entity::Run;
use crate::entity::draft::Draft;

pub(crate) use admit::update;
pub use state_change::{UpdateEvent, UpdateStateChange};
pub(crate) use with_start::update_with_start;

/// Handles PollWorkflowExecutionUpdate: returns the status of an update, which may have completed long ago.
pub(crate) fn poll(draft: Draft<'_>, request: &PollWorkflowExecutionUpdateRequest) -> Step {
    let Some(reference) = &request.update_ref else {
        return draft.reject(reply::invalid_argument("UpdateRef is not set on request."));
    };
    let found = draft.find(reference.workflow_execution.as_ref()).and_then(|run_id| {
        let id = &reference.update_id;
        status(draft.run(&run_id), id).ok_or_else(|| reply::not_found(format!("update {id:?} not found")))
    });
    match found {
        Ok(status) => draft.unchanged(reply::of(Kind::Update(status))),
        Err(rejection) => draft.reject(rejection),
    }
}

/// Returns the update's status, or `None` if the run has no such update or closed before accepting it.
pub(crate) fn status(run: &Run, update_id: &str) -> Option<UpdateStatus> {
    let admitted = run.admitted.iter().find(|update| update.id == update_id);
    let stored = run.update(update_id);
    let status = |stage: Stage| UpdateStatus {
        run_id: run.id.clone(),
        update_id: update_id.to_string(),
        stage: stage.into(),
        serialization_context: match admitted {
            Some(update) => update
                .request
                .propagated_nexus_serialization_context
                .clone()
                .map(Into::into),
            None => stored.and_then(|update| update.serialization_context.clone()),
        },
        ..UpdateStatus::default()
    };
    if admitted.is_some() {
        return Some(status(Stage::Admitted));
    }
    let update = stored?;
    Some(if update.completed_event_id != 0 {
        UpdateStatus {
            completed_event_id: update.completed_event_id,
            ..status(Stage::Completed)
        }
    } else if run.is_running() {
        status(if update.accepted_event_id == 0 {
            Stage::Admitted
        } else {
            Stage::Accepted
        })
    } else if update.accepted_event_id == 0 {
        return None;
    } else {
        UpdateStatus {
            outcome: Some(failed(run_closed())),
            ..status(Stage::Completed)
        }
    })
}

/// Returns the number of the run's updates that have not completed.
pub(crate) fn in_flight(run: &Run) -> usize {
    run.admitted.len()
        + run
            .updates
            .iter()
            .filter(|(_, update)| update.completed_event_id == 0)
            .count()
}

/// Marks admitted updates as sent, and returns their request messages for a starting workflow task. A `heartbeat` task
/// only continues the previous one, so it omits the updates that were already sent.
pub(crate) fn send(
    draft: &mut Draft<'_>,
    run_id: &str,
    started_event_id: i64,
    heartbeat: bool,
) -> Vec<ProtocolMessage> {
    if draft.run(run_id).admitted.is_empty() {
        return Vec::new();
    }
    let mut messages = Vec::new();
    for update in draft
        .soft_mut(run_id)
        .admitted
        .iter_mut()
        .filter(|update| !heartbeat || !update.sent)
    {
        update.sent = true;
        messages.push(request_message(&update.id, &*update.request, started_event_id));
    }
    messages
}

/// Returns the messages that [`send`] has already sent, for a retried task start.
pub(crate) fn sent(run: &Run, started_event_id: i64) -> Vec<ProtocolMessage> {
    let sent = run.admitted.iter().filter(|update| update.sent);
    sent.map(|update| request_message(&update.id, &*update.request, started_event_id))
        .collect()
}

fn request_message<M: Name>(id: &str, request: &M, started_event_id: i64) -> ProtocolMessage {
    let type_url = format!("type.googleapis.com/{}", M::full_name());
    ProtocolMessage {
        id: outgoing_id(id),
        protocol_instance_id: id.to_string(),
        body: Some(Any {
            type_url,
            value: request.encode_to_vec(),
        }),
        // The worker handles the update after the events that precede the task's started event.
        sequencing_id: Some(SequencingId::EventId(started_event_id - 1)),
    }
}

/// Returns the id of the message that carries the update request to the worker.
fn outgoing_id(update_id: &str) -> String {
    format!("{update_id}/request")
}

fn failed(failure: Failure) -> Outcome {
    Outcome {
        value: Some(outcome::Value::Failure(failure)),
    }
}

/// Returns the failure of an update whose run closed before completing it.
pub(crate) fn run_closed() -> Failure {
    server_failure(
        "Workflow Update failed because the Workflow completed before the Update completed.",
        "AcceptedUpdateCompletedWorkflow",
    )
}

fn unprocessed() -> Failure {
    server_failure(
        "Workflow Update is rejected because it wasn't processed by worker. Probably, Workflow Update is not \
         supported by the worker.",
        "UnprocessedUpdate",
    )
}

fn server_failure(message: &str, failure_type: &str) -> Failure {
    let info = ApplicationFailureInfo {
        r#type: failure_type.to_string(),
        non_retryable: true,
        ..Default::default()
    };
    Failure {
        message: message.to_string(),
        source: "Server".to_string(),
        failure_info: Some(FailureInfo::ApplicationFailureInfo(info)),
        ..Failure::default()
    }
}

/// Returns the error for an update whose run closed before accepting it.
pub(crate) fn aborted_by_closing() -> Rejection {
    reply::not_found("workflow update was aborted by closing workflow")
}
