//! The handshake, in which two nodes identify themselves and decide whether to talk.
//!
//! A *lane* is one of the separate connections that a node keeps to each peer, each for one class of traffic. A *probe*
//! is a handshake that only asks whether the dialler would be accepted (`probe.rs`). A *relay* is a member that passes
//! on a connection between two others (`relay.rs`).
//!
//! It runs on every new connection to the internal port. The *dialler* is the node that opened the connection, and the
//! *acceptor* is the node that listens.
//!
//! # Contract
//! The first frame in each direction is a `node.Hello`, and the dialler sends first. Each side validates the other's
//! Hello. To reject a dialler, the acceptor puts the reason in its Hello and closes the connection.
//!
//! If either side has not joined a cluster, the connection is *restricted* to joining and to status requests. Between
//! members, `history.rs` checks that the process really is the node it claims to be, before any other frame is sent.
//!
//! With TLS, both sides are authenticated before the first Hello, and a Hello must match its sender's certificate. A
//! connection that was authenticated by a join token is always restricted, whatever the Hellos claim.

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::{Hello, Refusal};
use bristlecone_proto::record::NodeRuns;
use bristlecone_proto::{FeatureLevels, Message};
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use tokio::time::timeout;

use super::error::PeerError;
use super::frame::{FrameError, Kind};
use super::history::{OWN_RUNS_MAX, PEER_RUNS_MAX, PEERS_REPORTED_MAX};
use super::lane::Lane;
use super::link::Context;
use super::network::{ByteStream, Network};
use super::peer_log::Cause;
use super::peer_state::{Attachment, PeerState, Process};
use super::peers::Peers;
use super::send_queue::{Item, Payload};
use super::stream::{ConnectionError, FrameReader, FrameWriter, split_stream};
use super::tls::{self, PeerCredential, Proof, Side, TlsError};

/// The newest and oldest protocol versions that this node supports. Two nodes use the lower of their newest versions.
const PROTOCOL: u32 = 4;
const PROTOCOL_MIN: u32 = 4;
/// How long one dial waits for a name lookup. The lookup continues in the background, and a later dial uses its result.
pub(super) const RESOLVE_WAIT: Duration = Duration::from_secs(1);
/// Timeout for establishing a connection.
pub(super) const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);
/// Timeout for the other side's Hello.
pub(super) const HELLO_TIME_MAX: Duration = Duration::from_secs(1);
/// The size of a padded Hello. It exceeds a jumbo frame, so that a link with a wrong MTU fails in the handshake.
/// Otherwise the connection would open, and then hang at its first large message.
const PADDED_BYTES: usize = 9_100;

/// Size limit of each string in a Hello: cluster id, version, address and rejection message.
const STRING_BYTES_MAX: usize = 1 << 10;

/// How a node identifies itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Empty until the node has joined a cluster.
    pub cluster_id: String,
    /// 0 until the node has joined a cluster.
    pub node_id: u64,
    /// Counts the starts from this data directory. Incremented and persisted before the first dial; 0 until then.
    pub incarnation: u64,
    /// Random id of this process, which distinguishes copies of a data directory; 0 if there is none.
    pub boot: u64,
}

/// The handshake's view of the node. The methods must not block.
pub trait Policy: Debug + Send + Sync + 'static {
    /// Returns this node's identity. Called for every handshake, because it changes when the node joins.
    fn identity(&self) -> Identity;

    /// Returns whether a node was permanently removed from this cluster.
    fn is_removed(&self, node_id: u64) -> bool;

    /// Returns the feature levels that this process supports.
    fn feature_levels(&self) -> FeatureLevels {
        FeatureLevels::SUPPORTED
    }

    /// Returns the cluster's feature level if a member that supports only `levels` cannot run at it.
    fn excluding_level(&self, _levels: FeatureLevels) -> Option<u32> {
        None
    }

    /// Reports that a member of another cluster dialled this address and expected to find the given node here.
    fn expected_here(&self, _node_id: u64, _cluster_id: &str) {}

    /// Reports that a dialler named a built-in CA that this node does not have, as a member of another cluster does.
    /// The dialler is not authenticated.
    fn called_with_other_ca(&self) {}
}

