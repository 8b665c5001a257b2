//! The built-in certificate authority (CA) for TLS between nodes: creates the CA, and issues node certificates with it.
//!
//! # Contract
//! A node certificate has two URI names, `urn:bristlecone:node:<id>` and `urn:bristlecone:cluster:<digest>`. The
//! cluster id is hashed to keep it private, because a node that opens a connection shows its certificate to whatever
//! listens at a member's address. The CA itself does not expire.

use std::sync::Arc;

use bristlecone_base::tls::provider;
use bristlecone_proto::record::Authority;
use bytes::Bytes;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
};
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use sha2::{Digest, Sha256};
use time::OffsetDateTime;

use super::short_id;

/// Age in seconds at which a node replaces its certificate.
pub const RENEWAL_SECONDS: i64 = 3_600;

/// A certificate is valid for this many seconds before it is issued and after it is due for renewal.
const CLOCK_SKEW_SECONDS_MAX: i64 = 24 * 3_600;
pub(super) const NODE_URI: &str = "urn:bristlecone:node:";
pub(super) const CLUSTER_URI: &str = "urn:bristlecone:cluster:";
/// The only name in a certificate that identifies no node.
pub(super) const ANONYMOUS_NAME: &str = "anonymous.invalid";

/// Generates an ECDSA P-256 key. A handshake with P-384, which is rcgen's default, takes several times the CPU.
///
/// # Errors
/// The operating system provides no randomness.
pub fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Like [`new_key`], in PKCS#8.
///
/// # Errors
/// The operating system provides no randomness.
pub fn generate_key() -> anyhow::Result<Bytes> {
    Ok(new_key()?.serialize_der().into())
}

/// Returns the digest of the public half of `key`, which a member registers in the metadata.
///
/// # Errors
/// The key is corrupt.
pub fn key_digest(key: &[u8]) -> anyhow::Result<Bytes> {
    Ok(Sha256::digest(KeyPair::try_from(key)?.subject_public_key_info())
        .to_vec()
        .into())
}

/// Creates a CA.
///
/// # Errors
/// The operating system provides no randomness.
pub fn create() -> anyhow::Result<Authority> {
    let key = new_key()?;
    let mut params = named(&format!(
        "Bristlecone node CA {}",
        short_id(&Sha256::digest(key.public_key_raw()))
    ));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let certificate = params.self_signed(&key)?.der().to_vec().into();
    Ok(Authority {
        certificate,
        key: key.serialize_der().into(),
        token_secret: Bytes::new(),
    })
}

/// Returns the id of the CA that has this certificate: the start of its SHA-256 fingerprint.
pub fn id(certificate: &[u8]) -> String {
    short_id(&Sha256::digest(certificate))
}

/// Issues a certificate for a node and its `key`. `now` is in seconds since the Unix epoch.
///
/// # Errors
/// The CA or the key is corrupt, or `now` is out of range.
pub fn issue(
    authority: &Authority,
    cluster_id: &str,
    node_id: u64,
    key: &[u8],
    now: i64,
) -> anyhow::Result<Arc<CertifiedKey>> {
    let ca_certificate = CertificateDer::from(authority.certificate.as_ref());
    let issuer = Issuer::from_ca_cert_der(&ca_certificate, KeyPair::try_from(authority.key.as_ref())?)?;
    let mut params = named(&format!("Bristlecone node {node_id}"));
    params.subject_alt_names = vec![
        SanType::URI(format!("{NODE_URI}{node_id}").try_into()?),
        SanType::URI(format!("{CLUSTER_URI}{}", cluster_digest(cluster_id)).try_into()?),
    ];
    params.serial_number = Some(rand::random::<u64>().into());
    params.not_before = OffsetDateTime::from_unix_timestamp(now - CLOCK_SKEW_SECONDS_MAX)?;
    params.not_after = OffsetDateTime::from_unix_timestamp(now + RENEWAL_SECONDS + CLOCK_SKEW_SECONDS_MAX)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::try_from(key)?;
    certified(params.signed_by(&key, &issuer)?, key)
}

/// Returns a self-signed certificate, which proves only the possession of `key`.
///
/// # Errors
/// The key is corrupt.
pub fn anonymous_certificate(key: &[u8]) -> anyhow::Result<Arc<CertifiedKey>> {
    let mut params = named(ANONYMOUS_NAME);
    params.subject_alt_names = vec![SanType::DnsName(ANONYMOUS_NAME.try_into()?)];
    let key = KeyPair::try_from(key)?;
    certified(params.self_signed(&key)?, key)
}

/// Returns how certificates name a cluster.
pub(super) fn cluster_digest(cluster_id: &str) -> String {
    short_id(&Sha256::digest(cluster_id))
}

fn named(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn certified(certificate: rcgen::Certificate, key: KeyPair) -> anyhow::Result<Arc<CertifiedKey>> {
    Ok(Arc::new(CertifiedKey::from_der(
        vec![certificate.into()],
        key.into(),
        &provider(),
    )?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_on_the_documented_curve() {
        for key in [generate_key().unwrap(), create().unwrap().key] {
            assert_eq!(KeyPair::try_from(&*key).unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
        }
    }
}
