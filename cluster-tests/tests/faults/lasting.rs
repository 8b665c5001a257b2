//! Faults that do not end. Everything is checked while the fault lasts.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::backup::{self, Backups};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::scrape::wait_for_problem;
use bristlecone_cluster_tests::wait::{until, until_costly, within_limit};
use bristlecone_cluster_tests::{Cluster, archival};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::PollWorkflowTaskQueueRequest;
use bristlecone_tier::tier;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::Value;
use tonic::Code;

use super::{Harness, PROGRESS};

const DISK_BYTES: u64 = 400 << 20;
/// The target for how long applications wait after a fault has begun.
const DELAY_TARGET: Duration = Duration::from_secs(10);
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

#[tier(long, needs(go_sdk, python_sdk, root))]
async fn a_broken_link_stops_nothing() {
    let mut cluster = Cluster::on_machines("link", 3);
    let uri = archival::shared_directory(&mut cluster);
    let backups = Backups {
        uri,
        key_file: None,
        environment: Vec::new(),
    };
    backups.prepare(&mut cluster);
    let mut harness = Harness::start_with("link", cluster).await;
    backups.schedule(&harness.cluster, &["--continuous"]).await;
    let shards = harness.shards().await;
    let drained = harness.cluster.id_of(2).await.to_string();

    harness.begin_outage();
    harness.cluster.network().cut_link(1, 2);
    let health = wait_for_finding(&harness.cluster, 3, "link-down").await;
    assert_eq!(health["survives"], "no failure");
    harness.probes.wait_until_responsive().await;
    harness.record_outage(&shards);
    harness.load.wait_for(4 * PROGRESS).await;
    backup::wait_current(&harness.cluster).await;
    for command in ["drain", "undrain"] {
        let output = harness.cluster.cli(1, &[command, &drained]);
        assert!(output.status.success(), "{output:?}");
    }
    wait_ready(&harness.cluster, &[1, 2, 3]).await;

    harness.cluster.network().heal_link(1, 2);
    until_costly("the direct link", || async {
        let health = harness.cluster.cli(3, &["health"]);
        if health.status.success() { Ok(()) } else { Err(health) }
    })
    .await;
    harness.target_outage(DELAY_TARGET);
    harness.finish("a broken link", 1).await;
}

#[tier(long, idle, needs(root))]
async fn an_isolated_node_sends_workers_and_commands_elsewhere() {
    let mut cluster = Cluster::on_machines("isolated", 3);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::once(&cluster.address(1)).with_timeouts(POLL_TIMEOUT, Duration::ZERO);
    let task_queue = Some(TaskQueue {
        name: "q".into(),
        ..Default::default()
    });
    let poll = PollWorkflowTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue,
        ..Default::default()
    };
    let poll = api.call(poll, async |mut client, poll| {
        client.poll_workflow_task_queue(poll).await
    });
    cluster.network().mute(1);
    let response = within_limit("the end of the poll", POLL_TIMEOUT / 2, poll)
        .await
        .expect("no error");
    assert!(response.task_token.is_empty());

    let configured = cluster.cli(
        1,
        &[
            "configure",
            "--rebuild-after=1h",
            "--address",
            &cluster.addresses().join(","),
        ],
    );
    assert!(configured.status.success(), "{configured:?}");
}

#[tier(ci, idle, needs(root))]
async fn a_hung_disk_is_no_redundancy_and_its_replicas_are_rebuilt() {
    let mut cluster = Cluster::unstarted("hung", 4);
    let port = free_port();
    cluster.node(4).flags.push(format!("--metrics-port={port}"));
    let mut cluster = mount_and_start(cluster).await;
    let api = Api::new(&cluster.addresses()[..2]);
    let id = cluster.id_of(4).await;
    let _frozen = cluster.node(4).disk().freeze();
    assert_eq!(
        wait_for_finding(&cluster, 1, "disk-hung").await["survives"],
        "no failure"
    );
    wait_for_problem(port, "disk-hung", true).await;
    start_workflows(&api, "hung", 24, 0).await;
    let refused = cluster.cli(1, &["remove", &cluster.id_of(3).await.to_string(), "--force"]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("without a quorum"),
        "{refused:?}"
    );

    assert!(cluster.cli(1, &["configure", "--rebuild-after", "5s"]).status.success());
    wait_relieved(&cluster, id).await;
    wait_survives_a_node(&cluster).await;
    cluster.node(3).kill();
    start_workflows(&api, "after", 24, 0).await;
    wait_ready(&cluster, &[1, 2]).await;
}

#[tier(long, idle, needs(root))]
async fn a_leave_must_fit_and_a_full_disk_gives_up_small_replicas() {
    let mut cluster = start_on_disks("leave", 4).await;
    let api = Api::new(&cluster.addresses());
    let id = cluster.id_of(4).await;
    start_workflows(&api, "before", 24, 0).await;
    for number in 1..=3 {
        cluster.node(number).disk().fill_but(50 << 20);
    }
    wait_for_free_space(&cluster, 3, 50 << 20).await;
    let refused = cluster.cli(1, &["leave", &id.to_string()]);
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("MiB of disk space are missing"),
        "{refused:?}"
    );
    for number in 1..=3 {
        cluster.node(number).disk().free_space();
    }

    cluster.node(4).disk().fill();
    wait_for_finding(&cluster, 1, "disk-full").await;
    wait_relieved(&cluster, id).await;
    start_workflows(&Api::new(&[cluster.address(4)]), "through-the-full-node", 24, 0).await;
    cluster.assert_no_node_exited();
}

