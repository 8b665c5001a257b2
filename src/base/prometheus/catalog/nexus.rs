//! Metrics of Nexus handlers, and of the calls that the server makes.

use super::Buckets::Seconds;
use super::{Metric, counter, gauge, histogram};

const NAMESPACE: &[&str] = &["namespace"];
const OUTCOME: &[&str] = &["namespace", "outcome"];

pub(super) const METRICS: &[Metric] = &[
    counter(
        "nexus_requests",
        "HTTP requests to start or cancel. `handler_timeout`: no worker responded in time.",
    )
    .by(&["method", "namespace", "nexus_endpoint", "outcome"]),
    histogram("nexus_latency", Seconds, "Seconds per request in `nexus_requests`.").by(&["method"]),
    counter("nexus_completion_requests", "HTTP requests to the callback routes.")
        .by(OUTCOME)
        .on_first_use(),
    histogram(
        "nexus_completion_latency",
        Seconds,
        "Seconds per request to the callback routes.",
    )
    .by(&["method"])
    .on_first_use(),
    counter(
        "nexus_request_preprocess_errors",
        "Nexus requests that were rejected before they reached a namespace.",
    )
    .by(&["method", "outcome"]),
    counter(
        "nexus_outbound_requests",
        "Attempts to start or cancel a Nexus operation.",
    )
    .by(OUTCOME),
    histogram(
        "nexus_outbound_latency",
        Seconds,
        "Seconds per attempt in `nexus_outbound_requests`.",
    )
    .by(NAMESPACE),
    counter("callback_outbound_requests", "Attempts to deliver a callback.")
        .by(OUTCOME)
        .on_first_use(),
    histogram(
        "callback_outbound_latency",
        Seconds,
        "Seconds per attempt to deliver a callback.",
    )
    .by(NAMESPACE)
    .on_first_use(),
    histogram(
        "outbound_schedule_latency",
        Seconds,
        "Seconds from when an attempt was due until it began.",
    )
    .by(NAMESPACE),
    gauge("outbound_calls_in_flight", "Attempts in progress."),
    counter(
        "outbound_calls_postponed",
        "Calls that could not be attempted or recorded, and are tried again.",
    )
    .by(NAMESPACE)
    .on_first_use()
    .unstable(),
    gauge("outbound_circuits_open", "Destinations whose circuit breaker is open."),
    counter("outbound_circuits_opened", "Times that a circuit breaker opened.")
        .by(NAMESPACE)
        .on_first_use(),
];
