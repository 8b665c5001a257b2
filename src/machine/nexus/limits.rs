//! The limits and settings of Nexus operations.
//!
//! A *call* is a request to an operation's handler, either to start the operation or to cancel it.

use alloc::string::String;
use alloc::vec::Vec;

/// The value of [`NexusLimits::callback_template`] if there is no callback URL.
const UNSET: &str = "unset";

/// The settings of Nexus operations. Each field names its dynamic config key, without the prefix
/// `component.nexusoperations.`. The last three keys do not have that prefix, and are given in full.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NexusLimits {
    /// Maximum length of a service name, in bytes (`limit.service.name.length`).
    pub service_bytes_max: usize,
    /// Maximum length of an operation name, in bytes (`limit.operation.name.length`).
    pub operation_bytes_max: usize,
    /// Maximum length of an operation token, in bytes (`limit.operation.token.length`).
    pub token_bytes_max: usize,
    /// Maximum total size of an operation's header, in bytes (`limit.header.size`).
    pub header_bytes_max: usize,
    /// Header names that an operation must not set, in upper or lower case (`disallowedHeaders`).
    pub disallowed_headers: Vec<String>,
    /// Maximum schedule-to-close timeout in milliseconds, or 0 for no limit (`limit.scheduleToCloseTimeout`).
    pub schedule_to_close_ms_max: i64,
    /// Timeout of one attempt of a call, in milliseconds (`request.timeout`).
    pub request_ms: i64,
    /// No attempt is made with less time than this left, in milliseconds (`limit.request.timeout.min`).
    pub request_ms_min: i64,
    /// Delay after a call's first failed attempt, in milliseconds (`retryPolicy.initialInterval`).
    pub retry_ms_initial: i64,
    /// Maximum delay between attempts, in milliseconds (`retryPolicy.maxInterval`).
    pub retry_ms_max: i64,
    /// Template of the URL to which handlers send completions, or `unset` (`callback.endpoint.template`).
    pub callback_template: String,
    /// Whether workers of this cluster send completions without HTTP (`useSystemCallbackURL`).
    pub system_callbacks: bool,
    /// Whether the result of a cancel call is recorded in the history (`recordCancelRequestCompletionEvents`).
    pub cancel_events: bool,
    /// Whether handlers are asked to report failures in Temporal's format (`nexusoperation.useNewFailureWireFormat`).
    pub rich_failures: bool,
    /// Maximum length of the reason for canceling or terminating a standalone operation, in bytes
    /// (`nexusoperation.limit.reasonLength`).
    pub reason_bytes_max: usize,
    /// Whether workflows may call SignalWithStart through the built-in endpoint
    /// (`history.enableSignalWithStartFromWorkflow`).
    pub signal_with_start: bool,
}

/// Fills in the variables of [`NexusLimits::callback_template`] with values that are already escaped for a URL. Returns
/// `None` if the template is unset.
pub fn callback_url(template: &str, namespace: &str, namespace_id: &str) -> Option<String> {
    // Go's templates allow spaces around a variable. A URL has no other spaces, so all of them can be removed.
    let template = (template != UNSET).then(|| template.replace(' ', ""))?;
    Some(
        template
            .replace("{{.NamespaceID}}", namespace_id)
            .replace("{{.NamespaceName}}", namespace),
    )
}

impl Default for NexusLimits {
    fn default() -> Self {
        let disallowed_headers = [
            "request-timeout",
            "xdc-redirection-api",
            "xdc-redirection",
            "caller-name",
            "caller-type",
            "call-initiation",
            "temporal-principal-type",
            "temporal-principal-name",
        ];
        Self {
            service_bytes_max: 1_000,
            operation_bytes_max: 1_000,
            token_bytes_max: 4_096,
            header_bytes_max: 8_192,
            disallowed_headers: disallowed_headers.map(String::from).into(),
            schedule_to_close_ms_max: 0,
            request_ms: 10_000,
            request_ms_min: 1_500,
            retry_ms_initial: 1_000,
            retry_ms_max: 3_600_000,
            callback_template: UNSET.into(),
            system_callbacks: true,
            cancel_events: true,
            rich_failures: true,
            reason_bytes_max: 1_000,
            signal_with_start: true,
        }
    }
}
