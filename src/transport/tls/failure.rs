//! The reasons for which one node rejects another during the TLS handshake, and the message that each side logs.

use std::fmt;

use rustls::CertificateError;

/// Why a node does not accept its peer. The numbers are sent to the peer (`exchange.rs`), and must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    Plaintext = 1,
    Protocol = 2,
    RateLimit = 3,
    NoCredentials = 4,
    Token = 5,
    UnknownCa = 6,
    Expired = 7,
    NotYetValid = 8,
    WrongName = 9,
    WrongKey = 10,
    InvalidCertificate = 11,
}

/// A failure, and which node found it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(super) failure: Failure,
    /// The peer rejected this node.
    pub(super) is_remote: bool,
}

impl Failure {
    /// Returns the failure whose number a peer has sent. A number that this version does not know is a protocol error.
    pub(super) fn from_number(number: u8) -> Self {
        let sent = [
            Self::NoCredentials,
            Self::Token,
            Self::UnknownCa,
            Self::Expired,
            Self::NotYetValid,
            Self::WrongName,
            Self::WrongKey,
            Self::InvalidCertificate,
        ];
        sent.into_iter()
            .find(|failure| *failure as u8 == number)
            .unwrap_or(Self::Protocol)
    }

    /// Classifies an error from verifying a certificate chain.
    pub(super) fn of_chain(error: &rustls::Error) -> Self {
        let rustls::Error::InvalidCertificate(error) = error else {
            return Self::InvalidCertificate;
        };
        match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => Self::Expired,
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => Self::NotYetValid,
            // A bad signature means that the issuer has the name of a trusted CA, but another key.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownCa,
            _ => Self::InvalidCertificate,
        }
    }

    /// Returns the value of the `reason` label in metrics.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Plaintext => "plaintext",
            Self::Protocol => "protocol",
            Self::RateLimit => "rate_limit",
            Self::NoCredentials => "no_credentials",
            Self::Token => "token",
            Self::UnknownCa => "unknown_ca",
            Self::Expired => "expired",
            Self::NotYetValid => "not_yet_valid",
            Self::WrongName => "wrong_name",
            Self::WrongKey => "wrong_key",
            Self::InvalidCertificate => "invalid_certificate",
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (who, judge) = if self.is_remote {
            ("this node", "the peer")
        } else {
            ("the peer", "this node")
        };
        match self.failure {
            Failure::Plaintext => write!(
                f,
                "{who} does not use node TLS, but {judge} requires it; check that the address is an internal port, and \
                 start all nodes with --join-token, or all with --peer-cert"
            ),
            Failure::Protocol => write!(
                f,
                "{who} does not speak the node protocol over TLS 1.3; check the address"
            ),
            Failure::RateLimit => f.write_str("too many TLS handshakes per second"),
            Failure::NoCredentials => write!(
                f,
                "{who} has neither a certificate that {judge} trusts nor a valid join token; it is in another cluster, \
                 was removed, or needs --join-token"
            ),
            Failure::Token => f.write_str(
                "the two nodes share no CA, and the join token is wrong, expired or revoked; give all nodes the same \
                 token, or give a new node one from `bristlecone cluster token create`",
            ),
            Failure::UnknownCa => write!(
                f,
                "the certificate of {who} is from a CA that {judge} does not trust; check --peer-ca, and that all \
                 nodes use the same kind of node TLS"
            ),
            Failure::Expired => write!(
                f,
                "the certificate of {who} has expired; renew it, or check both clocks"
            ),
            Failure::NotYetValid => write!(f, "the certificate of {who} is not valid yet; check both clocks"),
            Failure::WrongName => {
                write!(
                    f,
                    "the certificate of {who} is missing the name that {judge} requires; check --peer-name"
                )
            }
            Failure::WrongKey => write!(
                f,
                "the certificate of {who} does not have the key that a member has registered; a node that has lost \
                 its peer-keys file must be replaced"
            ),
            Failure::InvalidCertificate => write!(
                f,
                "the certificate of {who} is invalid; it must not be a CA, and must allow serverAuth and clientAuth"
            ),
        }
    }
}
