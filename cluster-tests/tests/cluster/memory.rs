//! Under attack by a hostile client, nodes stay below `--memory-limit` and keep serving an honest client.

mod attacks;
mod hostile;
mod queues;

use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE};
use bristlecone_cluster_tests::cluster::fetch_status;
use bristlecone_cluster_tests::node::{free_port, server_binary};
use bristlecone_cluster_tests::scrape::metric;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_proto::temporal::api::workflowservice::v1::RespondWorkflowTaskCompletedRequest;
use bristlecone_tier::tier;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::time::Instant;
use tonic::{Code, Status};

use self::hostile::{Hostile, TIMEOUT, poll_request};
use super::assert_error;

const LIMIT_MIB: u64 = 512;
const HONEST_PAUSE: Duration = Duration::from_millis(50);

#[tier(ci)]
fn rejects_too_small_limit() {
    let arguments = [
        "start",
        "--data-dir",
        "unused",
        "--bootstrap",
        "--memory-limit",
        "100MiB",
    ];
    let output = Command::new(server_binary())
        .args(arguments)
        .output()
        .expect("run the command");
    assert_error(
        &output,
        "a memory limit of 100 MiB is too small: a node needs at least 256 MiB",
    );
}

#[tier(long, alone, slow)]
async fn nodes_stay_below_the_limit_and_serve_an_honest_client_under_attack() {
    let mut cluster = Cluster::unstarted("memory", 3);
    let metrics_ports = [1, 2, 3].map(|number| {
        let port = free_port();
        cluster.node(number).flags.extend([
            format!("--memory-limit={LIMIT_MIB}MiB"),
            format!("--metrics-port={port}"),
        ]);
        port
    });
    cluster.start_all();
    cluster.wait_healthy().await;
    let hostile = &Hostile::register(&cluster).await;
    let honest = Honest::new(cluster.addresses());
    let attacks: [(&str, LocalBoxFuture<'_, ()>); _] = [
        ("millions of commands", attacks::many_commands(hostile).boxed_local()),
        ("sort keys", attacks::many_sort_keys(hostile).boxed_local()),
        ("large queries", attacks::large_queries(hostile).boxed_local()),
        ("worker heartbeats", attacks::worker_heartbeats(hostile).boxed_local()),
        ("abandoned updates", attacks::abandoned_updates(hostile).boxed_local()),
        (
            "activity heartbeats",
            attacks::activity_heartbeats(hostile).boxed_local(),
        ),
        ("a burst of starts", attacks::burst_of_starts(hostile).boxed_local()),
        ("pages of large memos", attacks::large_memo_pages(hostile).boxed_local()),
        ("unread responses", attacks::unread_responses(hostile).boxed_local()),
        (
            "unfinished requests",
            attacks::unfinished_requests(hostile).boxed_local(),
        ),
        ("padded requests", attacks::padded_requests(hostile).boxed_local()),
        (
            "many small payloads",
            attacks::many_small_payloads(hostile).boxed_local(),
        ),
        ("one heavy workflow", attacks::one_heavy_workflow(hostile).boxed_local()),
        ("scheduled starts", attacks::scheduled_starts(hostile).boxed_local()),
        ("idle connections", attacks::idle_connections(hostile).boxed_local()),
        (
            "large names and metadata",
            attacks::large_names_and_metadata(hostile).boxed_local(),
        ),
    ];
    for (name, attack) in attacks {
        let begun = Instant::now();
        let slowest = honest.work_during(attack).await;
        cluster.assert_no_node_exited();
        let peaks: Vec<u64> = cluster.running_nodes().filter_map(|node| node.peak_memory()).collect();
        println!(
            "{name}: {:.1?}; peaks {peaks:?} MiB; slowest honest round {slowest:.1?}",
            begun.elapsed()
        );
        assert!(
            peaks.len() == 3 && peaks.iter().all(|peak| *peak < LIMIT_MIB),
            "{name}: peaks of {peaks:?} MiB"
        );
    }
    // Check for leaks: all memory charges are released once the callers disconnect.
    for port in metrics_ports {
        for account in ["uploads", "requests", "responses"] {
            until("an empty account", || async {
                match metric(port, &format!("memory_budget_used_bytes{{account=\"{account}\"}}")).await {
                    Some(0.0) => Ok(()),
                    bytes => Err((account, bytes)),
                }
            })
            .await;
        }
        let pinned = metric(port, "memory_budget_peak_bytes{account=\"pinned\"}").await;
        let capacity = metric(port, "memory_budget_capacity_bytes{account=\"pinned\"}").await;
        assert!(
            pinned < capacity.map(|bytes| 2.0 * bytes),
            "{pinned:?} bytes were pinned, of {capacity:?}"
        );
        assert_eq!(
            metric(port, "memory_budget_limit_bytes").await,
            Some((LIMIT_MIB << 20) as f64)
        );
        assert!(metric(port, "memory_budget_rejections{account=\"uploads\"}").await > Some(0.0));
    }
}

/// A client, worker and operator in another namespace. It sends small requests to each node in turn.
struct Honest {
    nodes: Vec<(String, Api)>,
    rounds: AtomicU32,
}

impl Honest {
    fn new(addresses: Vec<String>) -> Self {
        let connect = |address: String| {
            (
                address.clone(),
                Api::once(&address).with_timeouts(TIMEOUT, Duration::ZERO),
            )
        };
        Self {
            nodes: addresses.into_iter().map(connect).collect(),
            rounds: AtomicU32::new(0),
        }
    }

    /// Runs rounds until `attack` completes, and returns the duration of the slowest.
    async fn work_during(&self, attack: impl Future<Output = ()>) -> Duration {
        let is_done = AtomicBool::new(false);
        let work = async {
            let mut slowest = Duration::ZERO;
            while !is_done.load(Ordering::Relaxed) {
                let begun = Instant::now();
                until("an honest round", || self.round()).await;
                slowest = slowest.max(begun.elapsed());
                sleep_for(HONEST_PAUSE).await;
            }
            slowest
        };
        tokio::join!(work, attack.map(|()| is_done.store(true, Ordering::Relaxed))).0
    }

    /// Runs one workflow. An election on a slow machine may fail the round, but a rejection for memory fails the test.
    async fn round(&self) -> anyhow::Result<()> {
        let number = self.rounds.fetch_add(1, Ordering::Relaxed) as usize;
        let (address, api) = &self.nodes[number % self.nodes.len()];
        if let Err(status) = run_workflow(api, &format!("honest-{number}")).await {
            assert_ne!(
                status.code(),
                Code::ResourceExhausted,
                "the honest client was rejected: {status}"
            );
            println!("    retrying an honest round: {status}");
            return Err(status.into());
        }
        fetch_status(address).await.map(drop)
    }
}

async fn run_workflow(api: &Api, id: &str) -> Result<(), Status> {
    api.start(id, "W", id, &(), id).await?;
    api.signal(id, "s", &(), id).await?;
    let poll = poll_request(NAMESPACE, id);
    let task = api
        .call(poll, |mut client, request| async move {
            client.poll_workflow_task_queue(request).await
        })
        .await?;
    let done = RespondWorkflowTaskCompletedRequest {
        namespace: NAMESPACE.to_owned(),
        task_token: task.task_token,
        ..Default::default()
    };
    api.call(done, |mut client, request| async move {
        client.respond_workflow_task_completed(request).await
    })
    .await?;
    api.history(id, "").await.map(drop)
}
