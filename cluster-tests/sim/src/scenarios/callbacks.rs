//! Scenarios in which the receivers of completion callbacks are unreliable or dead.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_proto::temporal::api::common::v1::{Callback, callback};
use bristlecone_proto::temporal::api::enums::v1::CallbackState;
use bristlecone_proto::temporal::api::workflow::v1::CallbackInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, StartWorkflowExecutionRequest, TerminateWorkflowExecutionRequest,
};
use http::StatusCode;
use tokio::time::{Instant, sleep};

use super::metadata::{exists, register, set_retention};
use super::restore::first_point;
use super::{TestCluster, until};
use crate::backups;
use crate::internet::Fate;
use crate::invariants::callbacks;
use crate::node::SimNode;
use crate::rng::Rng;
use crate::run::is_formed;
use crate::tenants::{Tenant, execution};

/// The message that the callbacks of a terminated workflow receive.
const TERMINATED: &str = "operation terminated";

/// Checks the `callbacks` invariant with a receiver that loses, delays and rejects requests, while a leader loses its
/// power.
pub(super) async fn under_faults(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (_, [leader, _, node]) = cluster.roles().await?;
    let tenant = register(cluster, &node).await?;
    let mut rng = Rng::of(world.options.seed, "receiver");
    let fates = [
        Fate::Accepted,
        Fate::Refused,
        Fate::Lost,
        Fate::Unacknowledged(Duration::ZERO),
        Fate::Unacknowledged(Duration::from_secs(8)),
        Fate::Rejected(StatusCode::SERVICE_UNAVAILABLE),
        Fate::Rejected(StatusCode::BAD_REQUEST),
    ];
    world.internet.serve("flaky.test", move || {
        rng.pick(&fates).copied().unwrap_or(Fate::Accepted)
    });
    let ids: Vec<String> = (0..12).map(|number| number.to_string()).collect();
    for id in &ids {
        close(cluster, &node, &tenant, id, &urls("flaky.test", id, 3)).await?;
    }
    world.crash(&leader, true);
    sleep(Duration::from_secs(5)).await;
    world.start(&leader);
    until("the restarted node", async || is_formed(world)).await?;
    sleep(Duration::from_secs(10)).await;

    world.internet.serve("flaky.test", || Fate::Accepted);
    callbacks::wait_until_finished(&node, 20).await?;
    for id in &ids {
        for (url, info) in urls("flaky.test", id, 3)
            .iter()
            .zip(describe(cluster, &node, &tenant, id).await?)
        {
            callbacks::check(world, url, Some(info.state()), TERMINATED)?;
            let message = info
                .last_attempt_failure
                .as_ref()
                .map_or("", |failure| &failure.message);
            ensure!(
                info.state() != CallbackState::Failed || message.contains("BAD_REQUEST"),
                "violated: {info:?}"
            );
        }
    }
    Ok(())
}

