//! A deterministic in-memory network for tests and simulation: the same seed and the same calls deliver the same bytes
//! at the same times.
//!
//! # Contract
//! Streams behave like TCP: bytes arrive in order or not at all, delayed and in chunks of any size, and a reader that
//! stops reading blocks the writer. The model uses tokio's clock, so it works with paused time.
//!
//! - *Latency* is set per direction between two hosts.
//! - A *cut* (a partition, in one or both directions) drops packets: nothing arrives, no error is reported, and dials
//!   hang. TCP retransmits with exponential backoff, so after a cut heals, bytes are delayed by up to the duration of
//!   the cut.
//! - A *clog* holds bytes back and releases them as soon as it ends.
//! - A *reset* breaks connections, each after delivering a random prefix of the bytes in flight.

mod stream;
mod world;

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};

use self::stream::ModelStream;
use self::world::{Incoming, Path, State};
use super::network::{ByteStream, Listener, Network};

/// Size of a listener's accept backlog.
const BACKLOG_MAX: usize = 128;

/// The whole network. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Model {
    world: Arc<World>,
}

/// One host's view of the network, which is passed to that host's node.
#[derive(Debug, Clone)]
pub struct ModelNetwork {
    world: Arc<World>,
    host: Arc<str>,
}

#[derive(Debug)]
struct World {
    state: Mutex<State>,
    /// Notified when a cut or clog ends.
    healed: Notify,
}

impl Model {
    /// Creates a network of any number of hosts, with a latency of 100 to 300 µs between all of them.
    pub fn new(seed: u64) -> Self {
        let state = State::new(seed);
        Self {
            world: Arc::new(World {
                state: Mutex::new(state),
                healed: Notify::new(),
            }),
        }
    }

    /// Returns the network as seen from `host`. Addresses are `host:port`.
    pub fn host(&self, host: &str) -> ModelNetwork {
        ModelNetwork {
            world: Arc::clone(&self.world),
            host: host.into(),
        }
    }

    /// Sets the latency of one direction, for bytes sent from now on.
    pub fn set_latency(&self, from: &str, to: &str, latency: RangeInclusive<Duration>) {
        self.world.state.lock().condition(from, to).latency = Some(latency);
    }

    /// Cuts one direction.
    pub fn cut(&self, from: &str, to: &str) {
        self.world
            .state
            .lock()
            .condition(from, to)
            .cut_since
            .get_or_insert_with(Instant::now);
    }

    /// Cuts both directions.
    pub fn cut_both(&self, one: &str, other: &str) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Holds back all bytes in one direction.
    pub fn clog(&self, from: &str, to: &str) {
        self.world.state.lock().condition(from, to).clogged = true;
    }

    /// Makes new connections from one host to another hang, as a stale DNS record or a firewall does. Connections that
    /// the other host opens work in both directions.
    pub fn drop_dials(&self, from: &str, to: &str) {
        self.world.state.lock().condition(from, to).drops_dials = true;
    }

    /// Makes a connection hang at its first large write in one direction, as a wrong MTU does.
    pub fn drop_large_packets(&self, from: &str, to: &str) {
        self.world.state.lock().condition(from, to).drops_large_packets = true;
    }

    /// Ends cuts, clogs and drops in one direction.
    pub fn heal(&self, from: &str, to: &str) {
        self.world.state.lock().heal(from, to);
        self.world.healed.notify_waiters();
    }

    /// Ends cuts and clogs in both directions.
    pub fn heal_both(&self, one: &str, other: &str) {
        self.heal(one, other);
        self.heal(other, one);
    }

    /// Resets all connections between two hosts, losing a random part of the bytes in flight.
    pub fn reset(&self, one: &str, other: &str) {
        self.world.state.lock().reset(one, other);
    }
}

impl Network for ModelNetwork {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let listening = self
            .listen_now(address)
            .map(|listener| Box::new(listener) as Box<dyn Listener>);
        std::future::ready(listening).boxed()
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        let network = self.clone();
        let address = address.to_owned();
        async move {
            let (host, port) = parse(&address)?;
            let there = Path {
                from: Arc::clone(&network.host),
                to: host,
            };
            let back = Path {
                from: Arc::clone(&there.to),
                to: Arc::clone(&there.from),
            };
            if network.world.state.lock().condition(&there.from, &there.to).drops_dials {
                return std::future::pending().await;
            }
            // Opening a connection takes one round trip.
            network.world.pass(&there).await;
            network.world.pass(&back).await;
            network.open(there, back, port)
        }
        .boxed()
    }
}

impl ModelNetwork {
    fn listen_now(&self, address: &str) -> io::Result<ModelListener> {
        let (_, port) = parse(address)?;
        let mut state = self.world.state.lock();
        let port = if port == 0 { state.free_port() } else { port };
        let key = (Arc::clone(&self.host), port);
        if state.listeners.get(&key).is_some_and(|listener| !listener.is_closed()) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let (sender, incoming) = mpsc::channel(BACKLOG_MAX);
        let former = state.listeners.insert(key, sender);
        drop(state);
        // Dropped after unlocking: it may hold streams, whose destructors lock the state.
        drop(former);
        Ok(ModelListener {
            incoming,
            address: format!("{}:{port}", self.host),
        })
    }

    fn open(&self, there: Path, back: Path, port: u16) -> io::Result<Box<dyn ByteStream>> {
        let mut state = self.world.state.lock();
        let listener = state.listeners.get(&(Arc::clone(&there.to), port)).cloned();
        let listener = listener.ok_or(io::ErrorKind::ConnectionRefused)?;
        let place = listener.try_reserve().map_err(|_| io::ErrorKind::ConnectionRefused)?;
        let from = format!("{}:{}", self.host, state.free_port());
        let outward = state.add_pipe(there);
        let inward = state.add_pipe(back);
        drop(state);
        let stream = |read, write| ModelStream::new(Arc::clone(&self.world), read, write);
        place.send((Box::new(stream(outward, inward)), from));
        Ok(Box::new(stream(inward, outward)))
    }
}

#[derive(Debug)]
struct ModelListener {
    incoming: mpsc::Receiver<Incoming>,
    address: String,
}

impl Listener for ModelListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, String)>> {
        async move {
            self.incoming
                .recv()
                .await
                .ok_or_else(|| io::ErrorKind::NotConnected.into())
        }
        .boxed()
    }

    fn local_address(&self) -> String {
        self.address.clone()
    }
}

impl World {
    /// Waits until one packet has crossed `path`, including any cut or clog.
    async fn pass(&self, path: &Path) {
        loop {
            let healed = self.healed.notified();
            let latency = {
                let mut state = self.state.lock();
                (!state.holds(path)).then(|| state.latency(path))
            };
            match latency {
                Some(latency) => return sleep(latency).await,
                None => healed.await,
            }
        }
    }
}

fn parse(address: &str) -> io::Result<(Arc<str>, u16)> {
    let parsed = address
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host.into(), port.parse().ok()?)));
    parsed.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "expected an address of the form host:port"))
}
