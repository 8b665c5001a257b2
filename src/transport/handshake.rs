//! The handshake: who speaks, and whether this node listens.
//!
//! # Contract
//! The first frame in both directions is a `node.Hello`; the dialler's comes first. Both sides check
//! the other's; the acceptor puts its reason to refuse into its Hello and closes, and the dialler
//! reports it. A connection of which one side belongs to no cluster yet is *restricted*: it carries
//! only what leads to joining. Between members, `history.rs` decides whether the process is the node that
//! it claims to be, before any other frame passes.
//!
//! # Depends on
//! A [`Policy`], given by the node: who it is, and who was removed.
//!
//! # Used by
//! `link.rs` and `peers.rs` (dial), `serve.rs` (accept).

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::{Hello, Refusal};
use bristlecone_proto::record::NodeRuns;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::time::timeout;

use super::error::PeerError;
use super::frame::Kind;
use super::history::{OWN_RUNS_MAX, PEER_RUNS_MAX, PEERS_TOLD_MAX};
use super::lane::Lane;
use super::link::Context;
use super::network::{ByteStream, Network};
use super::outbox::{Item, Payload};
use super::peer_state::{Attachment, Facts, Process};
use super::peers::Peers;
use super::stream::{Broken, FrameReader, FrameWriter, halves};

/// What this node speaks, and the oldest that it understands. Two nodes speak the lower of theirs.
const PROTOCOL: u32 = 1;
const PROTOCOL_MIN: u32 = 1;
/// Longest wait of one attempt for a name lookup. The lookup itself goes on, and a later attempt gets its result.
const RESOLVE_WAIT: Duration = Duration::from_secs(1);
/// Longest wait for a connection.
pub(super) const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);
/// Longest wait for the other side's Hello.
pub(super) const HELLO_TIME_MAX: Duration = Duration::from_secs(1);

/// Bytes of a cluster id, version, address or refusal in a Hello.
const WORD_BYTES_MAX: usize = 1 << 10;

/// What a node says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Empty until the node has joined; then `node_id` is 0.
    pub cluster_id: String,
    pub node_id: u64,
    /// Counted up, and stored, at each start with the same data directory, before any dialling; 0 until then.
    pub incarnation: u64,
    /// Random number of this start, to tell copies of a data directory apart; 0 when there is none.
    pub boot: u64,
}

/// What the node knows and the transport has to ask. Must answer at once.
pub trait Policy: Debug + Send + Sync + 'static {
    /// Asked at each handshake: it changes when the node joins.
    fn identity(&self) -> Identity;

    /// Whether a node of this cluster was removed for good.
    fn is_removed(&self, node_id: u64) -> bool;

    /// A member of a cluster looks for this node of it here, while this one belongs to none.
    fn missed(&self, _node_id: u64, _cluster_id: &str) {}
}

/// Who is at the other end of a connection. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// 0 when it has not joined.
    pub node_id: u64,
    pub incarnation: u64,
    /// Version of its program, for people.
    pub version: Arc<str>,
    /// Where its connection comes from, or goes to, for people.
    pub address: Arc<str>,
}

/// A connection after the handshake.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) reader: FrameReader,
    pub(super) writer: FrameWriter,
    pub(super) peer: PeerIdentity,
    pub(super) process: Process,
    pub(super) lane: Lane,
    /// Whether the dialler knew whom it dialled: it has one such connection per lane.
    pub(super) lasting: bool,
    /// `None` on a restricted connection.
    pub(super) facts: Option<Arc<Facts>>,
}

/// Whom a dialler wants to reach.
#[derive(Debug, Clone, Copy)]
pub(super) enum Wanted<'a> {
    Node(&'a Arc<Facts>),
    Anyone,
}

/// Why a handshake is refused: a code for the other node, and a message for people.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(super) struct Refused {
    code: Refusal,
    message: String,
}

impl Refused {
    pub(super) fn new(code: Refusal, message: String) -> Self {
        Self { code, message }
    }

    /// A refusal that the other node need not act on.
    pub(super) fn other(message: String) -> Self {
        Self::new(Refusal::Unspecified, message)
    }
}

