//! The audit log: records of administrative and destructive calls, denied calls, and sign-ins to the console.
//!
//! # Contract
//! - An audited call has two records. It proceeds only after the first is written and, in a file, synced. So a call
//!   that took effect is never missing, although a crash can lose its outcome. Each tenant's calls are throttled.
//! - Denials and sign-ins never delay a call. Each such [`Lane`] has its own limits, beyond which records are dropped
//!   and counted in `audit_records_dropped`. The next record says how many were dropped before it.
//! - A record holds names and ids of bounded size, and nothing else from the request.

mod file;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_base::rate_limit::RateLimiter;
use bristlecone_base::stdio;
use bristlecone_machine::reply::{self, code};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::temporal::api::enums::v1::{ResourceExhaustedCause, ResourceExhaustedScope};
use bristlecone_storage::runtime::Clock;
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use self::file::AuditFile;
use super::{Claims, Method};

/// The target of audit records in the node's log. Administrative calls have level `INFO`, and denials `WARN`.
pub const AUDIT_TARGET: &str = "audit";
/// Longest name in a record.
const NAME_BYTES_MAX: usize = 256;
/// Longest value in `ids`. It is the default limit for the length of an id.
const ID_BYTES_MAX: usize = 1_000;
/// Records that a rate-limited lane accepts at once.
const BURST_RECORDS: u64 = 1_000;
/// Sustained rate of each lane of denials.
const DENIALS_PER_SECOND: f64 = 1.0;
/// Sustained rate of successful sign-ins.
const SIGN_INS_PER_SECOND: f64 = 1.0;
/// Sustained rate of one tenant's audited calls.
const TENANT_CALLS_PER_SECOND: f64 = 200.0;
/// Long ids count as further calls, one for each this many bytes.
const ID_BYTES_PER_CALL: usize = 256;
/// The longest wait for that rate.
const THROTTLE_TIME_MAX: Duration = Duration::from_secs(2);
/// Beyond this many tenants, those that are not being throttled are forgotten.
const TENANTS_MAX: usize = 10_000;
/// The longest wait for the first record of a call to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const STDERR_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The audit log of one node.
#[derive(Debug)]
pub struct AuditLog {
    /// With `None`, records go to the node's log.
    file: Option<AuditFile>,
    clock: Arc<dyn Clock>,
    node: RwLock<String>,
    /// Rate limits of all lanes except [`Lane::Calls`].
    rates: BTreeMap<Lane, RateLimiter>,
    tenants: Mutex<BTreeMap<u64, Arc<RateLimiter>>>,
    /// The number of the latest audited call. It starts at the time in microseconds, so a restart repeats none.
    last_call: AtomicU64,
    dropped: Arc<Dropped>,
}

/// The fields of a record that describe its call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Started,
    Ok,
    Failed,
    /// The caller disconnected first. The call may have taken effect.
    Interrupted,
    Denied,
}

/// A call to record.
pub(super) struct Event<'a> {
    pub outcome: Outcome,
    /// The number that the two records of an audited call share, or else 0.
    pub call: u64,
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
    Calls,
    SignIn,
    DeniedAuthenticated,
    DeniedAnonymous,
}

/// The number of dropped records that no record has reported yet.
#[derive(Debug, Default)]
struct Dropped(AtomicU64);

/// One line of the log. `docs/operate/authorization.md` describes the fields.
#[derive(Serialize)]
struct Record<'a> {
    time: String,
    node: String,
    outcome: &'static str,
    call: u64,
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
            (Lane::SignIn, SIGN_INS_PER_SECOND),
            (Lane::DeniedAuthenticated, DENIALS_PER_SECOND),
            (Lane::DeniedAnonymous, DENIALS_PER_SECOND),
        ];
        let rates = rates.map(|(lane, rate)| (lane, RateLimiter::new(rate, Instant::now()).with_burst(BURST_RECORDS)));
        let (last_call, tenants) = ((clock.wall() / 1_000).unsigned_abs().into(), Mutex::default());
        Ok(Self { file, clock, node: RwLock::default(), rates: rates.into(), tenants, last_call, dropped })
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

    /// Writes the first record of a call, and returns the call's number.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if `tenant` makes too many calls, or `UNAVAILABLE` if the record cannot be written.
    pub(super) async fn begin(&self, event: Event<'_>, tenant: Option<u64>) -> Result<u64, Rejection> {
        if let Some(tenant) = tenant {
            let id_bytes: usize = event.ids.iter().map(|(_, id)| id.len().min(ID_BYTES_MAX)).sum();
            for _ in 0..=id_bytes / ID_BYTES_PER_CALL {
                self.throttle(tenant).await?;
            }
        }
        let call = self.last_call.fetch_add(1, Ordering::Relaxed) + 1;
        let record = self.describe(&Event { call, ..event });
        let write = async {
            let Some(file) = &self.file else {
                // Half of the queue is left for the outcomes.
                while stdio::is_stderr_half_full() {
                    sleep(STDERR_POLL_INTERVAL).await;
                }
                record.log(Lane::Calls);
                return Ok(());
            };
            file.append_synced(&record, tenant.is_none()).await
        };
        let written = timeout(WRITE_TIMEOUT, write).await.unwrap_or_else(|_| Err("it is too slow".to_owned()));
        written.map(|()| call).map_err(|reason| {
            metrics::counter!("audit_calls_refused", "reason" => "write_failed").increment(1);
            reply::plain(code::UNAVAILABLE, format!("this node cannot write its audit log: {reason}"))
        })
    }

    async fn throttle(&self, tenant: u64) -> Result<(), Rejection> {
        let (now, new) = (Instant::now(), |now| RateLimiter::new(TENANT_CALLS_PER_SECOND, now));
        let rate = {
            let mut tenants = self.tenants.lock();
            if tenants.len() > TENANTS_MAX {
                tenants.retain(|_, rate| rate.delay(now).is_some());
            }
            Arc::clone(tenants.entry(tenant).or_insert_with(|| Arc::new(new(now).with_burst(BURST_RECORDS))))
        };
        if rate.delay(now).is_some_and(|delay| delay > THROTTLE_TIME_MAX) {
            metrics::counter!("audit_calls_refused", "reason" => "rate_limited").increment(1);
            let message = format!("a node takes {TENANT_CALLS_PER_SECOND} audited calls per second from each tenant");
            return Err(reply::exhausted(ResourceExhaustedCause::RpsLimit, ResourceExhaustedScope::Namespace, message));
        }
        rate.acquire().await;
        Ok(())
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
            call: event.call,
            service: event.method.service,
            method: event.method.name,
            namespace: bounded(event.namespace, NAME_BYTES_MAX),
            ids: event
                .ids
                .iter()
                .map(|(field, id)| (*field, bounded(id, ID_BYTES_MAX).replace(char::is_control, "?")))
                .collect(),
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
            Self::Started => "started",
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
            _ if event.call == 0 => Self::SignIn,
            _ => Self::Calls,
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
                    call = self.call,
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
