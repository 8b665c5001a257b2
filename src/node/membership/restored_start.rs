//! The additional steps in the first start of a data directory that was restored from a backup.
//!
//! `bootstrap.rs` and `discovery.rs` call them. The node either creates a new cluster from the restored rows, as one of
//! its first members, or discards the rows and joins a cluster that was created from the same restore point.
//!
//! # Contract
//! The rows belong to no Raft group until the node's identity is written, and nothing changes them before that.
//!
//! | the node finds | outcome |
//! | --- | --- |
//! | first members with the same point, and enough copies of each shard | a new, held cluster |
//! | first members with another point or none, or too few copies | it waits, and says why |
//! | a cluster that was created from the same point without it | it joins, deletes its rows, and gets snapshots |
//! | any other cluster, such as the source | it exits, and keeps its rows |

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::Message;
use bristlecone_proto::Required;
use bristlecone_proto::node::BootstrapSettings;
use bristlecone_proto::raft::Extent;
use bristlecone_proto::record::{Candidate, Cluster, Founding, Member, Restore, RestoredData, Shard, restored_data};
use bristlecone_storage::state::keys::{self, GROUP_SLOT, Key, META_SLOT, Slot};
use bristlecone_storage::state::{BatchBuilder, KeyRange, StateStore};

use super::founding::{self, FIRST_NODE_ID};
use crate::config::NodeConfig;
use crate::env::Env;

/// Returns the description of the restored rows in a directory that has no identity, if there are any. Deletes the Raft
/// groups that an interrupted first start created.
///
/// # Errors
/// This process does not support the feature level of the rows, or storage failed.
pub async fn begin(config: &NodeConfig, env: &Env) -> anyhow::Result<Option<RestoredData>> {
    let dir = env.data_dir(config)?;
    let Some(restored) = dir.restored()? else {
        return Ok(None);
    };
    dir.check_restored_level(&restored, config.feature_levels())?;
    // A store whose files are gone opens as an empty one, from which the node would create an empty cluster. So check
    // that the restored cluster record exists.
    read_cluster(&*env.state)?;
    let store = Arc::clone(&env.state);
    env.tasks
        .blocking(move || delete(&*store, &[keys::one_slot(GROUP_SLOT)]))
        .await?;
    tracing::info!(
        data = describe_data(restored.restore.as_ref()),
        "starting from a restored backup"
    );
    Ok(Some(restored))
}

/// Describes this node to the other nodes that are in no cluster.
pub fn candidate(key: String, me: &Member, restored: Option<&RestoredData>) -> Candidate {
    let groups = restored.into_iter().flat_map(|restored| &restored.groups);
    Candidate {
        key,
        member: Some(me.clone()),
        restore: restored.and_then(|restored| restored.restore.clone()),
        restored_groups: groups.filter(|group| group.is_loaded).map(id_of).collect(),
    }
}

/// Returns all shards of the restored point, including those that are not in this directory.
pub fn shards(restored: &RestoredData) -> Vec<Extent> {
    restored
        .groups
        .iter()
        .filter_map(|group| group.extent)
        .filter(|extent| extent.group_id != META_GROUP)
        .collect()
}

/// Checks that the candidates have restored enough copies of each shard.
///
/// # Errors
/// The reason, for the operator.
pub fn check_replicas(shards: &[Extent], candidates: &[Candidate], settings: BootstrapSettings) -> Result<(), String> {
    place(shards, candidates, settings).map(drop)
}

