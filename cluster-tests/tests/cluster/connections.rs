//! Client connections survive a node stall.

use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::Api;
use bristlecone_tier::tier;
use futures::future::join_all;

/// A burst of cancelled calls must not close the connection, which would fail the calls still in flight. This is a
/// regression test for a bug that the overload test of `scripts/faults` found.
#[tier(long)]
async fn cancelled_calls_do_not_close_the_connection() {
    let mut cluster = Cluster::start("given-up", 1).await;
    let patient = Api::once(&cluster.address(1)).with_timeouts(Duration::from_secs(30), Duration::ZERO);
    let impatient = patient
        .clone()
        .with_timeouts(Duration::from_millis(200), Duration::ZERO);
    patient.namespace_id().await.expect("connected");
    cluster.node(1).pause();
    let (answer, ()) = tokio::join!(patient.start("w", "W", "unpolled", &(), "once"), async {
        // Once the second batch has timed out, the cancellations of the first have certainly been sent.
        for _ in 0..2 {
            join_all((0..100).map(|_| impatient.namespace_id())).await;
        }
        cluster.node(1).resume();
    });
    answer.expect("the call in flight succeeds");
}
