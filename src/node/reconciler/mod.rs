//! Background loops that reconcile the node with the metadata: its peers, its replicas, the membership of the groups
//! that it leads, and the placement of leaders.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `monitor` | Publishes the cluster's health, which all other loops read, and sends heartbeats |
//! | `moves` | On the meta group's leader: plans moves and splits, and writes them to the metadata |
//! | `groups`, `membership` | On each group's leader: changes the voters and the leader to match that plan |
//! | `backup` | Keeps a voter that has the only copy of entries which continuous backup still needs |
//! | `splits` | Performs the planned splits |
//! | `replicas` | Creates and deletes this node's replicas |
//! | `space` | Watches disk space, and reports the usage of namespaces |
//! | `quorum`, `readiness` | Detect lost quorums, and decide whether this node is ready |
//!
//! This file starts the loops. A member is *live* unless it is presumed down. A node that may not lead groups is
//! *ineligible*.
//!
//! # Contract
//! The loops are level-triggered: each pass compares the actual state with the desired one, and takes one step per
//! group. Safety does not depend on the loops, and the next pass resumes whatever a crash interrupted. A loop that has
//! nothing to do rests until the metadata, its group's leader or the members' health changes.

mod backup;
mod groups;
mod membership;
pub(crate) mod monitor;
mod moves;
pub(crate) mod quorum;
pub(crate) mod readiness;
mod replicas;
mod space;
mod splits;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::{Clocks, ClusterHealth, DelayMeter, Disk, Health, HealthWatch};
use bristlecone_diagnostics::node::ClusterControl;
use bristlecone_engine::matching::Queues;
use bristlecone_engine::metadata::{Meta, MetaView, placement};
use bristlecone_engine::routing::NamespaceData;
use bristlecone_engine::shard::{ShardContext, Shards};
use bristlecone_proto::node::{MetaCall, NodeFault, Refusal, Request, meta_call, request};
use bristlecone_proto::record::Member;
use bristlecone_proto::record::member::State;
use bristlecone_raft::{Group, Groups};
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::{interval, next_tick};
use bristlecone_storage::fatal::FatalError;
use bristlecone_transport::{Peers, ProbeResult};
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::env::Env;
use crate::identity::removed_message;

/// Interval between reconciliation passes.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failed reconciliation step.
const RETRY: RetryPolicy = RetryPolicy::constant("reconciliation", PASS_INTERVAL);
/// The longest interval between two passes that find nothing to do.
const REST_MAX: Duration = Duration::from_secs(10);
/// Timeout of one reconciliation step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between passes right after a change.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// How often a node checks whether it has been removed from the cluster.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between warnings that this node leads groups although it is ineligible.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// How long a node may need, once its metadata is current, to compare clocks with its peers.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// The components that the reconciler inspects and changes. A graceful stop also uses this context, to shut the
/// components down.
#[derive(Debug)]
pub(super) struct ReconcilerContext {
    pub me: u64,
    pub meta: Meta,
    pub groups: Groups,
    pub shards: Shards,
    pub shard_context: Arc<ShardContext>,
    pub queues: Queues,
    pub peers: Peers,
    pub health: Arc<Health>,
    pub clocks: Arc<Clocks>,
    pub delays: Arc<DelayMeter>,
    pub disk: Arc<Disk>,
    pub control: Arc<ClusterControl>,
    pub namespace_data: Arc<NamespaceData>,
    /// The members that are presumed lost, whose replicas are being rebuilt on other nodes. Empty unless this node
    /// leads the meta group.
    pub lost: Mutex<BTreeSet<u64>>,
}

