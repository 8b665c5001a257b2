//! Sends requests, notices and Raft messages to peers by node id, and records what arrives from them.
//!
//! Each message travels on a [`Lane`], which is a separate connection for one class of traffic.
//!
//! # Contract
//! A message is queued when the function is called, not when its future is first polled, and messages on one lane to
//! one peer are sent in that order. Dropping the future of a request cancels it: its queue slot is freed and the peer
//! is notified. Dropping the future of a Raft message discards only the response. Nothing is retried, except by
//! [`Peers::ask_report`], which also queues nothing until it is polled.
//!
//! To ask whether a peer can be used, read [`Peers::health`]. The raw times of [`Peers::last_heard`] are for reports,
//! and for checks whose safety depends on what has really arrived.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bristlecone_base::memory::Budget;
use bristlecone_base::node_health::{ClusterHealth, HealthWatch, PeerObservation};
use bristlecone_base::traces::{self, Span, attribute};
use bristlecone_proto::Message;
use bristlecone_proto::admin::ConnectionFailure;
use bristlecone_proto::node::{Heartbeat, Notice, PeerTlsStatus, Request, Response, StopPhase, request, response};
use bristlecone_raft::RoundTrip;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::timings::STATUS_WAIT_MAX;
use bristlecone_runtime::{Tasks, millis};
use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::error::{Fault, PeerError};
use super::frame::{Frame, Kind};
use super::handshake::{self, Expected, Path, Policy};
use super::history::History;
use super::lane::{Lane, PerLane};
use super::link::{Context, Link};
use super::network::Network;
use super::peer_log::RejectionLog;
use super::peer_state::{PeerState, Route};
use super::relay::Relays;
use super::send_queue::{Coalescing, Item, Payload, SendQueue};
use super::stream::{ConnectionError, PING_AFTER};
use super::tls::PeerTls;

/// Repeats a request for a report after its connection broke.
const REPORT_RETRY: RetryPolicy =
    RetryPolicy::exponential("peer_report", Duration::from_millis(20), Duration::from_millis(200));
/// Limit on the number of known peers.
const PEERS_MAX: usize = 256;
/// Upper bound on the timeout of any call.
const CALL_TIME_MAX: Duration = Duration::from_secs(3_600);
/// Capacity of the channel of connection events.
const CHANGES_MAX: usize = 1_024;

/// An event on an outbound connection of [`Lane::Calls`].
#[derive(Debug)]
pub enum Change {
    /// A connection was established.
    Connected,
    /// The connection to this node broke. Recently sent notices may be lost.
    Lost(u64),
    /// These notices were still queued when a dial or connection failed, so they were definitely not sent.
    Unsent(Vec<Notice>),
}

/// All peers of a node. Cheap to clone. The connections close when the node's `Tasks` stop.
#[derive(Debug, Clone)]
pub struct Peers {
    pub(super) context: Arc<Context>,
    peers: Arc<RwLock<BTreeMap<u64, Peer>>>,
}

#[derive(Debug, Clone)]
struct Peer {
    peer_state: Arc<PeerState>,
    links: Arc<PerLane<Arc<Link>>>,
}

impl Peer {
    fn reset_backoff(&self) {
        for link in self.links.iter() {
            link.reset_backoff();
        }
    }
}

impl Peers {
    /// Creates an empty set of peers, for use within a tokio runtime. Connections are dialled on demand.
    pub fn new(network: Arc<dyn Network>, policy: Arc<dyn Policy>, tasks: Tasks) -> Self {
        let context = Context {
            network,
            policy,
            history: History::new(),
            tasks,
            rejections: RejectionLog::default(),
            relays: Relays::new(),
            health: HealthWatch::default(),
            tls: OnceLock::new(),
            memory: OnceLock::new(),
            changes: OnceLock::new(),
        };
        Self {
            context: Arc::new(context),
            peers: Arc::default(),
        }
    }

    /// Returns the latest health of the cluster. Until the node's health monitor runs, every node is presumed down.
    pub fn health(&self) -> Arc<ClusterHealth> {
        self.context.health.get()
    }

    /// Returns the channel through which that health is published.
    pub fn health_watch(&self) -> &HealthWatch {
        &self.context.health
    }

    /// Charges inbound calls, and the workflow and activity tasks that are queued for sending, to this memory budget
    /// from now on. Only the first call has an effect.
    pub fn set_memory(&self, memory: Arc<Budget>) {
        drop(self.context.memory.set(memory));
    }

    /// Requires TLS on all connections. Call this before serving or dialling. Only the first call has an effect.
    pub fn set_tls(&self, tls: Arc<PeerTls>) {
        drop(self.context.tls.set(tls));
    }

