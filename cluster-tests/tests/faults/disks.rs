//! A node with a full disk sheds load, reports it, and recovers by itself.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, start_request};
use bristlecone_cluster_tests::wait::{TIMEOUT, sleep_for, until};
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::{RegisterNamespaceRequest, StartWorkflowExecutionRequest};
use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};
use bristlecone_tier::tier;
use rand::distr::{Alphanumeric, SampleString};
use tokio::time::Instant;
use tonic::Code;

use super::{Harness, PROGRESS, rounds};

/// The target for how soon starts succeed again once space is freed.
const RECOVERY_TARGET: Duration = Duration::from_secs(10);

/// Rounds alternate between filling one disk and all three.
#[tier(long, slow, needs(go_sdk, python_sdk, root))]
async fn disks_fill_up() {
    let mut harness = Harness::on_machines("full").await;
    Api::new(&harness.cluster.addresses())
        .start("before", "W", "q", &(), "before")
        .await
        .expect("the disks have space");
    let rounds = rounds(2);
    for round in 0..rounds {
        let victim = 3 - round % 3;
        let full = if round % 2 == 0 {
            vec![victim]
        } else {
            harness.cluster.numbers()
        };
        let led = harness.led_by(victim).await;
        harness.begin_outage();
        for number in &full {
            harness.cluster.node(*number).disk().fill();
        }
        until("shedding", || async {
            let health = harness.cluster.cli(victim, &["health"]);
            ensure!(health.status.code() == Some(2), "still healthy");
            let shedding = String::from_utf8_lossy(&health.stdout)
                .matches("is shedding load: the disk")
                .count();
            ensure!(shedding == full.len(), "{health:?}");
            Ok(())
        })
        .await;
        if full.len() == 1 {
            harness.wait_leads_nothing(victim).await;
            harness.load.wait_for(PROGRESS).await;
            harness.record_outage(&led);
        }
        let api = Api::once(&harness.cluster.address(victim));
        let id = format!("round-{round}");
        if full.len() == 1 {
            api.start(&id, "W", "q", &(), &id)
                .await
                .expect("the other disks have room");
        } else {
            let rejected = api
                .start(&id, "W", "q", &(), &id)
                .await
                .expect_err("the disks are full");
            assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected:?}");
        }
        // Leaders may still be moving, so these calls retry.
        let retrying = Api::new(&[harness.cluster.address(victim)]);
        retrying
            .signal("before", "s", &1, &id)
            .await
            .expect("existing workflows accept small signals");
        assert_eq!(retrying.history("before", "").await.expect("readable").len(), 3 + round);
        harness.cluster.assert_no_node_exited();

        for number in &full {
            harness.cluster.node(*number).disk().free_space();
        }
        let begun = Instant::now();
        until("a start", || api.start(&id, "W", "q", &(), &id)).await;
        harness.times.add("time until starts succeed again", begun.elapsed());
        harness.recover().await;
    }
    let slowest = harness.times.percentile("time until starts succeed again", 100);
    harness.target(
        &format!("starts succeed again within {RECOVERY_TARGET:?}"),
        slowest < RECOVERY_TARGET,
    );
    harness.finish("full disks", rounds).await;
}

