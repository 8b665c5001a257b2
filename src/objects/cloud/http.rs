//! The HTTP client through which the `object_store` crate sends its requests.
//!
//! A *metadata service* is the local endpoint from which a cloud's machines obtain their credentials.
//!
//! # Contract
//! - It uses our own TLS configuration, because no cryptography is installed as the process's default.
//! - It follows no redirects, and never sends a request for a metadata service through a proxy.
//! - A request that fails becomes a [`Failure`], which keeps neither the URL's query nor the response's body. Both can
//!   hold secrets: S3 repeats the session token and the signature in its errors.

use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::Context;
use futures::future::BoxFuture;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use regex::bytes::Regex;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::settings::{CA_BUNDLE, Settings};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(7);
/// Short, because outside a cloud, packets to the metadata service are often dropped silently.
const METADATA_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits a whole request to a metadata service. In a container, EC2's service accepts the connection, but its response
/// may exceed the hop limit and never arrive.
const METADATA_TIMEOUT: Duration = Duration::from_secs(5);
/// S3 closes connections that have been idle for 20 s, so ours are closed before that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const IDLE_CONNECTIONS_MAX: usize = 32;
const ERROR_BODY_BYTES_MAX: usize = 64 << 10;

/// Finds the error code in the response of an object store (XML) or of an OAuth server (JSON).
static CODE: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r#"(?-u)(?:<Code>|"error"\s*:\s*")([A-Za-z0-9._]{1,64})[<"]"#).ok());
/// Finds the bucket's real region in a response of S3.
static REGION: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(r"(?-u)<Region>([a-z0-9-]{1,32})<").ok());

/// Gives `object_store` its HTTP clients.
#[derive(Debug, Clone)]
pub(super) struct Connector {
    /// Uses the proxy that `HTTPS_PROXY` names, if any.
    remote: reqwest::Client,
    loopback: reqwest::Client,
    metadata: reqwest::Client,
    allows_http: bool,
}

/// A request that did not succeed.
#[derive(Debug, thiserror::Error)]
#[error("{server} {cause}")]
pub(super) struct Failure {
    /// The scheme, host and port.
    pub server: String,
    pub cause: Cause,
}

/// Why a request did not succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Cause {
    #[error("is unreachable ({0})")]
    Unreachable(String),
    #[error("failed the TLS handshake ({0})")]
    Tls(String),
    #[error("is not encrypted")]
    PlainHttp,
    #[error("responded with {status}{}", code.as_ref().map_or_default(|code| format!(" ({code})")))]
    Rejected {
        status: StatusCode,
        code: Option<String>,
        region: Option<String>,
    },
}

impl Connector {
    /// Creates the clients. Reads root certificates, which blocks the calling thread.
    pub fn new(settings: &Settings) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if let Some(path) = settings.get(CA_BUNDLE) {
            let context = || {
                format!(
                    "{} ({path}) must be a file of PEM certificates",
                    settings.variable("AWS_CA_BUNDLE")
                )
            };
            let pem =
                std::fs::read(path).map_err(|error| bristlecone_base::permissions::explained(path.as_ref(), error));
            let certificates = CertificateDer::pem_slice_iter(&pem.with_context(context)?)
                .filter_map(Result::ok)
                .collect::<Vec<_>>();
            anyhow::ensure!(roots.add_parsable_certificates(certificates).0 > 0, context());
        }
        let tls = bristlecone_base::tls::trusting(roots)?;
        let builder = || {
            bristlecone_base::tls::http_client(tls.clone())
                .connect_timeout(CONNECT_TIMEOUT)
                .pool_idle_timeout(IDLE_TIMEOUT)
                .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
        };
        Ok(Self {
            remote: builder().build()?,
            loopback: builder().no_proxy().build()?,
            metadata: builder()
                .no_proxy()
                .connect_timeout(METADATA_CONNECT_TIMEOUT)
                .timeout(METADATA_TIMEOUT)
                .build()?,
            allows_http: false,
        })
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Cause> {
        if request.uri().scheme_str() != Some("https") && !self.allows_http {
            return Err(Cause::PlainHttp);
        }
        let client = self.client_for(request.uri().host().unwrap_or_default());
        let response = HttpService::call(client, request)
            .await
            .map_err(|error| transport_failure(&error))?;
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(rejection(response).await)
        }
    }

    fn client_for(&self, host: &str) -> &reqwest::Client {
        match host.trim_matches(['[', ']']).parse() {
            Ok(IpAddr::V4(address)) if address.is_link_local() => &self.metadata,
            // EC2's metadata service and EKS's credential agent.
            Ok(IpAddr::V6(address)) if address.segments().starts_with(&[0xfd00, 0xec2]) => &self.metadata,
            Ok(address) if address.is_loopback() => &self.loopback,
            _ if host == "metadata.google.internal" => &self.metadata,
            _ if host == "localhost" => &self.loopback,
            _ => &self.remote,
        }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The library allows plain HTTP for metadata services, and for the store if the operator does.
        let allows_http = options
            .get_config_value(&ClientConfigKey::AllowHttp)
            .is_some_and(|value| value == "true");
        Ok(HttpClient::new(Self {
            allows_http,
            ..self.clone()
        }))
    }
}

impl HttpService for Connector {
    // The signature is what `#[async_trait]` expands to.
    fn call<'this, 'future>(&'this self, request: HttpRequest) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'this: 'future,
        Self: 'future,
    {
        let uri = request.uri();
        let authority = uri.authority().map_or_default(http::uri::Authority::as_str);
        let server = format!("{}://{authority}", uri.scheme_str().unwrap_or_default());
        Box::pin(async move {
            self.send(request)
                .await
                .map_err(|cause| HttpError::new(HttpErrorKind::Unknown, Failure { server, cause }))
        })
    }
}

/// Returns `error` and its sources, outermost first.
pub(super) fn chain<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |error| match error.downcast_ref::<std::io::Error>() {
        // `io::Error::source` skips the error that it wraps, so use `get_ref`.
        Some(error) => error.get_ref().map(|inner| inner as &(dyn std::error::Error + 'static)),
        None => (*error).source(),
    })
}

fn transport_failure(error: &HttpError) -> Cause {
    match chain(error).find_map(|error| error.downcast_ref::<rustls::Error>()) {
        Some(error) => Cause::Tls(error.to_string()),
        None => Cause::Unreachable(chain(error).last().map_or_default(ToString::to_string)),
    }
}

async fn rejection(response: HttpResponse) -> Cause {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, ERROR_BODY_BYTES_MAX).collect().await;
    let body = body.map_or_default(http_body_util::Collected::to_bytes);
    let find = |header: &str, pattern: &Option<Regex>| {
        let in_header = head
            .headers
            .get(header)
            .map(http::HeaderValue::as_bytes)
            .filter(|value| value.len() <= 64);
        let found = in_header.or_else(|| Some(pattern.as_ref()?.captures(&body)?.get(1)?.as_bytes()))?;
        Some(String::from_utf8_lossy(found).into_owned())
    };
    let code = find("x-ms-error-code", &CODE);
    let region = find("x-amz-bucket-region", &REGION);
    Cause::Rejected {
        status: head.status,
        code,
        region,
    }
}
