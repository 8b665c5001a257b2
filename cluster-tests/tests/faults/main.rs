//! Fault injection against real nodes, under load from SDK workers and clients.
//!
//! Every test checks that load flows before, during and after the fault, that no acknowledged write is lost, that no
//! workflow is stuck, that no read is stale, and that all replicas converge. It then prints its measurements.
//!
//! `BRISTLECONE_ROUNDS` sets the number of rounds.

mod clocks;
mod corruption;
mod crashes;
mod disks;
mod fsync;
mod lasting;
mod members;
mod moves;
mod network;
mod overload;
mod power;
mod regions;
mod requests;
mod restarts;
mod sequence;
mod snapshots;
mod throttling;

use std::collections::BTreeMap;
use std::fmt;
use std::process::{Command, Stdio};
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::leader_of;
use bristlecone_cluster_tests::load::Load;
use bristlecone_cluster_tests::mode::{is_full, setting};
use bristlecone_cluster_tests::node::{Node, server_binary};
use bristlecone_cluster_tests::probe::Probes;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_cluster_tests::worker::Worker;
use bristlecone_proto::admin::ClusterStatusResponse;
use futures::future::join_all;
use tokio::time::Instant;

const QUEUE: &str = "load";
const PYTHON_QUEUE: &str = "load-python";
/// How long throughput is measured before a fault.
const BASELINE: Duration = Duration::from_secs(6);
const UNAVAILABLE: &str = "unavailable";
/// The target for how long a shard is unavailable when it loses its leader.
const FAILOVER_TARGET: Duration = Duration::from_secs(2);
/// Workflows that must complete before a fault, and again after it.
const PROGRESS: u32 = 6;

/// A cluster under load, and the measurements taken from it.
struct Harness {
    times: Timings,
    /// Extra lines for the report.
    remarks: Vec<String>,
    /// Latency and throughput targets, and whether each was met.
    targets: Vec<(String, bool)>,
    /// The highest group id at the start. The first election of a split's child is not due to any fault.
    last_group: u64,
    workers: Vec<Worker>,
    load: Load,
    probes: Probes,
    cluster: Cluster,
}

impl Harness {
    /// Starts three nodes, with Go SDK workers on nodes 1 and 2 and a Python SDK worker on node 2.
    async fn start(name: &str) -> Self {
        Self::start_with(name, three_nodes(name)).await
    }

    /// Like [`Self::start`], for network and disk faults.
    async fn on_machines(name: &str) -> Self {
        Self::start_with(name, Cluster::on_machines(name, 3)).await
    }

    /// Like [`Self::start`], with a library preloaded into each node.
    async fn preloaded<T>(name: &str, install: fn(&mut Node) -> T) -> (Self, [T; 3]) {
        let mut cluster = three_nodes(name);
        let installed = [1, 2, 3].map(|number| install(cluster.node(number)));
        (Self::start_with(name, cluster).await, installed)
    }

    /// Starts the nodes of `cluster` and the load.
    async fn start_with(name: &str, cluster: Cluster) -> Self {
        let addresses = cluster.addresses();
        let workers = [cluster.address(1), cluster.address(2)];
        Self::start_with_addresses(name, cluster, &workers, &addresses).await
    }

    /// Like [`Self::start_with`], with workers and clients connected to the given addresses.
    async fn start_with_addresses(name: &str, mut cluster: Cluster, workers: &[String], clients: &[String]) -> Self {
        cluster.start_all();
        cluster.wait_healthy().await;
        let mut started = Vec::new();
        for address in workers {
            started.push(Worker::start(address, QUEUE).await);
        }
        started.push(Worker::python(workers.last().expect("the list is not empty"), PYTHON_QUEUE).await);
        let load = Load::start(name, clients, &[QUEUE, QUEUE, QUEUE, PYTHON_QUEUE]);
        let status = until("the status", || cluster.status()).await;
        let probes = Probes::start(name, clients, &status).await;
        load.wait_for(PROGRESS).await;
        Self {
            times: Timings::default(),
            remarks: Vec::new(),
            targets: Vec::new(),
            last_group: status
                .shards
                .iter()
                .map(|shard| shard.group_id)
                .max()
                .unwrap_or_default(),
            workers: started,
            load,
            probes,
            cluster,
        }
    }

