//! Nodes with a log: restarts are accepted, and copies of their disks are not.

use std::path::PathBuf;

use bristlecone_proto::node::Refusal;
use bristlecone_runtime::Entropy;
use bristlecone_storage::log::{Log, LogOptions};
use bristlecone_storage::vfs::ModelVfs;
use tokio::time::sleep;

use super::*;
use crate::history::OWN_RUNS_MAX;

/// Long enough for a tick to be counted, reported and stored.
const TICKS: Duration = Duration::from_millis(3_500);

/// The disk of a node.
struct Disk {
    node_id: u64,
    files: ModelVfs,
    starts: u64,
}

impl Disk {
    fn new(node_id: u64) -> Self {
        Self {
            node_id,
            files: ModelVfs::new(node_id),
            starts: 0,
        }
    }

    fn copy(&self) -> Self {
        let files = self.files.fork(7);
        files.crash();
        Self { files, ..*self }
    }

    /// Starts a process that listens on `host`.
    async fn start(&mut self, model: &Model, host: &str) -> Node {
        self.starts += 1;
        let me = Identity {
            incarnation: self.starts,
            boot: rand::random(),
            ..identity(self.node_id)
        };
        let address = format!("{host}:1");
        let node = Node::start_as(&Net::Model(model.clone()), host, me, Some(&address)).await;
        let options = LogOptions {
            segment_bytes: 256 << 10,
            spare_segments: 1,
            ..LogOptions::default()
        };
        let files = Arc::new(self.files.clone());
        let log = Log::open(files, PathBuf::from("/log"), options, &node.tasks, &RandomEntropy)
            .await
            .expect("a log");
        // The tombstone of a removed replica shares the log.
        log.save_vote((1 << 63) | 2, Bytes::from_static(b"\xff"), Box::new(drop));
        node.peers.load_history(&log, &address, None).expect("decodable");
        node.peers.open();
        node
    }

    async fn cut_power(&self, node: Node) {
        node.tasks.stop();
        self.files.crash();
        sleep(Duration::from_millis(5)).await;
    }
}

/// Returns the code with which `other` would reject `node`.
async fn refusal(node: &Node, other: &Node) -> Option<Refusal> {
    match node.peers.probe(&other.address, Duration::from_secs(1)).await {
        ProbeResult::Accepted { .. } => None,
        ProbeResult::Refused { code, .. } => Some(code),
        found => panic!("{found:?}"),
    }
}

async fn connect(one: &Node, other: &Node) {
    eventually(one.add_peer(other), other.policy.identity.node_id, "hello").await;
}

#[tokio::test(start_paused = true)]
async fn power_cuts_and_moves_never_look_like_a_copy() {
    let model = Model::new(3);
    let mut disk = Disk::new(1);
    let two = Disk::new(2).start(&model, "n2").await;
    for round in 0..3 * OWN_RUNS_MAX as u64 {
        disk.files.set_sync_delay(Duration::from_millis(3));
        let one = disk.start(&model, &format!("host{}", round % 3)).await;
        assert_eq!(refusal(&one, &two).await, None, "round {round}");
        drop(one.add_peer(&two).peers.notify(2, hint(round)));
        // Cut the power at about the time when the run, or its first tick, is written.
        sleep(Duration::from_millis(round % 12 + if round % 5 == 0 { 995 } else { 0 })).await;
        disk.cut_power(one).await;
    }
}

