//! The soak test: applications see nothing of random operator actions and faults, or of a restore at the end.
//!
//! The cluster is secured, holds data, has a memory limit, and backs up and archives to S3. `scripts/soak` sets the
//! duration, the amount of data and the seed. Without those, the test performs one short round on little data.

mod actions;
mod applications;
mod data;
mod lasting;
mod watchers;
mod zones;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::api::{Api, NAMESPACE, check_history, result};
use bristlecone_cluster_tests::backup::{self, Backups};
use bristlecone_cluster_tests::balancer::Balancer;
use bristlecone_cluster_tests::cluster::leader_of;
use bristlecone_cluster_tests::mode::{self, setting};
use bristlecone_cluster_tests::wait::{TIMEOUT, until_limit};
use bristlecone_cluster_tests::{Cluster, ObjectStore, archival, disk};
use bristlecone_proto::record::member::State;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, ListArchivedWorkflowExecutionsRequest,
};
use bristlecone_tier::tier;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::applications::{Applications, Transfers};

const NODES_MIN: usize = 3;
const NODES_MAX: usize = 6;
const MEMORY_LIMIT_MIB: u64 = 1024;
/// Longer than any fault delays a client, which could otherwise find its workflow purged.
const RETENTION: Duration = Duration::from_secs(40);

struct Soak {
    applications: Applications,
    balancer: Balancer,
    cluster: Cluster,
    backups: Backups,
    store: ObjectStore,
    random: StdRng,
    /// The size of one copy of the data.
    megabytes: u64,
    /// The longest time for which a node is down or frozen, or the applications are idle.
    pause_ms_max: u64,
    /// Whether the last change of the cluster's size added nodes.
    has_grown: bool,
    peak_mib: u64,
}

#[tier(long, slow, needs(go_sdk, haproxy, minio, python_sdk, root))]
async fn applications_see_nothing_of_operations_and_faults() {
    let duration = Duration::from_secs(60 * setting("BRISTLECONE_SOAK_MINUTES", 0));
    let mut soak = Soak::start(duration, NODES_MAX, false).await;
    let begun = Instant::now();
    let mut count = 0;
    while count == 0 || begun.elapsed() < duration {
        for action in soak.draw_round(duration.is_zero()) {
            soak.perform(action).await;
            soak.wait_settled().await;
            soak.applications.wait_for_progress().await;
            count += 1;
        }
    }
    soak.log(format_args!(
        "{count} actions in {:.0?}; peak memory {} MiB",
        begun.elapsed(),
        soak.peak_mib
    ));
    soak.restore(None).await;
}

impl Soak {
    /// Starts three of `nodes_max` nodes. With `has_zones`, each node is in one of three zones.
    async fn start(duration: Duration, nodes_max: usize, has_zones: bool) -> Self {
        let seed = mode::seed();
        // Each node has that much even in the largest cluster.
        let megabytes = setting("BRISTLECONE_SOAK_MEGABYTES", 15) * (nodes_max / NODES_MIN) as u64;
        println!("seed {seed}; storing {megabytes} MB");
        let (store, mut cluster) = if has_zones {
            (ObjectStore::s3().await, Cluster::secured("soak", nodes_max))
        } else {
            let cluster = Cluster::on_machines_with("soak", nodes_max, disk::SIZE + (megabytes << 22)).secure();
            (ObjectStore::s3_in(cluster.network()).await, cluster)
        };
        let backups = Backups::in_store(&store).encrypted(cluster.certs().dir.join("backup.key"));
        configure(&mut cluster, &store, &backups);
        let balancer = Balancer::start(&mut cluster);
        if has_zones {
            for number in cluster.numbers() {
                cluster
                    .node(number)
                    .flags
                    .push(format!("--locality=zone=z{}", zones::zone_of(number)));
            }
        }
        (NODES_MIN + 1..=nodes_max).for_each(|number| cluster.forget(number));
        cluster.start_all();
        cluster.wait_healthy().await;

        let api = Api::new(std::slice::from_ref(&balancer.address));
        let pause_ms_max = if duration.is_zero() { 5_000 } else { 60_000 };
        // A node that thaws may still execute a start that waited in its socket. That is recognized as a repetition
        // only while the run exists.
        let retention = RETENTION.max(2 * Duration::from_millis(pause_ms_max));
        archival::enable(&api, "", retention).await;
        data::store(&api, megabytes).await;
        // Each period has a full backup, and the object store has room for only a few large ones.
        // The test with zones restores one of its first points.
        let keep_minutes = if has_zones { 24 * 60 } else { 10 + megabytes / 200 };
        backups
            .schedule(&cluster, &["--continuous", "--keep", &format!("{keep_minutes}m")])
            .await;
        let applications = Applications::start(&balancer.address, Transfers::default()).await;
        let random = StdRng::seed_from_u64(seed);
        Self {
            applications,
            balancer,
            cluster,
            backups,
            store,
            random,
            megabytes,
            pause_ms_max,
            has_grown: false,
            peak_mib: 0,
        }
    }

