//! Converts between Temporal's failures, Nexus failures, and the JSON form of Nexus failures.
//!
//! A Nexus failure declares the format of its details in the metadata entry `type`. Temporal's failures travel as
//! protobuf JSON in the details, except for handler failures, which the Nexus specification defines itself.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bristlecone_base::memory::shape::{self, Screen, Seen};
use bristlecone_base::{proto_json, utf8};
use bristlecone_proto::temporal::api::common::v1::Payloads;
use bristlecone_proto::temporal::api::enums::v1::NexusHandlerErrorRetryBehavior as RetryBehavior;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{
    ApplicationFailureInfo, CanceledFailureInfo, Failure, NexusHandlerFailureInfo,
};
use bristlecone_proto::{Message, Name};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::{Malformed, NexusFailure, payload};

pub(super) const HANDLER_ERROR: &str = "nexus.HandlerError";
pub(super) const OPERATION_ERROR: &str = "nexus.OperationError";
const TEMPORAL_FAILURE: &str = "temporal.api.failure.v1.Failure";
/// Maximum length of a decoded chain of causes. A longer chain might not decode again once it is nested in an event.
const CAUSES_MAX: usize = 64;
/// The most protobuf fields, at any depth, of a failure whose details are converted to JSON. The conversion takes about
/// a kilobyte for a payload of five bytes, and JSON with many more values would not be parsed again.
const FIELDS_MAX: usize = 20_000;

/// The details of a `nexus.HandlerError`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct HandlerDetails {
    #[serde(rename = "type", skip_serializing_if = "String::is_empty")]
    pub type_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retryable_override: Option<bool>,
    /// A payload as protobuf JSON, in URL-safe base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    encoded_attributes: String,
}

/// The details of a `nexus.OperationError`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct OperationDetails {
    pub state: String,
}

/// The JSON form of a Nexus failure.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Json {
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stack_trace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    details: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<Box<Json>>,
}

/// Counts the fields of an encoded message.
struct FieldCount(usize);

/// Converts a Temporal failure to a Nexus failure. If it has more than 20,000 fields, only the messages, stack traces
/// and handler error types of its chain are kept.
///
/// # Errors
/// The failure has no protobuf JSON form, for example because a duration in it is out of range.
pub fn from_temporal(failure: &Failure) -> Result<NexusFailure, Malformed> {
    convert_chain(failure, true, has_few_fields(failure))
}

/// Converts a Nexus failure to a Temporal failure. One of an unknown type becomes an application failure of type
/// `NexusFailure`, with the original as its details. Causes beyond the 64th are dropped.
///
/// # Errors
/// The details of a failure in the chain do not match the type that it declares.
pub fn to_temporal(failure: &NexusFailure) -> Result<Failure, Malformed> {
    check_chain(failure).map_err(Malformed)?;
    to_temporal_within(failure, CAUSES_MAX)
}

/// Encodes a failure as JSON. Details that are not JSON are omitted.
pub fn to_json(failure: &NexusFailure) -> Bytes {
    encode(&Json::of(failure))
}

/// Decodes a failure from JSON, and repairs text that is not UTF-8.
///
/// # Errors
/// `json` is not a failure object.
pub fn from_json(json: &[u8]) -> Result<NexusFailure, Malformed> {
    let json = utf8::repair_json(json);
    proto_json::parse(json.as_bytes())
        .map(Json::into_failure)
        .map_err(Malformed)
}

/// Returns whether a failure's details are absent or valid JSON, and the details of the failure and all its causes are
/// cheap to parse.
pub fn has_json_details(failure: &NexusFailure) -> bool {
    let is_json =
        failure.details.is_empty() || serde_json::from_slice::<serde::de::IgnoredAny>(&failure.details).is_ok();
    is_json && check_chain(failure).is_ok()
}

fn check_chain(failure: &NexusFailure) -> Result<(), String> {
    let chain = std::iter::successors(Some(failure), |outer| outer.cause.as_deref());
    // The count of values would stop at text that is not UTF-8, although parsing continues after the repair.
    let documents: Vec<_> = chain.map(repaired_details).collect();
    proto_json::check_values(documents.iter().map(|json| json.as_bytes()))
}

/// Returns a failure's details, which a worker sends as opaque bytes, as valid text.
fn repaired_details(failure: &NexusFailure) -> Cow<'_, str> {
    utf8::repair_json(&failure.details)
}

