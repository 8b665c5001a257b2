//! Background loops that reconcile the node with the metadata: its peers, its replicas, the membership of the groups
//! that it leads, and the placement of leaders.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `moves` | On the meta group's leader: plans moves and splits, and writes them to the metadata |
//! | `groups`, `membership` | On each group's leader: changes the voters and the leader to match that plan |
//! | `splits` | Performs the planned splits |
//! | `replicas` | Creates and deletes this node's replicas |
//! | `space` | Watches disk space, and reports the usage of namespaces |
//! | `quorum`, `readiness` | Detect lost quorums, and decide whether this node is ready |
//!
//! This file starts the loops, sends heartbeats, and decides whether this node may lead groups. A node that may not is
//! *ineligible*. A member is *silent* if nothing has arrived from it recently, and *live* otherwise.
//!
//! # Contract
//! The loops are level-triggered: each pass compares the actual state with the desired one, and takes one step per
//! group. Safety does not depend on the loops, and the next pass resumes whatever a crash interrupted. A loop that has
//! nothing to do rests until the metadata, its group's leader or the set of live members changes.

mod groups;
mod membership;
mod moves;
pub(crate) mod quorum;
pub(crate) mod readiness;
mod replicas;
mod space;
mod splits;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::quorum::{Redundancy, voter_sets};
use bristlecone_base::node_health::{Clocks, Disk, Health, clocks, stall};
use bristlecone_diagnostics::node::ClusterControl;
use bristlecone_engine::matching::Queues;
use bristlecone_engine::metadata::{Meta, MetaView, placement};
use bristlecone_engine::shard::{ShardContext, Shards};
use bristlecone_proto::node::{Heartbeat, MetaCall, Notice, Refusal, Request, StopPhase, meta_call, notice, request};
use bristlecone_proto::record::Member;
use bristlecone_proto::record::member::State;
use bristlecone_raft::{Group, Groups};
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::{interval, next_tick};
use bristlecone_storage::fatal::FatalError;
use bristlecone_transport::{Peers, ProbeResult};
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

pub(super) use self::space::has_room;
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
/// How long a node may take to report its status.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a node checks whether it has been removed from the cluster.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between warnings that this node leads groups although it is ineligible.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// How long a node may need, once its metadata is current, to compare clocks with its peers.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How long a node must be without direct links to a majority before it counts as isolated. This is longer than it
/// takes to reconnect.
const ISOLATION_DELAY: Duration = Duration::from_secs(2);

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
    pub disk: Arc<Disk>,
    pub control: Arc<ClusterControl>,
    /// The members that are presumed lost, whose replicas are being rebuilt on other nodes. Empty unless this node
    /// leads the meta group.
    pub lost: Mutex<BTreeSet<u64>>,
    /// Since when this node has been without direct links to a majority.
    pub unlinked_since: Mutex<Option<Instant>>,
    /// Signals a change of the live members, or of whether this node may lead.
    pub liveness: watch::Sender<()>,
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
    tasks.spawn_service("heartbeats", broadcast_heartbeat_periodically(ctx.clone()));
    tasks.spawn_service("stall detector", detect_stalls(ctx.clone()));
    tasks.spawn_service("membership", track_members(ctx.clone()));
    tasks.spawn_service("disk monitor", space::watch_disk(ctx.clone()));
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

/// Sends this node's heartbeat to all members twice a second.
async fn broadcast_heartbeat_periodically(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(clocks::BROADCAST_INTERVAL);
    loop {
        ticker.tick().await;
        broadcast_heartbeat(&ctx, &ctx.meta.view());
    }
}

/// Sends every member a heartbeat with this node's clock and condition: whether it declines to lead groups or to broker
/// task queues, its connections, its disk, and its stop phase.
pub(super) fn broadcast_heartbeat(ctx: &ReconcilerContext, view: &MetaView) {
    let declines_leadership =
        ctx.health.is_stopping() || !ctx.clocks.is_trusted() || ineligibility(ctx, view).is_some();
    let others = || view.present_nodes().filter(|node| *node != ctx.me);
    let heartbeat = Heartbeat {
        room: Some(ctx.disk.room().0),
        unconnected: others()
            .filter(|node| !ctx.peers.has_direct_connection(*node))
            .collect(),
        declines_queues: unfitness(ctx).is_some(),
        is_disk_hung: ctx.health.disk_hung_for().is_some(),
        stop_phase: ctx.health.stop_phase().into(),
        ..ctx.clocks.heartbeat(declines_leadership)
    };
    for node in others() {
        let notice = Notice {
            kind: Some(notice::Kind::Heartbeat(heartbeat.clone())),
        };
        // A failure needs no handling: missing heartbeats are how a peer detects that this node is unreachable.
        drop(ctx.peers.notify(node, notice));
    }
}

