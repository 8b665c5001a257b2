//! Corruption on one node never loses an acknowledged write, and removing a node never breaks a quorum.
//!
//! `BRISTLECONE_FULL=1` applies every kind of corruption to every file, with a log of two segments.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::{META_GROUP, RECOVERY_TIMEOUT, leader_of};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::node::{Location, StartMode};
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_cluster_tests::{Cluster, until};
use bristlecone_storage::vfs::RealVfs;
use bristlecone_storage::vfs::corruption::{CorruptionKind, Image};
use tokio::time::Instant;
use tonic::Code;

use super::{done, refused};

const INTACT: usize = 1;
const DAMAGED: usize = 2;
const LAGGING: usize = 3;

/// Start orders. The first two are the dangerous ones: the other nodes hold an election before the intact node starts.
const ORDERS: [[usize; 3]; 3] = [[DAMAGED, LAGGING, INTACT], [LAGGING, DAMAGED, INTACT], [INTACT, DAMAGED, LAGGING]];

/// A stopped cluster in which the last writes are on two nodes only.
struct Scene {
    cluster: Cluster,
    /// Ids of the workflows whose starts were acknowledged.
    started: Vec<String>,
    /// The data directories, by node number minus one.
    images: Vec<Image>,
    /// The corrupted node's data directory, captured after an earlier run.
    earlier_run: Image,
    /// The corrupted node's log, captured before the last writes.
    earlier_log: Image,
}

impl Scene {
    async fn set(two_segments: bool) -> Self {
        let mut cluster = Cluster::start("at-rest", 3).await;
        let data = cluster.node(DAMAGED).data_dir();
        let mut started = Vec::new();
        let mut earlier_run = None;
        // Each stop flushes a table and a blob file.
        for run in ["first", "second"] {
            started.extend(start_workflows(&cluster.addresses(), run, 10, 5_000).await);
            assert!(cluster.node(DAMAGED).stop().await.success());
            earlier_run.get_or_insert_with(|| capture(&data));
            cluster.node(DAMAGED).start().expect("the program starts");
            cluster.wait_healthy().await;
        }
        if two_segments {
            started.extend(start_workflows(&cluster.addresses(), "large", 70, 1_000_000).await);
        }
        // The spare segment is created in the background, under another name.
        let earlier_log =
            until("a copy of the log", RECOVERY_TIMEOUT, || async { Image::capture(&RealVfs, &data.join("log")) });
        let earlier_log = earlier_log.await;
        cluster.node(LAGGING).kill();
        let majority = [cluster.address(INTACT), cluster.address(DAMAGED)];
        started.extend(start_workflows(&majority, "last", 100, 1_000).await);
        cluster.node(DAMAGED).kill();
        cluster.node(INTACT).kill();
        let images = (1..=3).map(|number| capture(&cluster.node(number).data_dir())).collect();
        Self { cluster, started, images, earlier_run: earlier_run.expect("there were runs"), earlier_log }
    }

    fn files(&self) -> Vec<PathBuf> {
        self.images[DAMAGED - 1].paths()
    }

    fn file(&self, name_part: &str) -> PathBuf {
        self.files().into_iter().rfind(|path| name(path).contains(name_part)).expect("there is such a file")
    }

    /// Returns the newest log segment: the last one that changed and starts with data. Spare segments are blank.
    fn newest_segment(&self) -> PathBuf {
        let changed = self.images[DAMAGED - 1].changed_since(&self.earlier_log);
        let is_used = |path: &PathBuf| fs::read(path).expect("readable").iter().take(512).any(|byte| *byte != 0);
        changed.into_iter().filter(|path| name(path).ends_with(".seg")).rfind(is_used).expect("a segment")
    }

