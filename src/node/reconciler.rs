//! Background loops that reconcile the node with the metadata: its peers, its replicas, the membership of the groups
//! that it leads, and the placement of leaders.
//!
//! # Contract
//! The loops are level-triggered: each pass compares the actual state with the desired one, and takes one step per
//! group. Safety does not depend on them, and the next pass resumes whatever a crash interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::{
    MetaCall, Notice, Refusal, Request, StatusRequest, StopPhase, meta_call, notice, request, response,
};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Member, Shard};
use bristlecone_raft::{Group, Groups};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, interval, sleep_until, timeout};

use super::env::Env;
use super::identity::removed_message;
use super::readiness::{self, ReadinessContext};
use crate::health::{Clocks, Disk, Health, clocks, stall};
use crate::matching::Queues;
use crate::metadata::{META_GROUP, META_VOTERS_MAX, Meta, MetaView, placement};
use crate::routing::ClusterControl;
use crate::shard::freshness::is_behind_fence;
use crate::shard::{ShardContext, Shards};
use crate::transport::{Peers, ProbeResult};

/// Interval between reconciliation passes.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of one reconciliation step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// How many entries a replica may lag and still be promoted to voter or preferred leader.
const LAG_MAX: u64 = 100;
/// How long a replica must be both unassigned in the metadata and dropped by its leader before it is removed.
const REPLICA_REMOVAL_GRACE: Duration = Duration::from_secs(5);
/// How often a node checks whether it has been removed from the cluster.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between warnings that this node leads groups although it is ineligible.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// How long a node may need, once its metadata is current, to compare clocks with its peers.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How long placement expects a silent member to return.
const RETURN_GRACE: Duration = Duration::from_secs(30);
/// A leader keeps a group for at least this long, unless it is ineligible. A node that was down may become a group's
/// leader before it receives the metadata that makes it the preferred leader. Without this minimum, it would transfer
/// the leadership straight back.
const TENURE_MIN: Duration = Duration::from_secs(3);
/// The disk is checked once in this many passes.
const DISK_CHECK_PASSES: u32 = 4;

/// The components that the reconciler inspects and changes. A graceful stop winds down the same ones.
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
}

/// Starts the background loops. `seeds` are the addresses given with `--join`, and `fatal` receives the reason if the
/// process must exit.
pub(super) fn spawn(
    ctx: &Arc<ReconcilerContext>,
    readiness: ReadinessContext,
    env: &Env,
    me: Member,
    seeds: Vec<String>,
    fatal: &UnboundedSender<String>,
) {
    let tasks = env.tasks.clone();
    tasks.spawn_service("clock broadcast", broadcast_clock_periodically(ctx.clone()));
    tasks.spawn_service("stall detector", detect_stalls(ctx.clone()));
    tasks.spawn_service("membership", track_members(ctx.clone()));
    tasks.spawn_service("quorum monitor", super::quorum::watch(ctx.clone()));
    tasks.spawn_service("readiness", readiness::watch(readiness));
    tasks.spawn_service("replica reconciler", reconcile_replicas(ctx.clone()));
    tasks.spawn_service("group reconciler", reconcile_groups(ctx.clone()));
    tasks.spawn_service("placement", reconcile_placement(ctx.clone()));
    tasks.spawn(register(ctx.clone(), me, seeds));
    tasks.spawn(exit_if_removed(ctx.clone(), fatal.clone()));
}

/// Broadcasts this node's clock twice a second.
async fn broadcast_clock_periodically(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(clocks::BROADCAST_INTERVAL);
    loop {
        ticker.tick().await;
        broadcast_clock(&ctx, &ctx.meta.view());
    }
}

/// Sends every member this node's clock, whether it declines leadership, and its shutdown phase.
pub(super) fn broadcast_clock(ctx: &ReconcilerContext, view: &MetaView) {
    let declines_leadership = ctx.health.is_stopping() || ineligibility(ctx, view).is_some();
    for member in view.present_members().filter(|member| member.node_id != ctx.me) {
        let mut reading = ctx.clocks.reading(declines_leadership);
        reading.set_stop_phase(ctx.health.stop_phase());
        let reading = Notice { kind: Some(notice::Kind::Clock(reading)) };
        // A failure needs no handling: missing readings are how a peer detects that this node is unreachable.
        drop(ctx.peers.notify(member.node_id, reading));
    }
}