    /// Stops this node from using relays, so that a simulation can keep one node's data stale by cutting one link.
    pub fn disable_relays(&self) {
        self.context.relays.is_enabled.store(false, Ordering::Relaxed);
    }

    /// Describes this node's certificate and CAs, or returns `None` if it does not use TLS.
    pub fn tls_status(&self) -> Option<PeerTlsStatus> {
        self.context.tls.get().map(|tls| tls.status())
    }

    /// Returns the credentials for TLS between nodes, or `None` if this node does not use it.
    pub fn tls_credentials(&self) -> Option<Arc<super::tls::Credentials>> {
        self.context.tls.get().map(|tls| tls.current())
    }

    /// Subscribes to connection events. Only the first call has an effect. Events are dropped if the channel is full.
    pub fn changes(&self) -> mpsc::Receiver<Change> {
        let (sender, changes) = mpsc::channel(CHANGES_MAX);
        drop(self.context.changes.set(sender));
        changes
    }

    /// Sets a node's address (`host:port`) from the metadata, and closes connections to its previous address. An
    /// address announced by a connected process takes precedence.
    ///
    /// # Errors
    /// [`PeerError::Busy`] if 256 peers are already known.
    pub fn set_address(&self, node_id: u64, address: &str) -> Result<(), PeerError> {
        let peer = self.peer(node_id)?;
        if peer.peer_state.set_address(address) {
            peer.reset_backoff();
        }
        Ok(())
    }

    /// Ends the dial backoff for a node that has just shown that it is reachable.
    pub(super) fn mark_reachable(&self, node_id: u64) {
        if let Some(peer) = self.peers.read().get(&node_id) {
            peer.reset_backoff();
        }
    }

    /// Returns the address at which a node is dialled.
    pub fn address(&self, node_id: u64) -> Option<Arc<str>> {
        self.peers.read().get(&node_id)?.peer_state.address()
    }

    /// Forgets a node and closes all connections with it, in both directions. The [`Policy`] must reject it from then
    /// on.
    pub fn remove(&self, node_id: u64) {
        if let Some(peer) = self.peers.write().remove(&node_id) {
            peer.peer_state.remove();
        }
        self.context.relays.peers.lock().remove(&node_id);
        self.context.history.forget(node_id);
    }

    /// Returns the nodes that have a live connection.
    pub(super) fn connected(&self) -> Vec<u64> {
        self.peers
            .read()
            .iter()
            .filter(|(_, peer)| peer.peer_state.is_connected())
            .map(|(node_id, _)| *node_id)
            .collect()
    }

    /// Returns when data last arrived from a node on any connection, to the millisecond.
    pub fn last_heard(&self, node_id: u64) -> Option<Instant> {
        self.peers.read().get(&node_id)?.peer_state.last_heard()
    }

    /// Returns when a heartbeat last arrived from any process of a node.
    pub fn last_heartbeat(&self, node_id: u64) -> Option<Instant> {
        self.peers.read().get(&node_id)?.peer_state.last_heartbeat()
    }

    /// Returns when this node first connected with the latest process of a node.
    pub fn process_known_since(&self, node_id: u64) -> Option<Instant> {
        self.peers.read().get(&node_id)?.peer_state.process_known_since()
    }

    /// Returns the round-trip time to a node. It is measured only if one of the two nodes leads a Raft group in which
    /// the other has a replica.
    pub fn round_trip_to(&self, node_id: u64) -> RoundTrip {
        self.peers
            .read()
            .get(&node_id)
            .map_or_default(|peer| peer.peer_state.round_trip())
    }

    /// Returns the round-trip time to the farthest node.
    pub fn longest_round_trip(&self) -> RoundTrip {
        self.peers
            .read()
            .values()
            .map(|peer| peer.peer_state.round_trip())
            .max()
            .unwrap_or_default()
    }

    /// Returns whether data arrived from a node within the last `time`.
    pub fn heard_within(&self, node_id: u64, time: Duration) -> bool {
        self.last_heard(node_id).is_some_and(|at| at.elapsed() < time)
    }

    /// Returns why the latest attempt to connect to a node failed, or `None` if it succeeded.
    pub fn connection_failure(&self, node_id: u64) -> Option<ConnectionFailure> {
        self.peers.read().get(&node_id)?.peer_state.outage.latest_failure()
    }

    /// Returns whether this node has an outbound connection to `node_id` that does not pass through a relay.
    pub fn has_direct_connection(&self, node_id: u64) -> bool {
        self.peers
            .read()
            .get(&node_id)
            .is_some_and(|peer| peer.peer_state.route(Lane::Calls) == Route::Direct)
    }

