//! Splits with stale maps, crashes, waiting callers, no actor, no meta group, a replica that misses them, and rebuilds.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_engine::metadata::placement::REBUILD_AFTER_MIN;
use bristlecone_proto::admin::CheckReplicasRequest;
use bristlecone_proto::node::{ConfigurePlacement, meta_call};
use bristlecone_proto::record::Shard;
use bristlecone_proto::temporal::api::enums::v1::{QueryResultType, UpdateWorkflowExecutionLifecycleStage as Stage};
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::update::v1 as update;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    QueryWorkflowRequest, RespondQueryTaskCompletedRequest, RespondWorkflowTaskCompletedRequest,
    UpdateWorkflowExecutionRequest,
};
use bristlecone_storage::state::StateStore;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::metadata::register;
use super::{TestCluster, WAIT_TIMEOUT, complete_task, internals, poll, until};
use crate::invariants::{ownership, replicas};
use crate::nemesis::{admin, restart_later};
use crate::options::Options;
use crate::rng::Rng;
use crate::run::is_formed;
use crate::splits::{Step, request};
use crate::tenants::{Tenant, execution};
use crate::wire::Service;
use crate::{script, updates};

/// Enough to put some on both sides of a split.
const WORKFLOWS: usize = 24;

/// A node without a replica misses a split. Its lists are complete, and its calls reach both halves.
pub(super) async fn with_stale_map(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.freeze(true).await?;
    let (_, [_, meta_leader, _]) = cluster.roles().await?;
    let stale = cluster.join().await?;
    cluster.start_workflows(WORKFLOWS).await?;
    cluster.world.network.cut_both(&stale.host, &meta_leader.host);
    split(cluster, &widest(cluster)?).await?;
    ensure!(
        internals(&stale)?.meta.view().shards().count() == 1,
        "the map is not stale"
    );
    cluster.check_lists_at(&stale).await?;
    for _ in 0..WORKFLOWS {
        cluster
            .start_workflow_at(&stale)
            .await
            .context("violated: a start with a stale map")?;
    }
    cluster.check_lists_at(&stale).await
}

/// At each step of a split, the parent's leader, the meta group's leader or every node loses power.
pub(super) async fn with_crashes(mut cluster: TestCluster) -> anyhow::Result<()> {
    cluster.supervise();
    let world = &cluster.world;
    cluster.start_workflows(WORKFLOWS).await?;
    for step in Step::ALL {
        for case in 0..3 {
            until("a formed cluster", async || is_formed(world)).await?;
            let parent = widest(&cluster)?;
            let victims = match case {
                0 => vec![cluster.leader(parent.group_id)?],
                1 => vec![cluster.leader(META_GROUP)?],
                _ => world.nodes(),
            };
            let crash = async {
                ensure!(step.wait(world, &parent).await, "the split is not {step:?}");
                for node in victims {
                    world.crash(&node, true);
                    restart_later(world, node, Duration::from_secs(2));
                }
                cluster.start_workflows(2).await
            };
            let outcome = tokio::try_join!(biased; split(&cluster, &parent), crash);
            outcome.with_context(|| format!("violated: case {case} when {step:?}"))?;
            until("a formed cluster", async || is_formed(world))
                .await
                .context("violated")?;
            cluster.check_lists().await?;
        }
    }
    ensure!(
        world.shards().len() == 1 + 3 * Step::ALL.len(),
        "violated: a retry split again: {:?}",
        world.shards()
    );
    check_rows(&cluster).await
}

/// Queries and updates wait for a worker during a split. Each single call gets its result afterwards.
pub(super) async fn with_waiting_calls(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [_, _, follower]) = cluster.roles().await?;
    let api = cluster.api(&follower);
    let tenant = register(cluster, &follower).await?;
    for number in 0..WORKFLOWS {
        api.clone()
            .start_workflow_execution(tenant.start(&number.to_string()))
            .await?;
        complete_task(&api, &tenant.name, Vec::new()).await?;
    }
    let calls = try_join_all((0..WORKFLOWS).map(|number| query_or_update(api.clone(), &tenant, number)));
    let split_and_work = async {
        sleep(Duration::from_secs(1)).await;
        split(cluster, &widest(cluster)?).await?;
        let mut rng = Rng::of(cluster.world.options.seed, "worker");
        loop {
            answer_task(api.clone(), &tenant, &mut rng).await?;
        }
    };
    let outcome = tokio::select! {
        biased;
        results = calls => results.map(drop),
        failure = split_and_work => failure,
    };
    outcome.context("violated: a call that waited during a split")?;
    cluster.check()
}

