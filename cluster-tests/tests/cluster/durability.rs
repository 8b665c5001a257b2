//! Corruption on one node never loses an acknowledged write, and removing a node never breaks a quorum.
//!
//! `BRISTLECONE_FULL=1` applies every kind of corruption to every file, with a log of two segments.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::{META_GROUP, leader_of};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::node::{Location, StartMode};
use bristlecone_cluster_tests::wait::{TIMEOUT, sleep_for, until};
use bristlecone_storage::vfs::RealVfs;
use bristlecone_storage::vfs::corruption::{CorruptionKind, Image};
use bristlecone_tier::tier;
use tokio::time::Instant;
use tonic::Code;

use super::{assert_success, wait_cli_error};

const INTACT: usize = 1;
const CORRUPTED: usize = 2;
const LAGGING: usize = 3;

/// Orders in which to start the nodes. The first two are dangerous, because the corrupted and the lagging node hold an
/// election before the intact node starts.
const ORDERS: [[usize; 3]; 3] = [
    [CORRUPTED, LAGGING, INTACT],
    [LAGGING, CORRUPTED, INTACT],
    [INTACT, CORRUPTED, LAGGING],
];

/// A stopped cluster in which the last writes are on two nodes only.
struct Scenario {
    cluster: Cluster,
    /// Ids of the workflows whose starts were acknowledged.
    started: Vec<String>,
    /// A copy of each node's data directory, indexed by node number minus one.
    images: Vec<Image>,
    /// The corrupted node's data directory, captured after an earlier run.
    earlier_run: Image,
    /// The corrupted node's log, captured before the last writes.
    earlier_log: Image,
}

impl Scenario {
    async fn prepare(two_segments: bool) -> Self {
        let mut cluster = Cluster::start("at-rest", 3).await;
        let data = cluster.node(CORRUPTED).data_dir();
        let mut started = Vec::new();
        let mut earlier_run = None;
        // Each stop flushes a table and a blob file.
        for run in ["first", "second"] {
            started.extend(start_workflows(&cluster.addresses(), run, 10, 5_000).await);
            assert!(cluster.node(CORRUPTED).stop().await.success());
            earlier_run.get_or_insert_with(|| capture(&data));
            cluster.node(CORRUPTED).start().expect("spawn the server");
            cluster.wait_healthy().await;
        }
        if two_segments {
            started.extend(start_workflows(&cluster.addresses(), "large", 70, 1_000_000).await);
        }
        // Retry the copy, because the node may rename a new spare segment in the background.
        let earlier_log = until("a copy of the log", || async {
            Image::capture(&RealVfs, &data.join("log"))
        });
        let earlier_log = earlier_log.await;
        cluster.node(LAGGING).kill();
        let majority = [cluster.address(INTACT), cluster.address(CORRUPTED)];
        started.extend(start_workflows(&majority, "last", 100, 1_000).await);
        cluster.node(CORRUPTED).kill();
        cluster.node(INTACT).kill();
        let images = (1..=3)
            .map(|number| capture(&cluster.node(number).data_dir()))
            .collect();
        Self {
            cluster,
            started,
            images,
            earlier_run: earlier_run.expect("at least one run was captured"),
            earlier_log,
        }
    }

    fn files(&self) -> Vec<PathBuf> {
        self.images[CORRUPTED - 1].paths()
    }

    fn file(&self, name_part: &str) -> PathBuf {
        self.files()
            .into_iter()
            .rfind(|path| name(path).contains(name_part))
            .expect("a matching file exists")
    }

    /// Returns the newest log segment, which is the last segment that has changed and that starts with data. The second
    /// condition excludes spare segments, which are blank.
    fn newest_segment(&self) -> PathBuf {
        let changed = self.images[CORRUPTED - 1].changed_since(&self.earlier_log);
        let is_used = |path: &PathBuf| {
            fs::read(path)
                .expect("readable")
                .iter()
                .take(512)
                .any(|byte| *byte != 0)
        };
        changed
            .into_iter()
            .filter(|path| name(path).ends_with(".seg"))
            .rfind(is_used)
            .expect("a segment")
    }