    /// Returns the facts from which the health of each known peer is assessed, by node id.
    pub fn observe(&self) -> BTreeMap<u64, PeerObservation> {
        let peers = self.peers.read();
        peers
            .iter()
            .map(|(node_id, peer)| (*node_id, peer.peer_state.observe()))
            .collect()
    }

    /// Records what a node's heartbeat says about its connections, its condition and its stop phase.
    pub fn record_heartbeat(&self, node_id: u64, heartbeat: &Heartbeat) {
        if let Some(peer) = self.peers.read().get(&node_id) {
            peer.peer_state.record_heartbeat(heartbeat);
        }
    }

    /// Records that a stopping node has reached at least `phase`, which a request of that node has shown.
    pub fn raise_stop_phase(&self, node_id: u64, phase: StopPhase) {
        if let Some(Peer { peer_state, .. }) = self.peers.read().get(&node_id) {
            peer_state.record_stop_phase(peer_state.stop_phase().max(phase));
        }
    }

    /// Sends a request and waits for the response, for at most one hour. Overwrites `request.timeout_ms`.
    ///
    /// # Errors
    /// Any [`PeerError`]. Check [`PeerError::outcome_unknown`] before retrying a request that is not idempotent.
    pub fn call(
        &self,
        to: u64,
        mut request: Request,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response, PeerError>> + Send + use<> {
        let (deadline, timeout_ms) = deadline(timeout);
        // Set the timeout before the request is measured, so that its encoded size cannot grow later. The value is
        // replaced by the remaining time when the request is sent.
        request.timeout_ms = timeout_ms;

        let span = traces::peer::call(to, &mut request);
        let item = Item::new(Kind::Request, Payload::Request(Box::new(request), deadline));
        let response = self
            .link(to, Lane::Calls)
            .and_then(|link| Ok(link.call(item?, deadline)));
        traces::within(span, async move { decode(response?.await?) }, record_outcome)
    }

    /// Sends a request that changes nothing, and waits for at most [`STATUS_WAIT_MAX`]. Returns `None` if the peer is
    /// presumed down; see [`HealthWatch::unless_down`].
    ///
    /// The request is repeated if its connection breaks, which does not show that the peer has failed: a process that
    /// was suspended finds all its connections closed. It is not repeated if the peer cannot be dialled.
    pub async fn ask_report(&self, to: u64, kind: request::Kind) -> Option<Result<Option<response::Kind>, PeerError>> {
        let deadline = Instant::now() + STATUS_WAIT_MAX;
        let attempt = || self.ask(to, kind.clone(), deadline);
        let is_broken = |error: &PeerError| matches!(error, PeerError::NotSent(_) | PeerError::Lost(_));
        let attempts = REPORT_RETRY.begin().until(deadline).run(attempt, is_broken);
        self.health_watch().unless_down(to, attempts).await
    }

    /// Like [`Peers::call`], but takes a deadline and works on the request and response kinds directly.
    ///
    /// # Errors
    /// As for [`Peers::call`].
    pub fn ask(
        &self,
        to: u64,
        kind: request::Kind,
        deadline: Instant,
    ) -> impl Future<Output = Result<Option<response::Kind>, PeerError>> + Send + use<> {
        let request = Request {
            // `call` fills in the timeout.
            timeout_ms: 0,
            trace: None,
            kind: Some(kind),
        };
        let response = self.call(to, request, deadline.saturating_duration_since(Instant::now()));
        async move { response.await.map(|response| response.kind) }
    }

    /// Returns all addresses of `host:port`, waiting at most `max_wait` for the name lookup.
    ///
    /// # Errors
    /// The lookup failed or is still running. In the second case, a later call gets its result.
    pub async fn resolve(&self, address: &str, max_wait: Duration) -> std::io::Result<Vec<String>> {
        self.context.network.resolve(address, max_wait).await
    }

    /// Sends one request to whichever node listens at `address`, over a temporary connection.
    ///
    /// # Errors
    /// As for [`Peers::call`]. If either node has not joined, only requests for joining and status are accepted.
    pub fn call_address(
        &self,
        address: &str,
        mut request: Request,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response, PeerError>> + Send + use<> {
        let (deadline, timeout_ms) = deadline(timeout);
        request.timeout_ms = timeout_ms;
        let context = Arc::clone(&self.context);
        let address = Arc::from(address);
        async move {
            let mut sent = false;
            let call = call_once(
                &context,
                &address,
                Payload::Request(Box::new(request), deadline),
                &mut sent,
            );
            let response = timeout_at(deadline, call).await;
            response.unwrap_or(Err(PeerError::TimedOut { sent })).and_then(decode)
        }
    }

    /// Queues a notice. Notices to one node arrive in order, but are lost if the connection breaks first.
    ///
    /// # Errors
    /// Any error means that the notice was not sent. `Ok` does not guarantee delivery.
    pub fn notify(&self, to: u64, notice: Notice) -> Result<(), PeerError> {
        self.link(to, Lane::Calls)?
            .send(Kind::Notice, Payload::Notice(Box::new(notice)))
    }

    /// Sends a Raft message on any lane except [`Lane::Calls`], and waits for the response.
    ///
    /// # Errors
    /// Any [`PeerError`].
    pub fn raft_call(
        &self,
        to: u64,
        lane: Lane,
        message: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, PeerError>> + Send + use<> {
        debug_assert_ne!(lane, Lane::Calls, "the acceptor rejects Raft messages on this lane");
        let (deadline, _) = deadline(timeout);
        let item = Item::new(Kind::RaftCall, Payload::Raw(message));
        let response = self.link(to, lane).and_then(|link| Ok(link.call(item?, deadline)));
        async move { response?.await }
    }

    /// Returns the state of a peer, creating it if necessary.
    pub(super) fn peer_state(&self, node_id: u64) -> Result<Arc<PeerState>, PeerError> {
        self.peer(node_id).map(|peer| peer.peer_state)
    }

    fn peer(&self, node_id: u64) -> Result<Peer, PeerError> {
        if let Some(peer) = self.peers.read().get(&node_id) {
            return Ok(peer.clone());
        }

        let mut peers = self.peers.write();
        if peers.len() >= PEERS_MAX && !peers.contains_key(&node_id) {
            return Err(PeerError::Busy("the limit on known peers is reached"));
        }
        let peer = peers.entry(node_id).or_insert_with(|| {
            let peer_state = Arc::new(PeerState::new(node_id, self.context.health.clone()));
            self.context
                .relays
                .peers
                .lock()
                .insert(node_id, Arc::clone(&peer_state));
            let link = |lane| Arc::new(Link::new(Arc::clone(&self.context), Arc::clone(&peer_state), lane));
            let links = Arc::new(PerLane::new(link));
            Peer { peer_state, links }
        });
        Ok(peer.clone())
    }

    fn link(&self, to: u64, lane: Lane) -> Result<Arc<Link>, PeerError> {
        let peers = self.peers.read();
        let link = peers.get(&to).map(|peer| Arc::clone(peer.links.get(lane)));
        link.ok_or_else(|| PeerError::Unreachable(format!("node {to} is not known")))
    }
}

/// Caps `timeout`, and returns it as a deadline and in milliseconds.
fn deadline(timeout: Duration) -> (Instant, u64) {
    let timeout = timeout.min(CALL_TIME_MAX);
    (Instant::now() + timeout, millis(timeout).max(1))
}

/// Records how a traced call ended.
fn record_outcome(span: &Span, outcome: &Result<Response, PeerError>) {
    let failure = match outcome {
        Ok(response) => return traces::peer::record_response(span, response),
        Err(PeerError::TimedOut { .. }) => "timed_out",
        Err(PeerError::Busy(_)) => "overloaded",
        Err(error) if error.outcome_unknown() => "outcome_unknown",
        Err(_) => "not_delivered",
    };
    span.set(attribute::OUTCOME, failure);
    span.fail(failure);
}

fn decode(response: Bytes) -> Result<Response, PeerError> {
    Response::decode(response).map_err(|error| PeerError::Failed(format!("cannot decode the response: {error}")))
}

async fn call_once(
    context: &Context,
    address: &Arc<str>,
    payload: Payload,
    sent: &mut bool,
) -> Result<Bytes, PeerError> {
    let send_queue = SendQueue::new(Lane::Calls.limits(), Coalescing::None);
    let number = send_queue.offer(Item::new(Kind::Request, payload)?)?;
    let dialled = handshake::dial(context, address, Expected::AnyNode, Lane::Calls, Path::Direct).await;
    let mut connection = dialled.map_err(|failure| failure.error)?;

    *sent = true;
    let response = tokio::select! {
        biased;
        response = connection.reader.next() => response,
        error = connection.writer.drain(&send_queue, PING_AFTER) => Err(error),
    };
    connection.writer.close().await;

    let lost = |error: ConnectionError| PeerError::Lost(format!("{address}: {error}"));
    match response.map_err(lost)? {
        Frame {
            kind: Kind::Response,
            call,
            payload,
        } if call == number => Ok(payload),
        Frame {
            kind: Kind::Error,
            call,
            payload,
        } if call == number => Err(Fault::decode(&payload)),
        Frame { kind, .. } => Err(lost(ConnectionError::UnexpectedFrame(kind))),
    }
}
