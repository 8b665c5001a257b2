//! The health of the cluster and of this node.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `delays`, `disk`, `growth`, [`clocks`] | Measure this node |
//! | `assessment` | Turns those measurements and the peers' heartbeats into a [`ClusterHealth`] |
//! | `cluster` | That value, and the questions that it answers |
//! | [`quorum`] | Judges replicas and groups |
//!
//! [`Health`], in this file, holds what the node tells its clients and operators, such as its readiness. These types
//! start no tasks of their own. Their times are in [`bristlecone_runtime::timings`].
//!
//! A node *sheds load*, meaning that it rejects new work, while its disk is nearly full.

mod assessment;
pub mod clocks;
mod cluster;
mod delays;
mod disk;
mod growth;
pub mod quorum;
mod read_failures;
mod repair;

use std::sync::atomic::{AtomicBool, Ordering};

use bristlecone_proto::node::{FileProblems, StopPhase};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub use assessment::{Announcement, Assessment, ClockCheck, Observations, PeerObservation};
pub use clocks::Clocks;
pub use cluster::{ClusterHealth, HealthWatch, Link, LinkFault, MemberHealth, Reachability};
pub use delays::{DelayMeter, DelaySample, Delays};
pub use disk::{Disk, Room, free_min, free_to_serve};
pub use read_failures::ReadFailures;
pub use repair::RepairState;

/// Why the nodes of a stopped cluster send their clients away.
const CLUSTER_STOPPED: &str = "the cluster has stopped, so that another one can run its workflows";

/// The readiness, load-shedding state and shutdown phase of this node.
///
/// A node *wants clients* if it is ready and its cluster has not stopped for a takeover. Probes and load balancers see
/// that. Peers see only the readiness, because the nodes of a stopped cluster must still work together.
#[derive(Debug)]
pub struct Health {
    /// The state of self-repair.
    pub repair: RepairState,
    wants_clients: watch::Sender<bool>,
    is_cluster_stopped: AtomicBool,
    /// Why the node is not ready. The lock also serializes updates of `wants_clients`.
    unready_reason: Mutex<Option<String>>,
    has_been_ready: AtomicBool,
    has_waited: AtomicBool,
    is_promotable: AtomicBool,
    /// Whether the local metadata has caught up with the cluster since this process started.
    caught_up: AtomicBool,
    /// Why new workflows are rejected without asking their shards, if they are.
    start_rejection: RwLock<Option<String>>,
    /// Why the node rejects all client calls, if it does.
    not_serving_reason: RwLock<Option<String>>,
    stop_phase: watch::Sender<StopPhase>,
    /// When the clients were last asked to reconnect.
    reconnect_request: watch::Sender<Option<Instant>>,
    retire: Notify,
    file_problems: Mutex<FileProblems>,
    audit_failure: Mutex<Option<String>>,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            repair: RepairState::default(),
            wants_clients: watch::Sender::new(false),
            is_cluster_stopped: AtomicBool::new(false),
            unready_reason: Mutex::new(Some("the node is starting".to_string())),
            has_been_ready: AtomicBool::new(false),
            has_waited: AtomicBool::new(false),
            is_promotable: AtomicBool::new(false),
            caught_up: AtomicBool::new(false),
            start_rejection: RwLock::default(),
            not_serving_reason: RwLock::default(),
            stop_phase: watch::Sender::new(StopPhase::Running),
            reconnect_request: watch::Sender::new(None),
            retire: Notify::new(),
            file_problems: Mutex::default(),
            audit_failure: Mutex::default(),
        }
    }
}

impl Health {
    /// Sets why the node is not ready; `None` makes it ready, unless it is stopping or not serving.
    pub fn set_unready_reason(&self, reason: Option<String>) {
        let mut known = self.unready_reason.lock();
        *known = if self.is_stopping() {
            Some("the node is stopping".to_string())
        } else {
            self.not_serving_reason().or(reason)
        };
        self.has_been_ready.fetch_or(known.is_none(), Ordering::Relaxed);
        let reason = self.stop_reason().or_else(|| known.clone());
        let ready = reason.is_none();
        let changed = self
            .wants_clients
            .send_if_modified(|was| std::mem::replace(was, ready) != ready);
        drop(known);
        if changed && ready {
            tracing::info!(ready, "ready to serve requests");
        } else if changed {
            tracing::info!(ready, reason, "not ready to serve requests");
        }
    }

    /// Returns why the node is not ready, or `None` if it is ready.
    pub fn unready_reason(&self) -> Option<String> {
        self.unready_reason.lock().clone()
    }

    /// Records that startup has to wait for other nodes or an operator.
    pub fn mark_waiting(&self) {
        self.has_waited.store(true, Ordering::Relaxed);
    }

    /// Returns whether this start has had to wait for other nodes or an operator.
    pub fn has_waited(&self) -> bool {
        self.has_waited.load(Ordering::Relaxed)
    }

    /// Sets whether the cluster has stopped for a takeover. Subscribers learn of it at the next
    /// [`Health::set_unready_reason`].
    pub fn set_cluster_stopped(&self, is_stopped: bool) {
        self.is_cluster_stopped.store(is_stopped, Ordering::Relaxed);
    }

