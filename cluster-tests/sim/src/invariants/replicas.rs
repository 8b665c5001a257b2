//! Replicas at the same applied index have the same state, including after restarts.
//!
//! A group's cursor row holds a hash chain over all applied decisions. Equal hashes mean that the same decisions were
//! applied in the same order, with none from another epoch in between.

use std::collections::BTreeMap;

use bristlecone_proto::raft::GroupStatus;
use bristlecone_raft::Group;
use bristlecone_storage::state::{Direction, Limit, ModelStore, Read, keys};
use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use crate::node::{Running, SimNode};
use crate::world::World;

/// State hashes by group and applied index.
#[derive(Debug, Default)]
pub struct Replicas {
    seen: Mutex<BTreeMap<(u64, u64), (u64, u64)>>,
}

impl Replicas {
    /// Compares the state hash of every running replica with earlier samples, and writes one trace line.
    pub fn sample(&self, world: &World) {
        let mut line = String::new();
        for node in world.nodes() {
            let Some(up) = node.up() else { continue };
            for status in statuses(&up) {
                line.push_str(&format!(
                    " {}:{}@{}{}",
                    node.number,
                    status.group_id,
                    status.applied_index,
                    if status.role == "leader" { "*" } else { "" }
                ));
                self.record(world, &node, &status);
            }
        }
        world.trace.line(&line);
    }

    fn record(&self, world: &World, node: &SimNode, status: &GroupStatus) {
        let key = (status.group_id, status.applied_index);
        let (hash, first) = *self.seen.lock().entry(key).or_insert((status.state_hash, node.number));
        if hash != status.state_hash {
            world.report_violation(format!(
                "consistency: the state hash of group {} at index {} differs between node {first} and node {}",
                status.group_id, status.applied_index, node.number
            ));
        }
    }
}

/// Checks that replicas of a group that are at the same index have identical rows.
pub fn rows(world: &World) {
    let mut seen: BTreeMap<(u64, u64), (u64, u64)> = BTreeMap::new();
    for node in world.nodes() {
        let Some(up) = node.up() else { continue };
        for status in statuses(&up) {
            let hash = rows_hash(&node.store(), &status);
            let key = (status.group_id, status.applied_index);
            let (first, of) = *seen.entry(key).or_insert((hash, node.number));
            if first != hash {
                world.report_violation(format!(
                    "consistency: the rows of group {} at index {} differ between node {of} and node {}",
                    status.group_id, status.applied_index, node.number
                ));
            }
        }
    }
}

/// Returns the status of each replica on a node that has rows. One that waits for a snapshot or a split has none.
pub fn statuses(up: &Running) -> Vec<GroupStatus> {
    up.internals
        .groups
        .list()
        .iter()
        .filter(|group| group.extent().is_some())
        .map(Group::status)
        .collect()
}

fn rows_hash(store: &ModelStore, status: &GroupStatus) -> u64 {
    let mut hash = Xxh3::new();
    let slot = |slot: u32| u16::try_from(slot).unwrap_or(u16::MAX);
    let range = keys::slot_range(slot(status.first_slot), slot(status.end_slot));
    let limit = Limit {
        rows: usize::MAX,
        bytes: usize::MAX,
    };
    for (key, value) in store
        .page(&range, Direction::Forward, limit)
        .map_or_default(|page| page.rows)
    {
        hash.update(&(key.len() as u64).to_le_bytes());
        hash.update(&key);
        hash.update(&(value.len() as u64).to_le_bytes());
        hash.update(&value);
    }
    hash.digest()
}
