//! TLS for the client-facing listeners and for our own clients, built on rustls.

mod certificate;
pub mod client;
mod expiring_clients;
mod handshake;
mod options;
pub mod pem;
pub mod reload;
mod server;
mod verified;

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;

pub use certificate::{CertificateInfo, Purpose, format_time, unix_now};
pub use handshake::{Accepted, Port, accept};
pub use options::{ClientAuth, TlsOptions, TlsVersion};
pub use server::ServerTls;
pub use verified::VerifiedClient;

/// The name of HTTP/2 in TLS's protocol negotiation.
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
/// The first byte of a TLS record that holds an alert.
const ALERT_RECORD: u8 = 21;
/// The first byte of a TLS record that holds a handshake message.
const HANDSHAKE_RECORD: u8 = 22;

/// A bound client-facing port. Each of its connections must go through [`accept`].
#[derive(Debug)]
pub struct Listener {
    /// The listening socket.
    pub socket: TcpListener,
    /// `None` serves the port in plaintext.
    pub tls: Option<ServerTls>,
}

/// A connection, with or without TLS.
pub type Stream = Box<dyn Duplex>;

/// The traits that a [`Stream`] implements.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Returns the cryptography for rustls. It is never installed as the process's default, which belongs to the
/// application that embeds a node.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc would be a second cryptography library"
)]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| rustls::crypto::ring::default_provider().into());
    Arc::clone(&PROVIDER)
}

/// Returns the settings of a client that trusts `roots` and has no certificate of its own.
///
/// # Errors
/// The cryptography provider supports no safe TLS version.
pub fn trusting(roots: RootCertStore) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Returns the builder from which all our HTTP clients start.
///
/// It follows no redirect, which could take credentials to another server. It does not decompress, so that
/// `Content-Length` is the size of a body. It names itself, because some gateways reject requests that do not.
pub fn http_client(tls: ClientConfig) -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .redirect(reqwest::redirect::Policy::none());
    builder
        .no_gzip()
        .no_zstd()
        .user_agent(concat!("bristlecone/", env!("CARGO_PKG_VERSION")))
}

/// The identity in a client certificate whose chain was verified in the TLS handshake.
///
/// Listeners attach it to each request of the connection, as the extension `Arc<ClientCertificate>`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientCertificate {
    /// The subject's distinguished name, such as `CN=worker, O=Example`.
    pub subject: String,
    /// The subject's common name. Empty if there is none, or more than one.
    pub common_name: String,
    /// The DNS names among the subject alternative names.
    pub dns_names: Vec<String>,
    /// The URIs among the subject alternative names, such as SPIFFE ids.
    pub uris: Vec<String>,
    /// When the certificate expires, in seconds since the Unix epoch.
    pub not_after: i64,
    /// The certificate in DER encoding.
    pub der: Vec<u8>,
}

/// Returns the TLS error behind a failed read, write or handshake, unless the socket itself failed.
pub fn rustls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}