/// Measures stalls: how late a timer fires, or how long the log has been waiting for the disk, whichever is longer.
async fn detect_stalls(ctx: Arc<ReconcilerContext>) {
    loop {
        let due = Instant::now() + stall::SAMPLE_INTERVAL;
        sleep_until(due).await;
        ctx.clocks.stall_detector.record_delay(due.elapsed().max(ctx.groups.log().busy_for()));
    }
}

/// Keeps peer addresses, the set of brokers and the disk status up to date, and logs changes of the meta leader.
async fn track_members(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(PASS_INTERVAL);
    let mut pass = 0u32;
    let mut meta_leader = None;
    ctx.disk.manage_ballast();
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
        ctx.queues.set_members(brokers(&ctx, &view));
        if ctx.health.is_caught_up() {
            ctx.clocks.set_members(clock_quorum_members(&ctx, &view));
        }
        pass = pass.wrapping_add(1);
        if pass % DISK_CHECK_PASSES == 1 {
            check_disk(&ctx).await;
        }
    }
}

/// Returns the number of members that count towards a clock majority: the voters of the meta group, plus all others
/// that report their time. A silent non-voter, such as a node that joined but never started, must not prevent a node
/// with a quorum from leading.
fn clock_quorum_members(ctx: &ReconcilerContext, view: &MetaView) -> usize {
    let voters = ctx.meta.group().status().voters;
    let counts = |node: &u64| {
        voters.is_empty() || voters.contains(node) || *node == ctx.me || ctx.clocks.last_reading_at(*node).is_some()
    };
    view.present_members().map(|member| member.node_id).filter(counts).count()
}

async fn check_disk(ctx: &ReconcilerContext) {
    let store = Arc::clone(&ctx.shard_context.store);
    let used = ctx.shard_context.tasks.blocking(move || store.usage().map_or(0, |usage| usage.disk)).await;
    let shedding = ctx.health.rejects_starts();
    ctx.health.set_shedding(&ctx.disk.check(used, shedding).unwrap_or_default());
}

/// Returns the members that are not presumed down, including this node.
pub(super) fn alive(ctx: &ReconcilerContext, view: &MetaView) -> BTreeSet<u64> {
    let members = view.present_members().map(|member| member.node_id);
    members.filter(|node| *node == ctx.me || !ctx.peers.is_silent(*node)).collect()
}

/// Returns the members that may host task queue brokers. These are the live members, except any member that could not
/// be dialled since its last clock reading arrived.
///
/// This excludes a process that has exited, even before its silence is noticed. It also excludes a restarted process
/// until it is fully initialized, because only then does it start sending clock readings.
fn brokers(ctx: &ReconcilerContext, view: &MetaView) -> Vec<u64> {
    let is_gone = |node: &u64| {
        let failed_at = ctx.peers.last_dial_failure(*node);
        failed_at
            .is_some_and(|failed_at| ctx.clocks.last_reading_at(*node).is_none_or(|reading_at| reading_at <= failed_at))
    };
    alive(ctx, view).into_iter().filter(|node| !is_gone(node)).collect()
}

/// Creates the replicas that are assigned to this node, opens their shards, and removes the others.
async fn reconcile_replicas(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(PASS_INTERVAL);
    let mut unwanted: BTreeMap<u64, Instant> = BTreeMap::new();
    loop {
        ticker.tick().await;
        // The shutdown is about to close the groups. Skip the pass, which would mistake them for missing replicas.
        if ctx.health.stop_phase() == StopPhase::Drained {
            continue;
        }
        let view = ctx.meta.view();
        for shard in view.shards().filter(|shard| shard.replicas.contains(&ctx.me)) {
            unwanted.remove(&shard.group_id);
            if ctx.groups.group(shard.group_id).is_none()
                && let Err(error) = ctx.groups.create_empty(shard.group_id).await
            {
                tracing::warn!(group = shard.group_id, %error, "failed to create replica");
            }
        }
        for group in ctx.groups.list().into_iter().filter(|group| group.id() != META_GROUP) {
            if ctx.shards.get(group.id()).is_none() {
                ctx.shards.open(group.clone(), &ctx.shard_context);
            }
            let wanted = view.shard(group.id()).is_none_or(|shard| shard.replicas.contains(&ctx.me));
            if wanted || is_still_member(&ctx, &view, &group).await {
                unwanted.remove(&group.id());
                continue;
            }
            if unwanted.entry(group.id()).or_insert_with(Instant::now).elapsed() >= REPLICA_REMOVAL_GRACE {
                ctx.shards.close(group.id());
                match ctx.groups.remove(group.id()).await {
                    Ok(()) => tracing::info!(group = group.id(), "local replica removed"),
                    Err(error) => tracing::warn!(group = group.id(), %error, "failed to remove replica"),
                }
            }
        }
    }
}

