//! Keeps a web page from using its visitor's browser to call the server. The HTTP port and the console [`check`] every
//! request first.
//!
//! # Contract
//! - A page can make a browser send a simple `POST` anywhere, with the browser's client certificate. Requests that may
//!   change something are therefore rejected if the browser marks them as coming from another origin.
//! - A page whose DNS name is changed to resolve to this machine counts as the same origin. A port that relies on being
//!   reachable only from this machine therefore accepts only host names that no DNS server controls.

use std::net::IpAddr;

use bristlecone_base::tls::Listener;
use bristlecone_proto::reply::{code, plain};
use http::header::{AUTHORIZATION, HOST, ORIGIN};
use http::request::Parts;
use http::uri::Authority;

use crate::auth::Guard;
use crate::frontend::Result;

/// Checks a request's host and origin. `allowed_hosts` is `frontend.httpAllowedHosts`. If that is empty,
/// `is_local_only` says whether the port has no protection other than its loopback address.
///
/// # Errors
/// `PERMISSION_DENIED` if the host is not allowed, or the request is a cross-origin write.
pub(crate) fn check(head: &Parts, allowed_hosts: &[String], is_local_only: bool) -> Result<()> {
    let host = head
        .uri
        .authority()
        .map(Authority::as_str)
        .or_else(|| head.headers.get(HOST)?.to_str().ok());
    let host = host.unwrap_or_default();
    let is_allowed = match allowed_hosts {
        [] => !is_local_only || needs_no_dns(host),
        patterns => patterns.iter().any(|pattern| matches(pattern, host)),
    };
    let (reason, message) = if !is_allowed {
        ("host", "Host not allowed")
    } else if !head.method.is_safe() && is_cross_origin(head, host) {
        ("origin", "Cross-origin request not allowed")
    } else {
        return Ok(());
    };
    metrics::counter!("http_requests_blocked", "reason" => reason).increment(1);
    Err(plain(code::PERMISSION_DENIED, message))
}

/// Returns whether a port has no protection other than its loopback address.
pub(crate) fn is_local_only(listener: &Listener, guard: &Guard) -> bool {
    let is_loopback = listener
        .socket
        .local_addr()
        .is_ok_and(|address| address.ip().to_canonical().is_loopback());
    is_loopback && listener.tls.is_none() && !guard.is_enforcing()
}

fn needs_no_dns(host: &str) -> bool {
    host.parse::<Authority>().is_ok_and(|authority| {
        let name = authority.host().to_ascii_lowercase();
        name == "localhost" || name.ends_with(".localhost") || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}

/// Matches all of `text` against a pattern in which `*` stands for any characters.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = text.strip_prefix(prefix).and_then(|text| text.strip_suffix(suffix));
    between
        .and_then(|text| {
            middle
                .split('*')
                .try_fold(text, |text, part| Some(text.split_once(part)?.1))
        })
        .is_some()
}

fn is_cross_origin(head: &Parts, host: &str) -> bool {
    let header = |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    // A request with a bearer token is not forged. A browser adds no such token by itself, and sends another origin's
    // token only if a proxy has allowed that origin.
    if header(AUTHORIZATION.as_str()).is_some_and(|value| value.starts_with("Bearer ")) {
        return false;
    }
    match (header("sec-fetch-site"), header(ORIGIN.as_str())) {
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin.split_once("://").is_none_or(|(_, authority)| authority != host),
        (None, None) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(method: &str, headers: &[(&str, &str)]) -> Parts {
        let request = http::Request::builder().method(method).uri("/");
        let request = headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value));
        request.body(()).expect("valid").into_parts().0
    }

    #[test]
    fn an_unprotected_local_port_accepts_only_names_without_dns() {
        let accepts = |host, is_local_only| check(&head("GET", &[("host", host)]), &[], is_local_only).is_ok();
        for host in [
            "localhost",
            "LocalHost:7243",
            "app.localhost:1",
            "127.0.0.1:7243",
            "[::1]:7243",
        ] {
            assert!(accepts(host, true), "{host}");
        }
        for host in [
            "evil.example",
            "127.0.0.1.evil.example",
            "localhost.evil.example:7243",
            "notlocalhost",
            "",
        ] {
            assert!(!accepts(host, true) && accepts(host, false), "{host}");
        }
    }

    #[test]
    fn configured_patterns_match_the_whole_host() {
        let allowed = ["api.example".to_owned(), "*.shop.*:7243".to_owned(), "ab*ba".to_owned()];
        let accepts = |host| check(&head("GET", &[("host", host)]), &allowed, true).is_ok();
        assert!(["api.example", "eu.shop.example:7243", "abba"].into_iter().all(accepts));
        assert!(
            ![
                "api.example.evil",
                "api.example:1",
                "eu.shop.example",
                "aba",
                "localhost"
            ]
            .into_iter()
            .any(accepts)
        );
    }

    #[test]
    fn only_cross_origin_writes_are_rejected() {
        for (method, headers, is_accepted) in [
            ("POST", &[][..], true),
            ("POST", &[("origin", "http://localhost:1")][..], true),
            (
                "POST",
                &[("origin", "https://proxy.example"), ("sec-fetch-site", "same-origin")][..],
                true,
            ),
            (
                "POST",
                &[("origin", "https://app.example"), ("authorization", "Bearer key")][..],
                true,
            ),
            ("GET", &[("sec-fetch-site", "cross-site")][..], true),
            ("POST", &[("origin", "http://localhost:2")][..], false),
            (
                "POST",
                &[("origin", "null"), ("authorization", "Basic a2V5")][..],
                false,
            ),
            ("DELETE", &[("sec-fetch-site", "same-site")][..], false),
        ] {
            let head = head(method, &[headers, &[("host", "localhost:1")][..]].concat());
            assert_eq!(check(&head, &[], true).is_ok(), is_accepted, "{method} {headers:?}");
        }
    }
}