    /// Runs one case from the saved state, and returns whether the corrupted node refused to run.
    async fn run(&mut self, corruption: CorruptionKind, path: &Path, order: [usize; 3]) -> bool {
        let case = format!("{corruption:?} of {}, started in the order {order:?}", name(path));
        let begun = Instant::now();
        for (number, image) in (1..).zip(&self.images) {
            image
                .restore(&RealVfs, &self.cluster.node(number).data_dir())
                .expect("restored");
        }
        let node = self.cluster.node(CORRUPTED);
        let older = if path.starts_with(node.data_dir().join("log")) {
            &self.earlier_log
        } else {
            &self.earlier_run
        };
        corruption.apply(&RealVfs, path, older).expect("corrupt the file");

        let [first, second, last] = order;
        self.cluster.node(first).start().expect("spawn the server");
        self.cluster.node(second).start().expect("spawn the server");
        let mut refuses = !self.wait_serves_or_exits(path, &case).await;
        if refuses {
            // Restart the node, as a process supervisor would. It must fail again: the first start must not have hidden
            // the corruption.
            self.cluster.node(CORRUPTED).start().expect("spawn the server");
            assert!(
                !self.wait_serves_or_exits(path, &case).await,
                "{case}: the second start succeeded"
            );
        }
        self.cluster.node(last).start().expect("spawn the server");
        let api = Api::new(&[self.cluster.address(LAGGING), self.cluster.address(INTACT)]);
        for id in &self.started {
            api.describe(id)
                .await
                .unwrap_or_else(|status| panic!("{case}: {id} is lost: {status}"));
        }
        refuses = refuses || !self.wait_serves_or_exits(path, &case).await;
        self.cluster.kill_all();
        println!(
            "{case}: {} ({:.1?})",
            if refuses { "refused" } else { "recovered" },
            begun.elapsed()
        );
        refuses
    }