/// No node trusts its clock, so no leader runs an actor. The shard splits all the same.
pub(super) async fn without_actor(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let nodes = cluster.world.nodes();
    cluster.start_workflows(WORKFLOWS).await?;
    for node in &nodes {
        world.crash(node, false);
    }
    for (node, offset_ms) in nodes.iter().zip([0, 20_000, 40_000]) {
        node.clock.set_offset_ms(offset_ms);
        world.start(node);
    }
    let begin = async || {
        let meta = internals(&*cluster.leader(META_GROUP)?)?.meta;
        let call = meta_call::Kind::BeginSplit(Shard::clone(&*widest(cluster)?));
        meta.call(call, Instant::now() + Duration::from_secs(5))
            .await
            .map_err(|rejection| anyhow!(rejection.message))
    };
    until("the intent", async || world.shards().len() > 1 || begin().await.is_ok()).await?;
    until("both halves", async || world.shards().len() > 1)
        .await
        .context("violated")?;
    ensure!(
        !nodes
            .iter()
            .any(|node| internals(node).is_ok_and(|node| node.clocks.is_trusted())),
        "an actor could run"
    );

    for node in &nodes {
        node.clock.set_offset_ms(0);
    }
    check_rows(cluster).await
}

/// The meta group loses its quorum before it has published a split. Both halves serve meanwhile.
pub(super) async fn without_meta_group(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    cluster.freeze(true).await?;
    // Three of the meta group's five voters are then lost, but only one of the shard's three.
    let mut lost = vec![cluster.join().await?, cluster.join().await?];
    cluster.settle().await?;
    cluster.start_workflows(WORKFLOWS).await?;
    let parent = widest(cluster)?;
    lost.push(cluster.other(&[&cluster.leader(parent.group_id)?])?);
    tokio::spawn(request(Arc::clone(world), Arc::clone(&parent)));
    ensure!(Step::Applied.wait(world, &parent).await, "the shard did not split");
    for node in &lost {
        world.crash(node, true);
    }
    cluster.start_workflows(WORKFLOWS).await?;
    cluster.check_lists().await?;
    ensure!(world.shards().len() == 1, "the split was published");

    for node in &lost {
        world.start(node);
    }
    until("both halves", async || world.shards().len() == 2)
        .await
        .context("violated")?;
    check_rows(cluster).await
}

/// A check of the replicas waits until a split is published, and then continues.
pub(super) async fn during_check(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let parent = widest(cluster)?;
    let node = cluster.leader(META_GROUP)?;
    tokio::spawn(request(Arc::clone(world), Arc::clone(&parent)));
    ensure!(Step::Applied.wait(world, &parent).await, "the shard did not split");
    internals(&node)?
        .groups
        .group(META_GROUP)
        .context("no replica")?
        .pause_proposals(Duration::from_secs(1));
    let mut check = CheckReplicasRequest {
        group_id: parent.group_id,
        ..Default::default()
    };
    for _ in 0..2 {
        let report = admin(world, &node)
            .check_replicas(check.clone())
            .await
            .context("violated")?
            .into_inner();
        if report.next.is_empty() {
            return Ok(());
        }
        check.start = report.next;
    }
    bail!("violated: the check does not end")
}

/// A replica misses two splits and the log that has them. It gets snapshots of all three shards, and then leads them.
pub(super) async fn behind_snapshots(seed: u64) -> anyhow::Result<()> {
    let flush_interval = Duration::from_secs(1);
    let options = Options {
        shards: 1,
        mixed: false,
        flush_interval,
        keep_log_kib: 0,
        ..Options::draw(seed)
    };
    let cluster = TestCluster::with_options(options).await?;
    let world = &cluster.world;
    let (shard, [leader, _, lagging]) = cluster.roles().await?;
    cluster.start_workflows(WORKFLOWS).await?;
    lagging.store().flush()?;
    world.crash(&lagging, false);
    for _ in 0..2 {
        split(&cluster, &widest(&cluster)?).await?;
    }
    let parent = internals(&leader)?
        .groups
        .group(shard)
        .context("the leader has no replica")?;
    let missed = parent.applied();
    cluster.start_workflows(4 * WORKFLOWS).await?;
    until("the log to be purged", async || parent.status().purged_index >= missed).await?;

    world.start(&lagging);
    check_rows(&cluster).await?;
    for shard in world.shards() {
        let is_led = || super::leads(&lagging, shard.group_id);
        until("a transfer", async || {
            is_led() || cluster.transfer(shard.group_id, &lagging).await.is_ok()
        })
        .await?;
        cluster.check_lists_at(&lagging).await?;
    }
    Ok(())
}

