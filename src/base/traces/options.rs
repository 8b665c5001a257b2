//! Where a node sends its spans, and which requests it traces.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use url::Url;

use super::collector::Credentials;

/// The tracing settings of a node.
#[derive(Clone)]
pub struct TraceOptions {
    /// The collector: `http` or `https`. For [`Protocol::HttpProtobuf`] it includes the path, such as `/v1/traces`.
    pub endpoint: Url,
    /// How spans are sent.
    pub protocol: Protocol,
    /// Sent with each export.
    pub headers: HeaderMap,
    /// A file with more headers, one `name=value` per line. They take precedence.
    pub headers_file: Option<PathBuf>,
    /// A PEM file with the CAs of the collector's certificate. `None` trusts those of the operating system.
    pub ca: Option<PathBuf>,
    /// The PEM files with a client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The time limit of one export, including its retries.
    pub timeout: Duration,
    /// Which requests are traced.
    pub sampling: Sampling,
    /// The node skips further requests while it produces more spans per second than this.
    pub spans_per_second: u32,
    /// Resource attributes to add or replace, such as `service.name`. Later ones take precedence.
    pub resource: Vec<(String, String)>,
}

/// A transport of OTLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Deserialize, serde::Serialize)]
#[non_exhaustive]
pub enum Protocol {
    /// gRPC, usually on port 4317.
    #[default]
    #[serde(rename = "grpc")]
    Grpc,
    /// Protobuf over HTTP, usually on port 4318.
    #[value(name = "http/protobuf")]
    #[serde(rename = "http/protobuf")]
    HttpProtobuf,
}

/// Selects the requests to trace.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Sampling {
    /// The share of requests, from 0 to 1.
    pub ratio: f64,
    /// Whether a caller that sends a trace context decides, instead of the ratio.
    pub is_parent_based: bool,
}

impl TraceOptions {
    /// Returns the default settings for a collector that speaks gRPC.
    pub fn new(endpoint: Url) -> Self {
        Self {
            endpoint,
            protocol: Protocol::Grpc,
            headers: HeaderMap::new(),
            headers_file: None,
            ca: None,
            identity: None,
            timeout: Duration::from_secs(10),
            sampling: Sampling {
                ratio: 1.0,
                is_parent_based: true,
            },
            spans_per_second: 2_000,
            resource: Vec::new(),
        }
    }

    /// Checks the files that the settings name, without contacting the collector.
    ///
    /// # Errors
    /// A file cannot be read, or is invalid.
    pub fn check_files(&self) -> anyhow::Result<()> {
        Credentials::load(self).map(drop)
    }

    /// Returns the collector's address for messages. It omits the path and the query, which may hold a secret.
    pub(super) fn collector(&self) -> String {
        self.endpoint.origin().ascii_serialization()
    }
}

impl fmt::Debug for TraceOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TraceOptions")
            .field("collector", &self.collector())
            .field("protocol", &self.protocol)
            .field("sampling", &self.sampling)
            .field("spans_per_second", &self.spans_per_second)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Grpc => "grpc",
            Self::HttpProtobuf => "http/protobuf",
        })
    }
}

/// Parses `name=value` entries whose values are percent-encoded, and skips blank ones.
///
/// # Errors
/// An entry is malformed. The message gives its position and not its text, which may be a secret.
pub fn parse_pairs<'a>(entries: impl Iterator<Item = &'a str>) -> anyhow::Result<Vec<(String, String)>> {
    let parse = |(entry, position): (&str, usize)| {
        let pair = entry.split_once('=').filter(|(name, _)| !name.trim().is_empty());
        let (name, value) = pair.with_context(|| format!("entry {position} is not NAME=VALUE"))?;
        let value = percent_decode_str(value.trim()).decode_utf8();
        let value = value.with_context(|| format!("the value of entry {position} is not UTF-8"))?;
        Ok((name.trim().to_owned(), value.into_owned()))
    };
    entries
        .zip(1..)
        .filter(|(entry, _)| !entry.trim().is_empty())
        .map(parse)
        .collect()
}

/// Parses entries as [`parse_pairs`] does, into headers.
///
/// # Errors
/// An entry is malformed, or cannot be sent as a header.
pub fn parse_headers<'a>(entries: impl Iterator<Item = &'a str>) -> anyhow::Result<HeaderMap> {
    const HEADERS_MAX: usize = 64;
    let pairs = parse_pairs(entries)?;
    ensure!(pairs.len() <= HEADERS_MAX, "there are more than {HEADERS_MAX} headers");
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        let name: HeaderName = name.parse().context("a header name contains invalid characters")?;
        let not_printable = || format!("the value of {name} is not printable ASCII");
        ensure!(value.is_ascii(), not_printable());
        let mut value = HeaderValue::from_str(&value).ok().with_context(not_printable)?;
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    Ok(headers)
}
