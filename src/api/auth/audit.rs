//! The audit log: records of administrative and destructive calls, terminations and deletions, denied calls, and
//! sign-ins to the console. The checks in `guard.rs` write the records of calls. A *tenant* is a group of callers who
//! have one share of the log. For an audited call, it is the call's namespace, or the caller if the call has no
//! namespace. For a termination or a deletion, it is the namespace that caused it.
//!
//! # Contract
//! - Every record passes [`AuditLog::encode`], which charges its size to its tenant's share; see `audit/shares.rs`.
//! - An audited call has two records. It proceeds only after the first is written and, in a file, synced. A call that
//!   took effect is therefore always in the log, although a crash can lose the second record, which has its outcome.
//!   Beyond its tenant's share, a call waits or is refused.
//! - Denials and sign-ins never delay a call. Each of these kinds of record is a [`Lane`] with its own shares, beyond
//!   which records are dropped and counted in `audit_records_dropped`. The next record says how many were dropped
//!   before it.
//! - A record holds names and the request's options, which `frontend/audited_fields.rs` selects and limits. A long
//!   value continues in further records, which are written together with the first.
//! - A termination or deletion has two records as well, on the node that leads its shard; see `audit/removals.rs`.

mod file;
mod removals;
mod rotation;
mod shares;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_base::memory::Tenant;
use bristlecone_base::stdio;
use bristlecone_engine::shard::audit::share_exhausted;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::{self, code};
use bristlecone_runtime::Clock;
use parking_lot::RwLock;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use self::file::{AuditFile, Line};
use self::shares::Shares;
use super::Claims;

/// The target of audit records in the node's log. Administrative calls have level `INFO`, and denials `WARN`.
pub const AUDIT_TARGET: &str = "audit";
/// Longest name in a record.
const NAME_BYTES_MAX: usize = 256;
/// Longest id in a record. It is the default limit for the length of an id.
pub(crate) const ID_BYTES_MAX: usize = 1_000;
/// The most bytes of one value in the first record of a call, and in each record that continues it.
const PART_BYTES_MAX: usize = 8_000;
/// About the size of a record without its `ids`.
const RECORD_BYTES: usize = 320;
/// The longest that a call waits for its tenant's share. A call that would wait longer is rejected.
const THROTTLE_TIME_MAX: Duration = Duration::from_secs(2);
/// The longest wait for the first record of a call to be written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const STDERR_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The file of an audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditDestination {
    /// The current file.
    pub path: PathBuf,
    /// The size of the current and the rotated files together, in bytes. With `None`, the node does not rotate it.
    pub bytes_max: Option<u64>,
    /// Whether the records also go to the node's log.
    pub is_also_logged: bool,
}

/// The audit log of one node.
#[derive(Debug)]
pub struct AuditLog {
    file: Option<AuditFile>,
    /// Whether records go to the node's log.
    is_logged: bool,
    removals: removals::State,
    clock: Arc<dyn Clock>,
    node: RwLock<String>,
    /// Whether authorization is on. Without it, any client can name any namespace, so nobody has a share.
    has_tenants: bool,
    shares: Shares,
    /// The number of the latest audited call. The counter starts at the current time in microseconds, so that numbers
    /// stay unique across restarts.
    last_call: AtomicU64,
    dropped: Arc<Dropped>,
}

/// What a record says about the progress or the result of its call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Started,
    /// A further part of a long field of the first record.
    Continued,
    Ok,
    Failed,
    /// The caller disconnected first. The call may have taken effect.
    Interrupted,
    Denied,
}

/// A call to record.
pub(super) struct Event<'a> {
    pub outcome: Outcome,
    /// The number that the two records of an audited call share. It is 0 for a denial or a sign-in, which has one
    /// record.
    pub call: u64,
    pub service: &'static str,
    pub method: &'static str,
    pub claims: Option<&'a Claims>,
    pub remote: Option<SocketAddr>,
    pub namespace: &'a str,
    pub ids: &'a [(Cow<'static, str>, String)],
    /// Whose share the record uses. `NONE` stands for the cluster's admins and the node itself.
    pub tenant: Tenant,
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
struct Record {
    time: String,
    node: String,
    outcome: &'static str,
    call: u64,
    service: &'static str,
    method: &'static str,
    namespace: String,
    ids: BTreeMap<Cow<'static, str>, String>,
    caller: String,
    auth: &'static str,
    remote: String,
    reason: String,
    dropped_before: u64,
    #[serde(skip)]
    tenant: Tenant,
}

