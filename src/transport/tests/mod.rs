//! Fixtures for the transport's tests: minimal nodes that run over TCP or the simulated network.

mod calls;
mod chaos;
mod copies;
mod dialling;
mod handshake;
mod lifecycle;
mod limits;
mod malformed;
mod model;
mod relays;
mod secured;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::{
    EntityCall, NodeStatus, Notice, PollCancel, Request, Response, StatusReply, StatusRequest, notice, request,
    response,
};
use bristlecone_runtime::Tasks;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::*;

/// Timeout for everything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs one test over TCP in real time and over the model in virtual time.
macro_rules! over_both {
    ($name:ident, $body:expr) => {
        mod $name {
            use super::*;

            #[tokio::test]
            async fn over_tcp() {
                let body = $body;
                body(Net::Tcp).await;
            }

            #[tokio::test(start_paused = true)]
            async fn over_the_model() {
                let body = $body;
                body(Net::Model(Model::new(7))).await;
            }
        }
    };
}
use over_both;

#[derive(Debug, Clone)]
pub(super) enum Net {
    Tcp,
    Model(Model),
}

impl Net {
    fn host(&self, name: &str) -> Arc<dyn Network> {
        match self {
            Self::Tcp => Arc::new(TcpNetwork),
            Self::Model(model) => Arc::new(model.host(name)),
        }
    }

    async fn listen(&self, name: &str, address: Option<&str>) -> Box<dyn Listener> {
        let any = match self {
            Self::Tcp => "127.0.0.1:0".into(),
            Self::Model(_) => format!("{name}:0"),
        };
        self.host(name).listen(address.unwrap_or(&any)).await.expect("listens")
    }
}

#[derive(Debug)]
pub(super) struct TestPolicy {
    pub(super) identity: Identity,
    pub(super) removed: Mutex<BTreeSet<u64>>,
    pub(super) cluster_level: Mutex<u32>,
}

impl Policy for TestPolicy {
    fn identity(&self) -> Identity {
        self.identity.clone()
    }

    fn is_removed(&self, node_id: u64) -> bool {
        self.removed.lock().contains(&node_id)
    }

    fn excluding_level(&self, levels: bristlecone_proto::FeatureLevels) -> Option<u32> {
        Some(*self.cluster_level.lock()).filter(|level| !levels.contains(*level))
    }
}

fn identity(node_id: u64) -> Identity {
    Identity {
        cluster_id: "blue".into(),
        node_id,
        incarnation: 1,
        boot: node_id * 100,
    }
}

/// A node with only a transport and an echo handler.
pub(super) struct Node {
    pub(super) peers: Peers,
    pub(super) tasks: Tasks,
    pub(super) address: String,
    pub(super) handler: Arc<TestHandler>,
    pub(super) policy: Arc<TestPolicy>,
}

impl Node {
    async fn start(net: &Net, node_id: u64) -> Self {
        Self::start_as(net, &format!("n{node_id}"), identity(node_id), None).await
    }

    async fn start_as(net: &Net, host: &str, identity: Identity, address: Option<&str>) -> Self {
        let tasks = Tasks::single_threaded();
        let policy = Arc::new(TestPolicy {
            identity,
            removed: Mutex::default(),
            cluster_level: Mutex::new(bristlecone_proto::FEATURE_LEVEL_MIN),
        });
        let peers = Peers::new(net.host(host), Arc::clone(&policy) as Arc<dyn Policy>, tasks.clone());
        let listener = net.listen(host, address).await;
        let address = listener.local_address();
        let handler = Arc::new(TestHandler::new(policy.identity.node_id));
        peers.serve(listener, Arc::clone(&handler) as Arc<dyn Handler>);
        Self {
            peers,
            tasks,
            address,
            handler,
            policy,
        }
    }

    /// Gives this node the address of `other`.
    fn add_peer(&self, other: &Self) -> &Self {
        self.peers
            .set_address(other.policy.identity.node_id, &other.address)
            .expect("few nodes");
        self
    }

    async fn ask(&self, to: u64, text: &str) -> Result<String, PeerError> {
        self.peers
            .call(to, read(text, 0), TIMEOUT)
            .await
            .map(|response| echoed(response).0)
    }
}

/// Two nodes, 1 and 2, where 1 knows 2.
async fn pair(net: &Net) -> (Node, Node) {
    let one = Node::start(net, 1).await;
    let two = Node::start(net, 2).await;
    one.add_peer(&two);
    (one, two)
}

/// Builds a request that [`TestHandler`] echoes with `padding` extra bytes.
pub(super) fn read(text: &str, padding: u64) -> Request {
    let entity = EntityId {
        encoded_id: text.into(),
        ..EntityId::default()
    };
    let call = EntityCall {
        entity: Some(entity),
        generation: padding,
        ..EntityCall::default()
    };
    Request {
        timeout_ms: 0,
        trace: None,
        kind: Some(request::Kind::Entity(call.into())),
    }
}

fn status() -> Request {
    Request {
        timeout_ms: 0,
        trace: None,
        kind: Some(request::Kind::Status(StatusRequest::default())),
    }
}

