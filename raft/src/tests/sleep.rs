//! Idle groups sleep, wake when they are needed, and notice faults as awake ones do.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::cluster::extent;
use super::{Cluster, Driver};
use crate::{Group, Lane, NodeId, ReadError};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn sleeping_groups_share_one_pulse_per_peer_and_run_no_timers() {
    let cluster = Cluster::with_sleep(101, 3).await;
    for group in 1..=20_u32 {
        cluster
            .create(group.into(), extent(group * 10, group * 10 + 10), &[1, 2, 3])
            .await;
    }
    let all = || (1..=20).flat_map(|group| cluster.replicas(group));
    cluster
        .until("all groups to sleep", |_| all().filter(Group::is_asleep).count() == 20)
        .await;
    sleep(SECOND).await;
    let appends = || {
        (1..=20)
            .map(|group| cluster.network.calls(Lane::Append { group }))
            .sum::<u64>()
    };
    let before = (cluster.network.calls(Lane::Control), appends());
    for _ in 0..300 {
        sleep(SECOND / 10).await;
        assert!(all().all(|group| !group.inner.leader_contact.timer_enabled()));
    }
    // Two pulses per second for each of six pairs. Heartbeats would be 6,000 messages.
    let messages = cluster.network.calls(Lane::Control) - before.0;
    assert!(messages <= 61 * 6, "{messages}");
    assert_eq!(appends(), before.1);
    assert!(all().all(|group| group.has_quorum_contact(SECOND)));
}

#[tokio::test(start_paused = true)]
async fn a_proposal_wakes_the_group_and_a_read_does_not() {
    let (cluster, mut shard, _) = asleep(102).await;
    let term = shard.group.status().term;
    let began = Instant::now();
    shard.group.confirm(&shard.epoch).await.expect("the epoch is current");
    assert!(shard.group.is_asleep());
    sleep(SECOND).await;
    shard.put(1, "b", b"2").await.expect("a decision");
    assert!(!shard.group.is_asleep());
    assert!(began.elapsed() < SECOND + SECOND / 50, "{:?}", began.elapsed());
    cluster.converge(1).await;
    cluster.until("sleep", |_| shard.group.is_asleep()).await;
    assert_eq!(shard.group.status().term, term);
}