/// The node at the other end of a connection. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// 0 if the peer has not joined a cluster.
    pub node_id: u64,
    /// The peer's [`Identity::incarnation`].
    pub incarnation: u64,
    /// The peer's software version, for display.
    pub version: Arc<str>,
    /// The remote address of the connection, for display.
    pub address: Arc<str>,
    /// The peer's proof of identity. Its fields are empty on a plaintext connection.
    pub credential: Arc<PeerCredential>,
}

/// A connection after the handshake.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) reader: FrameReader,
    pub(super) writer: FrameWriter,
    pub(super) peer: PeerIdentity,
    pub(super) process: Process,
    pub(super) lane: Lane,
    /// Whether the dialler asked for a specific node. A dialler keeps one connection of this kind open per lane. Each
    /// of its other connections carries a single call.
    pub(super) is_persistent: bool,
    /// Whether the other side's Hello says that the connection is relayed, or asks for a relay.
    pub(super) path: Path,
    /// `None` on a restricted connection.
    pub(super) peer_state: Option<Arc<PeerState>>,
    pub(super) proof: Proof,
}

/// How a connection relates to relays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    Direct,
    /// The connection passes through a relay.
    Relayed,
    /// The dialler asks the acceptor to relay the connection to the node with this id.
    RelayTo(u64),
}

impl Path {
    fn of(hello: &Hello) -> Self {
        match (hello.relay_to, hello.is_relayed) {
            (0, false) => Self::Direct,
            (0, true) => Self::Relayed,
            (target, _) => Self::RelayTo(target),
        }
    }
}

/// The node that a dialler expects at an address.
#[derive(Debug, Clone, Copy)]
pub(super) enum Expected<'a> {
    Node(&'a Arc<PeerState>),
    AnyNode,
}

impl Expected<'_> {
    /// Returns advice for when the listener does not speak this protocol. Only a seed gets advice, because its address
    /// is the only one that an operator types in.
    fn port_hint(self) -> &'static str {
        match self {
            Self::Node(_) => "",
            Self::AnyNode => " (is this an API port? A seed is an internal address, by default the API port plus one)",
        }
    }
}

/// Why a handshake is rejected: a code for the other node to act on, and a message for the operator.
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

    /// Creates a rejection without a specific code, which the other node need not act on.
    pub(super) fn other(message: String) -> Self {
        Self::new(Refusal::Unspecified, message)
    }
}

/// Why an outbound connection could not be established.
#[derive(Debug)]
pub(super) struct DialError {
    pub(super) cause: Cause,
    pub(super) error: PeerError,
}

impl DialError {
    pub(super) fn unreachable(reason: String) -> Self {
        Self {
            cause: Cause::Down,
            error: PeerError::Unreachable(reason),
        }
    }
}

impl From<Refused> for DialError {
    fn from(Refused { code, message }: Refused) -> Self {
        let cause = if code == Refusal::NotYet {
            Cause::Down
        } else {
            Cause::Rejected(code)
        };
        Self {
            cause,
            error: PeerError::Refused(message),
        }
    }
}

/// Connects to `address` and performs the handshake. If a name has several addresses, the first one at which the
/// expected node responds is used.
pub(super) async fn dial(
    context: &Context,
    address: &Arc<str>,
    wanted: Expected<'_>,
    lane: Lane,
    path: Path,
) -> Result<Connection, DialError> {
    let streams = connect(&*context.network, address, RESOLVE_WAIT).await;
    let mut streams = streams.map_err(|error| unreachable(address, error))?;
    let mut failure = unreachable(address, "the name has no address");
    while let Some(stream) = streams.next().await {
        let error = match stream {
            Ok(stream) => match initiate(context, stream, address, wanted, lane, path).await {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            },
            Err(error) => unreachable(address, error),
        };
        // Keep a rejection, because it is more informative than another address that does not respond.
        if !matches!(failure.error, PeerError::Refused(_)) {
            failure = error;
        }
    }
    Err(failure)
}

/// Resolves `address`, waiting at most `max_wait`, and connects to all its addresses concurrently, so that a dead one
/// does not delay the others. Yields the results in order of completion.
pub(super) async fn connect(
    network: &dyn Network,
    address: &str,
    max_wait: Duration,
) -> io::Result<impl Stream<Item = Result<Box<dyn ByteStream>, ConnectionError>> + Unpin + use<>> {
    let addresses = network.resolve(address, max_wait).await?;
    let connect = |address: &String| with_timeout(CONNECT_TIME_MAX, network.connect(address));
    Ok(addresses.iter().map(connect).collect::<FuturesUnordered<_>>())
}