#[tier(long, slow, needs(root))]
async fn one_tenant_cannot_fill_the_disks_and_full_disks_are_not_fatal() {
    let mut cluster = Cluster::unstarted("tenant-fills-disks", 3);
    for number in cluster.numbers() {
        cluster.node(number).mount_disk(300 << 20);
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = &Api::new(&cluster.addresses());
    let day = Some(prost_types::Duration {
        seconds: 86_400,
        nanos: 0,
    });
    let register = RegisterNamespaceRequest {
        namespace: "other".into(),
        workflow_execution_retention_period: day,
        ..Default::default()
    };
    api.call(register, |mut client, request| async move {
        client.register_namespace(request).await
    })
    .await
    .expect("registered");
    let start_other = |id: &str, bytes: usize| {
        let input = Alphanumeric.sample_string(&mut rand::rng(), bytes);
        api.start_with(StartWorkflowExecutionRequest {
            namespace: "other".into(),
            ..start_request(id, "W", "q", &input, id)
        })
    };

    let flood = |number: usize| {
        let once = Api::once(&cluster.address(number % 3 + 1));
        let id = format!("flood-{number}");
        async move {
            api.start(&id, "W", "q", &(), &id).await.expect("started");
            let blob = Alphanumeric.sample_string(&mut rand::rng(), 500_000);
            for signal in 0..80 {
                if once
                    .signal(&id, "s", &blob, &signal.to_string())
                    .await
                    .is_err_and(|status| status.message().contains("nearly full"))
                {
                    return;
                }
            }
            panic!("the signals were never rejected");
        }
    };
    futures::future::join_all((0..20).map(flood)).await;
    start_other("during", 100)
        .await
        .expect("another namespace is not affected");
    for node in cluster.running_nodes() {
        assert_eq!(
            node.log().lines().find(|line| line.contains("restarting the node")),
            None
        );
    }

    // Something else takes all the rest, including the ballast that the nodes give up.
    for number in cluster.numbers() {
        cluster.node(number).disk().fill();
    }
    for node in cluster.running_nodes() {
        until("the ballast to shrink", || async {
            // A flush that fails frees the space of its files.
            node.log()
                .find("the ballast file")
                .ok_or("not logged")
                .inspect_err(|_| node.disk().fill())
        })
        .await;
    }
    cluster.assert_no_node_exited();
    cluster.kill_all();
    // A node whose flush failed has restarted already, perhaps with the last part of its ballast. With neither ballast
    // nor space, it could only wait.
    for number in cluster.numbers() {
        if cluster.node(number).data_dir().join("ballast").exists() {
            cluster.node(number).disk().fill();
        }
    }
    cluster.start_all();
    until("a read", || api.describe("flood-0")).await;
    until("the deletion", || async {
        let mut operator = OperatorServiceClient::connect(format!("http://{}", cluster.address(1))).await?;
        match operator
            .delete_namespace(DeleteNamespaceRequest {
                namespace: NAMESPACE.into(),
                ..Default::default()
            })
            .await
        {
            Err(status) if status.code() != Code::NotFound => Err(anyhow::Error::from(status)),
            _ => Ok(()),
        }
    })
    .await;
    for number in cluster.numbers() {
        cluster.node(number).disk().free_space();
    }
    // These fit only if the deleted namespace's space was freed.
    for id in (0..30).map(|number| format!("after-{number}")) {
        until("a start", || start_other(&id, 1_000_000)).await;
    }
    cluster.assert_no_node_exited();
}

#[tier(long, needs(root))]
async fn a_compaction_that_meets_a_full_disk_does_not_stop_the_store() {
    let mut cluster = Cluster::unstarted("failed-compaction", 1);
    let node = cluster.node(1);
    node.mount_disk(1 << 30);
    let store = RocksStore::open(&node.data_dir(), RocksOptions::server()).expect("opened");
    let write_and_flush = |rows: u32| {
        let mut batch = BatchBuilder::new();
        let mut value = [0; 2_000];
        for key in 0..rows {
            rand::fill(&mut value);
            batch.put(&key.to_be_bytes(), &value);
        }
        store
            .write(&[batch.finish().expect("valid")])
            .and_then(|()| store.flush())
    };
    let tables = || {
        let paths = fs::read_dir(node.data_dir())
            .expect("listed")
            .flatten()
            .map(|entry| entry.path());
        paths
            .filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
            .collect::<BTreeSet<_>>()
    };
    // A compaction may finish before the disk is full.
    until("a compaction to fail", || async {
        write_and_flush(20_000)
            .and_then(|()| write_and_flush(20_000))
            .expect("flushed");
        let inputs = tables();
        let began = Instant::now();
        store.compact().expect("requested");
        while tables() == inputs && began.elapsed() < TIMEOUT / 4 {}
        node.disk().fill();
        sleep_for(Duration::from_secs(1)).await;
        let has_failed = tables().is_superset(&inputs);
        node.disk().free_space();
        if has_failed { Ok(()) } else { Err("it has finished") }
    })
    .await;
    write_and_flush(10).expect("the disk has room again");
}

#[tier(ci, needs(root))]
async fn a_node_starts_on_a_disk_that_cannot_take_the_rows_of_its_log() {
    let mut cluster = Cluster::unstarted("replay-on-full-disk", 1);
    cluster.node(1).mount_disk(1 << 30);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = Api::new(&cluster.addresses());
    for id in (0..24).map(|number| format!("unflushed-{number}")) {
        let input = Alphanumeric.sample_string(&mut rand::rng(), 1_000_000);
        api.start(&id, "W", "q", &input, &id).await.expect("started");
    }
    let node = cluster.node(1);
    node.kill();
    File::options()
        .write(true)
        .open(node.data_dir().join("ballast"))
        .and_then(|ballast| ballast.set_len(4 << 20))
        .expect("shrunk");
    node.disk().fill();
    // With less memory, the rows fill more than one memtable.
    node.flags.push("--memory-limit=256MiB".into());
    node.start().expect("spawn the server");
    until("a read", || api.describe("unflushed-23")).await;
    // A node that is short of space compacts its store after a second, which must not flush either.
    sleep_for(Duration::from_secs(3)).await;
    node.disk().free_space();
    until("a start", || api.start("after", "W", "q", &(), "after")).await;
    assert_eq!(
        node.log().lines().find(|line| line.contains("restarting the node")),
        None
    );
}
