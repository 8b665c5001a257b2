//! A split gives each slot to exactly one half, on every replica, whatever crashes or lags behind.

use std::path::Path;
use std::time::Duration;

use bristlecone_raft_proto::record;
use bristlecone_storage::vfs::Vfs;
use futures::FutureExt;
use tokio::time::{Instant, sleep};

use super::cluster::{extent, put};
use super::{Cluster, Driver};
use crate::log_store::decode_vote;
use crate::{Applied, Decision, GroupId, NodeId, ProposeError, RaftConfig, Replay, Split};

const HALF: Split = Split { child: 2, cut: 512 };

/// Splits with a decision that writes one row to the child's first slot.
async fn split(shard: &Driver, split: Split) -> Result<Applied, ProposeError> {
    let number = shard.number + 1;
    let mutations = put(512, "copied", b"1");
    let decision = Decision {
        number,
        time: shard.epoch.time + 1_000,
        meta_index: 7,
        feature_level: 1,
        mutations,
    };
    shard.group.split(&shard.epoch, decision, split).await
}

fn slots_of(cluster: &Cluster, node: NodeId, group: GroupId) -> Option<(u32, u32)> {
    cluster
        .groups(node)
        .group(group)?
        .extent()
        .map(|extent| (extent.first_slot, extent.end_slot))
}

async fn wait_for_halves(cluster: &Cluster, nodes: &[NodeId]) {
    let has_both = |cluster: &Cluster, node: NodeId| {
        slots_of(cluster, node, 1) == Some((0, 512)) && slots_of(cluster, node, 2) == Some((512, 1024))
    };
    cluster
        .until("both halves", |cluster| {
            nodes.iter().all(|node| has_both(cluster, *node))
        })
        .await;
}

fn follower(shard: &Driver) -> NodeId {
    shard.group.status().leader % 3 + 1
}

/// The lock delays the apply of a split, as a stalled store delays that of any entry.
#[tokio::test(start_paused = true)]
async fn a_proposal_waits_for_a_slow_apply_but_not_for_a_hung_one() {
    for (seconds, outcome) in [(20, Ok(())), (40, Err(ProposeError::Unknown))] {
        let cluster = Cluster::of_three(200).await;
        let shard = cluster.lead(1).await;
        let lock = cluster
            .groups(shard.group.status().leader)
            .node
            .snapshots
            .splits
            .group_rows
            .lock()
            .await;
        let release = async move {
            sleep(Duration::from_secs(seconds)).await;
            drop(lock);
        };
        assert_eq!(tokio::join!(split(&shard, HALF), release).0.map(drop), outcome);
    }
}

