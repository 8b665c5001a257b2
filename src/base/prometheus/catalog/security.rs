//! Metrics of TLS, authentication, authorization and the audit log.

use super::{Metric, counter, gauge};

pub(super) const METRICS: &[Metric] = &[
    gauge(
        "tls_certificate_expiry_timestamp_seconds",
        "When the first certificate of the file expires, in Unix time.",
    )
    .by(&["certificate"]),
    counter("tls_handshakes", "Completed handshakes with clients.").by(&["port"]),
    counter("tls_handshake_failures", "Failed handshakes with clients.").by(&["port", "reason"]),
    gauge(
        "peer_certificate_expiry_timestamp_seconds",
        "When this node's certificate or its CA expires, in Unix time.",
    ),
    counter(
        "peer_tls_handshake_failures",
        "Failed handshakes with other nodes, in both directions.",
    )
    .by(&["reason"]),
    gauge(
        "file_reload_failing",
        "1 while the files on disk are invalid, and the last good ones are in use.",
    )
    .by(&["files"]),
    counter(
        "file_reloads",
        "Changes of watched files that were `applied` or `rejected`.",
    )
    .by(&["files", "outcome"])
    .on_first_use(),
    counter("auth_jwks_fetches", "Fetches of a configured issuer's signing keys.")
        .by(&["issuer", "outcome"])
        .on_first_use(),
    counter(
        "auth_jwt_signature_checks",
        "Tokens that were not in the cache and needed a signature check.",
    ).unstable(),
    counter("service_errors_unauthorized", "Calls that were denied.").by(&["cause", "operation"]),
    counter(
        "service_errors_authorize_failed",
        "Calls whose credentials could not be checked.",
    )
    .by(&["operation"])
    .on_first_use(),
    counter("console_sign_ins", "Attempts to sign in to the web console.")
        .by(&["method", "outcome"])
        .zeroed(&[&["credential", "sso"], &["ok", "denied", "rate_limited", "unavailable"]]),
    counter(
        "audit_calls_refused",
        "Calls, terminations and deletions that were refused by a failing audit log, or for their tenant's share of it.",
    )
    .by(&["reason"])
    .zeroed(&[&["rate_limited", "write_failed"]]),
    counter(
        "audit_files_deleted_early",
        "Rotated audit files that were deleted while less than a day old.",
    ),
    counter("audit_records_dropped", "Audit records that were lost.")
        .by(&["kind", "reason"])
        .zeroed(&[
            &["administrative", "denied"],
            &["rate_limited", "queue_full", "file_full", "write_failed"],
        ]),
];
