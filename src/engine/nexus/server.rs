//! The handler's side of the Nexus protocol: decodes start and cancel requests, and encodes their responses, for the
//! HTTP routes in `src/api/http/nexus.rs`.

use std::time::Duration;

use bristlecone_proto::temporal::api::nexus::v1::request::{Capabilities, Variant};
use bristlecone_proto::temporal::api::nexus::v1::{CancelOperationRequest, Request, StartOperationRequest};
use bristlecone_proto::{ErrorMessage, SETTING_HEADER};
use bytes::Bytes;
use http::header::{CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use serde_json::json;

use super::error::state_name;
use super::{ErrorType, HandlerError, NexusFailure, Reply, failure, header, link, payload};

/// Decodes the head of a request. `path` is the part of its path after the endpoint's prefix: `service/operation`,
/// optionally followed by `/cancel`. The caller adds the payload of a start, which is the request's body.
///
/// # Errors
/// `NOT_FOUND` for any other path, and `BAD_REQUEST` for another method or malformed headers.
pub fn request(head: &Parts, path: &str) -> Result<Request, HandlerError> {
    if head.method != Method::POST {
        return Err(bad_request(format!(
            "invalid request method: expected POST, got \"{}\"",
            head.method
        )));
    }
    let segments: Option<Vec<String>> = path.split('/').map(link::unescape).collect();
    let segments = segments.ok_or_else(|| bad_request("failed to parse URL path"))?;
    let mut header = header::with_prefix(&head.headers, "");
    // Do not pass these headers to the worker: they describe the connection, or are credentials for this host and its
    // proxies.
    header.retain(|name, _| {
        !matches!(
            name.as_str(),
            "host" | "transfer-encoding" | "cookie" | "proxy-authorization"
        )
    });
    let variant = match segments.as_slice() {
        [service, operation] => {
            let prefixes = [header::CONTENT_PREFIX, header::CALLBACK_PREFIX];
            header.retain(|name, _| !prefixes.iter().any(|prefix| name.starts_with(prefix)));
            start(head, service, operation)?
        }
        [service, operation, action] if action == "cancel" => {
            let token = header.remove(header::OPERATION_TOKEN).filter(|token| !token.is_empty());
            cancel(
                service,
                operation,
                token.unwrap_or_else(|| query_parameter(head, "token")),
            )?
        }
        // Older callers put the token in the path.
        [service, operation, token, action] if action == "cancel" => cancel(service, operation, token.clone())?,
        _ => return Err(HandlerError::new(ErrorType::NotFound, "not found")),
    };
    let capabilities = Capabilities {
        temporal_failure_responses: supports_failures(&head.headers),
    };
    Ok(Request {
        header,
        variant: Some(variant),
        capabilities: Some(capabilities),
        ..Request::default()
    })
}

/// Returns how long the caller waits for the response, if it says so.
///
/// # Errors
/// `BAD_REQUEST` if the header is malformed.
pub fn request_timeout(headers: &HeaderMap) -> Result<Option<Duration>, HandlerError> {
    let text = header::text(headers, header::REQUEST_TIMEOUT);
    if text.is_empty() {
        return Ok(None);
    }
    let timeout = header::parse_duration(&text).ok_or_else(|| bad_request("invalid request timeout header"))?;
    Ok(Some(timeout).filter(|timeout| !timeout.is_zero()))
}

/// Encodes a handler's reply to the request that had `request_headers`.
pub fn reply_response(reply: &Reply, request_headers: &HeaderMap) -> Response<Bytes> {
    let mut headers = HeaderMap::new();
    match reply {
        Reply::Completed { result, links } => match payload::to_content(Some(result), &mut headers) {
            Ok(body) => {
                link::to_headers(links, &mut headers);
                response(StatusCode::OK, headers, body)
            }
            Err(_) => error_response(
                &HandlerError::new(ErrorType::Internal, "internal server error"),
                request_headers,
            ),
        },
        Reply::Started { token, links } => {
            header::set_json(&mut headers);
            link::to_headers(links, &mut headers);
            response(
                StatusCode::CREATED,
                headers,
                failure::encode(&json!({ "token": token, "state": "running" })),
            )
        }
        Reply::Unsuccessful(error) => {
            headers.insert(
                header::OPERATION_STATE,
                HeaderValue::from_static(state_name(error.is_canceled)),
            );
            headers.insert(header::FAILURE_SOURCE, HeaderValue::from_static("worker"));
            failure_response(StatusCode::FAILED_DEPENDENCY, headers, &error.failure, request_headers)
        }
        Reply::CancelAccepted => response(StatusCode::ACCEPTED, headers, Bytes::new()),
    }
}

/// Encodes an error as the response to the request that had `request_headers`.
pub fn error_response(error: &HandlerError, request_headers: &HeaderMap) -> Response<Bytes> {
    let mut headers = HeaderMap::new();
    if let Some(retryable) = error.retryable {
        headers.insert(
            header::RETRYABLE,
            HeaderValue::from_static(if retryable { "true" } else { "false" }),
        );
    }
    if !error.setting.is_empty()
        && let Ok(setting) = HeaderValue::from_str(&error.setting)
    {
        headers.insert(SETTING_HEADER, setting);
    }
    if error.is_from_worker {
        headers.insert(header::FAILURE_SOURCE, HeaderValue::from_static("worker"));
    }
    let status = error
        .error_type()
        .and_then(|known| StatusCode::from_u16(known.status()).ok());
    failure_response(
        status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        headers,
        &error.failure,
        request_headers,
    )
}

/// Creates the error for an invalid request.
pub fn bad_request(message: impl Into<ErrorMessage>) -> HandlerError {
    HandlerError::new(ErrorType::BadRequest, message)
}

fn start(head: &Parts, service: &str, operation: &str) -> Result<Variant, HandlerError> {
    Ok(Variant::StartOperation(StartOperationRequest {
        service: service.to_owned(),
        operation: operation.to_owned(),
        request_id: header::text(&head.headers, header::REQUEST_ID),
        callback: query_parameter(head, "callback"),
        payload: None,
        callback_header: header::with_prefix(&head.headers, header::CALLBACK_PREFIX),
        links: link::from_headers(&head.headers).map_err(|_| bad_request("invalid \"nexus-link\" header"))?,
    }))
}

fn cancel(service: &str, operation: &str, operation_token: String) -> Result<Variant, HandlerError> {
    if operation_token.is_empty() {
        return Err(bad_request("missing operation token"));
    }
    Ok(Variant::CancelOperation(CancelOperationRequest {
        service: service.to_owned(),
        operation: operation.to_owned(),
        operation_token,
        ..CancelOperationRequest::default()
    }))
}

fn query_parameter(head: &Parts, name: &str) -> String {
    let mut pairs = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    pairs
        .find(|(key, _)| key == name)
        .map_or_default(|(_, value)| value.into_owned())
}

fn supports_failures(request_headers: &HeaderMap) -> bool {
    header::text(request_headers, header::FAILURE_SUPPORT) == "true"
}

/// Encodes a failure. Older callers build the outer error from the status themselves, so they get only its cause.
fn failure_response(
    status: StatusCode,
    mut headers: HeaderMap,
    failure: &NexusFailure,
    request_headers: &HeaderMap,
) -> Response<Bytes> {
    let sent = if supports_failures(request_headers) {
        failure
    } else {
        failure.cause.as_deref().unwrap_or(failure)
    };
    header::set_json(&mut headers);
    response(status, headers, failure::to_json(sent))
}

fn response(status: StatusCode, mut headers: HeaderMap, body: Bytes) -> Response<Bytes> {
    // A worker chooses the content, and browsers send the console's cookie to every port of this host. So forbid a
    // browser to run the content as a page.
    headers.insert(
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("sandbox; default-src 'none'"),
    );
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}
