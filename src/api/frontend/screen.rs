//! Finds the fields of a request that the server does not act on, so that none is dropped silently. `admission.rs`
//! calls it for every request. A field is *honored* if it takes effect.
//!
//! # Contract
//! `screen/fields.txt` has a decision for every field of every request. [`Findings`] collects the fields that are not
//! simply honored, during the pass that checks a request's shape. Once the call is authorized, [`Frontend::screen`]
//! either rejects the call, or counts and logs those fields.
//!
//! A field is *unknown* if it is not in the protobuf descriptors that this server was built with. Current SDKs often
//! send such fields to older servers, so they are rejected only in the calls that `fields.txt` marks as `strict`, which
//! change configuration, and in the admin calls that change something.

mod table;

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_base::memory::shape::{MessageType, Screen, Seen};
use bristlecone_proto::reply::invalid_argument;
use parking_lot::Mutex;
use table::{Rule, TABLE, Treatment};
use tokio::time::Instant;

use super::{Frontend, Result};

/// The least time between two log lines about one field, or about the unknown fields of one message type.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// The name under which unknown parameters of an HTTP request are counted.
const QUERY_STRING: &str = "query string";

/// The fields of one request that the server does not act on. Each appears once, so `fields.txt` bounds their number.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    rules: Vec<&'static Rule>,
    /// One unknown field of each message type, by the type's name. A field with a value takes precedence.
    unknown: BTreeMap<&'static str, Unknown>,
}

#[derive(Debug)]
struct Unknown {
    /// The field's number, or the parameter's name.
    label: String,
    /// Whether ignoring it could change the meaning of the request.
    has_value: bool,
}

/// When each field was last logged. The keys are names from the descriptors, which bounds their number.
#[derive(Debug, Default)]
pub(super) struct FieldLog(Mutex<BTreeMap<&'static str, Instant>>);

/// What the log and the errors say about a call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Screened<'a> {
    pub operation: &'a str,
    pub namespace: &'a str,
    pub client: &'a str,
    /// Whether unknown fields are rejected, even though the table does not mark the request as strict.
    pub is_strict: bool,
}

impl Findings {
    /// Notes a parameter of an HTTP request that sets no field. Proxies and browsers add some, so it is never rejected.
    pub(super) fn note_parameter(&mut self, name: &str) {
        self.unknown.insert(
            QUERY_STRING,
            Unknown {
                label: format!("{name:.64}"),
                has_value: false,
            },
        );
    }

    /// Returns whether there is nothing to report.
    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.unknown.is_empty()
    }
}

impl Screen for Findings {
    fn note(&mut self, field: &Seen<'_>) {
        if !field.is_known() {
            let name = field.message.name();
            let has_value = !field.is_empty();
            if self.unknown.get(name).is_none_or(|known| has_value && !known.has_value) {
                self.unknown.insert(
                    name,
                    Unknown {
                        label: field.number.to_string(),
                        has_value,
                    },
                );
            }
            return;
        }

        if let Some(rule) = TABLE.rule(field.message, field.number)
            && !field.is_empty()
            && !self.rules.iter().any(|known| std::ptr::eq(*known, rule))
        {
            self.rules.push(rule);
        }
    }
}

impl Frontend {
    /// Counts and logs the findings in a request of type `package`.`name`, and decides whether the call may go on.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the request has a field that the table rejects, or is strict and has an unknown field.
    pub(super) fn screen(&self, findings: Findings, (package, name): (&str, &str), call: Screened<'_>) -> Result<()> {
        let is_marked_strict = || MessageType::named(package, name).is_some_and(|message| TABLE.is_strict(message));
        let is_strict = !findings.unknown.is_empty() && (call.is_strict || is_marked_strict());
        self.report_unknown(&findings, is_strict, call)?;

        for rule in findings.rules {
            let field = rule.name.as_str();
            match rule.treatment {
                Treatment::Honored => {}
                Treatment::Rejected => {
                    count(field, "rejected");
                    return Err(invalid_argument(format!("{field} is not supported: {}", rule.reason)));
                }
                Treatment::Hint => {
                    count(field, "hint");
                    tracing::debug!(field, operation = call.operation, "request field has no effect");
                }
                Treatment::Ignored => self.report(field, "ignored", rule.reason, call),
            }
        }
        Ok(())
    }