#[tokio::test(start_paused = true)]
async fn rejects_an_older_copy_after_any_number_of_restarts() {
    let model = Model::new(3);
    let mut disk = Disk::new(1);
    let mut other_disk = Disk::new(2);
    let one = disk.start(&model, "n1").await;
    let two = other_disk.start(&model, "n2").await;
    connect(&one, &two).await;
    let mut copied = disk.copy();
    sleep(TICKS).await;
    disk.cut_power(one).await;
    other_disk.cut_power(two).await;
    for _ in 0..2 * OWN_RUNS_MAX {
        let copy = copied.start(&model, "copy").await;
        copied.cut_power(copy).await;
    }
    let copy = copied.start(&model, "copy").await;
    let two = other_disk.start(&model, "n2").await;
    assert_eq!(refusal(&copy, &two).await, Some(Refusal::OlderCopy));
    assert!(matches!(
        copy.add_peer(&two).ask(2, "hello").await,
        Err(PeerError::Refused(_))
    ));
    assert_eq!(two.peers.address(1), None);
    connect(&disk.start(&model, "n1").await, &two).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_from_just_before_an_orderly_stop_is_older() {
    let model = Model::new(3);
    let mut disk = Disk::new(1);
    let one = disk.start(&model, "n1").await;
    let two = Disk::new(2).start(&model, "n2").await;
    connect(&one, &two).await;
    let mut copied = disk.copy();
    one.peers.tick_now();
    sleep(Duration::from_millis(50)).await;
    disk.cut_power(one).await;
    assert_eq!(
        refusal(&copied.start(&model, "n1").await, &two).await,
        Some(Refusal::OlderCopy)
    );
}

#[tokio::test(start_paused = true)]
async fn snapshots_from_different_moments_form_a_cluster_that_never_mixes_with_the_original() {
    let model = Model::new(3);
    let mut disk = Disk::new(1);
    let mut other_disk = Disk::new(2);
    let one = disk.start(&model, "n1").await;
    let two = other_disk.start(&model, "n2").await;
    connect(&one, &two).await;
    let mut first = disk.copy();
    sleep(TICKS).await;
    let mut second = other_disk.copy();
    sleep(TICKS).await;
    // The copied cluster works both at new addresses and at the same addresses in another network.
    let elsewhere = Model::new(4);
    connect(
        &first.copy().start(&elsewhere, "n1").await,
        &second.copy().start(&elsewhere, "n2").await,
    )
    .await;
    let copy_one = first.start(&model, "c1").await;
    let copy_two = second.start(&model, "c2").await;
    connect(&copy_one, &copy_two).await;
    disk.cut_power(one).await;
    assert_eq!(refusal(&copy_one, &two).await, Some(Refusal::Fork));
    assert_eq!(refusal(&two, &copy_one).await, Some(Refusal::Fork));
    connect(&disk.start(&model, "n1").await, &two).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_only_seen_the_copy_is_cut_off_from_the_others() {
    let model = Model::new(3);
    let mut disk = Disk::new(1);
    let one = disk.start(&model, "n1").await;
    let two = Disk::new(2).start(&model, "n2").await;
    let three = Disk::new(3).start(&model, "n3").await;
    connect(&one, &two).await;
    connect(&two, &three).await;
    connect(&three, &two).await;
    let mut copied = disk.copy();
    sleep(TICKS).await;
    connect(&copied.start(&model, "copy").await, &three).await;
    sleep(TICKS).await;
    assert!(matches!(settled(&three, 2, "hello").await, Err(PeerError::Refused(why)) if why.contains("of node 1")));
    assert_eq!(refusal(&one, &three).await, Some(Refusal::Superseded));
    assert!(one.ask(2, "hello").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn starting_node_waits_for_the_original_before_accepting_a_moved_peer() {
    let model = Model::new(3);
    let mut disk = Disk::new(1);
    let mut other_disk = Disk::new(2);
    let one = disk.start(&model, "n1").await;
    let two = other_disk.start(&model, "n2").await;
    connect(&one, &two).await;
    sleep(TICKS).await;
    disk.cut_power(one).await;
    other_disk.cut_power(two).await;
    let moved = disk.copy().start(&model, "moved").await;
    sleep(TICKS).await;
    let two = other_disk.start(&model, "n2").await;
    assert_eq!(refusal(&moved, &two).await, Some(Refusal::NotYet));
    connect(&moved, &two).await;
    assert_eq!(two.peers.address(1).as_deref(), Some("moved:1"));
}

#[tokio::test(start_paused = true)]
async fn probe_distinguishes_duplicates_paused_processes_and_other_servers() {
    use tokio::io::AsyncReadExt;
    let model = Model::new(3);
    let time = Duration::from_millis(500);
    let mut disk = Disk::new(1);
    let one = disk.start(&model, "n1").await;
    sleep(TICKS).await;
    let copy = disk.copy().start(&model, "copy").await;
    assert_eq!(
        copy.peers.probe("n1:1", time).await,
        ProbeResult::Duplicate {
            is_older: true,
            is_connected: false
        }
    );
    assert_eq!(copy.peers.probe("copy:1", time).await, ProbeResult::Nothing);
    one.tasks.pause();
    assert_eq!(copy.peers.probe("n1:1", time).await, ProbeResult::Hung);
    let mut listener = model.host("other").listen("other:1").await.expect("free");
    tokio::spawn(async move {
        listener
            .accept()
            .await
            .expect("probed")
            .0
            .read_to_end(&mut Vec::new())
            .await
    });
    assert_eq!(copy.peers.probe("other:1", time).await, ProbeResult::Nothing);
}

#[derive(Debug)]
struct RandomEntropy;

impl Entropy for RandomEntropy {
    fn next(&self) -> u128 {
        rand::random()
    }
}