fn unreachable(address: &str, why: impl std::fmt::Display) -> DialError {
    DialError::unreachable(format!("{address}: {why}"))
}

/// Performs the dialler's side of the handshake.
pub(super) async fn initiate(
    context: &Context,
    stream: Box<dyn ByteStream>,
    address: &Arc<str>,
    wanted: Expected<'_>,
    lane: Lane,
    path: Path,
) -> Result<Connection, DialError> {
    let (stream, proof) = tls::connect(context, stream, address)
        .await
        .map_err(|error| match error {
            TlsError::Rejected(rejection) => Refused::other(rejection.to_string()).into(),
            TlsError::TimedOut | TlsError::Io(_) => unreachable(address, format!("{error}{}", wanted.port_hint())),
        })?;

    let (mut reader, mut writer) = split_stream(stream);
    let me = context.policy.identity();
    // In a Hello, the node id 0 stands for any node, or for a node that has not joined.
    let expected_node_id = match wanted {
        Expected::Node(peer_state) => peer_state.node_id,
        Expected::AnyNode => 0,
    };

    let hello = with_timeout(HELLO_TIME_MAX, async {
        if me.node_id != 0 {
            context.history.publish(&me).await?;
        }
        let mut hello = Hello {
            expected_node_id,
            lane: lane.number(),
            ..own_hello(context, &me)
        };
        pad(&mut hello);
        match path {
            Path::Direct => {}
            Path::Relayed => hello.is_relayed = true,
            Path::RelayTo(target) => hello.relay_to = target,
        }
        send(&mut writer, &hello).await?;
        receive(&mut reader).await
    })
    .await
    .map_err(|error| unreachable(address, format!("handshake failed: {error}{}", wanted.port_hint())))?;

    proof.check(&hello, Side::Acceptor).map_err(Refused::other)?;
    if hello.refusal() == Refusal::TlsRequired {
        context.rejections.log(address, Refusal::TlsRequired, &hello.refused);
        return Err(Refused::new(Refusal::TlsRequired, hello.refused).into());
    }
    if !hello.refused.is_empty() {
        // A node has no id until it has read its data directory or finished joining, so its rejection only means that
        // it is not ready yet.
        let code = if hello.node_id == 0 {
            Refusal::NotYet
        } else {
            hello.refusal()
        };
        return Err(Refused::new(code, hello.refused).into());
    }

    let attachment = match (validate(&me, &*context.policy, &hello), wanted) {
        (Err(refused), _) => Err(refused),
        (Ok(_), Expected::AnyNode) => Ok(None),
        (Ok(_), Expected::Node(peer_state)) if peer_state.node_id != hello.node_id => Err(Refused::other(format!(
            "{address} is {}, not node {}",
            describe(&hello),
            peer_state.node_id
        ))),
        (Ok(_), Expected::Node(_)) if proof.is_token() => {
            let reason = "the two nodes do not have certificates from the same CA yet; when node TLS is turned on, the \
                          member with the lowest id must be up, and a node that has lost its peer-keys file must be \
                          replaced";
            Err(Refused::new(Refusal::NotYet, reason.into()))
        }
        (Ok(_), Expected::Node(peer_state)) => context.history.accept(&me, &hello, peer_state).map(Some),
    }?;

    Ok(connection(
        reader,
        writer,
        &hello,
        lane,
        Arc::clone(address),
        attachment,
        proof,
    ))
}

/// Why an inbound connection is not served.
#[derive(Debug)]
pub(super) enum NotServed {
    /// Nothing worth logging: a probe, a health check, a port scan, or a peer that is starting or has gone away.
    Ignored,
    /// The reason for the log. If the dialler sent a valid Hello, it has received the reason too.
    Rejected(Refusal, String),
}

impl From<ConnectionError> for NotServed {
    fn from(error: ConnectionError) -> Self {
        if error.is_violation() {
            Self::Rejected(Refusal::Unspecified, error.to_string())
        } else {
            Self::Ignored
        }
    }
}

