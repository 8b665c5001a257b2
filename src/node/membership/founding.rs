//! The initial state of a cluster, and the Raft groups that its first members create from it.
//!
//! Until the first members have node ids, they are called *candidates*. `bootstrap.rs` calls these functions.
//!
//! # Contract
//! One node builds the `Founding` record, which lists the first members, shards and namespaces, and the other first
//! members get it when they join. Every group starts with all of its voters, so even the first write needs a quorum,
//! and losing a first member is like losing any other member.

use anyhow::Context;
use bristlecone_engine::metadata::{META_GROUP, META_VOTERS_MAX, placement};
use bristlecone_engine::routing::new_id;
use bristlecone_proto::Required;
use bristlecone_proto::node::BootstrapSettings;
use bristlecone_proto::raft::Extent;
use bristlecone_proto::record::{Candidate, Cluster, Founding, Member, RestoredData, Shard, TimeMark, member};
use bristlecone_proto::time::timestamp;
use bristlecone_raft::Groups;
use bristlecone_storage::state::keys::{META_SLOT, SLOTS};

use super::namespaces;
use super::restored_start::id_of;
use crate::config::RequestedNamespace;
use crate::env::Env;

/// The id of the node that builds the `Founding`.
pub(crate) const FIRST_NODE_ID: u64 = 1;

/// Builds the initial state of a new cluster. The candidates get their node ids in the given order, and the feature
/// level is the highest that all of them support.
///
/// # Errors
/// A candidate has no member record.
pub(crate) fn new_cluster(
    env: &Env,
    settings: BootstrapSettings,
    candidates: Vec<Candidate>,
    first_namespaces: &[RequestedNamespace],
) -> anyhow::Result<Founding> {
    let token_key: Vec<u8> = [env.entropy.next(), env.entropy.next()]
        .iter()
        .flat_map(|bits| bits.to_be_bytes())
        .collect();
    let cluster_id = new_id(&*env.entropy);
    let now = env.clock.wall();

    let mut founding = Founding::default();
    for (node_id, Candidate { key, member, .. }) in (FIRST_NODE_ID..).zip(candidates) {
        let member = member.required("Candidate.member")?;
        let name = if member.name.is_empty() {
            default_name(node_id)
        } else {
            member.name.clone()
        };
        let state = member::State::Active.into();
        founding.members.push(Member {
            node_id,
            name,
            state,
            joined: Some(timestamp(now)),
            ..member
        });
        if !key.is_empty() {
            founding.node_ids.insert(key, node_id);
        }
    }

    founding.shards = shard_map(settings, &founding.members);
    founding.namespaces = namespaces::initial(first_namespaces, &*env.entropy, now);
    founding.cluster = Some(Cluster {
        cluster_id,
        name: "bristlecone".to_string(),
        created: Some(timestamp(now)),
        next_node_id: FIRST_NODE_ID + founding.members.len() as u64,
        next_group_id: META_GROUP + 1 + founding.shards.len() as u64,
        replication_factor: settings.replication_factor,
        token_key: token_key.into(),
        token_key_since: 0,
        other_token_keys: Vec::new(),
        feature_level: founding
            .members
            .iter()
            .map(|member| member.feature_level_max)
            .min()
            .unwrap_or_default(),
        restore: None,
        hold: None,
        ownership: None,
        timeouts_postponed_until: None,
        placement: None,
        sized_for_nodes: 0,
        encrypts_archives: false,
        silent_seconds: [].into(),
        index_version: bristlecone_query::INDEX_VERSION,
        index_built_slots: 0,
        index_built: None,
        time_mark: Some(TimeMark {
            time: now,
            deletions_wait_until: None,
        }),
    });
    Ok(founding)
}

/// Returns the name of a node that was started without one.
pub(crate) fn default_name(node_id: u64) -> String {
    format!("n{node_id}")
}