/// Connects to `address` and shakes hands. Of several addresses of a name, the first with the wanted node is taken.
pub(super) async fn dial(
    context: &Context,
    address: &Arc<str>,
    wanted: Wanted<'_>,
    lane: Lane,
) -> Result<Connection, PeerError> {
    let streams = connect(&*context.network, address, RESOLVE_WAIT).await;
    let mut streams = streams.map_err(|error| unreachable(address, error))?;
    let mut failure = unreachable(address, "the name has no address");
    while let Some(stream) = streams.next().await {
        let error = match stream {
            Ok(stream) => match greet(context, stream, address, wanted, lane).await {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            },
            Err(broken) => unreachable(address, broken),
        };
        // A refusal says more than a further address that does not answer.
        if !matches!(failure, PeerError::Refused(_)) {
            failure = error;
        }
    }
    Err(failure)
}

/// Resolves `address`, waiting at most `patience`, and connects to all its addresses at once, so that a dead one delays
/// no other. Yields the outcomes as they come.
pub(super) async fn connect(
    network: &dyn Network,
    address: &str,
    patience: Duration,
) -> io::Result<impl Stream<Item = Result<Box<dyn ByteStream>, Broken>> + Unpin + use<>> {
    let addresses = network.resolve(address, patience).await?;
    let connect = |address: &String| limited(CONNECT_TIME_MAX, network.connect(address));
    Ok(addresses.iter().map(connect).collect::<FuturesUnordered<_>>())
}

fn unreachable(address: &str, why: impl std::fmt::Display) -> PeerError {
    PeerError::Unreachable(format!("{address}: {why}"))
}

/// The dialler's side of the handshake.
async fn greet(
    context: &Context,
    stream: Box<dyn ByteStream>,
    address: &Arc<str>,
    wanted: Wanted<'_>,
    lane: Lane,
) -> Result<Connection, PeerError> {
    let (mut reader, mut writer) = halves(stream);
    let me = context.policy.identity();
    let expected_node_id = match wanted {
        Wanted::Node(facts) => facts.node_id,
        Wanted::Anyone => 0,
    };
    let hello = limited(HELLO_TIME_MAX, async {
        if me.node_id != 0 {
            context.history.publish(&me).await?;
        }
        send(&mut writer, &Hello { expected_node_id, lane: lane.number(), ..own_hello(context, &me) }).await?;
        receive(&mut reader).await
    })
    .await
    .map_err(|broken| unreachable(address, format!("no handshake: {broken}")))?;
    if !hello.refused.is_empty() {
        return Err(PeerError::Refused(hello.refused));
    }
    let attachment = match (judge(&me, &*context.policy, &hello), wanted) {
        (Err(refused), _) => Err(refused),
        (Ok(_), Wanted::Anyone) => Ok(None),
        (Ok(_), Wanted::Node(facts)) if facts.node_id != hello.node_id => {
            Err(Refused::other(format!("{address} is {}, not node {}", described(&hello), facts.node_id)))
        }
        (Ok(_), Wanted::Node(facts)) => context.history.admit(&me, &hello, facts).map(Some),
    }
    .map_err(|refused| PeerError::Refused(refused.message))?;
    Ok(connection(reader, writer, &hello, lane, Arc::clone(address), attachment))
}

/// Why a connection is not served.
#[derive(Debug)]
pub(super) enum Unserved {
    /// It was closed without a word, as health checks and port scans do, or there is nothing to report.
    Left,
    /// The reason for the log; the dialler was told, if it said Hello at all.
    Because(String),
}

impl From<Broken> for Unserved {
    fn from(broken: Broken) -> Self {
        match broken {
            Broken::Closed => Self::Left,
            other => Self::Because(other.to_string()),
        }
    }
}

