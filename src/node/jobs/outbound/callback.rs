//! Makes one attempt to deliver a completion callback, for `attempt.rs`.
//!
//! # Contract
//! | Callback | Delivered as |
//! |---|---|
//! | an `http` or `https` URL | a Nexus completion request |
//! | `temporal://system` | an input to the entity that the token in its header names, without HTTP |
//! | a Nexus handler | a Nexus task for a worker of the same namespace |
//!
//! An attempt is retried unless the receiver rejects it with an error that Nexus does not retry, or the request cannot
//! be built. Otherwise, retries end only when the run has been deleted and the callback has also expired.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_base::memory::weigh;
use bristlecone_engine::loader::{self, LoadError};
use bristlecone_engine::nexus::{
    self, CallError, Completion, ErrorType, HandlerError, Outcome, Reply, client, header, payload,
};
use bristlecone_engine::shard::rows;
use bristlecone_machine::entity::calls::CallKey;
use bristlecone_proto::entity::{CallbackAttempted, EntityId, input};
use bristlecone_proto::record::{self, CallbackResult};
use bristlecone_proto::temporal::api::common::v1::{Payload, callback};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::nexus::v1::request::{Capabilities, Variant};
use bristlecone_proto::temporal::api::nexus::v1::{Request, StartOperationRequest};
use bristlecone_proto::time::{UnixNanos, nanos};
use bristlecone_proto::{Message, impl_message};
use bristlecone_runtime::planted;
use bristlecone_storage::state::Read;
use bristlecone_storage::state::keys::{Key, RunRow, Slot};
use tokio::time::Instant;

use super::call::{Attempted, Call, Skipped};
use super::http::{HttpError, UrlSource};

/// The most bytes of a response's body that are read. The body matters only if it describes an error.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The longest error message that is stored. The receiver chooses its text.
const MESSAGE_CHARS_MAX: usize = 1_000;
/// Besides its decoded rows, a request is in memory in up to this many encodings.
const ENCODINGS: usize = 2;

/// A due callback with its result.
struct Loaded {
    row: record::Callback,
    result: CallbackResult,
    has_run: bool,
}

/// Why an attempt failed.
struct Failed {
    message: String,
    retryable: bool,
    is_destination_down: bool,
    outcome: &'static str,
}

/// `temporal.api.notificationservice.v1.OnCompleteRequest`, which is not among the API's descriptors. Exactly one of
/// the first two fields is set.
#[derive(Clone, PartialEq, prost::Message)]
struct OnCompleteRequest {
    #[prost(message, optional, tag = "1")]
    success: Option<Payload>,
    #[prost(message, optional, tag = "2")]
    failure: Option<Failure>,
    #[prost(message, optional, tag = "3")]
    source_context: Option<Payload>,
}

impl_message!(OnCompleteRequest);

/// Makes the attempt at the shard time `now`, and returns the input that records its outcome.
pub(super) async fn attempt(call: &mut Call<'_>, now: UnixNanos) -> Result<Attempted, Skipped> {
    let Loaded { row, result, has_run } = call.read(load).await?;
    let settings = call
        .services
        .ctx
        .dynamic
        .for_destination(&call.entity.namespace, &call.key.destination);
    let mut failed = deliver(call, &row, result, settings.outbound.callback_timeout())
        .await
        .err();
    if let Some(failed) = &mut failed {
        let age = now.saturating_sub(row.trigger_time.as_ref().map_or(now, nanos));
        if failed.retryable && !has_run && age >= settings.outbound.callback_expiration_nanos() {
            failed.retryable = false;
            failed.outcome = "expired";
        }
        log(call, failed);
    }
    let attempted = CallbackAttempted {
        run_id: call.key.run_id.clone(),
        number: call.key.number,
        attempt: row.call.map_or(0, |state| state.attempt),
        error: failed
            .as_ref()
            .map(|failed| failed.message.chars().take(MESSAGE_CHARS_MAX).collect()),
        retryable: failed.as_ref().is_some_and(|failed| failed.retryable),
    };
    Ok(Attempted {
        input: input::Kind::CallbackAttempted(attempted),
        is_destination_down: failed.as_ref().is_some_and(|failed| failed.is_destination_down),
        outcome: failed.map_or("success", |failed| failed.outcome),
    })
}