    /// Returns whether the cluster has stopped for a takeover.
    pub fn is_cluster_stopped(&self) -> bool {
        self.is_cluster_stopped.load(Ordering::Relaxed)
    }

    /// Returns why clients should connect elsewhere, or `None` if the node wants them.
    pub fn redirect_reason(&self) -> Option<String> {
        self.stop_reason().or_else(|| self.unready_reason())
    }

    fn stop_reason(&self) -> Option<String> {
        self.is_cluster_stopped().then(|| CLUSTER_STOPPED.to_string())
    }

    /// Sets whether the node is a standby that has a restore point.
    pub fn set_promotable(&self, is_promotable: bool) {
        self.is_promotable.store(is_promotable, Ordering::Relaxed);
    }

    /// Returns whether the node is a standby that has a restore point.
    pub fn is_promotable(&self) -> bool {
        self.is_promotable.load(Ordering::Relaxed)
    }

    /// Sets why the node must reject all client calls. `None` accepts them again.
    pub fn set_not_serving_reason(&self, reason: Option<String>) {
        *self.not_serving_reason.write() = reason;
    }

    /// Returns why the node rejects all client calls, or `None` if it accepts them.
    pub fn not_serving_reason(&self) -> Option<String> {
        self.not_serving_reason.read().clone()
    }

    /// Records the progress of a graceful shutdown. The node is unready in every phase except `Running`.
    pub fn set_stop_phase(&self, phase: StopPhase) {
        self.stop_phase.send_replace(phase);
        self.set_unready_reason(None);
    }

    /// Returns the current shutdown phase.
    pub fn stop_phase(&self) -> StopPhase {
        *self.stop_phase.borrow()
    }

    /// Returns whether a graceful shutdown has begun.
    pub fn is_stopping(&self) -> bool {
        self.stop_phase() != StopPhase::Running
    }

    /// Requests a graceful shutdown because the node is being removed, and waits until it has reached `phase`.
    pub async fn retire(&self, phase: StopPhase) {
        self.retire.notify_one();
        // Cannot fail: the sender lives in `self`.
        let _ = self.stop_phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Waits until [`Health::retire`] is called. Supports only one waiter.
    pub async fn retirement_requested(&self) {
        self.retire.notified().await;
    }

    /// Returns whether the node is ready to serve requests.
    pub fn is_ready(&self) -> bool {
        self.unready_reason.lock().is_none()
    }

    /// Returns whether the node has been ready at some time since it started.
    pub fn has_been_ready(&self) -> bool {
        self.has_been_ready.load(Ordering::Relaxed)
    }

    /// Subscribes to whether the node wants clients.
    pub fn watch_wants_clients(&self) -> watch::Receiver<bool> {
        self.wants_clients.subscribe()
    }

    /// Asks the connected clients to reconnect, so that a load balancer gives them another node.
    pub fn request_reconnects(&self) {
        self.reconnect_request.send_replace(Some(Instant::now()));
    }

    /// Subscribes to the time of the last [`Health::request_reconnects`].
    pub fn watch_reconnect_requests(&self) -> watch::Receiver<Option<Instant>> {
        self.reconnect_request.subscribe()
    }

    /// Waits until the clients are next asked to reconnect while the cluster is stopped. Whatever they are waiting for
    /// will happen in another cluster.
    pub async fn clients_sent_away(&self) {
        let mut requests = self.watch_reconnect_requests();
        while requests.changed().await.is_ok() && !self.is_cluster_stopped() {}
    }

    /// Returns whether the clients were asked to reconnect after `time`.
    pub fn has_requested_reconnects_since(&self, time: Instant) -> bool {
        self.reconnect_request.borrow().is_some_and(|at| at > time)
    }

    /// Records that the local metadata includes everything that was committed before this process started.
    pub fn set_caught_up(&self) {
        self.caught_up.store(true, Ordering::Release);
    }

    /// Returns whether the local metadata has caught up. Until it has, a missing entry may still exist in the cluster.
    pub fn is_caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Acquire)
    }

    /// Records the result of the latest check of the node's files.
    pub fn set_file_problems(&self, found: FileProblems) {
        let mut known = self.file_problems.lock();
        if known.errors != found.errors {
            match found.errors.first() {
                Some(reason) => tracing::warn!(reason, "the node would fail to restart"),
                None => tracing::info!("the node can be restarted again"),
            }
        }
        *known = found;
    }

    /// Returns the result of the latest check of the node's files.
    pub fn file_problems(&self) -> FileProblems {
        self.file_problems.lock().clone()
    }

    /// Sets why the audit log cannot be written. `None` means that it can.
    pub fn set_audit_failure(&self, reason: Option<String>) {
        *self.audit_failure.lock() = reason;
    }

    /// Returns why the audit log cannot be written, or `None` if it can.
    pub fn audit_failure(&self) -> Option<String> {
        self.audit_failure.lock().clone()
    }

    /// Sets why new workflows are rejected without asking their shards: neither this node nor a quorum of any shard has
    /// disk space. `None` accepts them again.
    pub fn set_start_rejection(&self, reason: Option<String>) {
        *self.start_rejection.write() = reason;
    }

    /// Returns why new workflows are rejected without asking their shards, or `None` if they are not.
    pub fn start_rejection(&self) -> Option<String> {
        self.start_rejection.read().clone()
    }
}
