//! The part of the console that needs no running node: its paths, its files and its security headers. `service.rs` uses
//! it both while the node starts and afterwards. The *public path* is the prefix of all of the console's URLs
//! (`--ui-public-path`).

use bristlecone_proto::reply::{code, plain};
use bytes::Bytes;
use http::header::{ALLOW, CONTENT_SECURITY_POLICY, LOCATION, REFRESH};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};

use super::files::{Files, INDEX};
use super::{ConsoleOptions, Response};
use crate::http::{Format, response};

const FIXED_HEADERS: [(&str, &str); 4] = [
    ("x-frame-options", "DENY"),
    // URLs contain workflow ids. With `no-referrer`, browsers would also hide the origin of our own requests.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];
/// How often the page of a starting node reloads itself.
const REFRESH_SECONDS: u16 = 2;

/// The console of one node, as a browser sees it.
#[derive(Debug)]
pub(super) struct Site {
    pub options: ConsoleOptions,
    files: Files,
    /// The headers of every response.
    headers: HeaderMap,
}

/// The destination of a request.
pub(super) enum Target<'a> {
    /// The path is outside the public path, and this is the response.
    Outside(Response),
    /// A file, by its path below `/assets/`.
    Asset(&'a str),
    /// A route of the JSON API.
    Api,
    /// An endpoint of the console, by its path below `/console/`.
    Console(&'a str),
    /// Any other path, which the console's script resolves.
    Page,
}

impl Site {
    pub fn new(options: ConsoleOptions) -> Self {
        let codec = options.codec_origin().map_or_default(|origin| format!(" {origin}"));
        let policy = format!(
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
             connect-src 'self'{codec}; base-uri 'self'; form-action 'self'; frame-ancestors 'none'; \
             require-trusted-types-for 'script'"
        );
        let fixed = FIXED_HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let mut headers = HeaderMap::from_iter(fixed);
        headers.insert(
            CONTENT_SECURITY_POLICY,
            policy.parse().expect("the options validate the codec's origin"),
        );
        Self {
            files: Files::new(options.base()),
            options,
            headers,
        }
    }

    /// Returns the destination of a request for `path`, which includes the public path.
    pub fn target<'a>(&self, path: &'a str) -> Target<'a> {
        let base = self.options.base();
        let Some(inner) = path.strip_prefix(base) else {
            return Target::Outside(if path == "/" || path == base.trim_end_matches('/') {
                redirect(base)
            } else {
                self.notice(
                    StatusCode::NOT_FOUND,
                    "Page not found",
                    &format!("The console is at {base}."),
                )
            });
        };
        match inner.split_once('/') {
            Some(("assets", path)) => Target::Asset(path),
            Some(("api", _)) => Target::Api,
            Some(("console", path)) => Target::Console(path),
            _ => Target::Page,
        }
    }

    /// Responds with the file at `path` below `/assets/`.
    pub fn file(&self, path: &str, head: &Parts) -> Response {
        if !matches!(head.method, Method::GET | Method::HEAD) {
            return method_not_allowed("GET, HEAD");
        }
        self.files.respond(path, &head.headers).unwrap_or_else(not_found)
    }

    /// Responds with the page that loads the console.
    pub fn page(&self, head: &Parts) -> Response {
        self.file(INDEX, head)
    }

    /// Responds for a node that does not serve calls yet. The page turns into the console when it does.
    pub fn while_starting(&self, head: &Parts, reason: &str) -> Response {
        match self.target(head.uri.path()) {
            Target::Outside(response) => response,
            Target::Asset(path) => self.file(path, head),
            Target::Api | Target::Console(_) => response::error(plain(code::UNAVAILABLE, reason), Format::DEFAULT),
            Target::Page => {
                let mut page = self.notice(StatusCode::SERVICE_UNAVAILABLE, "This node is not ready yet", reason);
                page.headers_mut().insert(REFRESH, REFRESH_SECONDS.into());
                page
            }
        }
    }

    /// Returns a page without a script, for a request that the console's script cannot report on.
    pub fn notice(&self, status: StatusCode, title: &'static str, text: &str) -> Response {
        let base = self.options.base();
        let text = escape(text);
        let page = format!(
            "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <title>{title} · Bristlecone</title>\n<link rel=\"icon\" href=\"data:,\">\n\
             <link rel=\"stylesheet\" href=\"{base}assets/styles/notice.css\">\n\
             <main>\n<h1>{title}</h1>\n<p>{text}</p>\n<p><a href=\"{base}\">Open the console</a></p>\n</main>\n"
        );
        response::of(status, "text/html; charset=utf-8", page.into())
    }

    /// Adds the security headers.
    pub fn protect(&self, mut response: Response) -> Response {
        response.headers_mut().extend(self.headers.clone());
        response
    }
}

/// Returns a redirect that browsers follow with `GET`. `location` must be a serialized URL or a part of one.
pub(super) fn redirect(location: &str) -> Response {
    let mut response = response::of(StatusCode::SEE_OTHER, "text/plain", Bytes::new());
    response.headers_mut().extend(
        location
            .parse::<HeaderValue>()
            .ok()
            .map(|location| (LOCATION, location)),
    );
    response
}

pub(super) fn not_found() -> Response {
    response::error(plain(code::NOT_FOUND, "Not Found"), Format::DEFAULT)
}

pub(super) fn method_not_allowed(allowed: &'static str) -> Response {
    let mut response = response::error(plain(code::UNIMPLEMENTED, "Method Not Allowed"), Format::DEFAULT);
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Escapes the text of an HTML element.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
