//! Moves: a shard never has more voters than the replication factor. After the last fault, each move ends within three
//! changes of leader, every split ends, replicas are spread evenly over zones and nodes, and leaders settle where the
//! shard map prefers them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::{META_GROUP, MetaView, locality, meta_voter_count};
use bristlecone_node::Internals;
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::Shard;
use bristlecone_proto::record::member::State;
use tokio::time::{Instant, sleep};

use crate::nemesis;
use crate::options::Topology;
use crate::world::World;
use crate::zones::FIVE_REPLICAS_COUNTER;

/// The shards of a new cluster count as made for this many nodes.
const NODES_MIN: usize = 3;
const LEADER_CHANGES_MAX: u32 = 3;
/// Elections may still be due to a fault for this long after all nodes are up.
const AFTERMATH: Duration = Duration::from_secs(10);
/// How long the cluster may stay unsettled while no group's voters change. It is longer than any snapshot.
const MOVE_TIME_MAX: Duration = Duration::from_secs(400);
const TOTAL_TIME_MAX: Duration = Duration::from_secs(1_800);
/// How long the cluster must stay settled. It is longer than a leader's minimum tenure.
const QUIET_TIME: Duration = Duration::from_secs(4);

/// The leader of each group and its status, by group id.
type Leaders = BTreeMap<u64, (Internals, GroupStatus)>;

/// Waits until a healed cluster has settled, and reports a violation if it does not.
pub async fn wait(world: &Arc<World>) {
    if let Err(error) = settle(world).await {
        world.report_violation(format!("moves: {error:#}"));
    }
}

/// Like [`wait`], but returns the violation.
pub async fn settle(world: &Arc<World>) -> anyhow::Result<()> {
    let [began, mut down_at, mut moved_at, mut unsettled_at] = [Instant::now(); 4];
    let mut seen: BTreeMap<u64, (GroupStatus, u32)> = BTreeMap::new();
    while unsettled_at.elapsed() < QUIET_TIME && !world.ledger.has_failed() {
        sleep(Duration::from_millis(200)).await;
        nemesis::restore_power(world);
        if world.nodes().iter().any(|node| node.up().is_none()) {
            down_at = Instant::now();
        }
        let leaders = leaders(world);
        if leaders
            .iter()
            .any(|(group, (_, now))| seen.get(group).is_none_or(|(before, _)| before.voters != now.voters))
        {
            // After a split or a move, the leaders of the shards that are not moving are balanced anew.
            for (_, changes) in seen.values_mut().filter(|(before, _)| before.learners.is_empty()) {
                *changes = 0;
            }
            moved_at = Instant::now();
        }
        for (group, (_, now)) in &leaders {
            let voters_max = if world.counters.get(FIVE_REPLICAS_COUNTER) > 0 {
                5
            } else {
                3
            };
            let has_extra_voter = *group != META_GROUP && now.joint_configs.is_empty() && now.voters.len() > voters_max;
            ensure!(!has_extra_voter, "shard {group} has the voters {:?}", now.voters);
            let (before, changes) = seen.entry(*group).or_insert_with(|| (now.clone(), 0));
            if before.voters != now.voters {
                *changes = 0;
            } else if before.term != now.term {
                *changes += u32::from(down_at.elapsed() > AFTERMATH);
                unsettled_at = Instant::now();
            }
            ensure!(
                *changes <= LEADER_CHANGES_MAX,
                "group {group} keeps changing its leader: {now:?}"
            );
            *before = now.clone();
        }
        if let Err(why) = check_settled(world, &leaders) {
            let has_time = moved_at.elapsed() < MOVE_TIME_MAX && began.elapsed() < TOTAL_TIME_MAX;
            ensure!(has_time, "the cluster did not settle: {why}");
            unsettled_at = Instant::now();
        }
    }
    Ok(())
}

fn leaders(world: &World) -> Leaders {
    let mut found = Vec::new();
    for up in world.nodes().iter().filter_map(|node| node.up()) {
        let led = up
            .internals
            .groups
            .list()
            .into_iter()
            .filter(|group| group.leadership().borrow().is_local);
        found.extend(led.map(|group| (group.id(), (up.internals.clone(), group.status()))));
    }
    found.sort_by_key(|(_, (_, status))| status.term);
    found.into_iter().collect()
}

