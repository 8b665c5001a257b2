//! A node's own credentials, and the rules by which it accepts its peers' certificates.
//!
//! Certificates come either from the cluster's built-in CA (`authority.rs`), or are *external*: supplied by the
//! operator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_base::tls::{CertificateInfo, provider};
use bristlecone_proto::node::PeerTlsStatus;
use bristlecone_proto::record::JoinToken;
use bytes::Bytes;
use prost_types::Timestamp;
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use sha2::{Digest, Sha256};

use super::authority::{self, CLUSTER_URI, NODE_URI};
use super::failure::Failure;
use super::{Side, token};

/// A node's certificate, and whom it accepts.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The node's certificate chain and key. Until the node has a CA, it is a self-signed certificate that identifies
    /// no node.
    pub certificate: Arc<CertifiedKey>,
    /// The trusted CAs. With the built-in CA, the first one has issued `certificate`.
    pub trusted: Vec<Trust>,
    /// For external certificates: the DNS name or URI that every peer's certificate must have.
    pub required_name: Option<String>,
    /// The digest of each member's key, by node id. It is empty for a member that has not registered one.
    pub member_keys: BTreeMap<u64, Bytes>,
    /// The join tokens that the node accepts and offers.
    pub tokens: Vec<JoinToken>,
    /// The secret from which new expiring tokens are derived. Empty without the built-in CA.
    pub token_secret: Bytes,
}

/// A trusted CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trust {
    /// The CA's certificate.
    pub certificate: CertificateDer<'static>,
    /// Whether the certificates of this CA are accepted only for the nodes in [`Credentials::member_keys`].
    pub is_limited_to_members: bool,
}

/// The identity that a verified certificate gives its holder.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Names {
    pub(super) node_id: Option<u64>,
    /// Set only by the built-in CA.
    pub(super) cluster_digest: Option<String>,
}

impl Credentials {
    /// Checks that a peer with the same CAs and required name would accept this node's external certificate, on both
    /// sides of a connection. `now` is in seconds since the Unix epoch.
    ///
    /// # Errors
    /// A peer would reject the certificate. The message has no subject, so the caller must put the certificate's name
    /// before it.
    pub fn check_own_certificate(&self, now: i64) -> anyhow::Result<()> {
        let name = self.required_name.as_deref().unwrap_or_default();
        for side in [Side::Dialler, Side::Acceptor] {
            let failure = self.verify(&self.certificate.cert, side, now).err();
            ensure!(
                failure != Some(Failure::WrongName),
                "is missing the subject alternative name {name}; add it, or set --peer-name to a name that all \
                 nodes have"
            );
            ensure!(
                failure != Some(Failure::UnknownCa),
                "is not from a CA in --peer-ca; add its CA there, or append the intermediate certificates to it"
            );
            ensure!(
                failure.is_none(),
                "is not usable between nodes; it and its intermediates must be current and allow both serverAuth and \
                 clientAuth, and any {NODE_URI} name must end in a node id"
            );
        }
        Ok(())
    }

    /// Returns the node's certificate with its intermediates, and the trusted CAs.
    pub fn certificates(&self) -> (Vec<CertificateInfo>, Vec<CertificateInfo>) {
        let parse = |der: &CertificateDer<'static>| CertificateInfo::parse(der).ok();
        let authorities = self.trusted.iter().filter_map(|trust| parse(&trust.certificate));
        (
            self.certificate.cert.iter().filter_map(parse).collect(),
            authorities.collect(),
        )
    }

