//! The audit log: one record for each administrative call, each denied call and each sign-in to the console.
//!
//! # Contract
//! - Recording never blocks and never fails a call. A record that is over a limit or cannot be written is dropped and
//!   counted in `audit_records_dropped`. The next record says how many were dropped before it.
//! - Each [`Lane`] has its own limits, so a flood of calls displaces only records of equally trusted callers.
//! - A record holds names and ids of bounded size, and nothing else from the request.

mod file;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bristlecone_storage::runtime::Clock;
use parking_lot::RwLock;
use serde::Serialize;
use tokio::time::Instant;

use self::file::AuditFile;
use super::{Claims, Method, Requirement};
use crate::rate_limit::RateLimiter;

/// The target of audit records in the node's log. Administrative calls have level `INFO`, and denials `WARN`.
pub const AUDIT_TARGET: &str = "audit";
/// Longest name or id in a record.
const NAME_BYTES_MAX: usize = 256;
/// Records that a rate-limited lane accepts at once.
const BURST_RECORDS: u64 = 1_000;
/// Sustained rate of each lane of denials.
const DENIALS_PER_SECOND: f64 = 1.0;
/// Sustained rate of successful sign-ins.
const SIGN_INS_PER_SECOND: f64 = 1.0;
/// Sustained rate of calls by namespace administrators.
const NAMESPACE_CALLS_PER_SECOND: f64 = 20.0;

/// The audit log of one node.
#[derive(Debug)]
pub struct AuditLog {
    /// With `None`, records go to the node's log.
    file: Option<AuditFile>,
    clock: Arc<dyn Clock>,
    node: RwLock<String>,
    /// Rate limits of all lanes except [`Lane::ClusterAdmin`].
    rates: BTreeMap<Lane, RateLimiter>,
    dropped: Arc<Dropped>,
}

/// How a call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Ok,
    Failed,
    /// The caller disconnected first. The call may have taken effect.
    Interrupted,
    Denied,
}

/// A call to record.
pub(super) struct Event<'a> {
    pub outcome: Outcome,
    pub method: Method,
    pub claims: Option<&'a Claims>,
    pub remote: Option<SocketAddr>,
    pub namespace: &'a str,
    pub ids: &'a [(&'static str, String)],
    /// Why the call failed or was denied. Already bounded.
    pub reason: &'a str,
}

/// A class of records, by how much the callers that can cause them are trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    ClusterAdmin,
    NamespaceAdmin,
    SignIn,
    DeniedAuthenticated,
    DeniedAnonymous,
}

/// The number of dropped records that no record has reported yet.
#[derive(Debug, Default)]
struct Dropped(AtomicU64);

/// One line of the log. `docs/authorization.md` describes the fields.
#[derive(Serialize)]
struct Record<'a> {
    time: String,
    node: String,
    outcome: &'static str,
    service: &'static str,
    method: &'static str,
    namespace: String,
    ids: BTreeMap<&'static str, String>,
    caller: String,
    auth: &'static str,
    remote: String,
    reason: &'a str,
    dropped_before: u64,
}

