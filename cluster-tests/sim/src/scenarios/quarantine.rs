//! Lets a scenario quarantine an entity, and release it again.

use std::time::Duration;

use anyhow::Context;
use bristlecone_proto::entity::{EntityId, Input, Quarantine, input};
use bristlecone_proto::node::{EntityCall, request};
use bristlecone_storage::state::keys::slot_of;
use tokio::time::Instant;

use super::{TestCluster, internals};

const CALL_TIMEOUT: Duration = Duration::from_secs(12);

/// Quarantines an entity, as its shard would after a failure.
pub(super) async fn quarantine(cluster: &TestCluster, entity: EntityId) -> anyhow::Result<()> {
    let quarantine = Quarantine {
        reason: "injected".into(),
    };
    send_to_leader(cluster, entity, input::Kind::Quarantine(quarantine)).await
}

/// Releases an entity with a single call to its shard, which is quicker than the operator's command.
pub(super) async fn release(cluster: &TestCluster, entity: EntityId) -> anyhow::Result<()> {
    send_to_leader(cluster, entity, input::Kind::Release(Default::default())).await
}

/// Sends an input to the leader of an entity's shard, as another node would.
async fn send_to_leader(cluster: &TestCluster, entity: EntityId, kind: input::Kind) -> anyhow::Result<()> {
    let slot = slot_of(&entity.namespace_id, &entity.encoded_id);
    let view = internals(&*cluster.other(&[])?)?.meta.view();
    let group_id = view.shard_of(slot).context("there is no shard")?.group_id;
    let leader = cluster.leader(group_id)?;
    let leader_id = leader.id().context("the node has no id")?;

    let input = Input {
        kind: Some(kind),
        origin: None,
    };
    let call = EntityCall {
        entity: Some(entity),
        input: Some(input),
        group_id,
        generation: 0,
    };
    let peers = internals(&*cluster.other(&[&leader])?)?.peers;
    let deadline = Instant::now() + CALL_TIMEOUT;
    peers
        .ask(leader_id, request::Kind::Entity(call.into()), deadline)
        .await?;
    Ok(())
}