    /// Runs one case from the saved state, and returns whether the corrupted node refused to run.
    async fn run(&mut self, damage: CorruptionKind, path: &Path, order: [usize; 3]) -> bool {
        let case = format!("{damage:?} of {}, started in the order {order:?}", name(path));
        let begun = Instant::now();
        for (number, image) in (1..).zip(&self.images) {
            image.restore(&RealVfs, &self.cluster.node(number).data_dir()).expect("restored");
        }
        let node = self.cluster.node(DAMAGED);
        let older = if path.starts_with(node.data_dir().join("log")) { &self.earlier_log } else { &self.earlier_run };
        damage.apply(&RealVfs, path, older).expect("damaged");

        let [first, second, last] = order;
        self.cluster.node(first).start().expect("the program starts");
        self.cluster.node(second).start().expect("the program starts");
        let mut refuses = !self.serves_or_names(path, &case).await;
        if refuses {
            // Restart it, as a supervisor would. The first attempt must not have hidden the corruption.
            self.cluster.node(DAMAGED).start().expect("the program starts");
            assert!(!self.serves_or_names(path, &case).await, "{case}: the second start was not refused");
        }
        self.cluster.node(last).start().expect("the program starts");
        let api = Api::new(&[self.cluster.address(LAGGING), self.cluster.address(INTACT)]);
        for id in &self.started {
            api.describe(id).await.unwrap_or_else(|status| panic!("{case}: {id} is lost: {status}"));
        }
        refuses = refuses || !self.serves_or_names(path, &case).await;
        self.cluster.kill_all();
        println!("{case}: {} ({:.1?})", if refuses { "refused" } else { "recovered" }, begun.elapsed());
        refuses
    }

    /// Waits until the corrupted node has served every workflow (true), or has exited and named the file (false).
    async fn serves_or_names(&mut self, path: &Path, case: &str) -> bool {
        let api = Api::once(&self.cluster.address(DAMAGED));
        let node = self.cluster.node(DAMAGED);
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        for id in &self.started {
            loop {
                if let Some(status) = node.exit_status() {
                    let log = node.log();
                    let is_named = log.lines().rev().take(5).any(|line| line.contains(&*path.to_string_lossy()));
                    assert!(!status.success() && is_named, "{case}: the node ended ({status}) without naming it");
                    return false;
                }
                match api.history(id, "").await {
                    Ok(_) => break,
                    Err(status) => {
                        assert_ne!(status.code(), Code::NotFound, "{case}: {id} is lost: {status}");
                        assert!(Instant::now() < deadline, "{case}: the node neither serves nor exits: {status}");
                        sleep_for(Duration::from_millis(50)).await;
                    }
                }
            }
        }
        true
    }
}

fn capture(dir: &Path) -> Image {
    Image::capture(&RealVfs, dir).expect("the node is stopped")
}

fn name(path: &Path) -> String {
    path.file_name().expect("it has a name").to_string_lossy().into_owned()
}