/// Starts the background loops. `seeds` are the addresses given with `--join`, and `fatal` receives the reason if the
/// process must exit.
pub(super) fn spawn(
    ctx: &Arc<ReconcilerContext>,
    env: &Env,
    me: Member,
    seeds: Vec<String>,
    fatal: &UnboundedSender<FatalError>,
) {
    let tasks = env.tasks.clone();
    tasks.spawn_service("heartbeats", monitor::send_heartbeats(ctx.clone()));
    tasks.spawn_service("membership", track_members(ctx.clone()));
    tasks.spawn_service("disk monitor", space::watch_disk(ctx.clone()));
    tasks.spawn_service("erasures", ctx.control.clone().run_erasures(ctx.namespace_data.clone()));
    let sweeps = ctx
        .control
        .clone()
        .sweep_receipts_periodically(ctx.namespace_data.clone());
    tasks.spawn_service("receipt sweeps", sweeps);
    tasks.spawn_service("usage reports", space::report_usage(ctx.clone()));
    tasks.spawn_service("quorum monitor", quorum::watch(ctx.clone()));
    tasks.spawn_service("readiness", readiness::watch(ctx.clone()));
    tasks.spawn(readiness::redirect_clients(ctx.clone()));
    tasks.spawn_service("shard hosts", replicas::host_shards(ctx.clone()));
    tasks.spawn_service("splits", splits::run(ctx.clone()));
    tasks.spawn_service("replica reconciler", replicas::run(ctx.clone()));
    tasks.spawn_service("group reconciler", groups::run(ctx.clone()));
    tasks.spawn_service("eligibility monitor", warn_if_ineligible(ctx.clone()));
    tasks.spawn_service("placement", moves::run(ctx.clone()));
    tasks.spawn(register(ctx.clone(), me, seeds));
    tasks.spawn(exit_if_removed(ctx.clone(), fatal.clone()));
}

/// Keeps peer addresses and the size of a clock majority up to date, and logs changes of the meta leader.
async fn track_members(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(PASS_INTERVAL);
    let mut meta_leader = None;
    loop {
        ticker.tick().await;
        let leadership = *ctx.meta.group().leadership().borrow();
        if leadership.leader.is_some() && leadership.leader != meta_leader {
            meta_leader = leadership.leader;
            tracing::info!(leader = meta_leader, term = leadership.term, "metadata leader changed");
        }
        let view = ctx.meta.view();
        for member in view.members().filter(|member| member.node_id != ctx.me) {
            if member.state() == State::Removed {
                ctx.peers.remove(member.node_id);
            } else if let Err(error) = ctx.peers.set_address(member.node_id, &member.internal_address) {
                tracing::warn!(peer = member.node_id, %error, "failed to register peer address");
            }
        }

        if ctx.health.is_caught_up() {
            ctx.clocks.set_members(clock_quorum_members(&ctx, &view));
        }
    }
}

/// Returns the number of members that count towards a clock majority: the voters of the meta group, plus all others
/// that report their time. A silent non-voter, such as a node that joined but never started, must not prevent a node
/// with a quorum from leading.
fn clock_quorum_members(ctx: &ReconcilerContext, view: &MetaView) -> usize {
    let voters = ctx.meta.group().status().voters;
    let counts = |node: &u64| {
        voters.is_empty() || voters.contains(node) || *node == ctx.me || ctx.clocks.offset_of(*node).is_some()
    };
    view.present_nodes().filter(counts).count()
}

/// Paces a loop. A move takes several steps on different nodes, so passes follow each other quickly after a change.
struct Pace {
    view: watch::Receiver<Arc<MetaView>>,
    health: HealthWatch,
    /// The health at the end of the latest rest.
    seen: Arc<ClusterHealth>,
    interval: Duration,
}

impl Pace {
    fn new(ctx: &ReconcilerContext) -> Self {
        Self {
            view: ctx.meta.watch(),
            health: ctx.peers.health_watch().clone(),
            seen: ctx.peers.health(),
            interval: PASS_INTERVAL,
        }
    }

    /// Waits after a pass that found nothing to do. Returns when `wake` completes, the metadata or the members'
    /// health changes, or `until` is reached.
    async fn rest(&mut self, wake: impl Future<Output = ()>, until: Instant) {
        let earliest = Instant::now() + PASS_INTERVAL_MIN;
        tokio::select! {
            biased;
            () = wake => {}
            _ = self.view.changed() => {}
            () = self.health.until(|health| !health.places_like(&self.seen)) => {}
            () = sleep_until(until) => {}
        }
        sleep_until(earliest).await;
        self.seen = self.health.get();
    }

