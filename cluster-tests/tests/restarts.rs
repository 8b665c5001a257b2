//! Rolling restarts and upgrades behind HAProxy, under load from the Go and Python SDKs, are invisible to users.
//!
//! The two load programs check their own workflows and every gRPC attempt, and exit with an error if one failed.

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::balancer::Balancer;
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::program::Program;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_proto::{FEATURE_LEVEL_MAX as OLD, FEATURE_LEVEL_TEST as NEW};
use bristlecone_tier::tier;

/// The task queues of the load programs.
const QUEUES: [&str; 2] = ["restarts-go", "restarts-python"];

#[tier(long, in_memory, slow, needs(go_sdk, haproxy, python_sdk))]
async fn rolling_restarts_behind_haproxy() {
    let mut deployment = Deployment::start("restarts").await;
    let rounds = if is_full() { 20 } else { 2 };
    for _ in 0..rounds {
        for number in deployment.cluster.numbers() {
            deployment.restart(number, OLD).await;
        }
        deployment.wait_progress().await;
    }
    deployment.finish().await;
}

/// Upgrades to the test-only feature level, rolls back, upgrades again and finalizes.
#[tier(long, in_memory, slow, needs(go_sdk, haproxy, python_sdk))]
async fn rolling_upgrade_behind_haproxy() {
    let mut deployment = Deployment::start("upgrade").await;
    for level in [NEW, OLD, NEW] {
        for number in deployment.cluster.numbers() {
            deployment.restart(number, level).await;
            deployment.wait_progress().await;
            // Node 2 runs the new version in both cases. In the second, node 1 has reported that version before.
            if level == NEW && number == 2 {
                wait_finalize(&deployment.cluster, "(n3) supports only feature level").await;
            } else if level == OLD && number == 1 {
                wait_finalize(&deployment.cluster, "(n1) supports only feature level").await;
            }
        }
    }
    until("the members' records", || async {
        let members = deployment.cluster.status().await?.members;
        ensure!(
            members.iter().all(|member| member.feature_level_max == NEW),
            "{members:?}"
        );
        Ok(())
    })
    .await;
    wait_finalize(&deployment.cluster, &format!("already at feature level {NEW}")).await;
    deployment.wait_progress().await;

    assert!(deployment.cluster.node(3).stop().await.success());
    assert_refused(&mut deployment.cluster, 3, "use a newer version").await;
    deployment.restart(3, NEW).await;
    deployment.wait_progress().await;
    let mut cluster = deployment.finish().await;
    cluster.assert_equal_replicas().await;

    cluster.start_all();
    cluster.replace(3);
    assert_refused(&mut cluster, 3, "the joining node supports only feature level").await;
}

/// Three nodes behind HAProxy, under load.
struct Deployment {
    cluster: Cluster,
    balancer: Balancer,
    api: Api,
    loads: [Program; 2],
    /// The number of completed workflows on each queue, when it was last checked.
    completed: [i64; QUEUES.len()],
}

impl Deployment {
    async fn start(name: &str) -> Self {
        let mut cluster = Cluster::unstarted(name, 3);
        let balancer = Balancer::start(&mut cluster);
        for number in cluster.numbers() {
            cluster
                .node(number)
                .flags
                .push("--set=frontend.keepAliveMaxConnectionAge=4s".to_owned());
        }
        cluster.start_all();
        cluster.wait_healthy().await;
        for number in cluster.numbers() {
            balancer.wait_ready(number).await;
        }
        let address = &balancer.address;
        Api::new(std::slice::from_ref(address))
            .namespace_id()
            .await
            .expect("HAProxy forwards calls");

        let loads = [
            Program::go("restarts", address, &[]),
            Program::python("restarts_load", address, &[]),
        ];
        let api = Api::new(&cluster.addresses());
        let mut deployment = Self {
            cluster,
            balancer,
            api,
            loads,
            completed: [0; QUEUES.len()],
        };
        deployment.wait_progress().await;
        deployment
    }

    /// Stops a node if it is running, starts the version whose highest level is `level`, and waits until it is ready.
    async fn restart(&mut self, number: usize, level: u32) {
        let node = self.cluster.node(number);
        if node.pid().is_some() {
            let status = node.stop().await;
            assert!(status.success(), "node {number} exited with {status}");
        }
        node.install(level);
        node.start().expect("spawn the server");
        self.balancer.wait_ready(number).await;
    }

    /// Waits until each SDK has completed more workflows than before.
    async fn wait_progress(&mut self) {
        let api = &self.api;
        for (queue, before) in QUEUES.iter().zip(&mut self.completed) {
            let query = format!("TaskQueue = '{queue}' AND ExecutionStatus = 'Completed'");
            *before = until_costly(&format!("progress on {queue}"), || async {
                let now = api.count(&query).await?;
                ensure!(now > *before, "{now} workflows have completed");
                Ok(now)
            })
            .await;
        }
    }

    /// Ends the load, and checks that no call failed and that every workflow completed.
    async fn finish(self) -> Cluster {
        // Wait until clients poll every node again. They return to the most recently restarted node only when their
        // existing connections reach the maximum connection age.
        until("polls on every node", || async {
            let status = self.cluster.status().await?;
            let polls: Vec<u64> = status
                .nodes
                .values()
                .filter_map(|reply| Some(reply.node.as_ref()?.polls))
                .collect();
            ensure!(
                polls.len() == status.members.len() && !polls.contains(&0),
                "the nodes hold {polls:?} polls"
            );
            Ok(())
        })
        .await;
        futures::future::join_all(self.loads.map(Program::finish)).await;
        let unfinished = self
            .api
            .count("WorkflowType = 'Steps' AND ExecutionStatus != 'Completed'")
            .await;
        assert_eq!(unfinished.expect("counted"), 0);
        self.cluster
    }
}

/// Repeats `cluster upgrade finalize` on node 2 until it prints `expected`.
async fn wait_finalize(cluster: &Cluster, expected: &str) {
    until(expected, || async {
        let output = cluster.cli(2, &["upgrade", "finalize"]);
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(text.contains(expected), "{text}");
        Ok(())
    })
    .await;
}

/// Starts a stopped node with the old version, which must exit with `message`.
async fn assert_refused(cluster: &mut Cluster, number: usize, message: &str) {
    let node = cluster.node(number);
    node.install(OLD);
    node.start().expect("spawn the server");
    let status = node.wait_for_exit().await;
    let log = node.log();
    assert!(
        !status.success() && log.lines().last().is_some_and(|line| line.contains(message)),
        "{status}: {log}"
    );
}
