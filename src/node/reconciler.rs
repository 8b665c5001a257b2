//! Keeps the node as the metadata says: whom it knows, which replicas it holds, who belongs to the
//! groups that it leads, where leaders belong.
//!
//! # Contract
//! Level-triggered: every pass compares what is with what should be and takes one step for each group.
//! Nothing here is needed for safety; what a crash interrupts, the next pass takes up.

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
use super::readiness::{self, ReadinessContext};
use crate::health::{Clocks, Disk, Health, clocks, stall};
use crate::matching::Queues;
use crate::metadata::{META_GROUP, META_VOTERS_MAX, Meta, MetaView, placement};
use crate::routing::ClusterControl;
use crate::shard::freshness::is_behind_fence;
use crate::shard::{ShardContext, Shards};
use crate::transport::{Found, Peers};

/// Pause between two passes.
const PASS: Duration = Duration::from_millis(500);
/// How long a step may take.
const STEP_TIME: Duration = Duration::from_secs(10);
/// Entries that a learner may lack when it becomes a voter.
const LAG_MAX: u64 = 100;
/// A replica that is wanted nowhere is removed after its leader confirmed that for so long.
const LIMBO: Duration = Duration::from_secs(5);
/// How often a node makes sure that it is still a member.
const REMOVAL_EVERY: Duration = Duration::from_secs(2);
/// How often all rows are read, so that damage is found while the other replicas are whole.
const VERIFY_EVERY: Duration = Duration::from_secs(24 * 60 * 60);
/// How often it is said that this node should lead nothing, while nobody else takes what it leads.
const WARN_EVERY: Duration = Duration::from_secs(60);
/// A member that is silent is expected back for so long.
const EXPECTED: Duration = Duration::from_secs(30);
/// A leadership is not handed on sooner, unless it has to be: a node that was away may be given one before it has the
/// metadata that says so, and would give it back.
const TENURE_MIN: Duration = Duration::from_secs(3);
/// How often the disk is looked at.
const DISK_EVERY: u32 = 4;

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

/// Starts the loops of the keeper.
/// `seeds` are addresses of members that the node was told; `fatal` hears why the process has to stop.
pub(super) fn spawn(
    ctx: &Arc<ReconcilerContext>,
    readiness: ReadinessContext,
    env: &Env,
    me: Member,
    seeds: Vec<String>,
    fatal: &UnboundedSender<String>,
) {
    let tasks = env.tasks.clone();
    tasks.spawn_service("clock broadcast", tell_time(ctx.clone()));
    tasks.spawn_service("stall detector", feel_pulse(ctx.clone()));
    tasks.spawn_service("membership", know_members(ctx.clone()));
    tasks.spawn_service("readiness", readiness::watch(readiness));
    tasks.spawn_service("replica reconciler", keep_replicas(ctx.clone()));
    tasks.spawn_service("group reconciler", keep_groups(ctx.clone()));
    tasks.spawn_service("placement", keep_placement(ctx.clone()));
    tasks.spawn(report(ctx.clone(), me, seeds));
    tasks.spawn(notice_removal(ctx.clone(), fatal.clone()));
    tasks.spawn_service("scrubber", verify_rows(ctx.clone()));
}

/// Tells every member the time, twice a second.
async fn tell_time(ctx: Arc<ReconcilerContext>) {
    let mut every = interval(clocks::BROADCAST_INTERVAL);
    loop {
        every.tick().await;
        tell(&ctx, &ctx.meta.view());
    }
}

/// Tells every member the time, whether this node wants leaderships, and how far its stop has come.
pub(super) fn tell(ctx: &ReconcilerContext, view: &MetaView) {
    let leads_nothing = ctx.health.is_stopping() || why_not_to_lead(ctx, view).is_some();
    for member in view.present_members().filter(|member| member.node_id != ctx.me) {
        let mut reading = ctx.clocks.reading(leads_nothing);
        reading.set_stop_phase(ctx.health.stop_phase());
        let reading = Notice { kind: Some(notice::Kind::Clock(reading)) };
        // Who cannot be reached hears nothing: that is the point.
        drop(ctx.peers.notify(member.node_id, reading));
    }
}

