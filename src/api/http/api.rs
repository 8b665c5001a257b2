//! Serves the JSON API: converts a request to protobuf, passes it through admission, and converts the response. The
//! HTTP port and the console both call it.

use std::collections::HashMap;

use bristlecone_base::memory;
use bristlecone_base::traces::propagation::{TRACEPARENT, TRACESTATE};
use bristlecone_proto::reply::{code, invalid_argument, plain};
use bristlecone_runtime::compute;
use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use percent_encoding::percent_decode_str;

use super::json::{self, Format};
use super::response;
use super::routes::{Match, Route, Routes};
use super::transfer::Transfer;
use crate::auth::Origin;
use crate::connection::{Client, Sender};
use crate::frontend::admission::{AdmittedCall, Endpoint};
use crate::frontend::{CallMetadata, Frontend, Result, SERVER_VERSION, rpcs};
use crate::grpc::{headers, request_bytes_max};

/// The request headers that become metadata of the call. Other headers do so only if their names start with
/// [`METADATA_PREFIX`].
const FORWARDED_HEADERS: [&str; 7] = [
    "authorization",
    "authorization-extras",
    "client-name",
    "client-version",
    "grpc-timeout",
    TRACEPARENT,
    TRACESTATE,
];
const METADATA_PREFIX: &str = "grpc-metadata-";
/// The client name of a call that has none, as in Temporal.
const CLIENT_NAME_DEFAULT: &str = "temporal-server-http";
/// The parameters that select the format of the response.
const PRETTY: &str = "pretty";
const NO_SHORTHAND: &str = "noPayloadShorthand";
/// Maximum size of a query string that is sent as a form.
const FORM_BYTES_MAX: usize = 256 << 10;
/// Largest input that is converted in about a millisecond. A larger one runs as CPU-bound work, so that it does not
/// delay Raft.
const SHORT_BYTES: usize = 16 << 10;

/// The JSON API of one node.
pub(crate) struct Api {
    frontend: Frontend,
    /// By gRPC path.
    endpoints: HashMap<String, Endpoint>,
}

/// A request that matched a route.
struct Request<'a> {
    head: &'a Parts,
    found: Match<'a>,
    /// Whether the body continues the query string.
    is_form: bool,
    body_format: Format,
    response_format: Format,
}

impl Api {
    /// Creates the API. The metrics recorder must already be installed.
    pub fn new(frontend: Frontend) -> Self {
        Self {
            frontend,
            endpoints: rpcs::all()
                .map(|rpc| (rpc.method().path(), Endpoint::new(rpc)))
                .collect(),
        }
    }

    /// Serves a request. A path that is not a route gets `NOT_FOUND`.
    pub async fn handle(&self, head: &Parts, transfer: &mut Transfer) -> http::Response<Bytes> {
        let media_type = header(head, CONTENT_TYPE.as_str()).and_then(|text| text.parse::<mime::Mime>().ok());
        let media_type = media_type.as_ref().map_or("", mime::Mime::essence_str);
        let body_format = Format::named(media_type).unwrap_or(Format::DEFAULT);
        let response_format = requested_format(head).unwrap_or(body_format);
        let has_form = head.method == Method::POST && media_type == mime::APPLICATION_WWW_FORM_URLENCODED.essence_str();
        let outcome = match find_route(head, has_form) {
            Ok(found) => {
                let is_form = has_form && !found.route.has_body;
                self.call(
                    &Request {
                        head,
                        found,
                        is_form,
                        body_format,
                        response_format,
                    },
                    transfer,
                )
                .await
            }
            Err(rejection) => Err(rejection),
        };
        match outcome {
            Ok(body) => response::of(StatusCode::OK, response_format.media_type(), body),
            Err(rejection) => response::error(rejection, response_format),
        }
    }

    /// Serves a request whose body is the canonical JSON for the RPC `name`, which may be one of the admin service.
    pub async fn handle_named(&self, name: &str, head: &Parts, transfer: &mut Transfer) -> http::Response<Bytes> {
        let format = Format::CANONICAL;
        let outcome = match Route::named(name) {
            None => Err(plain(
                code::NOT_FOUND,
                "this node has no RPC of that name; if the node was upgraded or rolled back, reload the page",
            )),
            Some(route) => {
                let found = Match {
                    route,
                    parameters: Vec::new(),
                };
                let request = Request {
                    head,
                    found,
                    is_form: false,
                    body_format: format,
                    response_format: format,
                };
                self.call(&request, transfer).await
            }
        };
        let mut response = match outcome {
            Ok(body) => response::of(StatusCode::OK, format.media_type(), body),
            Err(rejection) => response::error(rejection, format),
        };
        // The caller has not asked for a variant, so it expects the usual media type.
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(Format::DEFAULT.media_type()));
        response
    }

    async fn call(&self, request: &Request<'_>, transfer: &mut Transfer) -> Result<Bytes> {
        let path = request.found.route.grpc_path();
        let endpoint = self
            .endpoints
            .get(&path)
            .ok_or_else(|| plain(code::NOT_FOUND, "Not Found"))?;
        metrics::counter!("http_service_requests", "operation" => path).increment(1);
        let forwarded = forwarded_headers(&request.head.headers);
        let extensions = &request.head.extensions;
        let polls_end = extensions.get::<Client>().and_then(Client::polls_end);
        let metadata = CallMetadata {
            polls_end,
            ..headers::metadata(&forwarded)
        };
        if metadata.timeout.is_none()
            && let Some(timeout) = header(request.head, "grpc-timeout")
        {
            return Err(invalid_argument(format!("invalid grpc-timeout: {timeout:.32}")));
        }
        let admission = endpoint
            .admit(&self.frontend, &metadata, Origin::of(&forwarded, extensions))
            .await;
        admission
            .run(|call| request.exchange(call, transfer, self.frontend.extra_request_bytes()))
            .await
    }
}

