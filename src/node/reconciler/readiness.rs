//! Decides whether this node is ready: it can serve requests, and its replicas are current enough that a rolling
//! restart can move on to the next node.
//!
//! Probes and load balancers see the result at `/readyz`. A *link* is the pair of connections between two nodes.
//!
//! # Contract
//! After a start, or after losing contact with a quorum, the node is unready until each of its replicas is a voter and
//! has caught up with its leader. Lag is not checked after that, because under overload such a check would take all
//! nodes out of the load balancer together. `cluster health` reports lag instead. A replica that is only moving to this
//! node does not count, because the shard has all of its voters elsewhere, and the move may take hours. The
//! second node of a cluster is ready without voting, because it gets no replicas until a third node joins.
//!
//! Each node sends on the connections that it has dialled, so a link can work in one direction only, as when a name
//! still resolves to an old address. A ready node has links in both directions with a majority and with its leaders. To
//! become ready for the first time, it needs direct links in both directions with every working peer, because a rolling
//! restart may stop any peer next.
//!
//! A shard without a leader or a quorum does not make the node unready. No other node could serve that shard either,
//! and the other shards still work.
//!
//! In a cluster that has stopped for a takeover, every node fails `/readyz` and sends its clients away. It still serves
//! reads and operators' commands, and is still ready as far as its peers are concerned.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::members::Responses;
use bristlecone_base::node_health::quorum::Redundancy;
use bristlecone_base::node_health::{ClusterHealth, Link, LinkFault};
use bristlecone_engine::metadata::placement::waits_for_third_node;
use bristlecone_engine::metadata::{META_GROUP, MetaView, group_name};
use bristlecone_proto::node::{NodeFault, StatusReply, peer_status};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::Shard;
use bristlecone_proto::record::member::State;
use bristlecone_raft::Group;
use bristlecone_runtime::planted;
use bristlecone_runtime::tick;
use bristlecone_runtime::timings::{QUORUM_GRACE, QUORUM_SILENCE_MAX};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::ReconcilerContext;

/// Delay between sending GOAWAY and ending the polls, so that clients send their next polls on a new connection.
pub(crate) const GOAWAY_LEAD: Duration = Duration::from_millis(20);
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A replica has caught up if it reaches its leader's applied index within this time. Unlike a threshold in entries,
/// this is independent of entry size and write rate.
const LAG_MAX: Duration = Duration::from_secs(1);
/// How long a node that is catching up waits for a shard to get any leader.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(20);
/// The first and the longest pause before an unready node asks its clients to reconnect.
const REDIRECT_PAUSE_MIN: Duration = Duration::from_secs(1);
const REDIRECT_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The longest such pause in a stopped cluster. Its clients come back until their name or balancer points to the new
/// cluster, and their writes are paused until they have followed.
const STOPPED_REDIRECT_PAUSE_MAX: Duration = REDIRECT_PAUSE_MIN;

/// Keeps the node's readiness up to date; runs until the node stops.
pub(crate) async fn watch(ctx: Arc<ReconcilerContext>) {
    let mut caught_up = false;
    let mut lagging_since = None;
    let mut quorum_seen = Instant::now();
    loop {
        let health = ctx.peers.health();
        // Call this on every pass, because checking a shard also starts the timer that detects a stuck leader.
        let failure = failure(&ctx, &health);
        let missing = missing_quorum(&ctx, &health)
            .into_iter()
            .chain(missing_link(&ctx, &health));
        let reason = match missing.reduce(|effect, cause| format!("{effect}; {cause}")) {
            None => {
                quorum_seen = Instant::now();
                None
            }
            // Elections must not make readiness flap.
            Some(_) if caught_up && quorum_seen.elapsed() < QUORUM_GRACE => None,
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
        ctx.health.set_cluster_stopped(ctx.meta.view().is_stopped());
        ctx.health.set_unready_reason(reason);
        tick(CHECK_EVERY).await;
    }
}

/// Sends the clients of an unready node elsewhere; runs until the node stops. A load balancer places only new
/// connections, and workers would not poll again for a minute. So this asks clients to reconnect, and ends their polls.
pub(crate) async fn redirect_clients(ctx: Arc<ReconcilerContext>) {
    while !ctx.health.has_been_ready() && !ctx.health.is_cluster_stopped() {
        tick(CHECK_EVERY).await;
    }
    let mut ready = ctx.health.watch_wants_clients();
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
            let pause_max = if ctx.health.is_cluster_stopped() {
                STOPPED_REDIRECT_PAUSE_MAX
            } else {
                REDIRECT_PAUSE_MAX
            };
            pause = pause_max.min(2 * pause);
        }
    }
}