async fn start_workflows(addresses: &[String], prefix: &str, count: usize, input_bytes: usize) -> Vec<String> {
    let api = Api::new(addresses);
    let ids: Vec<String> = (0..count).map(|number| format!("{prefix}-{number}")).collect();
    for id in &ids {
        api.start(id, "Kept", "unpolled", &"x".repeat(input_bytes), id).await.expect("started");
    }
    ids
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_to_one_node_loses_no_acknowledged_write() {
    let full = is_full();
    let mut scene = Scene::set(full).await;
    let data = scene.cluster.node(DAMAGED).data_dir();
    let (segment, log, state) = (scene.newest_segment(), data.join("log"), data.join("state"));
    let cases = [
        (CorruptionKind::ZeroStart, segment.clone(), true),
        (CorruptionKind::TruncateHalf, segment.clone(), true),
        (CorruptionKind::OlderCopy, segment, true),
        (CorruptionKind::Remove, log.clone(), true),
        (CorruptionKind::Remove, data.join("log.mark"), true),
        (CorruptionKind::TruncateHalf, scene.file("MANIFEST-"), true),
        (CorruptionKind::Remove, state.clone(), true),
        (CorruptionKind::OlderCopy, data.join("identity"), false),
    ];
    for (number, (damage, path, refuses)) in cases.into_iter().enumerate() {
        assert_eq!(scene.run(damage, &path, ORDERS[number % 2]).await, refuses, "{damage:?} of {}", path.display());
    }
    if full {
        let mut orders = ORDERS.into_iter().cycle();
        for path in scene.files().into_iter().chain([log, state]) {
            for damage in CorruptionKind::ALL {
                scene.run(damage, &path, orders.next().expect("it is endless")).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_would_break_a_quorum_is_refused() {
    let mut cluster = Cluster::start("quorum", 5).await;
    let started = start_workflows(&cluster.addresses(), "kept", 12, 10).await;
    // Once placement has settled, pick two replicas of one shard.
    let (shard, down) = until("five voters of the metadata and spread replicas", RECOVERY_TIMEOUT, || async {
        let status = cluster.status().await?;
        let voters = |group| leader_of(&status, group).map(|(_, group)| group.voters.clone()).unwrap_or_default();
        let held = |node: &u64| status.shards.iter().filter(|shard| shard.replicas.contains(node)).count();
        anyhow::ensure!(
            voters(META_GROUP).len() == 5 && voters(META_GROUP).iter().all(|node| (1..=2).contains(&held(node)))
        );
        anyhow::ensure!(
            status.shards.iter().all(|shard| shard.replicas.len() == 3 && voters(shard.group_id) == shard.replicas)
        );
        let shard = &status.shards[0];
        let holders = cluster
            .numbers()
            .into_iter()
            .filter(|number| shard.replicas.contains(&cluster.id_in_status(&status, *number)));
        Ok((shard.group_id, holders.take(2).collect::<Vec<_>>()))
    })
    .await;
    let up = cluster.numbers().into_iter().find(|number| !down.contains(number)).expect("three stay");
    let names: Vec<String> = down.iter().map(|number| format!("n{number}")).collect();

    cluster.node(down[0]).kill();
    refused(&cluster.cli(up, &["remove", &names[1], "--force"]), &format!("shard {shard}"));
    cluster.node(down[1]).kill();
    for name in &names {
        refused(&cluster.cli(up, &["remove", name]), &format!("shard {shard}"));
    }
    // Only three of the five meta group voters are up. No flag overrides that check.
    let last_voter = cluster.cli(up, &["remove", &format!("n{up}"), "--force", "--accept-data-loss"]);
    refused(&last_voter, "the metadata group");

    cluster.node(down[0]).start().expect("the program starts");
    let api = Api::new(&[cluster.address(up)]);
    for id in &started {
        api.describe(id).await.expect("the shard is back with two of its three replicas");
    }
    cluster.node(down[0]).kill();
    until("the removal", RECOVERY_TIMEOUT, || async {
        // The metadata group may be electing a leader.
        let output = cluster.cli(up, &["remove", &names[1], "--accept-data-loss"]);
        let said = super::stdout(&output) + &super::stderr(&output);
        if said.contains("is removed") || said.contains("was removed") { Ok(()) } else { Err(said) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_that_never_came_up_does_not_keep_a_quorum_from_leading() {
    let mut cluster = Cluster::start("ghost", 3).await;
    let seeds = vec![cluster.node(1).location.internal.clone()];
    let ghost = cluster.create(Location::local(), StartMode::Join { seeds });
    // The node is assigned an id, and then fails to store it.
    fs::create_dir_all(cluster.node(ghost).data_dir().join("identity.new")).expect("created");
    cluster.node(ghost).start().expect("the program starts");
    assert!(!cluster.node(ghost).wait_for_exit(RECOVERY_TIMEOUT).await.success());
    assert!(done(&cluster.cli(1, &["members"])).contains("n4"));

    cluster.kill_all();
    for number in [1, 2] {
        cluster.node(number).start().expect("the program starts");
    }
    start_workflows(&[cluster.address(1), cluster.address(2)], "after", 12, 10).await;
}