/// Returns whether the group's leader still lists this node as a member. Returns `true` if no leader responds.
async fn is_still_member(ctx: &ReconcilerContext, view: &MetaView, group: &Group) -> bool {
    let Some(shard) = view.shard(group.id()) else { return true };
    for node in shard.replicas.iter().filter(|node| **node != ctx.me) {
        let request =
            Request { timeout_ms: 0, trace: None, kind: Some(request::Kind::Status(StatusRequest::default())) };
        let Ok(response) = ctx.peers.call(*node, request, Duration::from_secs(1)).await else { continue };
        let Some(response::Kind::Status(status)) = response.kind else { continue };
        let leads = |status: &&GroupStatus| status.group_id == group.id() && status.leader == *node;
        if let Some(status) = status.groups.iter().find(leads) {
            return status.voters.contains(&ctx.me) || status.learners.contains(&ctx.me);
        }
    }
    true
}

/// Reconciles the membership and the leader of each group that this node leads.
async fn reconcile_groups(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(PASS_INTERVAL);
    let mut warned: Option<Instant> = None;
    let mut caught_up_at: Option<Instant> = None;
    let mut led_since: BTreeMap<u64, Instant> = BTreeMap::new();
    loop {
        ticker.tick().await;
        let view = ctx.meta.view();
        let is_settled =
            ctx.health.is_caught_up() && caught_up_at.get_or_insert_with(Instant::now).elapsed() >= SETTLE_TIME;
        let live = alive(&ctx, &view);
        for group in ctx.groups.list() {
            // A stopping node transfers its leaderships itself.
            if !group.leadership().borrow().is_local || ctx.health.stop_phase() >= StopPhase::TransferringLeadership {
                led_since.remove(&group.id());
                continue;
            }
            let tenure = led_since.entry(group.id()).or_insert_with(Instant::now).elapsed();
            match ineligibility(&ctx, &view) {
                // Do not warn: an operator asked this node to drain or leave.
                Some(_)
                    if view.member(ctx.me).is_some_and(|me| matches!(me.state(), State::Draining | State::Leaving)) => {
                }
                Some(_) if ctx.health.is_stopping() => {}
                // Do not warn. This is normal during startup, when the clock offset is not measured yet or the metadata
                // is stale.
                Some(Ineligible::ClockUnconfirmed | Ineligible::NotActive) if !is_settled => {}
                Some(reason) if warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) => {
                    tracing::warn!(%reason, "node is ineligible for leadership");
                    warned = Some(Instant::now());
                }
                Some(_) => {}
                None => warned = None,
            }
            let step = async {
                match view.shard(group.id()) {
                    Some(shard) => reconcile_shard(&ctx, &view, &group, shard, &live, tenure).await,
                    None if group.id() == META_GROUP => reconcile_meta_group(&ctx, &view, &group, &live).await,
                    None => Ok(()),
                }
            };
            match timeout(STEP_TIMEOUT, step).await {
                Ok(Ok(())) => {}
                Ok(Err(reason)) => {
                    tracing::info!(group = group.id(), reason, "group reconciliation failed; will retry");
                }
                Err(_) => tracing::info!(group = group.id(), "group reconciliation timed out; will retry"),
            }
        }
    }
}

