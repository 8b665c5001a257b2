//! Tracks whether the certificate of a connected client is still trusted. A connection can outlive that trust, for
//! example when the operator removes a client CA.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::sync::watch;

use super::server::{ClientCas, ServerTls};
use super::{CertificateInfo, ClientCertificate, unix_now};

/// A client that presented a valid certificate in its handshake.
pub struct VerifiedClient {
    certificate: Arc<ClientCertificate>,
    intermediates: Vec<CertificateDer<'static>>,
    /// When the first certificate of the chain expires, in seconds since the Unix epoch.
    not_after: i64,
    cas: watch::Receiver<Arc<ClientCas>>,
    is_distrusted: bool,
}

impl VerifiedClient {
    /// Returns `None` if the client's certificate cannot be parsed.
    pub(super) fn new(chain: &[CertificateDer<'static>], tls: &ServerTls) -> Option<Self> {
        let (leaf, intermediates) = chain.split_first()?;
        let mut described = vec![CertificateInfo::parse(leaf).ok()?];
        described.extend(intermediates.iter().filter_map(|der| CertificateInfo::parse(der).ok()));
        tls.expiring_clients().note(&described, unix_now());
        let CertificateInfo {
            subject,
            common_name,
            dns_names,
            uris,
            not_after,
            ..
        } = described.remove(0);
        let certificate = ClientCertificate {
            subject,
            common_name,
            dns_names,
            uris,
            not_after,
            der: leaf.to_vec(),
        };
        // The handshake succeeded, so it did not rely on any certificate that had expired by then. Ignore those.
        let now = unix_now();
        let expiries = described.iter().map(|info| info.not_after);
        let mut client = Self {
            certificate: Arc::new(certificate),
            intermediates: intermediates.to_vec(),
            not_after: expiries.filter(|at| *at >= now).fold(not_after, i64::min),
            cas: tls.client_cas()?.subscribe(),
            is_distrusted: false,
        };
        // The CAs may have changed during the handshake.
        client.verify();
        Some(client)
    }

    /// Returns the client's identity.
    pub fn certificate(&self) -> &Arc<ClientCertificate> {
        &self.certificate
    }

    /// Returns how much longer the certificate is trusted: until it expires, or zero if its CA was removed.
    pub fn time_left(&self) -> Duration {
        let seconds = if self.is_distrusted {
            0
        } else {
            self.not_after.saturating_sub(unix_now())
        };
        Duration::from_secs(seconds.try_into().unwrap_or(0))
    }

    /// Waits until the client CAs change, and verifies the certificate against them. Cancel safe.
    pub async fn follow_reload(&mut self) {
        if self.cas.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        self.verify();
    }

    fn verify(&mut self) {
        let cas = Arc::clone(&self.cas.borrow_and_update());
        let leaf = CertificateDer::from(self.certificate.der.as_slice());
        self.is_distrusted = cas
            .optional
            .verify_client_cert(&leaf, &self.intermediates, UnixTime::now())
            .is_err();
    }
}