fn load(store: &dyn Read, slot: Slot, id: &EntityId, key: &CallKey) -> Result<Option<(Loaded, usize)>, LoadError> {
    let Some(row) = get::<record::Callback>(store, slot, &rows::due_callback_key(id, &key.run_id, key.number))? else {
        return Ok(None);
    };
    let Some(result) = get::<CallbackResult>(store, slot, &rows::callback_result_key(id, &key.run_id, row.result))?
    else {
        return Ok(None);
    };
    let has_run = store.get(&Key::run(&key.run_id, RunRow::Head).encode(slot))?.is_some();
    let bytes = weigh(&row) + weigh(&result) + ENCODINGS * (row.encoded_len() + result.encoded_len());
    Ok(Some((Loaded { row, result, has_run }, bytes)))
}

fn get<M: Message + Default>(store: &dyn Read, slot: Slot, key: &Key<'_>) -> Result<Option<M>, LoadError> {
    let decoded = store.get(&key.encode(slot))?.map(M::decode).transpose();
    decoded.map_err(|error| LoadError::Corrupt(loader::report_undecodable("callback", &error)))
}

async fn deliver(
    call: &Call<'_>,
    row: &record::Callback,
    result: CallbackResult,
    timeout: Duration,
) -> Result<(), Failed> {
    let outcome = match result.failure {
        None => Outcome::Succeeded(result.result.unwrap_or_else(payload::null)),
        Some(failure) if result.canceled => Outcome::Canceled(Box::new(failure)),
        Some(failure) => Outcome::Failed(Box::new(failure)),
    };
    let completion = Completion {
        outcome,
        operation_token: String::new(),
        start_time: result.start_time,
        close_time: result.close_time,
        // No history event records a rejected update, so there is nothing to link to.
        links: if result.rejected {
            Vec::new()
        } else {
            row.link.iter().cloned().collect()
        },
    };
    match row.callback.as_ref().and_then(|callback| callback.variant.as_ref()) {
        Some(callback::Variant::Nexus(to)) if to.url == nexus::SYSTEM_CALLBACK_URL => {
            complete_operation(call, &to.header, completion, timeout).await
        }
        Some(callback::Variant::Nexus(to)) => post(call, to, &completion, timeout).await,
        Some(callback::Variant::NexusHandler(to)) => start_handler(call, to, completion, timeout).await,
        Some(callback::Variant::Internal(_)) | None => Err(Failed::permanent("unsupported callback variant".into())),
    }
}

async fn post(call: &Call<'_>, to: &callback::Nexus, completion: &Completion, timeout: Duration) -> Result<(), Failed> {
    let request = completion
        .to_request(&to.url, &to.header)
        .map_err(|error| Failed::permanent(error.to_string()))?;
    let source = UrlSource::Callback(&call.entity.namespace);
    let (error, outcome) = match call
        .services
        .http
        .send(request, source, timeout, RESPONSE_BYTES_MAX, &call.response_memory)
        .await
    {
        Ok(response) => {
            return client::completion_reply(&response).map_err(|error| match error {
                CallError::Handler(error) => Failed::by_handler(&error),
                CallError::Unexpected(malformed) => Failed::no_response(malformed.to_string(), "unknown-error"),
            });
        }
        Err(HttpError::Timeout) if planted!(CallbackTimeoutIgnored) => return Ok(()),
        Err(error @ HttpError::Timeout) => (error, "request-timeout"),
        // An operator can allow the address, so this is retried too.
        Err(error @ HttpError::Forbidden(_)) => {
            let failed = Failed::no_response(error.to_string(), "address-not-allowed");
            return Err(Failed {
                is_destination_down: false,
                ..failed
            });
        }
        Err(error @ (HttpError::Transport(_) | HttpError::ResponseTooLarge)) => (error, "unknown-error"),
    };
    Err(Failed::no_response(error.to_string(), outcome))
}