    /// Waits for the next pass, which begins early if the metadata changes.
    async fn wait(&mut self, has_changed: bool) {
        self.interval = if has_changed {
            PASS_INTERVAL_MIN
        } else {
            // Each pass without a change lengthens the interval by a quarter.
            (self.interval * 5 / 4).min(PASS_INTERVAL)
        };
        let earliest = Instant::now() + PASS_INTERVAL_MIN;
        let due = if self.interval < PASS_INTERVAL {
            Instant::now() + self.interval
        } else {
            next_tick(PASS_INTERVAL)
        };
        drop(timeout_at(due, self.view.changed()).await);
        sleep_until(earliest).await;
    }
}

/// Logs warnings while this node may not lead groups, unless an operator caused that, for example by draining it.
async fn warn_if_ineligible(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(PASS_INTERVAL);
    let mut warned: Option<Instant> = None;
    let mut caught_up_at: Option<Instant> = None;
    let mut led = false;
    loop {
        ticker.tick().await;
        let is_settled =
            ctx.health.is_caught_up() && caught_up_at.get_or_insert_with(Instant::now).elapsed() >= SETTLE_TIME;
        // Also warn if the node led a group in the previous pass, because it may have transferred its groups since.
        let leads = ctx
            .groups
            .list()
            .iter()
            .any(|group| group.leadership().borrow().is_local);
        let matters = (std::mem::replace(&mut led, leads) || leads) && !ctx.health.is_stopping();

        let obstacle = ctx.peers.health().own().leadership_obstacle();
        match obstacle {
            None => warned = None,
            // The transport already logs lost links.
            Some(NodeFault::Isolated) => {}
            // This is normal during startup, when the clock offset is not measured yet.
            Some(NodeFault::ClockUnconfirmed) if !is_settled => {}
            Some(fault) if matters && warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) => {
                tracing::warn!(reason = %describe(&ctx, fault), "node is ineligible for leadership");
                warned = Some(Instant::now());
            }
            Some(_) => {}
        }
    }
}

/// Describes a fault of this node.
fn describe(ctx: &ReconcilerContext, fault: NodeFault) -> String {
    let text = match fault {
        NodeFault::ClockSkewed => match ctx.clocks.excessive_skew() {
            Some(offset) => {
                let offset_ms = offset / 1_000_000;
                return format!("clock skew: the wall clock is {offset_ms} ms away from the cluster's median");
            }
            // The fault is held for a few seconds after the offset has gone.
            None => "clock skew: the wall clock was too far from the cluster's median a moment ago",
        },
        NodeFault::ClockUnconfirmed => "no majority of the members has confirmed this node's clock",
        NodeFault::DiskFull => "the disk is nearly full",
        NodeFault::DiskHung => "the disk does not complete writes",
        NodeFault::Stalled => "the process is stalled on CPU or disk, while its peers are not",
        NodeFault::Isolated | NodeFault::Slow | NodeFault::Repairing | NodeFault::Unspecified => fault.as_str_name(),
    };
    text.to_string()
}

/// Returns whether `node` is another node that accepts leadership. The metadata may show that it is drained before the
/// node itself knows.
fn accepts_leadership(ctx: &ReconcilerContext, view: &MetaView, health: &ClusterHealth, node: u64) -> bool {
    node != ctx.me && view.state_of(node) == State::Active && health.member(node).accepts_leadership()
}

