//! Decides whether this node is ready: it can serve requests, and its replicas are current enough that a rolling
//! restart can move on to the next node.
//!
//! # Contract
//! After a start, or after losing contact with a quorum, the node is unready until each of its replicas is a voter and
//! has caught up with its leader. Lag is not checked after that, because under overload it would take all nodes out of
//! the load balancer together. `cluster health` reports lag instead.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::record::member::State;
use bristlecone_raft::{Group, Groups};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::health::Health;
use crate::metadata::{META_GROUP, Meta, MetaView, group_name};
use crate::routing::ClusterControl;
use crate::shard::Shards;

const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A node that has not heard from a quorum for this long is cut off.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(2);
/// A ready node stays ready for this long without a leader or quorum, so that elections do not make readiness flap.
const ELECTION_GRACE: Duration = Duration::from_millis(1_500);
/// A replica has caught up if it reaches its leader's applied index within this time. Unlike a threshold in entries,
/// this is independent of entry size and write rate.
const LAG_MAX: Duration = Duration::from_secs(1);
/// How long a leader may take to report its position.
const STATUS_TIME: Duration = Duration::from_secs(2);

/// The components that determine readiness.
#[derive(Debug)]
pub(super) struct ReadinessContext {
    pub me: u64,
    pub meta: Meta,
    pub groups: Groups,
    pub shards: Shards,
    pub health: Arc<Health>,
    pub control: Arc<ClusterControl>,
}

/// Keeps the node's readiness up to date; runs until the node stops.
pub(super) async fn watch(ctx: ReadinessContext) {
    let mut caught_up = false;
    let mut quorum_seen = Instant::now();
    loop {
        // Call this on every pass, because checking a shard also starts the timer that detects a stuck leader.
        let failure = failure(&ctx);
        let reason = match missing_quorum(&ctx) {
            None => {
                quorum_seen = Instant::now();
                None
            }
            Some(_) if caught_up && quorum_seen.elapsed() < ELECTION_GRACE => None,
            Some(reason) => {
                caught_up = false;
                Some(reason)
            }
        };
        let mut reason = failure.or(reason);
        if reason.is_none() && !caught_up {
            reason = lag(&ctx).await;
            caught_up = reason.is_none();
        }
        // A follower keeps hearing from a leader that has no quorum, so the checks above can miss the loss. A lost
        // shard alone does not make a node unready, because the other shards still serve.
        let lost = ctx.meta.lost_quorums();
        if lost.contains(META_GROUP) {
            caught_up = false;
            reason = lost.first();
        } else if let Some((lost, other)) = lost.first().zip(reason.as_ref()) {
            reason = Some(format!("{lost}; {other}"));
        }
        ctx.health.set_unready_reason(reason);
        sleep(CHECK_EVERY).await;
    }
}

/// Reports a quarantined replica, or a shard that this node leads but cannot commit to.
fn failure(ctx: &ReadinessContext) -> Option<String> {
    let shards = ctx.shards.all();
    let problems = shards.iter().filter_map(|shard| Some((group_name(shard.group.id()), shard.problem()?)));
    let problems: Vec<String> = problems.map(|(shard, problem)| format!("{shard} cannot commit: {problem}")).collect();
    let quarantined = ctx.groups.list().into_iter().find(Group::is_quarantined);
    let quarantined = quarantined.map(|group| format!("its replica of {} is quarantined", group_name(group.id())));
    quarantined.or_else(|| problems.into_iter().next())
}

fn missing_quorum(ctx: &ReadinessContext) -> Option<String> {
    // Every node has a metadata replica, so this detects both an isolated node and a lost majority.
    if !ctx.meta.group().has_quorum_contact(QUORUM_SILENCE_MAX) {
        return Some("it is not in contact with a quorum of the metadata group".to_string());
    }
    // Only voters count: a replica that is being added or removed may know no leader while its shard is healthy.
    let is_leaderless =
        |group: &Group| group.leadership().borrow().leader.is_none() && group.status().voters.contains(&ctx.me);
    ctx.groups.list().into_iter().find(is_leaderless).map(|group| format!("{} has no leader", group_name(group.id())))
}

/// Reports the first replica assigned to this node that is missing, lagging, or not a voter yet.
async fn lag(ctx: &ReadinessContext) -> Option<String> {
    let view = ctx.meta.view();
    if !ctx.health.is_caught_up() || view.cluster.cluster_id.is_empty() {
        return Some("its metadata is not current yet".to_string());
    }
    let must_vote = stays(&view, ctx.me);
    let factor = usize::try_from(view.cluster.replication_factor).unwrap_or(usize::MAX);
    let mut groups = vec![META_GROUP];
    for shard in view.shards() {
        if shard.replicas.contains(&ctx.me) {
            groups.push(shard.group_id);
        } else if must_vote && view.members().filter(|member| stays(&view, member.node_id)).count() <= factor {
            // With so few members, each one needs a replica of every shard.
            return Some(format!("{} lacks a replica", group_name(shard.group_id)));
        }
    }
    join_all(groups.into_iter().map(|id| replica_lag(ctx, id, must_vote))).await.into_iter().flatten().next()
}

async fn replica_lag(ctx: &ReadinessContext, group_id: u64, must_vote: bool) -> Option<String> {
    let name = group_name(group_id);
    let group = ctx.groups.group(group_id);
    let leader = group.as_ref().and_then(|group| group.leadership().borrow().leader);
    let Some((group, leader)) = group.zip(leader) else {
        return Some(format!("its replica of {name} has not heard from a leader"));
    };
    let reported = ctx.control.status_of(leader, STATUS_TIME).await.map(|status| status.groups).unwrap_or_default();
    let Some(led) = reported.into_iter().find(|status| status.group_id == group_id && status.leader == leader) else {
        return Some(format!("the leader of {name} has not reported its position"));
    };
    if led.quarantined.contains(&ctx.me) {
        return Some(format!("its replica of {name} is quarantined"));
    }
    // A newly elected leader cannot serve until it has applied its whole log.
    let position = if leader == ctx.me { led.last_index } else { led.applied_index };
    if group.wait_applied(position, LAG_MAX).await.is_err() {
        return Some(format!("its replica of {name} is catching up: at entry {} of {position}", group.applied()));
    }
    // Beyond three, the meta group gains voters only in pairs.
    let has_room = group_id != META_GROUP || led.voters.len() < 3;
    (must_vote && has_room && !led.voters.contains(&ctx.me)).then(|| format!("its replica of {name} does not vote yet"))
}

/// Returns whether a node is a member that keeps its replicas.
fn stays(view: &MetaView, node: u64) -> bool {
    view.member(node).is_some_and(|member| matches!(member.state(), State::Active | State::Draining))
}
