//! Shards move to joining nodes and away from leaving ones, with and without a leader crash during the move.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_cluster_tests::cluster::{META_GROUP, leader_of};
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::record::member::State;
use bristlecone_tier::tier;
use tokio::time::Instant;

use super::{BASELINE, Harness, percentile, rounds};

/// In each round, two nodes join. Then one of them and one of the older nodes leave, so the round also replaces a node.
#[tier(long, slow, needs(go_sdk, python_sdk))]
async fn two_nodes_join_and_two_leave() {
    let rounds = rounds(1);
    let mut harness = Harness::start("five").await;
    let before = harness.measure_throughput(BASELINE).await;
    let shards = harness.shards().await;
    let mut third = 3;
    for _ in 0..rounds {
        harness.begin_outage();
        let temporary = harness.cluster.add();
        let successor = harness.cluster.add();
        wait_settled(&mut harness).await;
        for number in [third, temporary] {
            let id = harness.cluster.id_of(number).await;
            leave(&mut harness, number, id).await;
        }
        third = successor;
        harness.record_outage(&shards);
    }
    let p99 = percentile(&harness.probes.take_latencies(), 99);
    harness
        .remarks
        .push(format!("before: {before}; p99 during the moves {p99:.1?}"));
    harness.target("p99 under three times the baseline", p99 < 3 * before.p99);
    harness.finish("from three nodes to five, and back", rounds).await;
}

/// Each round has two crashes: one while a node joins, and one while it leaves.
#[tier(long, slow, needs(go_sdk, python_sdk))]
async fn leaders_crash_while_shards_move() {
    let rounds = rounds(1);
    let mut harness = Harness::start("moves").await;
    for round in 0..rounds {
        let temporary = harness.cluster.add();
        kill_during_move(&mut harness, round % 2 == 0).await;
        wait_settled(&mut harness).await;
        let id = harness.cluster.id_of(temporary).await;
        // The node keeps leaving after the command that requested it is killed.
        let mut command = harness.cluster.spawn_cli(1, &["leave", &id.to_string(), "--force"]);
        until("a leaving node", || async {
            let mut members = harness.status().await.members.into_iter();
            members
                .find(|member| member.state() == State::Leaving)
                .ok_or("none yet")
        })
        .await;
        command
            .kill()
            .and_then(|()| command.wait())
            .expect("the test owns the process");
        kill_during_move(&mut harness, round % 2 == 1).await;
        leave(&mut harness, temporary, id).await;
    }
    until("the removal of former replicas", || async {
        let status = harness.status().await;
        if replicas_follow_map(&status) {
            Ok(())
        } else {
            Err(status)
        }
    })
    .await;
    harness
        .finish("the meta or shard leader crashes while a shard moves", rounds)
        .await;
}

async fn kill_during_move(harness: &mut Harness, of_metadata: bool) {
    let shard = wait_for_move(harness).await;
    let victim = harness
        .cluster
        .leader(if of_metadata { META_GROUP } else { shard })
        .await;
    let led = harness.led_by(victim).await;
    harness.begin_outage();
    harness.cluster.node(victim).kill();
    harness.probes.wait_until_responsive().await;
    harness.record_outage(&led);
    harness.cluster.node(victim).start().expect("spawn the server");
    until("the node to restart", || harness.cluster.status_of(victim)).await;
}

async fn leave(harness: &mut Harness, number: usize, id: u64) {
    let begun = Instant::now();
    let left = harness
        .cluster
        .cli(1, &["leave", &id.to_string(), "--force", "--timeout", "60s"]);
    assert!(left.status.success(), "{left:?}");
    harness.times.add("time for a node to leave", begun.elapsed());
    harness.cluster.forget(number);
    wait_settled(harness).await;
}

async fn wait_for_move(harness: &Harness) -> u64 {
    until("a moving shard", || async {
        moving(&harness.status().await).ok_or("none yet")
    })
    .await
}

/// Waits until every node has a replica and no shard has yet to split or move.
async fn wait_settled(harness: &mut Harness) {
    until("shard moves to finish", || async {
        let status = harness.status().await;
        let homes: BTreeSet<&u64> = status.shards.iter().flat_map(|shard| &shard.replicas).collect();
        let is_settled = moving(&status).is_none() && homes.len() == harness.cluster.numbers().len();
        anyhow::ensure!(is_settled, "{status:?}");
        harness.cluster.check_no_step_left().await
    })
    .await;
    harness.recover().await;
}

/// Returns whether each node holds exactly the replicas that the shard map assigns to it.
fn replicas_follow_map(status: &ClusterStatusResponse) -> bool {
    status.shards.iter().all(|shard| {
        status.nodes.iter().all(|(node, reply)| {
            reply.groups.iter().any(|group| group.group_id == shard.group_id) == shard.replicas.contains(node)
        })
    })
}

/// Returns a shard whose voters are changing. Panics if a group has two leaders in one term.
fn moving(status: &ClusterStatusResponse) -> Option<u64> {
    let mut leaders = BTreeMap::new();
    for replica in status
        .nodes
        .values()
        .flat_map(|reply| &reply.groups)
        .filter(|replica| replica.leader != 0)
    {
        let first = *leaders
            .entry((replica.group_id, replica.term))
            .or_insert(replica.leader);
        assert_eq!(
            first, replica.leader,
            "group {} has two leaders in one term: {status:?}",
            replica.group_id
        );
    }
    let mut shards = status.shards.iter();
    let moves = shards.find(|shard| {
        shard.current_move.is_some()
            || leader_of(status, shard.group_id).is_some_and(|(_, led)| led.voters != shard.replicas)
    });
    moves.map(|shard| shard.group_id)
}
