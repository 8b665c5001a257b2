//! The update and reset workloads, and the worker's handling of updates.
//!
//! # Contract
//! An update's outcome contains its id and a random number from the worker, so a duplicate execution is detectable. An
//! update is retried with the same id until its outcome is known. Resets only target workflow ids for which no
//! invariant relies on the number of runs.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::temporal::api::command::v1::command::Attributes as CommandAttributes;
use bristlecone_proto::temporal::api::command::v1::{Command, ProtocolMessageCommandAttributes};
use bristlecone_proto::temporal::api::enums::v1::{CommandType, EventType, UpdateWorkflowExecutionLifecycleStage};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::protocol::v1::Message as ProtocolMessage;
use bristlecone_proto::temporal::api::protocol::v1::message::SequencingId;
use bristlecone_proto::temporal::api::update::v1::{
    self as update, Acceptance, Meta, Outcome, Rejection, Response, WaitPolicy, outcome,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetWorkflowExecutionRequest, UpdateWorkflowExecutionRequest,
};
use bristlecone_proto::{Message, Name};
use tokio::time::sleep;
use tonic::{Code, Request, Status};

use super::clients::{self, Plan, execution};
use super::invariants::schedules::is_scheduled;
use super::invariants::{exactly_once, reads};
use super::rng::Rng;
use super::script;
use super::worker::is_retryable;
use super::world::World;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of resets per simulation run. Each one restarts a workflow that must then finish.
const RESETS_MAX: u64 = 4;

/// Sends updates to a workflow until it closes.
pub async fn update(world: Arc<World>, plan: Plan, mut rng: Rng) {
    if !rng.per_mille(world.options.updated) {
        return;
    }
    for number in 0.. {
        let pause = rng.millis(300..=8_000);
        sleep(pause).await;
        let id = format!("u-{}-{number}", plan.request_id);
        if !update_once(&world, &mut rng, &plan.workflow_id, &id).await {
            return;
        }
    }
}

/// Retries one update until its outcome is known. Returns `false` if no further updates should be sent.
async fn update_once(world: &Arc<World>, rng: &mut Rng, workflow_id: &str, id: &str) -> bool {
    let meta = Meta {
        update_id: id.to_string(),
        identity: "client".into(),
    };
    let input = update::Input {
        name: "note".into(),
        args: Some(script::payload(id)),
        ..update::Input::default()
    };
    let request = UpdateWorkflowExecutionRequest {
        namespace: clients::NAMESPACE.to_string(),
        workflow_execution: Some(execution(workflow_id, "")),
        wait_policy: Some(WaitPolicy {
            lifecycle_stage: UpdateWorkflowExecutionLifecycleStage::Completed.into(),
        }),
        request: Some(update::Request {
            meta: Some(meta),
            input: Some(input),
            ..update::Request::default()
        }),
        ..UpdateWorkflowExecutionRequest::default()
    };
    loop {
        let mut call = Request::new(request.clone());
        call.set_timeout(CALL_TIMEOUT);
        let response = world.service(rng).update_workflow_execution(call).await;
        let code = response.as_ref().map_or_else(Status::code, |_| Code::Ok);
        world.trace.line(&format!("update {workflow_id} {id}: {code:?}"));
        match response.map(|response| response.into_inner().outcome) {
            Ok(Some(
                outcome @ Outcome {
                    value: Some(outcome::Value::Success(_)),
                },
            )) => {
                world.counters.count("update done");
                exactly_once::updated(world, workflow_id, id, &outcome_text(Some(&outcome)));
                return true;
            }
            Ok(Some(_)) => {
                world.counters.count("update rejected");
                return true;
            }
            // The update has not completed yet.
            Ok(None) => {}
            Err(status) if status.code() == Code::NotFound => return false,
            // If the workflow task failed, a later one may succeed.
            Err(status) if is_retryable(&status) || is_not_ready(&status) => {}
            Err(status) => {
                world.report_violation(format!("update of {workflow_id}: {status}"));
                return false;
            }
        }
        let pause = rng.millis(50..=500);
        sleep(pause).await;
    }
}

/// Returns whether the update failed because of a failed or repeatedly failing workflow task.
fn is_not_ready(status: &Status) -> bool {
    let begins = "Unable to perform workflow execution update due to";
    status.code() == Code::FailedPrecondition && status.message().starts_with(begins)
}

/// Returns the result of a successful update, or an empty string.
pub fn outcome_text(outcome: Option<&Outcome>) -> String {
    match outcome.and_then(|outcome| outcome.value.as_ref()) {
        Some(outcome::Value::Success(result)) => script::text(Some(result)),
        _ => String::new(),
    }
}

/// A worker's responses to the updates in a workflow task.
#[derive(Debug, Default)]
pub struct UpdateResponses {
    pub messages: Vec<ProtocolMessage>,
    /// These must precede the workflow's own commands.
    pub commands: Vec<Command>,
}

