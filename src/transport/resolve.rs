//! Cached name lookups that do not block the runtime and that outlive a single connection attempt. The TCP network
//! (`network.rs`) uses them for the addresses of peers.
//!
//! # Contract
//! The system resolver blocks and cannot be cancelled, so each lookup runs on a detached thread, where it neither
//! occupies the runtime's blocking pool nor delays the exit. Concurrent callers share one lookup per name, and its
//! result is cached even if they have all timed out. Every use of a name triggers a refresh, unless a lookup is running
//! or has just finished. While a refresh is slow or failing, the last good result is used.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

/// A lookup that takes longer counts as failed, and the next use of the name starts a new one.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(30);
/// Callers wait for a refresh until it has run for this long. They then fall back to the last good result.
const REFRESH_WAIT: Duration = Duration::from_millis(100);
/// A result is reused for this long, so that retries do not flood the name server.
const REUSE_TIME: Duration = Duration::from_millis(200);
/// A lookup that takes longer is logged.
const SLOW: Duration = Duration::from_secs(1);
/// Minimum interval between log lines about one name.
const LOG_EVERY: Duration = Duration::from_secs(30);
/// Limit on concurrent lookups.
const THREADS_MAX: usize = 256;
/// Limit on cached names. The name whose last lookup is oldest is evicted.
const NAMES_MAX: usize = 1_024;
/// Limit on addresses kept per name.
const ADDRESSES_MAX: usize = 16;

/// The system's resolver, shared by the whole process.
pub(super) static SYSTEM: LazyLock<Resolver> =
    LazyLock::new(|| Resolver::new(|name| Ok(name.to_socket_addrs()?.collect())));

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Resolves `host:port` through a blocking lookup function.
pub(super) struct Resolver {
    /// Each lookup thread holds a clone, so the reference count also counts the threads.
    lookup: Arc<Lookup>,
    names: Mutex<HashMap<String, watch::Sender<Name>>>,
}

#[derive(Debug, Default)]
struct Name {
    /// The last good result; empty until there is one.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    error: Option<String>,
    /// Start of the newest lookup.
    started: Option<Instant>,
    /// End of the newest lookup; `None` while it runs.
    finished: Option<Instant>,
    logged: Option<Instant>,
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self {
            lookup: Arc::new(lookup),
            names: Mutex::default(),
        }
    }

    /// Resolves `host:port` to one or more addresses. Waits at most `max_wait` if no result is cached.
    ///
    /// # Errors
    /// `WouldBlock`: the lookup is still running, and a later call gets its result. Otherwise the lookup failed.
    pub(super) async fn resolve(&self, address: &str, max_wait: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let mut name = self.refresh(address);
        let wait = match &*name.borrow() {
            known if known.addresses.is_empty() => max_wait,
            known => REFRESH_WAIT.saturating_sub(known.age()).min(max_wait),
        };
        // Ignore the timeout's result. The code below checks whether the lookup has finished.
        drop(tokio::time::timeout(wait, name.wait_for(|name| name.finished.is_some())).await);
        let name = name.borrow();
        match &name.error {
            _ if !name.addresses.is_empty() => Ok(name.addresses.clone()),
            Some(error) => Err(io::Error::other(format!("the name lookup failed: {error}"))),
            None => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!(
                    "the name lookup is still running after {:.1} s",
                    name.age().as_secs_f64()
                ),
            )),
        }
    }

    /// Starts a lookup of `address`, unless one is running or has just finished.
    fn refresh(&self, address: &str) -> watch::Receiver<Name> {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(address) {
            let oldest = names
                .iter()
                .min_by_key(|(_, name)| name.borrow().started)
                .map(|(key, _)| key.clone());
            names.remove(&oldest.unwrap_or_default());
        }
        let sender = names.entry(address.to_string()).or_default();
        sender.send_if_modified(|name| {
            let is_due = match (name.started, name.finished) {
                (None, _) => true,
                (Some(_), Some(finished)) => finished.elapsed() >= REUSE_TIME,
                (Some(started), None) => started.elapsed() >= LOOKUP_TIME_MAX,
            };
            if !is_due {
                return false;
            }
            if name.started.is_some() && name.finished.is_none() {
                name.record(
                    address,
                    Err(io::Error::other(format!("no answer within {LOOKUP_TIME_MAX:?}"))),
                );
            }
            let started = Instant::now();
            name.started = Some(started);
            name.finished = None;
            if let Err(error) = self.spawn(address, sender.clone(), started) {
                name.record(address, Err(error));
            }
            true
        });
        sender.subscribe()
    }

    fn spawn(&self, address: &str, sender: watch::Sender<Name>, started: Instant) -> io::Result<()> {
        if Arc::strong_count(&self.lookup) > THREADS_MAX {
            return Err(io::Error::other(format!("{THREADS_MAX} lookups are running already")));
        }
        let lookup = Arc::clone(&self.lookup);
        let address = address.to_string();
        let thread = std::thread::Builder::new().name("name-lookup".into()).spawn(move || {
            let result = lookup(&address);
            sender.send_modify(|name| {
                // A result that arrives after `LOOKUP_TIME_MAX` is still used if there is no other.
                if name.started == Some(started) || (result.is_ok() && name.addresses.is_empty()) {
                    name.record(&address, result);
                }
            });
        });
        thread.map(drop)
    }
}