/// Records that are written together, and that their tenants have been charged for.
struct Encoded {
    lane: Lane,
    records: Vec<Record>,
    json: Vec<u8>,
}

impl AuditLog {
    /// Creates a log that appends to `destination`, or writes to the node's log if there is none. `has_tenants` says
    /// whether authorization is on.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(
        destination: Option<&AuditDestination>,
        has_tenants: bool,
        clock: Arc<dyn Clock>,
    ) -> anyhow::Result<Self> {
        let dropped = Arc::<Dropped>::default();
        let file = destination
            .map(|destination| AuditFile::open(&destination.path, destination.bytes_max, Arc::clone(&dropped)))
            .transpose()?;
        let is_logged = destination.is_none_or(|destination| destination.is_also_logged);
        let removals = removals::State::default();
        let last_call = (clock.wall() / 1_000).unsigned_abs().into();
        Ok(Self {
            file,
            is_logged,
            removals,
            clock,
            node: RwLock::default(),
            has_tenants,
            shares: Shares::default(),
            last_call,
            dropped,
        })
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

    /// Writes the pending summaries of routine deletions, and waits until all records are written, for at most a
    /// second.
    pub async fn flush(&self) {
        self.summarize(|_| true);
        if let Some(file) = &self.file {
            file.flush().await;
        }
    }

    /// Writes the first record of a call, and returns the call's number.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if the tenant is too far over its share, or `UNAVAILABLE` if the record cannot be written.
    pub(super) async fn begin(&self, event: Event<'_>) -> Result<u64, Rejection> {
        let tenant = event.tenant;
        let reserved = expected_bytes(event.ids);
        let Some(delay) = self.shares.reserve(Lane::Calls, tenant, reserved, THROTTLE_TIME_MAX) else {
            metrics::counter!("audit_calls_refused", "reason" => "rate_limited").increment(1);
            return Err(share_exhausted());
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }

        let call = self.next_calls(1);
        let encoded = self.encode(Lane::Calls, self.describe_whole(&Event { call, ..event }));
        self.shares.release(Lane::Calls, tenant, reserved);

        let may_use_reserve = tenant == Tenant::NONE;
        if let Err(reason) = self.write_synced(encoded, tenant, may_use_reserve).await {
            metrics::counter!("audit_calls_refused", "reason" => "write_failed").increment(1);
            let message = format!("this node cannot write its audit log: {reason}");
            return Err(reply::plain(code::UNAVAILABLE, message));
        }
        Ok(call)
    }

    /// Writes a record that no call waits for. A denial or a sign-in is dropped if its tenant is over its share.
    pub(super) fn record(&self, event: &Event<'_>) {
        let lane = Lane::of(event);
        if lane != Lane::Calls && self.shares.reserve(lane, event.tenant, 0, Duration::ZERO).is_none() {
            return self.dropped.count(lane, "rate_limited", 0);
        }

        let Encoded { lane, records, json } = self.encode(lane, vec![self.describe(event)]);
        if let Some(file) = &self.file {
            file.append(Line::new(lane, json, &records));
        }
        self.log(lane, &records);
    }

    /// Encodes records, and charges each to its tenant by its size.
    fn encode(&self, lane: Lane, records: Vec<Record>) -> Encoded {
        let mut json = Vec::new();
        for record in &records {
            let start = json.len();
            serde_json::to_writer(&mut json, record).expect("a record has only strings and numbers");
            json.push(b'\n');
            self.shares.charge(lane, record.tenant, json.len() - start);
        }
        Encoded { lane, records, json }
    }

    /// Writes the records that must be stored before a call or a removal takes effect, within [`WRITE_TIMEOUT`]. They
    /// wait for the disk in the turn of `tenant`. With `may_use_reserve`, they may use the last disk space that the
    /// file has reserved for a full disk.
    async fn write_synced(&self, encoded: Encoded, tenant: Tenant, may_use_reserve: bool) -> Result<(), String> {
        let Encoded { lane, records, json } = encoded;
        let write = async {
            if let Some(file) = &self.file {
                let line = Line::new(lane, json, &records);
                return file.append_synced(line, tenant, may_use_reserve).await;
            }
            // Without a file, the records go to the queue of the node's log. Wait until that queue is less than half
            // full, so that the other half is left for the records of outcomes.
            while stdio::is_stderr_half_full() {
                sleep(STDERR_POLL_INTERVAL).await;
            }
            Ok(())
        };
        let written = timeout(WRITE_TIMEOUT, write)
            .await
            .unwrap_or_else(|_| Err("writing to it is too slow".to_owned()));
        written.inspect_err(|reason| self.set_failing(reason))?;
        self.log(lane, &records);
        Ok(())
    }

    fn log(&self, lane: Lane, records: &[Record]) {
        if self.is_logged {
            for record in records {
                record.log(lane);
            }
        }
    }

    /// Takes `count` consecutive call numbers, and returns the first.
    fn next_calls(&self, count: usize) -> u64 {
        self.last_call.fetch_add(count as u64, Ordering::Relaxed) + 1
    }

    /// Returns the first record of a call, followed by those that continue its long fields.
    fn describe_whole(&self, event: &Event<'_>) -> Vec<Record> {
        let mut first = self.describe(event);
        let mut rest = Vec::new();
        for (field, text) in event.ids {
            let mut parts = parts(text).map(|part| (field.clone(), part.to_owned()));
            first.ids.extend(parts.next());
            let continued = Event {
                outcome: Outcome::Continued,
                ids: &[],
                ..*event
            };
            rest.extend(parts.map(|part| Record {
                ids: [part].into(),
                ..self.describe(&continued)
            }));
        }
        std::iter::once(first).chain(rest).collect()
    }

    fn describe(&self, event: &Event<'_>) -> Record {
        let time = jiff::Timestamp::from_nanosecond(self.clock.wall().into()).unwrap_or_default();
        Record {
            time: format!("{time:.6}"),
            node: bounded(&self.node.read(), NAME_BYTES_MAX),
            outcome: event.outcome.name(),
            call: event.call,
            service: event.service,
            method: event.method,
            namespace: bounded(event.namespace, NAME_BYTES_MAX),
            ids: event
                .ids
                .iter()
                .map(|(field, id)| (field.clone(), bounded(id, ID_BYTES_MAX).replace(char::is_control, "?")))
                .collect(),
            caller: event
                .claims
                .map_or_default(|claims| bounded(&claims.subject, NAME_BYTES_MAX)),
            auth: event.claims.map_or("none", |claims| claims.method),
            remote: event.remote.map_or_default(|address| address.to_string()),
            reason: event.reason.to_owned(),
            dropped_before: self.dropped.0.swap(0, Ordering::Relaxed),
            tenant: event.tenant,
        }
    }
}