/// A voter is lost while a split is stuck. The split continues once the voter has been replaced, and in a second round
/// while the replacement gets its snapshot. Both halves end with three running voters, and the lost node with nothing.
pub(super) async fn during_rebuilds(seed: u64) -> anyhow::Result<()> {
    let snapshot_pause_per_kib = Duration::from_millis(200);
    let options = Options {
        shards: 1,
        mixed: false,
        snapshot_pause_per_kib,
        ..Options::draw(seed)
    };
    let cluster = TestCluster::with_options(options).await?;
    let world = &cluster.world;
    let rebuild_after = REBUILD_AFTER_MIN.try_into().ok();
    cluster
        .configure(ConfigurePlacement {
            is_frozen: Some(true),
            rebuild_after,
            ..Default::default()
        })
        .await?;
    cluster.join().await?;
    cluster.start_workflows(WORKFLOWS).await?;
    cluster.settle().await?;
    for overtakes in [false, true] {
        let parent = widest(&cluster)?;
        let leader = cluster.leader(parent.group_id)?;
        let replica = internals(&leader)?
            .groups
            .group(parent.group_id)
            .context("the leader has no replica")?;
        let mut followers = world.nodes().into_iter().filter(|node| node.number != leader.number);
        let lost = followers.find(|node| node.id().is_some_and(|id| parent.replicas.contains(&id)));
        let lost = lost.context("there is no follower")?;
        let lost_id = lost.id().context("no id")?;
        // This holds up the split's entry, but no change of members.
        replica.pause_proposals(WAIT_TIMEOUT);
        tokio::spawn(request(Arc::clone(world), Arc::clone(&parent)));
        ensure!(Step::Decided.wait(world, &parent).await, "there is no intent");
        world.crash(&lost, true);
        let is_due = async || {
            let members = replica.members();
            if overtakes {
                members.len() > 3
            } else {
                !members.contains_key(&lost_id)
            }
        };
        until("the rebuild", is_due).await.context("violated")?;
        ensure!(
            replica.status().generation == parent.generation,
            "the split was not held up"
        );
        replica.pause_proposals(Duration::ZERO);

        let is_rebuilt = |shard: &Arc<Shard>| {
            let group = world
                .leader(shard.group_id)
                .and_then(|node| node.up()?.internals.groups.group(shard.group_id));
            let has_voters = group.is_some_and(|group| group.status().voters == shard.replicas);
            has_voters
                && shard.current_split.is_none()
                && shard.replicas.len() == 3
                && !shard.replicas.contains(&lost_id)
        };
        until("two rebuilt halves", async || world.shards().iter().all(is_rebuilt))
            .await
            .context("violated")?;
        world.start(&lost);
        let is_empty =
            async || internals(&lost).is_ok_and(|node| node.health.is_ready() && node.groups.list().len() == 1);
        until("the old replicas to go", is_empty).await.context("violated")?;
        cluster.settle().await?;
        check_rows(&cluster).await?;
    }
    ensure!(world.shards().len() == 3, "violated: {:?}", world.shards());
    Ok(())
}

/// A node leaves while a split is stuck. The split then ends with both halves on the other nodes.
pub(super) async fn during_leave(seed: u64) -> anyhow::Result<()> {
    let mut cluster = TestCluster::with_options(Options {
        shards: 1,
        mixed: false,
        ..Options::draw(seed)
    })
    .await?;
    cluster.supervise();
    cluster.freeze(true).await?;
    let world = &cluster.world;
    let (shard, [leader, _, leaving]) = cluster.roles().await?;
    cluster.join().await?;
    cluster.start_workflows(WORKFLOWS).await?;
    let parent = widest(&cluster)?;
    let leaving_id = leaving.id().context("no id")?;
    let node = internals(&leader)?;
    let replica = node.groups.group(shard).context("the leader has no replica")?;
    replica.pause_proposals(WAIT_TIMEOUT * 2);
    tokio::spawn(request(Arc::clone(world), Arc::clone(&parent)));
    ensure!(Step::Decided.wait(world, &parent).await, "there is no intent");
    tokio::spawn(crate::resize::leave(Arc::clone(world), leaving));
    let has_left = async || node.meta.view().present_nodes().all(|id| id != leaving_id);
    until("the node to leave", has_left).await.context("violated: moves")?;
    ensure!(
        replica.status().generation == parent.generation,
        "the split was not held up"
    );
    ensure!(
        world.shards().len() == 1,
        "violated: the split was published before it was applied"
    );
    replica.pause_proposals(Duration::ZERO);
    cluster.settle().await?;
    ensure!(world.shards().len() == 2, "violated: {:?}", world.shards());
    check_rows(&cluster).await
}

