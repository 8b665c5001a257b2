//! Calls and periodic jobs read no more from a large store than from a small one.
//!
//! Searches and retention sweeps read something from every slot that has runs. Their tests, in the engine, use stores
//! with few slots.

use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::backup::{self, Backups};
use bristlecone_cluster_tests::cluster::connect;
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::wait::until_costly;
use bristlecone_cluster_tests::{Cluster, archival, scrape};
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeNamespaceRequest;
use bristlecone_tier::tier;
use futures::{StreamExt, stream};
use tonic::Code;

const RUNS: usize = 200;
const CALLS: usize = 20;
/// Rows and bytes. One pass over the runs of the large store would read at least twice as many.
const JOB_READS_MAX: [f64; 2] = [1_000.0, 100_000.0];

#[tier(long, idle, slow)]
async fn reads_do_not_grow_with_the_store() {
    let (small, large) = tokio::join!(measure(RUNS), measure(10 * RUNS));
    println!("rows and bytes read: {small:?} from the small store, {large:?} from the large one");
    for (what, small, large) in [
        ("calls", small.calls, large.calls),
        ("deletion", small.deletion, large.deletion),
    ] {
        assert!(small.iter().all(|read| *read > 0.0), "{what}");
        assert!(
            small.iter().zip(large).all(|(small, large)| large < 2.0 * small),
            "{what}: {small:?}, {large:?}"
        );
    }
    // Rows that are still in the write buffer are not counted, so the two stores cannot be compared.
    assert!(
        large.jobs.iter().zip(JOB_READS_MAX).all(|(read, max)| *read < max),
        "{:?}",
        large.jobs
    );
}

/// Rows and bytes that a node has read.
#[derive(Debug)]
struct Reads {
    /// For a fixed set of calls, and for the jobs that ran meanwhile.
    calls: [f64; 2],
    /// To close, archive and back up a fixed number of runs.
    jobs: [f64; 2],
    /// For each run of a deleted namespace.
    deletion: [f64; 2],
}

async fn measure(runs: usize) -> Reads {
    let mut cluster = Cluster::unstarted(&format!("store-of-{runs}"), 1);
    let port = free_port();
    cluster
        .node(1)
        .flags
        .extend(["--metrics-port".into(), port.to_string()]);
    let directory = archival::shared_directory(&mut cluster);
    let backups = Backups {
        uri: format!("{directory}/backups"),
        key_file: None,
        environment: Vec::new(),
    };
    backups.prepare(&mut cluster);
    // Frequent retention sweeps would make the reads depend on the time that each step takes.
    let delay = "--set=history.archivalProcessorArchiveDelay=100ms";
    cluster
        .node(1)
        .flags
        .extend([format!("--archival-uri={directory}/archive"), delay.into()]);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = &Api::new(&cluster.addresses());
    let start = |number: usize| async move {
        api.start(&format!("w-{number}"), "W", "unpolled", &number, "once")
            .await
            .expect("started")
    };
    stream::iter(0..runs).map(start).buffer_unordered(16).count().await;
    archival::enable(api, "", Duration::from_secs(86_400)).await;
    backups.schedule(&cluster, &["--every", "24h", "--continuous"]).await;
    backup::wait_current(&cluster).await;
    let filled = read_so_far(&cluster, port).await;

    for number in 0..CALLS {
        let id = format!("w-{number}");
        start(runs + number).await;
        api.signal(&id, "go", &(), "signal").await.expect("signaled");
        api.describe(&id).await.expect("described");
        api.history(&id, "").await.expect("read");
        cluster.status().await.expect("a status");
    }
    let called = read_so_far(&cluster, port).await;

    for number in 0..CALLS {
        archival::close_run(api, &format!("closed-{number}"), &number).await;
    }
    archival::wait_archived(&cluster, 1).await;
    backup::wait_current(&cluster).await;
    let archived = read_so_far(&cluster, port).await;

    delete_namespace(&cluster, api).await;
    let deleted = read_so_far(&cluster, port).await;
    Reads {
        calls: [0, 1].map(|at| called[at] - filled[at]),
        jobs: [0, 1].map(|at| archived[at] - called[at]),
        deletion: [0, 1].map(|at| (deleted[at] - archived[at]) / (runs + CALLS) as f64),
    }
}

/// Returns the rows and bytes from a sample that the node takes after this call.
async fn read_so_far(cluster: &Cluster, port: u16) -> [f64; 2] {
    let metric = async |name: &str| scrape::metric(port, name).await.with_context(|| format!("no {name}"));
    let other = Api::new(&cluster.addresses()).in_namespace("temporal-system");
    // The first sample that appears may have begun before this call.
    for _ in 0..2 {
        let before = metric("storage_read_rows").await.ok();
        // This lookup makes the next sample differ.
        let unknown = other.describe(&rand::random::<u64>().to_string()).await;
        assert_eq!(unknown.expect_err("no such workflow").code(), Code::NotFound);
        until_costly("a sample", || async {
            ensure!(Some(metric("storage_read_rows").await?) != before, "there is none yet");
            Ok(())
        })
        .await;
    }
    [
        metric("storage_read_rows").await.expect("sampled"),
        metric("storage_read_bytes").await.expect("sampled"),
    ]
}

async fn delete_namespace(cluster: &Cluster, api: &Api) {
    let id = api.namespace_id().await.expect("described");
    let mut operator = OperatorServiceClient::new(connect(&cluster.address(1)).await.expect("connected"));
    let request = DeleteNamespaceRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    operator.delete_namespace(request).await.expect("deleted");
    until_costly("the end of the namespace's record", || async {
        let request = DescribeNamespaceRequest {
            id: id.clone(),
            ..Default::default()
        };
        let described = api.call(request, |mut client, request| async move {
            client.describe_namespace(request).await
        });
        ensure!(
            described.await.is_err_and(|status| status.code() == Code::NotFound),
            "it still exists"
        );
        Ok(())
    })
    .await;
}
