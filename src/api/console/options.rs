//! The settings of the console's port, which come from the `--ui-*` flags. A *codec server* is Temporal's term for a
//! service that decodes payloads. The browser calls it directly.

use std::net::SocketAddr;

use anyhow::{Context, bail, ensure};
use serde::Serialize;
use url::{Host, Url};

/// Where and how a node serves the web console.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsoleOptions {
    /// The listen address. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Whether a free port is used if `listen` cannot be bound.
    pub may_use_free_port: bool,
    /// The prefix of all paths. It starts and ends with a slash, and needs no escaping in HTML or in a header.
    base: String,
    /// The codec server's URL as it was given, and its origin.
    codec: Option<(String, String)>,
    codec_auth: CodecAuth,
}

/// What a browser sends to the codec server to identify its user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct CodecAuth {
    /// The cookies that the browser has for the codec server.
    pub cookies: bool,
    /// The JWT with which the user signed in.
    pub token: bool,
}

impl ConsoleOptions {
    /// Validates the values of `--ui-public-path` and `--ui-codec-endpoint`.
    ///
    /// # Errors
    /// A value is invalid. The message names its flag.
    pub fn new(listen: SocketAddr, public_path: Option<&str>, codec_endpoint: Option<&str>) -> anyhow::Result<Self> {
        let base = base(public_path.unwrap_or_default()).context("--ui-public-path")?;
        let codec = codec_endpoint.map(codec).transpose().context("--ui-codec-endpoint")?;
        Ok(Self {
            listen,
            may_use_free_port: false,
            base,
            codec,
            codec_auth: CodecAuth::default(),
        })
    }

    /// Applies the value of `--ui-codec-auth`: `cookies`, `token`, or both with a comma between them.
    ///
    /// # Errors
    /// The value is invalid, there is no codec server, or a credential would cross the network unencrypted.
    pub fn with_codec_auth(mut self, methods: &str) -> anyhow::Result<Self> {
        let origin = self
            .codec_origin()
            .context("--ui-codec-auth needs --ui-codec-endpoint")?;
        ensure!(
            is_confidential(origin),
            "--ui-codec-auth needs a codec server with https://, or on loopback"
        );
        for method in methods.split(',') {
            match method.trim() {
                "cookies" => self.codec_auth.cookies = true,
                "token" => self.codec_auth.token = true,
                other => bail!("--ui-codec-auth: {other:?} is neither cookies nor token"),
            }
        }
        Ok(self)
    }

    /// Returns the URL at which a browser on this machine opens the console, once it is bound to `address`.
    pub fn url(&self, address: SocketAddr, has_tls: bool) -> String {
        let scheme = if has_tls { "https" } else { "http" };
        let host = if address.ip().is_unspecified() {
            format!("localhost:{}", address.port())
        } else {
            address.to_string()
        };
        format!("{scheme}://{host}{}", self.base.trim_end_matches('/'))
    }

    /// Returns the prefix of all paths, which starts and ends with a slash.
    pub(super) fn base(&self) -> &str {
        &self.base
    }

    /// Returns the codec server's URL, in which the browser replaces `{namespace}`.
    pub(super) fn codec_endpoint(&self) -> Option<&str> {
        self.codec.as_ref().map(|(endpoint, _)| endpoint.as_str())
    }

    pub(super) fn codec_origin(&self) -> Option<&str> {
        self.codec.as_ref().map(|(_, origin)| origin.as_str())
    }

    pub(super) fn codec_auth(&self) -> CodecAuth {
        self.codec_auth
    }
}

fn base(path: &str) -> anyhow::Result<String> {
    let mut base = "/".to_owned();
    for segment in path.split('/').filter(|segment| !segment.is_empty()) {
        ensure!(
            is_plain(segment, "-._~") && !matches!(segment, "." | ".."),
            "{path:?} is not a path such as /temporal, with only letters, digits and -._~ between its slashes"
        );
        base.extend([segment, "/"]);
    }
    Ok(base)
}

fn codec(endpoint: &str) -> anyhow::Result<(String, String)> {
    let url = Url::parse(endpoint)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.context("it is not a URL that starts with http:// or https://")?;
    ensure!(
        url.username().is_empty() && url.password().is_none() && url.query().is_none() && url.fragment().is_none(),
        "the URL must not have a user name, a password, a query or a fragment"
    );
    let fits_policy = match url.host() {
        Some(Host::Domain(name)) => is_plain(name, "-."),
        Some(Host::Ipv4(_)) => true,
        Some(Host::Ipv6(_)) | None => false,
    };
    ensure!(
        fits_policy,
        "a content security policy can only allow a host that is a DNS name or an IPv4 address"
    );
    Ok((
        endpoint.trim().trim_end_matches('/').to_owned(),
        url.origin().ascii_serialization(),
    ))
}

fn is_confidential(origin: &str) -> bool {
    Url::parse(origin).is_ok_and(|url| match url.host() {
        _ if url.scheme() == "https" => true,
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(_)) | None => false,
    })
}

fn is_plain(text: &str, punctuation: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_path_is_normalized_and_needs_no_escaping() {
        for (path, expected) in [("", "/"), ("/", "/"), ("ui", "/ui/"), ("//a/b.c/", "/a/b.c/")] {
            assert_eq!(base(path).expect(path), expected);
        }
        for path in [
            "/a/..",
            "/\"><script>",
            "/a b",
            "/a;b",
            "/a?b",
            "/\\evil.example",
            "https://a.example/ui",
        ] {
            assert!(base(path).is_err(), "{path}");
        }
    }

    #[test]
    fn a_codec_endpoint_cannot_extend_the_content_security_policy() {
        let (endpoint, origin) = codec("https://codec.example:8081/{namespace}/").expect("valid");
        assert_eq!(endpoint, "https://codec.example:8081/{namespace}");
        assert_eq!(origin, "https://codec.example:8081");
        for endpoint in [
            "codec:1",
            "https://*.example",
            "https://a;script-src",
            "http://me:pw@a",
            "http://[::1]",
        ] {
            assert!(codec(endpoint).is_err(), "{endpoint}");
        }
    }
}