    /// Waits until exactly the running nodes are members, and no shard has yet to split or move.
    async fn wait_settled(&mut self) {
        let begun = Instant::now();
        let cluster = &self.cluster;
        until_limit("the end of all moves", self.timeout(), || async {
            let status = cluster.status().await?;
            let count = cluster.numbers().len();
            let members = status.members.iter().filter(|member| member.state() != State::Removed);
            let is_ready = |id| {
                status
                    .nodes
                    .get(id)
                    .and_then(|reply| reply.node.as_ref())
                    .is_some_and(|node| node.ready)
            };
            let ready: Vec<bool> = members.map(|member| is_ready(&member.node_id)).collect();
            ensure!(ready == vec![true; count], "the readiness of the members is {ready:?}");
            for shard in &status.shards {
                let (_, group) = leader_of(&status, shard.group_id).context("a shard has no leader")?;
                let is_in_place = group.voters == shard.replicas && group.learners.is_empty();
                ensure!(
                    is_in_place && group.voters.iter().filter(|id| is_ready(id)).count() == NODES_MIN,
                    "{group:?}"
                );
            }
            let used: BTreeSet<_> = status.shards.iter().flat_map(|shard| &shard.replicas).collect();
            ensure!(used.len() == count, "only the nodes {used:?} have replicas");
            cluster.check_no_step_left().await?;
            let health = cluster.cli(*cluster.numbers().first().context("no node")?, &["health"]);
            ensure!(health.status.success(), "{health:?}");
            Ok(())
        })
        .await;
        self.cluster.assert_no_node_exited();
        self.check_memory();
        self.log(format_args!("settled in {:.1?}", begun.elapsed()));
    }

    /// Destroys the cluster, restores it from its backup, and checks everything that it has acknowledged. With
    /// `earlier`, also restores the point of that time, at which the applications had made those transfers.
    async fn restore(mut self, earlier: Option<(String, Transfers)>) {
        let transfers = self.applications.pause().await;
        backup::wait_current(&self.cluster).await;
        self.check_memory();
        drop(self.applications);
        self.cluster.assert_equal_replicas().await;
        self.cluster
            .numbers()
            .into_iter()
            .for_each(|number| self.cluster.node(number).wipe());

        let restore = |flags: &[&str]| {
            let mut restored = Cluster::first_members("soak-restored", NODES_MIN);
            configure(&mut restored, &self.store, &self.backups);
            for number in restored.numbers() {
                self.cluster.certs().secure(restored.node(number));
                let output = restored.restore(number, &[&["--from", &self.backups.uri], flags].concat());
                assert!(output.status.success(), "{output:?}");
            }
            restored
        };
        let mut restored = restore(&[]);
        if let Some((time, transfers)) = earlier {
            // A clone leaves the archive alone.
            let mut clone = restore(&["--clone", "--at", &time]);
            println!("restored the point of {time}");
            continue_on(&mut clone, transfers, self.megabytes).await;
        }
        let transfers = continue_on(&mut restored, transfers, self.megabytes).await;
        let api = Api::new(&restored.addresses());
        archival::wait_archived(&restored, 1).await;
        verify_archive(&api, transfers.iter().sum()).await;
        peak_memory(&mut restored);
        println!("restored; {transfers:?} transfers in Go and Python, with no error, and none lost or doubled");
    }

    /// Must run before any node ends, because the kernel keeps the peak only for a running process.
    fn check_memory(&mut self) {
        self.peak_mib = self.peak_mib.max(peak_memory(&mut self.cluster));
    }

