//! Loads certificates, private keys and CA bundles from PEM text.
//!
//! # Contract
//! Every error names the file and the remedy, and never quotes the file's content.

use std::fmt::Display;

use anyhow::{Context, anyhow, bail, ensure};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{InconsistentKeys, RootCertStore};

use super::certificate::{CertificateInfo, Purpose, format_time};

/// PEM text, with the name of the file or variable that it came from. It may hold a key, so it has no `Debug`.
pub struct Pem<'a> {
    source: String,
    text: &'a str,
}

/// Loads a certificate chain and its private key, and checks that they are fit for `purpose` at `now` (seconds since
/// the Unix epoch). Both may come from the same text.
///
/// # Errors
/// Either text is invalid, the key is unsupported or belongs to another certificate, or the first certificate is not
/// valid at `now`, is a CA, or is restricted to other purposes.
pub fn certified_key(cert: &Pem<'_>, key: &Pem<'_>, purpose: Purpose, now: i64) -> anyhow::Result<CertifiedKey> {
    let cert_source = &cert.source;
    let key_source = &key.source;
    let chain = cert.certificates()?;
    let signer = super::provider().key_provider.load_private_key(key.private_key()?).map_err(|_| {
        anyhow!(
            "{key_source} holds a corrupt or unsupported private key; use RSA with 2048 to 4096 bits, ECDSA with P-256 \
             or P-384, or Ed25519"
        )
    })?;
    let pair = CertifiedKey::new(chain, signer);
    match pair.keys_match() {
        Ok(()) => {}
        Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => bail!(
            "the private key in {key_source} does not belong to the first certificate in {cert_source}; use the pair \
             that was issued together, and put any intermediate certificates after the first"
        ),
        Err(error) => bail!(
            "the first certificate in {cert_source} is not supported ({error}); issue an X.509 version 3 certificate \
             with subject alternative names"
        ),
    }
    let leaf = CertificateInfo::parse(pair.end_entity_cert()?)?;
    check_leaf(&leaf, purpose, now).map_err(|problem| anyhow!("the certificate in {cert_source} {problem}"))?;
    Ok(pair)
}

impl<'a> Pem<'a> {
    /// Wraps `text`. Errors refer to it as `source`.
    pub fn new(source: impl Display, text: &'a str) -> Self {
        // Some editors on Windows begin a file with a byte order mark.
        Self {
            source: source.to_string(),
            text: text.trim_start_matches('\u{feff}'),
        }
    }

    /// Returns the certificates in their order. There is at least one, and each is well formed.
    ///
    /// # Errors
    /// The text has no certificate, or a corrupt one.
    pub fn certificates(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        let source = &self.source;
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.text.as_bytes()).collect();
        let found = found.map_err(|error| self.malformed(&error))?;
        if found.is_empty() {
            ensure!(
                !self.text.contains("PRIVATE KEY-----"),
                "{source} holds a private key, but no certificate; are the certificate and the key swapped?"
            );
            bail!("{source} holds no certificate; it needs a PEM block that starts with -----BEGIN CERTIFICATE-----");
        }
        for (number, der) in (1..).zip(&found) {
            CertificateInfo::parse(der).with_context(|| format!("certificate {number} in {source} is corrupt"))?;
        }
        Ok(found)
    }

    /// Describes the certificates, in their order. There is at least one.
    ///
    /// # Errors
    /// The same as for [`Pem::certificates`].
    pub fn describe(&self) -> anyhow::Result<Vec<CertificateInfo>> {
        self.certificates()?
            .iter()
            .map(|der| CertificateInfo::parse(der))
            .collect()
    }

    /// Returns the first private key, in PKCS#8, PKCS#1 or SEC1 format.
    ///
    /// # Errors
    /// The text has no private key, or an encrypted one.
    pub fn private_key(&self) -> anyhow::Result<PrivateKeyDer<'static>> {
        let source = &self.source;
        ensure!(
            !self.text.contains("BEGIN ENCRYPTED PRIVATE KEY") && !self.text.contains("Proc-Type: 4,ENCRYPTED"),
            "the private key in {source} is encrypted; decrypt it with `openssl pkey -in ENCRYPTED -out PLAIN`"
        );
        PrivateKeyDer::from_pem_slice(self.text.as_bytes()).map_err(|error| match error {
            pem::Error::NoItemsFound if self.text.contains("BEGIN CERTIFICATE") => {
                anyhow!("{source} holds a certificate, but no private key; are the certificate and the key swapped?")
            }
            pem::Error::NoItemsFound => {
                anyhow!("{source} holds no private key; it needs a PEM block in PKCS#8, PKCS#1 or SEC1 format")
            }
            error => self.malformed(&error),
        })
    }

    /// Returns the certificates as trust anchors. `now` is in seconds since the Unix epoch.
    ///
    /// # Errors
    /// The text has no certificate, a corrupt one, or only expired ones.
    pub fn authorities(&self, now: i64) -> anyhow::Result<RootCertStore> {
        let source = &self.source;
        let last = self
            .describe()?
            .iter()
            .map(|info| info.not_after)
            .max()
            .unwrap_or_default();
        ensure!(
            now <= last,
            "the last CA in {source} expired at {}; add a current CA certificate",
            format_time(last)
        );
        let mut roots = RootCertStore::empty();
        for (number, der) in (1..).zip(self.certificates()?) {
            roots
                .add(der)
                .with_context(|| format!("certificate {number} in {source} cannot be a CA; remove it"))?;
        }
        Ok(roots)
    }

    /// Describes a syntax error. The library's own message may quote a line of a key.
    fn malformed(&self, error: &pem::Error) -> anyhow::Error {
        let problem = match error {
            pem::Error::MissingSectionEnd { .. } => "a block has no END line",
            pem::Error::IllegalSectionStart { .. } => "a BEGIN line is malformed",
            _ => "a block is not base64",
        };
        anyhow!(
            "{} is not valid PEM: {problem}; was it truncated, or did it lose its line breaks?",
            self.source
        )
    }
}

/// Rejects a certificate that peers would reject. The error completes a sentence about the certificate.
fn check_leaf(leaf: &CertificateInfo, purpose: Purpose, now: i64) -> Result<(), String> {
    if now > leaf.not_after {
        Err(format!("expired at {}; renew it", format_time(leaf.not_after)))
    } else if now < leaf.not_before {
        Err(format!(
            "is not valid before {}; check this machine's clock",
            format_time(leaf.not_before)
        ))
    } else if leaf.is_ca {
        Err(format!(
            "is a CA certificate (CA:TRUE); issue a {purpose} certificate with it, and use the new certificate"
        ))
    } else if !leaf.purposes.contains(&purpose) {
        Err(format!(
            "is not a {purpose} certificate; issue one whose extended key usage has {purpose}Auth"
        ))
    } else {
        Ok(())
    }
}
