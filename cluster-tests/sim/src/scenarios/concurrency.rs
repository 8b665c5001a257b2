//! A concurrency limit holds while brokers, shards and their leaders change, and while the limit changes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::matching::LimitedQueue;
use bristlecone_proto::EntityKind;
use bristlecone_proto::admin::SetConcurrencyLimitRequest;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::temporal::api::common::v1::ActivityType;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, PollActivityTaskQueueResponse, RespondActivityTaskCompletedRequest,
    StartActivityExecutionRequest,
};
use bristlecone_storage::state::keys::slot_of;
use bristlecone_storage::state::{Direction, Limit, Read, keys};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::quarantine::quarantine;
use super::splits::split;
use super::{TestCluster, internals, leads, until};
use crate::invariants::concurrency as invariant;
use crate::invariants::concurrency::{admin, status};
use crate::node::SimNode;
use crate::script;
use crate::tenants::timed;
use crate::wire::Service;

const NAMESPACE: &str = "default";
const MAX: u32 = 2;
/// Longer than any retry of a claim or a count, and than the interval of offers and reports.
const QUIET_TIME: Duration = Duration::from_secs(12);

/// The attempts that workers have received and not completed.
pub(super) type Held = Arc<Mutex<Vec<PollActivityTaskQueueResponse>>>;

/// Fills the limit from the shard that the broker leads, kills that node, and then lets two brokers compete.
pub(super) async fn across_failovers(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let held = Held::default();
    let any = cluster.other(&[])?;
    set(cluster, &any, MAX).await?;
    let watch = tokio::spawn(invariant::watch(Arc::clone(world), MAX));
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
    ensure!(
        began.elapsed() < Duration::from_secs(1),
        "violated: free permits were unused for {:?}",
        began.elapsed()
    );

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
        let queue = LimitedQueue::new(&namespace_id(&third)?, script::QUEUE).key();
        let is_second_a_broker = Some(internals(&second)?.queues.broker_of(&queue)) == second.id();
        ensure!(
            is_second_a_broker == is_cut,
            "there should be two brokers exactly during the partition"
        );
    }
    // An attempt whose delivery was lost holds its permit until it times out.
    until("all permits", async || held.lock().len() >= MAX as usize).await?;
    watch.abort();

    changes_apply(cluster, &third, &held).await?;
    quarantine_attempt(cluster, &held).await?;
    expect(&held, 1, "a quarantine").await?;
    set(cluster, &third, 0).await?;
    complete_all(cluster, &third, &held).await;
    expect(&held, 0, "a limit of 0").await?;
    invariant::finish(world).await;
    until("the tasks that the limit held back", async || held.lock().len() > 10).await?;
    until("the deletion of the owner rows", async || !has_owner_rows(&third)).await?;
    cluster.check()
}

/// Splits the shard of a running attempt, again and again. No split frees or leaks a permit.
pub(super) async fn across_splits(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let held = Held::default();
    let (_, [leader, ..]) = cluster.roles().await?;
    set(cluster, &leader, MAX).await?;
    tokio::spawn(invariant::watch(Arc::clone(world), MAX));
    for node in world.nodes() {
        tokio::spawn(work(cluster.api(&node), Arc::clone(&held)));
    }
    schedule(cluster, &leader, true, 30).await?;
    for _ in 0..5 {
        until("all permits", async || held.lock().len() >= MAX as usize)
            .await
            .context("violated: concurrency")?;
        let group_id = group_of(&leader, &held.lock()[0].activity_id)?;
        let parent = world
            .shards()
            .into_iter()
            .find(|shard| shard.group_id == group_id)
            .context("no such shard")?;
        split(cluster, &parent).await?;
        expect(&held, MAX, "a split").await?;
        complete_all(cluster, &leader, &held).await;
    }
    invariant::finish(world).await;
    cluster.check()
}

async fn changes_apply(cluster: &TestCluster, node: &Arc<SimNode>, held: &Held) -> anyhow::Result<()> {
    set(cluster, node, 4).await?;
    expect(held, 4, "raising the limit").await?;
    set(cluster, node, 1).await?;
    complete_all(cluster, node, held).await;
    expect(held, 1, "lowering the limit").await
}

