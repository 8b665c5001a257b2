//! Establishes a node's identity: reads it from the data directory, bootstraps a new cluster, or joins an existing one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bristlecone_machine::time::timestamp;
use bristlecone_proto::node::{JoinRequest, Request, request, response};
use bristlecone_proto::raft::Extent;
use bristlecone_proto::record::{Cluster as ClusterRecord, Member, NodeIdentity, Shard, member};
use bristlecone_raft::{Decision, Groups, ProposeError};
use bristlecone_storage::log::Log;
use bristlecone_storage::state::keys::{META_SLOT, SLOTS};
use tokio::sync::watch;
use tokio::time::Instant;

use super::config::{NodeConfig, Role};
use super::env::Env;
use super::identity::format_at;
use super::namespaces;
use crate::metadata::{META_GROUP, MetaView, decide};
use crate::transport::Peers;

/// How long a node keeps trying to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long bootstrapping waits for this node to lead the new meta group and commit the first entry.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

/// What a starting node knows before it has loaded the metadata.
#[derive(Debug, Clone)]
pub struct Startup {
    pub identity: NodeIdentity,
    /// The directory was empty before this start.
    pub is_new: bool,
    /// This node bootstraps a new cluster.
    pub bootstraps: bool,
    /// The other members, if this node has just joined.
    pub members: Vec<Member>,
}

/// Reads the node's identity, or obtains a new one. It does not increment the incarnation or write anything;
/// [`persist_identity`] does both.
///
/// # Errors
/// The identity file is unreadable, or missing on a plain restart; or joining was rejected or timed out.
pub async fn identify(config: &NodeConfig, env: &Env, peers: &Peers, me: &Member) -> anyhow::Result<Startup> {
    let dir = env.data_dir(config)?;
    if let Some(identity) = dir.identity()? {
        if config.role != Role::Restart {
            tracing::info!(
                node = identity.node_id,
                "existing data found; restarting instead of bootstrapping or joining"
            );
        }
        return Ok(Startup { identity, is_new: false, bootstraps: false, members: Vec::new() });
    }
    let uuid = || uuid::Builder::from_random_bytes(env.entropy.next().to_be_bytes()).into_uuid().to_string();
    match &config.role {
        Role::Restart => bail!("the data directory has no identity"),
        Role::Bootstrap { .. } => {
            let key: Vec<u8> =
                [env.entropy.next(), env.entropy.next()].iter().flat_map(|bits| bits.to_be_bytes()).collect();
            let identity = NodeIdentity {
                format: format_at(config.feature_levels().max),
                feature_level: config.feature_levels().max,
                cluster_id: uuid(),
                node_id: 1,
                node_name: if me.name.is_empty() { "n1".to_string() } else { me.name.clone() },
                token_key: key.into(),
                ..NodeIdentity::default()
            };
            Ok(Startup { identity, is_new: true, bootstraps: true, members: Vec::new() })
        }
        Role::Join { seeds } => {
            let key = dir.join_key()?;
            join(peers, seeds, me, &key).await
        }
    }
}

/// Increments the incarnation and persists the identity. The log must be created first, because a directory with an
/// identity but no log can never be started.
///
/// # Errors
/// The log does not belong to this identity, or a write fails.
pub async fn persist_identity(config: &NodeConfig, env: &Env, log: &Log, startup: &mut Startup) -> anyhow::Result<()> {
    let dir = env.data_dir(config)?;
    dir.record_start(log, &mut startup.identity).await?;
    // A bootstrapping node writes its identity last, once the cluster exists.
    if startup.bootstraps { Ok(()) } else { dir.write_identity(&startup.identity) }
}

