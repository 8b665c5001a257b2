//! The TLS settings of the client-facing listeners.

use std::path::PathBuf;

/// The files and policy of a TLS listener. The files are reloaded when they change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsOptions {
    /// PEM file with the server's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// PEM file with the server's private key.
    pub key: PathBuf,
    /// PEM file with the CAs that client certificates must chain to. With `None`, clients are not asked for one.
    pub client_ca: Option<PathBuf>,
    /// Whether a client must present a certificate. Applies only with `client_ca`.
    pub client_auth: ClientAuth,
    /// The oldest accepted protocol version.
    pub min_version: TlsVersion,
}

/// Whether clients must present a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAuth {
    /// A certificate is verified if the client presents one.
    #[default]
    Optional,
    /// The handshake fails without a valid certificate.
    Required,
}

/// A version of the TLS protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[value(name = "1.2")]
    #[serde(rename = "1.2")]
    V1_2,
    /// TLS 1.3.
    #[default]
    #[value(name = "1.3")]
    #[serde(rename = "1.3")]
    V1_3,
}