#[tokio::test(start_paused = true)]
async fn a_barrier_whose_heartbeats_are_lost_wakes_the_group() {
    let (cluster, shard, [leader, one, other]) = asleep(103).await;
    cluster.network.isolate(leader, &[one, other]);
    let heal = async {
        sleep(SECOND / 100).await;
        cluster.network.heal();
    };
    assert_eq!(tokio::join!(shard.group.read_barrier(), heal).0, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_group_changes_its_members_and_its_leader() {
    let (cluster, shard, [leader, one, other]) = asleep(104).await;
    shard
        .group
        .change_voters([leader, one].into())
        .await
        .expect("two voters");
    cluster.until("sleep with a learner", |_| shard.group.is_asleep()).await;
    sleep(SECOND * 2).await;
    shard.group.transfer_leader(one).await.expect("a transfer");
    cluster
        .until("the new leader to sleep", |cluster| cluster.group(one, 1).is_asleep())
        .await;
    assert_eq!(cluster.group(other, 1).status().leader, one);
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_transfer_was_lost_does_not_sleep() {
    let (cluster, shard, [leader, one, other]) = asleep(105).await;
    let term = shard.group.status().term;
    cluster.network.isolate(leader, &[one, other]);
    let heal = async {
        sleep(SECOND / 10).await;
        cluster.network.heal();
    };
    drop(tokio::join!(shard.group.transfer_leader(one), heal));
    cluster.until("an election", |_| shard.group.status().term > term).await;
    cluster.lead(1).await.put(1, "b", b"2").await.expect("a decision");
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_leader_that_dies_or_restarts_is_replaced_within_two_seconds() {
    for seed in 0..10_u32 {
        let (mut cluster, _, [leader, ..]) = asleep(u64::from(110 + seed)).await;
        sleep(SECOND * seed / 20).await;
        let began = Instant::now();
        cluster.crash(leader);
        if seed % 2 == 1 {
            cluster.start(leader).await;
        }
        cluster.lead(1).await.put(1, "b", b"2").await.expect("a decision");
        assert!(began.elapsed() < SECOND * 2, "seed {seed}: {:?}", began.elapsed());
        cluster.assert_healthy();
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_is_awake_until_its_follower_is_back() {
    let (mut cluster, shard, [_, one, _]) = asleep(106).await;
    let term = shard.group.status().term;
    for downtime in [Duration::ZERO, SECOND * 10] {
        cluster.crash(one);
        sleep(downtime).await;
        if !downtime.is_zero() {
            assert!(!shard.group.is_asleep() && !shard.group.has_contact_with(one, SECOND * 2));
        }
        cluster.start(one).await;
        cluster
            .until("contact", |cluster| cluster.group(one, 1).has_quorum_contact(SECOND))
            .await;
        cluster.converge(1).await;
        cluster.until("sleep", |_| shard.group.is_asleep()).await;
    }
    assert_eq!(shard.group.status().term, term);
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_leader_that_is_cut_off_serves_no_read_and_learns_of_its_successor() {
    let (cluster, mut shard, [leader, one, other]) = asleep(107).await;
    cluster.network.isolate(leader, &[one, other]);
    assert_eq!(shard.group.confirm(&shard.epoch).await, Err(ReadError::NoQuorum));
    sleep(SECOND).await;
    assert!(!shard.group.has_quorum_contact(SECOND * 2));
    let mut successor = cluster.lead(1).await;
    assert_ne!(successor.group.status().leader, leader);
    successor.put(1, "a", b"2").await.expect("a decision");
    assert!(shard.group.confirm(&shard.epoch).await.is_err() && shard.put(1, "a", b"3").await.is_err());
    cluster.network.heal();
    cluster
        .until("the old leader to follow", |_| {
            !shard.group.leadership().borrow().is_local
        })
        .await;
    cluster.converge(1).await;
    assert_eq!(cluster.value(leader, 1, "a"), Some(b"2".to_vec()));
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_misses_the_pulses_does_not_depose_the_leader() {
    for is_inbound in [false, true] {
        let (cluster, mut shard, [leader, one, _]) = asleep(108).await;
        let term = shard.group.status().term;
        // The lease has expired everywhere, so only the pulses stand against these votes.
        cluster.group(one, 1).elect().await.expect("a campaign");
        sleep(SECOND / 10).await;
        let (from, to) = if is_inbound { (one, leader) } else { (leader, one) };
        cluster.network.cut(from, to);
        sleep(SECOND * 10).await;
        assert!(!shard.group.is_asleep());
        shard.put(1, "b", b"2").await.expect("the epoch continues");
        assert_eq!(shard.group.status().term, term);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_loses_its_followers_one_by_one_is_replaced_by_the_one_with_the_last_write() {
    let (cluster, mut shard, [leader, behind, current]) = asleep(109).await;
    cluster.network.isolate(leader, &[behind]);
    shard.put(1, "b", b"2").await.expect("committed with one follower");
    sleep(SECOND * 10).await;
    cluster.network.isolate(leader, &[current]);
    // No request wakes the followers.
    cluster
        .until("an election", |cluster| {
            cluster.group(current, 1).leadership().borrow().is_local
        })
        .await;
    cluster
        .until("the write", |cluster| cluster.value(behind, 1, "b").is_some())
        .await;
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_missed_its_removal_neither_wakes_nor_deposes_the_leader() {
    let (mut cluster, shard, [_, removed, _]) = asleep(120).await;
    let term = shard.group.status().term;
    cluster.crash(removed);
    shard.group.remove_member(removed).await.expect("removed");
    cluster.until("sleep", |_| shard.group.is_asleep()).await;
    cluster.start(removed).await;
    for _ in 0..20 {
        sleep(SECOND).await;
        assert!(shard.group.is_asleep());
    }
    assert_eq!(shard.group.status().term, term);
}

/// Returns a group that has slept for longer than its lease, and its members, starting with the leader.
async fn asleep(seed: u64) -> (Cluster, Driver, [NodeId; 3]) {
    let cluster = Cluster::of_three_with_sleep(seed).await;
    let mut shard = cluster.lead(1).await;
    shard.put(1, "a", b"1").await.expect("a decision");
    cluster.until("sleep", |_| shard.group.is_asleep()).await;
    sleep(SECOND * 2).await;
    let leader = shard.group.status().leader;
    (cluster, shard, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
}