/// The acceptor's side of the handshake. A probe gets its answer, and is not served.
pub(super) async fn accept(
    peers: &Peers,
    stream: Box<dyn ByteStream>,
    address: Arc<str>,
) -> Result<Connection, Unserved> {
    let context = &*peers.context;
    let (mut reader, mut writer) = halves(stream);
    let hello = limited(HELLO_TIME_MAX, receive(&mut reader)).await?;
    let me = context.policy.identity();
    let is_same_node = (&hello.cluster_id, hello.node_id) == (&me.cluster_id, me.node_id);
    let is_own_copy = is_same_node && me.node_id != 0 && hello.boot != me.boot;
    if is_own_copy {
        context.history.saw_own_copy();
    }
    let verdict = admit_dialler(peers, &me, &hello).await;
    let mut answer = Hello { expected_node_id: hello.node_id, probe: hello.probe, ..own_hello(context, &me) };
    if let Err(refused) = &verdict {
        answer.refused = refused.message.split_at(refused.message.floor_char_boundary(WORD_BYTES_MAX)).0.to_string();
        answer.set_refusal(refused.code);
    }
    if hello.probe {
        answer.connected = !peers.connected().is_empty();
        answer.saw_exit = verdict.as_ref().is_ok_and(|admitted| admitted.saw_exit);
    }
    let sent = limited(HELLO_TIME_MAX, send(&mut writer, &answer)).await;
    let refused = match verdict {
        Ok(_) if hello.probe => return Err(Unserved::Left),
        Ok(Admitted { lane, attachment, .. }) => {
            sent?;
            return Ok(connection(reader, writer, &hello, lane, address, attachment));
        }
        Err(refused) => refused,
    };
    writer.close().await;
    let is_copy = is_own_copy || matches!(refused.code, Refusal::OlderCopy | Refusal::Superseded | Refusal::Fork);
    // Addresses are out of date while nodes join or move. The dialler reports it if that lasts.
    let is_misaddressed = refused.code == Refusal::Unspecified && ![0, me.node_id].contains(&hello.expected_node_id);
    if !is_copy && (hello.probe || is_misaddressed || refused.code == Refusal::NotYet) {
        return Err(Unserved::Left);
    }
    let reason = if is_own_copy { "REFUSAL_RUNNING" } else { refused.code.as_str_name() };
    let reason = reason.trim_start_matches("REFUSAL_").to_ascii_lowercase();
    metrics::counter!("peer_handshakes_refused", "reason" => reason).increment(1);
    let at = if hello.address.is_empty() { String::new() } else { format!(" at {}", hello.address) };
    Err(Unserved::Because(format!("refused {}{at}: {refused}", described(&hello))))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Member,
    /// One of the two has not joined.
    Restricted,
}

/// A dialler that passed all checks.
struct Admitted {
    lane: Lane,
    /// `None` on a restricted connection, and for a probe.
    attachment: Option<Attachment>,
    /// See `Hello::saw_exit`.
    saw_exit: bool,
}

/// What an acceptor checks.
async fn admit_dialler(peers: &Peers, me: &Identity, hello: &Hello) -> Result<Admitted, Refused> {
    let Context { policy, history, .. } = &*peers.context;
    let standing = judge(me, &**policy, hello)?;
    if hello.expected_node_id != 0 && hello.expected_node_id != me.node_id {
        if me.node_id == 0 && !hello.cluster_id.is_empty() {
            policy.missed(hello.expected_node_id, &hello.cluster_id);
        }
        let found = if me.node_id == 0 { "a node that has not joined".into() } else { format!("node {}", me.node_id) };
        let expected = hello.expected_node_id;
        return Err(Refused::other(format!("expected node {expected} at this address, but it is {found}")));
    }
    let lane = if hello.probe { Some(Lane::Calls) } else { Lane::from_number(hello.lane) };
    let lane = lane.ok_or_else(|| Refused::other(format!("unknown lane {}", hello.lane)))?;
    if standing == Standing::Restricted {
        return Ok(Admitted { lane, attachment: None, saw_exit: false });
    }
    let facts = peers.facts(hello.node_id).map_err(|error| Refused::other(error.to_string()))?;
    history.judge(me, hello, &facts)?;
    if hello.probe {
        return Ok(Admitted { lane, attachment: None, saw_exit: facts.has_exited() });
    }
    let published = limited(HELLO_TIME_MAX, history.publish(me)).await;
    published.map_err(|error| Refused::other(format!("node {} cannot write its log: {error}", me.node_id)))?;
    Ok(Admitted { lane, attachment: Some(history.admit(me, hello, &facts)?), saw_exit: false })
}