/// Measures stalls: how late a timer fires, or how long the log or the state store has been waiting for the disk.
async fn detect_stalls(ctx: Arc<ReconcilerContext>) {
    let mut is_late = false;
    loop {
        // After a late sample, stop aligning samples to fixed instants. A process that is throttled periodically could
        // otherwise look healthy at some of those instants.
        let due = if is_late {
            Instant::now() + stall::SAMPLE_INTERVAL
        } else {
            next_tick(stall::SAMPLE_INTERVAL)
        };
        sleep_until(due).await;
        is_late = due.elapsed() >= stall::DELAY_MIN;

        let log = ctx.groups.log().busy_for();
        let store = ctx.shard_context.store.blocked_for();
        ctx.clocks
            .stall_detector
            .record_delay(due.elapsed().max(log).max(store.saturating_sub(stall::STORE_WAIT_MAX)));

        // If the whole process was suspended, a write has waited for the process, and not for the disk. So a late
        // sample cannot be the first to report a hung disk.
        let hangs = (log >= stall::LOG_HUNG_AFTER || store >= stall::STORE_HUNG_AFTER)
            && (due.elapsed() < stall::SAMPLE_INTERVAL || ctx.health.disk_hung_for().is_some());
        ctx.health.set_disk_hung_for(hangs.then_some(log.max(store)));
        ctx.groups.set_starved(ctx.clocks.is_starved());
        if !planted!(SyncTimeIgnored) {
            ctx.clocks
                .stall_detector
                .record_sync_time(ctx.groups.log().usual_sync_time());
        }
    }
}

/// Returns whether a member's disk does not complete writes.
pub(super) fn is_disk_hung(ctx: &ReconcilerContext, node: u64) -> bool {
    if node == ctx.me {
        ctx.health.disk_hung_for().is_some()
    } else {
        ctx.peers.is_disk_hung(node)
    }
}

/// Keeps peer addresses and the set of brokers up to date, wakes resting loops, and logs changes of the meta leader.
async fn track_members(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(PASS_INTERVAL);
    let mut meta_leader = None;
    let mut liveness = None;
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

        let responding = brokers(&ctx, &view);
        let unfit = responding
            .iter()
            .copied()
            .filter(|node| is_unfit_broker(&ctx, *node))
            .collect();
        ctx.queues.set_members(responding, unfit);
        if ctx.health.is_caught_up() {
            ctx.clocks.set_members(clock_quorum_members(&ctx, &view));
        }

        let hung = Vec::from_iter(view.present_nodes().filter(|node| is_disk_hung(&ctx, *node)));
        let current = Some((alive(&ctx, &view), hung, ineligibility(&ctx, &view).is_some()));
        if liveness != current {
            liveness = current;
            ctx.liveness.send_replace(());
        }
    }
}

/// Returns the number of members that count towards a clock majority: the voters of the meta group, plus all others
/// that report their time. A silent non-voter, such as a node that joined but never started, must not prevent a node
/// with a quorum from leading.
fn clock_quorum_members(ctx: &ReconcilerContext, view: &MetaView) -> usize {
    let voters = ctx.meta.group().status().voters;
    let counts = |node: &u64| {
        voters.is_empty() || voters.contains(node) || *node == ctx.me || ctx.clocks.last_heartbeat_at(*node).is_some()
    };
    view.present_nodes().filter(counts).count()
}

/// Returns the members that are not presumed down, including this node.
pub(super) fn alive(ctx: &ReconcilerContext, view: &MetaView) -> BTreeSet<u64> {
    let members = view.present_nodes();
    members
        .filter(|node| *node == ctx.me || !ctx.peers.is_silent(*node))
        .collect()
}

/// Returns the members that may host task queue brokers. These are the live members, except any member that could not
/// be dialled since its last heartbeat arrived.
///
/// This excludes a process that has exited, even before its silence is noticed. It also excludes a restarted process
/// until it is fully initialized, because only then does it start sending heartbeats.
fn brokers(ctx: &ReconcilerContext, view: &MetaView) -> Vec<u64> {
    let is_gone = |node: &u64| {
        let failed_at = ctx.peers.last_dial_failure(*node);
        failed_at.is_some_and(|failed_at| {
            ctx.clocks
                .last_heartbeat_at(*node)
                .is_none_or(|heartbeat_at| heartbeat_at <= failed_at)
        })
    };
    alive(ctx, view).into_iter().filter(|node| !is_gone(node)).collect()
}

/// Returns whether a member that responds should broker no task queues.
///
/// All nodes must agree on the answer, or polls and tasks would go to different brokers. So each node decides for
/// itself, and announces the result in its heartbeats. An isolated node declines, which leaves only brokers that can
/// all reach each other.
fn is_unfit_broker(ctx: &ReconcilerContext, node: u64) -> bool {
    let is_unfit = if node == ctx.me {
        unfitness(ctx).is_some()
    } else {
        ctx.peers.declines_queues(node)
    };
    is_unfit && !planted!(UnfitBrokerKept)
}

/// Returns why this node should neither lead groups nor broker task queues.
fn unfitness(ctx: &ReconcilerContext) -> Option<Ineligible> {
    if ctx.health.disk_hung_for().is_some() {
        return Some(Ineligible::DiskHung);
    }
    if ctx.clocks.is_stalled() {
        return Some(Ineligible::Stalled);
    }
    is_isolated(ctx).then_some(Ineligible::Isolated)
}

