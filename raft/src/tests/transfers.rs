//! A snapshot transfer survives changes of leader, and starts over only if one of its ends is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use tokio::time::{sleep, timeout};

use super::cluster::{extent, put};
use super::snapshots::{config, rows, send_file, staged, stream_open};
use super::{Cluster, Driver};
use crate::frame::{self, Kind, SnapshotResponse};
use crate::{Group, Lane, NodeId, RaftConfig};

/// The size of the values in the snapshot. Sending them takes about 40 seconds.
const BYTES: u64 = 4_000_000;
const RECEIVER: NodeId = 4;

/// Records only `raft_snapshot_discarded_bytes`, summed over the nodes that start while it is the thread's recorder.
#[derive(Default)]
struct DiscardedBytes(Arc<AtomicU64>);

impl DiscardedBytes {
    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Recorder for DiscardedBytes {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        if key.name() == "raft_snapshot_discarded_bytes" {
            Counter::from_arc(self.0.clone())
        } else {
            Counter::noop()
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Returns settings with which transfers are slow, and replicas keep no log that they are not told to.
fn slow_config() -> RaftConfig {
    RaftConfig {
        flush_interval: Duration::from_secs(1),
        keep_log_for_slow_bytes: 1,
        snapshot_pause_per_kib: Duration::from_millis(10),
        ..config()
    }
}

/// Returns a cluster whose leader has sent a tenth of a snapshot.
async fn transferring(seed: u64) -> (Cluster, Driver) {
    transferring_with(seed, slow_config()).await
}

async fn transferring_with(seed: u64, config: RaftConfig) -> (Cluster, Driver) {
    let cluster = Cluster::with_config(seed, 4, config).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let mut shard = cluster.lead(1).await;
    write_rounds(&mut shard, 10).await;
    cluster.converge(1).await;

    add_learner(&cluster, &shard, RECEIVER).await;
    cluster.until("chunks", |cluster| sent(cluster) > BYTES / 10).await;
    (cluster, shard)
}

/// Writes a tenth of [`BYTES`] in each round.
async fn write_rounds(shard: &mut Driver, rounds: u32) {
    for round in 1..=rounds {
        shard.number += 1;
        shard.propose(shard.number, rows(3, round)).await.expect("a decision");
    }
}

async fn add_learner(cluster: &Cluster, shard: &Driver, node: NodeId) {
    cluster.groups(node).create_empty(1).await.expect("created");
    let added = shard.group.add_learner(node, format!("node-{node}:7234")).await;
    added.expect("a learner");
}

/// Waits until the leader waits for a snapshot, and returns that snapshot's index.
async fn awaited_index(cluster: &Cluster, shard: &Driver) -> u64 {
    let awaited = &shard.group.inner.shared.awaited;
    cluster.until("a report", |_| awaited.oldest().is_some()).await;
    awaited.oldest().expect("a snapshot").index
}

/// Returns the bytes that the running replicas have sent.
fn sent(cluster: &Cluster) -> u64 {
    cluster.replicas(1).iter().map(Group::snapshot_bytes_sent).sum()
}

async fn change_leader(cluster: &Cluster, shard: &Driver) -> Driver {
    let next = shard.group.status().leader % 3 + 1;
    shard.group.transfer_leader(next).await.expect("a new leader");
    cluster.lead(1).await
}

async fn assert_sent_once(cluster: &Cluster) {
    cluster.converge(1).await;
    assert_eq!(cluster.installs().len(), 1);
    assert!(sent(cluster) < BYTES + BYTES / 20, "{} bytes", sent(cluster));
    cluster
        .until("the end of the transfer", |cluster| {
            cluster.statuses(1).iter().all(|status| status.snapshots.is_empty())
        })
        .await;
    cluster.assert_healthy();
}

/// The snapshot arrives under the sender itself, in a later term, and under each of the other voters.
#[tokio::test(start_paused = true)]
async fn transfer_is_finished_once_although_leaders_change_and_purge() {
    for changes in 1..=3 {
        let (cluster, mut shard) = transferring(300 + changes).await;
        let mut reported = 0;
        for _ in 0..changes {
            shard = change_leader(&cluster, &shard).await;
            for number in 0..8 {
                shard.put(3, "during", &[number]).await.expect("a decision");
                sleep(Duration::from_secs(1)).await;
            }

            let status = shard.group.status();
            assert!(status.snapshots[&RECEIVER].sent_bytes > reported, "{status:?}");
            assert!(status.stalled_ms.is_empty(), "{status:?}");
            reported = status.snapshots[&RECEIVER].sent_bytes;
        }
        assert_sent_once(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn sender_that_is_cut_off_from_the_voters_finishes() {
    let (cluster, shard) = transferring(304).await;
    let sender = shard.group.status().leader;
    let others: Vec<NodeId> = (1..=3).filter(|node| *node != sender).collect();
    cluster.network.isolate(sender, &others);
    cluster
        .until("the installation", |cluster| !cluster.installs().is_empty())
        .await;
    assert_ne!(cluster.group(RECEIVER, 1).status().leader, sender);

    cluster.network.heal();
    assert_sent_once(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn transfer_starts_over_if_its_sender_dies() {
    let discarded = DiscardedBytes::default();
    let _recording = metrics::set_default_local_recorder(&discarded);
    let (mut cluster, shard) = transferring(305).await;
    let acknowledged = sent(&cluster);
    cluster.crash(shard.group.status().leader);
    cluster.until("a new transfer", |cluster| sent(cluster) > 0).await;
    assert_sent_once(&cluster).await;
    assert_eq!(staged(&cluster, RECEIVER), Vec::<String>::new());

    // Only the first transfer counts. One of its chunks may have been in flight.
    let expected = acknowledged..=acknowledged + cluster.config.snapshot_chunk_bytes as u64;
    assert!(expected.contains(&discarded.get()), "{} bytes", discarded.get());
}

#[tokio::test(start_paused = true)]
async fn files_of_a_dead_sender_are_deleted_once_the_replica_catches_up_from_the_log() {
    let discarded = DiscardedBytes::default();
    let _recording = metrics::set_default_local_recorder(&discarded);
    let cluster = Cluster::of_three(316).await;
    let mut shard = cluster.lead(1).await;
    // The transfer has the state of node 1, so another follower must receive it.
    let receiver = if shard.group.status().leader == 2 { 3 } else { 2 };
    let others: Vec<NodeId> = (1..=3).filter(|node| *node != receiver).collect();
    cluster.converge(1).await;
    cluster.network.isolate(receiver, &others);
    let index = shard.put(3, "missed", b"1").await.expect("a decision").index;
    cluster
        .until("the entry", |cluster| cluster.group(1, 1).applied() >= index)
        .await;

    let snapshots = &cluster.groups(receiver).node.snapshots;
    snapshots.open(1, &stream_open(&cluster)).await.expect("opened");
    send_file(snapshots, 0, false).await.expect("the first file");
    sleep(Duration::from_secs(2)).await;
    assert_eq!(staged(&cluster, receiver).len(), 1);
    assert_eq!(discarded.get(), 0);

    cluster.network.heal();
    cluster
        .until("the deletion", |cluster| staged(cluster, receiver).is_empty())
        .await;
    assert_eq!(discarded.get(), b"rows".len() as u64);
    assert!(cluster.installs().is_empty());
}

#[tokio::test(start_paused = true)]
async fn transfer_starts_over_if_the_next_leader_has_no_room_for_its_log() {
    let (mut cluster, shard) = transferring(306).await;
    let sender = shard.group.status().leader;
    let next = sender % 3 + 1;
    cluster.config.keep_log_total_bytes = 1;
    cluster.restart(next).await;
    let mut shard = cluster.lead(1).await;
    let index = shard.put(3, "during", b"1").await.expect("a decision").index;
    cluster
        .until("purging", |cluster| {
            cluster.group(next, 1).status().purged_index >= index
        })
        .await;

    let shard = change_leader(&cluster, &shard).await;
    cluster
        .until("a new transfer", |_| shard.group.snapshot_bytes_sent() > 0)
        .await;
    assert!(cluster.installs().is_empty());
    cluster.converge(1).await;
    assert_eq!(cluster.installs().len(), 1);
    assert!(cluster.group(sender, 1).status().snapshots.is_empty());
    cluster.assert_healthy();
}

#[tokio::test(start_paused = true)]
async fn transfer_of_a_deposed_leader_ends_when_either_replica_is_removed() {
    for removes_receiver in [true, false] {
        let (cluster, first) = transferring(307).await;
        let sender = first.group.status().leader;
        let shard = change_leader(&cluster, &first).await;
        if removes_receiver {
            shard.group.remove_member(RECEIVER).await.expect("removed");
        } else {
            shard.group.remove_member(sender).await.expect("removed");
            cluster.groups(sender).remove(1).await.expect("removed");
        }

        let sends = &cluster.groups(sender).node.snapshots.sends;
        cluster
            .until("the permit", |cluster| {
                sends.available_permits() == cluster.config.snapshots_max
            })
            .await;
        assert!(first.group.snapshot_bytes_sent() < BYTES / 2);
        assert_eq!(staged(&cluster, sender), Vec::<String>::new());
        cluster.assert_healthy();
    }
}

/// The leader resumes both receivers at the older snapshot. So the second receiver is either sent entries that its own
/// snapshot includes, or finishes when the entries after the older snapshot are purged.
#[tokio::test(start_paused = true)]
async fn receivers_of_different_snapshots_each_install_one() {
    for is_second_faster in [true, false] {
        let (mut cluster, mut shard) = transferring(310).await;
        if is_second_faster {
            cluster.config.snapshot_pause_per_kib = Duration::ZERO;
            cluster.restart(shard.group.status().leader % 3 + 1).await;
        }
        shard.put(3, "between", b"1").await.expect("a decision");
        sleep(Duration::from_secs(5)).await;
        let shard = change_leader(&cluster, &shard).await;
        let older = awaited_index(&cluster, &shard).await;

        cluster.add_node(5).await;
        add_learner(&cluster, &shard, 5).await;
        let caught_up = shard.group.wait_caught_up(5, 0, Duration::from_secs(90)).await;
        caught_up.expect("caught up");
        assert_eq!(cluster.group(RECEIVER, 1).applied() < older, is_second_faster);

        cluster.converge(1).await;
        assert_eq!(cluster.installs().len(), 2);
        assert!(cluster.installs().contains(&(1, older)));
        assert!(sent(&cluster) < BYTES * 2 + BYTES / 10, "{} bytes", sent(&cluster));
        cluster.assert_healthy();
    }
}

#[tokio::test(start_paused = true)]
async fn dead_receiver_whose_entries_are_purged_does_not_delay_another() {
    let config = RaftConfig {
        keep_log_total_bytes: BYTES / 20,
        ..slow_config()
    };
    let (mut cluster, shard) = transferring_with(311, config).await;
    let mut shard = change_leader(&cluster, &shard).await;
    let index = awaited_index(&cluster, &shard).await;
    cluster.crash(RECEIVER);
    write_rounds(&mut shard, 1).await;
    cluster
        .until("purging", |_| shard.group.status().purged_index > index)
        .await;

    cluster.add_node(5).await;
    add_learner(&cluster, &shard, 5).await;
    cluster
        .until("the installation", |cluster| !cluster.installs().is_empty())
        .await;
    let caught_up = shard.group.wait_caught_up(5, 0, Duration::from_secs(5)).await;
    caught_up.expect("caught up");
    assert_eq!(cluster.installs().len(), 1);
    cluster.assert_healthy();
}

/// The new leader can commit nothing until the receiver has a snapshot.
#[tokio::test(start_paused = true)]
async fn group_recovers_if_the_sender_dies_and_the_quorum_needs_the_receiver() {
    let mut cluster = Cluster::with_config(312, 3, slow_config()).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let mut shard = cluster.lead(1).await;
    let sender = shard.group.status().leader;
    let receiver = sender % 3 + 1;
    cluster.converge(1).await;
    cluster.crash(receiver);
    write_rounds(&mut shard, 10).await;
    let index = shard.group.applied();
    cluster
        .until("purging", |cluster| {
            cluster.statuses(1).iter().all(|status| status.purged_index >= index)
        })
        .await;

    cluster.start(receiver).await;
    cluster.until("chunks", |cluster| sent(cluster) > BYTES / 10).await;
    cluster.crash(sender);
    cluster.until("a new transfer", |cluster| sent(cluster) > 0).await;
    assert_sent_once(&cluster).await;
    cluster.lead(1).await.put(3, "after", b"1").await.expect("a decision");
}

#[tokio::test(start_paused = true)]
async fn receiver_that_is_removed_and_added_again_installs_only_a_new_snapshot() {
    let (cluster, first) = transferring(313).await;
    let shard = change_leader(&cluster, &first).await;
    let older = awaited_index(&cluster, &shard).await;
    shard.group.remove_member(RECEIVER).await.expect("removed");
    cluster.groups(RECEIVER).remove(1).await.expect("removed");
    add_learner(&cluster, &shard, RECEIVER).await;

    cluster.converge(1).await;
    let installs = cluster.installs();
    assert!(matches!(installs[..], [(1, index)] if index > older), "{installs:?}");
    assert!(first.group.snapshot_bytes_sent() < BYTES / 2);
    for node in 1..=4 {
        assert_eq!(staged(&cluster, node), Vec::<String>::new(), "node {node}");
    }
    cluster.assert_healthy();
}

/// The deposed leader has an uncommitted change of membership and unanswered proposals. Its log ends either before or
/// after the snapshot's index.
#[tokio::test(start_paused = true)]
async fn snapshot_replaces_the_uncommitted_entries_of_a_deposed_leader() {
    for proposals in [1, 40] {
        let cluster = Cluster::with_config(314, 3, slow_config()).await;
        cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
        let old = cluster.lead(1).await;
        let committed = cluster.converge(1).await;
        let deposed = old.group.status().leader;
        let others: Vec<NodeId> = (1..=3).filter(|node| *node != deposed).collect();
        cluster.network.isolate(deposed, &others);

        let wait = Duration::from_millis(10);
        let added = old.group.add_learner(4, "node-4:7234".to_string());
        assert!(timeout(wait, added).await.is_err());
        let lost = (1..=proposals).map(|number| old.propose(number, put(3, "lost", b"1")));
        assert!(timeout(wait, join_all(lost)).await.is_err());
        assert_eq!(old.group.status().last_index, committed + 1 + proposals);

        let mut shard = cluster.lead(1).await;
        write_rounds(&mut shard, 3).await;
        let index = shard.group.applied();
        cluster
            .until("purging", |_| shard.group.status().purged_index >= index)
            .await;
        cluster.network.heal();
        cluster
            .until("the installation", |cluster| !cluster.installs().is_empty())
            .await;

        shard.put(3, "after", b"1").await.expect("a decision");
        cluster.converge(1).await;
        assert_eq!(cluster.installs().len(), 1);
        assert_eq!(cluster.value(deposed, 3, "lost"), None);
        assert_eq!(old.group.status().learners, Vec::<NodeId>::new());
        cluster.assert_healthy();
    }
}

/// Cuts the receiver's power after each of its changes to the disk.
#[tokio::test(start_paused = true)]
async fn receiving_and_installing_a_snapshot_is_crash_safe() {
    for changes in 0..200 {
        let mut cluster = Cluster::with_config(315, 2, config()).await;
        cluster.create(1, extent(0, 1024), &[1]).await;
        let mut shard = cluster.lead(1).await;
        shard.put(3, "before", b"1").await.expect("a decision");
        cluster.groups(2).create_empty(1).await.expect("created");
        cluster.node(2).vfs.cut_power_after(changes);
        let added = shard.group.add_learner(2, "node-2:7234".to_string()).await;
        added.expect("a learner");
        sleep(Duration::from_secs(3)).await;

        let was_cut = !cluster.node(2).vfs.has_power();
        cluster.restart(2).await;
        let has_rows = cluster.value(2, 3, "before").is_some();
        assert_eq!(cluster.group(2, 1).applied() > 0, has_rows, "after {changes} changes");
        shard.put(3, "after", b"1").await.expect("a decision");
        cluster.converge(1).await;
        if !was_cut {
            assert!(has_rows);
            return;
        }
    }
    panic!("the power was cut in every round");
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_cannot_replace_a_transfer() {
    let (cluster, _) = transferring(308).await;
    // The request has the vote of term 0.
    let open = frame::request(Kind::SnapshotOpen, 1, &stream_open(&cluster));
    let response = cluster.groups(RECEIVER).handle(1, Lane::Snapshot, open).await;
    let response: SnapshotResponse = frame::decode_response(response).expect("a response");
    assert_eq!(response.rejection, "the sender no longer leads");
    assert_sent_once(&cluster).await;
}

bristlecone_runtime::must_detect!(deposed_leader_cannot_replace_a_transfer, DeposedLeaderOpensTransfer);

#[tokio::test(start_paused = true)]
async fn transfer_stalls_if_its_sender_is_silent_or_delivers_nothing() {
    let cluster = Cluster::with_config(309, 4, config()).await;
    cluster.create(1, extent(0, 1024), &[1, 2, 3]).await;
    let snapshots = &cluster.groups(RECEIVER).node.snapshots;
    let is_stalled = |applied| {
        let report = snapshots.report(1, applied, &cluster.config);
        report.incoming.map(|incoming| incoming.is_stalled)
    };
    snapshots.open(1, &stream_open(&cluster)).await.expect("opened");

    // The seconds that pass, the transfer that is then renewed, and the outcome.
    for (seconds, renewed, expected) in [
        (3, 0, false),
        (2, 0, true),
        (0, 7, false),
        (25, 7, false),
        (10, 7, true),
    ] {
        sleep(Duration::from_secs(seconds)).await;
        snapshots.renew(1, renewed);
        assert_eq!(is_stalled(0), Some(expected), "after {seconds} seconds");
    }

    // A transfer that has worked for 40 seconds is worth a longer wait.
    send_file(snapshots, 0, false).await.expect("the first file");
    for (seconds, expected) in [(9, false), (2, true)] {
        sleep(Duration::from_secs(seconds)).await;
        assert_eq!(is_stalled(0), Some(expected), "after {seconds} seconds");
    }

    // The replica has overtaken the snapshot. The report leaves it out, but changes nothing.
    assert_eq!(is_stalled(100), None);
    assert_eq!(is_stalled(0), Some(true));
    snapshots.abort_overtaken(1, 100);
    assert_eq!(staged(&cluster, RECEIVER), Vec::<String>::new());
}