/// Reports a hung disk, a suspended replica, or a shard to which this node cannot commit although it has a quorum.
fn failure(ctx: &ReconcilerContext, health: &ClusterHealth) -> Option<String> {
    let has_quorum = |group: &Group| {
        let follows =
            |node| group.has_contact_with(node, QUORUM_SILENCE_MAX) && !health.member(node).has(NodeFault::DiskHung);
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
    let hung = health
        .own()
        .has(NodeFault::DiskHung)
        .then(|| "its disk does not complete writes".to_string());
    let suspended = ctx.groups.list().into_iter().find(Group::is_suspended);
    let suspended = suspended.map(|group| format!("its replica of {} is suspended", group_name(group.id())));
    hung.or(suspended).or_else(|| problems.into_iter().next())
}

fn missing_quorum(ctx: &ReconcilerContext, health: &ClusterHealth) -> Option<String> {
    // Every node has a metadata replica, so this detects both an isolated node and a lost majority.
    if !ctx.meta.group().has_quorum_contact(QUORUM_SILENCE_MAX) {
        return Some("it is not in contact with a quorum of the metadata group".to_string());
    }
    health
        .own()
        .has(NodeFault::Isolated)
        .then(|| "it has no direct links with a majority".to_string())
}

/// Reports a lasting failure of the link with a leader, or with a majority.
fn missing_link(ctx: &ReconcilerContext, health: &ClusterHealth) -> Option<String> {
    let view = ctx.meta.view();
    let counts = |node: &u64| {
        matches!(health.member(*node).link, Link::Broken { is_lasting: true, .. }) || !ctx.health.has_been_ready()
    };
    let faults: BTreeMap<u64, String> = view
        .present_nodes()
        .filter(counts)
        .filter_map(|node| Some((node, link_fault(ctx, health, node)?)))
        .collect();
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
fn link_fault(ctx: &ReconcilerContext, health: &ClusterHealth, node: u64) -> Option<String> {
    if planted!(ReadyWhileUnreachable) {
        return None;
    }
    Some(match health.member(node).link_fault()? {
        LinkFault::CannotDial => format!("it cannot connect to node {node}"),
        LinkFault::NoHeartbeats => not_reached_by(ctx, node),
    })
}

fn not_reached_by(ctx: &ReconcilerContext, node: u64) -> String {
    format!(
        "node {node} does not reach it at {}",
        ctx.control.node().internal_address
    )
}

/// Reports a working peer whose link with this node fails. A peer that has a problem of its own does not count, or one
/// faulty peer could keep a restarted cluster out of service.
fn one_way_link(ctx: &ReconcilerContext, reports: &Responses<StatusReply>) -> Option<String> {
    let health = ctx.peers.health();
    let others = reports
        .by_node
        .iter()
        .filter(|(node, _)| **node != ctx.me)
        .filter_map(|(node, report)| Some((*node, report.node.as_ref()?)));
    let ready = others.filter(|(_, peer)| peer.ready);

    for (node, peer) in ready.clone() {
        if let Some(fault) = link_fault(ctx, &health, node) {
            return Some(fault);
        }
        if health.member(node).link == Link::Direct || planted!(ReadyWhileUnreachable) {
            continue;
        }
        if peer.link_to(ctx.me) == Some(peer_status::Link::Relayed) {
            return Some(not_reached_by(ctx, node));
        }
        return Some(format!("it has no direct link with node {node}"));
    }

    let is_dialled_by_others = |node: u64| {
        ready
            .clone()
            .any(|(_, peer)| peer.link_to(node) != Some(peer_status::Link::CannotDial))
    };
    // A node that no peer reaches declines leadership, because it cannot confirm its clock. A node that is drained or
    // was recently stalled declines too. It still counts as working if other peers can connect to it and only this node
    // cannot.
    let works = |node: u64| {
        let member = health.member(node);
        member.has_started()
            && (member.accepts_leadership() || (member.cannot_be_dialled() && is_dialled_by_others(node)))
    };
    let node = reports.silent.keys().find(|node| works(**node))?;
    Some(format!("it gets no response from node {node}, which is running"))
}

/// Reports the first replica assigned to this node that is missing, lagging, or not a voter yet.
async fn lag(ctx: &ReconcilerContext, waits_for_leaders: bool) -> Option<String> {
    let view = ctx.meta.view();
    if !ctx.health.is_caught_up() || view.cluster.cluster_id.is_empty() {
        return Some("its metadata is not current yet".to_string());
    }
    let must_vote = view.keeps_replicas(ctx.me);
    let health = ctx.peers.health();
    let mut groups = vec![META_GROUP];
    for shard in view
        .shards()
        .filter(|shard| !ctx.meta.lost_quorums().contains(shard.group_id))
    {
        if shard.replicas.contains(&ctx.me) {
            groups.push(shard.group_id);
        } else if must_vote && waits_for_every_member(&view, &health, shard) {
            return Some(format!(
                "{} has no replica on this node yet",
                group_name(shard.group_id)
            ));
        }
    }
    // Just after a start, a silent peer may be one whose first connection is still being established. So skip only the
    // peers that cannot be dialled either.
    let is_down = |node: &u64| health.member(*node).is_down() && health.member(*node).cannot_be_dialled();
    let asked = view.present_nodes().filter(|node| !is_down(node)).collect();
    let reports = ctx.control.statuses_of(asked).await;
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

/// Returns whether a shard is short of voters, and the cluster is so small that each member must provide one. A voter
/// that is leaving still counts while it runs.
fn waits_for_every_member(view: &MetaView, health: &ClusterHealth, shard: &Shard) -> bool {
    let factor = usize::try_from(view.cluster.replication_factor).unwrap_or(usize::MAX);
    let keepers = view.present_nodes().filter(|node| view.keeps_replicas(*node));
    let voters = shard.replicas.iter().filter(|node| {
        let is_handing_over = view.state_of(**node) == State::Leaving && !health.member(**node).is_down();
        view.keeps_replicas(**node) || is_handing_over
    });
    keepers.count() <= factor && voters.count() < factor && !waits_for_third_node(view, &shard.replicas)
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
    // The same holds for a group with one voter, until there is a third node.
    let has_room =
        group_id != META_GROUP || (led.voters.len() < 3 && !waits_for_third_node(&ctx.meta.view(), &led.voters));
    (must_vote && has_room && !led.voters.contains(&ctx.me)).then(|| format!("its replica of {name} does not vote yet"))
}

#[cfg(test)]
mod tests {
    use bristlecone_base::node_health::{Assessment, Observations, PeerObservation};
    use bristlecone_engine::metadata::decide::decide;
    use bristlecone_proto::node::meta_call;
    use bristlecone_proto::record::{Cluster, Founding, Member};

    use super::*;

    #[test]
    fn a_node_waits_for_a_replica_only_if_the_shard_is_short_of_a_voter() {
        // Node 4 takes the place of node 3.
        for (old_state, is_old_running, must_wait) in [
            (State::Active, false, false),
            (State::Leaving, true, false),
            (State::Leaving, false, true),
            (State::Removed, true, true),
        ] {
            let member = |node_id| Member {
                node_id,
                state: if node_id == 3 { old_state } else { State::Active }.into(),
                ..Member::default()
            };
            let founding = Founding {
                cluster: Some(Cluster {
                    replication_factor: 3,
                    ..Cluster::default()
                }),
                members: (1..=4).map(member).collect(),
                ..Founding::default()
            };
            let (rows, _) = decide(&MetaView::default(), meta_call::Kind::Initialize(founding), 0).unwrap();
            let view = MetaView::default().after(1, &rows.finish().unwrap()).unwrap();

            let now = Instant::now();
            let old = PeerObservation {
                heard_at: is_old_running.then_some(now),
                ..PeerObservation::default()
            };
            let observed = Observations {
                peers: [(3, old)].into(),
                ..Observations::default()
            };
            let assessment = Assessment::new(4, now).next(&observed, now);
            let shard = Shard {
                replicas: vec![1, 2, 3],
                ..Shard::default()
            };
            let waits = waits_for_every_member(&view, assessment.health(), &shard);
            assert_eq!(waits, must_wait, "{old_state:?}");
        }
    }
}