/// Returns the echoed text and the padding length of a response.
pub(super) fn echoed(response: Response) -> (String, usize) {
    let Some(response::Kind::Status(StatusReply { node: Some(node), .. })) = response.kind else {
        panic!("not a response of the test handler: {response:?}")
    };
    (node.name, node.shedding.len())
}

pub(super) fn hint(number: u64) -> Notice {
    Notice {
        kind: Some(notice::Kind::PollCancel(PollCancel {
            queue: None,
            poll_ids: vec![number],
        })),
    }
}

/// Echoes each message. A text that starts with "hold" waits for `release`, "panic" panics, and "fail" fails.
#[derive(Debug)]
pub(super) struct TestHandler {
    node_id: u64,
    pub(super) notices: watch::Sender<Vec<u64>>,
    /// The text of every request and Raft message, in the order in which handling began.
    pub(super) begun: watch::Sender<Vec<String>>,
    /// Requests whose future was dropped before it was done.
    pub(super) dropped: watch::Sender<Vec<String>>,
    pub(super) callers: Mutex<Vec<PeerIdentity>>,
    pub(super) timeouts_ms: Mutex<Vec<u64>>,
    pub(super) release: watch::Sender<bool>,
}

impl TestHandler {
    fn new(node_id: u64) -> Self {
        Self {
            node_id,
            notices: watch::Sender::default(),
            begun: watch::Sender::default(),
            dropped: watch::Sender::default(),
            callers: Mutex::default(),
            timeouts_ms: Mutex::default(),
            release: watch::Sender::default(),
        }
    }

    fn answer(&self, text: String) -> impl Future<Output = Result<String, String>> + Send + use<> {
        let begun = self.begun.clone();
        let mut release = self.release.subscribe();
        let mut unfinished = Unfinished {
            text: Some(text.clone()),
            dropped: self.dropped.clone(),
        };
        async move {
            if !text.is_empty() {
                begun.send_modify(|begun| begun.push(text.clone()));
            }
            if text.starts_with("hold") {
                release.wait_for(|released| *released).await.expect("the handler lives");
            }
            unfinished.done();
            assert!(!text.starts_with("panic"), "the handler was asked to panic");
            if text.starts_with("fail") { Err(text) } else { Ok(text) }
        }
    }
}

struct Unfinished {
    text: Option<String>,
    dropped: watch::Sender<Vec<String>>,
}

impl Unfinished {
    fn done(&mut self) {
        self.text = None;
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(text) = self.text.take() {
            self.dropped.send_modify(|dropped| dropped.push(text));
        }
    }
}

impl Handler for TestHandler {
    fn request(&self, from: PeerIdentity, request: Request) -> BoxFuture<'static, Response> {
        self.callers.lock().push(from);
        self.timeouts_ms.lock().push(request.timeout_ms);
        let node_id = self.node_id;
        let (text, padding) = match request.kind {
            Some(request::Kind::Entity(call)) => (call.entity.expect("words").encoded_id, call.generation as usize),
            _ => (String::new(), 0),
        };
        let answer = self.answer(text);
        async move {
            let name = answer.await.unwrap_or_else(|why| why);
            let node = NodeStatus {
                node_id,
                name,
                shedding: "p".repeat(padding),
                ..NodeStatus::default()
            };
            let status = StatusReply {
                node: Some(node),
                ..StatusReply::default()
            };
            Response {
                kind: Some(response::Kind::Status(status)),
            }
        }
        .boxed()
    }

    fn notice(&self, _: &PeerIdentity, notice: Notice) {
        let Some(notice::Kind::PollCancel(cancel)) = notice.kind else {
            panic!("not a numbered notice: {notice:?}")
        };
        self.notices.send_modify(|notices| notices.extend(cancel.poll_ids));
    }

    fn raft(&self, _: &PeerIdentity, _: Lane, message: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        let text = String::from_utf8_lossy(message.get(..16).unwrap_or(&message)).into_owned();
        let answer = self.answer(text);
        async move { answer.await.map(|_| message) }.boxed()
    }
}

/// Waits until the watched value satisfies `wanted`.
async fn until<T>(watched: &watch::Sender<T>, wanted: impl FnMut(&T) -> bool) {
    timeout(TIMEOUT, watched.subscribe().wait_for(wanted))
        .await
        .expect("in time")
        .expect("the sender lives");
}

/// Retries a call for as long as it fails on a connection that is closing.
async fn settled(node: &Node, to: u64, text: &str) -> Result<String, PeerError> {
    let attempts = async {
        loop {
            match node.ask(to, text).await {
                Err(PeerError::NotSent(_) | PeerError::Lost(_)) => tokio::task::yield_now().await,
                answer => return answer,
            }
        }
    };
    timeout(TIMEOUT, attempts).await.expect("settles in time")
}

/// Retries a call until it succeeds.
async fn eventually(node: &Node, to: u64, text: &str) {
    let attempts = async {
        while node.ask(to, text).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, attempts).await.expect("succeeds in time");
}