    /// Waits until the cluster is healthy and the load makes progress.
    async fn recover(&mut self) {
        self.cluster.wait_healthy().await;
        self.probes.wait_until_responsive().await;
        self.load.wait_for(PROGRESS).await;
    }

    /// Records whether a latency or throughput target was met. In the full form of the tests, a missed target fails the
    /// test. The short form only prints the result, because it has too few samples, an unoptimized server and a shared
    /// machine. Counts, such as those of elections and failed calls, are never targets: assert them.
    fn target(&mut self, target: &str, is_met: bool) {
        self.targets.push((target.to_owned(), is_met));
    }

    /// Records the target that shards are unavailable for less than `limit` at the 99th percentile.
    fn target_outage(&mut self, limit: Duration) {
        let p99 = self.times.percentile(UNAVAILABLE, 99);
        self.target(&format!("p99 of unavailability under {limit:?}"), p99 < limit);
    }

    /// Starts measuring shard outages.
    fn begin_outage(&self) {
        drop(self.probes.take());
    }

    /// Records the outage of each of these shards since [`Self::begin_outage`].
    fn record_outage(&mut self, groups: &[u64]) {
        let gaps = self.probes.take();
        for gap in groups.iter().filter_map(|group| gaps.get(group)) {
            self.times.add(UNAVAILABLE, *gap);
        }
    }

    /// Measures throughput and latency for the given time.
    async fn measure_throughput(&self, time: Duration) -> Throughput {
        drop(self.probes.take_latencies());
        let done = self.load.done();
        let begun = Instant::now();
        sleep_for(time).await;
        let times = self.probes.take_latencies();
        let seconds = begun.elapsed().as_secs_f64();
        Throughput {
            workflows: f64::from(self.load.done() - done) / seconds,
            signals: times.len() as f64 / seconds,
            p50: percentile(&times, 50),
            p99: percentile(&times, 99),
        }
    }

    /// Returns the sum of the first groups' terms, which grows with each election.
    async fn terms(&self) -> u64 {
        self.terms_by_group().await.values().sum()
    }

    async fn terms_by_group(&self) -> BTreeMap<u64, u64> {
        let status = self.status().await;
        let mut terms = BTreeMap::<u64, u64>::new();
        let groups = status.nodes.values().flat_map(|reply| &reply.groups);
        for group in groups.filter(|group| group.group_id <= self.last_group) {
            let term = terms.entry(group.group_id).or_default();
            *term = group.term.max(*term);
        }
        terms
    }

    /// Returns the resident memory of the largest node, in MiB.
    fn memory(&self) -> u64 {
        self.cluster.memory()
    }

    /// Returns the cluster status, retrying until a node responds.
    async fn status(&self) -> ClusterStatusResponse {
        until("the status", || self.cluster.status()).await
    }

    /// Returns the group ids of all shards.
    async fn shards(&self) -> Vec<u64> {
        self.status().await.shards.iter().map(|shard| shard.group_id).collect()
    }

    /// Stops the load, verifies every acknowledged write, and prints the report. A lost or duplicated write, stuck
    /// workflow or stale read panics before the report is printed.
    async fn finish(mut self, title: &str, rounds: usize) -> Timings {
        let addresses = self.cluster.addresses();
        let ((signals, reads), workflows) = tokio::join!(self.probes.finish(&addresses), self.load.finish(&addresses));
        join_all(self.workers.into_iter().map(Worker::stop)).await;
        self.cluster.assert_equal_replicas().await;
        println!(
            "{title}: {rounds} rounds; acknowledged {workflows} workflows, {signals} further signals, {reads} \
             reads; lost 0, duplicated 0, stuck 0, stale 0"
        );
        for (what, times) in &self.times.0 {
            let [p50, p99, max] = [50, 99, 100].map(|percent| percentile(times, percent));
            println!("    {what}: p50 {p50:.2?}, p99 {p99:.2?}, max {max:.2?}");
        }
        for remark in self.remarks {
            println!("    {remark}");
        }
        for (target, is_met) in &self.targets {
            println!("    target: {target}: {}", if *is_met { "met" } else { "missed" });
        }
        assert!(
            !is_full() || self.targets.iter().all(|(_, is_met)| *is_met),
            "a target was missed"
        );
        self.times
    }