    fn report_unknown(&self, findings: &Findings, is_strict: bool, call: Screened<'_>) -> Result<()> {
        for (message, Unknown { label, has_value }) in &findings.unknown {
            if is_strict && *has_value && self.settings_of(call.namespace).frontend.rejects_unknown_fields {
                count(message, "rejected");
                return Err(invalid_argument(format!(
                    "{message} has the field number {label}, which this version of the server does not know and would \
                     ignore; leave it out, upgrade the server, or set bristlecone.rejectUnknownFields to false"
                )));
            }
            self.report(
                message,
                "unknown",
                &format!("this version does not know its field {label:?}"),
                call,
            );
        }
        Ok(())
    }

    fn report(&self, field: &'static str, treatment: &'static str, reason: &str, call: Screened<'_>) {
        count(field, treatment);
        if self.field_log().is_due(field) {
            let namespace = format!("{:.100}", call.namespace);
            let client = format!("{:.100}", call.client);
            tracing::warn!(
                field,
                reason,
                operation = call.operation,
                namespace,
                client,
                "request field ignored"
            );
        }
    }
}

impl FieldLog {
    /// Returns whether `field` should be logged now, and if so, notes that it was.
    fn is_due(&self, field: &'static str) -> bool {
        let mut logged = self.0.lock();
        let is_due = logged.get(field).is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if is_due {
            logged.insert(field, Instant::now());
        }
        is_due
    }
}

fn count(field: &'static str, treatment: &'static str) {
    metrics::counter!("service_fields_not_honored", "field" => field, "treatment" => treatment).increment(1);
}

#[cfg(test)]
mod tests {
    use bristlecone_base::memory::shape;
    use bristlecone_proto::temporal::api::common::v1::{FastForwardConfig, TimeSkippingConfig};
    use bristlecone_proto::temporal::api::nexus::v1::PropagatedSerializationContext;
    use bristlecone_proto::temporal::api::workflowservice::v1::StartWorkflowExecutionRequest as Start;
    use bristlecone_proto::{Message, Name};

    use super::*;

    /// Returns the request that the handler would get, and the names of the fields that were found.
    fn screened(encoded: Vec<u8>) -> (Start, Vec<&'static str>) {
        let mut findings = Findings::default();
        let checked = shape::check_screened(Start::PACKAGE, Start::NAME, encoded.into(), &mut findings).unwrap();
        (
            Start::decode(checked.bytes).unwrap(),
            findings.rules.into_iter().map(|rule| rule.name.as_str()).collect(),
        )
    }

    #[test]
    fn only_fields_that_are_not_honored_are_reported() {
        let forward = FastForwardConfig {
            enable_fast_forward_propagation: true,
            ..Default::default()
        };
        let time_skipping_config = Some(TimeSkippingConfig {
            fast_forward_config: Some(forward),
            ..Default::default()
        });
        let essential = Start {
            workflow_id: "w".into(),
            time_skipping_config,
            ..Start::default()
        };
        let whole = Start {
            propagated_nexus_serialization_context: Some(PropagatedSerializationContext::default()),
            eager_worker_control_task_queue: "q".into(),
            ..essential
        };
        let hint = "StartWorkflowExecutionRequest.eager_worker_control_task_queue";
        assert_eq!(screened(whole.encode_to_vec()), (whole, vec![hint]));
    }

    #[test]
    fn a_field_with_its_default_value_is_not_reported() {
        // The field `eager_worker_control_task_queue`, with an empty string.
        assert_eq!(screened(vec![0x82, 0x02, 0]), (Start::default(), Vec::new()));
    }

    #[tokio::test(start_paused = true)]
    async fn each_field_is_logged_once_per_interval() {
        let log = FieldLog::default();
        assert_eq!(["a", "a", "b"].map(|field| log.is_due(field)), [true, false, true]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert!(log.is_due("a"));
    }
}
