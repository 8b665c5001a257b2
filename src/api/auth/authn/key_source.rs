//! Keeps the last good copy of one set of a JWT issuer's signing keys, with which `issuer.rs` verifies tokens. A
//! background task refreshes the set periodically, and when a token names an unknown key.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_base::memory::Tenant;
use bristlecone_base::single_flight::{SingleFlight, Waiters};
use bristlecone_runtime::Tasks;
use bristlecone_runtime::retry::RetryPolicy;
use parking_lot::RwLock;
use tokio::sync::Semaphore;

use super::REFRESH_WAIT_MAX;
use super::fetch::KeyLocation;
use super::jwks::PublicKey;

/// Minimum time between two fetches that tokens cause. Anyone can send such a token.
const REFRESH_PAUSE: Duration = Duration::from_secs(2);
/// Time until a failed fetch is retried, unless a token asks for it earlier.
const RETRY: RetryPolicy = RetryPolicy::constant("signing_keys", Duration::from_secs(10));
/// Maximum number of calls that wait for a fetch.
const WAITERS_MAX: usize = 1_024;
/// Maximum number of threads that a hung file system can block.
const READS_MAX: usize = 2;

/// One key set of an issuer.
#[derive(Debug)]
pub(super) struct KeySource {
    pub location: KeyLocation,
    current: RwLock<KeySet>,
    /// Lets many calls wait for the same fetch. Its result is whether the fetch succeeded.
    fetches: SingleFlight<bool>,
    waiters: Waiters,
}

#[derive(Debug, Clone, Default)]
struct KeySet {
    /// Incremented when a key is removed.
    generation: u64,
    keys: Vec<Arc<PublicKey>>,
}

impl KeySource {
    /// Creates a source. It starts with the keys of `previous`, so that a reload during an outage loses none.
    pub fn new(location: KeyLocation, previous: Option<&Self>) -> Self {
        let current = RwLock::new(previous.map_or_default(|previous| previous.current.read().clone()));
        Self {
            location,
            current,
            fetches: SingleFlight::default(),
            waiters: Waiters::new("signing_keys", WAITERS_MAX),
        }
    }

    /// Returns a number that grows whenever a key is removed.
    pub fn generation(&self) -> u64 {
        self.current.read().generation
    }

    /// Returns the keys that `wanted` accepts.
    pub fn keys(&self, wanted: impl Fn(&PublicKey) -> bool) -> Vec<Arc<PublicKey>> {
        self.current
            .read()
            .keys
            .iter()
            .filter(|key| wanted(key))
            .cloned()
            .collect()
    }

    /// Asks for a refresh without waiting for it.
    pub fn request_refresh(&self) {
        self.fetches.request();
    }

    /// Waits for a refresh, or until `is_done`. Returns `false` if the keys could not be refreshed in time.
    pub async fn refresh(&self, tenant: Tenant, is_done: impl Fn() -> bool) -> bool {
        self.fetches
            .request_and_wait(&self.waiters, tenant, REFRESH_WAIT_MAX, is_done)
            .await
    }

    /// Fetches the keys now, every `interval`, and on request. Never ends.
    pub async fn run(self: Arc<Self>, issuer: String, interval: Duration, tasks: Tasks) {
        let threads = Arc::new(Semaphore::new(READS_MAX));
        let mut last_error = None;
        let mut retries = RETRY.begin();
        loop {
            let fetch = async {
                let outcome = self
                    .location
                    .fetch(&tasks, &threads)
                    .await
                    .and_then(|keys| self.install(&issuer, keys));
                self.report(
                    &issuer,
                    outcome.err().map(|error| format!("{error:#}")),
                    &mut last_error,
                );
                last_error.is_none()
            };
            let succeeded = *self.fetches.next(|| fetch).await;

            let next_fetch_in = if succeeded {
                retries.reset();
                interval
            } else {
                interval.min(retries.next_pause())
            };
            self.fetches.idle(REFRESH_PAUSE, next_fetch_in).await;
        }
    }

    /// Replaces the keys. A valid set without usable keys revokes the previous keys, but also counts as a failure,
    /// so that callers retry and the operator is told.
    fn install(&self, issuer: &str, keys: Vec<PublicKey>) -> anyhow::Result<()> {
        let keys: Vec<_> = keys.into_iter().map(Arc::new).collect();
        let count = keys.len();
        let mut current = self.current.write();
        let has_removals = current.keys.iter().any(|old| keys.iter().all(|new| new.jwk != old.jwk));
        let has_changed = has_removals || count != current.keys.len();
        *current = KeySet {
            generation: current.generation + u64::from(has_removals),
            keys,
        };
        drop(current);
        if has_changed {
            tracing::info!(issuer, source = %self.location, count, "loaded JWT signing keys");
        }
        ensure!(
            count > 0,
            "the key set has no RSA (2048 bits or more), P-256, P-384 or Ed25519 signing key"
        );
        Ok(())
    }

    /// Counts a fetch, and logs it if its outcome differs from that of the previous one.
    fn report(&self, issuer: &str, error: Option<String>, last_error: &mut Option<String>) {
        let result = if error.is_none() { "success" } else { "failure" };
        metrics::counter!("auth_jwks_fetches", "issuer" => issuer.to_string(), "outcome" => result).increment(1);
        if error == *last_error {
            return;
        }
        let source = &self.location;
        let keys = self.current.read().keys.len();
        match &error {
            Some(error) => {
                tracing::warn!(issuer, %source, keys, "failed to fetch JWT signing keys; will retry: {error}");
            }
            None => tracing::info!(issuer, %source, "JWT signing keys can be fetched again"),
        }
        *last_error = error;
    }
}