    /// Waits until the corrupted node either serves every workflow, or exits with an error that names the file. Returns
    /// `true` in the first case.
    async fn wait_serves_or_exits(&mut self, path: &Path, case: &str) -> bool {
        let api = Api::once(&self.cluster.address(CORRUPTED));
        let node = self.cluster.node(CORRUPTED);
        let deadline = Instant::now() + TIMEOUT;
        for id in &self.started {
            loop {
                if let Some(status) = node.exit_status() {
                    let log = node.log();
                    let is_named = log
                        .lines()
                        .rev()
                        .take(5)
                        .any(|line| line.contains(&*path.to_string_lossy()));
                    assert!(
                        !status.success() && is_named,
                        "{case}: the node exited ({status}) without naming the file"
                    );
                    return false;
                }
                match api.history(id, "").await {
                    Ok(_) => break,
                    Err(status) => {
                        assert_ne!(status.code(), Code::NotFound, "{case}: {id} is lost: {status}");
                        assert!(
                            Instant::now() < deadline,
                            "{case}: the node neither serves nor exits: {status}"
                        );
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
    path.file_name()
        .expect("the path has a file name")
        .to_string_lossy()
        .into_owned()
}

async fn start_workflows(addresses: &[String], prefix: &str, count: usize, input_bytes: usize) -> Vec<String> {
    let api = Api::new(addresses);
    let ids: Vec<String> = (0..count).map(|number| format!("{prefix}-{number}")).collect();
    for id in &ids {
        api.start(id, "Kept", "unpolled", &"x".repeat(input_bytes), id)
            .await
            .expect("started");
    }
    ids
}

#[tier(long, idle)]
async fn corruption_on_one_node_loses_no_acknowledged_write() {
    let full = is_full();
    let mut scenario = Scenario::prepare(full).await;
    let data = scenario.cluster.node(CORRUPTED).data_dir();
    let segment = scenario.newest_segment();
    let log = data.join("log");
    let state = data.join("state");
    let cases = [
        (CorruptionKind::ZeroStart, segment.clone(), true),
        (CorruptionKind::TruncateHalf, segment.clone(), true),
        (CorruptionKind::OlderCopy, segment, true),
        (CorruptionKind::Remove, log.clone(), true),
        (CorruptionKind::Remove, data.join("log.mark"), true),
        (CorruptionKind::TruncateHalf, scenario.file("MANIFEST-"), false),
        (CorruptionKind::Remove, state.clone(), false),
        (CorruptionKind::OlderCopy, data.join("identity"), false),
    ];
    for (number, (corruption, path, refuses)) in cases.into_iter().enumerate() {
        assert_eq!(
            scenario.run(corruption, &path, ORDERS[number % 2]).await,
            refuses,
            "{corruption:?} of {}",
            path.display()
        );
    }
    if full {
        let mut orders = ORDERS.into_iter().cycle();
        for path in scenario.files().into_iter().chain([log, state]) {
            for corruption in CorruptionKind::ALL {
                scenario
                    .run(corruption, &path, orders.next().expect("the cycle is infinite"))
                    .await;
            }
        }
    }
}

#[tier(ci, idle)]
async fn rejects_removal_that_would_break_a_quorum() {
    // With a shard for each node, none splits.
    let mut cluster = Cluster::unstarted("quorum", 5);
    cluster.node(1).flags.push("--test-shards=5".into());
    cluster.start_all();
    cluster.wait_healthy().await;
    let started = start_workflows(&cluster.addresses(), "kept", 12, 10).await;
    // Once placement has settled, pick two replicas of one shard.
    let (shard, down) = until("five meta group voters and balanced replicas", || async {
        let status = cluster.status().await?;
        let voters = |group| leader_of(&status, group).map_or_default(|(_, group)| group.voters.clone());
        let held = |node: &u64| {
            status
                .shards
                .iter()
                .filter(|shard| shard.replicas.contains(node))
                .count()
        };
        anyhow::ensure!(voters(META_GROUP).len() == 5 && voters(META_GROUP).iter().all(|node| held(node) == 3));
        anyhow::ensure!(
            status
                .shards
                .iter()
                .all(|shard| shard.replicas.len() == 3 && voters(shard.group_id) == shard.replicas)
        );
        let shard = &status.shards[0];
        let holders = cluster
            .numbers()
            .into_iter()
            .filter(|number| shard.replicas.contains(&cluster.id_in_status(&status, *number)));
        Ok((shard.group_id, holders.take(2).collect::<Vec<_>>()))
    })
    .await;
    let up = cluster
        .numbers()
        .into_iter()
        .find(|number| !down.contains(number))
        .expect("three nodes stay up");
    let names: Vec<String> = down.iter().map(|number| format!("n{number}")).collect();

    cluster.node(down[0]).kill();
    wait_cli_error(
        &cluster,
        up,
        &["remove", &names[1], "--force"],
        &format!("shard {shard}"),
    )
    .await;
    cluster.node(down[1]).kill();
    for name in &names {
        wait_cli_error(&cluster, up, &["remove", name], &format!("shard {shard}")).await;
    }
    // Only three of the five meta group voters are up, so removing one of them would break the quorum. No flag
    // overrides that check.
    let last_voter = format!("n{up}");
    wait_cli_error(
        &cluster,
        up,
        &["remove", &last_voter, "--force", "--accept-data-loss"],
        "the metadata group",
    )
    .await;

    cluster.node(down[0]).start().expect("spawn the server");
    let api = Api::new(&[cluster.address(up)]);
    for id in &started {
        api.describe(id)
            .await
            .expect("the shard is back with two of its three replicas");
    }
    cluster.node(down[0]).kill();
    until("the removal", || async {
        // The meta group may be electing a leader.
        let output = cluster.cli(up, &["remove", &names[1], "--force", "--accept-data-loss"]);
        let said = super::stdout(&output) + &super::stderr(&output);
        if said.contains("was removed") {
            Ok(())
        } else {
            Err(said)
        }
    })
    .await;
}

#[tier(long, idle)]
async fn failed_join_does_not_prevent_a_quorum() {
    let mut cluster = Cluster::start("ghost", 3).await;
    let seeds = vec![cluster.node(1).location.internal.clone()];
    let ghost = cluster.create(Location::local(), StartMode::Join { seeds });
    // The node is assigned an id, and then fails to store it.
    fs::create_dir_all(cluster.node(ghost).data_dir().join("identity.new")).expect("created");
    cluster.node(ghost).start().expect("spawn the server");
    assert!(!cluster.node(ghost).wait_for_exit().await.success());
    assert!(assert_success(&cluster.cli(1, &["members"])).contains("n4"));

    cluster.kill_all();
    for number in [1, 2] {
        cluster.node(number).start().expect("spawn the server");
    }
    start_workflows(&[cluster.address(1), cluster.address(2)], "after", 12, 10).await;
}