/// Notes how late this process is woken, or how long its disk has kept it waiting by then.
async fn feel_pulse(ctx: Arc<ReconcilerContext>) {
    loop {
        let due = Instant::now() + stall::SAMPLE_INTERVAL;
        sleep_until(due).await;
        ctx.clocks.stall_detector.record_delay(due.elapsed().max(ctx.groups.log().busy_for()));
    }
}

/// Keeps addresses and liveness up to date, for peers and brokers, and the node's own health.
async fn know_members(ctx: Arc<ReconcilerContext>) {
    let mut every = interval(PASS);
    let mut pass = 0u32;
    ctx.disk.manage_ballast();
    loop {
        every.tick().await;
        let view = ctx.meta.view();
        for member in view.members().filter(|member| member.node_id != ctx.me) {
            if member.state() == State::Removed {
                ctx.peers.remove(member.node_id);
            } else if let Err(error) = ctx.peers.set_address(member.node_id, &member.internal_address) {
                tracing::warn!(node = member.node_id, %error, "the member cannot be known");
            }
        }
        ctx.queues.set_members(brokers(&ctx, &view));
        if ctx.health.is_caught_up() {
            ctx.clocks.set_members(clock_witnesses(&ctx, &view));
        }
        pass = pass.wrapping_add(1);
        if pass % DISK_EVERY == 1 {
            look_at_disk(&ctx).await;
        }
    }
}

/// The number of members of which a majority must agree with this node's clock: the voters of the metadata group and
/// all others that report their time. A silent non-voter, such as a join that never came up, must not keep a node
/// that has its quorum from leading.
fn clock_witnesses(ctx: &ReconcilerContext, view: &MetaView) -> usize {
    let voters = ctx.meta.group().status().voters;
    let counts = |node: &u64| {
        voters.is_empty() || voters.contains(node) || *node == ctx.me || ctx.clocks.last_reading_at(*node).is_some()
    };
    view.present_members().map(|member| member.node_id).filter(counts).count()
}

async fn look_at_disk(ctx: &ReconcilerContext) {
    let store = Arc::clone(&ctx.shard_context.store);
    let used = ctx.shard_context.tasks.blocking(move || store.usage().map_or(0, |usage| usage.disk)).await;
    let shedding = ctx.health.rejects_starts();
    ctx.health.set_shedding(&ctx.disk.check(used, shedding).unwrap_or_default());
}

/// Members that answer, this one included.
pub(super) fn alive(ctx: &ReconcilerContext, view: &MetaView) -> BTreeSet<u64> {
    let members = view.present_members().map(|member| member.node_id);
    members.filter(|node| *node == ctx.me || !ctx.peers.is_silent(*node)).collect()
}

/// Members that broker task queues: those that answer, save one to which no connection could be made since it told its
/// time. So a process that has ended is known before its silence shows, and one that has just begun takes polls and
/// tasks once it is put together: only then it tells the time.
fn brokers(ctx: &ReconcilerContext, view: &MetaView) -> Vec<u64> {
    let is_gone = |node: &u64| {
        let missed = ctx.peers.last_missed(*node);
        missed.is_some_and(|missed| ctx.clocks.last_reading_at(*node).is_none_or(|told| told <= missed))
    };
    alive(ctx, view).into_iter().filter(|node| !is_gone(node)).collect()
}

