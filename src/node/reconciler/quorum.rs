//! Detects groups that have lost their quorum, and publishes the gauges for redundancy.
//!
//! The reconciler runs [`watch()`] on every node. A voter is *silent* if nothing has arrived from its node recently,
//! and *stalled* if its node responds but its replica takes no entries.
//!
//! # Contract
//! Every node assesses every group by itself, so the reports do not depend on a leader. A quorum counts as lost once
//! too many voters have been silent or stalled for [`LOSS_GRACE`] since that was detected, and no reachable node leads
//! the group. A node cannot tell dead peers from a partition that cuts it off.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::quorum::Redundancy;
use bristlecone_engine::metadata::{META_GROUP, MetaView, group_name, voters_wanted};
use bristlecone_proto::node::StopPhase;
use bristlecone_proto::raft::GroupStatus;
use bristlecone_runtime::tick;
use metrics::gauge;
use tokio::time::Instant;

use super::{ReconcilerContext, alive, has_room, is_disk_hung};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the groups are assessed while every member runs. A quorum can then be lost only through replicas that are
/// stalled, or *suspended* because their data cannot be trusted.
const HEALTHY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a majority must stay silent. Peers also look silent for a moment after this process was paused.
const LOSS_GRACE: Duration = Duration::from_millis(1_500);
/// How long a peer may take to report the groups that it leads.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the node's list of lost quorums up to date; runs until the node stops.
pub(crate) async fn watch(ctx: Arc<ReconcilerContext>) {
    let mut suspected: BTreeMap<u64, Instant> = BTreeMap::new();
    let mut logged = false;
    let mut assessed_at = Instant::now();
    loop {
        tick(CHECK_INTERVAL).await;
        let view = ctx.meta.view();
        let live = alive(&ctx, &view);
        let runs = |node: u64| live.contains(&node) && ctx.peers.stop_phase(node) == StopPhase::Running;
        let is_healthy = suspected.is_empty() && view.present_members().all(|member| runs(member.node_id));
        if is_healthy && assessed_at.elapsed() < HEALTHY_INTERVAL {
            continue;
        }
        assessed_at = Instant::now();
        let mut without_quorum = assess(&ctx, &view, &live, |_, _| true);
        without_quorum.retain(|_, redundancy| !redundancy.has_quorum());
        suspected.retain(|group, _| without_quorum.contains_key(group));
        without_quorum.retain(|group, _| suspected.entry(*group).or_insert_with(Instant::now).elapsed() >= LOSS_GRACE);
        if !without_quorum.is_empty() {
            let led = led_by_peers(&ctx, &live).await;
            without_quorum.retain(|group, _| !led.contains(group));
        }
        let described = without_quorum
            .iter()
            .map(|(group, redundancy)| (*group, format!("quorum lost: {}", describe(ctx.me, *group, redundancy))));
        ctx.meta.lost_quorums().set(described.collect());
        if std::mem::replace(&mut logged, !without_quorum.is_empty()) != logged {
            log_change(&ctx, &without_quorum);
        }
    }
}

/// Sets the gauges for quorums and redundancy, as this node sees them.
pub(crate) fn publish_gauges(ctx: &ReconcilerContext) {
    let view = ctx.meta.view();
    let live = alive(ctx, &view);
    let groups = assess(ctx, &view, &live, |_, _| true);
    let is_sound = |node: u64, status: Option<&GroupStatus>| {
        let is_linked = node == ctx.me || (ctx.peers.relay_to(node).is_none() && !ctx.peers.cannot_dial(node));
        let is_too_slow = if node == ctx.me {
            ctx.clocks.is_too_slow()
        } else {
            ctx.clocks.is_peer_too_slow(node)
        };
        has_room(ctx, node)
            && is_linked
            && !is_too_slow
            && status.is_none_or(|status| !status.stalled_ms.contains_key(&node))
    };
    let lost = ctx.meta.lost_quorums();
    for (group, redundancy) in &groups {
        let label = group.to_string();
        gauge!("raft_voters", "group" => label.clone()).set(redundancy.voters() as f64);
        gauge!("raft_voters_live", "group" => label.clone()).set(redundancy.live.len() as f64);
        gauge!("raft_quorum_lost", "group" => label).set(u8::from(lost.contains(*group)));
    }
    let factor = view.cluster.replication_factor;
    let stands_alone = ctx.control.node().is_development && view.present_members().count() == 1;
    let under_replicated = groups
        .iter()
        .filter(|(id, group)| group.live.len() < voters_wanted(**id, factor));
    let tolerated = assess(ctx, &view, &live, is_sound)
        .values()
        .map(|group| group.failures_tolerated)
        .min()
        .flatten();
    let unreachable = view.present_members().filter(|member| !live.contains(&member.node_id));
    gauge!("cluster_quorum_lost").set(u8::from(lost.first().is_some()));
    gauge!("cluster_failures_tolerated").set(tolerated.unwrap_or(0) as f64);
    gauge!("cluster_under_replicated_groups").set(if stands_alone {
        0.0
    } else {
        under_replicated.count() as f64
    });
    gauge!("cluster_unreachable_nodes").set(unreachable.count() as f64);
}