impl Name {
    /// Returns the time since the newest lookup started.
    fn age(&self) -> Duration {
        self.started.map_or(Duration::ZERO, |started| started.elapsed())
    }

    fn record(&mut self, address: &str, result: io::Result<Vec<SocketAddr>>) {
        self.finished = Some(Instant::now());
        self.error = match result {
            Ok(addresses) if addresses.is_empty() => Some("the name has no address".into()),
            Ok(addresses) => {
                self.addresses = addresses.into_iter().take(ADDRESSES_MAX).collect();
                None
            }
            Err(error) => Some(error.to_string()),
        };
        let took = self.age();
        let outcome = match &self.error {
            Some(_) => "failed",
            None if took >= SLOW => "slow",
            None => "ok",
        };
        metrics::counter!("peer_name_lookups", "outcome" => outcome).increment(1);
        if outcome == "ok" || self.logged.is_some_and(|at| at.elapsed() < LOG_EVERY) {
            return;
        }
        self.logged = Some(Instant::now());
        match &self.error {
            Some(error) => tracing::warn!(address, ?took, error, last_good = ?self.addresses, "name lookup failed"),
            None => tracing::warn!(address, ?took, "name lookup was slow"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    use super::*;

    const BRIEFLY: Duration = Duration::from_millis(5);
    const LONG: Duration = Duration::from_secs(20);

    type Answers = mpsc::Sender<io::Result<Vec<SocketAddr>>>;

    /// Returns a resolver whose lookups block until the test sends a result, the sender, and a count of lookups.
    fn scripted() -> (Resolver, Answers, Arc<AtomicUsize>) {
        let (answers, answer) = mpsc::channel();
        let answer = Mutex::new(answer);
        let begun = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&begun);
        let resolver = Resolver::new(move |_| {
            count.fetch_add(1, Ordering::Relaxed);
            answer.lock().recv().unwrap_or_else(|_| Ok(Vec::new()))
        });
        (resolver, answers, begun)
    }

    fn at(last: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, last], 1))]
    }

    #[tokio::test]
    async fn retries_share_one_lookup_and_get_its_late_answer() {
        let (resolver, answers, begun) = scripted();
        assert_eq!(resolver.resolve("10.0.0.9:1", BRIEFLY).await.expect("a literal"), at(9));
        for _ in 0..5 {
            let error = resolver.resolve("n:1", BRIEFLY).await.expect_err("it runs");
            assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{error}");
        }
        answers.send(Ok(at(1))).expect("it waits");
        assert_eq!(resolver.resolve("n:1", LONG).await.expect("answered"), at(1));
        assert!(
            begun.load(Ordering::Relaxed) <= 2,
            "the first lookup, and at most one refresh"
        );
    }

    #[tokio::test]
    async fn the_last_good_answer_is_used_until_a_lookup_gives_another() {
        let (resolver, answers, _) = scripted();
        answers.send(Err(io::Error::other("no such name"))).expect("queued");
        let error = resolver.resolve("n:1", LONG).await.expect_err("unknown");
        assert_eq!(error.to_string(), "the name lookup failed: no such name");
        for answer in [Ok(at(1)), Err(io::Error::other("timed out")), Ok(Vec::new()), Ok(at(2))] {
            answers.send(answer).expect("queued");
        }
        let mut seen = Vec::new();
        let followed = async {
            while seen.last() != Some(&Some(at(2))) {
                seen.push(resolver.resolve("n:1", LONG).await.ok());
                tokio::time::sleep(BRIEFLY).await;
            }
        };
        tokio::time::timeout(LONG, followed).await.expect("in time");
        seen.dedup();
        assert!(
            seen.ends_with(&[Some(at(1)), Some(at(2))]) && seen.len() <= 3,
            "{seen:?}"
        );
    }

    #[tokio::test]
    async fn threads_and_names_are_bounded() {
        let (resolver, _answers, begun) = scripted();
        for number in 0..NAMES_MAX + 10 {
            resolver.refresh(&format!("n{number}:1"));
        }
        let error = resolver
            .resolve("another:1", LONG)
            .await
            .expect_err("no thread is left");
        assert!(error.to_string().contains("lookups are running already"), "{error}");
        assert!(begun.load(Ordering::Relaxed) <= THREADS_MAX);
        assert_eq!(resolver.names.lock().len(), NAMES_MAX);
    }
}
