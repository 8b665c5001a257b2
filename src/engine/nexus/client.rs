//! The caller's side of the Nexus protocol: encodes start and cancel requests, and decodes their responses. The node's
//! outbound job (`src/node/jobs/outbound`) sends the requests.

use std::time::Duration;

use bristlecone_proto::temporal::api::nexus::v1::Request;
use bristlecone_proto::temporal::api::nexus::v1::request::Variant;
use bytes::Bytes;
use http::{HeaderMap, Method, Response, StatusCode};
use serde::Deserialize;
use url::Url;

use super::{
    CallError, ErrorType, HandlerError, Malformed, NexusFailure, OperationError, Reply, failure, header, link, payload,
};

/// The body of the response to an asynchronous start.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OperationInfo {
    token: String,
    state: String,
}

/// Encodes a start or cancel request to the endpoint at `base_url`. The handler is told to respond within `timeout`.
///
/// # Errors
/// The URL, a name or a header cannot be sent. Retrying does not help.
pub fn request(base_url: &str, request: &Request, timeout: Duration) -> Result<http::Request<Bytes>, Malformed> {
    let mut headers = header::of_client();
    let (url, body) = match &request.variant {
        Some(Variant::StartOperation(start)) => {
            let mut url = join(base_url, &[start.service.as_str(), start.operation.as_str()])?;
            if !start.callback.is_empty() {
                url.query_pairs_mut().append_pair("callback", &start.callback);
            }
            header::set(&mut headers, header::REQUEST_ID, &start.request_id)?;
            header::set_all(&mut headers, header::CALLBACK_PREFIX, &start.callback_header)?;
            link::to_headers(&start.links, &mut headers);
            (url, payload::to_content(start.payload.as_ref(), &mut headers)?)
        }
        Some(Variant::CancelOperation(cancel)) => {
            header::set(&mut headers, header::OPERATION_TOKEN, &cancel.operation_token)?;
            (
                join(
                    base_url,
                    &[cancel.service.as_str(), cancel.operation.as_str(), "cancel"],
                )?,
                Bytes::new(),
            )
        }
        None => return Err(Malformed("the request is neither a start nor a cancellation".into())),
    };
    header::set(&mut headers, header::REQUEST_TIMEOUT, &header::format_duration(timeout))?;
    if request
        .capabilities
        .as_ref()
        .is_some_and(|capabilities| capabilities.temporal_failure_responses)
    {
        header::set(&mut headers, header::FAILURE_SUPPORT, "true")?;
    }
    header::set_all(&mut headers, "", &request.header)?;
    if url.password().is_some() || !url.username().is_empty() {
        // The credentials in the endpoint's URL are the operator's, so a caller's own header must not replace them.
        headers.remove(http::header::AUTHORIZATION);
    }
    post(&url, headers, body)
}

/// Decodes the response to a start request. The reply is never [`Reply::CancelAccepted`].
///
/// # Errors
/// The handler responded with an error, or the response does not follow the protocol.
pub fn start_reply(response: &Response<Bytes>) -> Result<Reply, CallError> {
    let headers = response.headers();
    let body = response.body();
    let links = link::from_headers(headers)?;
    match response.status() {
        StatusCode::OK => Ok(Reply::Completed {
            result: payload::from_content(headers, body.clone())?,
            links,
        }),
        StatusCode::CREATED => Ok(Reply::Started {
            token: operation_token(response)?,
            links,
        }),
        StatusCode::FAILED_DEPENDENCY => {
            let state = header::text(headers, header::OPERATION_STATE);
            Ok(Reply::Unsuccessful(OperationError::received(
                failure_of(response)?,
                &state,
            )?))
        }
        _ => Err(error_of(response)),
    }
}

/// Decodes the response to a cancel request. The reply is always [`Reply::CancelAccepted`].
///
/// # Errors
/// The handler responded with an error, or the response does not follow the protocol.
pub fn cancel_reply(response: &Response<Bytes>) -> Result<Reply, CallError> {
    if response.status() == StatusCode::ACCEPTED {
        Ok(Reply::CancelAccepted)
    } else {
        Err(error_of(response))
    }
}

