//! A single node notices that its clock was ahead, and an operator repairs its time. The simulation covers several
//! nodes, and faults during the repair.

use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_cluster_tests::preload::ClockSkew;
use bristlecone_cluster_tests::wait::until_costly;
use bristlecone_proto::time::{SECOND, nanos};
use bristlecone_tier::tier;
use serde_json::Value;

use super::{assert_success, stderr, stdout, wait_cli_success};

const GAP_SECONDS: i64 = 2 * 3_600;
const HOUR: Duration = Duration::from_secs(3_600);

#[tier(ci, idle)]
async fn a_single_node_reports_and_repairs_a_clock_that_was_ahead() {
    let mut cluster = Cluster::unstarted("clock-repair", 1);
    let skew = ClockSkew::install(cluster.node(1));
    skew.set(GAP_SECONDS);
    cluster.start_all();
    let api = Api::new(&cluster.addresses());
    wait_cli_success(&cluster, 1, &["health"]).await;
    api.start_with_run_timeout("ahead", HOUR).await.expect("started");

    assert!(cluster.node(1).stop().await.success());
    skew.set(0);
    cluster.node(1).start().expect("spawn the server");
    until_costly("a report of the gap", || async {
        let output = cluster.cli(1, &["health", "--output=json"]);
        if !output.status.success() && stdout(&output).contains("clock-ahead") {
            Ok(())
        } else {
            Err(output)
        }
    })
    .await;
    cluster.node(1).wait_for_log("is far ahead of this node's clock").await;

    let plan = wait_cli_success(&cluster, 1, &["repair-clock", "--dry-run", "--output=json"]).await;
    let plan: Value = serde_json::from_slice(&plan.stdout).expect("JSON");
    let groups = plan["groups"].as_array().expect("a list of groups");
    let open_runs: u64 = groups.iter().filter_map(|group| group["open_runs"].as_u64()).sum();
    assert_eq!((plan["state"].as_str(), open_runs), (Some("needed"), 1), "{plan}");
    let unconfirmed = cluster.cli(1, &["repair-clock"]);
    assert!(stderr(&unconfirmed).contains("add --yes"), "{unconfirmed:?}");

    wait_cli_success(&cluster, 1, &["repair-clock", "--yes"]).await;
    let repeated = assert_success(&cluster.cli(1, &["repair-clock", "--yes"]));
    assert!(repeated.contains("No group is ahead"), "{repeated}");
    wait_cli_success(&cluster, 1, &["health"]).await;

    api.start_with_run_timeout("right", HOUR).await.expect("started");
    api.signal("ahead", "nudge", &(), "nudge").await.expect("signaled");
    let times = async |workflow_id: &str| -> Vec<i64> {
        let events = api.history(workflow_id, "").await.expect("a history");
        events.iter().flat_map(|event| &event.event_time).map(nanos).collect()
    };
    let ahead = times("ahead").await;
    let right = times("right").await;
    assert!(ahead.is_sorted(), "{ahead:?}");
    assert!(ahead[0] - right[0] > GAP_SECONDS / 2 * SECOND, "{ahead:?} {right:?}");
}
