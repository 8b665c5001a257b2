//! What every handler has in hand: the cluster, and whether the node serves or is about to stop.
//!
//! # Contract
//! A call counts against the rate limits once, when its namespace is known, and only if admission lets it in: a call
//! that any limit here rejects uses up no other.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::freshness::PacedBarriers;
use super::rates::{Quota, Rates, Tokens};
use super::starts::{Start, Starts};
use super::waits::{Place, Waits};
use super::{Backends, Call, Result, errors};
use crate::memory::{self, Priority};
use crate::metadata::NamespaceEntry;

/// With tasks waiting this long for a thread, further starts would only make commits and Raft heartbeats time out.
const SCHEDULING_DELAY_MAX: Duration = Duration::from_millis(50);
/// How long a query or an update may go on waiting for its worker on a node that is about to stop.
const WORKER_GRACE: Duration = Duration::from_secs(3);

/// The edge of one node. Cheap to clone.
#[derive(Clone)]
pub struct Frontend {
    inner: Arc<Inner>,
    /// `None` for what the server does of itself.
    call: Option<Admission>,
}

/// How a client's call is admitted.
#[derive(Clone)]
struct Admission {
    rpc: &'static str,
    quota: Quota,
    /// What it took from the rate limits; `None` until it is admitted.
    tokens: Arc<Mutex<Option<Tokens>>>,
}

struct Inner {
    backends: Backends,
    draining: watch::Sender<bool>,
    rates: Rates,
    waits: Waits,
    starts: Starts,
    barriers: PacedBarriers,
}

impl Frontend {
    /// Creates a frontend with its own rate limits and counters.
    pub fn new(backends: Backends) -> Self {
        let draining = watch::Sender::new(false);
        let (rates, waits, starts, barriers) = Default::default();
        Self { inner: Arc::new(Inner { backends, draining, rates, waits, starts, barriers }), call: None }
    }

    /// The edge for a client's call, which is not admitted yet.
    pub(super) fn for_call(&self, rpc: &'static str, quota: Quota) -> Self {
        Self { inner: Arc::clone(&self.inner), call: Some(Admission { rpc, quota, tokens: Arc::default() }) }
    }

    /// The same for a call that waits for news, whatever its RPC is otherwise.
    pub(super) fn of_reader(self) -> Self {
        Self { call: self.call.map(|call| Admission { quota: Quota::READER, ..call }), ..self }
    }

    /// Admits a client's call that belongs to no namespace.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED`: the node's rate limit.
    pub(super) fn admit_to_node(&self) -> Result<()> {
        self.take_tokens(None)
    }

    /// Admits a client's call to its namespace and the node. Does nothing if it is admitted already.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED`: the namespace's share of memory, its rate limit, or the node's.
    pub(super) fn admit_to(&self, namespace: &NamespaceEntry) -> Result<()> {
        let Some(call) = &self.call else { return Ok(()) };
        memory::assign(&namespace.record.id, (call.quota == Quota::READER).then_some(Priority::Waiter))?;
        self.take_tokens(Some(&namespace.record.name))
    }

    fn take_tokens(&self, namespace: Option<&str>) -> Result<()> {
        let Some(call) = &self.call else { return Ok(()) };
        let mut tokens = call.tokens.lock();
        if tokens.is_none() {
            // The node's limit cannot be set per namespace, so each namespace's settings have the same.
            let settings = namespace.map_or_else(|| self.settings(), |name| self.settings_of(name));
            *tokens = Some(self.inner.rates.admit(namespace, call.quota, &settings.frontend, || self.nodes())?);
        }
        Ok(())
    }

    /// Gives the call's tokens back to the rate limits.
    pub(super) fn refund(&self) {
        if let Some(tokens) = self.call.as_ref().and_then(|call| call.tokens.lock().take()) {
            tokens.refund();
        }
    }

    /// A place for a client's call that is about to wait, to be kept as long as it does.
    pub(super) fn wait_in(&self, namespace: &str) -> Result<Option<Place>> {
        let Some(call) = &self.call else { return Ok(None) };
        let limit = self.settings_of(namespace).frontend.waits.per_node(|| self.nodes());
        self.inner.waits.take(call.rpc, namespace, limit).map(Some).inspect_err(|_| self.refund())
    }

    /// Counts a client's start as in flight, until [`Start::finish`]. When the CPU is the bottleneck, work queues up in
    /// the runtime and not in a mailbox, so it has to be shed here.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED`: the namespace has many starts in flight, and the runtime is behind or this one would wait
    /// for more than half of its time.
    pub(super) async fn admit_start(&self, namespace: &str, call: &Call) -> Result<Option<Start>> {
        if self.call.is_none() {
            return Ok(None);
        }
        if let Some(start) = self.inner.starts.begin(namespace, None) {
            return Ok(Some(start));
        }
        // A start that is about to be rejected must not keep other calls out.
        self.refund();
        let yielded = Instant::now();
        tokio::task::yield_now().await;
        let is_saturated = yielded.elapsed() > SCHEDULING_DELAY_MAX;
        let wait_max = (!is_saturated).then(|| call.answer_by().saturating_duration_since(yielded) / 2);
        let Some(start) = self.inner.starts.begin(namespace, wait_max) else {
            metrics::counter!("service_starts_shed").increment(1);
            let reason = if is_saturated { "the node's CPU is saturated" } else { "too many starts are waiting" };
            return Err(errors::overloaded(reason));
        };
        self.take_tokens(Some(namespace)).map(|()| Some(start))
    }

    pub(super) fn paced_barriers(&self) -> &PacedBarriers {
        &self.inner.barriers
    }

    /// Nodes among which what the cluster takes is shared.
    fn nodes(&self) -> usize {
        self.meta().present_members().count()
    }

    pub(super) fn backends(&self) -> &Backends {
        &self.inner.backends
    }

    /// Returns whether [`Frontend::drain`] has been called.
    pub fn is_draining(&self) -> bool {
        *self.inner.draining.borrow()
    }

    /// Ends the calls that wait for events, updates or queries, now and from now on: the node is about to stop.
    pub fn drain(&self) {
        self.inner.draining.send_replace(true);
    }

    /// The outcome of something that waits, or `None` when the node stops meanwhile.
    pub(crate) async fn unless_draining<T>(&self, waiting: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            outcome = waiting => Some(outcome),
            () = self.drained() => None,
        }
    }

    /// As [`Frontend::unless_draining`], for a call that a worker usually answers soon: it gets a few seconds more.
    pub(super) async fn unless_draining_late<T>(&self, waiting: impl Future<Output = T>) -> Option<T> {
        let too_late = async {
            self.drained().await;
            tokio::time::sleep(WORKER_GRACE).await;
        };
        tokio::select! {
            biased;
            outcome = waiting => Some(outcome),
            () = too_late => None,
        }
    }

    /// Completes once [`Frontend::drain`] was called.
    pub(crate) async fn drained(&self) {
        // Cannot fail: the sender lives in `self`.
        let _ = self.inner.draining.subscribe().wait_for(|draining| *draining).await;
    }
}

impl std::fmt::Debug for Frontend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Edge")
    }
}