#[tokio::test(start_paused = true)]
async fn each_half_writes_only_its_own_slots() {
    let cluster = Cluster::of_three(201).await;
    let mut shard = cluster.lead(1).await;
    let leader = shard.group.status().leader;
    shard.put(600, "a", b"1").await.expect("applied");
    let began = Instant::now();
    split(&shard, HALF).await.expect("split");
    let mut child = cluster.lead(2).await;
    assert!(
        began.elapsed() < Duration::from_millis(250),
        "the child waited for an election timeout"
    );
    assert_eq!(child.group.status().leader, leader);
    assert_eq!((child.epoch.time, child.group.cursor().meta_index), (1_000, 7));
    assert_eq!(
        (shard.group.status().generation, child.group.status().generation),
        (2, 2)
    );

    assert!(shard.group.confirm(&shard.epoch).await.is_err());
    let late = Decision {
        number: 3,
        time: 2_000,
        meta_index: 0,
        feature_level: 1,
        mutations: put(1, "a", b"2"),
    };
    assert_eq!(
        shard.group.propose(&shard.epoch, late).await,
        Err(ProposeError::Rejected)
    );
    let mut parent = cluster.lead(1).await;
    parent.put(511, "a", b"3").await.expect("its own slot");
    assert_eq!(parent.put(512, "a", b"4").await, Err(ProposeError::Rejected));
    child.put(512, "a", b"5").await.expect("its own slot");
    assert_eq!(child.put(511, "a", b"6").await, Err(ProposeError::Rejected));
    wait_for_halves(&cluster, &[1, 2, 3]).await;
    cluster.converge(1).await;
    cluster.converge(2).await;
    assert_eq!(cluster.value(follower(&shard), 600, "a"), Some(b"1".to_vec()));
    assert_eq!(cluster.installs(), Vec::new());
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_child_needs_only_one_election_although_votes_sync_slowly() {
    let cluster = Cluster::of_three(234).await;
    let shard = cluster.lead(1).await;
    for node in 1..=3 {
        cluster
            .network
            .set_distance(node, node % 3 + 1, Duration::from_millis(2));
        cluster.node(node).vfs.set_sync_delay(Duration::from_millis(20));
    }
    split(&shard, HALF).await.expect("split");
    cluster.lead(2).await;
    sleep(Duration::from_secs(1)).await;
    assert!(
        cluster.statuses(2).iter().all(|status| status.term == 2),
        "{:?}",
        cluster.statuses(2)
    );
}

#[tokio::test(start_paused = true)]
async fn an_invalid_split_changes_nothing() {
    let cluster = Cluster::of_three(202).await;
    let mut shard = cluster.lead(1).await;
    for (child, cut) in [(2, 0), (2, 1024), (1, 512)] {
        assert_eq!(split(&shard, Split { child, cut }).await, Err(ProposeError::Rejected));
    }
    shard
        .put(1023, "a", b"1")
        .await
        .expect("the epoch and the slots are unchanged");
    assert!(cluster.replicas(2).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_replay_narrows_its_extent_and_names_the_start_of_the_child() {
    let cluster = Cluster::of_three(203).await;
    let shard = cluster.lead(1).await;
    let at = split(&shard, HALF).await.expect("split").index;
    cluster
        .lead(1)
        .await
        .put(600, "a", b"1")
        .await
        .expect_err("the child's slot");
    let mut child = cluster.lead(2).await;
    child.put(600, "a", b"2").await.expect("applied");

    let whole = record::Extent {
        group_id: 1,
        ..extent(0, 1024)
    };
    let mut replay = Replay::new(&whole, 1, record::Cursor::default(), 1);
    let mut start = None;
    for entry in shard
        .group
        .applied_entries(1, u64::MAX, usize::MAX)
        .await
        .expect("read")
        .expect("kept")
    {
        let rows = replay.apply(entry).expect("readable").len();
        assert_eq!(
            (rows == 1, replay.child().is_some()),
            (replay.index() == at, replay.index() == at)
        );
        start = start.or(replay.child());
    }
    assert_eq!(
        (Some(replay.extent()), replay.cursor()),
        (shard.group.extent(), shard.group.cursor())
    );
    let start = start.expect("a child");
    let mut replay = Replay::new(&start.extent, start.index, start.cursor, 1);
    for entry in child
        .group
        .applied_entries(start.index, u64::MAX, usize::MAX)
        .await
        .expect("read")
        .expect("kept")
    {
        replay.apply(entry).expect("readable");
    }
    assert_eq!(
        (Some(replay.extent()), replay.cursor()),
        (child.group.extent(), child.group.cursor())
    );
}

#[tokio::test(start_paused = true)]
async fn survives_a_crash_of_all_nodes_at_any_time() {
    for millis in (0..12).chain([20, 40, 80]) {
        let mut cluster = Cluster::of_three(210 + millis).await;
        let mut shard = cluster.lead(1).await;
        shard.put(600, "a", b"1").await.expect("applied");
        for node in 1..=3 {
            cluster.node(node).vfs.set_sync_delay(Duration::from_millis(2));
        }
        let mut proposal = Box::pin(split(&shard, HALF));
        assert!((&mut proposal).now_or_never().is_none());
        sleep(Duration::from_millis(millis)).await;
        drop(proposal);
        (1..=3).for_each(|node| cluster.crash(node));
        for node in 1..=3 {
            cluster.start(node).await;
        }
        let shard = cluster.lead(1).await;
        if shard.group.status().end_slot == 1024 {
            split(&shard, HALF).await.expect("split");
        }
        cluster.lead(2).await.put(600, "b", b"2").await.expect("applied");
        for node in 1..=3 {
            cluster.restart(node).await;
        }
        wait_for_halves(&cluster, &[1, 2, 3]).await;
        cluster.lead(2).await;
        cluster.converge(2).await;
        for (slot, name) in [(512, "copied"), (600, "a"), (600, "b")] {
            assert!(
                cluster.value(1, slot, name).is_some(),
                "row {name} after a crash at {millis} ms"
            );
        }
        cluster.assert_healthy();
    }
}

bristlecone_runtime::must_detect!(survives_a_crash_of_all_nodes_at_any_time, SplitChildNotFlushed);

#[tokio::test(start_paused = true)]
async fn an_empty_child_is_adopted_and_keeps_its_vote() {
    let cluster = Cluster::of_three(204).await;
    let shard = cluster.lead(1).await;
    let node = follower(&shard);
    let promised = record::Vote {
        term: 9,
        node_id: 3,
        committed: false,
    };
    let bytes = prost::Message::encode_to_vec(&promised).into();
    crate::groups::wait_for(|done| cluster.log(node).save_vote(2, bytes, done))
        .await
        .expect("saved");
    let empty = cluster.groups(node).create_empty(2).await.expect("created");
    split(&shard, HALF).await.expect("split");
    wait_for_halves(&cluster, &[1, 2, 3]).await;
    assert!(!cluster.group(node, 2).is_same(&empty));
    let vote = decode_vote(cluster.log(node).state(2).vote.expect("a vote")).expect("readable");
    assert!(vote.leader_id.term >= promised.term);
    cluster.lead(2).await;
    cluster.converge(2).await;
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_start_that_replays_a_split_into_an_empty_child_waits_for_room_to_flush() {
    let mut cluster = Cluster::new(233, 1).await;
    cluster.create(1, extent(0, 1024), &[1]).await;
    cluster.groups(1).create_empty(2).await.expect("created");
    let mut shard = cluster.lead(1).await;
    for _ in 0..512 {
        shard.put(600, "a", &[1; 16 << 10]).await.expect("applied");
    }
    // This leaves room for the log, but not for 8 MiB of rows.
    let vfs = cluster.node(1).vfs.clone();
    let space = vfs.space(Path::new("/data")).expect("a directory");
    vfs.set_capacity(space.total - space.free + (3 << 20));
    split(&shard, HALF).await.expect("split");
    // The next entry makes the split's commit durable.
    cluster.lead(1).await;

    cluster.restart(1).await;
    cluster.lead(1).await;
    assert_eq!(
        (slots_of(&cluster, 1, 1), slots_of(&cluster, 1, 2)),
        (Some((0, 512)), None)
    );
    vfs.set_capacity(space.total);
    wait_for_halves(&cluster, &[1]).await;
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_removed_child_does_not_return_after_a_restart() {
    let mut cluster = Cluster::of_three(205).await;
    let shard = cluster.lead(1).await;
    let node = follower(&shard);
    split(&shard, HALF).await.expect("split");
    wait_for_halves(&cluster, &[1, 2, 3]).await;
    cluster.lead(2).await.group.remove_member(node).await.expect("removed");
    cluster.groups(node).remove(2).await.expect("removed");
    cluster.restart(node).await;
    cluster.converge(1).await;
    assert_eq!(
        (slots_of(&cluster, node, 1), slots_of(&cluster, node, 2)),
        (Some((0, 512)), None)
    );
    assert_eq!(cluster.value(node, 512, "copied"), None);
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_late_child_on_a_node_that_it_has_left_disturbs_neither_half() {
    let mut cluster = Cluster::of_three(231).await;
    let shard = cluster.lead(1).await;
    let away = follower(&shard);
    cluster.converge(1).await;
    cluster.crash(away);
    split(&shard, HALF).await.expect("split");
    let mut child = cluster.lead(2).await;
    child.group.remove_member(away).await.expect("removed");

    // The parent's log creates the child with its first members, so it campaigns.
    cluster.start(away).await;
    wait_for_halves(&cluster, &[away]).await;
    sleep(Duration::from_secs(10)).await;
    child.put(600, "a", b"1").await.expect("the epoch continues");
    cluster.groups(away).remove(2).await.expect("removed");
    cluster.lead(1).await.put(1, "a", b"2").await.expect("applied");
    cluster.converge(1).await;
    assert_eq!(
        (cluster.value(away, 1, "a"), cluster.value(away, 512, "copied")),
        (Some(b"2".to_vec()), None)
    );
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn five_voters_in_distant_regions_split_without_a_change_of_leader() {
    let cluster = Cluster::new(232, 5).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3, 4, 5]).await;
    let shard = cluster.lead(1).await;
    let leader = shard.group.status().leader;
    for (one, other) in (1..=5).flat_map(|one| (1..one).map(move |other| (one, other))) {
        cluster.network.set_distance(one, other, Duration::from_millis(80));
    }
    split(&shard, HALF).await.expect("split");
    let mut child = cluster.lead(2).await;
    assert_eq!(child.group.status().leader, leader);
    child.put(600, "a", b"1").await.expect("applied");
    wait_for_halves(&cluster, &[1, 2, 3, 4, 5]).await;
    assert_eq!(cluster.installs(), Vec::new());
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_the_parent_releases_and_clears_the_slots_of_the_child() {
    let config = RaftConfig {
        staging_dir: "/data/snapshots".into(),
        keep_log_bytes: 1,
        keep_log_per_stored_byte: 0,
        flush_interval: Duration::from_secs(2),
        ..RaftConfig::default()
    };
    let mut cluster = Cluster::with_config(206, 3, config).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let mut shard = cluster.lead(1).await;
    let away = follower(&shard);
    shard.put(600, "a", b"old").await.expect("applied");
    cluster.converge(1).await;
    cluster.groups(away).flush().await.expect("flushed");
    cluster.crash(away);
    let at = split(&shard, HALF).await.expect("split").index;
    cluster.lead(2).await.put(600, "a", b"new").await.expect("applied");
    let mut parent = cluster.lead(1).await;
    while parent.group.status().purged_index < at {
        parent.put(1, "a", b"1").await.expect("applied");
        sleep(Duration::from_millis(500)).await;
    }

    cluster.start(away).await;
    cluster
        .until("a snapshot", |cluster| slots_of(cluster, away, 1) == Some((0, 512)))
        .await;
    cluster.restart(away).await;
    assert_eq!(
        (slots_of(&cluster, away, 2), cluster.value(away, 600, "a")),
        (None, None)
    );
    cluster.groups(away).create_empty(2).await.expect("created");
    wait_for_halves(&cluster, &[away]).await;
    assert_eq!(cluster.value(away, 600, "a"), Some(b"new".to_vec()));
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_the_child_waits_for_the_parent() {
    let cluster = Cluster::of_three(207).await;
    let shard = cluster.lead(1).await;
    let lagging = follower(&shard);
    cluster.converge(1).await;
    cluster.group(lagging, 1).refuse_entries(true);
    cluster.groups(lagging).create_empty(2).await.expect("created");
    split(&shard, HALF).await.expect("split");
    cluster.lead(2).await.put(600, "a", b"1").await.expect("applied");
    sleep(Duration::from_secs(5)).await;
    assert_eq!(
        (slots_of(&cluster, lagging, 1), slots_of(&cluster, lagging, 2)),
        (Some((0, 1024)), None)
    );

    cluster.group(lagging, 1).refuse_entries(false);
    wait_for_halves(&cluster, &[lagging]).await;
    cluster.converge(2).await;
    assert_eq!(cluster.value(lagging, 600, "a"), Some(b"1".to_vec()));
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_split_waits_for_the_gate_and_a_cut_that_includes_it_lacks_the_slots_of_the_child() {
    let cluster = Cluster::of_three(208).await;
    let shard = cluster.lead(1).await;
    let group = shard.group.clone();
    group.close_gate(7, Duration::from_secs(1)).expect("closed");
    let mut proposal = Box::pin(split(&shard, HALF));
    assert!(
        tokio::time::timeout(Duration::from_millis(200), &mut proposal)
            .await
            .is_err()
    );
    group.open_gate(7).expect("a known pause");
    assert!((&mut proposal).now_or_never().is_none());
    group.close_gate(8, Duration::from_secs(1)).expect("closed");
    proposal.await.expect("split");
    group.open_gate(8).expect("a known pause");
    assert_eq!(group.gated_position(8).await.expect("confirmed").extent.end_slot, 512);
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_group_splits_at_once_and_both_halves_sleep() {
    let cluster = Cluster::of_three_with_sleep(219).await;
    let shard = cluster.lead(1).await;
    cluster.until("sleep", |_| shard.group.is_asleep()).await;
    sleep(Duration::from_secs(2)).await;
    let began = Instant::now();
    split(&shard, HALF).await.expect("split");
    let child = cluster.lead(2).await;
    assert!(
        began.elapsed() < Duration::from_millis(250),
        "the child waited for an election timeout"
    );
    cluster
        .until("both halves to sleep", |_| {
            shard.group.is_asleep() && child.group.is_asleep()
        })
        .await;
    cluster.assert_healthy();
}