/// Accepts and completes most updates, and rejects the rest.
pub fn respond(messages: &[ProtocolMessage], rng: &mut Rng) -> UpdateResponses {
    let mut responses = UpdateResponses::default();
    for message in messages {
        let Some(request) = message
            .body
            .as_ref()
            .and_then(|body| update::Request::decode(&body.value[..]).ok())
        else {
            continue;
        };
        let id = message.protocol_instance_id.clone();
        let event = match message.sequencing_id {
            Some(SequencingId::EventId(event)) => event,
            _ => 0,
        };
        if rng.per_mille(150) {
            let rejection = Rejection {
                rejected_request_message_id: message.id.clone(),
                rejected_request_sequencing_event_id: event,
                rejected_request: Some(request),
                failure: Some(Failure {
                    message: "as the seed has it".into(),
                    ..Failure::default()
                }),
            };
            responses.messages.push(protocol_message(&id, "reject", &rejection));
            continue;
        }
        let meta = request.meta.clone();
        let acceptance = Acceptance {
            accepted_request_message_id: message.id.clone(),
            accepted_request_sequencing_event_id: event,
            accepted_request: Some(request),
        };
        let result = script::payload(&format!("{id} {:x}", rng.next()));
        let outcome = Some(Outcome {
            value: Some(outcome::Value::Success(result)),
        });
        for reply in [
            protocol_message(&id, "accept", &acceptance),
            protocol_message(&id, "complete", &Response { meta, outcome }),
        ] {
            responses.commands.push(message_command(&reply.id));
            responses.messages.push(reply);
        }
    }
    responses
}

fn protocol_message<M: Name>(update: &str, what: &str, body: &M) -> ProtocolMessage {
    let body = prost_types::Any {
        type_url: format!("type.googleapis.com/{}", M::full_name()),
        value: body.encode_to_vec(),
    };
    ProtocolMessage {
        id: format!("{update}/{what}"),
        protocol_instance_id: update.to_string(),
        body: Some(body),
        ..ProtocolMessage::default()
    }
}

fn message_command(message: &str) -> Command {
    let attributes = ProtocolMessageCommandAttributes {
        message_id: message.to_string(),
    };
    Command {
        command_type: CommandType::ProtocolMessage.into(),
        attributes: Some(CommandAttributes::ProtocolMessageCommandAttributes(attributes)),
        ..Command::default()
    }
}

/// Occasionally resets a workflow whose id can have several runs.
pub async fn reset(world: Arc<World>, mut rng: Rng) {
    if !rng.per_mille(world.options.reset) {
        return;
    }
    for number in 0..RESETS_MAX {
        let pause = rng.millis(2_000..=9_000);
        sleep(pause).await;
        let runs: Vec<(String, String)> = {
            let known = world.ledger.known.lock();
            let counted = |workflow_id: &str| {
                let is_signal_pair = [script::SIGNAL_RECEIVER, script::SIGNAL_SENDER]
                    .iter()
                    .any(|(id, _)| *id == workflow_id);
                known.single_run.contains(workflow_id)
                    || workflow_id.contains('/')
                    || is_scheduled(workflow_id)
                    || is_signal_pair
            };
            let runs = known.runs.iter().filter(|(_, run)| !counted(&run.workflow_id));
            runs.map(|(run_id, run)| (run.workflow_id.clone(), run_id.clone()))
                .collect()
        };
        let Some((workflow_id, run_id)) = rng.pick(&runs).cloned() else {
            continue;
        };
        let Ok(events) = clients::history(&world, &mut rng, &workflow_id, &run_id).await else {
            continue;
        };
        let ends = events
            .iter()
            .filter(|event| event.event_type() == EventType::WorkflowTaskCompleted);
        let ends: Vec<i64> = ends.map(|event| event.event_id).collect();
        let Some(end) = rng.pick(&ends).copied() else { continue };
        reset_once(
            &world,
            &mut rng,
            (&workflow_id, &run_id),
            end,
            &format!("reset-{number}"),
        )
        .await;
    }
}

async fn reset_once(world: &Arc<World>, rng: &mut Rng, (workflow_id, run_id): (&str, &str), end: i64, request: &str) {
    // From now on, this workflow's events may appear in more than one run.
    world.ledger.known.lock().reset.insert(workflow_id.to_string());
    for _ in 0..6 {
        let mut call = Request::new(ResetWorkflowExecutionRequest {
            namespace: clients::NAMESPACE.to_string(),
            workflow_execution: Some(execution(workflow_id, run_id)),
            reason: "as the seed has it".into(),
            workflow_task_finish_event_id: end,
            request_id: request.to_string(),
            ..ResetWorkflowExecutionRequest::default()
        });
        call.set_timeout(CALL_TIMEOUT);
        let response = world.service(rng).reset_workflow_execution(call).await;
        let code = response.as_ref().map_or_else(Status::code, |_| Code::Ok);
        world
            .trace
            .line(&format!("{request} of {workflow_id} {run_id} to {end}: {code:?}"));
        match response {
            Ok(response) => {
                world.counters.count("workflow reset");
                return exactly_once::reset(world, workflow_id, request, &response.into_inner().run_id);
            }
            Err(status) if is_retryable(&status) => {}
            Err(status) => {
                world.counters.count("reset rejected");
                return reads::failed(world, run_id, &status);
            }
        }
        let pause = rng.millis(50..=500);
        sleep(pause).await;
    }
}
