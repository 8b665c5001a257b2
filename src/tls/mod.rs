//! TLS for the client-facing listeners and for our own clients, built on rustls.

mod options;

pub use options::{ClientAuth, TlsOptions, TlsVersion};

/// The identity in a client certificate whose chain was verified in the TLS handshake.
///
/// Listeners attach it to each request of the connection, as the extension `Arc<ClientCertificate>`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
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
