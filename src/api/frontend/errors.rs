//! Rejections that originate in the frontend. Most messages match Temporal's.

use bristlecone_engine::routing;
pub(crate) use bristlecone_engine::routing::deadline_exceeded;
use bristlecone_proto::entity::Rejection;
pub use bristlecone_proto::reply::namespace_not_found;
use bristlecone_proto::reply::{code, exhausted, failed_precondition, invalid_argument, plain, with_detail};
use bristlecone_proto::temporal::api::enums::v1::{NamespaceState, ResourceExhaustedCause, ResourceExhaustedScope};
use bristlecone_proto::temporal::api::errordetails::v1::{NamespaceAlreadyExistsFailure, NamespaceInvalidStateFailure};
use bristlecone_proto::{ErrorMessage, over_limit, record};
use bristlecone_query::FilterError;

use super::Call;

pub fn namespace_not_set() -> Rejection {
    invalid_argument("Namespace not set on request.")
}

/// The variant of [`namespace_not_set`] for a call within a namespace, as opposed to one that manages namespaces.
pub fn namespace_empty() -> Rejection {
    invalid_argument("Namespace is empty.")
}

/// The variant of [`namespace_not_set`] that the operator service returns.
pub fn namespace_missing() -> Rejection {
    invalid_argument("Namespace is not set on request.")
}

pub fn namespace_already_exists(name: &str) -> Rejection {
    let message = format!("Namespace {name:?} already exists");
    with_detail(code::ALREADY_EXISTS, message, &NamespaceAlreadyExistsFailure {})
}

pub fn namespace_in_wrong_state(namespace: &record::Namespace, allowed: &[NamespaceState]) -> Rejection {
    let names: Vec<String> = allowed.iter().map(|state| format!("{state:?}")).collect();
    let message = format!(
        "Namespace has invalid state: {:?}. Must be {}.",
        namespace.state(),
        names.join(" or ")
    );
    let detail = NamespaceInvalidStateFailure {
        namespace: namespace.name.clone(),
        state: namespace.state,
        allowed_states: allowed.iter().map(|state| (*state).into()).collect(),
    };
    with_detail(code::FAILED_PRECONDITION, message, &detail)
}

/// The node has just started and its metadata may be incomplete.
pub fn starting() -> Rejection {
    plain(
        code::UNAVAILABLE,
        "this node has just started and is still catching up; retry, or use another node",
    )
}

/// The node is shutting down, and the caller should retry on another.
pub fn stopping() -> Rejection {
    plain(code::UNAVAILABLE, "this node is shutting down")
}

/// Ends a long poll whose caller must be authorized again.
pub fn credentials_changed() -> Rejection {
    plain(code::UNAVAILABLE, "the credentials have changed; retry")
}

/// Ends a long poll whose namespace has moved to Temporal.
pub fn moved() -> Rejection {
    plain(code::UNAVAILABLE, "the namespace has just moved; retry")
}

/// The node rejects all client calls for the given reason.
pub fn not_serving(reason: String) -> Rejection {
    plain(code::UNAVAILABLE, reason)
}

/// The node is shedding new workflows for the given reason.
pub fn overloaded(reason: &str) -> Rejection {
    routing::overloaded(&format!("not accepting new workflows: {reason}"))
}

pub fn namespace_rate_exceeded(setting: &str) -> Rejection {
    rate_exceeded(
        ResourceExhaustedScope::Namespace,
        over_limit(setting, "namespace rate limit exceeded"),
    )
}

pub fn service_rate_exceeded(setting: &str) -> Rejection {
    rate_exceeded(
        ResourceExhaustedScope::System,
        over_limit(setting, "service rate limit exceeded"),
    )
}

pub fn deployment_read_rate_exceeded(namespace: &str) -> Rejection {
    let message = over_limit(
        "frontend.globalNamespaceWorkerDeploymentReadRPS",
        format!("Worker Deployment Read API rate limit exceeded for namespace {namespace:?}"),
    );
    rate_exceeded(ResourceExhaustedScope::Namespace, message)
}

fn rate_exceeded(scope: ResourceExhaustedScope, message: ErrorMessage) -> Rejection {
    exhausted(ResourceExhaustedCause::RpsLimit, scope, message)
}

pub fn too_many_batches() -> Rejection {
    concurrency_limit_reached(over_limit(
        "frontend.MaxConcurrentBatchOperationPerNamespace",
        "Max concurrent batch operations is reached",
    ))
}

pub fn too_many_long_polls(setting: &str) -> Rejection {
    concurrency_limit_reached(over_limit(setting, "namespace concurrent poller limit exceeded"))
}

pub fn too_many_archive_reads() -> Rejection {
    concurrency_limit_reached("the namespace has too many concurrent reads of its archive; retry with backoff")
}

fn concurrency_limit_reached(message: impl Into<ErrorMessage>) -> Rejection {
    exhausted(
        ResourceExhaustedCause::ConcurrentLimit,
        ResourceExhaustedScope::Namespace,
        message,
    )
}

pub fn bad_task_token() -> Rejection {
    invalid_argument("Error deserializing task token.")
}

pub fn bad_history_token() -> Rejection {
    invalid_argument("Invalid NextPageToken.")
}

pub fn bad_list_token() -> Rejection {
    invalid_argument("unable to deserialize page token")
}

pub fn no_deadline() -> Rejection {
    invalid_argument("Context timeout is not set.")
}

pub fn deadline_too_short() -> Rejection {
    failed_precondition("Context timeout is too short.")
}

/// Rejects a query in a call of Temporal's API. Programs may compare the message, so only the console gets a hint.
pub fn bad_query(call: &Call, error: &FilterError) -> Rejection {
    if call.is_console() {
        bad_query_with_help(error)
    } else {
        rejected_query(error, &error.to_string())
    }
}

/// Rejects a query that a person has typed, with a hint on how to correct it.
pub fn bad_query_with_help(error: &FilterError) -> Rejection {
    rejected_query(error, &error.with_help())
}

fn rejected_query(error: &FilterError, message: &str) -> Rejection {
    // Errors quote the query, and a status travels in HTTP/2 trailers, which clients limit to 8 KiB.
    const CHARS_MAX: usize = 500;
    let reason = if matches!(error, FilterError::TooLarge { .. }) {
        "too_large"
    } else {
        "invalid"
    };
    metrics::counter!("visibility_queries_rejected", "reason" => reason).increment(1);
    invalid_argument(
        format!("invalid query: {message}")
            .chars()
            .take(CHARS_MAX)
            .collect::<String>(),
    )
}

/// Returns `INTERNAL` for a metadata reply that does not contain the record that the call changed.
pub fn incomplete_metadata_reply() -> Rejection {
    plain(code::INTERNAL, "the metadata reply does not contain the changed record")
}

/// Returns `INTERNAL` for a handler that resolved a namespace other than the authorized one.
pub fn wrong_namespace() -> Rejection {
    plain(
        code::INTERNAL,
        "the call was not authorized in the namespace that it acts on",
    )
}

/// The RPC is not implemented by this server.
pub fn unimplemented(rpc: &str) -> Rejection {
    plain(code::UNIMPLEMENTED, format!("method {rpc} not implemented"))
}