impl AuditLog {
    /// Creates a log that appends to the file at `path`, or writes to the node's log if there is none.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(path: Option<&Path>, clock: Arc<dyn Clock>) -> anyhow::Result<Self> {
        let dropped = Arc::<Dropped>::default();
        let file = path.map(|path| AuditFile::open(path, Arc::clone(&dropped))).transpose()?;
        let rates = [
            (Lane::NamespaceAdmin, NAMESPACE_CALLS_PER_SECOND),
            (Lane::SignIn, SIGN_INS_PER_SECOND),
            (Lane::DeniedAuthenticated, DENIALS_PER_SECOND),
            (Lane::DeniedAnonymous, DENIALS_PER_SECOND),
        ];
        let rates = rates.map(|(lane, rate)| (lane, RateLimiter::new(rate, Instant::now()).with_burst(BURST_RECORDS)));
        Ok(Self { file, clock, node: RwLock::default(), rates: rates.into(), dropped })
    }

    /// Checks that this process could append to the file at `path`, without creating it.
    ///
    /// # Errors
    /// The file is not writable or, if there is none, its directory is missing or not writable.
    pub fn check(path: &Path) -> anyhow::Result<()> {
        AuditFile::check(path)
    }

    /// Sets the node name in future records.
    pub fn set_node(&self, name: &str) {
        *self.node.write() = name.to_owned();
    }

    /// Reopens the file after it was rotated. If that fails, records still go to the old file.
    pub fn reopen(&self) {
        if let Some(file) = &self.file {
            file.reopen();
        }
    }

    /// Waits until all earlier records are written, for at most a second.
    pub async fn flush(&self) {
        if let Some(file) = &self.file {
            file.flush().await;
        }
    }

    pub(super) fn record(&self, event: &Event<'_>) {
        let lane = Lane::of(event);
        if self.rates.get(&lane).is_some_and(|rate| rate.take(Instant::now()).is_err()) {
            return self.dropped.count(lane, "rate_limited", 0);
        }
        let record = self.describe(event);
        match &self.file {
            Some(file) => file.append(lane, &record),
            None => record.log(lane),
        }
    }

    fn describe<'a>(&self, event: &Event<'a>) -> Record<'a> {
        let time = jiff::Timestamp::from_nanosecond(self.clock.wall().into()).unwrap_or_default();
        Record {
            time: format!("{time:.6}"),
            node: bounded(&self.node.read(), NAME_BYTES_MAX),
            outcome: event.outcome.name(),
            service: event.method.service,
            method: event.method.name,
            namespace: bounded(event.namespace, NAME_BYTES_MAX),
            ids: event.ids.iter().map(|(field, id)| (*field, bounded(id, NAME_BYTES_MAX))).collect(),
            caller: event.claims.map(|claims| bounded(&claims.subject, NAME_BYTES_MAX)).unwrap_or_default(),
            auth: event.claims.map_or("none", |claims| claims.method),
            remote: event.remote.map(|address| address.to_string()).unwrap_or_default(),
            reason: event.reason,
            dropped_before: self.dropped.0.swap(0, Ordering::Relaxed),
        }
    }
}

/// Returns `text`, cut to `bytes_max` and marked if it is longer.
pub(super) fn bounded(text: &str, bytes_max: usize) -> String {
    match text.split_at(text.floor_char_boundary(bytes_max)) {
        (whole, "") => whole.to_owned(),
        (head, _) => format!("{head}…"),
    }
}

impl Outcome {
    fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Interrupted => "interrupted",
            Self::Denied => "denied",
        }
    }
}

impl Lane {
    fn of(event: &Event<'_>) -> Self {
        match event.outcome {
            Outcome::Denied if event.claims.is_some() => Self::DeniedAuthenticated,
            Outcome::Denied => Self::DeniedAnonymous,
            _ if event.method.requirement == Requirement::ClusterAdmin => Self::ClusterAdmin,
            _ if event.method.requirement == Requirement::Authenticated => Self::SignIn,
            _ => Self::NamespaceAdmin,
        }
    }

    fn is_denial(self) -> bool {
        matches!(self, Self::DeniedAuthenticated | Self::DeniedAnonymous)
    }
}

impl Dropped {
    /// Counts a dropped record that would have reported `earlier` others.
    fn count(&self, lane: Lane, reason: &'static str, earlier: u64) {
        self.0.fetch_add(earlier + 1, Ordering::Relaxed);
        let kind = if lane.is_denial() { "denied" } else { "administrative" };
        metrics::counter!("audit_records_dropped", "kind" => kind, "reason" => reason).increment(1);
    }
}

impl Record<'_> {
    /// Writes the record to the node's log, which adds the time.
    fn log(&self, lane: Lane) {
        // The level of a log statement must be a constant.
        macro_rules! log {
            ($level:ident, $message:literal) => {
                tracing::$level!(
                    target: AUDIT_TARGET,
                    node = self.node.as_str(),
                    outcome = self.outcome,
                    service = self.service,
                    method = self.method,
                    namespace = self.namespace.as_str(),
                    ids = ?self.ids,
                    caller = self.caller.as_str(),
                    auth = self.auth,
                    remote = self.remote.as_str(),
                    reason = self.reason,
                    dropped_before = self.dropped_before,
                    $message
                )
            };
        }
        if lane.is_denial() { log!(warn, "call denied") } else { log!(info, "administrative call") }
    }
}