async fn reconcile_shard(
    ctx: &ReconcilerContext,
    view: &MetaView,
    group: &Group,
    shard: &Shard,
    live: &BTreeSet<u64>,
    tenure: Duration,
) -> Result<(), String> {
    let wanted: BTreeSet<u64> = shard.replicas.iter().copied().collect();
    if reconcile_members(ctx, view, group, &wanted, &wanted, live).await? {
        return Ok(());
    }
    let status = group.status();
    let is_eligible = |node: &u64| status.voters.contains(node) && accepts_leadership(ctx, live, *node);
    let must_transfer = must_not_lead(ctx, view) || !wanted.contains(&ctx.me) || is_behind_fence(group, &ctx.meta);
    let preferred = Some(shard.preferred_leader).filter(|node| is_eligible(node));
    let target = match preferred {
        Some(preferred) if is_caught_up(&status, preferred) && (must_transfer || tenure >= TENURE_MIN) => {
            Some(preferred)
        }
        _ if must_transfer => next_leader(&status, is_eligible),
        _ => None,
    };
    match target {
        Some(to) => ctx.control.transfer_local_leader(group.id(), to).await.map_err(|rejection| rejection.message),
        None => Ok(()),
    }
}

async fn reconcile_meta_group(
    ctx: &ReconcilerContext,
    view: &MetaView,
    group: &Group,
    live: &BTreeSet<u64>,
) -> Result<(), String> {
    let members: BTreeSet<u64> = view.present_members().map(|member| member.node_id).collect();
    let stays =
        |node: &u64| view.member(*node).is_some_and(|member| matches!(member.state(), State::Active | State::Draining));
    let current = group.status();
    // Prefer the current voters, because every change costs two log entries.
    let mut candidates: Vec<u64> = members.iter().copied().filter(stays).collect();
    candidates.sort_by_key(|node| (!current.voters.contains(node), *node));
    let voters: BTreeSet<u64> = candidates.into_iter().take(META_VOTERS_MAX).collect();
    if voters.is_empty() || reconcile_members(ctx, view, group, &members, &voters, live).await? {
        return Ok(());
    }
    if must_not_lead(ctx, view) || !voters.contains(&ctx.me) {
        let is_eligible = |node: &u64| accepts_leadership(ctx, live, *node);
        let target = next_leader(&group.status(), is_eligible);
        if let Some(to) = target {
            return ctx.control.transfer_local_leader(group.id(), to).await.map_err(|rejection| rejection.message);
        }
    }
    Ok(())
}

