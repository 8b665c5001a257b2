//! The node's way to its peers: calls, notices and Raft messages by node id.
//!
//! # Contract
//! A message is queued when the function is called, not when its future is polled; messages on one
//! lane to one peer leave in that order. Nothing is sent twice by itself. Dropping the future of a
//! request gives it up: its place is free at once, and the other side is told. Dropping that of a Raft
//! message gives up only the answer.
//!
//! # Depends on
//! `Network` (streams), `Policy` (who we are), `Tasks` (where the links run).
//!
//! # Used by
//! Everything in a node that talks to other nodes.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bristlecone_proto::node::{Notice, Request, Response, StopPhase, request, response};
use bristlecone_storage::runtime::Tasks;
use bytes::Bytes;
use parking_lot::RwLock;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::error::{Fault, PeerError};
use super::frame::{Frame, Kind};
use super::handshake::{self, Policy, Wanted};
use super::history::History;
use super::lane::{Lane, PerLane};
use super::link::{Context, Link};
use super::network::Network;
use super::outbox::{Item, Outbox, Payload};
use super::peer_log::Reports;
use super::peer_state::Facts;
use super::stream::Broken;
use crate::memory::Budget;

/// Nodes that one node knows at most.
const PEERS_MAX: usize = 256;
/// No call waits longer, whatever its caller says.
const CALL_TIME_MAX: Duration = Duration::from_secs(3_600);
/// Nodes tell their time twice a second. One that was heard so lately most likely answers;
const LATELY: Duration = Duration::from_secs(1);
/// one that was not heard for so long is taken for gone.
const SILENT: Duration = Duration::from_secs(2);

/// Changes of connections that are kept for whoever wants to hear of them.
const CHANGES_MAX: usize = 1_024;

/// What happened to the connection to a node over which calls and notices go.
#[derive(Debug)]
pub enum Change {
    Connected,
    /// Notices of the last moments may be lost.
    Lost(u64),
    /// Notices that waited for a connection, and surely have not left.
    Unsent(Vec<Notice>),
}

/// All peers of a node. Cheap to clone; the connections end with the node's `Tasks`.
#[derive(Debug, Clone)]
pub struct Peers {
    pub(super) context: Arc<Context>,
    peers: Arc<RwLock<BTreeMap<u64, Peer>>>,
}

#[derive(Debug, Clone)]
struct Peer {
    facts: Arc<Facts>,
    links: Arc<PerLane<Arc<Link>>>,
}

impl Peer {
    fn forget_failures(&self) {
        for link in self.links.iter() {
            link.forget_failures();
        }
    }
}

impl Peers {
    /// Must live inside a tokio runtime. Nothing is dialled before there is something to send.
    pub fn new(network: Arc<dyn Network>, policy: Arc<dyn Policy>, tasks: Tasks) -> Self {
        let context = Context {
            network,
            policy,
            history: History::new(),
            tasks,
            reports: Reports::default(),
            memory: OnceLock::new(),
            changes: OnceLock::new(),
        };
        Self { context: Arc::new(context), peers: Arc::default() }
    }

    /// Charges calls and tasks to this budget from now on. To be called once.
    pub fn set_memory(&self, memory: Arc<Budget>) {
        drop(self.context.memory.set(memory));
    }

    /// Tells of connections for calls and notices. To be called once; what the receiver has no room for is left out.
    pub fn changes(&self) -> mpsc::Receiver<Change> {
        let (tell, changes) = mpsc::channel(CHANGES_MAX);
        drop(self.context.changes.set(tell));
        changes
    }

    /// Says where the metadata has a node (`host:port`). Connections to its former address end. The address that a
    /// connected process has announced itself takes precedence.
    ///
    /// # Errors
    /// `Busy` when 256 nodes are known already.
    pub fn set_address(&self, node_id: u64, address: &str) -> Result<(), PeerError> {
        let peer = self.peer(node_id)?;
        if peer.facts.set_address(address) {
            peer.forget_failures();
        }
        Ok(())
    }