impl Request<'_> {
    async fn exchange(&self, mut call: AdmittedCall, transfer: &mut Transfer, extra_bytes: usize) -> Result<Bytes> {
        // JSON has payloads in Base64, which takes four bytes for every three.
        let bytes_max =
            request_bytes_max(&call, extra_bytes / 3 * 4).min(if self.is_form { FORM_BYTES_MAX } else { usize::MAX });
        let body = transfer.read_json(bytes_max, Sender::of(call.caller())).await?;
        // Charge four times the body: the body, its protobuf encoding, and two copies of the value that is being
        // converted.
        let scratch = memory::scratch(4 * body.len())?;
        let (encoded, unused) = convert(body.len(), || self.encode(&body, bytes_max)).map_err(invalid_argument)?;
        if let Some(name) = unused
            .into_iter()
            .find(|name| ![PRETTY, NO_SHORTHAND].contains(&name.as_str()))
        {
            call.note_unknown_parameter(&name);
        }
        drop((body, scratch));
        let memory = call.memory();
        let response = call.handle_encoded(encoded.into()).await?;
        let message = self.found.route.rpc.output();
        let json = convert(response.len(), || {
            json::encode(&message, &response, self.response_format)
        })?;
        transfer.hold(memory.take_response());
        Ok(json)
    }

    /// Builds the protobuf request. The fields in the path take precedence. Also returns the names in the query string
    /// that set no field.
    fn encode(&self, body: &[u8], bytes_max: usize) -> std::result::Result<(Vec<u8>, Vec<String>), String> {
        let message = self.found.route.rpc.input();
        let query = self.head.uri.query().unwrap_or_default().as_bytes();
        let mut encoded = Vec::new();
        let unused = if self.found.route.has_body {
            encoded = json::decode(&message, body, self.body_format.has_shorthand, bytes_max)?;
            form_urlencoded::parse(query)
                .map(|(name, _)| name.into_owned())
                .collect()
        } else {
            let form = if self.is_form { body } else { &[] };
            json::append_query(&message, &[query, form].join(&b'&'), &mut encoded)?
        };
        for (name, value) in &self.found.parameters {
            let value = percent_decode_str(value).decode_utf8();
            let value = value.map_err(|error| format!("type mismatch, parameter: {name}, error: {error}"))?;
            json::append_path(&message, name, &value, &mut encoded)?;
        }
        Ok((encoded, unused))
    }
}

/// Finds the route of a request. A client whose query string is too long for a URL may post it as a form instead.
fn find_route(head: &Parts, has_form: bool) -> Result<Match<'_>> {
    let routes = Routes::get();
    let path = head.uri.path();
    let overridden = if has_form {
        header(head, "x-http-method-override")
    } else {
        None
    };
    let overridden = overridden.and_then(|method| method.to_ascii_uppercase().parse::<Method>().ok());
    let mut found = routes.find(overridden.as_ref().unwrap_or(&head.method), path);
    if has_form && found.is_none() {
        found = routes.find(&Method::GET, path);
    }

    found.ok_or_else(|| {
        if routes.has_path(path) {
            plain(code::UNIMPLEMENTED, "Method Not Allowed")
        } else {
            plain(code::NOT_FOUND, "Not Found")
        }
    })
}

/// Returns the format that the query string or the `Accept` header selects for the response.
fn requested_format(head: &Parts) -> Option<Format> {
    let query = head.uri.query().unwrap_or_default().as_bytes();
    let has = |flag: &str| form_urlencoded::parse(query).any(|(name, _)| name == flag);
    let format = Format {
        is_pretty: has(PRETTY),
        has_shorthand: !has(NO_SHORTHAND),
    };
    let accepted = || {
        head.headers
            .get_all(ACCEPT)
            .iter()
            .find_map(|value| Format::named(value.to_str().ok()?))
    };
    if format == Format::DEFAULT {
        accepted()
    } else {
        Some(format)
    }
}

fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let mut forwarded = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str();
        let own = if FORWARDED_HEADERS.contains(&name) {
            Some(name)
        } else {
            name.strip_prefix(METADATA_PREFIX)
        };
        if let Some(name) = own.and_then(|name| name.parse::<HeaderName>().ok()) {
            forwarded.append(name, value.clone());
        }
    }
    for (name, default) in [("client-name", CLIENT_NAME_DEFAULT), ("client-version", SERVER_VERSION)] {
        forwarded.entry(name).or_insert(HeaderValue::from_static(default));
    }
    forwarded
}

fn header<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

fn convert<T>(input_bytes: usize, conversion: impl FnOnce() -> T) -> T {
    if input_bytes <= SHORT_BYTES {
        conversion()
    } else {
        compute(conversion)
    }
}
