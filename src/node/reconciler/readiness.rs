//! Decides whether this node is ready: it can serve requests, and its replicas are current enough that a rolling
//! restart can move on to the next node.
//!
//! Probes and load balancers see the result at `/readyz`. A *link* is the pair of connections between two nodes.
//!
//! # Contract
//! After a start, or after losing contact with a quorum, the node is unready until each of its replicas is a voter and
//! has caught up with its leader. Lag is not checked after that, because under overload such a check would take all
//! nodes out of the load balancer together. `cluster health` reports lag instead.
//!
//! Each node sends on the connections that it has dialled, so a link can work in one direction only, as when a name
//! still resolves to an old address. A ready node has links in both directions with a majority and with its leaders. To
//! become ready for the first time, it needs direct links in both directions with every working peer, because a rolling
//! restart may stop any peer next.
//!
//! A shard without a leader or a quorum does not make the node unready. No other node could serve that shard either,
//! and the other shards still work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::members::Responses;
use bristlecone_base::node_health::quorum::Redundancy;
use bristlecone_engine::metadata::{META_GROUP, group_name};
use bristlecone_proto::node::StatusReply;
use bristlecone_proto::raft::GroupStatus;
use bristlecone_raft::{Group, Wait};
use bristlecone_runtime::planted;
use bristlecone_runtime::tick;
use bristlecone_transport::DOWN_AFTER;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{ReconcilerContext, is_isolated};

