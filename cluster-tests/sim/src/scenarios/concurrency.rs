//! B-25 in a script: a concurrency limit holds while brokers and shard leaders change, and while the limit changes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::admin::SetConcurrencyLimitRequest;
use bristlecone_proto::temporal::api::common::v1::ActivityType;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, RespondActivityTaskCompletedRequest, StartActivityExecutionRequest,
};
use bristlecone_proto::{EntityKind, entity::EntityId};
use bristlecone_storage::state::keys::slot_of;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{TestCluster, internals, leads, until};
use crate::invariants::b25_concurrency::{self as b25, admin, status};
use crate::node::SimNode;
use crate::script;
use crate::tenants::timed;
use crate::wire::Service;

const NAMESPACE: &str = "default";
const MAX: u32 = 2;
/// Longer than any retry of a claim or a count, and than the interval of offers and reports.
const QUIET_TIME: Duration = Duration::from_secs(12);

/// The tokens of the attempts that workers have received and not completed.
type Held = Arc<Mutex<Vec<Bytes>>>;

/// Fills the limit from the shard that the broker leads, kills that node, and then lets two brokers compete.
pub(super) async fn across_failovers(cluster: &TestCluster) -> anyhow::Result<()> {
    let (world, held) = (&cluster.world, Held::default());
    let any = cluster.other(&[])?;
    set(cluster, &any, MAX).await?;
    let watch = tokio::spawn(b25::watch(Arc::clone(world), MAX));
    let first = broker(cluster, &any).await?;
    let survivor = cluster.other(&[&first])?;
    for node in world.nodes().iter().filter(|node| node.number != first.number) {
        tokio::spawn(work(cluster.api(node), Arc::clone(&held)));
    }
    schedule(cluster, &first, true, 2).await?;
    expect(&held, MAX, "the first attempts").await?;
    schedule(cluster, &first, false, 60).await?;

    world.crash(&first, true);
    expect(&held, MAX, "the loss of the broker and a shard's leader").await?;
    let began = Instant::now();
    complete_all(cluster, &survivor, &held).await;
    until("the next attempts", async || held.lock().len() >= MAX as usize).await?;
    ensure!(began.elapsed() < Duration::from_secs(1), "violated: free places were unused for {:?}", began.elapsed());

    // The node that returns is the broker again. The one that cannot reach it then considers itself the broker too.
    let second = broker(cluster, &survivor).await?;
    world.start(&first);
    tokio::spawn(work(cluster.api(&first), Arc::clone(&held)));
    expect(&held, MAX, "the return of the broker").await?;
    let third = cluster.other(&[&first, &second])?;
    for is_cut in [true, false] {
        match is_cut {
            true => world.network.cut_both(&first.host, &second.host),
            false => world.network.heal_both(&first.host, &second.host),
        }
        for _ in 0..10 {
            complete_all(cluster, &third, &held).await;
            sleep(Duration::from_secs(1)).await;
        }
    }
    // An attempt whose delivery was lost holds its place until it times out.
    until("all places", async || held.lock().len() >= MAX as usize).await?;
    watch.abort();

    changes_apply(cluster, &third, &held).await?;
    b25::finish(world).await;
    until("the tasks that the limit held back", async || held.lock().len() > 10).await?;
    ensure!(!world.ledger.has_failed(), "violated: {:?}", world.ledger.violations());
    Ok(())
}

async fn changes_apply(cluster: &TestCluster, node: &Arc<SimNode>, held: &Held) -> anyhow::Result<()> {
    set(cluster, node, 4).await?;
    expect(held, 4, "raising the limit").await?;
    set(cluster, node, 1).await?;
    complete_all(cluster, node, held).await;
    expect(held, 1, "lowering the limit").await
}

/// Checks that workers hold exactly `count` attempts once the cluster has settled.
async fn expect(held: &Held, count: u32, after: &str) -> anyhow::Result<()> {
    sleep(QUIET_TIME).await;
    let running = held.lock().len();
    ensure!(running == count as usize, "violated: B-25: {running} attempts instead of {count} run after {after}");
    Ok(())
}

async fn set(cluster: &TestCluster, node: &Arc<SimNode>, max: u32) -> anyhow::Result<()> {
    let request = SetConcurrencyLimitRequest { queue_max: Some(max), ..b25::request() };
    Ok(admin(&cluster.world, node).set_concurrency_limit(request).await.map(drop)?)
}

async fn broker(cluster: &TestCluster, asked: &Arc<SimNode>) -> anyhow::Result<Arc<SimNode>> {
    let id = status(&cluster.world, asked).await?.broker;
    cluster.world.nodes().into_iter().find(|node| node.id() == Some(id)).context("the broker is unknown")
}

/// Starts `count` standalone activities, either in shards that `node` leads or in the others.
async fn schedule(cluster: &TestCluster, node: &Arc<SimNode>, is_led: bool, count: usize) -> anyhow::Result<()> {
    let view = internals(node)?.meta.view();
    let namespace_id = &view.namespace(NAMESPACE).context("there is no namespace")?.record.id;
    let fits = |id: &String| {
        let entity = EntityId::new(namespace_id, NAMESPACE, EntityKind::Activity, id);
        view.shard_of(slot_of(namespace_id, &entity.encoded_id)).is_some_and(|it| leads(node, it.group_id) == is_led)
    };
    for id in (0..1_000).map(|number| format!("a{number}")).filter(fits).take(count) {
        let request = StartActivityExecutionRequest {
            namespace: NAMESPACE.into(),
            request_id: id.clone(),
            activity_id: id,
            activity_type: Some(ActivityType { name: "sim".into() }),
            task_queue: Some(script::queue()),
            start_to_close_timeout: script::millis(120_000),
            ..Default::default()
        };
        cluster.api(node).start_activity_execution(request).await?;
    }
    Ok(())
}

/// Takes every task that it is given.
async fn work(mut api: Service, held: Held) {
    let task_queue = Some(script::queue());
    let request = PollActivityTaskQueueRequest { namespace: NAMESPACE.into(), task_queue, ..Default::default() };
    loop {
        match api.poll_activity_task_queue(timed(request.clone())).await.map(|task| task.into_inner().task_token) {
            Ok(token) if !token.is_empty() => held.lock().push(token),
            _ => sleep(Duration::from_millis(50)).await,
        }
    }
}

async fn complete_all(cluster: &TestCluster, node: &Arc<SimNode>, held: &Held) {
    let tokens = std::mem::take(&mut *held.lock());
    for task_token in tokens {
        let request = RespondActivityTaskCompletedRequest { task_token: task_token.clone(), ..Default::default() };
        let completed = cluster.api(node).respond_activity_task_completed(timed(request)).await;
        if completed.is_err_and(|status| crate::worker::is_retryable(&status)) {
            held.lock().push(task_token);
        }
    }
}
