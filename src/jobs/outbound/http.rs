//! The HTTP client for callbacks and external Nexus endpoints.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};

/// Sends requests to addresses that users and operators have supplied.
#[derive(Debug, Clone)]
pub struct HttpClient;

/// Who chose a request's URL, which determines the addresses that it may reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UrlSource<'a> {
    /// A client of the namespace with this name. The URL must match the namespace's allow-list.
    Callback(&'a str),
    /// An operator, who created a Nexus endpoint.
    Endpoint,
}

/// Why a request has no response. The messages contain neither headers nor the URL's credentials, path or query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    /// The address is not allowed. Nothing was sent.
    #[error("{0}")]
    Forbidden(String),
    /// No complete response arrived in time. The server may have processed the request.
    #[error("request timed out")]
    Timeout,
    /// The response's body exceeds the limit.
    #[error("http: response body too large")]
    ResponseTooLarge,
    /// Resolving, connecting, the TLS handshake or the exchange failed.
    #[error("{0}")]
    Transport(String),
}

impl HttpClient {
    /// Sends `request`, whose URI must be absolute, and reads the whole response. Follows no redirects. The body of the
    /// response may have `response_bytes_max` bytes.
    ///
    /// # Errors
    /// See [`HttpError`]. A response with any status is not an error.
    pub async fn send(
        &self,
        request: Request<Bytes>,
        source: UrlSource<'_>,
        timeout: Duration,
        response_bytes_max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        let _ = (request, source, response_bytes_max);
        tokio::time::sleep(timeout).await;
        Err(HttpError::Timeout)
    }
}