async fn complete_operation(
    call: &Call<'_>,
    header: &BTreeMap<String, String>,
    completion: Completion,
    timeout: Duration,
) -> Result<(), Failed> {
    // All operations share this destination, so the failures of one shard must not open the destination's circuit
    // breaker.
    let failed = |error: HandlerError| Failed {
        is_destination_down: false,
        ..Failed::by_handler(&error)
    };
    let token = header
        .get(header::CALLBACK_TOKEN)
        .and_then(|text| nexus::token::open(&call.services.tokens, text).ok());
    // Any reader of the handler's history can copy the token, so accept it only from the handler's namespace.
    let token = token.filter(|token| token.handler_namespace_id.as_ref() == Some(&call.entity.namespace_id));
    let token = token.ok_or_else(|| failed(HandlerError::new(ErrorType::BadRequest, "invalid callback token")))?;
    let operation_token = header.get(header::OPERATION_TOKEN).cloned().unwrap_or_default();
    let completion = Completion {
        operation_token,
        ..completion
    };
    let completed = call
        .services
        .router
        .complete_nexus_operation(&token, completion, Instant::now() + timeout)
        .await;
    completed.map_err(|rejection| failed(HandlerError::of_completion(&rejection)))
}

/// Starts the handler's operation. The callback is delivered once the operation has started, or has succeeded.
async fn start_handler(
    call: &Call<'_>,
    to: &callback::NexusHandler,
    completion: Completion,
    timeout: Duration,
) -> Result<(), Failed> {
    let Some(namespace) = call
        .services
        .ctx
        .metadata
        .view()
        .namespace_by_id(&call.entity.namespace_id)
        .cloned()
    else {
        return Err(Failed::permanent("the namespace no longer exists".into()));
    };
    let start = StartOperationRequest {
        service: to.service.clone(),
        operation: to.operation.clone(),
        request_id: bristlecone_machine::callback::request_id(&call.key.run_id, call.key.number),
        payload: Some(handler_input(completion.outcome, to.source_context.clone())),
        links: nexus::link::from_temporal(&completion.links),
        ..StartOperationRequest::default()
    };
    let request = Request {
        capabilities: Some(Capabilities {
            temporal_failure_responses: true,
        }),
        variant: Some(Variant::StartOperation(start)),
        ..Request::default()
    };
    let queue = &to.task_queue_name;
    let deadline = Instant::now() + timeout;
    match call
        .services
        .dispatcher
        .dispatch_nexus(&namespace.record, queue, request, deadline)
        .await
    {
        Ok(Reply::Completed { .. } | Reply::Started { .. } | Reply::CancelAccepted) => Ok(()),
        Ok(Reply::Unsuccessful(error)) => {
            let message = error
                .cause()
                .map_or_else(|malformed| malformed.to_string(), |cause| cause.message);
            Err(Failed {
                outcome: "operation-unsuccessful",
                ..Failed::permanent(message)
            })
        }
        Err(error) => Err(Failed::by_handler(&error)),
    }
}

fn handler_input(outcome: Outcome, source_context: Option<Payload>) -> Payload {
    let (success, failure) = match outcome {
        Outcome::Succeeded(result) => (Some(result), None),
        Outcome::Failed(failure) | Outcome::Canceled(failure) => (None, Some(*failure)),
    };
    let request = OnCompleteRequest {
        success,
        failure,
        source_context,
    };
    payload::system_message(&request, "temporal.api.notificationservice.v1.OnCompleteRequest")
}

/// Logs a failure without its message, in which the receiver may repeat a secret.
fn log(call: &Call<'_>, &Failed { retryable, outcome, .. }: &Failed) {
    let EntityId {
        namespace,
        encoded_id: workflow,
        ..
    } = &call.entity;
    let CallKey {
        run_id, destination, ..
    } = &call.key;
    if retryable {
        tracing::debug!(
            namespace,
            workflow,
            run_id,
            destination,
            outcome,
            "callback attempt failed; will retry"
        );
    } else {
        tracing::warn!(
            namespace,
            workflow,
            run_id,
            destination,
            outcome,
            "callback failed and will not be retried"
        );
    }
}

impl Failed {
    fn permanent(message: String) -> Self {
        Self {
            message,
            retryable: false,
            is_destination_down: false,
            outcome: "invalid-request",
        }
    }

    fn no_response(message: String, outcome: &'static str) -> Self {
        Self {
            message,
            retryable: true,
            is_destination_down: true,
            outcome,
        }
    }

    fn by_handler(error: &HandlerError) -> Self {
        let retryable = error.is_retryable();
        let outcome = if retryable { "handler-error" } else { "handler-rejected" };
        Self {
            message: error.to_string(),
            retryable,
            is_destination_down: retryable,
            outcome,
        }
    }
}