    /// Returns the time after which moves count as stuck.
    fn timeout(&self) -> Duration {
        TIMEOUT + Duration::from_secs(self.megabytes / 5)
    }

    /// Prints an event, with the time in the form of the nodes' logs.
    fn log(&self, event: impl Display) {
        let time = prost_types::Timestamp {
            nanos: 0,
            ..SystemTime::now().into()
        };
        println!("{time} {:?}: {event}", self.cluster.numbers());
    }
}

/// Starts a restored cluster, lets the applications continue after `transfers` and finish, and reads the data back.
async fn continue_on(restored: &mut Cluster, transfers: Transfers, megabytes: u64) -> Transfers {
    restored.start_all();
    restored.wait_healthy().await;
    restored.resume().await;
    let transfers = Applications::start(&restored.address(1), transfers)
        .await
        .finish()
        .await;
    let api = Api::new(&restored.addresses());
    assert_eq!(
        api.list("ExecutionStatus = 'Running' AND WorkflowType != 'Data'")
            .await
            .expect("listed"),
        []
    );
    data::verify(&api, megabytes).await;
    transfers
}

fn configure(cluster: &mut Cluster, store: &ObjectStore, backups: &Backups) {
    let threads: usize = setting("BRISTLECONE_SOAK_THREADS", 0);
    for number in cluster.numbers() {
        let node = cluster.node(number);
        backups.configure(node);
        if threads > 0 {
            node.environment
                .push(("TOKIO_WORKER_THREADS".into(), threads.to_string().into()));
        }
        node.flags.extend([
            format!("--memory-limit={MEMORY_LIMIT_MIB}MiB"),
            format!("--archival-uri={}", store.uri("archive")),
            "--replace-after=5s".to_owned(),
            "--set=system.namespaceMinRetentionLocal=1s,history.retentionTimerJitterDuration=5s".to_owned(),
            "--set=bristlecone.retentionGracePeriod=0s,bristlecone.resumeGracePeriod=5s".to_owned(),
            "--set=history.archivalProcessorArchiveDelay=2s".to_owned(),
        ]);
    }
}

/// Returns the highest peak of any running node, in MiB. Panics if that is above the limit.
fn peak_memory(cluster: &mut Cluster) -> u64 {
    let peaks: Vec<u64> = cluster
        .numbers()
        .into_iter()
        .filter_map(|number| cluster.node(number).peak_memory())
        .collect();
    assert!(
        peaks.iter().all(|peak| *peak <= MEMORY_LIMIT_MIB),
        "the nodes have used {peaks:?} MiB"
    );
    peaks.into_iter().max().unwrap_or_default()
}

/// Checks that the archive lists one run of every transfer, with a complete history, and that retention purges.
async fn verify_archive(api: &Api, transfers: u64) {
    let query = "WorkflowType = 'Transfer'".to_owned();
    let mut request = ListArchivedWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        query,
        ..Default::default()
    };
    let mut ids = BTreeSet::new();
    loop {
        let page = api.call(request.clone(), async |mut client, request| {
            client.list_archived_workflow_executions(request).await
        });
        let page = page.await.expect("the archive is listed");
        for run in page.executions.into_iter().filter_map(|info| info.execution) {
            let id = run.workflow_id.clone();
            if id == "go-transfer-1" {
                archival::wait_purged(api, &id, &run.run_id).await;
            }
            let read = GetWorkflowExecutionHistoryRequest {
                namespace: NAMESPACE.into(),
                execution: Some(run),
                ..Default::default()
            };
            let read = api.call(read, async |mut client, read| {
                client.get_workflow_execution_history(read).await
            });
            let history = read.await.unwrap_or_else(|status| panic!("{id}: {status}")).history;
            let events = history.unwrap_or_default().events;
            let received = check_history(&events).and_then(|()| result::<u32>(events.last().context("no events")?));
            assert!(matches!(received, Ok(2)), "{id}: {received:?}");
            assert!(ids.insert(id.clone()), "{id} is listed twice");
        }
        if page.next_page_token.is_empty() {
            break;
        }
        request.next_page_token = page.next_page_token;
    }
    assert_eq!(ids.len() as u64, transfers, "archived transfers");
}