/// What both sides check.
pub(super) fn judge(me: &Identity, policy: &dyn Policy, hello: &Hello) -> Result<Standing, Refused> {
    if hello.protocol < PROTOCOL_MIN {
        return Err(Refused::other(format!(
            "protocol {} is not spoken any more, the oldest is {PROTOCOL_MIN} (speaks up to {PROTOCOL})",
            hello.protocol
        )));
    }
    let joined = |cluster_id: &str, node_id| !cluster_id.is_empty() && node_id != 0;
    if !joined(&me.cluster_id, me.node_id) || !joined(&hello.cluster_id, hello.node_id) {
        return Ok(Standing::Restricted);
    }
    if hello.cluster_id != me.cluster_id {
        let message = format!("cluster {} is another cluster than {}", hello.cluster_id, me.cluster_id);
        return Err(Refused::new(Refusal::AnotherCluster, message));
    }
    if hello.node_id == me.node_id {
        let message =
            format!("both sides are node {}: an address is wrong, or a data directory was copied", me.node_id);
        return Err(Refused::other(message));
    }
    if policy.is_removed(hello.node_id) {
        let message = format!("node {} was removed from the cluster and must join under a new id", hello.node_id);
        return Err(Refused::new(Refusal::Removed, message));
    }
    Ok(Standing::Member)
}

/// What this node says of itself in every Hello.
pub(super) fn own_hello(context: &Context, me: &Identity) -> Hello {
    Hello {
        protocol: PROTOCOL,
        cluster_id: me.cluster_id.clone(),
        node_id: me.node_id,
        incarnation: me.incarnation,
        boot: me.boot,
        version: env!("CARGO_PKG_VERSION").into(),
        ..context.history.introduction(me)
    }
}

pub(super) async fn send(writer: &mut FrameWriter, hello: &Hello) -> Result<(), Broken> {
    let hello = Payload::Raw(Bytes::from(hello.encode_to_vec()));
    writer.put(Item::new(Kind::Hello, hello).map_err(|error| Broken::Io(error.to_string()))?);
    writer.flush().await
}

pub(super) async fn receive(reader: &mut FrameReader) -> Result<Hello, Broken> {
    let frame = reader.next().await?;
    let hello = Hello::decode(frame.payload).map_err(|error| Broken::Io(format!("Hello not understood: {error}")))?;
    // These end up in logs and in the words of a refusal.
    let fine = |word: &str| word.len() <= WORD_BYTES_MAX && !word.contains(char::is_control);
    if !fine(&hello.cluster_id) || !fine(&hello.version) || !fine(&hello.refused) || !fine(&hello.address) {
        return Err(Broken::Io("Hello not understood: overlong or unprintable words".into()));
    }
    let is_current = hello.runs.last().is_none_or(|run| (run.incarnation, run.boot) == (hello.incarnation, hello.boot));
    if !is_current || hello.runs.len() > OWN_RUNS_MAX || !are_bounded(&hello.peers) {
        return Err(Broken::Io("Hello not understood: invalid list of runs".into()));
    }
    Ok(hello)
}

/// Whether a peer's account of other nodes is no longer than this node's own can be.
pub(super) fn are_bounded(peers: &[NodeRuns]) -> bool {
    peers.len() <= PEERS_TOLD_MAX && peers.iter().all(|peer| peer.runs.len() <= PEER_RUNS_MAX)
}

async fn limited<T, E: Into<Broken>>(limit: Duration, step: impl Future<Output = Result<T, E>>) -> Result<T, Broken> {
    match timeout(limit, step).await {
        Ok(done) => done.map_err(Into::into),
        Err(_) => Err(Broken::Io(format!("nothing within {} s", limit.as_secs()))),
    }
}

fn connection(
    mut reader: FrameReader,
    writer: FrameWriter,
    hello: &Hello,
    lane: Lane,
    address: Arc<str>,
    attachment: Option<Attachment>,
) -> Connection {
    let peer = PeerIdentity {
        node_id: hello.node_id,
        incarnation: hello.incarnation,
        version: hello.version.as_str().into(),
        address,
    };
    let facts = attachment.as_ref().map(|attachment| Arc::clone(&attachment.facts));
    reader.peer = attachment;
    let lasting = hello.expected_node_id != 0;
    Connection { reader, writer, peer, process: Process::of(hello), lane, lasting, facts }
}

fn described(hello: &Hello) -> String {
    match (hello.node_id, hello.cluster_id.as_str()) {
        (0, _) | (_, "") => "a node that has not joined".into(),
        (node_id, cluster_id) => format!("node {node_id} of cluster {cluster_id}"),
    }
}