/// Returns the retry override that a retry behavior stands for.
pub(super) fn retry_override(behavior: RetryBehavior) -> Option<bool> {
    match behavior {
        RetryBehavior::Unspecified => None,
        RetryBehavior::Retryable => Some(true),
        RetryBehavior::NonRetryable => Some(false),
    }
}

/// Returns the type that a failure declares, or the empty string.
pub(super) fn type_of(failure: &NexusFailure) -> &str {
    failure.metadata.get("type").map_or("", String::as_str)
}

/// Creates a failure with the given type and details, and no message.
pub(super) fn typed(type_name: &str, details: &impl Serialize) -> NexusFailure {
    let metadata = [("type".to_owned(), type_name.to_owned())].into();
    NexusFailure {
        metadata,
        details: encode(details),
        ..NexusFailure::default()
    }
}

/// Decodes a failure's details. `name` appears in the error.
pub(super) fn details<T: DeserializeOwned>(failure: &NexusFailure, name: &str) -> Result<T, Malformed> {
    serde_json::from_str(&repaired_details(failure))
        .map_err(|error| Malformed(format!("failed to deserialize {name}: {error}")))
}

pub(super) fn encode(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value)
        .expect("only called with values whose map keys are strings")
        .into()
}

fn has_few_fields(failure: &Failure) -> bool {
    let mut count = FieldCount(0);
    let checked = shape::check_screened(
        Failure::PACKAGE,
        Failure::NAME,
        failure.encode_to_vec().into(),
        &mut count,
    );
    checked.is_ok() && count.0 <= FIELDS_MAX
}