/// Creates replicas that this node should hold, opens their shards, and removes those it should not.
async fn keep_replicas(ctx: Arc<ReconcilerContext>) {
    let mut every = interval(PASS);
    let mut unwanted: BTreeMap<u64, Instant> = BTreeMap::new();
    loop {
        every.tick().await;
        // The groups are about to be closed, and would look as if they were missing.
        if ctx.health.stop_phase() == StopPhase::Drained {
            continue;
        }
        let view = ctx.meta.view();
        for shard in view.shards().filter(|shard| shard.replicas.contains(&ctx.me)) {
            unwanted.remove(&shard.group_id);
            if ctx.groups.group(shard.group_id).is_none()
                && let Err(error) = ctx.groups.create_empty(shard.group_id).await
            {
                tracing::warn!(group = shard.group_id, %error, "the replica cannot be created");
            }
        }
        for group in ctx.groups.list().into_iter().filter(|group| group.id() != META_GROUP) {
            if ctx.shards.get(group.id()).is_none() {
                ctx.shards.open(group.clone(), &ctx.shard_context);
            }
            let wanted = view.shard(group.id()).is_none_or(|shard| shard.replicas.contains(&ctx.me));
            if wanted || is_member_still(&ctx, &view, &group).await {
                unwanted.remove(&group.id());
                continue;
            }
            if unwanted.entry(group.id()).or_insert_with(Instant::now).elapsed() >= LIMBO {
                ctx.shards.close(group.id());
                match ctx.groups.remove(group.id()).await {
                    Ok(()) => tracing::info!(group = group.id(), "the replica is removed"),
                    Err(error) => tracing::warn!(group = group.id(), %error, "the replica cannot be removed"),
                }
            }
        }
    }
}

/// Whether the group's leader counts this node among its members; without an answer it does.
async fn is_member_still(ctx: &ReconcilerContext, view: &MetaView, group: &Group) -> bool {
    let Some(shard) = view.shard(group.id()) else { return true };
    for node in shard.replicas.iter().filter(|node| **node != ctx.me) {
        let request = Request { timeout_ms: 0, kind: Some(request::Kind::Status(StatusRequest {})) };
        let Ok(answer) = ctx.peers.call(*node, request, Duration::from_secs(1)).await else { continue };
        let Some(response::Kind::Status(status)) = answer.kind else { continue };
        let leads = |status: &&GroupStatus| status.group_id == group.id() && status.leader == *node;
        if let Some(status) = status.groups.iter().find(leads) {
            return status.voters.contains(&ctx.me) || status.learners.contains(&ctx.me);
        }
    }
    true
}

/// Changes the members of the groups that this node leads, and hands leaderships to where they belong.
async fn keep_groups(ctx: Arc<ReconcilerContext>) {
    let mut every = interval(PASS);
    let mut warned: Option<Instant> = None;
    let mut led_since: BTreeMap<u64, Instant> = BTreeMap::new();
    loop {
        every.tick().await;
        let view = ctx.meta.view();
        let answering = alive(&ctx, &view);
        for group in ctx.groups.list() {
            // A stopping node transfers its leaderships itself.
            if !group.leadership().borrow().is_local || ctx.health.stop_phase() >= StopPhase::TransferringLeadership {
                led_since.remove(&group.id());
                continue;
            }
            let tenure = led_since.entry(group.id()).or_insert_with(Instant::now).elapsed();
            match why_not_to_lead(&ctx, &view) {
                // An operator asked for that.
                Some(_)
                    if view.member(ctx.me).is_some_and(|me| matches!(me.state(), State::Draining | State::Leaving)) => {
                }
                Some(_) if ctx.health.is_stopping() => {}
                Some(reason) if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) => {
                    tracing::warn!(reason, "should lead nothing");
                    warned = Some(Instant::now());
                }
                Some(_) => {}
                None => warned = None,
            }
            let step = async {
                match view.shard(group.id()) {
                    Some(shard) => keep_shard(&ctx, &view, &group, shard, &answering, tenure).await,
                    None if group.id() == META_GROUP => keep_meta(&ctx, &view, &group, &answering).await,
                    None => Ok(()),
                }
            };
            match timeout(STEP_TIME, step).await {
                Ok(Ok(())) => {}
                Ok(Err(reason)) => tracing::info!(group = group.id(), reason, "not done yet"),
                Err(_) => tracing::info!(group = group.id(), "not done in time"),
            }
        }
    }
}