/// Builds the initial state of a cluster that starts on hold, from the restored shards and metadata.
///
/// # Errors
/// A shard has too few copies, or the store cannot be read.
pub fn new_cluster(
    env: &Env,
    settings: BootstrapSettings,
    candidates: Vec<Candidate>,
    restored: &RestoredData,
) -> anyhow::Result<Founding> {
    let shards = place(&shards(restored), &candidates, settings).map_err(|reason| anyhow!(reason))?;
    if shards.len() != settings.shards as usize {
        tracing::info!(
            shards = shards.len(),
            "a restored cluster keeps the shards of its backup"
        );
    }
    let mut founding = founding::new_cluster(env, settings, candidates, &[])?;
    let fresh = founding.cluster.take().required("Founding.cluster")?;
    let source = read_cluster(&*env.state)?;
    let mut restore = source.restore.required("Cluster.restore")?;
    // The timeline is a random number that tells this cluster's tokens from its source's. 0 is for a cluster that was
    // never restored.
    restore.timeline = (env.entropy.next() as u64).max(1);
    if restore.is_inconsistent {
        restore.request_id_version = restore.timeline;
    }
    let cluster = Cluster {
        name: source.name,
        next_group_id: source.next_group_id,
        placement: source.placement,
        token_key: if restore.is_clone {
            fresh.token_key.clone()
        } else {
            source.token_key
        },
        token_key_since: source.token_key_since,
        other_token_keys: source.other_token_keys,
        feature_level: source.feature_level,
        index_version: source.index_version,
        index_built: source.index_built,
        encrypts_archives: source.encrypts_archives && !restore.is_clone,
        restore: Some(restore),
        ownership: source.ownership,
        ..fresh
    };
    Ok(Founding {
        cluster: Some(cluster),
        shards,
        namespaces: Vec::new(),
        ..founding
    })
}

/// Checks that a node may join `cluster`. `joining` describes the restore that filled the node's directory, if any.
///
/// # Errors
/// The reason, for the operator.
pub fn check_join(joining: Option<&Restore>, cluster: &Cluster) -> Result<(), String> {
    let Some(joining) = joining else { return Ok(()) };
    let origin = |restore: &Restore| {
        (
            restore.source_cluster_id.clone(),
            restore.point_id.clone(),
            restore.is_clone,
        )
    };
    if cluster.restore.as_ref().map(origin) == Some(origin(joining)) {
        return Ok(());
    }
    Err(format!(
        "the data directory has {}, but cluster {} was not created from that restore. To create a new cluster from \
         this directory, remove that cluster's nodes from --join. To add a node to that cluster, use an empty data \
         directory",
        describe_data(Some(joining)),
        cluster.cluster_id
    ))
}

/// Checks the cluster that has accepted this node.
///
/// # Errors
/// The node has restored rows from which the cluster was not created, or it is a first member and its restored rows are
/// missing.
pub fn check_joined_cluster(
    restored: Option<&RestoredData>,
    cluster: &Cluster,
    is_first_member: bool,
) -> anyhow::Result<()> {
    let restore = restored.and_then(|restored| restored.restore.as_ref());
    check_join(restore, cluster).map_err(|reason| anyhow!(reason))?;
    ensure!(
        !is_first_member || restore.is_some() == cluster.restore.is_some(),
        "this node is a first member of a restored cluster, but its restored data is gone: start it with an empty data \
         directory"
    );
    if restore.is_some() && !is_first_member {
        tracing::warn!("the restored cluster already exists; discarding this node's restored rows to join it");
    }
    Ok(())
}

/// Deletes the restored rows of the groups that this node has not created, and then the description of the restore.
/// Call this once the identity is durable, and before any other replica is created.
///
/// # Errors
/// Storage failed.
pub async fn finish(config: &NodeConfig, env: &Env) -> anyhow::Result<()> {
    let dir = env.data_dir(config)?;
    let Some(restored) = dir.restored()? else { return Ok(()) };
    let store = Arc::clone(&env.state);
    let delete_unused = move || {
        let mut unused = Vec::new();
        for extent in restored
            .groups
            .iter()
            .filter(|group| group.is_loaded)
            .filter_map(|group| group.extent)
        {
            if store.get(&keys::group_state(extent.group_id))?.is_none() {
                let slots = slots_of(&extent)?;
                unused.push(keys::slot_range(slots.start, slots.end));
            }
        }
        delete(&*store, &unused)?;
        unused
            .iter()
            .try_for_each(|range| store.reclaim(range))
            .map_err(anyhow::Error::from)
    };
    env.tasks
        .blocking(delete_unused)
        .await
        .context("cannot delete unused restored rows")?;
    dir.remove_restored()
}