/// Decodes the response to a [`Completion`](super::Completion).
///
/// # Errors
/// The status is not 2xx.
pub fn completion_reply(response: &Response<Bytes>) -> Result<(), CallError> {
    if response.status().is_success() {
        Ok(())
    } else {
        Err(error_of(response))
    }
}

pub(super) fn parse_url(url: &str) -> Result<Url, Malformed> {
    let url = Url::parse(url).map_err(|error| Malformed(format!("invalid URL: {error}")))?;
    match url.scheme() {
        "http" | "https" => Ok(url),
        scheme => Err(Malformed(format!("invalid URL scheme: {scheme}"))),
    }
}

pub(super) fn post(url: &Url, headers: HeaderMap, body: Bytes) -> Result<http::Request<Bytes>, Malformed> {
    let mut request = http::Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = url
        .as_str()
        .parse()
        .map_err(|error| Malformed(format!("invalid URL: {error}")))?;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Appends path segments to a URL. Names that would leave the endpoint's path are rejected.
fn join(base_url: &str, segments: &[&str]) -> Result<Url, Malformed> {
    let mut url = parse_url(base_url)?;
    let mut path = url.path().trim_end_matches('/').to_owned();
    for segment in segments {
        if matches!(*segment, "" | "." | "..") {
            return Err(Malformed(format!("invalid service or operation name: {segment:?}")));
        }
        path.push('/');
        path.push_str(&link::escape(segment));
    }
    url.set_path(&path);
    Ok(url)
}

fn operation_token(response: &Response<Bytes>) -> Result<String, Malformed> {
    header::expect_json(response.headers(), "response")?;
    let info: OperationInfo = serde_json::from_slice(response.body()).map_err(|error| Malformed(error.to_string()))?;
    if info.state != "running" {
        return Err(Malformed(format!(
            "invalid operation state in response info: {:?}",
            info.state
        )));
    }
    if info.token.is_empty() {
        return Err(Malformed("empty operation token in response".into()));
    }
    Ok(info.token)
}

fn failure_of(response: &Response<Bytes>) -> Result<NexusFailure, Malformed> {
    header::expect_json(response.headers(), "response")?;
    failure::from_json(response.body())
}

fn error_of(response: &Response<Bytes>) -> CallError {
    let is_from_worker = header::text(response.headers(), header::FAILURE_SOURCE) == "worker";
    match handler_error(response) {
        Ok(error) => HandlerError {
            is_from_worker,
            ..error
        }
        .into(),
        Err(malformed) => malformed.into(),
    }
}

/// Takes the error from the body if that is a handler error. Otherwise the status decides, and the body is the cause.
fn handler_error(response: &Response<Bytes>) -> Result<HandlerError, Malformed> {
    let cause = match failure_of(response) {
        Ok(failure) if failure::type_of(&failure) == failure::HANDLER_ERROR => {
            let details: failure::HandlerDetails = failure::details(&failure, "HandlerError")?;
            let type_name = details.type_name;
            let retryable = details.retryable_override;
            return Ok(HandlerError {
                type_name,
                retryable,
                failure: Box::new(failure),
                is_from_worker: false,
                is_timeout: false,
                setting: String::new(),
            });
        }
        cause => cause.ok(),
    };
    let Some(error_type) = ErrorType::of_status(response.status().as_u16()) else {
        let message = cause.map(|cause| cause.message).filter(|message| !message.is_empty());
        let suffix = message.map_or_default(|message| format!(": {message}"));
        return Err(Malformed(format!(
            "unexpected response status: \"{}\"{suffix}",
            response.status()
        )));
    };
    let retryable = header::text(response.headers(), header::RETRYABLE)
        .to_ascii_lowercase()
        .parse()
        .ok();
    Ok(HandlerError::caused_by(error_type.name(), retryable, cause))
}
