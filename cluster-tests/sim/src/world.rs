//! The shared state of one run: machines, network, trace and observations.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bristlecone_migrate::temporal::Dialer;
use bristlecone_objects::ModelBlobs;
use bristlecone_proto::record::Shard;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_transport::Model;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::clock::SimClock;
use super::copies::DiskCopy;
use super::counters::Counters;
use super::internet::Internet;
use super::ledger::Ledger;
use super::linear::Calls;
use super::node::{CAPACITY, NodeEvent, SimNode};
use super::options::{Options, Topology};
use super::rng::Rng;
use super::trace::Trace;
use super::wire::{CallFaults, Service, Wire};
use super::zones::{LATENCY, zone_of};

/// Prefix of the counters that count crashes by crash point.
pub const CRASH_COUNTER_PREFIX: &str = "died ";

#[derive(Debug)]
pub struct World {
    pub options: Options,
    pub started_at: Instant,
    pub network: Model,
    /// The object stores that all nodes share.
    pub blobs: ModelBlobs,
    /// The HTTP servers that the nodes call.
    pub internet: Internet,
    /// The Temporal that the nodes reach, from their next start on.
    pub temporal: OnceLock<Arc<dyn Dialer>>,
    pub trace: Trace,
    pub counters: Arc<Counters>,
    pub ledger: Ledger,
    pub calls: Calls,
    pub call_faults: Arc<CallFaults>,
    pub event_sender: mpsc::UnboundedSender<NodeEvent>,
    /// Notified when a workflow is about to signal another workflow.
    pub external_signal: Notify,
    /// Machines with copied disks; they are not among [`World::nodes`].
    pub copies: OnceLock<Vec<DiskCopy>>,
    /// Whether clients connect only to ready nodes, as through a load balancer.
    pub has_balancer: AtomicBool,
    nodes: Mutex<BTreeMap<u64, Arc<SimNode>>>,
    /// Number of machines ever created. Machine numbers are never reused.
    machines: AtomicU64,
}

impl World {
    /// Creates a world with no machines, and the receiver for its node events.
    ///
    /// # Errors
    /// Fails if the trace file cannot be created.
    pub fn new(
        options: Options,
        trace: Option<&Path>,
    ) -> std::io::Result<(Arc<Self>, mpsc::UnboundedReceiver<NodeEvent>)> {
        let started_at = Instant::now();
        let counters = Arc::new(Counters::default());
        let (event_sender, node_events) = mpsc::unbounded_channel();
        let world = Self {
            started_at,
            network: Model::new(Rng::of(options.seed, "network").next()),
            blobs: ModelBlobs::with_clock(Arc::new(SimClock::new(started_at))),
            internet: Internet::default(),
            temporal: OnceLock::new(),
            trace: Trace::new(started_at, trace)?,
            ledger: Ledger::default(),
            calls: Calls::default(),
            call_faults: Arc::new(CallFaults::new(&options, Arc::clone(&counters))),
            counters,
            event_sender,
            external_signal: Notify::new(),
            copies: OnceLock::new(),
            has_balancer: AtomicBool::new(false),
            nodes: Mutex::default(),
            machines: AtomicU64::new(0),
            options,
        };
        Ok((Arc::new(world), node_events))
    }

    pub fn nodes(&self) -> Vec<Arc<SimNode>> {
        self.nodes.lock().values().cloned().collect()
    }

    pub fn node(&self, number: u64) -> Option<Arc<SimNode>> {
        self.nodes.lock().get(&number).cloned()
    }

    /// Returns the machine that leads a group in the highest term, if any.
    pub fn leader(&self, group: u64) -> Option<Arc<SimNode>> {
        let leaders = self.nodes().into_iter().filter_map(|node| {
            let leadership = *node.up()?.internals.groups.group(group)?.leadership().borrow();
            leadership.is_local.then_some((leadership.term, node))
        });
        leaders.max_by_key(|(term, _)| *term).map(|(_, node)| node)
    }