/// Takes one step towards a membership that consists of the `wanted` nodes, with `voters` as its voters. Returns
/// whether a step was needed and possible.
async fn reconcile_members(
    ctx: &ReconcilerContext,
    view: &MetaView,
    group: &Group,
    wanted: &BTreeSet<u64>,
    voters: &BTreeSet<u64>,
    live: &BTreeSet<u64>,
) -> Result<bool, String> {
    if let Some(voters) = group.unfinished_voters() {
        tracing::info!(group = group.id(), ?voters, "completing an interrupted voter change");
        group.change_voters(voters).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    let members = group.members();
    let status = group.status();
    let current: BTreeSet<u64> = status.voters.iter().copied().collect();
    if let Some(missing) = wanted.iter().find(|node| !members.contains_key(node) && live.contains(node)) {
        let address = view.member(*missing).map(|member| member.internal_address.clone()).unwrap_or_default();
        tracing::info!(group = group.id(), peer = missing, "adding a replica as learner");
        group.add_learner(*missing, address).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    let ready = |node: &&u64| live.contains(*node) && is_caught_up(&status, **node);
    let promotable = voters.iter().filter(|node| !current.contains(node) && members.contains_key(node)).find(ready);
    if let Some(promoted) = promotable {
        let is_replaced = |node: &u64| !live.contains(node) && (!wanted.contains(node) || is_removed(view, *node));
        let next = voters_after_promotion(&current, *promoted, is_replaced);
        tracing::info!(group = group.id(), peer = promoted, voters = ?next, "promoting a learner to voter");
        group.change_voters(next).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    // Remove a member only after all desired voters are in place, unless it was removed from the cluster.
    let complete = voters.iter().all(|node| current.contains(node));
    // The remaining voters need a live majority, or the group could not even commit a reversal of the change.
    let has_live_quorum = |left: &BTreeSet<u64>| left.intersection(live).count() > left.len() / 2;
    let surplus = members.keys().find(|node| {
        let gone = is_removed(view, **node);
        let left: BTreeSet<u64> = current.iter().copied().filter(|voter| voter != *node).collect();
        !wanted.contains(node) && **node != ctx.me && (complete || gone) && has_live_quorum(&left)
    });
    if let Some(surplus) = surplus {
        tracing::info!(group = group.id(), peer = surplus, "removing a replica");
        group.remove_member(*surplus).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    let demoted: BTreeSet<u64> = current.iter().copied().filter(|n| voters.contains(n) || *n == ctx.me).collect();
    if complete && demoted != current && has_live_quorum(&demoted) {
        group.change_voters(demoted).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    Ok(false)
}

/// Returns `current` with `promoted` added, and without the first voter that it replaces.
///
/// Both happen in one joint change. If the dead voter stayed until a later change, a group of three would have four
/// voters with one of them down in between, and the next failure would cost it its quorum.
fn voters_after_promotion(current: &BTreeSet<u64>, promoted: u64, is_replaced: impl Fn(&u64) -> bool) -> BTreeSet<u64> {
    let replaced = current.iter().copied().find(is_replaced);
    current.iter().copied().filter(|voter| Some(*voter) != replaced).chain([promoted]).collect()
}

fn is_removed(view: &MetaView, node: u64) -> bool {
    view.member(node).is_none_or(|member| member.state() == State::Removed)
}

/// Returns the eligible voter with the most up-to-date log.
fn next_leader(status: &GroupStatus, is_eligible: impl Fn(&u64) -> bool) -> Option<u64> {
    status.voters.iter().copied().filter(is_eligible).max_by_key(|node| matched(status, *node))
}

fn matched(status: &GroupStatus, node: u64) -> u64 {
    status.matched.get(&node).copied().unwrap_or(0)
}

fn is_caught_up(status: &GroupStatus, node: u64) -> bool {
    // An empty replica never counts as caught up, however short the log is.
    matched(status, node) > 0 && matched(status, node) + LAG_MAX >= status.last_index
}

/// Returns whether `node` is another live node that accepts leadership.
fn accepts_leadership(ctx: &ReconcilerContext, live: &BTreeSet<u64>, node: u64) -> bool {
    node != ctx.me && live.contains(&node) && !ctx.clocks.declines_leadership(node)
}

/// Returns whether this node must transfer its leaderships away.
fn must_not_lead(ctx: &ReconcilerContext, view: &MetaView) -> bool {
    ineligibility(ctx, view).is_some()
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
    /// The node is draining, leaving or still joining.
    #[error("the node is not an active member")]
    NotActive,
}

fn ineligibility(ctx: &ReconcilerContext, view: &MetaView) -> Option<Ineligible> {
    if let Some(offset) = ctx.clocks.recent_excessive_skew() {
        return Some(Ineligible::ClockSkew { offset_ms: offset / 1_000_000 });
    }
    if ctx.clocks.lacks_agreement() {
        return Some(Ineligible::ClockUnconfirmed);
    }
    if ctx.health.rejects_starts() {
        return Some(Ineligible::DiskFull);
    }
    if ctx.clocks.is_stalled() {
        return Some(Ineligible::Stalled);
    }
    let active = view.member(ctx.me).is_some_and(|member| member.state() == State::Active);
    (!active).then_some(Ineligible::NotActive)
}

/// Decides the placement of replicas and leaders, while this node leads the meta group.
async fn reconcile_placement(ctx: Arc<ReconcilerContext>) {
    let mut ticker = interval(PASS_INTERVAL);
    loop {
        ticker.tick().await;
        if !ctx.meta.group().leadership().borrow().is_local || ctx.meta.lost_quorums().contains(META_GROUP) {
            continue;
        }
        let view = ctx.meta.view();
        let members = view.present_members().map(|member| member.node_id);
        let expected = members.filter(|node| ctx.peers.heard_within(*node, RETURN_GRACE)).collect();
        if let Some(shard) = placement::next_change(&view, &alive(&ctx, &view), &expected) {
            let deadline = Instant::now() + STEP_TIMEOUT;
            if let Err(rejection) = ctx.meta.call(meta_call::Kind::PutShard(shard), deadline).await {
                tracing::info!(reason = rejection.message, "failed to update the shard map; will retry");
            }
        }
    }
}

/// Registers this node's addresses and version, once per start. The node counts as caught up when its metadata
/// includes that update.
async fn register(ctx: Arc<ReconcilerContext>, me: Member, seeds: Vec<String>) {
    let mut view = ctx.meta.watch();
    // Continue after a timeout: the metadata may be missing because the leader has an outdated address for this node.
    let ended = matches!(timeout(STEP_TIMEOUT, view.wait_for(|view| view.member(ctx.me).is_some())).await, Ok(Err(_)));
    let member = Member { node_id: ctx.me, ..me };
    if ended {
        return;
    }
    loop {
        let deadline = Instant::now() + STEP_TIMEOUT;
        match ctx.meta.call(meta_call::Kind::UpdateMember(member.clone()), deadline).await {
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
                tracing::debug!(reason = rejection.message, "failed to register this node's address; will retry");
                let request = || {
                    let call = MetaCall { kind: Some(meta_call::Kind::UpdateMember(member.clone())) };
                    Request { timeout_ms: 0, trace: None, kind: Some(request::Kind::Meta(call)) }
                };
                // If this node has moved, the leader cannot reach it, so this node does not learn who the leader is.
                // Send the update to every member.
                for other in ctx.meta.view().present_members().filter(|other| other.node_id != ctx.me) {
                    drop(ctx.peers.call(other.node_id, request(), PASS_INTERVAL).await);
                }
                // Also try the seeds. The members may have moved too, and a node without metadata knows no members.
                for seed in &seeds {
                    drop(ctx.peers.call_address(seed, request(), PASS_INTERVAL).await);
                }
            }
        }
        tokio::time::sleep(PASS_INTERVAL).await;
    }
}

/// Stops this node if the cluster has removed it, because its id must not be used again. It waits for two consecutive
/// checks, so that the response to a removal requested through this node is sent first.
async fn exit_if_removed(ctx: Arc<ReconcilerContext>, fatal: UnboundedSender<String>) {
    let mut ticker = interval(REMOVAL_CHECK_INTERVAL);
    let mut seen = 0;
    loop {
        ticker.tick().await;
        if ctx.health.is_stopping() {
            return;
        }
        let view = ctx.meta.view();
        let known = view.member(ctx.me).is_some_and(|me| me.state() == State::Removed);
        seen = if known || is_rejected_as_removed(&ctx, &view).await { seen + 1 } else { 0 };
        if seen == 2 {
            // The receiver is gone if the node is already stopping.
            drop(fatal.send(removed_message(ctx.me)));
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
        if matches!(found, ProbeResult::Refused { code: Refusal::Removed, .. }) {
            return true;
        }
    }
    false
}

/// Returns the voter to which a stopping node should transfer a group, or `None` if all others are down or stopping.
pub(super) fn successor(ctx: &ReconcilerContext, view: &MetaView, group: &Group) -> Option<u64> {
    let (status, live) = (group.status(), alive(ctx, view));
    let stays =
        |node: &u64| *node != ctx.me && live.contains(node) && ctx.peers.stop_phase(*node) == StopPhase::Running;
    // Fall back to a node that declines leadership: that is better than leaving the group without a leader.
    let keeps = next_leader(&status, |node| stays(node) && accepts_leadership(ctx, &live, *node));
    keeps.or_else(|| next_leader(&status, stays))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::quorum::Redundancy;

    #[test]
    fn a_group_survives_the_loss_of_a_replacement_while_promoting_it() {
        let next = voters_after_promotion(&[1, 2, 3].into(), 4, |node| *node == 2);
        assert_eq!(next, [1, 3, 4].into());
        let joint = Redundancy::of_voters(&[&[1, 2, 3], &Vec::from_iter(next)], |node| [1, 3].contains(&node));
        assert!(joint.has_quorum());
    }

    #[test]
    fn a_promotion_replaces_at_most_one_voter() {
        assert_eq!(voters_after_promotion(&[1, 2, 3].into(), 4, |_| false), [1, 2, 3, 4].into());
        assert_eq!(voters_after_promotion(&[1, 2, 3, 4, 5].into(), 6, |node| *node > 3), [1, 2, 3, 5, 6].into());
    }
}