/// Returns whether this node has direct links to less than a majority of the meta group's voters. Majorities overlap,
/// so two nodes that are not isolated either have a direct link, or share a neighbor that can relay between them.
pub(super) fn is_isolated(ctx: &ReconcilerContext) -> bool {
    let meta = ctx.meta.group().status();
    let is_linked = |node| node == ctx.me || ctx.peers.is_linked(node);
    let mut since = ctx.unlinked_since.lock();
    if meta.voters.is_empty() || Redundancy::of_voters(&voter_sets(&meta), is_linked).has_quorum() {
        *since = None;
        return false;
    }
    since.get_or_insert_with(Instant::now).elapsed() >= ISOLATION_DELAY
}

/// Paces a loop. A move takes several steps on different nodes, so passes follow each other quickly after a change.
struct Pace {
    view: watch::Receiver<Arc<MetaView>>,
    liveness: watch::Receiver<()>,
    interval: Duration,
}

impl Pace {
    fn new(ctx: &ReconcilerContext) -> Self {
        Self {
            view: ctx.meta.watch(),
            liveness: ctx.liveness.subscribe(),
            interval: PASS_INTERVAL,
        }
    }

    /// Waits after a pass that found nothing to do. Returns when `wake` completes, the metadata or the live members
    /// change, or `until` is reached.
    async fn rest(&mut self, wake: impl Future<Output = ()>, until: Instant) {
        let earliest = Instant::now() + PASS_INTERVAL_MIN;
        tokio::select! {
            biased;
            () = wake => {}
            _ = self.view.changed() => {}
            _ = self.liveness.changed() => {}
            () = sleep_until(until) => {}
        }
        sleep_until(earliest).await;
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

        match ineligibility(&ctx, &ctx.meta.view()) {
            None => warned = None,
            // An inactive node is what the operator asked for, and the transport already logs lost links.
            Some(Ineligible::NotActive | Ineligible::Isolated) => {}
            // This is normal during startup, when the clock offset is not measured yet.
            Some(Ineligible::ClockUnconfirmed) if !is_settled => {}
            Some(reason) if matters && warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) => {
                tracing::warn!(%reason, "node is ineligible for leadership");
                warned = Some(Instant::now());
            }
            Some(_) => {}
        }
    }
}

/// Returns whether `node` is another node that accepts leadership.
fn accepts_leadership(ctx: &ReconcilerContext, view: &MetaView, node: u64) -> bool {
    node != ctx.me && view.state_of(node) == State::Active && !ctx.clocks.declines_leadership(node)
}

/// Why a node should not lead any group.
#[derive(Debug, thiserror::Error)]
enum Ineligible {
    #[error("clock skew: the wall clock is {offset_ms} ms away from the cluster's median")]
    ClockSkew { offset_ms: i64 },
    #[error("no majority of the members has confirmed this node's clock")]
    ClockUnconfirmed,
    #[error("the disk is nearly full")]
    DiskFull,
    #[error("the process is stalled on CPU or disk, while its peers are not")]
    Stalled,
    #[error("the disk does not complete writes")]
    DiskHung,
    #[error("the node has no direct links with a majority")]
    Isolated,
    /// The node is draining, leaving or still joining.
    #[error("the node is not an active member")]
    NotActive,
}

fn ineligibility(ctx: &ReconcilerContext, view: &MetaView) -> Option<Ineligible> {
    if let Some(offset) = ctx.clocks.recent_excessive_skew() {
        return Some(Ineligible::ClockSkew {
            offset_ms: offset / 1_000_000,
        });
    }
    if ctx.clocks.lacks_agreement() {
        return Some(Ineligible::ClockUnconfirmed);
    }
    if ctx.health.is_disk_full() {
        return Some(Ineligible::DiskFull);
    }
    if let Some(reason) = unfitness(ctx) {
        return Some(reason);
    }
    let active = view
        .member(ctx.me)
        .is_some_and(|member| member.state() == State::Active);
    (!active).then_some(Ineligible::NotActive)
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
    let live = alive(ctx, view);
    for member in view.present_members().filter(|member| !live.contains(&member.node_id)) {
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
    let live = alive(ctx, view);
    let stays =
        |node: &u64| *node != ctx.me && live.contains(node) && ctx.peers.stop_phase(*node) == StopPhase::Running;

    // Fall back to a node that declines leadership: that is better than leaving the group without a leader.
    let planned = view
        .shard(group.id())
        .map(|shard| placement::planned_voters(shard))
        .unwrap_or_default();
    let rank = |node: &u64| {
        let is_home = placement::is_home(view, *node);
        (
            accepts_leadership(ctx, view, *node),
            status.matched.get(node),
            planned.contains(node),
            is_home,
        )
    };
    status.voters.iter().copied().filter(stays).max_by_key(rank)
}