/// Registers this node's addresses and version, once per start. The node counts as caught up when its metadata
/// includes that update.
async fn register(ctx: Arc<ReconcilerContext>, me: Member, seeds: Vec<String>) {
    let mut view = ctx.meta.watch();
    // Continue after a timeout: the metadata may be missing because the leader has an outdated address for this node.
    let ended = matches!(
        timeout(STEP_TIMEOUT, view.wait_for(|view| view.member(ctx.me).is_some())).await,
        Ok(Err(_))
    );
    let member = Member { node_id: ctx.me, ..me };
    if ended {
        return;
    }
    loop {
        let deadline = Instant::now() + STEP_TIMEOUT;
        match ctx
            .meta
            .call(meta_call::Kind::UpdateMember(member.clone()), deadline)
            .await
        {
            Ok(reply) => {
                let mut applied = ctx.meta.group().watch_applied();
                if applied.wait_for(|index| *index >= reply.index).await.is_ok() {
                    ctx.health.set_caught_up();
                    // Set the member count now instead of on the next pass, because shards cannot start until the clock
                    // is trusted.
                    ctx.clocks.set_members(clock_quorum_members(&ctx, &ctx.meta.view()));
                    ctx.peers.health_watch().wake_monitor();
                }
                return;
            }
            Err(rejection) => {
                tracing::debug!(
                    reason = rejection.message,
                    "failed to register this node's address; will retry"
                );
                let request = || {
                    let call = MetaCall {
                        kind: Some(meta_call::Kind::UpdateMember(member.clone())),
                        ..MetaCall::default()
                    };
                    Request {
                        // 0 selects the receiver's default timeout.
                        timeout_ms: 0,
                        trace: None,
                        kind: Some(request::Kind::Meta(call)),
                    }
                };
                // If this node's address has changed, the leader cannot reach it, so this node does not learn who the
                // leader is. Send the update to every member.
                for other in ctx
                    .meta
                    .view()
                    .present_members()
                    .filter(|other| other.node_id != ctx.me)
                {
                    drop(ctx.peers.call(other.node_id, request(), PASS_INTERVAL).await);
                }
                // Also try the seeds. The members' addresses may have changed too, and a node without metadata knows no
                // members.
                for seed in &seeds {
                    drop(ctx.peers.call_address(seed, request(), PASS_INTERVAL).await);
                }
            }
        }
        RETRY.begin().pause().await;
    }
}

/// Stops this node if the cluster has removed it, because its id must not be used again. Two consecutive checks must
/// see the removal, so that the response to a removal requested through this node is sent first.
async fn exit_if_removed(ctx: Arc<ReconcilerContext>, fatal: UnboundedSender<FatalError>) {
    let mut ticker = interval(REMOVAL_CHECK_INTERVAL);
    let mut seen = 0;
    loop {
        ticker.tick().await;
        if ctx.health.is_stopping() {
            return;
        }
        let view = ctx.meta.view();
        let known = view.member(ctx.me).is_some_and(|me| me.state() == State::Removed);
        seen = if known || is_rejected_as_removed(&ctx, &view).await {
            seen + 1
        } else {
            0
        };
        if seen == 2 {
            // The receiver is gone if the node is already stopping.
            drop(fatal.send(FatalError::other(removed_message(ctx.me))));
            return;
        }
    }
}

/// Probes the silent members, and returns whether one rejects this node as removed. That detects a removal that
/// happened while this node was down.
async fn is_rejected_as_removed(ctx: &ReconcilerContext, view: &MetaView) -> bool {
    let health = ctx.peers.health();
    for member in view
        .present_members()
        .filter(|member| health.member(member.node_id).is_down())
    {
        let found = ctx.peers.probe(&member.internal_address, PASS_INTERVAL).await;
        if matches!(
            found,
            ProbeResult::Refused {
                code: Refusal::Removed,
                ..
            }
        ) {
            return true;
        }
    }
    false
}

/// Returns the voter to which a stopping node should transfer a group, or `None` if all others are down or stopping.
pub(super) fn successor(ctx: &ReconcilerContext, view: &MetaView, group: &Group) -> Option<u64> {
    let status = group.status();
    let health = ctx.peers.health();
    let stays =
        |node: &u64| *node != ctx.me && view.state_of(*node) != State::Removed && health.member(*node).is_staying();

    // Fall back to a node that declines leadership: that is better than leaving the group without a leader.
    let planned = view
        .shard(group.id())
        .map_or_default(|shard| placement::planned_voters(shard));
    let rank = |node: &u64| {
        let is_home = placement::is_home(view, *node);
        (
            accepts_leadership(ctx, view, &health, *node),
            status.matched.get(node),
            planned.contains(node),
            is_home,
        )
    };
    status.voters.iter().copied().filter(stays).max_by_key(rank)
}
