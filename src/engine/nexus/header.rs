//! The Nexus protocol's header names, and conversions of header values.
//!
//! Nexus headers have lower-case names and one value each. Of a repeated HTTP header, the first value counts.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_proto::time::{self, Units};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue};

use super::Malformed;

/// How long the caller waits for the response to this request.
pub const REQUEST_TIMEOUT: &str = "request-timeout";
/// How long the caller waits for the outcome of the operation.
pub const OPERATION_TIMEOUT: &str = "operation-timeout";
/// The callback header that holds an encoded [`CompletionToken`](super::CompletionToken).
pub const CALLBACK_TOKEN: &str = "temporal-callback-token";
/// Identifies an asynchronous operation, in a cancel request or a completion.
pub const OPERATION_TOKEN: &str = "nexus-operation-token";
/// Set to `true` by callers that accept errors with a message of their own, in addition to a cause.
pub const FAILURE_SUPPORT: &str = "temporal-nexus-failure-support";
pub(super) const FAILURE_SOURCE: &str = "temporal-nexus-failure-source";
pub(super) const OPERATION_STATE: &str = "nexus-operation-state";
pub(super) const REQUEST_ID: &str = "nexus-request-id";
pub(super) const RETRYABLE: &str = "nexus-request-retryable";
pub(super) const CALLBACK_PREFIX: &str = "nexus-callback-";
pub(super) const CONTENT_PREFIX: &str = "content-";
/// Temporal's value, on which handlers and proxies may depend.
const USER_AGENT: &str = "temporalio/server";

/// Formats the value of a timeout header, rounded down to milliseconds.
pub fn format_duration(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}

/// Parses the value of a timeout header: a decimal number followed by `ms`, `s` or `m`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let number = ["ms", "s", "m"].into_iter().find_map(|unit| text.strip_suffix(unit))?;
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !number.splitn(2, '.').all(is_digits) {
        return None;
    }
    // The syntax is valid, so the parser can only fail by overflowing.
    Some(Duration::from_nanos(
        time::parse_duration(text, Units::Go).unwrap_or(i64::MAX).unsigned_abs(),
    ))
}

/// Returns the first value of a header, or the empty string.
pub fn text(headers: &HeaderMap, name: &str) -> String {
    headers.get(name).map_or_default(lossy)
}

/// Converts the names in a header map to lower case.
pub fn lower_case(header: &mut BTreeMap<String, String>) {
    *header = std::mem::take(header)
        .into_iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .collect();
}

/// Returns the headers whose names start with `prefix`, without that prefix.
pub(super) fn with_prefix(headers: &HeaderMap, prefix: &str) -> BTreeMap<String, String> {
    let names = headers
        .keys()
        .filter_map(|name| Some((name.as_str().strip_prefix(prefix)?, name.as_str())));
    names
        .map(|(stripped, name)| (stripped.to_owned(), text(headers, name)))
        .collect()
}

/// Sets a header, replacing its previous values.
pub(super) fn set(headers: &mut HeaderMap, name: &str, value: &str) -> Result<(), Malformed> {
    let invalid = |part: &str| Malformed(format!("invalid header field {part} {name:?}"));
    let key = HeaderName::from_bytes(name.as_bytes()).map_err(|_| invalid("name"))?;
    let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid("value for"))?;
    headers
        .try_insert(key, value)
        .map(drop)
        .map_err(|_| Malformed("too many headers".into()))
}

/// Sets the headers that a user supplied, with `prefix` before each name. Headers that frame the message or select the
/// virtual host are skipped, so that a user cannot smuggle a second request or reach another site behind the address.
/// Headers that the server has already set are skipped too, except for the user agent.
pub(super) fn set_all(
    headers: &mut HeaderMap,
    prefix: &str,
    values: &BTreeMap<String, String>,
) -> Result<(), Malformed> {
    const RESERVED: [&str; 7] = [
        "connection",
        "content-length",
        "host",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    ];
    for (name, value) in values {
        let name = format!("{prefix}{name}").to_ascii_lowercase();
        if !RESERVED.contains(&name.as_str()) && (name == "user-agent" || !headers.contains_key(&name)) {
            set(headers, &name, value)?;
        }
    }
    Ok(())
}

/// Returns the headers that every outgoing request starts with.
pub(super) fn of_client() -> HeaderMap {
    HeaderMap::from_iter([(http::header::USER_AGENT, HeaderValue::from_static(USER_AGENT))])
}

pub(super) fn set_json(headers: &mut HeaderMap) {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
}

/// Checks that a message's body is declared as JSON. `message` is `request` or `response`, and appears in the error.
pub(super) fn expect_json(headers: &HeaderMap, message: &str) -> Result<(), Malformed> {
    let content_type = text(headers, CONTENT_TYPE.as_str());
    match content_type.parse::<mime::Mime>() {
        Ok(media_type) if media_type.essence_str() == "application/json" => Ok(()),
        _ => Err(Malformed(format!("invalid {message} content type: {content_type:?}"))),
    }
}

pub(super) fn lossy(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes()).into_owned()
}
