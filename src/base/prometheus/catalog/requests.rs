//! Metrics of calls.
//!
//! `service_name` is `frontend` for the calls of clients, `history` for the requests that a shard's leader serves, and
//! `matching` for those of a task queue's broker. One call can appear under several, so filter by it.

use super::Buckets::Seconds;
use super::{Metric, counter, gauge, histogram};

const CALL: &[&str] = &["namespace", "operation", "service_name"];
const CLIENT: &[&str] = &["namespace", "operation", "service_name", "service_role"];

pub(super) const METRICS: &[Metric] = &[
    counter(
        "service_requests",
        "Requests, whatever their outcome. One call can count for several services.",
    )
    .by(CALL),
    histogram(
        "service_latency",
        Seconds,
        "Seconds per request, including the wait of a long poll.",
    )
    .by(CALL),
    histogram(
        "service_latency_nouserlatency",
        Seconds,
        "The same as `service_latency` of the frontend. Temporal subtracts the wait for a workflow's lock, which \
         does not exist here.",
    )
    .by(CALL),
    gauge(
        "service_pending_requests",
        "Calls whose handler is running, including long polls.",
    )
    .by(CALL),
    counter(
        "service_errors",
        "Requests that failed through no fault of the caller. Use it for availability.",
    )
    .by(CALL),
    counter(
        "service_error_with_type",
        "Requests that failed for any reason, such as `serviceerror_NotFound`.",
    )
    .by(&["error_type", "namespace", "operation", "service_name"]),
    counter(
        "service_errors_resource_exhausted",
        "Requests that were rejected by a rate limit or for overload.",
    )
    .by(&[
        "namespace",
        "operation",
        "resource_exhausted_cause",
        "resource_exhausted_scope",
        "service_name",
    ])
    .on_first_use(),
    counter(
        "service_errors_entity_not_found",
        "Requests that failed with `NOT_FOUND`.",
    )
    .by(CALL),
    counter(
        "service_errors_execution_already_started",
        "Starts whose workflow id was in use.",
    )
    .by(CALL),
    counter(
        "service_errors_invalid_argument",
        "Requests that failed with `INVALID_ARGUMENT`.",
    )
    .by(CALL),
    counter(
        "service_errors_context_timeout",
        "Requests that failed with `DEADLINE_EXCEEDED`.",
    )
    .by(CALL)
    .on_first_use(),
    counter(
        "service_panics",
        "Calls and background work that panicked. Each is a bug, and is logged.",
    )
    .by(&["operation", "service_name"])
    .on_first_use(),
    counter(
        "action",
        "Successful calls and commands that Temporal counts as actions.",
    )
    .by(&["action_type", "namespace", "operation", "service_name"]),
    counter(
        "client_requests",
        "Requests that this node sent to a shard's leader or a broker, including its own.",
    )
    .by(CLIENT),
    counter(
        "client_errors",
        "Requests in `client_requests` that failed or were rejected.",
    )
    .by(&["error_type", "namespace", "operation", "service_name", "service_role"]),
    histogram(
        "client_latency",
        Seconds,
        "Seconds per request in `client_requests`, including retries.",
    )
    .by(CLIENT),
    counter(
        "service_rate_limited",
        "Calls that exceeded the rate limit of their `namespace` or of the `node`.",
    )
    .by(&["scope"])
    .zeroed(&[&["namespace", "node"]]),
    counter(
        "service_starts_shed",
        "Starts that were rejected because the node was overloaded.",
    ),
    counter(
        "service_requests_malformed",
        "Requests that were rejected before they were decoded.",
    )
    .by(&["reason"])
    .zeroed(&[&["encoding", "depth", "elements"]]),
    counter(
        "service_texts_repaired",
        "Failures' messages and other texts that were not UTF-8 and were repaired. A migration counts each read.",
    )
    .unstable(),
    counter(
        "service_fields_not_honored",
        "Requests with a `field` that the server does not act on, by its `treatment`.",
    )
    .by(&["field", "treatment"]),
    counter(
        "service_waits_ended_by_deletion",
        "Long polls that ended because their namespace was deleted.",
    )
    .unstable(),
    counter(
        "service_waits_interrupted",
        "Long polls that were told to poll again in place of a transient error.",
    )
    .unstable(),
    counter("visibility_queries_rejected", "Searches whose query was not accepted.")
        .by(&["reason"])
        .zeroed(&[&["invalid", "too_large"]]),
    counter(
        "batch_executions_skipped",
        "Executions that a batch job skipped, because they had changed by the time it reached them.",
    ),
    counter(
        "batch_job_crashes",
        "Crashes of a node while it ran a batch job, counted for each job by the node that takes the job over.",
    )
    .unstable(),
    counter("http_service_requests", "Calls of the JSON API.").by(&["operation"]),
    counter(
        "http_requests_blocked",
        "HTTP requests that failed the check of their host, origin or headers.",
    )
    .by(&["reason"])
    .zeroed(&[&["host", "origin", "header"]]),
];
