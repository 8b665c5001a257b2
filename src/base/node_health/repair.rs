//! The status of a node's self-repair, for status reports and metrics. It includes *disputes*: differences between the
//! replicas of a shard for which no majority shows which replica is right.
//!
//! *Self-repair* rebuilds a node's damaged replicas from those of other nodes. A *divergence* is a difference in which
//! this node's replica is in the minority, and so needs a repair.

use std::collections::BTreeMap;

use bristlecone_proto::node::RepairStatus;
use bristlecone_proto::record::Divergence;
use bristlecone_storage::state::KeyRange;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The state of a node's self-repair, from its start until it ends.
#[derive(Debug, Default)]
pub struct RepairState {
    inner: Mutex<Inner>,
    /// The first report for each of this node's replicas that is in the minority, by group id.
    divergences: watch::Sender<BTreeMap<u64, Divergence>>,
}

#[derive(Debug, Default)]
struct Inner {
    incarnation: u64,
    progress: String,
    reason: String,
    recent_repairs: u32,
    /// For each group whose replicas differ without a majority, a range that covers the differences.
    disputes: BTreeMap<u64, KeyRange>,
}

impl RepairState {
    /// Returns the part of the node's status that concerns repairs.
    pub fn status(&self) -> RepairStatus {
        let inner = self.inner.lock();
        RepairStatus {
            progress: inner.progress.clone(),
            reason: inner.reason.clone(),
            recent_repairs: inner.recent_repairs,
            disputed_groups: inner.disputes.keys().copied().collect(),
        }
    }

    /// Records the cause of the current or latest repair, and the number of recent ones.
    pub fn set_history(&self, reason: &str, recent_repairs: u32) {
        let mut inner = self.inner.lock();
        inner.reason = reason.to_string();
        inner.recent_repairs = recent_repairs;
    }

    /// Records what the repair is doing. Returns whether that has changed.
    pub fn set_progress(&self, progress: &str) -> bool {
        std::mem::replace(&mut self.inner.lock().progress, progress.to_string()) != progress
    }

    /// Records the node's *incarnation*: the number of its current start.
    pub fn set_incarnation(&self, incarnation: u64) {
        self.inner.lock().incarnation = incarnation;
    }

    /// Returns the number of the node's current start.
    pub fn incarnation(&self) -> u64 {
        self.inner.lock().incarnation
    }

    /// Reports that a replica of this node differs from the majority. The node then restarts to repair it.
    pub fn report_divergence(&self, divergence: Divergence) {
        self.divergences.send_modify(|known| {
            known.entry(divergence.group_id).or_insert(divergence);
        });
    }

    /// Returns the reported divergences.
    pub fn divergences(&self) -> Vec<Divergence> {
        self.divergences.borrow().values().cloned().collect()
    }

    /// Waits until a divergence is reported.
    pub async fn diverged(&self) {
        // Cannot fail: the sender lives in `self`.
        drop(self.divergences.subscribe().wait_for(|known| !known.is_empty()).await);
    }

    /// Records that a group's replicas differ within `range`, with no majority.
    pub fn add_dispute(&self, group_id: u64, range: KeyRange) {
        self.inner.lock().add_dispute(group_id, range);
    }

    /// `owners` gives each shard's current key range. Reassigns the disputes of those shards to the shards that now
    /// have the disputed keys, so that a dispute follows its rows through a split.
    pub fn reassign_disputes(&self, owners: &[(u64, KeyRange)]) {
        let mut inner = self.inner.lock();
        let is_shard = |group_id: &u64, _: &mut KeyRange| owners.iter().any(|(owner, _)| owner == group_id);
        let disputes: Vec<(u64, KeyRange)> = inner.disputes.extract_if(.., is_shard).collect();
        for (_, range) in disputes {
            for (owner, keys) in owners.iter().filter(|(_, keys)| keys.overlaps(&range)) {
                inner.add_dispute(*owner, range.within(keys));
            }
        }
    }

    /// Forgets a group's dispute, unless it has grown beyond the `settled` range.
    pub fn settle_dispute(&self, group_id: u64, settled: &KeyRange) {
        self.inner
            .lock()
            .disputes
            .retain(|id, range| *id != group_id || !settled.covers(range));
    }

    /// Returns the disputed range of each group that has one.
    pub fn disputes(&self) -> BTreeMap<u64, KeyRange> {
        self.inner.lock().disputes.clone()
    }
}

impl Inner {
    fn add_dispute(&mut self, group_id: u64, range: KeyRange) {
        let known = self.disputes.entry(group_id).or_insert_with(|| range.clone());
        *known = KeyRange::new(range.start.min(known.start.clone()), range.end.max(known.end.clone()));
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_storage::state::keys::slot_range;

    use super::*;

    #[test]
    fn a_dispute_follows_its_rows_through_a_split() {
        let state = RepairState::default();
        state.add_dispute(2, slot_range(500, 600));
        state.reassign_disputes(&[
            (2, slot_range(0, 256)),
            (3, slot_range(512, 1024)),
            (4, slot_range(256, 512)),
        ]);
        assert_eq!(
            state.disputes(),
            BTreeMap::from([(3, slot_range(512, 600)), (4, slot_range(500, 512))])
        );
    }
}
