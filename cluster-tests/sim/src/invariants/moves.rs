//! Moves: a shard never has more voters than the replication factor. After the last fault, each move ends within three
//! changes of leader, replicas are spread evenly, and leaders settle where the shard map prefers them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::{META_GROUP, meta_voter_count};
use bristlecone_node::Internals;
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::member::State;
use tokio::time::{Instant, sleep};

use crate::nemesis;
use crate::world::World;

const FACTOR: usize = 3;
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
        for (group, (_, now)) in &leaders {
            let has_extra_voter = *group != META_GROUP && now.joint_configs.is_empty() && now.voters.len() > FACTOR;
            ensure!(!has_extra_voter, "shard {group} has the voters {:?}", now.voters);
            let (before, changes) = seen.entry(*group).or_insert_with(|| (now.clone(), 0));
            if before.voters != now.voters {
                (*changes, moved_at) = (0, Instant::now());
            } else if before.term != now.term {
                (*changes, unsettled_at) = (*changes + u32::from(down_at.elapsed() > AFTERMATH), Instant::now());
            }
            ensure!(*changes <= LEADER_CHANGES_MAX, "group {group} keeps changing its leader: {now:?}");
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
        let led = up.internals.groups.list().into_iter().filter(|group| group.leadership().borrow().is_local);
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
    ensure!(held.keys().all(|node| view.state_of(*node) == State::Active), "a node is drained or leaving");
    ensure!(meta.voters.len() == meta_voter_count(held.len()), "the meta group has the voters {:?}", meta.voters);
    for shard in view.shards() {
        let (node, led) = leaders.get(&shard.group_id).with_context(|| format!("{shard:?} has no leader"))?;
        let is_placed = shard.current_move.is_none() && led.voters == shard.replicas && led.voters.len() == FACTOR;
        ensure!(is_placed && led.learners.is_empty() && led.snapshots.is_empty(), "{shard:?} is at {led:?}");
        // Both outlast a slow disk, by up to several minutes.
        let is_cautious = node.clocks.is_starved() || node.clocks.declines_leadership(shard.preferred_leader);
        ensure!(led.leader == shard.preferred_leader || is_cautious, "{shard:?} is led by {}", led.leader);
        for voter in &led.voters {
            *held.get_mut(voter).context("a removed node votes")? += 1;
        }
    }
    ensure!(held.values().all(|one| held.values().all(|other| one.abs_diff(*other) <= 1)), "uneven replicas: {held:?}");
    Ok(())
}