/// Estimates the size of the two records of a call or a removal that has these ids.
fn expected_bytes(ids: &[(Cow<'static, str>, String)]) -> usize {
    let id_bytes: usize = ids.iter().map(|(field, id)| field.len() + escaped_len(id)).sum();
    2 * (RECORD_BYTES + id_bytes)
}

/// Returns the most bytes that `text` takes inside a JSON string.
pub(crate) fn escaped_len(text: &str) -> usize {
    let escaped = |byte: u8| match byte {
        b'"' | b'\\' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    text.bytes().map(escaped).sum()
}

/// Returns `text`, cut to `bytes_max` and marked if it is longer.
pub(crate) fn bounded(text: &str, bytes_max: usize) -> String {
    match text.split_at(text.floor_char_boundary(bytes_max)) {
        (whole, "") => whole.to_owned(),
        (head, _) => format!("{head}…"),
    }
}

/// Divides `text` into parts of at most [`PART_BYTES_MAX`]. A part ends after a comma or a space if there is one near
/// its end, so that a search of the log finds each id.
fn parts(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (head, tail) = text.split_at(text.floor_char_boundary(PART_BYTES_MAX));
        let find = |separator: char| {
            head.rfind(separator)
                .filter(|at| !tail.is_empty() && *at > PART_BYTES_MAX / 2)
        };
        let (part, rest) = text.split_at(find(',').or_else(|| find(' ')).map_or(head.len(), |at| at + 1));
        text = rest;
        (!part.is_empty()).then_some(part)
    })
}

impl Outcome {
    fn name(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Continued => "continued",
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
    /// Counts a dropped record. `earlier` is the number of drops that this record was to report, and which the next
    /// record must now report instead.
    fn count(&self, lane: Lane, reason: &'static str, earlier: u64) {
        self.0.fetch_add(earlier + 1, Ordering::Relaxed);
        let kind = if lane.is_denial() { "denied" } else { "administrative" };
        metrics::counter!("audit_records_dropped", "kind" => kind, "reason" => reason).increment(1);
    }
}

impl Record {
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
                    reason = self.reason.as_str(),
                    dropped_before = self.dropped_before,
                    $message
                )
            };
        }
        if lane.is_denial() {
            log!(warn, "call denied");
        } else {
            log!(info, "administrative call");
        }
    }
}