    /// Verifies the chain that `side` of a connection presented, as of `now`.
    pub(super) fn verify(&self, chain: &[CertificateDer<'_>], side: Side, now: i64) -> Result<Names, Failure> {
        let (leaf, intermediates) = chain.split_first().ok_or(Failure::NoCredentials)?;
        let issuer = self.find_issuer(leaf, intermediates, side, now)?;
        let info = CertificateInfo::parse(leaf).map_err(|_| Failure::InvalidCertificate)?;
        let node_id = named_node(&info).map_err(|_| Failure::InvalidCertificate)?;
        if let Some(name) = &self.required_name {
            // Compare literally. Matching wildcards would let in a company's `*.example.com` certificate.
            let has_name = info.dns_names.iter().any(|dns| dns.eq_ignore_ascii_case(name)) || info.uris.contains(name);
            return if has_name {
                Ok(Names {
                    node_id,
                    cluster_digest: None,
                })
            } else {
                Err(Failure::WrongName)
            };
        }
        let cluster_digest = info
            .uris
            .iter()
            .find_map(|uri| uri.strip_prefix(CLUSTER_URI))
            .map(str::to_string);
        let (Some(member), Some(_)) = (node_id, &cluster_digest) else {
            return Err(Failure::InvalidCertificate);
        };
        let has_registered_key = match self.member_keys.get(&member) {
            Some(key) => key.is_empty() || *key == key_digest(leaf),
            None => !issuer.is_limited_to_members,
        };
        if has_registered_key {
            Ok(Names {
                node_id,
                cluster_digest,
            })
        } else {
            Err(Failure::WrongKey)
        }
    }

    /// Returns the tokens that have not expired at `now`.
    pub(super) fn valid_tokens(&self, now: i64) -> impl Iterator<Item = &JoinToken> {
        self.tokens
            .iter()
            .filter(move |token| !token::has_expired(token, now))
            .take(token::TOKENS_MAX)
    }

    /// Returns the TLS server name for each trusted CA. A dialler sends the first, to show that it knows that CA.
    pub(super) fn server_names(&self) -> impl Iterator<Item = String> {
        self.trusted
            .iter()
            .map(|trust| format!("ca-{}.invalid", authority::id(&trust.certificate)))
    }

    /// Returns whether a TLS server name has the form of [`Self::server_names`].
    pub(super) fn names_a_ca(name: &str) -> bool {
        name.starts_with("ca-") && name.ends_with(".invalid")
    }

    pub(super) fn same_as(&self, other: &Self) -> bool {
        (
            &self.certificate.cert,
            &self.trusted,
            &self.required_name,
            &self.member_keys,
            &self.tokens,
        ) == (
            &other.certificate.cert,
            &other.trusted,
            &other.required_name,
            &other.member_keys,
            &other.tokens,
        ) && self.token_secret == other.token_secret
    }

    pub(super) fn status(&self, now: i64) -> PeerTlsStatus {
        let (mut chain, authorities) = self.certificates();
        // Report the expiry only of the CA that issued this node's certificate. If several versions of that CA are
        // trusted, use the one that lasts longest, because one valid version is enough.
        let issuers = authorities
            .into_iter()
            .filter(|ca| chain.iter().any(|info| info.issuer == ca.subject));
        let issuer = issuers.max_by_key(|ca| ca.not_after);
        chain.extend(issuer);
        let most_urgent = chain
            .into_iter()
            .min_by_key(|info| (!info.expires_soon(now), info.not_after));
        let info = if self.trusted.is_empty() { None } else { most_urgent };
        let initial_token = self.tokens.iter().find(|token| !token::is_expiring(&token.id));
        PeerTlsStatus {
            is_external: self.required_name.is_some(),
            authority_ids: self
                .trusted
                .iter()
                .map(|trust| authority::id(&trust.certificate))
                .collect(),
            certificate_expires_soon: info.as_ref().is_some_and(|info| info.expires_soon(now)),
            certificate_expires: info.map(|info| Timestamp {
                seconds: info.not_after,
                nanos: 0,
            }),
            token_id: initial_token.map_or_default(|token| token.id.clone()),
        }
    }

    fn find_issuer(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: Side,
        now: i64,
    ) -> Result<&Trust, Failure> {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(now).unwrap_or_default()));
        let mut failure = Failure::UnknownCa;
        for trust in &self.trusted {
            match trust
                .verify_chain(leaf, intermediates, side, now)
                .map_err(|error| Failure::of_chain(&error))
            {
                Ok(()) => return Ok(trust),
                Err(Failure::UnknownCa) => {}
                Err(specific) => failure = specific,
            }
        }
        Err(failure)
    }
}

impl Trust {
    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        side: Side,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone())?;
        match side {
            Side::Acceptor => {
                let leaf = ParsedCertificate::try_from(leaf)?;
                let algorithms = provider().signature_verification_algorithms;
                verify_server_cert_signed_by_trust_anchor(&leaf, &roots, intermediates, now, algorithms.all)
            }
            Side::Dialler => {
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider()).build();
                let verifier = verifier.map_err(|error| rustls::Error::General(error.to_string()))?;
                verifier.verify_client_cert(leaf, intermediates, now).map(drop)
            }
        }
    }
}

/// Returns the node that a certificate names, if it names one.
///
/// # Errors
/// It names several, or the id is not a number.
pub fn named_node(certificate: &CertificateInfo) -> anyhow::Result<Option<u64>> {
    let mut ids = certificate.uris.iter().filter_map(|uri| uri.strip_prefix(NODE_URI));
    let node_id = ids.next().map(str::parse).transpose()?;
    ensure!(ids.next().is_none(), "the certificate names several nodes");
    Ok(node_id)
}

/// Returns the digest of a certificate's public key, or nothing if the certificate is malformed.
pub(super) fn key_digest(certificate: &CertificateDer<'_>) -> Bytes {
    let key = ParsedCertificate::try_from(certificate).map(|parsed| parsed.subject_public_key_info());
    key.map_or_default(|key| Sha256::digest(key.as_ref()).to_vec().into())
}
