//! The request with which a Nexus handler reports the outcome of an asynchronous operation to its callback URL.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bristlecone_proto::temporal::api::common::v1::{Link, Payload};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::time::{self, UnixNanos};
use bytes::Bytes;
use http::HeaderMap;
use prost_types::Timestamp;

use super::error::state_name;
use super::server::bad_request;
use super::{HandlerError, Malformed, OperationError, client, failure, header, link, payload};

const START_TIME: &str = "nexus-operation-start-time";
const CLOSE_TIME: &str = "nexus-operation-close-time";
const SUCCEEDED: &str = "succeeded";

/// The outcome of an asynchronous operation, with the facts that the caller needs if it missed the start's reply.
#[derive(Debug, Clone, PartialEq)]
pub struct Completion {
    /// How the operation ended.
    pub outcome: Outcome,
    /// The operation's token. May be empty.
    pub operation_token: String,
    /// When the operation started. HTTP carries only whole seconds.
    pub start_time: Option<Timestamp>,
    /// When the operation ended.
    pub close_time: Option<Timestamp>,
    /// Links to the handler's resources.
    pub links: Vec<Link>,
}

/// How an operation ended.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// The result. An absent result is [`payload::null`].
    Succeeded(Payload),
    /// The cause of the failure.
    Failed(Box<Failure>),
    /// The cause of the cancellation, which is a canceled failure.
    Canceled(Box<Failure>),
}

impl Completion {
    /// Encodes the request to a callback. The completion's fields take precedence over the callback's own
    /// `callback_header`. [`client::completion_reply`] decodes the response.
    ///
    /// # Errors
    /// The URL, a header or the failure cannot be sent. Retrying does not help.
    pub fn to_request(
        &self,
        url: &str,
        callback_header: &BTreeMap<String, String>,
    ) -> Result<http::Request<Bytes>, Malformed> {
        let mut headers = header::of_client();
        let (state, body) = match &self.outcome {
            Outcome::Succeeded(result) => (SUCCEEDED, payload::to_content(Some(result), &mut headers)?),
            Outcome::Failed(cause) | Outcome::Canceled(cause) => {
                header::set_json(&mut headers);
                let state = state_name(matches!(self.outcome, Outcome::Canceled(_)));
                (state, failure::to_json(&failure::from_temporal(cause)?))
            }
        };
        header::set(&mut headers, header::OPERATION_STATE, state)?;
        if !self.operation_token.is_empty() {
            header::set(&mut headers, header::OPERATION_TOKEN, &self.operation_token)?;
        }
        if let Some(nanos) = self
            .start_time
            .as_ref()
            .and_then(|start| u64::try_from(time::nanos(start)).ok())
        {
            header::set(
                &mut headers,
                START_TIME,
                &httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_nanos(nanos)),
            )?;
        }
        if let Some(close_time) = &self.close_time {
            header::set(&mut headers, CLOSE_TIME, &close_time.to_string())?;
        }
        link::to_headers(&link::from_temporal(&self.links), &mut headers);
        header::set_all(&mut headers, "", callback_header)?;
        client::post(&client::parse_url(url)?, headers, body)
    }

    /// Returns whether the body of a request to a callback route is a result, rather than a failure.
    pub fn is_success(headers: &HeaderMap) -> bool {
        header::text(headers, header::OPERATION_STATE) == SUCCEEDED
    }

    /// Decodes a request to a callback route. The caller checks its token ([`header::CALLBACK_TOKEN`]).
    ///
    /// # Errors
    /// `BAD_REQUEST` if a header or the body is malformed.
    pub fn from_request(headers: &HeaderMap, body: Bytes) -> Result<Self, HandlerError> {
        let start_time = time_header(headers, START_TIME, "start", |text| {
            let since_epoch = httpdate::parse_http_date(text).ok()?.duration_since(UNIX_EPOCH).ok()?;
            i128::try_from(since_epoch.as_nanos()).ok()
        })?;
        let close_time = time_header(headers, CLOSE_TIME, "close", time::parse_datetime)?;
        let links =
            link::from_headers(headers).map_err(|_| bad_request("failed to decode links from request headers"))?;
        Ok(Self {
            outcome: outcome(headers, body)?,
            operation_token: header::text(headers, header::OPERATION_TOKEN),
            start_time,
            close_time,
            links: link::to_temporal(&links),
        })
    }
}

/// Decodes an optional header with `parse`, which returns Unix nanoseconds. A time outside of the years 1678 to 2262
/// counts as absent: a handler in Go sends its zero time, in year 1, for a time that is not set.
fn time_header(
    headers: &HeaderMap,
    name: &str,
    label: &str,
    parse: impl Fn(&str) -> Option<i128>,
) -> Result<Option<Timestamp>, HandlerError> {
    let text = header::text(headers, name);
    if text.is_empty() {
        return Ok(None);
    }
    let nanos = parse(&text).ok_or_else(|| bad_request(format!("failed to parse operation {label} time header")))?;
    Ok(UnixNanos::try_from(nanos).ok().map(time::timestamp))
}

fn outcome(headers: &HeaderMap, body: Bytes) -> Result<Outcome, HandlerError> {
    let state = header::text(headers, header::OPERATION_STATE);
    if state == SUCCEEDED {
        let result = payload::from_content(headers, body).map_err(|_| bad_request("invalid result content"))?;
        return Ok(Outcome::Succeeded(result));
    }
    let is_canceled = super::error::is_canceled(&state)
        .map_err(|_| bad_request(format!("invalid request operation state: {state:?}")))?;
    header::expect_json(headers, "request").map_err(|Malformed(message)| bad_request(message))?;
    let cause = failure::from_json(&body)
        .and_then(|failure| OperationError::received(failure, &state))
        .and_then(|error| OperationError { is_canceled, ..error }.cause())
        .map_err(|_| bad_request("failed to decode Failure from request body"))?;
    Ok(if is_canceled {
        Outcome::Canceled(Box::new(cause))
    } else {
        Outcome::Failed(Box::new(cause))
    })
}