async fn keep_shard(
    ctx: &ReconcilerContext,
    view: &MetaView,
    group: &Group,
    shard: &Shard,
    answering: &BTreeSet<u64>,
    tenure: Duration,
) -> Result<(), String> {
    let wanted: BTreeSet<u64> = shard.replicas.iter().copied().collect();
    if keep_members(ctx, view, group, &wanted, &wanted, answering).await? {
        return Ok(());
    }
    let status = group.status();
    let fit = |node: &u64| status.voters.contains(node) && takes_leaderships(ctx, answering, *node);
    let must_go = must_not_lead(ctx, view) || !wanted.contains(&ctx.me) || is_behind_fence(group, &ctx.meta);
    let preferred = Some(shard.preferred_leader).filter(|node| fit(node));
    let target = match preferred {
        Some(preferred) if is_near(&status, preferred) && (must_go || tenure >= TENURE_MIN) => Some(preferred),
        _ if must_go => next_leader(&status, fit),
        _ => None,
    };
    match target {
        Some(to) => ctx.control.transfer_local_leader(group.id(), to).await.map_err(|rejection| rejection.message),
        None => Ok(()),
    }
}

async fn keep_meta(
    ctx: &ReconcilerContext,
    view: &MetaView,
    group: &Group,
    answering: &BTreeSet<u64>,
) -> Result<(), String> {
    let members: BTreeSet<u64> = view.present_members().map(|member| member.node_id).collect();
    let stays =
        |node: &u64| view.member(*node).is_some_and(|member| matches!(member.state(), State::Active | State::Draining));
    let current = group.status();
    // Those that vote already keep voting: every change costs two entries.
    let mut candidates: Vec<u64> = members.iter().copied().filter(stays).collect();
    candidates.sort_by_key(|node| (!current.voters.contains(node), *node));
    let voters: BTreeSet<u64> = candidates.into_iter().take(META_VOTERS_MAX).collect();
    if voters.is_empty() || keep_members(ctx, view, group, &members, &voters, answering).await? {
        return Ok(());
    }
    if must_not_lead(ctx, view) || !voters.contains(&ctx.me) {
        let fit = |node: &u64| takes_leaderships(ctx, answering, *node);
        let target = next_leader(&group.status(), fit);
        if let Some(to) = target {
            return ctx.control.transfer_local_leader(group.id(), to).await.map_err(|rejection| rejection.message);
        }
    }
    Ok(())
}