    /// A node has just connected to this one: it can most likely be reached again, so nothing waits out what is left
    /// of a pause after failed dials.
    pub(super) fn is_back(&self, node_id: u64) {
        if let Some(peer) = self.peers.read().get(&node_id) {
            peer.forget_failures();
        }
    }

    pub fn address(&self, node_id: u64) -> Option<Arc<str>> {
        self.peers.read().get(&node_id)?.facts.address()
    }

    /// Forgets a node and ends all connections with it, in both directions. That it is not taken in
    /// again is the policy's business.
    pub fn remove(&self, node_id: u64) {
        if let Some(peer) = self.peers.write().remove(&node_id) {
            peer.facts.remove();
        }
        self.context.history.forget(node_id);
    }

    /// The nodes with which there is a live connection.
    pub(super) fn connected(&self) -> Vec<u64> {
        self.peers.read().iter().filter(|(_, peer)| peer.facts.is_connected()).map(|(node_id, _)| *node_id).collect()
    }

    /// When something was last received from a node, on whatever connection, to the millisecond.
    pub fn last_heard(&self, node_id: u64) -> Option<Instant> {
        self.peers.read().get(&node_id)?.facts.last_heard()
    }

    /// Whether a node was heard a moment ago: it is worth asking, and waiting for.
    pub fn heard_lately(&self, node_id: u64) -> bool {
        self.heard_within(node_id, LATELY)
    }

    /// Whether a node is taken for gone: it was not heard for a while, or never.
    pub fn is_silent(&self, node_id: u64) -> bool {
        !self.heard_within(node_id, SILENT)
    }

    /// Whether a node was heard less than so long ago.
    pub fn heard_within(&self, node_id: u64, time: Duration) -> bool {
        self.last_heard(node_id).is_some_and(|at| at.elapsed() < time)
    }

    /// When no connection to a node could be made last, to the millisecond.
    pub fn last_missed(&self, node_id: u64) -> Option<Instant> {
        self.peers.read().get(&node_id)?.facts.last_missed()
    }

    /// Records the phase of its orderly stop that a node announced. Returns whether it has changed.
    pub fn set_stop_phase(&self, node_id: u64, phase: StopPhase) -> bool {
        self.peers.read().get(&node_id).is_some_and(|peer| peer.facts.set_stop_phase(phase))
    }

    /// The phase that a node announced last. It stays after the node has exited, until its next process announces one.
    pub fn stop_phase(&self, node_id: u64) -> StopPhase {
        self.peers.read().get(&node_id).map_or(StopPhase::Running, |peer| peer.facts.stop_phase())
    }