/// Performs the acceptor's side of the handshake. If the connection is a probe, the dialler is told whether it would be
/// accepted, and the connection is then closed.
pub(super) async fn accept(
    peers: &Peers,
    stream: Box<dyn ByteStream>,
    address: Arc<str>,
) -> Result<Connection, NotServed> {
    let context = &*peers.context;
    let (stream, proof) = tls::accept(context, stream).await.map_err(|error| match error {
        TlsError::Rejected(rejection) => NotServed::Rejected(Refusal::Unspecified, rejection.to_string()),
        TlsError::TimedOut | TlsError::Io(_) => NotServed::Ignored,
    })?;

    let (mut reader, mut writer) = split_stream(stream);
    let hello = match with_timeout(HELLO_TIME_MAX, receive(&mut reader)).await {
        Err(ConnectionError::Frame(FrameError::Magic(tls::HANDSHAKE_RECORD))) => {
            // The dialler cannot read the reply, but can tell from it that this node does not use TLS.
            let message = "the peer requires node TLS, but this node does not use it; start all nodes with \
                           --join-token, or all with --peer-cert";
            refuse_anonymously(&mut writer, Refusal::Unspecified, message).await;
            return Err(NotServed::Rejected(Refusal::Unspecified, message.into()));
        }
        received => received?,
    };
    if let Err(message) = proof.check(&hello, Side::Dialler) {
        refuse_anonymously(&mut writer, Refusal::Unspecified, &message).await;
        return Err(NotServed::Rejected(Refusal::Unspecified, message));
    }

    let me = context.policy.identity();
    let is_same_node = (&hello.cluster_id, hello.node_id) == (&me.cluster_id, me.node_id);
    let is_own_copy = is_same_node && me.node_id != 0 && hello.boot != me.boot && !proof.is_token();
    if is_own_copy {
        context.history.saw_own_copy();
    }

    let verdict = accept_dialler(peers, &me, &hello, &proof).await;
    let mut answer = Hello {
        expected_node_id: hello.node_id,
        probe: hello.probe,
        ..own_hello(context, &me)
    };
    if let Err(refused) = &verdict {
        answer.refused = refused
            .message
            .split_at(refused.message.floor_char_boundary(STRING_BYTES_MAX))
            .0
            .to_string();
        answer.set_refusal(refused.code);
    } else if !hello.padding.is_empty() {
        pad(&mut answer);
    }
    if hello.probe {
        answer.connected = !peers.connected().is_empty();
        answer.saw_exit = verdict.as_ref().is_ok_and(|accepted| accepted.saw_exit);
    }
    let sent = with_timeout(HELLO_TIME_MAX, send(&mut writer, &answer)).await;

    let refused = match verdict {
        Ok(_) if hello.probe => return Err(NotServed::Ignored),
        Ok(AcceptedDialler { lane, attachment, .. }) => {
            sent?;
            return Ok(connection(reader, writer, &hello, lane, address, attachment, proof));
        }
        Err(refused) => refused,
    };
    writer.close().await;

    let is_copy = is_own_copy || matches!(refused.code, Refusal::OlderCopy | Refusal::Superseded | Refusal::Fork);
    // A dialler that expected another node is not logged here, because addresses are often stale while nodes join or
    // move. The dialler itself logs a warning if the problem persists.
    let is_misaddressed = refused.code == Refusal::Unspecified && ![0, me.node_id].contains(&hello.expected_node_id);
    // A node also dials itself, because it may be among its own seeds. That is not logged either.
    let is_itself = is_same_node && me.node_id != 0 && !is_own_copy;
    if !is_copy && (hello.probe || is_misaddressed || is_itself || refused.code == Refusal::NotYet) {
        return Err(NotServed::Ignored);
    }

    let reason = if is_own_copy {
        "REFUSAL_RUNNING"
    } else {
        refused.code.as_str_name()
    };
    let reason = reason.trim_start_matches("REFUSAL_").to_ascii_lowercase();
    metrics::counter!("peer_handshakes_refused", "reason" => reason).increment(1);

    let at = if hello.address.is_empty() {
        String::new()
    } else {
        format!(" at {}", hello.address)
    };
    Err(NotServed::Rejected(
        refused.code,
        format!("rejected {}{at}: {refused}", describe(&hello)),
    ))
}

/// Tells a dialler why it is refused, without revealing anything about this node, and closes the connection.
pub(super) async fn refuse_anonymously(writer: &mut FrameWriter, code: Refusal, message: &str) {
    let answer = Hello {
        protocol: PROTOCOL,
        refused: message.into(),
        refusal: code.into(),
        ..Hello::default()
    };
    drop(with_timeout(HELLO_TIME_MAX, send(writer, &answer)).await);
    writer.close().await;
}