/// Creates the replicas of the groups in which node `me` is one of the first voters. The groups in `restored` start
/// with the rows that are in the store.
///
/// # Errors
/// Storage failed, or the `Founding` is invalid.
pub(crate) async fn create_groups(
    groups: &Groups,
    founding: &Founding,
    me: u64,
    restored: &RestoredData,
) -> anyhow::Result<()> {
    // Every first member computes these voters for itself, so all versions must choose the same ones. The meta group's
    // leader later spreads its voters over the zones, which moves no data.
    let meta_voters: Vec<u64> = founding
        .members
        .iter()
        .map(|member| member.node_id)
        .take(META_VOTERS_MAX)
        .collect();
    let first_slot = u32::from(META_SLOT);
    let meta = Extent {
        group_id: META_GROUP,
        generation: 1,
        first_slot,
        end_slot: first_slot + 1,
    };
    let shards = founding.shards.iter().map(|shard| {
        let Shard {
            group_id,
            generation,
            first_slot,
            end_slot,
            ..
        } = *shard;
        (
            Extent {
                group_id,
                generation,
                first_slot,
                end_slot,
            },
            shard.replicas.clone(),
        )
    });
    let mut own: Vec<(Extent, Vec<u64>)> = [(meta, meta_voters)].into_iter().chain(shards).collect();
    own.retain(|(_, voters)| voters.contains(&me));

    for (extent, voters) in own {
        let members = founding
            .members
            .iter()
            .filter(|member| voters.contains(&member.node_id));
        let voters = members
            .map(|member| (member.node_id, member.internal_address.clone()))
            .collect();
        let cursor = match restored.groups.iter().find(|group| id_of(group) == extent.group_id) {
            Some(group) => group.cursor.required("RestoredData.Group.cursor")?,
            None => Default::default(),
        };
        let created = groups
            .create_at(extent.group_id, extent, cursor, voters, Default::default())
            .await;
        created.with_context(|| format!("cannot create group {}", extent.group_id))?;
    }
    Ok(())
}

/// Divides the slots evenly among the shards, and the shards' replicas and leaders among `members`.
fn shard_map(settings: BootstrapSettings, members: &[Member]) -> Vec<Shard> {
    let slots = u32::from(SLOTS);
    let shards = settings.shards.clamp(1, slots);
    let factor = (settings.replication_factor as usize).max(1);
    let shard = |(n, mut replicas): (u32, Vec<u64>)| {
        let preferred_leader = replicas.first().copied().unwrap_or_default();
        replicas.sort_unstable();
        let first_slot = slots * n / shards;
        let end_slot = slots * (n + 1) / shards;
        Shard {
            group_id: META_GROUP + 1 + u64::from(n),
            generation: 1,
            first_slot,
            end_slot,
            replicas,
            preferred_leader,
            ..Shard::default()
        }
    };
    (0..shards)
        .zip(placement::first_replicas(members, shards as usize, factor))
        .map(shard)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(shards: u32) -> BootstrapSettings {
        BootstrapSettings {
            expect: 1,
            shards,
            replication_factor: 3,
        }
    }

    fn members(zones: &[&str]) -> Vec<Member> {
        let member = |(node_id, zone): (u64, &&str)| Member {
            node_id,
            locality: [("zone".to_string(), (*zone).to_string())].into(),
            ..Member::default()
        };
        (1..).zip(zones).map(member).collect()
    }

    #[test]
    fn each_shard_starts_in_all_zones_and_each_node_with_an_equal_share() {
        let map = shard_map(settings(6), &members(&["a", "a", "b", "b", "c", "c"]));
        for shard in &map {
            assert_eq!(
                Vec::from_iter(shard.replicas.iter().map(|node| node.div_ceil(2))),
                [1, 2, 3]
            );
        }
        for node in 1..=6 {
            assert_eq!(map.iter().filter(|shard| shard.replicas.contains(&node)).count(), 3);
            assert_eq!(map.iter().filter(|shard| shard.preferred_leader == node).count(), 1);
        }
    }

    #[test]
    fn shards_partition_the_slots() {
        for count in [1, 2, 3, 7, 1024, 5000] {
            let map = shard_map(settings(count), &members(&[""]));
            let mut next = 0;
            for shard in &map {
                assert_eq!((shard.first_slot, shard.replicas.as_slice()), (next, [1].as_slice()));
                assert!(shard.end_slot > shard.first_slot);
                next = shard.end_slot;
            }
            assert_eq!(next, 1024);
            assert_eq!(map.len(), usize::try_from(count.min(1024)).expect("small"));
        }
    }

    #[test]
    fn replicas_and_leaders_are_spread() {
        let map = shard_map(settings(4), &members(&[""; 4]));
        let placed: Vec<_> = map
            .into_iter()
            .map(|shard| (shard.preferred_leader, shard.replicas))
            .collect();
        assert_eq!(
            placed,
            [
                (1, vec![1, 2, 3]),
                (2, vec![2, 3, 4]),
                (3, vec![1, 3, 4]),
                (4, vec![1, 2, 4])
            ]
        );
    }
}