/// Assesses each group whose voters this node knows. The shard map stands in for the voters of a shard that has no
/// current replica here. A live voter counts only if it also passes `counts`, which gets the local replica's status.
fn assess(
    ctx: &ReconcilerContext,
    view: &MetaView,
    live: &BTreeSet<u64>,
    counts: impl Fn(u64, Option<&GroupStatus>) -> bool,
) -> BTreeMap<u64, Redundancy> {
    // A peer can be live before the local metadata lists it, or after the metadata lists it as removed. So also ask the
    // transport.
    let responds = |node: u64| live.contains(&node) || !ctx.peers.is_silent(node);
    // A node that is about to exit, or is repairing its store, responds but does not vote.
    let is_live =
        |node: u64| responds(node) && !is_disk_hung(ctx, node) && ctx.peers.stop_phase(node) != StopPhase::Drained;
    let from_replica = |group_id: u64, is_assigned: bool| {
        // A replica that was dropped from its group keeps an outdated list of voters, so use only a replica that is
        // assigned to this node or leads.
        let group = ctx
            .groups
            .group(group_id)
            .filter(|group| is_assigned || group.leadership().borrow().is_local)?;
        let status = Some(group.status()).filter(|status| !status.voters.is_empty())?;
        let votes = |node: u64| is_live(node) && !(node == ctx.me && group.is_suspended());
        Some(Redundancy::of_group(&status, |node| {
            votes(node) && counts(node, Some(&status))
        }))
    };
    let shards = view.shards().map(|shard| {
        let own = from_replica(shard.group_id, shard.replicas.contains(&ctx.me));
        (
            shard.group_id,
            own.unwrap_or_else(|| {
                Redundancy::of_voters(&[&shard.replicas], |node| is_live(node) && counts(node, None))
            }),
        )
    });
    shards
        .chain(from_replica(META_GROUP, true).map(|meta| (META_GROUP, meta)))
        .collect()
}

/// Returns the groups that the live peers lead. Such a leader may reach voters that this node does not. A leader that
/// reaches no quorum soon stops reporting itself as the leader.
async fn led_by_peers(ctx: &ReconcilerContext, live: &BTreeSet<u64>) -> BTreeSet<u64> {
    let peers = live.iter().copied().filter(|node| *node != ctx.me).collect();
    let reports = ctx.control.statuses_of(peers, STATUS_TIMEOUT).await.by_node;
    // A leader whose disk hangs may not have learned that it was deposed, so ignore its report.
    let working = reports.iter().filter(|(node, _)| !ctx.peers.is_disk_hung(**node));
    let led = working.flat_map(|(node, status)| status.groups.iter().filter(|group| group.leader == *node));
    led.map(|group| group.group_id).collect()
}

/// Logs the start or the end of an outage. It is not a warning while the whole cluster starts or stops.
fn log_change(ctx: &ReconcilerContext, lost: &BTreeMap<u64, Redundancy>) {
    let Some((group, redundancy)) = lost.first_key_value() else {
        return tracing::info!("quorum restored");
    };
    let description = describe(ctx.me, *group, redundancy);
    let groups = lost.len();
    let has_vanished = |node: &u64| ctx.peers.stop_phase(*node) == StopPhase::Running;
    if ctx.health.has_been_ready() && !ctx.health.is_stopping() && redundancy.down.iter().any(has_vanished) {
        tracing::warn!(groups, "quorum lost: {description}");
    } else {
        tracing::info!(groups, "quorum lost: {description}");
    }
}

fn describe(me: u64, group_id: u64, redundancy: &Redundancy) -> String {
    let down: Vec<String> = redundancy.down.iter().map(|node| format!("node {node}")).collect();
    format!(
        "node {me} reaches {} of the {} voters of {} (missing: {})",
        redundancy.live.len(),
        redundancy.voters(),
        group_name(group_id),
        down.join(", ")
    )
}