/// The permitted use of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Both sides are members of the same cluster.
    Member,
    /// At least one side has not joined a cluster.
    Restricted,
}

/// A dialler that passed all checks.
struct AcceptedDialler {
    lane: Lane,
    /// `None` on a restricted connection, and for a probe.
    attachment: Option<Attachment>,
    /// Whether this node saw the dialler's previous process close its connections. Set only for a probe.
    saw_exit: bool,
}

/// Runs all of the acceptor's checks.
async fn accept_dialler(
    peers: &Peers,
    me: &Identity,
    hello: &Hello,
    proof: &Proof,
) -> Result<AcceptedDialler, Refused> {
    let Context {
        policy,
        history,
        relays,
        ..
    } = &*peers.context;
    if hello.expected_node_id != 0 && !hello.cluster_id.is_empty() && hello.cluster_id != me.cluster_id {
        policy.expected_here(hello.expected_node_id, &hello.cluster_id);
    }

    let access = validate(me, &**policy, hello)?;
    if hello.expected_node_id != 0 && hello.expected_node_id != me.node_id {
        let found = if me.node_id == 0 {
            "a node that has not joined".into()
        } else {
            format!("node {}", me.node_id)
        };
        let expected = hello.expected_node_id;
        return Err(Refused::other(format!(
            "expected node {expected} at this address, but it is {found}"
        )));
    }

    let lane = if hello.probe {
        Some(Lane::Calls)
    } else {
        Lane::from_number(hello.lane)
    };
    let lane = lane.ok_or_else(|| Refused::other(format!("unknown lane {}", hello.lane)))?;

    let is_restricted = access == Access::Restricted || proof.is_token();
    if hello.relay_to != 0 && (is_restricted || relays.address_of(hello.relay_to).is_none()) {
        return Err(Refused::new(
            Refusal::NotYet,
            format!("node {} cannot relay this connection", me.node_id),
        ));
    }
    if is_restricted {
        return Ok(AcceptedDialler {
            lane,
            attachment: None,
            saw_exit: false,
        });
    }

    let peer_state = peers
        .peer_state(hello.node_id)
        .map_err(|error| Refused::other(error.to_string()))?;
    history.validate(me, hello, &peer_state)?;
    if hello.probe {
        return Ok(AcceptedDialler {
            lane,
            attachment: None,
            saw_exit: peer_state.has_exited(),
        });
    }

    let published = with_timeout(HELLO_TIME_MAX, history.publish(me)).await;
    published.map_err(|error| Refused::other(format!("node {} cannot write its log: {error}", me.node_id)))?;
    Ok(AcceptedDialler {
        lane,
        attachment: Some(history.accept(me, hello, &peer_state)?),
        saw_exit: false,
    })
}

/// Runs the checks that both sides apply: protocol version, cluster id, node id and feature levels.
pub(super) fn validate(me: &Identity, policy: &dyn Policy, hello: &Hello) -> Result<Access, Refused> {
    if hello.protocol < PROTOCOL_MIN {
        return Err(Refused::other(format!(
            "protocol version {} is no longer supported; this node supports {PROTOCOL_MIN} to {PROTOCOL}: upgrade the \
             older node",
            hello.protocol
        )));
    }

    let joined = |cluster_id: &str, node_id| !cluster_id.is_empty() && node_id != 0;
    if !joined(&me.cluster_id, me.node_id) || !joined(&hello.cluster_id, hello.node_id) {
        return Ok(Access::Restricted);
    }
    if hello.cluster_id != me.cluster_id {
        let theirs = &hello.cluster_id;
        let ours = &me.cluster_id;
        let message = format!(
            "cluster ID mismatch: node {} is in cluster {theirs}, not {ours}",
            hello.node_id
        );
        return Err(Refused::new(Refusal::AnotherCluster, message));
    }
    if hello.node_id == me.node_id {
        let message = format!(
            "both sides are node {}: an address is wrong, or a data directory was copied",
            me.node_id
        );
        return Err(Refused::other(message));
    }
    if policy.is_removed(hello.node_id) {
        let message = format!(
            "node {} was removed from the cluster and must join under a new id",
            hello.node_id
        );
        return Err(Refused::new(Refusal::Removed, message));
    }

    let levels = FeatureLevels {
        min: hello.feature_level_min,
        max: hello.feature_level_max,
    };
    if let Some(level) = policy.excluding_level(levels) {
        let node = hello.node_id;
        let remedy = levels.remedy(level);
        let message = format!("the cluster is at feature level {level}, but node {node} supports {levels}: {remedy}");
        return Err(Refused::new(Refusal::FeatureLevel, message));
    }
    Ok(Access::Member)
}

