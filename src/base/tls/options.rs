//! The TLS settings of the client-facing listeners.

use std::path::PathBuf;

/// The files and policy of a TLS listener. The files are reloaded when they change.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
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

impl TlsOptions {
    /// Returns the options of a listener with these PEM files, which accepts only TLS 1.3 and asks for no certificate.
    pub fn new(cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self {
            cert: cert.into(),
            key: key.into(),
            client_ca: None,
            client_auth: ClientAuth::default(),
            min_version: TlsVersion::default(),
        }
    }
}

/// Whether clients must present a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ClientAuth {
    /// A certificate is verified if the client presents one.
    #[default]
    Optional,
    /// The handshake fails without a valid certificate.
    Required,
}

/// A version of the TLS protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize, serde::Serialize)]
#[non_exhaustive]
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
