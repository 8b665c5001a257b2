//! No more workflows run than their limit allows, and no permit leaks.
//!
//! A run counts as running once its history has a started workflow task, so the check relies neither on the permit rows
//! nor on the run's own start queue state. Children may use the permits of their parents, so only top-level runs are
//! checked.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::loader;
use bristlecone_machine::Run;
use bristlecone_proto::Message;
use bristlecone_proto::admin::{
    DescribeConcurrencyLimitRequest, SetConcurrencyLimitRequest, UnsetConcurrencyLimitRequest,
};
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::{LimitStatus, Throttle};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::Entity;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus;
use bristlecone_storage::state::keys::{self, EntityRow, Key, Slot};
use bristlecone_storage::state::{Direction, Read};
use tokio::time::sleep;

use super::concurrency::{admin, of_certain_shards, retry};
use crate::clients::NAMESPACE;
use crate::node::SimNode;
use crate::world::World;

/// The limited workflow type.
pub const TYPE: &str = "sim";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Sets the limit.
pub async fn set(world: &World, max: u32) {
    let namespace = NAMESPACE.to_owned();
    let workflow_type = Some(TYPE.to_owned());
    let set = SetConcurrencyLimitRequest {
        namespace,
        workflow_type,
        queue_max: Some(max),
        ..Default::default()
    };
    retry(world, async |node| {
        Ok(admin(world, node).set_concurrency_limit(set.clone()).await.map(drop)?)
    })
    .await;
}

/// Runs until more than `max` top-level workflows are running, and then reports a violation.
pub async fn watch(world: Arc<World>, max: usize) {
    loop {
        let has_begun = |run: &&Run| run.head.previous_started_event_id != 0 || run.has_started_task();
        let runs = open_runs(&world);
        let running = runs
            .iter()
            .filter(|run| run.started.parent_workflow_execution.is_none())
            .filter(has_begun)
            .count();
        if running > max {
            return world.report_violation(format!(
                "workflow-limits: {running} workflows run under a limit of {max}"
            ));
        }
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Checks that the broker of a healed cluster counts exactly the runs that do not wait, and then removes the limit.
pub async fn finish(world: &World) {
    retry(world, async |node| {
        let status = status(world, node).await?;
        let running = open_runs(world).iter().filter(|run| !run.waits_for_limit()).count() as u64;
        let is_counted = status.throttle() != Throttle::Counting && status.uncounted_shards.is_empty();
        ensure!(
            is_counted && status.running == running,
            "{running} runs do not wait, but the broker has {status:?}"
        );
        Ok(())
    })
    .await;
    let namespace = NAMESPACE.to_owned();
    let workflow_type = Some(TYPE.to_owned());
    let unset = UnsetConcurrencyLimitRequest {
        namespace,
        workflow_type,
        all: true,
        ..Default::default()
    };
    retry(world, async |node| {
        Ok(admin(world, node)
            .unset_concurrency_limit(unset.clone())
            .await
            .map(drop)?)
    })
    .await;
}

/// Describes the limit through `node`.
pub async fn status(world: &World, node: &Arc<SimNode>) -> anyhow::Result<LimitStatus> {
    let namespace = NAMESPACE.to_owned();
    let workflow_type = Some(TYPE.to_owned());
    let request = DescribeConcurrencyLimitRequest {
        namespace,
        workflow_type,
        ..Default::default()
    };
    let described = admin(world, node)
        .describe_concurrency_limit(request)
        .await?
        .into_inner();
    described
        .queue
        .context("the type has no limit")?
        .status
        .context("the broker did not respond")
}

/// Returns the open runs of the limited type.
pub fn open_runs(world: &World) -> Vec<Run> {
    let is_limited = |run: &Run| run.started.workflow_type.as_ref().is_some_and(|kind| kind.name == TYPE);
    of_certain_shards(world, open_runs_on)
        .into_iter()
        .flatten()
        .filter(is_limited)
        .collect()
}

/// Returns `None` if the disk has failed.
fn open_runs_on(node: &SimNode, shard: &GroupStatus, namespace_id: &str) -> Option<Vec<Run>> {
    let range = keys::slot_range(
        Slot::try_from(shard.first_slot).ok()?,
        Slot::try_from(shard.end_slot).ok()?,
    );
    let store = node.store();
    let mut open = Vec::new();
    let scanned = store.scan(&range, Direction::Forward, &mut |key, value| {
        if let Ok((
            slot,
            Key::Entity {
                namespace,
                workflow,
                row: EntityRow::Record,
            },
        )) = Key::parse(key)
            && let Ok(record) = Entity::decode(value)
            && record.current_status() == WorkflowExecutionStatus::Running
            && record.quarantined.is_empty()
            && namespace.to_string() == namespace_id
        {
            let id = EntityId {
                namespace_id: namespace_id.into(),
                encoded_id: workflow.into(),
                ..EntityId::default()
            };
            open.push((slot, id, record.current_run_id));
        }
        ControlFlow::Continue(())
    });
    scanned.ok()?;
    open.iter()
        .map(|(slot, id, run_id)| Some(loader::run(&*store, *slot, id, run_id).ok()??.0))
        .collect()
}