/// Converts a chain. Older receivers read the causes from the details, so the outermost failure that has protobuf
/// details repeats them there (`embeds_causes`). Repeating them at every level would make the size quadratic.
fn convert_chain(failure: &Failure, embeds_causes: bool, keeps_details: bool) -> Result<NexusFailure, Malformed> {
    let (converted, embeds_causes) = match &failure.failure_info {
        Some(FailureInfo::NexusHandlerFailureInfo(info)) => {
            let mut details = HandlerDetails::new(&info.r#type, retry_override(info.retry_behavior()));
            if keeps_details && let Some(attributes) = &failure.encoded_attributes {
                let json = proto_json::to_value(attributes).map_err(Malformed)?;
                details.encoded_attributes = URL_SAFE_NO_PAD.encode(encode(&json));
            }
            (typed(HANDLER_ERROR, &details), embeds_causes)
        }
        _ if !keeps_details => {
            let without_details = NexusFailure {
                details: Bytes::new(),
                ..typed(TEMPORAL_FAILURE, &())
            };
            (without_details, false)
        }
        info => {
            let rest = Failure {
                source: failure.source.clone(),
                encoded_attributes: failure.encoded_attributes.clone(),
                cause: if embeds_causes { failure.cause.clone() } else { None },
                failure_info: info.clone(),
                ..Failure::default()
            };
            (
                typed(TEMPORAL_FAILURE, &proto_json::to_value(&rest).map_err(Malformed)?),
                false,
            )
        }
    };
    let cause = failure
        .cause
        .as_deref()
        .map(|cause| convert_chain(cause, embeds_causes, keeps_details))
        .transpose()?;
    Ok(NexusFailure {
        message: failure.message.clone(),
        stack_trace: failure.stack_trace.clone(),
        cause: cause.map(Box::new),
        ..converted
    })
}

/// Converts a chain, keeping at most `length_max` failures of it.
fn to_temporal_within(failure: &NexusFailure, length_max: usize) -> Result<Failure, Malformed> {
    let mut converted = match type_of(failure) {
        TEMPORAL_FAILURE if failure.details.is_empty() => {
            let message = format!("the failure's details are missing, or had more than {FIELDS_MAX} fields");
            return Err(Malformed(message));
        }
        TEMPORAL_FAILURE => proto_json::from_slice(repaired_details(failure).as_bytes()).map_err(Malformed)?,
        HANDLER_ERROR => handler_failure(details(failure, "HandlerError")?)?,
        OPERATION_ERROR => operation_failure(&details(failure, "OperationError")?),
        _ if failure.metadata.is_empty() && failure.details.is_empty() => Failure::default(),
        _ => foreign_failure(failure, length_max == CAUSES_MAX),
    };
    converted.message.clone_from(&failure.message);
    converted.stack_trace.clone_from(&failure.stack_trace);
    match &failure.cause {
        Some(cause) if length_max > 1 => converted.cause = Some(Box::new(to_temporal_within(cause, length_max - 1)?)),
        _ => truncate(&mut converted, length_max),
    }
    Ok(converted)
}

fn truncate(failure: &mut Failure, length_max: usize) {
    if length_max <= 1 {
        failure.cause = None;
    } else if let Some(cause) = &mut failure.cause {
        truncate(cause, length_max - 1);
    }
}

fn handler_failure(details: HandlerDetails) -> Result<Failure, Malformed> {
    let retry_behavior = match details.retryable_override {
        None => RetryBehavior::Unspecified,
        Some(true) => RetryBehavior::Retryable,
        Some(false) => RetryBehavior::NonRetryable,
    };
    let info = NexusHandlerFailureInfo {
        r#type: details.type_name,
        retry_behavior: retry_behavior.into(),
    };
    let mut failure = with_info(FailureInfo::NexusHandlerFailureInfo(info));
    if !details.encoded_attributes.is_empty() {
        let json = URL_SAFE_NO_PAD
            .decode(&details.encoded_attributes)
            .map_err(|error| error.to_string());
        let attributes = json
            .and_then(|json| proto_json::from_slice(&json))
            .map_err(|error| Malformed(format!("failed to deserialize HandlerError attributes: {error}")))?;
        failure.encoded_attributes = Some(attributes);
    }
    Ok(failure)
}

fn operation_failure(details: &OperationDetails) -> Failure {
    if details.state == "canceled" {
        return with_info(FailureInfo::CanceledFailureInfo(CanceledFailureInfo::default()));
    }
    with_info(FailureInfo::ApplicationFailureInfo(ApplicationFailureInfo {
        r#type: "OperationError".into(),
        non_retryable: true,
        ..ApplicationFailureInfo::default()
    }))
}

/// Converts a failure of an unknown type. Only the outermost one repeats its causes, which keeps the size linear.
fn foreign_failure(failure: &NexusFailure, embeds_causes: bool) -> Failure {
    let original = NexusFailure {
        metadata: failure.metadata.clone(),
        details: failure.details.clone(),
        cause: if embeds_causes { failure.cause.clone() } else { None },
        ..NexusFailure::default()
    };
    with_info(FailureInfo::ApplicationFailureInfo(ApplicationFailureInfo {
        r#type: "NexusFailure".into(),
        details: Some(Payloads {
            payloads: vec![payload::encoded_as("json/plain", to_json(&original))],
        }),
        ..ApplicationFailureInfo::default()
    }))
}

fn with_info(info: FailureInfo) -> Failure {
    Failure {
        failure_info: Some(info),
        ..Failure::default()
    }
}

/// Keeps `null` as a value, where the default would treat it as an absent field.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(deserializer).map(Some)
}

impl Screen for FieldCount {
    fn note(&mut self, _: &Seen<'_>) {
        self.0 += 1;
    }

    fn cuts_causes(&self) -> bool {
        false
    }
}

impl HandlerDetails {
    pub(super) fn new(type_name: &str, retryable_override: Option<bool>) -> Self {
        Self {
            type_name: type_name.to_owned(),
            retryable_override,
            encoded_attributes: String::new(),
        }
    }
}

impl Json {
    fn of(failure: &NexusFailure) -> Self {
        Self {
            message: Some(failure.message.clone()).filter(|message| !message.is_empty()),
            stack_trace: Some(failure.stack_trace.clone()).filter(|trace| !trace.is_empty()),
            metadata: Some(failure.metadata.clone()).filter(|metadata| !metadata.is_empty()),
            details: proto_json::parse(repaired_details(failure).as_bytes()).ok(),
            cause: failure.cause.as_deref().map(Self::of).map(Box::new),
        }
    }

    fn into_failure(self) -> NexusFailure {
        NexusFailure {
            message: self.message.unwrap_or_default(),
            stack_trace: self.stack_trace.unwrap_or_default(),
            metadata: self.metadata.unwrap_or_default(),
            details: self.details.as_ref().map_or_default(encode),
            cause: self.cause.map(|cause| Box::new(cause.into_failure())),
        }
    }
}
