//! A certificate authority that issues server and client certificates, for the `bristlecone cert` commands.
//!
//! Keys are ECDSA P-256, which every SDK supports. Certificates have the key identifiers, key usages and constraints
//! that strict verifiers demand.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, ensure};
use bristlecone_base::tls::reload::Files;
use bristlecone_base::tls::{self, CertificateInfo, format_time, unix_now};
use bristlecone_transport::tls::authority::new_key;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use rustls::pki_types::{CertificateDer, DnsName};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use super::write::NewFile;

const CA_TTL_SECONDS: u64 = 3_650 * 86_400;
/// Certificates are backdated, so that they are already valid on a machine whose clock is behind.
const BACKDATE_SECONDS: i64 = 3_600;
/// Included in every server certificate, so that commands work on the node's own machine.
const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A root CA with its key.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    not_after: i64,
}

/// A new certificate and its key, in PEM.
pub(super) struct Issued {
    pub info: CertificateInfo,
    pub cert: String,
    pub key: String,
}

impl Authority {
    /// Creates a CA. A random suffix keeps its name distinct from that of the CA that it may replace.
    pub fn create(name: &str) -> anyhow::Result<(Self, Issued)> {
        let mut params = params(&format!("{name} {:08x}", rand::random::<u32>()), expiry(CA_TTL_SECONDS))?;
        // A path length of 0 means that this CA cannot sign intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = new_key()?;
        let issued = Issued::new(&params.self_signed(&key)?, &key)?;
        Ok((
            Self {
                issuer: Issuer::new(params, key),
                not_after: issued.info.not_after,
            },
            issued,
        ))
    }

    /// Loads `NAME.crt` and `NAME.key`. During a rotation, `NAME.crt` holds several CAs, and the one that matches the
    /// key is used.
    pub fn load(dir: &Path, name: &str) -> anyhow::Result<Self> {
        let cert_path = dir.join(format!("{name}.crt"));
        let key_path = dir.join(format!("{name}.key"));
        let cert_name = cert_path.display();
        let key_name = key_path.display();
        let files = Files::read([&cert_path, &key_path])
            .context("cannot read the CA; --dir must have been created by `cert init`")?;
        let key = files.pem(&key_path).private_key()?;
        let has_key = |der: &CertificateDer<'static>| {
            CertifiedKey::from_der(vec![der.clone()], key.clone_key(), &tls::provider()).is_ok()
        };
        let der = files.pem(&cert_path).certificates()?.into_iter().find(has_key);
        let der = der.with_context(|| format!("the key in {key_name} belongs to no certificate in {cert_name}"))?;
        let CertificateInfo { is_ca, not_after, .. } = CertificateInfo::parse(&der)?;
        ensure!(is_ca, "{cert_name} is not a CA certificate");
        ensure!(
            not_after > unix_now(),
            "the CA in {cert_name} expired at {}; create a new one with `cert init` in another directory. A node with \
             --secrets-dir creates one if you delete this file and its key. Then give all clients the new CA",
            format_time(not_after)
        );
        let key = KeyPair::try_from(&key).with_context(|| {
            format!("cannot sign with the CA's key; convert {key_name} to PKCS#8 with `openssl pkey`")
        })?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_der(&der, key)?,
            not_after,
        })
    }

    /// Issues a certificate for `hosts` and the loopback addresses.
    pub fn server(&self, hosts: &[String], ttl_seconds: u64) -> anyhow::Result<Issued> {
        let mut names = Vec::new();
        for host in hosts.iter().map(String::as_str).chain(LOOPBACK_HOSTS) {
            let name = host_name(host)?;
            if !names.contains(&name) {
                names.push(name);
            }
        }
        self.issue(
            "Bristlecone server",
            names,
            ExtendedKeyUsagePurpose::ServerAuth,
            ttl_seconds,
        )
    }

    /// Issues a certificate whose common name is `name`.
    pub fn client(&self, name: &str, ttl_seconds: u64) -> anyhow::Result<Issued> {
        self.issue(name, Vec::new(), ExtendedKeyUsagePurpose::ClientAuth, ttl_seconds)
    }

    fn issue(
        &self,
        common_name: &str,
        names: Vec<SanType>,
        usage: ExtendedKeyUsagePurpose,
        ttl_seconds: u64,
    ) -> anyhow::Result<Issued> {
        let mut params = params(common_name, expiry(ttl_seconds).min(self.not_after))?;
        params.subject_alt_names = names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![usage];
        params.use_authority_key_identifier_extension = true;
        let key = new_key()?;
        Issued::new(&params.signed_by(&key, &self.issuer)?, &key)
    }
}

impl Issued {
    /// Returns the files `NAME.crt` and `NAME.key` in `dir`.
    pub fn files(&self, dir: &Path, name: &str) -> [NewFile; 2] {
        [
            NewFile::public(dir.join(format!("{name}.crt")), &self.cert),
            NewFile::secret(dir.join(format!("{name}.key")), &self.key),
        ]
    }

    fn new(certificate: &rcgen::Certificate, key: &KeyPair) -> anyhow::Result<Self> {
        Ok(Self {
            info: CertificateInfo::parse(certificate.der())?,
            cert: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn params(common_name: &str, not_after: i64) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = OffsetDateTime::from_unix_timestamp(unix_now() - BACKDATE_SECONDS)?;
    params.not_after = OffsetDateTime::from_unix_timestamp(not_after)?;
    Ok(params)
}

fn expiry(ttl_seconds: u64) -> i64 {
    unix_now().saturating_add_unsigned(ttl_seconds)
}

fn host_name(host: &str) -> anyhow::Result<SanType> {
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        ensure!(
            !address.is_unspecified(),
            "--host {host} is a wildcard address; use an address that clients connect to"
        );
        return Ok(SanType::IpAddress(address));
    }
    let name = host.trim_end_matches('.').to_ascii_lowercase();
    ensure!(
        DnsName::try_from(name.strip_prefix("*.").unwrap_or(&name)).is_ok(),
        "--host {host:?} is neither a host name nor an IP address; leave out any scheme or port"
    );
    Ok(SanType::DnsName(name.try_into()?))
}