/// Sends a join request to each seed in turn, until one accepts or rejects it or [`JOIN_TIMEOUT`] has passed.
async fn join(peers: &Peers, seeds: &[String], me: &Member, key: &str) -> anyhow::Result<Startup> {
    let until = Instant::now() + JOIN_TIMEOUT;
    let mut last_error = String::from("no seed was given");
    loop {
        for seed in seeds {
            let join = JoinRequest { member: Some(me.clone()), request_key: key.to_string() };
            let request = Request { timeout_ms: 0, kind: Some(request::Kind::Join(join)) };
            match peers.call_address(seed, request, Duration::from_secs(10)).await {
                Ok(response) => match response.kind {
                    Some(response::Kind::Join(reply)) if reply.refused.is_empty() => {
                        let cluster = reply.cluster.context("the join response has no cluster record")?;
                        let member = reply.member.context("the join response has no member record")?;
                        let identity = NodeIdentity {
                            format: format_at(cluster.feature_level),
                            feature_level: cluster.feature_level,
                            cluster_id: cluster.cluster_id,
                            node_id: member.node_id,
                            node_name: member.name,
                            token_key: cluster.token_key,
                            ..NodeIdentity::default()
                        };
                        let node_id = identity.node_id;
                        let members = reply.members.into_iter().filter(|m| m.node_id != node_id).collect();
                        return Ok(Startup { identity, is_new: true, bootstraps: false, members });
                    }
                    Some(response::Kind::Join(reply)) => bail!("{seed} rejected the join request: {}", reply.refused),
                    Some(response::Kind::Failed(rejection)) => last_error = rejection.message,
                    _ => last_error = format!("{seed} sent an unexpected response"),
                },
                Err(error) => last_error = format!("{seed}: {error}"),
            }
        }
        if Instant::now() + JOIN_RETRY_INTERVAL >= until {
            bail!("the cluster could not be joined: {last_error}");
        }
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Ensures that the node has a replica of the meta group, and bootstraps the cluster if it is the first node.
///
/// # Errors
/// A group cannot be created, or bootstrapping fails or times out.
pub async fn open_meta_group(
    config: &NodeConfig,
    env: &Env,
    groups: &Groups,
    startup: &Startup,
    me: &Member,
    view: watch::Receiver<Arc<MetaView>>,
) -> anyhow::Result<()> {
    if startup.bootstraps {
        bootstrap_cluster(config, env, groups, startup, me, view).await.context("cannot bootstrap the cluster")?;
        env.data_dir(config)?.write_identity(&startup.identity)?;
    } else if groups.group(META_GROUP).is_none() {
        groups.create_empty(META_GROUP).await?;
    }
    Ok(())
}

/// Creates the meta group and all shards with this node as their only voter, and commits the initial metadata.
async fn bootstrap_cluster(
    config: &NodeConfig,
    env: &Env,
    groups: &Groups,
    startup: &Startup,
    me: &Member,
    mut view: watch::Receiver<Arc<MetaView>>,
) -> anyhow::Result<()> {
    let Role::Bootstrap { shards, replication_factor } = config.role else { bail!("the role is not Bootstrap") };
    let node_id = startup.identity.node_id;
    let alone: BTreeMap<u64, String> = BTreeMap::from([(node_id, me.internal_address.clone())]);
    let first = u32::from(META_SLOT);
    let extent = Extent { group_id: META_GROUP, generation: 1, first_slot: first, end_slot: first + 1 };
    let meta = groups.create(META_GROUP, extent, alone.clone(), BTreeMap::new()).await?;
    let map = shard_map(shards, node_id);
    for shard in &map {
        let extent = Extent {
            group_id: shard.group_id,
            generation: shard.generation,
            first_slot: shard.first_slot,
            end_slot: shard.end_slot,
        };
        groups.create(shard.group_id, extent, alone.clone(), BTreeMap::new()).await?;
    }
    let now = env.clock.wall();
    let cluster = ClusterRecord {
        cluster_id: startup.identity.cluster_id.clone(),
        name: "bristlecone".to_string(),
        created: Some(timestamp(now)),
        next_node_id: node_id + 1,
        next_group_id: map.iter().map(|shard| shard.group_id).max().unwrap_or(META_GROUP) + 1,
        replication_factor,
        token_key: startup.identity.token_key.clone(),
        feature_level: startup.identity.feature_level,
    };
    let member = Member {
        node_id,
        name: startup.identity.node_name.clone(),
        state: member::State::Active.into(),
        joined: Some(timestamp(now)),
        ..me.clone()
    };
    let mut rows = decide::bootstrap_rows(&cluster, &member, &map);
    // The initial namespaces are written in the same log entry as the rest of the initial metadata. This creates them
    // exactly once, even if the first start is interrupted.
    for namespace in namespaces::initial(&*env.entropy, now) {
        decide::create_namespace(&mut rows, namespace);
    }
    let mutations = rows.finish()?;
    let write = async {
        let mut leadership = meta.leadership();
        let epoch = loop {
            leadership.wait_for(|now| now.is_local).await.context("the meta group has stopped")?;
            match meta.begin().await {
                Ok(epoch) => break epoch,
                // Right after the election, the group may not be ready to open an epoch yet.
                Err(ProposeError::NotLeader { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
                Err(error) => return Err(error.into()),
            }
        };
        let decision =
            Decision { number: 1, time: now, meta_index: 0, feature_level: cluster.feature_level, mutations };
        let applied = meta.propose(&epoch, decision).await?;
        view.wait_for(|view| view.index >= applied.index).await.context("the meta group has stopped")?;
        anyhow::Ok(())
    };
    tokio::time::timeout(BOOTSTRAP_TIMEOUT, write).await.context("timed out waiting to lead the new cluster")?
}

/// Divides the slots evenly among the shards.
fn shard_map(shards: u32, leader: u64) -> Vec<Shard> {
    let slots = u32::from(SLOTS);
    let shards = shards.clamp(1, slots);
    (0..shards)
        .map(|n| Shard {
            group_id: META_GROUP + 1 + u64::from(n),
            generation: 1,
            first_slot: slots * n / shards,
            end_slot: slots * (n + 1) / shards,
            replicas: vec![leader],
            preferred_leader: leader,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_partition_the_slots() {
        for count in [1, 2, 3, 7, 1024, 5000] {
            let map = shard_map(count, 1);
            let mut next = 0;
            for shard in &map {
                assert_eq!(shard.first_slot, next);
                assert!(shard.end_slot > shard.first_slot);
                next = shard.end_slot;
            }
            assert_eq!(next, 1024);
            assert_eq!(map.len(), usize::try_from(count.min(1024)).expect("small"));
        }
    }
}
