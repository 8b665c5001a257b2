//! A cluster whose nodes all lack CPU time is slow, but keeps its leaders.

use std::process::{Command, Stdio};
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::limits::{Limit, Quota, Version};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_cluster_tests::wait::sleep_for;
use bristlecone_tier::tier;

use super::growth::assert_leader_changes;
use super::terms;

#[tier(long, alone, slow, needs(cgroups))]
async fn overloaded_nodes_with_a_cpu_quota_keep_their_leaders() {
    // The short form runs an unoptimized server.
    let (percent, seconds) = if is_full() { (10, 100) } else { (20, 25) };
    let limits = [(); 3].map(|()| Limit::cpu(percent).expect("create a cgroup"));
    let mut cluster = Cluster::start("starvation", 3).await;
    let before = terms(&cluster).await;
    for (limit, node) in limits.iter().zip(cluster.running_nodes()) {
        limit.apply_to(node.pid().expect("it runs")).expect("it runs");
    }
    let mut bench = Command::new(server_binary());
    bench.args([
        "bench",
        "activity",
        "--quiet",
        "--warmup=0",
        "--count=100000",
        "--concurrency=1000",
        "--pollers=200",
    ]);
    let mut bench = bench
        .args(["--address", &cluster.addresses().join(",")])
        .stdout(Stdio::null())
        .spawn()
        .expect("runs");
    sleep_for(Duration::from_secs(seconds)).await;
    bench
        .kill()
        .and_then(|()| bench.wait())
        .expect("the test owns the process");
    drop(limits);
    // The nodes take a few seconds to notice that they are starved. A leader that is lost until then moves back.
    assert_leader_changes(&cluster, &before, 2).await;
    assert!(Api::new(&cluster.addresses()).count("").await.expect("counted") > 0);
}

/// A machine has only one version, so the tests with real limits never write the files of the other.
#[tier(ci, background)]
fn quotas_have_settings_for_both_versions_of_control_groups() {
    let writes = Quota::Writes {
        dir: "disk".into(),
        device: "7:1".into(),
        per_second: 10,
        bytes_per_second: 4096,
    };
    let cases = [
        (
            Quota::Cpu(5),
            "cpu.cfs_period_us: 100000, cpu.cfs_quota_us: 5000",
            "cpu.max: 5000 100000",
        ),
        (
            writes,
            "blkio.throttle.write_iops_device: 7:1 10, blkio.throttle.write_bps_device: 7:1 4096",
            "io.max: 7:1 wiops=10 wbps=4096",
        ),
        (
            Quota::Memory(8192),
            "memory.limit_in_bytes: 8192, memory.swappiness: 0",
            "memory.max: 8192, memory.swap.max: 0",
        ),
    ];

    for (quota, first, second) in cases {
        for (version, expected) in [(Version::V1, first), (Version::V2, second)] {
            let settings = quota.settings(version).into_iter();
            let lines: Vec<_> = settings.map(|(file, value)| format!("{file}: {value}")).collect();
            assert_eq!(lines.join(", "), expected);
        }
    }
}
