//! With more fairness keys at their concurrency limit than a shard's windows hold, a key with room starts its oldest
//! task at once, whichever shard has it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::admin::SetConcurrencyLimitRequest;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::common::v1::Priority;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowTaskQueueRequest, RespondWorkflowTaskCompletedRequest,
};
use bristlecone_storage::state::keys::slot_of;
use tokio::time::{Instant, sleep};

use super::concurrency::{Held, broker, complete_all, namespace_id, work};
use super::splits::{split, widest};
use super::{TestCluster, internals, until};
use crate::clients::NAMESPACE;
use crate::invariants::concurrency::{admin, request, status};
use crate::node::SimNode;
use crate::script;
use crate::tenants::{Tenant, timed};

const KEYS: usize = 1_200;
const NEW_KEYS: Range<usize> = KEYS..KEYS + 20;
/// The keys whose attempts end. They are the last, so no window has them.
const FREED: Range<usize> = KEYS - 30..KEYS;
/// Each key has one task in each round, and each round is in the next shard.
const ROUNDS: usize = 5;
const KEYS_PER_WORKFLOW: usize = 100;
/// Longer than the broker keeps a report that is not confirmed.
const QUIET_TIME: Duration = Duration::from_secs(45);

/// Fills a limit of one per key, and then frees some keys: at first, after the loss of the broker, and after a split.
pub(super) async fn at_their_limit(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let held = Held::default();
    let any = cluster.other(&[])?;
    let per_key = |max| SetConcurrencyLimitRequest {
        key_default_max: Some(max),
        ..request()
    };
    admin(world, &any).set_concurrency_limit(per_key(1)).await?;
    let first_broker = broker(cluster, &any).await?;
    let node = cluster.other(&[&first_broker])?;
    for round in 0..ROUNDS {
        schedule(cluster, &node, round, 0..KEYS).await?;
        if round == 0 {
            (0..20).for_each(|_| drop(tokio::spawn(work(cluster.api(&node), Arc::clone(&held)))));
            until("the first round", async || held.lock().len() >= KEYS).await?;
        }
    }
    schedule(cluster, &node, 0, NEW_KEYS).await?;
    expect(&held, 0, "the arrival of new keys").await?;
    advance(cluster, &node, &held, 1, "no fault").await?;
    world.crash(&first_broker, true);
    advance(cluster, &node, &held, 2, "the loss of the broker").await?;
    world.start(&first_broker);
    cluster.recovered().await?;
    split(cluster, &widest(cluster)?).await?;
    advance(cluster, &node, &held, 3, "a split").await?;

    admin(world, &node).set_concurrency_limit(per_key(2)).await?;
    let running = 2 * KEYS + NEW_KEYS.len();
    until("a second task of each key", async || held.lock().len() == running)
        .await
        .context("violated: concurrency")?;
    cluster.check()
}

/// Checks the status of the settled cluster, ends the attempts of [`FREED`], and expects their tasks of `round`.
async fn advance(
    cluster: &TestCluster,
    node: &Arc<SimNode>,
    held: &Held,
    round: usize,
    after: &str,
) -> anyhow::Result<()> {
    sleep(QUIET_TIME).await;
    let status = status(&cluster.world, node).await?;
    let found = (status.waiting as usize, status.keys_at_limit as usize);
    let wanted = ((ROUNDS - 1) * KEYS - (round - 1) * FREED.len(), NEW_KEYS.end);
    ensure!(
        found == wanted,
        "violated: concurrency: the status has {found:?} instead of {wanted:?} after {after}"
    );

    let freed = Held::default();
    freed.lock().extend(
        held.lock()
            .extract_if(.., |task| FREED.contains(&parse(&task.activity_id).0)),
    );
    complete_all(cluster, node, &freed).await;
    expect(held, round, after).await
}

/// Checks that each key soon has one attempt: of `round` if it is among [`FREED`], and otherwise of the first round.
async fn expect(held: &Held, round: usize, after: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    until("a task of each key", async || held.lock().len() >= NEW_KEYS.end)
        .await
        .context("violated: concurrency")?;
    let waited = began.elapsed();
    ensure!(
        waited < Duration::from_secs(1),
        "violated: concurrency: keys with room waited {waited:?} after {after}"
    );
    let rounds: BTreeMap<usize, usize> = held.lock().iter().map(|task| parse(&task.activity_id)).collect();
    ensure!(
        rounds.len() == held.lock().len(),
        "violated: concurrency: a key exceeds its limit after {after}"
    );
    let wrong = rounds
        .iter()
        .find(|(key, found)| **found != if FREED.contains(key) { round } else { 0 });
    ensure!(
        wrong.is_none(),
        "violated: concurrency: the task {wrong:?} overtook an older one after {after}"
    );
    Ok(())
}

/// Schedules an activity for each of `keys`, in the shard of `round`.
async fn schedule(cluster: &TestCluster, node: &Arc<SimNode>, round: usize, keys: Range<usize>) -> anyhow::Result<()> {
    let view = internals(node)?.meta.view();
    let mut api = cluster.api(node);
    let tenant = Tenant {
        name: NAMESPACE.into(),
        id: namespace_id(node)?,
    };
    let group_id = view
        .shards()
        .nth(round % view.shards().count())
        .map(|shard| shard.group_id);
    let ids = (0..).map(|number| format!("{round}-{}-{number}", keys.start));
    let ids = ids.filter(|id| view.shard_of(slot_of(&tenant.id, id)).map(|shard| shard.group_id) == group_id);
    for (keys, id) in Vec::from_iter(keys.clone()).chunks(KEYS_PER_WORKFLOW).zip(ids) {
        api.start_workflow_execution(timed(tenant.start(&id))).await?;
        let task_queue = Some(script::queue());
        let poll = PollWorkflowTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue,
            ..Default::default()
        };
        let task_token = api.poll_workflow_task_queue(timed(poll)).await?.into_inner().task_token;
        let commands = keys.iter().map(|key| {
            let mut command = script::activity_within(&format!("{key}/{round}"), "", 3_600_000);
            if let Some(Attributes::ScheduleActivityTaskCommandAttributes(activity)) = &mut command.attributes {
                activity.priority = Some(Priority {
                    fairness_key: key.to_string(),
                    ..Priority::default()
                });
            }
            command
        });
        let done = RespondWorkflowTaskCompletedRequest {
            task_token,
            commands: commands.collect(),
            ..Default::default()
        };
        api.respond_workflow_task_completed(timed(done)).await?;
    }
    // The order of tasks in different shards is that of their clocks.
    sleep(super::workflow_limits::CLOCK_OFFSET_MAX).await;
    Ok(())
}

/// Returns the key and the round of an activity.
fn parse(activity_id: &str) -> (usize, usize) {
    let (key, round) = activity_id.split_once('/').unwrap_or_default();
    (key.parse().unwrap_or_default(), round.parse().unwrap_or_default())
}
