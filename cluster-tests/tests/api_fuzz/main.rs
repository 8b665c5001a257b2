//! Structure-aware fuzzing of every public RPC, against three real nodes.
//!
//! Requests are generated from the API's descriptors (`generate.rs`), so new RPCs and fields are covered automatically.
//! A request that produces a new kind of response is kept and mutated further, which gets the fuzzer past validation.
//! Each RPC is fuzzed in a separate namespace, against existing entities (`fixture.rs`).
//!
//! The test fails if:
//! - a call returns INTERNAL, or keeps returning UNAVAILABLE
//! - a response or a stored entity cannot be read through some node
//! - a call by a well-behaved client in another namespace (the bystander) fails
//! - a namespace cannot be deleted afterwards
//! - a node panics or exceeds its memory limit
//!
//! `BRISTLECONE_FUZZ_INPUTS` sets the number of requests for each RPC, and `BRISTLECONE_SEED` sets the seed.
//! `BRISTLECONE_FUZZ_RPC` restricts the test to the RPCs whose names contain its value.

#![allow(clippy::indexing_slicing, reason = "an out-of-bounds index should fail the test")]

mod calls;
mod client;
mod filters;
mod fixture;
mod full;
mod generate;
mod hostile;
mod searches;
mod value;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::cluster::shard_of;
use bristlecone_cluster_tests::mode::{self, is_full, setting};
use bristlecone_cluster_tests::wait::{TIMEOUT, sleep_for, until_costly, until_limit};
use bristlecone_proto::API_DESCRIPTORS;
use bristlecone_tier::tier;
use futures::{StreamExt, stream};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tonic::Code;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::client::{Client, is_defect};
use self::fixture::{Fixture, Tenant};
use self::generate::Generator;
use self::value::Fields;

const MEMORY_LIMIT_MIB: u64 = 512;
/// The number of RPCs fuzzed concurrently. Many calls spend their time waiting.
const CONCURRENCY: usize = 12;
const BYSTANDER_PAUSE: Duration = Duration::from_millis(50);
const BYSTANDER_DEADLINE: Duration = Duration::from_secs(30);
const SETTINGS: &[&str] = &[
    "frontend.WorkflowPauseEnabled=true",
    "frontend.workflowRulesAPIsEnabled=true",
    "system.enableCrossNamespaceCommands=true",
    "nexusoperation.enableStandalone=true",
    "frontend.WorkflowTimeSkippingEnabled=true",
    "frontend.enableBatchOperationsForStandaloneActivities=true",
    "history.enableCHASMSignalBacklinks=true",
    "history.enableWorkflowTaskCompletionPagination=true",
    "system.enableCancelActivityWorkerCommand=true",
];
/// The minimum percentage of implemented RPCs that must accept at least one generated request. A lower percentage would
/// mean that the fuzzer mostly tests validation.
const ACCEPTING_PERCENT_MIN: usize = 70;
/// An RPC that has accepted no request yet gets at least this many, so that short runs also get past its validation.
const ATTEMPTS_MIN: usize = 40;