/// Splits a shard, and waits until the map has both halves.
pub(super) async fn split(cluster: &TestCluster, parent: &Arc<Shard>) -> anyhow::Result<()> {
    let world = &cluster.world;
    let is_acknowledged = tokio::spawn(request(Arc::clone(world), Arc::clone(parent)));
    Step::Applied.wait(world, parent).await;
    ownership::sample(world);
    cluster.check()?;
    ensure!(is_acknowledged.await?, "violated: {parent:?} was not split");
    let is_split = |shard: &Arc<Shard>| shard.group_id == parent.group_id && shard.generation > parent.generation;
    until("both halves", async || world.shards().iter().any(is_split)).await?;
    ownership::sample(world);
    cluster.check()
}

/// Returns the shard with the most slots.
pub(super) fn widest(cluster: &TestCluster) -> anyhow::Result<Arc<Shard>> {
    let shards = cluster.world.shards().into_iter();
    shards
        .max_by_key(|shard| shard.end_slot - shard.first_slot)
        .context("there is no shard")
}

/// Waits until all replicas have caught up, and compares them.
async fn check_rows(cluster: &TestCluster) -> anyhow::Result<()> {
    until("all replicas to catch up", async || is_formed(&cluster.world))
        .await
        .context("violated")?;
    // The followers apply the last entry shortly after they have stored it.
    sleep(Duration::from_secs(1)).await;
    replicas::rows(&cluster.world);
    ownership::sample(&cluster.world);
    cluster.check_lists().await
}

/// Queries a workflow if its number is even, and otherwise updates it.
async fn query_or_update(mut api: Service, tenant: &Tenant, number: usize) -> anyhow::Result<()> {
    let namespace = tenant.name.clone();
    let execution = execution(&number.to_string(), "");
    if number.is_multiple_of(2) {
        let query = Some(WorkflowQuery {
            query_type: "state".into(),
            ..Default::default()
        });
        api.query_workflow(QueryWorkflowRequest {
            namespace,
            execution,
            query,
            ..Default::default()
        })
        .await?;
        return Ok(());
    }
    let meta = Some(update::Meta {
        update_id: "waiting".into(),
        ..Default::default()
    });
    let input = Some(update::Input {
        name: "note".into(),
        ..Default::default()
    });
    let request = UpdateWorkflowExecutionRequest {
        namespace,
        workflow_execution: execution,
        request: Some(update::Request {
            meta,
            input,
            ..Default::default()
        }),
        wait_policy: Some(update::WaitPolicy {
            lifecycle_stage: Stage::Completed.into(),
        }),
        ..Default::default()
    };
    let response = api.update_workflow_execution(request).await?;
    ensure!(
        response.get_ref().outcome.is_some(),
        "the update of workflow {number} has no outcome"
    );
    Ok(())
}

/// Polls for a task, and answers its query or its updates.
async fn answer_task(mut api: Service, tenant: &Tenant, rng: &mut Rng) -> anyhow::Result<()> {
    let task = poll(&api, &tenant.name).await?;
    let task_token = task.task_token;
    let responded = if task.query.is_some() {
        let answer = RespondQueryTaskCompletedRequest {
            namespace: tenant.name.clone(),
            task_token,
            completed_type: QueryResultType::Answered.into(),
            query_result: Some(script::payload("")),
            ..Default::default()
        };
        api.respond_query_task_completed(answer).await.map(drop)
    } else {
        let updates::UpdateResponses { messages, commands } = updates::respond(&task.messages, rng);
        let completion = RespondWorkflowTaskCompletedRequest {
            task_token,
            messages,
            commands,
            ..Default::default()
        };
        api.respond_workflow_task_completed(completion).await.map(drop)
    };
    match responded {
        // The leadership may move after a split. The task is then delivered again, and a worker ignores this error.
        Err(status) if status.code() == Code::NotFound => Ok(()),
        other => Ok(other?),
    }
}