/// Delay between sending GOAWAY and ending the polls, so that clients send their next polls on a new connection.
pub(crate) const GOAWAY_LEAD: Duration = Duration::from_millis(20);
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A node that has not heard from a quorum for this long is cut off.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(2);
/// A ready node stays ready for this long without a leader or quorum, so that elections do not make readiness flap.
const ELECTION_GRACE: Duration = Duration::from_millis(1_500);
/// A replica has caught up if it reaches its leader's applied index within this time. Unlike a threshold in entries,
/// this is independent of entry size and write rate.
const LAG_MAX: Duration = Duration::from_secs(1);
/// How long a link may fail before that counts. It is longer than the election that replaces a dead leader.
const LINK_GRACE: Duration = Duration::from_secs(5);
/// How long a leader may take to report its position.
const STATUS_TIME: Duration = Duration::from_secs(2);
/// How long a node that is catching up waits for a shard to get any leader.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(20);
/// The first and the longest pause before an unready node asks its clients to reconnect.
const REDIRECT_PAUSE_MIN: Duration = Duration::from_secs(1);
const REDIRECT_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Keeps the node's readiness up to date; runs until the node stops.
pub(crate) async fn watch(ctx: Arc<ReconcilerContext>) {
    let mut caught_up = false;
    let mut lagging_since = None;
    let mut quorum_seen = Instant::now();
    let mut failing_links = BTreeMap::new();
    loop {
        // Call this on every pass, because checking a shard also starts the timer that detects a stuck leader.
        let failure = failure(&ctx);
        let missing = missing_quorum(&ctx)
            .into_iter()
            .chain(missing_link(&ctx, &mut failing_links));
        let reason = match missing.reduce(|effect, cause| format!("{effect}; {cause}")) {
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
            let waits_for_leaders = lagging_since.get_or_insert_with(Instant::now).elapsed() < LEADER_WAIT_MAX;
            reason = lag(&ctx, waits_for_leaders).await;
            caught_up = reason.is_none();
        } else {
            lagging_since = None;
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
        tick(CHECK_EVERY).await;
    }
}

/// Sends the clients of an unready node elsewhere; runs until the node stops. A load balancer places only new
/// connections, and workers would not poll again for a minute. So this asks clients to reconnect, and ends their polls.
pub(crate) async fn redirect_clients(ctx: Arc<ReconcilerContext>) {
    let mut ready = ctx.health.watch_ready();
    drop(ready.wait_for(|is_ready| *is_ready).await);
    while ready.wait_for(|is_ready| !is_ready).await.is_ok() {
        // Clients come back if their balancer is slow, if they have none, or if no node is ready. So repeat the
        // request, with growing pauses.
        let mut pause = REDIRECT_PAUSE_MIN;
        while timeout(pause, ready.wait_for(|is_ready| *is_ready)).await.is_err() {
            if ctx.health.is_stopping() {
                return;
            }
            ctx.health.request_reconnects();
            sleep(GOAWAY_LEAD).await;
            ctx.queues.end_polls(|_, _| true);
            pause = REDIRECT_PAUSE_MAX.min(2 * pause);
        }
    }
}

/// Reports a hung disk, a suspended replica, or a shard to which this node cannot commit although it has a quorum.
fn failure(ctx: &ReconcilerContext) -> Option<String> {
    let has_quorum = |group: &Group| {
        let follows = |node| group.has_contact_with(node, QUORUM_SILENCE_MAX) && !ctx.peers.is_disk_hung(node);
        Redundancy::of_group(&group.status(), follows).has_quorum()
    };
    let shards = ctx.shards.all();
    let problems = shards.iter().filter_map(|shard| {
        let problem = shard.problem()?;
        if !has_quorum(&shard.group) {
            return None;
        }
        Some(format!("{} cannot commit: {problem}", group_name(shard.group.id())))
    });
    let problems: Vec<String> = problems.collect();
    let hung = ctx
        .health
        .disk_hung_for()
        .map(|_| "its disk does not complete writes".to_string());
    let suspended = ctx.groups.list().into_iter().find(Group::is_suspended);
    let suspended = suspended.map(|group| format!("its replica of {} is suspended", group_name(group.id())));
    hung.or(suspended).or_else(|| problems.into_iter().next())
}

fn missing_quorum(ctx: &ReconcilerContext) -> Option<String> {
    // Every node has a metadata replica, so this detects both an isolated node and a lost majority.
    if !ctx.meta.group().has_quorum_contact(QUORUM_SILENCE_MAX) {
        return Some("it is not in contact with a quorum of the metadata group".to_string());
    }
    is_isolated(ctx).then(|| "it has no direct links with a majority".to_string())
}

/// Reports a lasting failure of the link with a leader, or with a majority. `failing` holds the time at which each link
/// began to fail.
fn missing_link(ctx: &ReconcilerContext, failing: &mut BTreeMap<u64, Instant>) -> Option<String> {
    let view = ctx.meta.view();
    let members = view.present_nodes();
    let mut faults: BTreeMap<u64, String> = members
        .filter_map(|node| Some((node, link_fault(ctx, node)?)))
        .collect();
    failing.retain(|node, _| faults.contains_key(node));
    faults.retain(|node, _| {
        failing.entry(*node).or_insert_with(Instant::now).elapsed() >= LINK_GRACE || !ctx.health.has_been_ready()
    });
    let first = faults.values().next()?;
    if !Redundancy::of_group(&ctx.meta.group().status(), |node| !faults.contains_key(&node)).has_quorum() {
        return Some(format!("it has no working links with a majority: {first}"));
    }
    ctx.groups.list().into_iter().find_map(|group| {
        let fault = faults.get(&group.leadership().borrow().leader?)?;
        let is_assigned = view
            .shard(group.id())
            .is_none_or(|shard| shard.replicas.contains(&ctx.me));
        (is_assigned && !ctx.meta.lost_quorums().contains(group.id())).then(|| {
            format!(
                "it has no working link with the leader of {}: {fault}",
                group_name(group.id())
            )
        })
    })
}

/// Describes the direction in which the link with a member fails.
fn link_fault(ctx: &ReconcilerContext, node: u64) -> Option<String> {
    if node == ctx.me || planted!(ReadyWhileUnreachable) {
        return None;
    }
    if ctx.peers.cannot_dial(node) {
        return Some(format!("it cannot connect to node {node}"));
    }
    (!is_reached_by(ctx, node)).then(|| not_reached_by(ctx, node))
}

fn not_reached_by(ctx: &ReconcilerContext, node: u64) -> String {
    format!(
        "node {node} does not reach it at {}",
        ctx.control.node().internal_address
    )
}

/// Returns whether `node` can connect to this node, judging by its heartbeats. Unlike a response, a heartbeat arrives
/// on a connection that the peer has dialled.
fn is_reached_by(ctx: &ReconcilerContext, node: u64) -> bool {
    let within = DOWN_AFTER + ctx.peers.round_trip_to(node).allowance(Wait::Silence);
    ctx.clocks
        .last_heartbeat_at(node)
        .is_some_and(|at| at.elapsed() < within)
}

/// Reports a working peer whose link with this node fails. A peer that has a problem of its own does not count, or one
/// faulty peer could keep a restarted cluster out of service.
fn one_way_link(ctx: &ReconcilerContext, reports: &Responses<StatusReply>) -> Option<String> {
    let others = reports
        .by_node
        .iter()
        .filter(|(node, _)| **node != ctx.me)
        .filter_map(|(_, report)| report.node.as_ref());
    let is_dialled_by_others = |node| {
        others
            .clone()
            .any(|peer| peer.ready && !peer.unreachable_peers.contains(&node))
    };
    // A node that no peer reaches declines leadership, because it cannot confirm its clock. A node that is drained or
    // was recently stalled declines too. It still counts as working if other peers can connect to it and only this node
    // cannot.
    let works =
        |node| !ctx.clocks.declines_leadership(node) || (ctx.peers.cannot_dial(node) && is_dialled_by_others(node));
    let mut ready = reports
        .by_node
        .iter()
        .filter(|(_, report)| report.node.as_ref().is_some_and(|peer| peer.ready));
    let relayed = |node: u64, report: &StatusReply| {
        let is_direct = node == ctx.me || ctx.peers.is_linked(node) || planted!(ReadyWhileUnreachable);
        (!is_direct).then(|| {
            match report
                .node
                .as_ref()
                .is_some_and(|peer| peer.relays.contains_key(&ctx.me))
            {
                true => not_reached_by(ctx, node),
                false => format!("it has no direct link with node {node}"),
            }
        })
    };
    ready
        .find_map(|(node, report)| link_fault(ctx, *node).or_else(|| relayed(*node, report)))
        .or_else(|| {
            let node = reports
                .silent
                .keys()
                .find(|node| is_reached_by(ctx, **node) && works(**node))?;
            Some(format!("it gets no response from node {node}, which is running"))
        })
}

/// Reports the first replica assigned to this node that is missing, lagging, or not a voter yet.
async fn lag(ctx: &ReconcilerContext, waits_for_leaders: bool) -> Option<String> {
    let view = ctx.meta.view();
    if !ctx.health.is_caught_up() || view.cluster.cluster_id.is_empty() {
        return Some("its metadata is not current yet".to_string());
    }
    let must_vote = view.keeps_replicas(ctx.me);
    let factor = usize::try_from(view.cluster.replication_factor).unwrap_or(usize::MAX);
    let mut groups = vec![META_GROUP];
    for shard in view
        .shards()
        .filter(|shard| !ctx.meta.lost_quorums().contains(shard.group_id))
    {
        if shard.replicas.contains(&ctx.me) {
            groups.push(shard.group_id);
        } else if must_vote
            && view
                .members()
                .filter(|member| view.keeps_replicas(member.node_id))
                .count()
                <= factor
        {
            // With so few members, each one needs a replica of every shard.
            return Some(format!(
                "{} has no replica on this node yet",
                group_name(shard.group_id)
            ));
        }
    }
    // Just after a start, a silent peer may be one whose first connection is still being established. So skip only the
    // peers that cannot be dialled either.
    let is_down = |node: &u64| ctx.peers.is_silent(*node) && ctx.peers.cannot_dial(*node);
    let asked = view.present_nodes().filter(|node| !is_down(node)).collect();
    let reports = ctx.control.statuses_of(asked, STATUS_TIME).await;
    if !ctx.health.has_been_ready()
        && let Some(fault) = one_way_link(ctx, &reports)
    {
        return Some(fault);
    }
    let is_led = |id: u64| {
        let leads = |node: u64, own: &GroupStatus| own.group_id == id && own.leader == node;
        reports
            .by_node
            .iter()
            .any(|(node, report)| report.groups.iter().any(|own| leads(*node, own)))
    };
    groups.retain(|id| waits_for_leaders || *id == META_GROUP || !reports.silent.is_empty() || is_led(*id));
    join_all(groups.into_iter().map(|id| replica_lag(ctx, id, must_vote, &reports)))
        .await
        .into_iter()
        .flatten()
        .next()
}

async fn replica_lag(
    ctx: &ReconcilerContext,
    group_id: u64,
    must_vote: bool,
    reports: &Responses<StatusReply>,
) -> Option<String> {
    let name = group_name(group_id);
    // A replica remembers its leader across a restart, and on an idle cluster it is already at the leader's position.
    // So also require recent contact with a quorum.
    let group = ctx
        .groups
        .group(group_id)
        .filter(|group| group.has_quorum_contact(QUORUM_SILENCE_MAX));
    let leader = group.as_ref().and_then(|group| group.leadership().borrow().leader);
    let Some((group, leader)) = group.zip(leader) else {
        return Some(format!("its replica of {name} has not heard from a leader"));
    };
    let mut reported = reports
        .by_node
        .get(&leader)
        .into_iter()
        .flat_map(|status| &status.groups);
    let Some(led) = reported.find(|status| status.group_id == group_id && status.leader == leader) else {
        return Some(format!("the leader of {name} has not reported its position"));
    };
    if led.suspended.contains(&ctx.me) {
        return Some(format!("its replica of {name} is suspended"));
    }
    // A newly elected leader cannot serve until it has applied its whole log.
    let position = if leader == ctx.me {
        led.last_index
    } else {
        led.applied_index
    };
    if group.wait_applied(position, LAG_MAX).await.is_err() {
        return Some(format!(
            "its replica of {name} is catching up: at entry {} of {position}",
            group.applied()
        ));
    }
    // Beyond three, the meta group gains voters only in pairs. So once it has three, this node need not be a voter.
    let has_room = group_id != META_GROUP || led.voters.len() < 3;
    (must_vote && has_room && !led.voters.contains(&ctx.me)).then(|| format!("its replica of {name} does not vote yet"))
}
