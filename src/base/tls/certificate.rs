//! The fields of an X.509 certificate that we act on or show.
//!
//! The TLS listeners use them for expiry warnings and for the identity of clients.

use std::fmt;
use std::net::IpAddr;

use anyhow::Context;
use rustls::pki_types::UnixTime;
use x509_parser::extensions::GeneralName;
use x509_parser::x509::{AttributeTypeAndValue, RelativeDistinguishedName, X509Name};

/// A description of a certificate. Parsing verifies nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The subject's distinguished name, such as `CN=worker, O=Example`.
    pub subject: String,
    /// The subject's common name. Empty if there is none, or more than one.
    pub common_name: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The DNS names among the subject alternative names.
    pub dns_names: Vec<String>,
    /// The IP addresses among the subject alternative names.
    pub ip_addresses: Vec<IpAddr>,
    /// The URIs among the subject alternative names.
    pub uris: Vec<String>,
    /// When the certificate becomes valid, in seconds since the Unix epoch.
    pub not_before: i64,
    /// When the certificate expires, in seconds since the Unix epoch.
    pub not_after: i64,
    /// Whether it may issue other certificates.
    pub is_ca: bool,
    /// Whether it names itself as its issuer, as a self-signed certificate does.
    pub is_self_issued: bool,
    /// The purposes that its extended key usage allows. Without that extension, it allows everything.
    pub purposes: Vec<Purpose>,
}

/// The side of a TLS connection that a certificate authenticates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The side that accepts the connection.
    Server,
    /// The side that opens the connection.
    Client,
}

impl CertificateInfo {
    /// Parses a certificate in DER encoding.
    ///
    /// # Errors
    /// It is not a well-formed X.509 certificate.
    pub fn parse(der: &[u8]) -> anyhow::Result<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).context("not an X.509 certificate")?;
        let common_names: Vec<_> = certificate.subject().iter_common_name().collect();
        let usage = certificate.extended_key_usage().context("invalid extended key usage")?;
        let (server, client) = usage.map_or((true, true), |usage| (usage.value.server_auth, usage.value.client_auth));
        let mut info = Self {
            subject: unambiguous(certificate.subject()),
            common_name: match common_names.as_slice() {
                [only] => only.as_str().unwrap_or_default().to_string(),
                _ => String::new(),
            },
            issuer: certificate.issuer().to_string(),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
            is_ca: certificate.is_ca(),
            is_self_issued: certificate.subject().as_raw() == certificate.issuer().as_raw(),
            purposes: server
                .then_some(Purpose::Server)
                .into_iter()
                .chain(client.then_some(Purpose::Client))
                .collect(),
            ..Self::default()
        };
        let names = certificate
            .subject_alternative_name()
            .context("invalid subject alternative names")?;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(name) => info.dns_names.push((*name).to_string()),
                GeneralName::URI(uri) => info.uris.push((*uri).to_string()),
                GeneralName::IPAddress(bytes) => info.ip_addresses.extend(ip_address(bytes)),
                _ => {}
            }
        }
        Ok(info)
    }

    /// Returns the DNS names and IP addresses that a server with this certificate can be reached by.
    pub fn hosts(&self) -> Vec<String> {
        self.dns_names
            .iter()
            .cloned()
            .chain(self.ip_addresses.iter().map(IpAddr::to_string))
            .collect()
    }

    /// Returns whether renewal is overdue at `now`: less than 30 days and less than a fifth of the lifetime are left.
    /// Automatic issuers renew earlier than that, so their short-lived certificates cause no warnings.
    pub fn expires_soon(&self, now: i64) -> bool {
        self.not_after - now < ((self.not_after - self.not_before) / 5).min(30 * 86_400)
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Server => "server",
            Self::Client => "client",
        })
    }
}

/// Returns the time that rustls checks certificates against, in seconds since the Unix epoch.
pub fn unix_now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

/// Formats seconds since the Unix epoch as in RFC 3339.
pub fn format_time(seconds: i64) -> String {
    // The year 9999, which marks a certificate without expiry, ends slightly beyond the library's range.
    let time = jiff::Timestamp::from_second(seconds.clamp(0, jiff::Timestamp::MAX.as_second()));
    time.unwrap_or_default().to_string()
}

/// Formats a name, with a backslash before any separator within a value. The library does not escape these, so the
/// common name `a, O=b` would get the roles of the subject `CN=a, O=b`.
fn unambiguous(name: &X509Name<'_>) -> String {
    let escaped = |attribute: &AttributeTypeAndValue<'_>| {
        let alone = X509Name::new(vec![RelativeDistinguishedName::new(vec![attribute.clone()])], &[]);
        alone
            .to_string()
            .replace('\\', "\\\\")
            .replace(',', "\\,")
            .replace('+', "\\+")
    };
    name.iter()
        .map(|part| part.iter().map(escaped).collect::<Vec<_>>().join(" + "))
        .collect::<Vec<_>>()
        .join(", ")
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}
