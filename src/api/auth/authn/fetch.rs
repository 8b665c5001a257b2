//! Fetches an issuer's key set from a file, a URL, or the URL that OpenID Connect discovery names. Also finds
//! the endpoints at which the console signs its users in. `key_source.rs` calls it for the keys, and `sso.rs` for the
//! endpoints.
//!
//! # Contract
//! A fetch is limited in time and size. Neither a redirect nor a discovery document can lead to a file, or from https
//! to plain http unless the operator allows that. The CA file is read for each fetch, so it needs no reloading.

use std::fmt::{self, Display, Formatter};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bristlecone_base::tls::reload::Files;
use bristlecone_base::tls::unix_now;
use bristlecone_runtime::Tasks;
use reqwest::Client;
use reqwest::redirect::Policy;
use rustls::RootCertStore;
use serde::Deserialize;
use tokio::sync::Semaphore;
use url::{Host, Url};

use super::jwks::{self, PublicKey};

/// Timeout of a whole fetch, including discovery.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const REDIRECTS_MAX: usize = 3;

/// Where a key set is found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Address {
    File(PathBuf),
    Url(Url),
    /// The URL of the discovery document, and the issuer that the document must name.
    Discovery(Url, String),
}

/// An address, and the rules for connecting to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyLocation {
    address: Address,
    /// Replaces the system's root certificates.
    ca_file: Option<PathBuf>,
    plain_http: PlainHttp,
}

/// The hosts that may be reached without TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PlainHttp {
    Never,
    Loopback,
    Anywhere,
}

/// The endpoints of an OpenID Connect provider, and a client that trusts its certificate.
#[derive(Debug)]
pub(super) struct Provider {
    pub client: Client,
    pub authorization_endpoint: Url,
    pub token_endpoint: Url,
    /// Whether a client may send its secret with HTTP basic authentication. Otherwise the secret goes into the body of
    /// the request.
    pub accepts_basic_auth: bool,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Address {
    /// Parses an entry of `jwks-uris`.
    pub fn key_set(uri: &str) -> anyhow::Result<Self> {
        let url = parse_url(uri)?;
        if url.scheme() != "file" {
            return Ok(Self::Url(url));
        }
        url.to_file_path()
            .map(Self::File)
            .map_err(|()| anyhow!("{url} is not an absolute path: file:///dir/keys.json"))
    }

    /// Returns the address of an issuer's discovery document.
    pub fn discovery(issuer: &str) -> anyhow::Result<Self> {
        let url = parse_url(&format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        ))?;
        Ok(Self::Discovery(url, issuer.to_string()))
    }
}

impl KeyLocation {
    /// Checks that the address is allowed and that its local files are valid. Blocks the calling thread.
    pub fn new(address: Address, ca_file: Option<PathBuf>, allow_http: bool) -> anyhow::Result<Self> {
        let mut plain_http = if allow_http {
            PlainHttp::Anywhere
        } else {
            PlainHttp::Never
        };
        match &address {
            Address::File(path) => drop(read_key_set(path)?),
            Address::Url(url) | Address::Discovery(url, _) => {
                if url.scheme() == "http" && !allow_http {
                    plain_http = PlainHttp::Loopback;
                }
                plain_http.check(url)?;
            }
        }
        if let Some(path) = &ca_file {
            read_authorities(path).context("ca-file")?;
        }
        Ok(Self {
            address,
            ca_file,
            plain_http,
        })
    }

    /// Returns the usable keys. A file read that hangs keeps its thread even after the timeout, so each read takes a
    /// permit from `threads`, which limits the number of threads that can hang.
    pub async fn fetch(&self, tasks: &Tasks, threads: &Arc<Semaphore>) -> anyhow::Result<Vec<PublicKey>> {
        let fetch = async {
            let permit = Arc::clone(threads).acquire_owned().await?;
            let (url, issuer) = match self.address.clone() {
                Address::File(path) => return tasks.blocking(move || (read_key_set(&path), permit).0).await,
                Address::Url(url) => (url, None),
                Address::Discovery(url, issuer) => (url, Some(issuer)),
            };
            let location = self.clone();
            let is_local = is_loopback(&url);
            let client = tasks.blocking(move || (location.client(is_local), permit).0).await?;
            let url = match issuer {
                Some(issuer) => self.endpoint("jwks_uri", Some(discover(&client, url, &issuer).await?.jwks_uri))?,
                None => url,
            };
            jwks::parse(&get(&client, url.clone()).await?).context(url)
        };
        tokio::time::timeout(FETCH_TIMEOUT, fetch)
            .await
            .map_err(|_| anyhow!("timed out after {FETCH_TIMEOUT:?}"))?
    }