/// Quarantines the activity of a running attempt, and forgets the attempt.
async fn quarantine_attempt(cluster: &TestCluster, held: &Held) -> anyhow::Result<()> {
    let task = held.lock().pop().context("no attempt is running")?;
    let any = cluster.other(&[])?;
    let entity = EntityId::new(&namespace_id(&any)?, NAMESPACE, EntityKind::Activity, &task.activity_id);
    quarantine(cluster, entity).await
}

fn has_owner_rows(node: &SimNode) -> bool {
    let has_row = |slot| {
        let page = node.store().page(
            &keys::limit_owners(slot),
            Direction::Forward,
            Limit {
                rows: 1,
                bytes: usize::MAX,
            },
        );
        page.is_ok_and(|page| !page.rows.is_empty())
    };
    (0..keys::SLOTS).any(has_row)
}

/// Checks that workers hold exactly `count` attempts once the cluster has settled.
async fn expect(held: &Held, count: u32, after: &str) -> anyhow::Result<()> {
    sleep(QUIET_TIME).await;
    let running = held.lock().len();
    ensure!(
        running == count as usize,
        "violated: concurrency: {running} attempts instead of {count} run after {after}"
    );
    Ok(())
}

async fn set(cluster: &TestCluster, node: &Arc<SimNode>, max: u32) -> anyhow::Result<()> {
    let request = SetConcurrencyLimitRequest {
        queue_max: Some(max),
        ..invariant::request()
    };
    Ok(admin(&cluster.world, node)
        .set_concurrency_limit(request)
        .await
        .map(drop)?)
}

pub(super) async fn broker(cluster: &TestCluster, asked: &Arc<SimNode>) -> anyhow::Result<Arc<SimNode>> {
    let id = status(&cluster.world, asked).await?.broker;
    cluster
        .world
        .nodes()
        .into_iter()
        .find(|node| node.id() == Some(id))
        .context("the broker is unknown")
}

/// Starts `count` standalone activities, either in shards that `node` leads or in the others.
async fn schedule(cluster: &TestCluster, node: &Arc<SimNode>, is_led: bool, count: usize) -> anyhow::Result<()> {
    let fits = |id: &String| group_of(node, id).is_ok_and(|group_id| leads(node, group_id) == is_led);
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

pub(super) fn namespace_id(node: &SimNode) -> anyhow::Result<String> {
    Ok(internals(node)?
        .meta
        .view()
        .namespace(NAMESPACE)
        .context("there is no namespace")?
        .record
        .id
        .clone())
}

/// Returns the shard of a standalone activity.
fn group_of(node: &SimNode, activity_id: &str) -> anyhow::Result<u64> {
    let slot = slot_of(&namespace_id(node)?, &EntityKind::Activity.encode(activity_id));
    Ok(internals(node)?
        .meta
        .view()
        .shard_of(slot)
        .context("there is no shard")?
        .group_id)
}

/// Takes every task that it is given.
pub(super) async fn work(mut api: Service, held: Held) {
    let task_queue = Some(script::queue());
    let request = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue,
        ..Default::default()
    };
    loop {
        match api
            .poll_activity_task_queue(timed(request.clone()))
            .await
            .map(tonic::Response::into_inner)
        {
            Ok(task) if !task.task_token.is_empty() => held.lock().push(task),
            _ => sleep(Duration::from_millis(50)).await,
        }
    }
}

pub(super) async fn complete_all(cluster: &TestCluster, node: &Arc<SimNode>, held: &Held) {
    let tasks = std::mem::take(&mut *held.lock());
    for task in tasks {
        let request = RespondActivityTaskCompletedRequest {
            task_token: task.task_token.clone(),
            ..Default::default()
        };
        let completed = cluster.api(node).respond_activity_task_completed(timed(request)).await;
        if completed.is_err_and(|status| crate::worker::is_retryable(&status)) {
            held.lock().push(task);
        }
    }
}