    /// Returns the newest shard map that a running node has.
    pub fn shards(&self) -> Vec<Arc<Shard>> {
        let views = self
            .nodes()
            .into_iter()
            .filter_map(|node| Some(node.up()?.internals.meta.view()));
        views
            .max_by_key(|view| view.index)
            .map_or_default(|view| view.shards().cloned().collect())
    }

    /// Adds a machine and starts a node on it.
    pub fn add_node(&self) -> Arc<SimNode> {
        let node = self.add_machine();
        self.start(&node);
        node
    }

    /// Adds a machine with an empty disk and no process.
    pub fn add_machine(&self) -> Arc<SimNode> {
        let number = self.machines.fetch_add(1, Ordering::Relaxed) + 1;
        let mebibytes = Rng::of(self.options.seed, &format!("size of disk {number}")).between(56..=160);
        let capacity = if self.options.unequal_disks {
            mebibytes << 20
        } else {
            CAPACITY
        };
        let node = Arc::new(SimNode::new(
            number,
            self.options.seed,
            capacity,
            SimClock::new(self.started_at),
        ));
        if self.options.topology == Topology::Regions {
            for other in self.nodes().iter().filter(|other| zone_of(other) != zone_of(&node)) {
                self.network.set_latency(&node.host, &other.host, LATENCY);
                self.network.set_latency(&other.host, &node.host, LATENCY);
            }
        }
        self.nodes.lock().insert(number, Arc::clone(&node));
        node
    }

    /// Adds a machine that was made elsewhere, without a process.
    pub fn adopt(&self, node: &Arc<SimNode>) {
        self.nodes.lock().insert(node.number, Arc::clone(node));
    }

    pub fn machines(&self) -> u64 {
        self.machines.load(Ordering::Relaxed)
    }

    /// Destroys a machine permanently.
    pub fn drop_node(&self, number: u64) {
        if let Some(node) = self.nodes.lock().remove(&number) {
            node.crash(true);
        }
    }

    pub fn start(&self, node: &Arc<SimNode>) {
        self.trace.line(&format!("node {} starts", node.number));
        let others = self.nodes().into_iter().filter(|other| other.number != node.number);
        let seeds = others.map(|other| format!("{}:7234", other.host)).collect();
        node.start(&self.options, seeds, self, self.event_sender.clone());
    }

    pub fn crash(&self, node: &SimNode, power: bool) {
        self.trace.line(&format!(
            "node {} crashes{}",
            node.number,
            if power { ", power off" } else { "" }
        ));
        if let Some(point) = node.crash_point() {
            self.counters.count(&format!("{CRASH_COUNTER_PREFIX}{point}"));
        }
        node.crash(power);
    }

    /// Connects to a random node; see [`World::pick_node`].
    pub fn service(&self, rng: &mut Rng) -> Service {
        self.service_of(self.pick_node(rng))
    }

    /// Returns a random node, usually one that is up. With a balancer, it is a ready one if there is any.
    pub fn pick_node(&self, rng: &mut Rng) -> Arc<SimNode> {
        let all = self.nodes();
        let has_balancer = self.has_balancer.load(Ordering::Relaxed);
        let serves = |node: &&Arc<SimNode>| {
            if has_balancer {
                node.is_ready()
            } else {
                node.up().is_some()
            }
        };
        let serving: Vec<_> = all.iter().filter(serves).cloned().collect();
        let from = if serving.is_empty() || (!has_balancer && rng.per_mille(50)) {
            &all
        } else {
            &serving
        };
        rng.pick(from).cloned().expect("a cluster has machines")
    }

    pub fn service_of(&self, node: Arc<SimNode>) -> Service {
        Service::new(Wire {
            node,
            call_faults: Arc::clone(&self.call_faults),
        })
    }

    /// Records an invariant violation, which fails the run.
    pub fn report_violation(&self, what: String) {
        self.trace.line(&format!("VIOLATION {what}"));
        self.ledger
            .report_violation(format!("{:.3} s: {what}", self.started_at.elapsed().as_secs_f64()));
    }
}

/// Formats an event's id and type.
pub fn name(event: &HistoryEvent) -> String {
    format!("{} {:?}", event.event_id, event.event_type())
}