    /// Starts `count` workflows that stay open, each with a timer that is due in a day.
    async fn open_workflows(&self, count: usize) {
        let mut bench = Command::new(server_binary());
        bench.args([
            "bench",
            "open",
            "--quiet",
            "--warmup",
            "0",
            "--concurrency",
            "256",
            "--pollers",
            "200",
        ]);
        bench.args([
            "--count",
            &count.to_string(),
            "--address",
            &self.cluster.addresses().join(","),
        ]);
        let filled = tokio::task::spawn_blocking(move || bench.stdout(Stdio::null()).status());
        assert!(
            filled
                .await
                .expect("wait for completion")
                .expect("run the command")
                .success(),
            "failed to start the open workflows"
        );
    }

    /// Asserts that the workflows started by [`Self::open_workflows`] are still open.
    async fn assert_open(&self, count: usize) {
        let api = Api::new(&self.cluster.addresses());
        let open = api
            .count("WorkflowType = 'bench' AND ExecutionStatus = 'Running'")
            .await
            .expect("counted");
        assert_eq!(open, count as i64, "open workflows are lost");
    }

    /// Waits until a node leads at least one shard, and returns its shards. On a busy machine, a node can lose its
    /// shards for a while even after the cluster was healthy.
    async fn wait_leads_shards(&self, number: usize) -> Vec<u64> {
        until("a shard led by the node", || async {
            Some(self.led_by(number).await)
                .filter(|led| !led.is_empty())
                .ok_or(number)
        })
        .await
    }

    /// Waits until a node leads no shard.
    async fn wait_leads_nothing(&self, number: usize) {
        until("leadership to move away", || async {
            let led = self.led_by(number).await;
            if led.is_empty() { Ok(()) } else { Err(led) }
        })
        .await;
    }

    /// Removes a dead member, starts a new member with an empty disk in its place, and waits for recovery.
    async fn replace(&mut self, number: usize, id: u64) {
        self.begin_replace(number, id);
        self.recover().await;
    }

    /// Like [`Self::replace`], without waiting for recovery.
    fn begin_replace(&mut self, number: usize, id: u64) {
        let removed = self
            .cluster
            .cli(number % 3 + 1, &["remove", &id.to_string(), "--force"]);
        assert!(removed.status.success(), "{removed:?}");
        self.cluster.replace(number);
        self.cluster.node(number).start().expect("spawn the server");
    }

    /// Returns the shards that a node currently leads.
    async fn led_by(&self, number: usize) -> Vec<u64> {
        let node = self.cluster.id_of(number).await;
        let status = self.status().await;
        let shards = status.shards.iter().map(|shard| shard.group_id);
        shards
            .filter(|group| leader_of(&status, *group).is_some_and(|(leader, _)| leader == node))
            .collect()
    }
}

/// Creates three unstarted nodes, each with its own network and file system if the host supports that.
fn three_nodes(name: &str) -> Cluster {
    Cluster::try_on_machines(name, 3).unwrap_or_else(|error| {
        println!("the nodes share one network and one file system: {error:#}");
        Cluster::unstarted(name, 3)
    })
}

/// Measured durations by label, each list in ascending order.
#[derive(Debug, Default)]
struct Timings(BTreeMap<&'static str, Vec<Duration>>);

impl Timings {
    fn add(&mut self, what: &'static str, time: Duration) {
        let times = self.0.entry(what).or_default();
        times.insert(times.partition_point(|known| *known < time), time);
    }

    fn percentile(&self, what: &str, percent: usize) -> Duration {
        percentile(self.0.get(what).expect("the label has measurements"), percent)
    }
}

/// Workflows and signals per second, and signal latency.
#[derive(Debug, Clone, Copy)]
struct Throughput {
    workflows: f64,
    signals: f64,
    p50: Duration,
    p99: Duration,
}

impl fmt::Display for Throughput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            workflows,
            signals,
            p50,
            p99,
        } = self;
        write!(
            f,
            "{workflows:.1} workflows/s, {signals:.0} signals/s at p50 {p50:.1?}, p99 {p99:.1?}"
        )
    }
}

/// Returns how often to inject the fault: `BRISTLECONE_ROUNDS` if set, otherwise `usual`.
fn rounds(usual: usize) -> usize {
    setting("BRISTLECONE_ROUNDS", usual)
}

/// Returns the given percentile of a sorted list, or zero if it is empty.
fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).copied().unwrap_or_default()
}
