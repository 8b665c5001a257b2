//! Remembers the clients that connect with a certificate which expires soon, so that the node can warn the operator.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::CertificateInfo;

/// The most clients that are remembered.
const CLIENTS_MAX: usize = 100;
/// A client is forgotten after this time without a new connection. A certificate whose whole lifetime is at most this
/// long is ignored, because such certificates are issued automatically, often to processes that end before the
/// certificate expires.
const MEMORY_SECONDS: i64 = 2 * 86_400;

/// By the client's names: when its certificate expires, and when it last connected, in seconds since the Unix epoch.
#[derive(Debug, Default)]
pub(super) struct ExpiringClients(Mutex<BTreeMap<String, (i64, i64)>>);

impl ExpiringClients {
    /// Notes a handshake with this verified chain. A renewed certificate ends the warning about its predecessor.
    pub fn note(&self, chain: &[CertificateInfo], now: i64) {
        let Some(leaf) = chain.first() else { return };
        let name = [&leaf.subject]
            .into_iter()
            .chain(&leaf.uris)
            .chain(&leaf.dns_names)
            .find(|name| !name.is_empty());
        let name = format!("{:.256}", name.map_or("", String::as_str));
        let lasting = chain.iter().filter(|certificate| {
            certificate.not_after >= now && certificate.not_after - certificate.not_before > MEMORY_SECONDS
        });
        let mut clients = self.0.lock();
        clients.remove(&name);
        if let Some(expires) = lasting
            .filter(|certificate| certificate.expires_soon(now))
            .map(|certificate| certificate.not_after)
            .min()
            && clients.len() < CLIENTS_MAX
        {
            clients.insert(name, (expires, now));
        }
    }

    /// Returns the name of each client, and when its certificate expires.
    pub fn list(&self, now: i64) -> Vec<(String, i64)> {
        let mut clients = self.0.lock();
        clients.retain(|_, (expires, seen)| now <= *expires && now - *seen < MEMORY_SECONDS);
        clients
            .iter()
            .map(|(name, (expires, _))| (name.clone(), *expires))
            .collect()
    }
}
