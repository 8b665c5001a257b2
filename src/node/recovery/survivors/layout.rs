//! Finds the replicas on the surviving disks, and decides which shards the recovered cluster has.
//!
//! This is a step of `cluster recover`.
//!
//! # Contract
//! The metadata, the disks and the backup may each be from before or after a split. The slots are divided wherever any
//! of them has a boundary, so each recovered shard lies within one group of every source. A split that is only in a log
//! does not count, because it may not have been committed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use anyhow::Context;
use bristlecone_proto::Message;
use bristlecone_proto::raft::{Extent, GroupState};
use bristlecone_storage::state::keys::{self, GROUP_SLOT, Key, SLOTS};
use bristlecone_storage::state::{Direction, StateStore};

use super::disk::Disk;
use super::group::Recovered;

/// The flushed state of a replica.
#[derive(Clone)]
pub(super) struct Stored<'a> {
    pub disk: &'a Disk,
    pub store: &'a Arc<dyn StateStore>,
    pub extent: Extent,
    pub state: GroupState,
}

impl Recovered {
    /// Returns the replicas of the groups `ids` that have rows.
    pub fn read_groups<'a>(&mut self, disks: &'a [Disk], ids: &BTreeSet<u64>) -> Vec<Stored<'a>> {
        let mut groups = Vec::new();
        for disk in disks {
            let Ok(store) = &disk.store else { continue };
            for id in ids {
                match read_group(&**store, *id) {
                    Ok(found) => groups.extend(found.map(|(extent, state)| Stored {
                        disk,
                        store,
                        extent,
                        state,
                    })),
                    Err(error) => self.warn(disk, format_args!("group {id} is unusable: {error:#}")),
                }
            }
        }
        groups
    }

    /// Returns the ids of the groups on the disks. They may include children of splits that the metadata does not list
    /// yet.
    pub fn list_groups(&mut self, disks: &[Disk]) -> BTreeSet<u64> {
        let mut ids = BTreeSet::new();
        for disk in disks {
            let Ok(store) = &disk.store else { continue };
            let listed = store.scan(&keys::one_slot(GROUP_SLOT), Direction::Forward, &mut |key, _| {
                // Any row counts, so that a group without its applied state is reported as unusable.
                if let Ok((_, Key::Group { group, .. })) = Key::parse(key) {
                    ids.insert(group);
                }
                ControlFlow::Continue(())
            });
            if let Err(error) = listed {
                self.warn(disk, format_args!("its groups cannot be listed: {error}"));
            }
        }
        ids
    }
}

/// Returns the recovered shards, ordered by id. `known` has every extent of any source. A child that no source has gets
/// an id that is at least `next_id`.
pub(super) fn shards(known: &[Extent], next_id: u64) -> Vec<Extent> {
    let bounds = known
        .iter()
        .flat_map(|extent| [extent.first_slot, extent.end_slot])
        .chain([0, SLOTS.into()]);
    let bounds: BTreeSet<u32> = bounds.filter(|slot| *slot <= u32::from(SLOTS)).collect();
    let mut next_id = known.iter().map(|extent| extent.group_id + 1).fold(next_id, u64::max);
    let mut shards = BTreeMap::new();
    for (&first_slot, &end_slot) in bounds.iter().zip(bounds.iter().skip(1)) {
        let mut shard = Extent {
            group_id: next_id,
            generation: 1,
            first_slot,
            end_slot,
        };
        // A group keeps its first slot permanently, so reuse the id of a known group that begins at this slot.
        match known
            .iter()
            .find(|extent| extent.first_slot == first_slot && !shards.contains_key(&extent.group_id))
        {
            Some(extent) => shard.group_id = extent.group_id,
            None => next_id += 1,
        }
        let wider = known.iter().filter(|extent| contains(extent, &shard));
        let generation = wider
            .map(|extent| extent.generation + u64::from(!contains(&shard, extent)))
            .fold(1, u64::max);
        shards.insert(shard.group_id, Extent { generation, ..shard });
    }
    shards.into_values().collect()
}

/// Returns whether `outer` has all slots of `inner`.
pub(super) fn contains(outer: &Extent, inner: &Extent) -> bool {
    outer.first_slot <= inner.first_slot && inner.end_slot <= outer.end_slot
}

/// Returns `None` if the store has no replica of the group, or one that still waits for its first snapshot.
fn read_group(store: &dyn StateStore, id: u64) -> anyhow::Result<Option<(Extent, GroupState)>> {
    let Some(extent) = store.get(&keys::group_extent(id))? else {
        return Ok(None);
    };
    let state = store
        .get(&keys::group_state(id))?
        .context("the record of its last applied log entry is missing")?;
    Ok(Some((Extent::decode(extent)?, GroupState::decode(state)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(group_id: u64, generation: u64, first_slot: u32, end_slot: u32) -> Extent {
        Extent {
            group_id,
            generation,
            first_slot,
            end_slot,
        }
    }

    #[test]
    fn each_slot_goes_to_its_highest_generation() {
        let old = [extent(2, 1, 0, 512), extent(3, 1, 512, 1024)];
        let meta = extent(1, 1, 65_000, 65_001);
        assert_eq!(shards(&[old[1], meta, old[0], old[0]], 4), old);
        let new = [
            extent(2, 2, 0, 256),
            old[1],
            extent(4, 3, 256, 384),
            extent(5, 3, 384, 512),
        ];
        assert_eq!(
            shards(&[&old[..], &[extent(4, 2, 256, 512)], &new[..]].concat(), 4),
            new
        );
    }

    #[test]
    fn a_half_that_no_source_knows_gets_an_unused_id() {
        let whole = extent(2, 1, 0, 1024);
        let lower = extent(2, 2, 0, 512);
        let upper = extent(6, 2, 512, 1024);
        assert_eq!(shards(&[whole, lower], 6), [lower, upper]);
        assert_eq!(shards(&[whole, upper], 3), [lower, upper]);
        let quarter = extent(8, 3, 768, 1024);
        assert_eq!(
            shards(&[whole, lower, quarter], 3),
            [lower, quarter, extent(9, 2, 512, 768)]
        );
    }
}