/// Checks that a dead destination gets few requests and delays no other, that its callbacks outlive their runs, and
/// that they expire if it stays dead.
pub(super) async fn beside_dead_destination(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let (_, [node, ..]) = cluster.roles().await?;
    let tenant = register(cluster, &node).await?;
    world.internet.serve("dead.test", || Fate::Lost);
    world.internet.serve("alive.test", || Fate::Accepted);
    let ids = ["a", "b", "c", "d"];
    for id in ids {
        close(cluster, &node, &tenant, id, &urls("dead.test", id, 32)).await?;
    }
    close(cluster, &node, &tenant, "gone", &urls("gone.test", "gone", 32)).await?;
    close(cluster, &node, &tenant, "alive", &urls("alive.test", "alive", 1)).await?;
    let closed = Instant::now();
    sleep(Duration::from_millis(100)).await;
    let took = world
        .internet
        .arrivals("http://alive.test/alive/0")
        .first()
        .map(|arrival| arrival.at - closed);
    ensure!(
        took.is_some_and(|took| took < Duration::from_millis(20)),
        "violated: a callback took {took:?}"
    );
    let in_flight = world.internet.requests("dead.test");
    ensure!(
        in_flight == 100,
        "violated: {in_flight} concurrent requests to one destination"
    );

    sleep(Duration::from_secs(4)).await;
    let described = describe(cluster, &node, &tenant, "a").await?;
    for (url, info) in urls("dead.test", "a", 32).iter().zip(described) {
        let is_blocked =
            info.state() == CallbackState::Blocked && info.blocked_reason == "The circuit breaker is open.";
        ensure!(is_blocked, "violated: callbacks: {url} is {:?}", info.state());
    }
    set_retention(&node, 1_000).await?;
    let before = world.internet.requests("dead.test");
    until("retention", async || {
        matches!(exists(cluster, &node, "a").await, Ok(false))
    })
    .await?;
    let trials = world.internet.requests("dead.test") - before;
    ensure!(
        trials <= 15,
        "violated: {trials} requests passed an open circuit breaker"
    );

    world.internet.serve("dead.test", || Fate::Accepted);
    callbacks::wait_until_finished(&node, 150).await?;
    let mut all = ids.iter().flat_map(|id| urls("dead.test", id, 32));
    all.try_for_each(|url| callbacks::check(world, &url, None, TERMINATED))
}

/// Checks that a restored cluster keeps a due callback, and delivers it only once it is resumed.
pub(super) async fn after_restore(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let node = cluster.other(&[])?;
    let tenant = register(cluster, &node).await?;
    close(cluster, &node, &tenant, "w", &urls("later.test", "w", 1)).await?;
    let repository = backups::schedule(world).await?;
    let point = first_point(&repository).await?;
    backups::destroy_cluster(world).await;
    world.internet.serve("later.test", || Fate::Accepted);
    let before = world.internet.requests("later.test");
    backups::restore_cluster(world, &repository, &point).await?;
    sleep(Duration::from_secs(10)).await;
    ensure!(
        world.internet.requests("later.test") == before,
        "violated: a held cluster made a call"
    );
    backups::resume(world).await?;
    callbacks::wait_until_finished(&*cluster.other(&[])?, 10).await?;
    callbacks::check(world, "http://later.test/w/0", None, TERMINATED)
}

fn urls(host: &str, workflow_id: &str, count: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("http://{host}/{workflow_id}/{number}"))
        .collect()
}

/// Starts a workflow with a callback to each URL, and terminates it.
async fn close(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    tenant: &Tenant,
    id: &str,
    urls: &[String],
) -> anyhow::Result<()> {
    let to_callback = |url: &String| {
        let nexus = callback::Nexus {
            url: url.clone(),
            ..Default::default()
        };
        Callback {
            variant: Some(callback::Variant::Nexus(nexus)),
            links: Vec::new(),
        }
    };
    let completion_callbacks = urls.iter().map(to_callback).collect();
    let start = StartWorkflowExecutionRequest {
        completion_callbacks,
        ..tenant.start(id)
    };
    cluster.api(node).start_workflow_execution(start).await?;
    let namespace = tenant.name.clone();
    let workflow_execution = execution(id, "");
    let terminate = TerminateWorkflowExecutionRequest {
        namespace,
        workflow_execution,
        ..Default::default()
    };
    cluster.api(node).terminate_workflow_execution(terminate).await?;
    Ok(())
}

async fn describe(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    tenant: &Tenant,
    id: &str,
) -> anyhow::Result<Vec<CallbackInfo>> {
    let request = DescribeWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        execution: execution(id, ""),
    };
    let callbacks = cluster
        .api(node)
        .describe_workflow_execution(request)
        .await?
        .into_inner()
        .callbacks;
    ensure!(
        !callbacks.is_empty(),
        "violated: callbacks: workflow {id} has lost its callbacks"
    );
    Ok(callbacks)
}