#[tier(long, idle, slow, needs(root))]
async fn new_nodes_rescue_a_cluster_whose_disks_are_full() {
    let mut cluster = start_on_disks("rescue", 3).await;
    let api = Api::new(&cluster.addresses());
    start_workflows(&api, "before", 60, 500_000).await;
    for number in 1..=3 {
        cluster.node(number).disk().fill_but(15 << 20);
    }
    let rejected = until("a rejection", || async {
        let started = Api::once(&cluster.address(1))
            .start("full", "W", "q", &(), "full")
            .await;
        started
            .err()
            .filter(|status| status.code() == Code::ResourceExhausted)
            .ok_or("accepted")
    })
    .await;
    // The message must ask for more than is free.
    let numbers: Vec<u64> = rejected
        .message()
        .split(' ')
        .filter_map(|word| word.parse().ok())
        .collect();
    assert!(numbers.is_sorted_by(|free, needed| free < needed), "{rejected:?}");
    until("the dry run", || async {
        let obstacle = cluster.dry_run().await?.obstacle;
        ensure!(obstacle.contains("is nearly full"), "{obstacle}");
        Ok(())
    })
    .await;

    for _ in 0..3 {
        cluster.add();
    }
    for id in (0..24).map(|number| format!("after-{number}")) {
        until("a start", || api.start(&id, "W", "q", &(), &id)).await;
    }
    assert_eq!(api.count("WorkflowId STARTS_WITH 'before'").await.expect("counted"), 60);
    cluster.assert_no_node_exited();
}

/// Starts nodes with small disks, and as many shards.
async fn start_on_disks(name: &str, nodes: usize) -> Cluster {
    mount_and_start(Cluster::unstarted(name, nodes)).await
}

async fn mount_and_start(mut cluster: Cluster) -> Cluster {
    let nodes = cluster.addresses().len();
    cluster.node(1).flags.push(format!("--test-shards={nodes}"));
    for number in cluster.numbers() {
        cluster.node(number).mount_disk(DISK_BYTES);
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    until_costly("the end of all moves", || cluster.check_no_step_left()).await;
    cluster
}

async fn start_workflows(api: &Api, prefix: &str, count: usize, bytes: usize) {
    for id in (0..count).map(|number| format!("{prefix}-{number}")) {
        api.start(&id, "W", "q", &Alphanumeric.sample_string(&mut rand::rng(), bytes), &id)
            .await
            .expect("started");
    }
}

fn status(cluster: &Cluster, number: usize) -> anyhow::Result<Value> {
    Ok(serde_json::from_slice(
        &cluster.cli(number, &["status", "--output", "json"]).stdout,
    )?)
}

/// Returns the first status that has a finding of `kind`.
async fn wait_for_finding(cluster: &Cluster, number: usize, kind: &str) -> Value {
    until_costly(kind, || async {
        let status = status(cluster, number)?;
        let findings = status
            .get("findings")
            .and_then(Value::as_array)
            .context("no findings")?;
        ensure!(
            findings
                .iter()
                .any(|finding| finding.get("kind").is_some_and(|found| found == kind)),
            "{findings:?}"
        );
        Ok(status)
    })
    .await
}

async fn wait_survives_a_node(cluster: &Cluster) {
    until_costly("redundancy", || async {
        let status = status(cluster, 1)?;
        ensure!(
            status
                .get("survives")
                .is_some_and(|survives| survives == "any one node"),
            "{:?}",
            status.get("findings")
        );
        Ok(())
    })
    .await;
}

/// Waits until `count` nodes report no more than `bytes` of free space.
async fn wait_for_free_space(cluster: &Cluster, count: usize, bytes: u64) {
    until_costly("the nodes to measure their disks", || async {
        let reports = cluster
            .status()
            .await?
            .nodes
            .into_values()
            .filter_map(|reply| reply.node);
        ensure!(reports.filter(|node| node.free_bytes <= bytes + (8 << 20)).count() == count);
        Ok(())
    })
    .await;
}

async fn wait_relieved(cluster: &Cluster, id: u64) {
    until_costly("the replicas to move", || async {
        let shards = cluster.status_of(1).await?.shards;
        ensure!(shards.iter().all(|shard| !shard.replicas.contains(&id)), "{shards:?}");
        Ok(())
    })
    .await;
}

async fn wait_ready(cluster: &Cluster, numbers: &[usize]) {
    until_costly("readiness", || async {
        let status = cluster.status_of(1).await?;
        for number in numbers {
            let node = status
                .nodes
                .get(&cluster.id_in_status(&status, *number))
                .and_then(|reply| reply.node.as_ref());
            ensure!(node.is_some_and(|node| node.ready), "{node:?}");
        }
        Ok(())
    })
    .await;
}