    /// Reads the discovery document at this location. The caller limits the time. `threads` is as for [`Self::fetch`].
    pub async fn provider(&self, tasks: &Tasks, threads: &Arc<Semaphore>) -> anyhow::Result<Provider> {
        let Address::Discovery(url, issuer) = &self.address else {
            bail!("{self} is not a discovery document")
        };
        let permit = Arc::clone(threads).acquire_owned().await?;
        let location = self.clone();
        let is_local = is_loopback(url);
        let client = tasks.blocking(move || (location.client(is_local), permit).0).await?;
        let document = discover(&client, url.clone(), issuer).await?;
        let methods = document.token_endpoint_auth_methods_supported;
        Ok(Provider {
            client,
            authorization_endpoint: self.endpoint("authorization_endpoint", document.authorization_endpoint)?,
            token_endpoint: self.endpoint("token_endpoint", document.token_endpoint)?,
            accepts_basic_auth: methods.is_none_or(|methods| methods.iter().any(|name| name == "client_secret_basic")),
        })
    }

    /// Checks the URL that a discovery document has under `name`.
    fn endpoint(&self, name: &str, url: Option<String>) -> anyhow::Result<Url> {
        let url = parse_url(&url.unwrap_or_default()).with_context(|| format!("the provider's {name}"))?;
        self.plain_http.check(&url)?;
        Ok(url)
    }

    /// Builds an HTTP client, which bypasses any proxy if `is_local`. Reads root certificates, which blocks the calling
    /// thread.
    fn client(&self, is_local: bool) -> anyhow::Result<Client> {
        let mut roots = RootCertStore::empty();
        match &self.ca_file {
            Some(path) => roots = read_authorities(path)?,
            None => drop(roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs)),
        }
        let plain_http = self.plain_http;
        let redirects = Policy::custom(move |attempt| match plain_http.check(attempt.url()) {
            Ok(()) if attempt.previous().len() <= REDIRECTS_MAX => attempt.follow(),
            Ok(()) => attempt.error("too many redirects"),
            Err(error) => attempt.error(error),
        });
        let client = bristlecone_base::tls::http_client(bristlecone_base::tls::trusting(roots)?).redirect(redirects);
        Ok(if is_local { client.no_proxy() } else { client }.build()?)
    }
}

impl Display for KeyLocation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.address {
            Address::File(path) => write!(f, "{}", path.display()),
            Address::Url(url) | Address::Discovery(url, _) => write!(f, "{url}"),
        }
    }
}

impl PlainHttp {
    fn check(self, url: &Url) -> anyhow::Result<()> {
        match (url.scheme(), self) {
            ("https", _) | ("http", Self::Anywhere) => Ok(()),
            ("http", Self::Loopback) if is_loopback(url) => Ok(()),
            ("http", _) => {
                bail!("{url} has no TLS, so an attacker could substitute keys; use https, or set allow-http = true")
            }
            _ => bail!("{url} must start with https://"),
        }
    }
}

async fn discover(client: &Client, url: Url, issuer: &str) -> anyhow::Result<DiscoveryDocument> {
    let document: DiscoveryDocument = serde_json::from_slice(&get(client, url).await?)
        .map_err(|_| anyhow!("it is not an OpenID Connect discovery document; set jwks-uris instead"))?;
    ensure!(
        document.issuer == issuer,
        "the provider calls itself {:?}; set issuer to exactly that, or set jwks-uris",
        super::shorten(&document.issuer)
    );
    Ok(document)
}

async fn get(client: &Client, url: Url) -> anyhow::Result<Vec<u8>> {
    let response = client
        .get(url.clone())
        .header("accept", "application/json, */*")
        .send()
        .await?;
    ensure!(response.status().is_success(), "{url} returned {}", response.status());
    read_body(response).await
}

/// Reads the body of a provider's response, within the size limit.
pub(super) async fn read_body(mut response: reqwest::Response) -> anyhow::Result<Vec<u8>> {
    let url = response.url().clone();
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        ensure!(
            body.len() + chunk.len() <= RESPONSE_BYTES_MAX,
            "{url} is larger than {RESPONSE_BYTES_MAX} bytes"
        );
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

fn read_key_set(path: &Path) -> anyhow::Result<Vec<PublicKey>> {
    let read = || jwks::parse(bristlecone_base::config_file::read_file(path)?.as_bytes());
    read().with_context(|| format!("key set {}", path.display()))
}

fn read_authorities(path: &Path) -> anyhow::Result<RootCertStore> {
    Files::read([path])?.pem(path).authorities(unix_now())
}

/// Parses a URL. Rejects a URL with credentials, because URLs appear in the log.
pub(super) fn parse_url(text: &str) -> anyhow::Result<Url> {
    let url = Url::parse(text).context("it is not a URL")?;
    ensure!(
        url.username().is_empty() && url.password().is_none(),
        "a URL must not contain a user name or password"
    );
    Ok(url)
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}