    /// Sends a request and waits for its answer, for one hour at most. `timeout_ms` is filled in.
    pub fn call(
        &self,
        to: u64,
        mut request: Request,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response, PeerError>> + Send + use<> {
        let (deadline, timeout_ms) = deadline(timeout);
        // Its length must not grow any more; what is left is filled in when it is sent.
        request.timeout_ms = timeout_ms;
        let payload = Payload::Request(Box::new(request), deadline);
        let answer = self.link(to, Lane::Calls).map(|link| link.call(Kind::Request, payload, deadline));
        async move { decode(answer?.await?) }
    }

    /// Asks a node, until the deadline: [`Peers::call`] without its envelopes.
    pub fn ask(
        &self,
        to: u64,
        question: request::Kind,
        deadline: Instant,
    ) -> impl Future<Output = Result<Option<response::Kind>, PeerError>> + Send + use<> {
        let request = Request { timeout_ms: 0, kind: Some(question) };
        let answer = self.call(to, request, deadline.saturating_duration_since(Instant::now()));
        async move { answer.await.map(|response| response.kind) }
    }

    /// Sends one request to an address of which nothing else is known, over a connection of its own.
    ///
    /// # Errors
    /// As [`Peers::call`]; a node that has not joined is answered only what leads to joining.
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
            let call = call_once(&context, &address, Payload::Request(Box::new(request), deadline), &mut sent);
            let answer = timeout_at(deadline, call).await;
            answer.unwrap_or(Err(PeerError::TimedOut { sent })).and_then(decode)
        }
    }

    /// Sends a notice. Notices to one node arrive in order, but those that wait when a connection
    /// breaks are gone.
    ///
    /// # Errors
    /// Never `Lost`: an error says that the notice was not sent; no error says nothing.
    pub fn notify(&self, to: u64, notice: Notice) -> Result<(), PeerError> {
        self.link(to, Lane::Calls)?.tell(Kind::Notice, Payload::Notice(Box::new(notice)))
    }

    /// Sends a Raft message on a lane (any but `Calls`) and waits for its answer.
    pub fn raft_call(
        &self,
        to: u64,
        lane: Lane,
        message: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, PeerError>> + Send + use<> {
        debug_assert_ne!(lane, Lane::Calls, "the acceptor takes no Raft messages there");
        let (deadline, _) = deadline(timeout);
        let answer = self.link(to, lane).map(|link| link.call(Kind::RaftCall, Payload::Raw(message), deadline));
        async move { answer?.await }
    }

    /// What is known of a node; it becomes known by this.
    pub(super) fn facts(&self, node_id: u64) -> Result<Arc<Facts>, PeerError> {
        self.peer(node_id).map(|peer| peer.facts)
    }

    fn peer(&self, node_id: u64) -> Result<Peer, PeerError> {
        if let Some(peer) = self.peers.read().get(&node_id) {
            return Ok(peer.clone());
        }
        let mut peers = self.peers.write();
        if peers.len() >= PEERS_MAX && !peers.contains_key(&node_id) {
            return Err(PeerError::Busy("to know another node"));
        }
        let peer = peers.entry(node_id).or_insert_with(|| {
            let facts = Arc::new(Facts::new(node_id));
            let link = |lane| Arc::new(Link::new(Arc::clone(&self.context), Arc::clone(&facts), lane));
            let links = Arc::new(PerLane::new(link));
            Peer { facts, links }
        });
        Ok(peer.clone())
    }

    fn link(&self, to: u64, lane: Lane) -> Result<Arc<Link>, PeerError> {
        let peers = self.peers.read();
        let link = peers.get(&to).map(|peer| Arc::clone(peer.links.get(lane)));
        link.ok_or_else(|| PeerError::Unreachable(format!("node {to} is not known")))
    }
}

/// When a call is over, and the same in milliseconds from now.
fn deadline(timeout: Duration) -> (Instant, u64) {
    let timeout = timeout.min(CALL_TIME_MAX);
    (Instant::now() + timeout, u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1))
}

fn decode(answer: Bytes) -> Result<Response, PeerError> {
    Response::decode(answer).map_err(|error| PeerError::Failed(format!("answer not understood: {error}")))
}

async fn call_once(
    context: &Context,
    address: &Arc<str>,
    payload: Payload,
    sent: &mut bool,
) -> Result<Bytes, PeerError> {
    let outbox = Outbox::new(Lane::Calls.limits(), false);
    let number = outbox.offer(Item::new(Kind::Request, payload)?)?;
    let mut connection = handshake::dial(context, address, Wanted::Anyone, Lane::Calls).await?;
    *sent = true;
    let answer = tokio::select! {
        biased;
        answer = connection.reader.next() => answer,
        broken = connection.writer.drain(&outbox) => Err(broken),
    };
    connection.writer.close().await;
    let lost = |broken: Broken| PeerError::Lost(format!("{address}: {broken}"));
    match answer.map_err(lost)? {
        Frame { kind: Kind::Response, call, payload } if call == number => Ok(payload),
        Frame { kind: Kind::Error, call, payload } if call == number => Err(Fault::decode(&payload)),
        Frame { kind, .. } => Err(lost(Broken::Misplaced(kind))),
    }
}
