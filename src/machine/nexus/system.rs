//! The built-in Nexus endpoint `__temporal_system`, through which a workflow calls SignalWithStartWorkflowExecution in
//! its own namespace.
//!
//! # Contract
//! The input is validated when the operation is scheduled. The operation is then called like any other, but its handler
//! is the server.

use alloc::format;
use alloc::string::String;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::command::v1::ScheduleNexusOperationCommandAttributes;
use bristlecone_proto::temporal::api::common::v1::Payload;
use bristlecone_proto::temporal::api::workflowservice::v1::SignalWithStartWorkflowExecutionRequest as Request;
use bytes::Bytes;

use crate::entity::draft::Draft;
use crate::workflow::signal_with_start;
use crate::{Limits, validate};

/// The name of the endpoint.
pub const ENDPOINT: &str = "__temporal_system";
const SERVICE: &str = "temporal.api.workflowservice.v1.WorkflowService";
const OPERATION: &str = "SignalWithStartWorkflowExecution";

/// Decodes an operation's input. `decode` gets its data, and whether that is in protobuf's JSON form.
///
/// # Errors
/// `INVALID_ARGUMENT` if the payload is not the request in binary or JSON form.
pub fn decode_input(
    input: Option<&Payload>,
    decode: impl FnOnce(&Bytes, bool) -> Result<Request, String>,
) -> Result<Request, Rejection> {
    let Some(input) = input else {
        return Err(reply::invalid_argument("Request is empty"));
    };
    let decoded = match input
        .metadata
        .get("encoding")
        .map_or(&b""[..], |encoding| &encoding[..])
    {
        b"binary/null" => return Err(reply::invalid_argument("Request is empty")),
        b"binary/protobuf" => decode(&input.data, false),
        b"json/protobuf" => decode(&input.data, true),
        other => Err(format!(
            "encoding {}: payload encoding is not supported",
            String::from_utf8_lossy(other)
        )),
    };
    decoded.map_err(|reason| reply::invalid_argument(format!("failed to decode input payload: {reason}")))
}

/// Validates a command for the system endpoint.
///
/// # Errors
/// `UNIMPLEMENTED` if the operation is disabled, and `INVALID_ARGUMENT` or `NOT_FOUND` if the command is invalid.
pub(crate) fn check(draft: &Draft<'_>, command: &ScheduleNexusOperationCommandAttributes) -> Result<(), Rejection> {
    let ctx = draft.ctx();
    if !command.nexus_header.is_empty() {
        return Err(reply::invalid_argument(format!(
            "ScheduleNexusOperationCommandAttributes.NexusHeader must be empty when using {ENDPOINT} endpoint"
        )));
    }
    for (what, name, known) in [
        ("service", &command.service, SERVICE),
        ("operation", &command.operation, OPERATION),
    ] {
        if name != known {
            return Err(reply::not_found(format!("{what} {name:?} not found")));
        }
    }
    let request = decode_input(command.input.as_ref(), |data, is_json| {
        ctx.namespaces.decode_system_input(data, is_json)
    })?;
    check_allowed(&request, ctx.limits)?;
    check_reserved_fields(&request, &ctx.namespace.name).map_err(reply::invalid_argument)?;
    signal_with_start::checked(draft, &request).map(drop)
}

/// Checks that the operation is enabled and does not use the internal task queue, which the target workflow does not
/// check. The server's handler for the endpoint repeats these checks, because the operation may come from an imported
/// history.
///
/// # Errors
/// `UNIMPLEMENTED` if the operation is disabled, and `INVALID_ARGUMENT` if the request names the internal task queue.
pub fn check_allowed(request: &Request, limits: &Limits) -> Result<(), Rejection> {
    if !limits.nexus.signal_with_start {
        return Err(reply::plain(
            reply::code::UNIMPLEMENTED,
            "SignalWithStart operation is disabled",
        ));
    }
    let queue = request.task_queue.as_ref().map_or("", |queue| &queue.name);
    validate::internal_queue_access(queue, validate::NO_PARENT_QUEUE).map_err(reply::invalid_argument)
}

/// Checks that the workflow has left unset the fields that the server fills in. The namespace may be set to the
/// workflow's own.
fn check_reserved_fields(request: &Request, namespace: &str) -> Result<(), String> {
    if !request.namespace.is_empty() && request.namespace != namespace {
        let given = &request.namespace;
        return Err(format!(
            "Namespace in request {given:?} does not match namespace in context {namespace:?}"
        ));
    }
    if !request.request_id.is_empty() {
        return Err("RequestID should not be set on the request".into());
    }
    if !request.links.is_empty() {
        return Err("Links should not be set on the request".into());
    }
    Ok(())
}
