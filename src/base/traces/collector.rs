//! The client of an OTLP collector, over gRPC or HTTP, with or without TLS.
//!
//! The exporter task (`export.rs`) creates a [`Collector`], and sends each batch of spans through it.
//!
//! # Contract
//! Only [`TraceOptions`] decides what is sent, and where. The OTLP library would also add headers from the process's
//! environment, which in an embedding application are meant for another collector, so this module replaces them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use hyper_util::rt::TokioIo;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkError;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use url::{Position, Url};

use super::{Protocol, TraceOptions, parse_headers};
use crate::config_file::read_file;
use crate::tls::client::{Trust, client_config, connect_tcp};
use crate::tls::pem::{Pem, certified_key};
use crate::tls::{ALPN_HTTP2, Purpose, Stream, unix_now};

/// The response to an HTTP export is read up to this size, only so that its connection can be used again.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Timeout of the TLS handshake. A channel connects in a task of its own, so without this timeout, that task would
/// outlive a failed export and keep its socket open.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The headers and TLS settings for a collector, with the current contents of their files.
pub(super) struct Credentials {
    headers: HeaderMap,
    tls: ClientConfig,
}

/// A client that connects on first use.
pub(super) struct Collector {
    exporter: opentelemetry_otlp::SpanExporter,
    /// Why the last HTTP request failed. The library reports every such failure as "network error".
    http_failure: Arc<Mutex<Option<String>>>,
}

#[derive(Debug)]
struct Http {
    client: reqwest::Client,
    endpoint: Url,
    headers: HeaderMap,
    failure: Arc<Mutex<Option<String>>>,
}

impl Credentials {
    /// Reads the files. This blocks.
    pub fn load(options: &TraceOptions) -> anyhow::Result<Self> {
        let read = |path: &Path| read_file(path).with_context(|| format!("cannot read {}", path.display()));
        let agent = HeaderValue::from_static(concat!("bristlecone/", env!("CARGO_PKG_VERSION")));
        let mut headers = HeaderMap::from_iter([(USER_AGENT, agent)]);
        headers.extend(options.headers.clone());
        if let Some(path) = &options.headers_file {
            headers.extend(parse_headers(read(path)?.lines()).with_context(|| path.display().to_string())?);
        }
        let trust = match &options.ca {
            Some(path) => Trust::Only(Pem::new(path.display(), &read(path)?).authorities(unix_now())?),
            None if options.endpoint.scheme() == "https" => Trust::System,
            None => Trust::Only(RootCertStore::empty()),
        };
        let mut identity = None;
        if let Some((cert, key)) = &options.identity {
            let cert_text = read(cert)?;
            let key_text = read(key)?;
            let cert = Pem::new(cert.display(), &cert_text);
            let key = Pem::new(key.display(), &key_text);
            identity = Some(certified_key(&cert, &key, Purpose::Client, unix_now())?);
        }
        Ok(Self {
            headers,
            tls: client_config(trust, identity)?,
        })
    }
}

impl Collector {
    /// Creates the client, which attributes all spans to `resource`.
    pub fn new(options: &TraceOptions, credentials: Credentials, resource: &Resource) -> anyhow::Result<Self> {
        let Credentials { headers, tls } = credentials;
        let builder = opentelemetry_otlp::SpanExporter::builder();
        let http_failure = Arc::default();
        let mut exporter = match options.protocol {
            Protocol::Grpc => {
                let replace_headers = move |mut request: tonic::Request<()>| {
                    *request.metadata_mut() = MetadataMap::from_headers(headers.clone());
                    Ok::<_, tonic::Status>(request)
                };
                let builder = builder.with_tonic().with_channel(channel(&options.endpoint, tls)?);
                builder
                    .with_interceptor(replace_headers)
                    .with_timeout(options.timeout)
                    .build()?
            }
            Protocol::HttpProtobuf => {
                let client = crate::tls::http_client(tls).no_proxy().http1_only().build()?;
                let endpoint = options.endpoint.clone();
                let failure = Arc::clone(&http_failure);
                let builder = builder.with_http().with_http_client(Http {
                    client,
                    endpoint,
                    headers,
                    failure,
                });
                let builder = builder.with_protocol(opentelemetry_otlp::Protocol::HttpBinary);
                builder
                    .with_endpoint(options.collector())
                    .with_timeout(options.timeout)
                    .build()?
            }
        };
        exporter.set_resource(resource);
        Ok(Self { exporter, http_failure })
    }

    /// Sends spans, with up to three retries where OTLP allows them. A collector that hangs makes this hang too.
    pub async fn export(&self, spans: Vec<SpanData>) -> anyhow::Result<()> {
        self.exporter
            .export(spans)
            .await
            .map_err(|error| match (self.http_failure.lock().take(), error) {
                (Some(reason), _) | (None, OTelSdkError::InternalFailure(reason)) => anyhow!(reason),
                (None, error) => error.into(),
            })
    }
}

#[tonic::async_trait]
impl HttpClient for Http {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let response = self
            .post(request.into_body())
            .await
            .map_err(|error| anyhow::Error::new(error.without_url()));
        *self.failure.lock() = response.as_ref().err().map(|error| format!("{error:#}"));
        Ok(response?)
    }
}

impl Http {
    async fn post(&self, body: Bytes) -> reqwest::Result<Response<Bytes>> {
        let request = self.client.post(self.endpoint.clone()).headers(self.headers.clone());
        let mut received = request
            .header(CONTENT_TYPE, "application/x-protobuf")
            .body(body)
            .send()
            .await?;
        let mut bytes = 0;
        while bytes <= RESPONSE_BYTES_MAX
            && let Some(chunk) = received.chunk().await?
        {
            bytes += chunk.len();
        }
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = received.status();
        *response.headers_mut() = std::mem::take(received.headers_mut());
        Ok(response)
    }
}

/// Returns a gRPC channel that connects on first use, and again after its connection breaks.
fn channel(endpoint: &Url, mut tls: ClientConfig) -> anyhow::Result<Channel> {
    tls.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    let tls = (endpoint.scheme() == "https").then(|| TlsConnector::from(Arc::new(tls)));
    let host = endpoint
        .host_str()
        .unwrap_or_default()
        .trim_matches(['[', ']'])
        .to_owned();
    let port = endpoint.port_or_known_default().unwrap_or_default();
    let connector = tower::service_fn(move |_: Uri| connect(host.clone(), port, tls.clone()));
    // With an https endpoint, tonic would add TLS of its own. So the endpoint uses http, and `connect` adds TLS.
    let plain: Uri = format!("http://{}", &endpoint[Position::BeforeHost..Position::AfterPort]).parse()?;
    let origin = endpoint.origin().ascii_serialization().parse()?;
    Ok(Endpoint::from(plain)
        .origin(origin)
        .connect_with_connector_lazy(connector))
}

async fn connect(host: String, port: u16, tls: Option<TlsConnector>) -> anyhow::Result<TokioIo<Stream>> {
    let tcp = connect_tcp(&host, port).await.map_err(anyhow::Error::msg)?;
    tcp.set_nodelay(true)?;
    let stream: Stream = match tls {
        Some(tls) => {
            let timed_out = format!("the TLS handshake with the trace collector {host}:{port} timed out");
            let handshake = timeout(HANDSHAKE_TIMEOUT, tls.connect(ServerName::try_from(host)?, tcp));
            Box::new(handshake.await.context(timed_out)??)
        }
        None => Box::new(tcp),
    };
    Ok(TokioIo::new(stream))
}
