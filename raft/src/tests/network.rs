//! A simulated network with ordered lanes, delays, message loss and partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{Groups, Lane, NodeId, Rebuild, RoundTrip, Transport, TransportError};

#[derive(Clone)]
pub(crate) struct Network {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    rng: SmallRng,
    nodes: BTreeMap<NodeId, Receiver>,
    /// The (sender, receiver) pairs whose frames are dropped.
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// Frames dropped per thousand.
    loss_per_mille: u32,
    delay_ms_max: u64,
    /// An additional delay for each node's responses.
    response_delays: BTreeMap<NodeId, Duration>,
    /// The round trip between each (sender, receiver) pair that is not on a LAN.
    distances: BTreeMap<(NodeId, NodeId), Duration>,
    pipes: BTreeMap<(NodeId, NodeId, Lane), mpsc::UnboundedSender<Frame>>,
    calls: BTreeMap<Lane, u64>,
}

/// What handles a node's requests.
#[derive(Clone)]
enum Receiver {
    Groups(Groups),
    Rebuild(Rebuild),
}

struct Frame {
    due: Instant,
    payload: Bytes,
    response: oneshot::Sender<Bytes>,
}

impl Network {
    pub fn new(seed: u64) -> Self {
        let inner = Inner {
            rng: SmallRng::seed_from_u64(seed),
            nodes: BTreeMap::new(),
            cuts: BTreeSet::new(),
            loss_per_mille: 0,
            delay_ms_max: 0,
            response_delays: BTreeMap::new(),
            distances: BTreeMap::new(),
            pipes: BTreeMap::new(),
            calls: BTreeMap::new(),
        };
        Self {
            inner: Arc::new(Mutex::new(inner)),
        }
    }

    pub fn transport(&self, me: NodeId) -> Arc<dyn Transport> {
        Arc::new(Port {
            me,
            network: self.clone(),
        })
    }

    pub fn connect(&self, node: NodeId, groups: Groups) {
        self.inner.lock().nodes.insert(node, Receiver::Groups(groups));
    }

    /// Passes the node's requests to `rebuild` instead of its groups.
    pub fn connect_rebuild(&self, node: NodeId, rebuild: Rebuild) {
        self.inner.lock().nodes.insert(node, Receiver::Rebuild(rebuild));
    }

    pub fn disconnect(&self, node: NodeId) {
        self.inner.lock().nodes.remove(&node);
    }

    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.inner.lock().cuts.insert((from, to));
    }

    /// Partitions `node` from `others` in both directions.
    pub fn isolate(&self, node: NodeId, others: &[NodeId]) {
        for other in others {
            self.cut(node, *other);
            self.cut(*other, node);
        }
    }

    pub fn heal(&self) {
        let mut inner = self.inner.lock();
        inner.cuts.clear();
        inner.loss_per_mille = 0;
    }

    pub fn set_loss_and_delay(&self, loss_per_mille: u32, delay_ms_max: u64) {
        let mut inner = self.inner.lock();
        inner.loss_per_mille = loss_per_mille;
        inner.delay_ms_max = delay_ms_max;
    }

    pub fn delay_responses(&self, from: NodeId, delay: Duration) {
        self.inner.lock().response_delays.insert(from, delay);
    }

    /// Sets the round trip between two nodes, which both then know.
    pub fn set_distance(&self, one: NodeId, other: NodeId, round_trip: Duration) {
        self.inner
            .lock()
            .distances
            .extend([((one, other), round_trip), ((other, one), round_trip)]);
    }

    /// Returns the number of calls made on a lane.
    pub fn calls(&self, lane: Lane) -> u64 {
        self.inner.lock().calls.get(&lane).copied().unwrap_or(0)
    }

    fn passes(&self, from: NodeId, to: NodeId) -> bool {
        let mut inner = self.inner.lock();
        let loss = inner.loss_per_mille;
        !inner.cuts.contains(&(from, to)) && inner.rng.random_range(0..1000) >= loss
    }

    fn distance(&self, from: NodeId, to: NodeId) -> Duration {
        self.inner
            .lock()
            .distances
            .get(&(from, to))
            .copied()
            .unwrap_or_default()
    }

    fn delay(&self) -> Duration {
        let mut inner = self.inner.lock();
        let max = inner.delay_ms_max;
        Duration::from_millis(inner.rng.random_range(0..=max))
    }

    fn send(&self, from: NodeId, to: NodeId, lane: Lane, payload: Bytes) -> oneshot::Receiver<Bytes> {
        let (response, receiver) = oneshot::channel();
        let frame = Frame {
            due: Instant::now() + self.delay() + self.distance(from, to) / 2,
            payload,
            response,
        };
        let mut inner = self.inner.lock();
        *inner.calls.entry(lane).or_default() += 1;
        let pipe = inner.pipes.entry((from, to, lane)).or_insert_with(|| {
            let (pipe, frames) = mpsc::unbounded_channel();
            tokio::spawn(deliver(self.clone(), from, to, lane, frames));
            pipe
        });
        drop(pipe.send(frame));
        receiver
    }
}

/// Delivers the requests of one lane in order. Responses may return in any order.
async fn deliver(network: Network, from: NodeId, to: NodeId, lane: Lane, mut frames: mpsc::UnboundedReceiver<Frame>) {
    while let Some(frame) = frames.recv().await {
        sleep_until(frame.due).await;
        if !network.passes(from, to) {
            continue;
        }
        let Some(receiver) = network.inner.lock().nodes.get(&to).cloned() else {
            continue;
        };
        let response = match receiver {
            Receiver::Groups(groups) => groups.handle(from, lane, frame.payload),
            Receiver::Rebuild(rebuild) => rebuild.handle(from, frame.payload),
        };
        let network = network.clone();
        tokio::spawn(async move {
            let response = response.await;
            let extra = network
                .inner
                .lock()
                .response_delays
                .get(&to)
                .copied()
                .unwrap_or_default();
            sleep(network.delay() + network.distance(to, from) / 2 + extra).await;
            if network.passes(to, from) {
                drop(frame.response.send(response));
            }
        });
    }
}

/// One node's side of the network.
struct Port {
    me: NodeId,
    network: Network,
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "port of node {}", self.me)
    }
}

impl Transport for Port {
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        payload: Bytes,
        wait: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let receiver = self.network.send(self.me, to, lane, payload);
        async move {
            match timeout(wait, receiver).await {
                Ok(Ok(response)) => Ok(response),
                // The caller sees a lost frame as a timeout.
                Ok(Err(_)) => {
                    sleep(wait).await;
                    Err(TransportError::Timeout)
                }
                Err(_) => Err(TransportError::Timeout),
            }
        }
        .boxed()
    }

    fn round_trip(&self, to: NodeId) -> RoundTrip {
        RoundTrip::new(self.network.distance(self.me, to))
    }
}
