//! The metrics of requests, under the names of the Temporal services that would handle them.
//!
//! Temporal's dashboards expect separate frontend, history and matching services, so the API, the shards and the
//! brokers record their requests under those names.

use std::borrow::Cow;
use std::time::Duration;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::enums::v1::ResourceExhaustedScope;
use bristlecone_proto::temporal::api::errordetails::v1::ResourceExhaustedFailure;
use bristlecone_proto::{Message, camel};
use metrics::{Counter, Histogram};

use super::{Group, Labels, Namespace, Registrar};

/// The `error_type` label for each `google.rpc.Code`, indexed by code.
const ERROR_TYPES: [&str; 17] = [
    "none",
    "serviceerror_Canceled",
    "serviceerror_Unknown",
    "serviceerror_InvalidArgument",
    "serviceerror_DeadlineExceeded",
    "serviceerror_NotFound",
    "serviceerror_AlreadyExists",
    "serviceerror_PermissionDenied",
    "serviceerror_ResourceExhausted",
    "serviceerror_FailedPrecondition",
    "serviceerror_Aborted",
    "serviceerror_OutOfRange",
    "serviceerror_Unimplemented",
    "serviceerror_Internal",
    "serviceerror_Unavailable",
    "serviceerror_DataLoss",
    "serviceerror_Unauthenticated",
];

/// The codes that Temporal attributes to the caller, and so leaves out of `service_errors`: canceled, invalid argument,
/// not found, already exists, permission denied, failed precondition, out of range and unauthenticated.
const CALLER_FAULTS: [i32; 8] = [1, 3, 5, 6, 7, 9, 11, 16];

/// A part of the server that handles requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// The API.
    Frontend,
    /// Our admin service, which Temporal does not have.
    Admin,
    /// The shards.
    History,
    /// The task queues.
    Matching,
}

/// The series of one operation of a service.
#[derive(Debug)]
pub struct ServiceSeries {
    /// Counts requests.
    pub requests: Counter,
    /// Takes the duration of each request.
    pub latency: Histogram,
    errors: Counter,
}

/// The series of the requests that this node sends for one operation.
struct ClientSeries {
    requests: Counter,
    latency: Histogram,
}

/// Returns a rejection's `error_type` label, which is the name of Temporal's type for the error.
pub fn error_type(rejection: &Rejection) -> Cow<'static, str> {
    let detail = rejection
        .detail
        .as_ref()
        .and_then(|detail| detail.type_url.rsplit_once(".errordetails.v1."));
    if let Some(name) = detail.and_then(|(_, name)| name.strip_suffix("Failure")) {
        return Cow::Owned(format!("serviceerror_{name}"));
    }
    let known = usize::try_from(rejection.code)
        .ok()
        .and_then(|index| ERROR_TYPES.get(index).copied());
    Cow::Borrowed(known.unwrap_or("serviceerror_Unknown"))
}

impl Service {
    /// Returns the labels of one of the service's operations.
    pub fn labels(self, operation: &str) -> [(&'static str, &str); 2] {
        [("operation", operation), ("service_name", self.name())]
    }

    /// Records a request that the service has handled.
    pub fn record(self, namespace: &Namespace, operation: &str, took: Duration, failure: Option<&Rejection>) {
        let labels = self.labels(operation);
        let Some(series) = namespace.group::<ServiceSeries>(&labels, &[]) else {
            return;
        };
        series.requests.increment(1);
        series.latency.record(took);
        if let Some(rejection) = failure {
            series.record_failure(namespace, &labels, rejection);
        }
    }

    /// Records a request that this service has sent to another, with all its retries. As in Temporal, `operation`
    /// starts with `HistoryClient` or `MatchingClient`.
    pub fn record_sent(
        self,
        to: Self,
        namespace: &Namespace,
        operation: &str,
        took: Duration,
        failure: Option<&Rejection>,
    ) {
        let labels = [
            ("operation", operation),
            ("service_name", self.name()),
            ("service_role", to.name()),
        ];
        let Some(series) = namespace.group::<ClientSeries>(&labels, &[]) else {
            return;
        };
        series.requests.increment(1);
        series.latency.record(took);
        if let Some(rejection) = failure {
            let [operation, caller, role] = labels;
            let error_type = error_type(rejection);
            let labels = [operation, caller, role, ("error_type", &*error_type)];
            namespace.counter("client_errors", &labels, &[]).increment(1);
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Frontend => "frontend",
            Self::Admin => "admin",
            Self::History => "history",
            Self::Matching => "matching",
        }
    }
}

impl ServiceSeries {
    /// Counts a failed request. `labels` are those of these series.
    pub fn record_failure(&self, namespace: &Namespace, labels: Labels<'_>, rejection: &Rejection) {
        let count = |name, own: Labels<'_>| namespace.counter(name, &[labels, own].concat(), &[]).increment(1);
        let error_type = error_type(rejection);
        count("service_error_with_type", &[("error_type", &*error_type)]);
        let mut is_callers_fault = CALLER_FAULTS.contains(&rejection.code);
        match rejection.code {
            code::NOT_FOUND => count("service_errors_entity_not_found", &[]),
            code::INVALID_ARGUMENT => count("service_errors_invalid_argument", &[]),
            code::DEADLINE_EXCEEDED => count("service_errors_context_timeout", &[]),
            code::ALREADY_EXISTS if error_type.ends_with("ExecutionAlreadyStarted") => {
                count("service_errors_execution_already_started", &[]);
            }
            code::RESOURCE_EXHAUSTED => {
                let detail = rejection
                    .detail
                    .as_ref()
                    .map(|detail| ResourceExhaustedFailure::decode(&*detail.value));
                let detail = detail.and_then(Result::ok).unwrap_or_default();
                let cause = camel(
                    detail
                        .cause()
                        .as_str_name()
                        .trim_start_matches("RESOURCE_EXHAUSTED_CAUSE_"),
                );
                let scope = camel(
                    detail
                        .scope()
                        .as_str_name()
                        .trim_start_matches("RESOURCE_EXHAUSTED_SCOPE_"),
                );
                count(
                    "service_errors_resource_exhausted",
                    &[
                        ("resource_exhausted_cause", cause.as_str()),
                        ("resource_exhausted_scope", scope.as_str()),
                    ],
                );
                is_callers_fault = detail.scope() == ResourceExhaustedScope::Namespace;
            }
            _ => {}
        }
        self.errors.increment((!is_callers_fault).into());
    }
}

impl Group for ServiceSeries {
    fn new(registrar: &mut Registrar<'_>) -> Self {
        Self {
            requests: registrar.counter("service_requests", &[]),
            latency: registrar.histogram("service_latency", &[]),
            errors: registrar.counter("service_errors", &[]),
        }
    }
}

impl Group for ClientSeries {
    fn new(registrar: &mut Registrar<'_>) -> Self {
        Self {
            requests: registrar.counter("client_requests", &[]),
            latency: registrar.histogram("client_latency", &[]),
        }
    }
}
