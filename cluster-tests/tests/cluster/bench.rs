//! Runs every `bristlecone bench` scenario against three nodes and checks its report.

use std::process::Command;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::node::server_binary;
use bristlecone_tier::tier;

use super::json;

/// The name, `--count` and extra options of each scenario.
const SCENARIOS: [(&str, u64, &[&str]); 18] = [
    ("start-only", 40, &[]),
    ("noop", 40, &["--rate", "50"]),
    ("latency", 5, &[]),
    ("activity", 20, &[]),
    ("activities", 5, &["--no-eager", "--no-sticky"]),
    ("fan-out", 2, &[]),
    ("signal-one", 100, &[]),
    ("signal-many", 100, &[]),
    ("timer", 10, &["--timer", "100ms"]),
    ("child", 10, &[]),
    ("backlog", 100, &[]),
    // Each priority level must have more tasks waiting than the two pollers can have in flight.
    ("priorities", 200, &["--pollers", "2"]),
    ("queues", 20, &[]),
    ("namespaces", 3, &[]),
    ("open", 10, &[]),
    ("update", 250, &["--concurrency", "8"]),
    ("search", 20, &[]),
    ("schedules", 20, &["--lead", "5s", "--within", "3s"]),
];

#[tier(long, slow)]
async fn every_scenario_runs_without_errors() {
    let cluster = Cluster::start("bench", 3).await;
    let targets = cluster.addresses().join(",");
    for (scenario, count, options) in SCENARIOS {
        let count = count.to_string();
        let output = Command::new(server_binary())
            .args(["bench", scenario, "--address", &targets, "--quiet", "--output", "json"])
            .args(["--namespace", "default", "--count", &count, "--warmup", "10"])
            .args(options)
            .output()
            .expect("run the command");
        let report = json(&output, 0);
        let field = |name: &str| report[name].as_u64();
        let wrong = ["wrong", "duplicates", "missing", "overtaken"].map(field);
        assert_eq!(wrong, [Some(0); 4], "{scenario}: {report}");
        let measured = if field("calls") == Some(0) {
            field("workflows")
        } else {
            field("calls")
        };
        assert_eq!(measured.map(|n| n.to_string()), Some(count), "{scenario}: {report}");
        assert!(scenario != "latency" || field("concurrency") == Some(1), "{report}");
        let verified = report["verified_at_server"].as_u64();
        assert_eq!(verified, field("workflows"), "{scenario}: {report}");
    }
}