/// Assigns each shard to candidates that have its rows. Placement later spreads the replicas over the zones.
fn place(shards: &[Extent], candidates: &[Candidate], settings: BootstrapSettings) -> Result<Vec<Shard>, String> {
    let factor = (settings.replication_factor as usize).max(1).min(candidates.len());
    let nodes: Vec<(u64, &Candidate)> = (FIRST_NODE_ID..).zip(candidates).collect();
    let shard = |(n, extent): (usize, &Extent)| {
        let Extent {
            group_id,
            generation,
            first_slot,
            end_slot,
        } = *extent;
        let rotated = nodes.iter().cycle().skip(n).take(nodes.len());
        let holders = rotated.filter(|(_, node)| node.restored_groups.contains(&group_id));
        let mut replicas: Vec<u64> = holders.map(|(node_id, _)| *node_id).take(factor).collect();
        if replicas.len() < factor {
            return Err(format!(
                "shard {group_id} was restored on {} of the first members, but needs {factor}; restore each of them \
                 with its own --member I/{} and --replication-factor {}, or without --member",
                replicas.len(),
                nodes.len(),
                settings.replication_factor
            ));
        }
        let preferred_leader = replicas.first().copied().unwrap_or_default();
        replicas.sort_unstable();
        Ok(Shard {
            group_id,
            generation,
            first_slot,
            end_slot,
            replicas,
            preferred_leader,
            ..Shard::default()
        })
    };
    shards.iter().enumerate().map(shard).collect()
}

/// Reads the cluster record that the restore left for the new cluster.
fn read_cluster(store: &dyn StateStore) -> anyhow::Result<Cluster> {
    let row = store.get(&Key::Cluster.encode(META_SLOT))?;
    let row = row.context("the restored rows are missing: delete the data directory, and restore again")?;
    Ok(Cluster::decode(row)?)
}

/// Deletes the rows in `ranges` durably.
pub(crate) fn delete(store: &dyn StateStore, ranges: &[KeyRange]) -> anyhow::Result<()> {
    let mut batch = BatchBuilder::new();
    for range in ranges {
        batch.delete_range(range);
    }
    store.write(&[batch.finish()?])?;
    Ok(store.flush()?)
}

/// Describes the data in a directory that is in no cluster, for the operator.
pub fn describe_data(restore: Option<&Restore>) -> String {
    let Some(restore) = restore else {
        return "no restored data".to_string();
    };
    let kind = if restore.is_clone { "a clone" } else { "a restore" };
    format!(
        "{kind} of point {} of cluster {}",
        restore.point_id, restore.source_cluster_id
    )
}

/// Returns the id of a restored group.
pub fn id_of(group: &restored_data::Group) -> u64 {
    group.extent.map_or(0, |extent| extent.group_id)
}

/// Returns the slots of a group, or an error if they are out of range.
pub fn slots_of(extent: &Extent) -> anyhow::Result<Range<Slot>> {
    Ok(Slot::try_from(extent.first_slot)?..Slot::try_from(extent.end_slot)?)
}

#[cfg(test)]
mod tests {
    use bristlecone_storage::state::{ModelOptions, ModelStore};
    use bristlecone_storage::vfs::ModelVfs;

    use super::*;

    fn placed(groups: &[&[u64]], replication_factor: u32) -> Result<Vec<Vec<u64>>, String> {
        let shards = [2, 3, 4].map(|group_id| Extent {
            group_id,
            ..Extent::default()
        });
        let node = |groups: &&[u64]| Candidate {
            restored_groups: groups.to_vec(),
            ..Candidate::default()
        };
        let candidates: Vec<Candidate> = groups.iter().map(node).collect();
        let placed = place(
            &shards,
            &candidates,
            BootstrapSettings {
                expect: 1,
                shards: 3,
                replication_factor,
            },
        )?;
        Ok(placed.into_iter().map(|shard| shard.replicas).collect())
    }

    #[test]
    fn places_shards_only_where_their_rows_are() {
        assert_eq!(placed(&[&[2, 3, 4]], 3), Ok(vec![vec![1]; 3]));
        assert_eq!(
            placed(&[&[2, 3, 4], &[2, 3, 4]], 1),
            Ok(vec![vec![1], vec![2], vec![1]])
        );
        assert_eq!(
            placed(&[&[3, 4], &[2, 4], &[2, 3]], 2),
            Ok(vec![vec![2, 3], vec![1, 3], vec![1, 2]])
        );
        let error = placed(&[&[3, 4], &[3, 4], &[2, 3]], 2).expect_err("two nodes restored the same share");
        assert!(error.starts_with("shard 2 was restored on 1 of"), "{error}");
    }

    #[test]
    fn a_deletion_is_durable() {
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        delete(&store, &[keys::slot_range(1, 2)]).unwrap();
        assert_eq!(store.unflushed_writes(), 0);
    }
}