fn check_settled(world: &World, leaders: &Leaders) -> anyhow::Result<()> {
    let (node, meta) = leaders.get(&META_GROUP).context("the meta group has no leader")?;
    let view = node.meta.view();
    let mut held: BTreeMap<u64, usize> = view.present_members().map(|member| (member.node_id, 0)).collect();
    ensure!(held.len() == world.nodes().len(), "a node is joining or being removed");
    ensure!(
        held.keys().all(|node| view.state_of(*node) == State::Active),
        "a node is drained or leaving"
    );
    // Five voters may be unable to survive the loss of a zone.
    let prefers_three = world.options.topology != Topology::Flat && meta.voters.len() == 3;
    let has_voters = meta.voters.len() == meta_voter_count(held.len()) || prefers_three;
    ensure!(has_voters, "the meta group has the voters {:?}", meta.voters);
    let factor = held.len().min(view.cluster.replication_factor as usize);
    for shard in view.shards() {
        let (node, led) = leaders
            .get(&shard.group_id)
            .with_context(|| format!("{shard:?} has no leader"))?;
        let is_placed = shard.current_move.is_none() && led.voters == shard.replicas && led.voters.len() == factor;
        ensure!(shard.current_split.is_none(), "{shard:?} is being split");
        ensure!(
            is_placed && led.learners.is_empty() && led.snapshots.is_empty(),
            "{shard:?} is at {led:?}"
        );
        // Both outlast a slow disk, by up to several minutes.
        let health = node.peers.health();
        let preferred = health.member(shard.preferred_leader).condition.as_ref();
        let is_cautious = health.is_starved() || preferred.is_some_and(|condition| condition.declines_leadership);
        ensure!(
            led.leader == shard.preferred_leader || is_cautious,
            "{shard:?} is led by {}",
            led.leader
        );
        for voter in &led.voters {
            *held.get_mut(voter).context("a removed node votes")? += weight(&view, shard);
        }
    }
    if view
        .cluster
        .placement
        .as_ref()
        .is_some_and(|placement| placement.is_frozen)
    {
        return Ok(());
    }
    // The splits for a single new node wait for minutes, in case it replaces another.
    let is_sized = held.len() <= NODES_MIN.max(view.cluster.sized_for_nodes as usize) + 1;
    ensure!(is_sized, "the shards have yet to split for {} nodes", held.len());
    view.shards().try_for_each(|shard| check_balanced(&view, shard, &held))
}

/// Checks that no move of a shard would improve its spread over zones, or even out the weights that nodes have `held`.
fn check_balanced(view: &MetaView, shard: &Shard, held: &BTreeMap<u64, usize>) -> anyhow::Result<()> {
    let zone = |node: &u64| view.member(*node).map(|member| locality::zone(member));
    let voters_beside = |node: &u64| shard.replicas.iter().filter(|voter| zone(voter) == zone(node)).count();
    for source in &shard.replicas {
        for target in held.keys().filter(|node| !shard.replicas.contains(node)) {
            ensure!(
                voters_beside(source) <= voters_beside(target) + 1,
                "{shard:?} crowds the zone of node {source}"
            );
            // A single copy does not move for the sake of balance.
            let is_even = shard.replicas.len() == 1 || held[source] <= held[target] + weight(view, shard);
            let was_moved_by_hand = shard
                .pinned_moves
                .iter()
                .any(|pin| pin.target == *source || pin.source == *target);
            ensure!(
                is_even || was_moved_by_hand || zone(source) != zone(target),
                "uneven replicas: {held:?}"
            );
        }
    }
    Ok(())
}

/// Returns the size of a shard, such that the halves of a split weigh the same even if one has a slot more.
fn weight(view: &MetaView, shard: &Shard) -> usize {
    let slots = |shard: &Shard| shard.end_slot - shard.first_slot;
    let widest = view.shards().map(|other| slots(other)).max().unwrap_or(1);
    1_024 >> (widest * 3 / 2 / slots(shard)).ilog2()
}
