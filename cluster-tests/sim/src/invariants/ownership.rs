//! Each slot has one writer. A group gives up slots with each generation, and no slot is in two groups of one node, in
//! two shards of one map, or in a child and in a parent that is not older than it.
//!
//! A replica that lags still has its extent from before a split, but applies the split before any later entry.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_engine::metadata::META_GROUP;
use bristlecone_storage::state::keys::SLOTS;

use crate::world::World;

/// The slots of a group, ordered so that a child follows its ancestors, and a generation the earlier ones.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    group: u64,
    generation: u64,
    first: u32,
    end: u32,
}

/// Compares the extents of all running replicas and the maps of all running nodes.
pub fn sample(world: &World) {
    // With the machines that have such a replica.
    let mut claims: BTreeMap<Claim, BTreeSet<u64>> = BTreeMap::new();
    for node in world.nodes() {
        let Some(up) = node.up() else { continue };
        let shards = up
            .internals
            .groups
            .list()
            .into_iter()
            .filter(|group| group.id() != META_GROUP);
        for extent in shards.filter_map(|group| group.extent()) {
            let claim = Claim {
                group: extent.group_id,
                generation: extent.generation,
                first: extent.first_slot,
                end: extent.end_slot,
            };
            claims.entry(claim).or_default().insert(node.number);
        }
        let mut ranges = Vec::new();
        for shard in up.internals.meta.view().shards() {
            let claim = Claim {
                group: shard.group_id,
                generation: shard.generation,
                first: shard.first_slot,
                end: shard.end_slot,
            };
            ranges.push((claim.first, claim.end));
            claims.entry(claim).or_default();
        }
        ranges.sort_unstable();
        let end = ranges
            .iter()
            .try_fold(0, |next, (first, end)| (*first == next).then_some(*end));
        if !ranges.is_empty() && end != Some(u32::from(SLOTS)) {
            world.report_violation(format!(
                "ownership: the map of node {} has the slots {ranges:?}",
                node.number
            ));
        }
    }
    for (position, (older, nodes)) in claims.iter().enumerate() {
        for (newer, others) in claims.iter().skip(position + 1) {
            let is_later = older.generation < newer.generation;
            let is_valid = if older.group == newer.group {
                is_later && older.first == newer.first && newer.end < older.end
            } else {
                older.end <= newer.first || newer.end <= older.first || (is_later && nodes.is_disjoint(others))
            };
            if !is_valid {
                world.report_violation(format!(
                    "ownership: {older:?} on {nodes:?} contradicts {newer:?} on {others:?}"
                ));
            }
        }
    }
}