/// Takes one step towards these members and voters; whether there was one to take.
async fn keep_members(
    ctx: &ReconcilerContext,
    view: &MetaView,
    group: &Group,
    wanted: &BTreeSet<u64>,
    voters: &BTreeSet<u64>,
    answering: &BTreeSet<u64>,
) -> Result<bool, String> {
    if let Some(voters) = group.unfinished_voters() {
        tracing::info!(group = group.id(), ?voters, "finishes a change of voters");
        group.change_voters(voters).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    let members = group.members();
    let status = group.status();
    let current: BTreeSet<u64> = status.voters.iter().copied().collect();
    if let Some(missing) = wanted.iter().find(|node| !members.contains_key(node) && answering.contains(node)) {
        let address = view.member(*missing).map(|member| member.internal_address.clone()).unwrap_or_default();
        tracing::info!(group = group.id(), node = missing, "adds a replica");
        group.add_learner(*missing, address).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    let ready = |node: &&u64| answering.contains(*node) && is_near(&status, **node);
    let promotable = voters.iter().filter(|node| !current.contains(node) && members.contains_key(node)).find(ready);
    if let Some(promoted) = promotable {
        let mut next = current.clone();
        next.insert(*promoted);
        tracing::info!(group = group.id(), node = promoted, "makes the replica a voter");
        group.change_voters(next).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    // Nobody goes before everybody who should vote does, unless a voter is gone for ever.
    let complete = voters.iter().all(|node| current.contains(node));
    // Without a majority of those who are left nothing would be agreed on any more, not even to take this back.
    let can_agree = |left: &BTreeSet<u64>| left.intersection(answering).count() > left.len() / 2;
    let surplus = members.keys().find(|node| {
        let gone = view.member(**node).is_none_or(|member| member.state() == State::Removed);
        let left: BTreeSet<u64> = current.iter().copied().filter(|voter| voter != *node).collect();
        !wanted.contains(node) && **node != ctx.me && (complete || gone) && can_agree(&left)
    });
    if let Some(surplus) = surplus {
        tracing::info!(group = group.id(), node = surplus, "removes a replica");
        group.remove_member(*surplus).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    let demoted: BTreeSet<u64> = current.iter().copied().filter(|n| voters.contains(n) || *n == ctx.me).collect();
    if complete && demoted != current && can_agree(&demoted) {
        group.change_voters(demoted).await.map_err(|error| error.to_string())?;
        return Ok(true);
    }
    Ok(false)
}

/// Of the voters that fit, the one that has the most of the log.
fn next_leader(status: &GroupStatus, fit: impl Fn(&u64) -> bool) -> Option<u64> {
    status.voters.iter().copied().filter(fit).max_by_key(|node| matched(status, *node))
}

fn matched(status: &GroupStatus, node: u64) -> u64 {
    status.matched.get(&node).copied().unwrap_or(0)
}

fn is_near(status: &GroupStatus, node: u64) -> bool {
    // Who has nothing yet is not near, however short the log is.
    matched(status, node) > 0 && matched(status, node) + LAG_MAX >= status.last_index
}

/// Whether another node would keep a leadership that it is given.
fn takes_leaderships(ctx: &ReconcilerContext, answering: &BTreeSet<u64>, node: u64) -> bool {
    node != ctx.me && answering.contains(&node) && !ctx.clocks.declines_leadership(node)
}

/// Whether leaders have to leave this node.
fn must_not_lead(ctx: &ReconcilerContext, view: &MetaView) -> bool {
    why_not_to_lead(ctx, view).is_some()
}

/// Its clock is wrong, its disk is full, it is starved, it drains, leaves, or has only begun to join.
fn why_not_to_lead(ctx: &ReconcilerContext, view: &MetaView) -> Option<String> {
    if let Some(offset) = ctx.clocks.recent_excessive_skew() {
        return Some(format!("the wall clock is {} ms away from the others'", offset / 1_000_000));
    }
    if ctx.clocks.lacks_agreement() {
        return Some("no majority of the members agrees with the wall clock".into());
    }
    if ctx.health.rejects_starts() {
        return Some("the disk is nearly full".into());
    }
    if ctx.clocks.is_stalled() {
        return Some("the process gets too little of the processor or of the disk, unlike the others".into());
    }
    let active = view.member(ctx.me).is_some_and(|member| member.state() == State::Active);
    (!active).then(|| "the node is no active member".into())
}

/// While this node leads the meta group: decides where replicas and leaders belong.
async fn keep_placement(ctx: Arc<ReconcilerContext>) {
    let mut every = interval(PASS);
    loop {
        every.tick().await;
        if !ctx.meta.group().leadership().borrow().is_local {
            continue;
        }
        let view = ctx.meta.view();
        let members = view.present_members().map(|member| member.node_id);
        let expected = members.filter(|node| ctx.peers.heard_within(*node, EXPECTED)).collect();
        if let Some(shard) = placement::next_change(&view, &alive(&ctx, &view), &expected) {
            let deadline = Instant::now() + STEP_TIME;
            if let Err(rejection) = ctx.meta.call(meta_call::Kind::PutShard(shard), deadline).await {
                tracing::info!(reason = rejection.message, "the shard map was not changed");
            }
        }
    }
}

/// Tells the cluster this node's addresses and version, once after each start, and learns from the answer how new
/// the metadata has to be.
async fn report(ctx: Arc<ReconcilerContext>, me: Member, seeds: Vec<String>) {
    let mut view = ctx.meta.watch();
    // Who has no metadata after so long may be looked for where it is not: it says where it is all the same.
    let ended = matches!(timeout(STEP_TIME, view.wait_for(|view| view.member(ctx.me).is_some())).await, Ok(Err(_)));
    let member = Member { node_id: ctx.me, ..me };
    if ended {
        return;
    }
    loop {
        let deadline = Instant::now() + STEP_TIME;
        match ctx.meta.call(meta_call::Kind::UpdateMember(member.clone()), deadline).await {
            Ok(reply) => {
                let mut applied = ctx.meta.group().watch_applied();
                if applied.wait_for(|index| *index >= reply.index).await.is_ok() {
                    ctx.health.set_caught_up();
                    // Shards wait for it: not with the next pass.
                    ctx.clocks.set_members(clock_witnesses(&ctx, &ctx.meta.view()));
                }
                return;
            }
            Err(rejection) => {
                tracing::debug!(reason = rejection.message, "the cluster does not know where this node is");
                let request = || {
                    let call = MetaCall { kind: Some(meta_call::Kind::UpdateMember(member.clone())) };
                    Request { timeout_ms: 0, kind: Some(request::Kind::Meta(call)) }
                };
                // A leader does not find who came back under another address, so it may be any of them.
                for other in ctx.meta.view().present_members().filter(|other| other.node_id != ctx.me) {
                    drop(ctx.peers.call(other.node_id, request(), PASS).await);
                }
                // They may have moved as well, and who has no metadata yet knows nobody.
                for seed in &seeds {
                    drop(ctx.peers.call_address(seed, request(), PASS).await);
                }
            }
        }
        tokio::time::sleep(PASS).await;
    }
}

/// Ends a node that the cluster has removed: it must not come back under its id. Seen twice, so that the answer to
/// whoever had it removed here leaves first.
async fn notice_removal(ctx: Arc<ReconcilerContext>, fatal: UnboundedSender<String>) {
    let mut every = interval(REMOVAL_EVERY);
    let mut seen = 0;
    loop {
        every.tick().await;
        if ctx.health.is_stopping() {
            return;
        }
        let view = ctx.meta.view();
        let known = view.member(ctx.me).is_some_and(|me| me.state() == State::Removed);
        seen = if known || is_refused_as_removed(&ctx, &view).await { seen + 1 } else { 0 };
        if seen == 2 {
            let why = format!("node {} was removed from the cluster: join with an empty data directory", ctx.me);
            // Nobody listens any more when the node is stopping already.
            drop(fatal.send(why));
            return;
        }
    }
}

/// Whether a member that is not heard refuses this node because it was removed while it did not run.
async fn is_refused_as_removed(ctx: &ReconcilerContext, view: &MetaView) -> bool {
    let answering = alive(ctx, view);
    for member in view.present_members().filter(|member| !answering.contains(&member.node_id)) {
        let found = ctx.peers.probe(&member.internal_address, PASS).await;
        if matches!(found, Found::Refused { code: Refusal::Removed, .. }) {
            return true;
        }
    }
    false
}

/// Reads all rows now and then; a damaged file ends the node, which names it.
async fn verify_rows(ctx: Arc<ReconcilerContext>) {
    loop {
        let store = Arc::clone(&ctx.shard_context.store);
        match ctx.shard_context.tasks.blocking(move || store.verify()).await {
            Ok(()) => {}
            Err(error) => ctx.shard_context.read_failures.report(&error),
        }
        tokio::time::sleep(VERIFY_EVERY).await;
    }
}

/// The voter to which a stopping node transfers a group; `None` if all others are down or stopping too.
pub(super) fn successor(ctx: &ReconcilerContext, view: &MetaView, group: &Group) -> Option<u64> {
    let (status, answering) = (group.status(), alive(ctx, view));
    let stays =
        |node: &u64| *node != ctx.me && answering.contains(node) && ctx.peers.stop_phase(*node) == StopPhase::Running;
    // One that would hand it over at once is better than none.
    let keeps = next_leader(&status, |node| stays(node) && takes_leaderships(ctx, &answering, *node));
    keeps.or_else(|| next_leader(&status, stays))
}