/// Builds the fields that this node sends in every Hello.
pub(super) fn own_hello(context: &Context, me: &Identity) -> Hello {
    let levels = context.policy.feature_levels();
    Hello {
        protocol: PROTOCOL,
        cluster_id: me.cluster_id.clone(),
        node_id: me.node_id,
        incarnation: me.incarnation,
        boot: me.boot,
        version: env!("CARGO_PKG_VERSION").into(),
        feature_level_min: levels.min,
        feature_level_max: levels.max,
        ..context.history.hello_fields(me)
    }
}

fn pad(hello: &mut Hello) {
    hello.padding = std::iter::repeat_n(0, PADDED_BYTES.saturating_sub(hello.encoded_len()).max(1)).collect();
}

/// Writes `hello` as a Hello frame and flushes it.
pub(super) async fn send(writer: &mut FrameWriter, hello: &Hello) -> Result<(), ConnectionError> {
    let hello = Payload::Raw(Bytes::from(hello.encode_to_vec()));
    writer.put(Item::new(Kind::Hello, hello).map_err(|error| ConnectionError::Io(error.to_string()))?);
    writer.flush().await
}

/// Reads and validates the other side's Hello.
pub(super) async fn receive(reader: &mut FrameReader) -> Result<Hello, ConnectionError> {
    let frame = reader.next().await?;
    let hello = Hello::decode(frame.payload).map_err(|error| ConnectionError::InvalidHello(error.to_string()))?;

    // These strings end up in logs and rejection messages, so limit their length and forbid control characters.
    let is_valid = |text: &str| text.len() <= STRING_BYTES_MAX && !text.contains(char::is_control);
    if !is_valid(&hello.cluster_id)
        || !is_valid(&hello.version)
        || !is_valid(&hello.refused)
        || !is_valid(&hello.address)
    {
        return Err(ConnectionError::InvalidHello(
            "a string is too long or contains control characters".into(),
        ));
    }

    let is_current = hello
        .runs
        .last()
        .is_none_or(|run| (run.incarnation, run.boot) == (hello.incarnation, hello.boot));
    if !is_current || hello.runs.len() > OWN_RUNS_MAX || !are_bounded(&hello.peers) {
        return Err(ConnectionError::InvalidHello(
            "the node's run history is invalid".into(),
        ));
    }
    Ok(hello)
}

/// Returns whether a peer's report on other nodes is within the limits that this node applies to its own reports.
pub(super) fn are_bounded(peers: &[NodeRuns]) -> bool {
    peers.len() <= PEERS_REPORTED_MAX && peers.iter().all(|peer| peer.runs.len() <= PEER_RUNS_MAX)
}

async fn with_timeout<T, E: Into<ConnectionError>>(
    limit: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, ConnectionError> {
    match timeout(limit, step).await {
        Ok(done) => done.map_err(Into::into),
        Err(_) => Err(ConnectionError::Io(format!(
            "connection timeout after {} s",
            limit.as_secs()
        ))),
    }
}

fn connection(
    mut reader: FrameReader,
    writer: FrameWriter,
    hello: &Hello,
    lane: Lane,
    address: Arc<str>,
    attachment: Option<Attachment>,
    proof: Proof,
) -> Connection {
    let peer = PeerIdentity {
        node_id: hello.node_id,
        incarnation: hello.incarnation,
        version: hello.version.as_str().into(),
        address,
        credential: proof.credential(),
    };
    let peer_state = attachment.as_ref().map(|attachment| Arc::clone(&attachment.peer_state));
    reader.peer = attachment;
    let is_persistent = hello.expected_node_id != 0;
    let path = Path::of(hello);
    Connection {
        reader,
        writer,
        peer,
        process: Process::of(hello),
        lane,
        is_persistent,
        path,
        peer_state,
        proof,
    }
}

fn describe(hello: &Hello) -> String {
    match (hello.node_id, hello.cluster_id.as_str()) {
        (0, _) | (_, "") => "a node that has not joined".into(),
        (node_id, cluster_id) => format!("node {node_id} of cluster {cluster_id}"),
    }
}
