//! Shards move to joining nodes and away from leaving ones, with and without a leader crash during the move.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_cluster_tests::cluster::{META_GROUP, RECOVERY_TIMEOUT, leader_of};
use bristlecone_cluster_tests::until;
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::record::member::State;
use tokio::time::Instant;

use super::{BASELINE, Stage, WELL_AGAIN, percentile, rounds};

/// One new node and one old node leave, so each round also replaces a node.
#[tokio::test(flavor = "multi_thread")]
async fn f18_two_nodes_join_and_two_leave() {
    let rounds = rounds(1);
    let mut stage = Stage::set("five").await;
    let before = stage.flow(BASELINE).await;
    let shards = stage.shards().await;
    let mut third = 3;
    for _ in 0..rounds {
        stage.measure();
        let (guest, heir) = (stage.cluster.add(), stage.cluster.add());
        wait_at_rest(&mut stage).await;
        for number in [third, guest] {
            let id = stage.cluster.id_of(number).await;
            leave(&mut stage, number, id).await;
        }
        third = heir;
        stage.note(&shards);
    }
    let p99 = percentile(&stage.probes.take_latencies(), 99);
    stage.remarks.push(format!("before: {before}; p99 all the while {p99:.1?}"));
    stage.target("p99 under three times that before", p99 < 3 * before.p99);
    stage.clear("F-18 from three nodes to five, and back", rounds).await;
}

/// Each round has two crashes: one while a node joins, and one while it leaves.
#[tokio::test(flavor = "multi_thread")]
async fn f26_leaders_die_while_shards_move() {
    let rounds = rounds(1);
    let mut stage = Stage::set("moves").await;
    for round in 0..rounds {
        let guest = stage.cluster.add();
        kill_in_a_move(&mut stage, round % 2 == 0).await;
        wait_at_rest(&mut stage).await;
        let id = stage.cluster.id_of(guest).await;
        // The node keeps leaving after the command that requested it is killed.
        let mut asking = stage.cluster.spawn_cli(1, &["leave", &id.to_string()]);
        until("a node that leaves", WELL_AGAIN, || async {
            let mut members = stage.status().await.members.into_iter();
            members.find(|member| member.state() == State::Leaving).ok_or("none does")
        })
        .await;
        asking.kill().and_then(|()| asking.wait()).expect("it is ours");
        kill_in_a_move(&mut stage, round % 2 == 1).await;
        leave(&mut stage, guest, id).await;
    }
    until("the removal of former replicas", RECOVERY_TIMEOUT, || async {
        let status = stage.status().await;
        if replicas_follow_map(&status) { Ok(()) } else { Err(status) }
    })
    .await;
    stage.clear("F-26 the leader of the metadata, or of a shard, dies while the shard moves", rounds).await;
}

async fn kill_in_a_move(stage: &mut Stage, of_metadata: bool) {
    let shard = wait_for_move(stage).await;
    let victim = stage.cluster.leader(if of_metadata { META_GROUP } else { shard }).await;
    let led = stage.led_by(victim).await;
    stage.measure();
    stage.cluster.node(victim).kill();
    stage.probes.wait_until_responsive(WELL_AGAIN).await;
    stage.note(&led);
    stage.cluster.node(victim).start().expect("the program starts");
    until("its return", WELL_AGAIN, || stage.cluster.status_of(victim)).await;
}

async fn leave(stage: &mut Stage, number: usize, id: u64) {
    let begun = Instant::now();
    let left = stage.cluster.cli(1, &["leave", &id.to_string(), "--timeout", "60"]);
    assert!(left.status.success(), "{left:?}");
    stage.times.add("a node has left after", begun.elapsed());
    stage.cluster.forget(number);
    wait_at_rest(stage).await;
}

async fn wait_for_move(stage: &Stage) -> u64 {
    until("a shard that moves", WELL_AGAIN, || async { moving(&stage.status().await).ok_or("none does") }).await
}

/// Waits until every node has a replica and no shard is moving.
async fn wait_at_rest(stage: &mut Stage) {
    until("shards at rest", WELL_AGAIN, || async {
        let status = stage.status().await;
        let homes: BTreeSet<&u64> = status.shards.iter().flat_map(|shard| &shard.replicas).collect();
        let rests = moving(&status).is_none() && homes.len() == stage.cluster.numbers().len();
        if rests { Ok(()) } else { Err(status) }
    })
    .await;
    stage.recover().await;
}

/// Returns whether each node holds exactly the replicas that the shard map assigns to it.
fn replicas_follow_map(status: &ClusterStatusResponse) -> bool {
    status.shards.iter().all(|shard| {
        status.nodes.iter().all(|(node, reply)| {
            reply.groups.iter().any(|group| group.group_id == shard.group_id) == shard.replicas.contains(node)
        })
    })
}

/// Returns a shard whose voters differ from the shard map. Panics if a group has two leaders in one term.
fn moving(status: &ClusterStatusResponse) -> Option<u64> {
    let mut leaders = BTreeMap::new();
    for replica in status.nodes.values().flat_map(|reply| &reply.groups).filter(|replica| replica.leader != 0) {
        let first = *leaders.entry((replica.group_id, replica.term)).or_insert(replica.leader);
        assert_eq!(first, replica.leader, "group {} has two leaders in one term: {status:?}", replica.group_id);
    }
    let mut shards = status.shards.iter();
    let moves =
        shards.find(|shard| leader_of(status, shard.group_id).is_some_and(|(_, led)| led.voters != shard.replicas));
    moves.map(|shard| shard.group_id)
}