#[tier(long, slow)]
async fn no_request_harms_the_cluster() {
    let seed = mode::seed();
    let inputs = setting("BRISTLECONE_FUZZ_INPUTS", if is_full() { 2_000 } else { 10 });
    let mut cluster = start_cluster().await;
    let client = Client::new(&cluster.addresses());
    fixture::create_endpoint(&client)
        .await
        .expect("the endpoint is created");

    let done = AtomicBool::new(false);
    let fuzz = async {
        let runs = stream::iter(methods()).map(|method| tokio::spawn(fuzz(client.clone(), method, seed, inputs)));
        let reports: Vec<Report> = runs
            .buffer_unordered(CONCURRENCY)
            .map(|report| report.expect("the fuzzer does not panic"))
            .collect()
            .await;
        done.store(true, Ordering::Relaxed);
        reports
    };
    let (reports, (mut findings, slowest)) = tokio::join!(fuzz, bystander(&cluster, &done));

    findings.extend(reports.iter().flat_map(|report| report.findings.clone()));
    let mut peak = 0;
    for node in cluster.running_nodes() {
        peak = peak.max(node.peak_memory().expect("the process is running"));
        let log = node.log();
        let alarming = log
            .lines()
            .filter(|line| line.contains(" ERROR ") || line.contains("panicked"));
        findings.extend(
            alarming
                .take(5)
                .map(|line| format!("{} logged: {line:.400}", node.name)),
        );
    }
    let served: Vec<&Report> = reports.iter().filter(|report| report.is_served).collect();
    let rejecting: Vec<&Report> = served.iter().copied().filter(|report| report.accepted == 0).collect();
    println!(
        "seed {seed}: {} RPCs, {} requests, {} accepted, {} kinds of responses; peak memory {peak} MiB; \
         slowest bystander call {slowest:.0?}",
        reports.len(),
        reports.iter().map(|report| report.sent).sum::<usize>(),
        reports.iter().map(|report| report.accepted).sum::<usize>(),
        reports.iter().map(|report| report.kinds.len()).sum::<usize>(),
    );
    for report in &rejecting {
        println!(
            "{} accepted nothing; last: {}",
            report.rpc,
            report.last_rejection.escape_debug()
        );
    }
    assert!(
        findings.is_empty(),
        "{} findings:\n{}",
        findings.len(),
        findings.join("\n")
    );
    cluster.assert_no_node_exited();
    assert!(peak < MEMORY_LIMIT_MIB, "a node used {peak} MiB");
    let is_enough = rejecting.len() * 100 <= served.len() * (100 - ACCEPTING_PERCENT_MIN);
    assert!(
        is_enough || std::env::var_os("BRISTLECONE_FUZZ_RPC").is_some(),
        "too few RPCs accepted a request"
    );

    until_limit("the removal of all fuzzed namespaces", 2 * TIMEOUT, || async {
        let left = fixture::tenants_left(&client).await?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
    .await;
    for (command, arguments) in [("cluster", ["health"]), ("visibility", ["verify"])] {
        until_costly(command, || async {
            let output = cluster.command(1, command, &arguments);
            if output.status.success() { Ok(()) } else { Err(output) }
        })
        .await;
    }
}

async fn start_cluster() -> Cluster {
    let mut cluster = Cluster::unstarted("api-fuzz", 3);
    for number in cluster.numbers() {
        let flags = &mut cluster.node(number).flags;
        flags.push(format!("--memory-limit={MEMORY_LIMIT_MIB}MiB"));
        flags.extend(SETTINGS.iter().map(|setting| format!("--set={setting}")));
    }
    cluster.start_all();
    cluster.wait_healthy().await;
    cluster
}

fn methods() -> Vec<MethodDescriptor> {
    let wanted = setting("BRISTLECONE_FUZZ_RPC", String::new());
    let pool = DescriptorPool::decode(API_DESCRIPTORS).expect("the descriptors are valid");
    // The test service would move the clock under the other calls.
    let services = pool.services().filter(|service| service.name() != "TestService");
    let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
    methods.filter(|method| method.name().contains(&wanted)).collect()
}

/// The outcome of fuzzing one RPC.
#[derive(Debug, Default)]
struct Report {
    rpc: String,
    is_served: bool,
    sent: usize,
    accepted: usize,
    /// The distinct status codes and messages received, without the parts of each message that vary.
    kinds: BTreeSet<String>,
    last_rejection: String,
    findings: Vec<String>,
}

async fn fuzz(client: Client, method: MethodDescriptor, seed: u64, inputs: usize) -> Report {
    let mut report = Report {
        rpc: method.name().to_owned(),
        ..Report::default()
    };
    let rng = StdRng::seed_from_u64(xxh3_64_with_seed(method.name().as_bytes(), seed));
    let mut last = Fields::default();
    if let Err(error) = send_requests(&client, &method, rng, inputs, &mut report, &mut last).await {
        report.findings.push(format!(
            "{}: {:.600}\n    last request: {last:?}",
            report.rpc,
            format!("{error:#}")
        ));
    }
    report
}

/// Sends generated requests until the first failure. Leaves the last one sent in `request`.
async fn send_requests(
    client: &Client,
    method: &MethodDescriptor,
    mut rng: StdRng,
    inputs: usize,
    report: &mut Report,
    request: &mut Fields,
) -> anyhow::Result<()> {
    if client
        .call_encoded(0, method, Vec::new())
        .await
        .is_err_and(|status| status.code() == Code::Unimplemented)
    {
        return Ok(());
    }
    report.is_served = true;
    let mut tenant = Tenant::register(client, method).await?;
    let mut fixture = Fixture::create(client, &tenant, method).await?;
    let mut accepted = Vec::<Fields>::new();
    let mut rejected = Vec::<Fields>::new();
    while report.sent < inputs || (report.accepted == 0 && report.sent < ATTEMPTS_MIN) {
        let parents = if accepted.is_empty() || rng.random_bool(0.15) {
            &rejected
        } else {
            &accepted
        };
        // Use fewer extreme values until a request has been accepted, because most such requests would fail the same
        // early validation check.
        let (mutated, extreme) = if accepted.is_empty() { (0.4, 0.3) } else { (0.9, 0.7) };
        let parent = match parents.choose(&mut rng) {
            Some(parent) if rng.random_bool(mutated) => Some(parent.clone()),
            _ => None,
        };
        *request = Generator::new(&mut rng).request(&method.input(), parent, extreme);
        report.sent += 1;
        let encoded = request.encode(&fixture.names);
        match client.call_encoded(rng.random_range(0..3), method, encoded).await {
            Ok(()) => {
                report.accepted += 1;
                report.kinds.insert("OK".to_owned());
                if request.is_small() {
                    accepted.push(request.clone());
                }
                if method.name() == "SoftDeleteNamespace" {
                    tenant.restore(client).await?;
                }
                if !is_read_only(method) {
                    fixture.verify(client).await?;
                    fixture = Fixture::renew(client, &mut tenant, method).await?;
                }
            }
            Err(status) => {
                ensure!(!is_defect(&status), "{status}");
                report.last_rejection = format!("{:?}: {:.100}", status.code(), status.message());
                let words: String = status
                    .message()
                    .chars()
                    .filter(|c| !c.is_ascii_hexdigit())
                    .take(32)
                    .collect();
                if report.kinds.insert(format!("{:?} {words}", status.code())) && request.is_small() {
                    rejected.push(request.clone());
                }
                // Even a rejected completion consumes its task, so the next request needs a new fixture.
                if fixture.has_token() {
                    fixture.verify(client).await?;
                    fixture = Fixture::renew(client, &mut tenant, method).await?;
                }
            }
        }
    }
    fixture.verify(client).await?;
    tenant.verify_and_delete(client).await
}

/// Returns whether the RPC's name suggests that it only reads. To save time, such calls are not followed by
/// verification. If one does change state, the final read-back still covers it.
fn is_read_only(method: &MethodDescriptor) -> bool {
    ["Get", "List", "Describe", "Count", "Scan"]
        .iter()
        .any(|verb| method.name().starts_with(verb))
}

/// Starts, signals and reads workflows on each shard through each node, without retries, until `done` is set. Returns
/// the failures and the duration of the slowest round.
async fn bystander(cluster: &Cluster, done: &AtomicBool) -> (Vec<String>, Duration) {
    let once = |address: &String| Api::once(address).with_timeouts(BYSTANDER_DEADLINE, Duration::ZERO);
    let nodes: Vec<Api> = cluster.addresses().iter().map(once).collect();
    let status = cluster.status().await.expect("fetch the cluster status");
    let namespace = nodes[0].namespace_id().await.expect("look up the namespace id");
    let mut failures = Vec::new();
    let mut slowest = Duration::ZERO;
    for round in (0..).take_while(|_| !done.load(Ordering::Relaxed)) {
        let shard = status.shards[round / nodes.len() % status.shards.len()].group_id;
        let mut ids = (0..).map(|number| format!("bystander-{round}-{number}"));
        let id = ids
            .find(|id| shard_of(&status, &namespace, id) == shard)
            .expect("the id sequence is infinite");
        let api = &nodes[round % nodes.len()];
        let begun = Instant::now();
        let calls = async {
            api.start(&id, "W", "unpolled", &(), &id).await?;
            api.signal(&id, "s", &round, &id).await?;
            api.history(&id, "").await
        };
        if let Err(status) = calls.await {
            failures.push(format!("a bystander's call failed: {status}"));
        }
        slowest = slowest.max(begun.elapsed());
        sleep_for(BYSTANDER_PAUSE).await;
    }
    failures.truncate(5);
    (failures, slowest)
}
