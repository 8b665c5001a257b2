//! Decides whether a node's disk has room for a replica. It uses the same free-space thresholds at which a node begins
//! to reject work.
//!
//! Planning uses it for each move. The admin service calls [`check_space`] before a node leaves or is removed, and
//! before the replication factor is raised. A [`Room`] is one of those thresholds.
//!
//! # Contract
//! A replica needs twice its size, because its files are compacted again after they arrive. In addition, a move that
//! restores redundancy or relieves a full disk must leave the target enough space to accept new work. Any other move
//! must leave enough space that the target does not restrict any namespace.

use std::collections::BTreeMap;

use bristlecone_base::node_health::Room;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;

use super::forecast::Rehearsal;
use super::moves::Plan;
use super::{Observed, ObservedNode};
use crate::metadata::MetaView;

/// The free space that a move must leave on its target: `URGENT` if the move restores redundancy or relieves a full
/// disk, and otherwise `PLANNED`.
pub(super) const URGENT: Room = Room::FOR_RECOVERY;
pub(super) const PLANNED: Room = Room::FOR_NEW_WORK_ABOVE_SHARE;

/// A change that gives nodes more replicas.
#[derive(Debug, Clone, Copy)]
pub enum Proposal {
    /// This node leaves, or is removed.
    Without(u64),
    /// The replication factor is raised to this.
    Factor(u32),
}

/// Checks that the disks can take the replicas which `proposal` would give them.
///
/// # Errors
/// `FAILED_PRECONDITION`, with the bytes that are missing on each node.
pub fn check_space(view: &MetaView, observed: &Observed, proposal: Proposal) -> Result<(), Rejection> {
    let unchanged = Rehearsal::new(view, observed);
    let mut changed = Rehearsal::new(view, observed);
    changed.assume(proposal);
    let before = missing_bytes(unchanged);
    let after = missing_bytes(changed);
    let total: u64 = after.values().sum();
    if total <= before.values().sum() {
        return Ok(());
    }
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    let nodes = after
        .iter()
        .map(|(node, bytes)| format!("{} MiB on {}", mib(*bytes), view.node_label(*node)));
    let replicas = match proposal {
        Proposal::Without(node) => format!(
            "the replicas of {} do not fit on the other nodes",
            view.node_label(node)
        ),
        Proposal::Factor(factor) => format!("{factor} replicas of each shard do not fit on the nodes"),
    };
    Err(reply::failed_precondition(format!(
        "{replicas}: {} MiB of disk space are missing ({}). Join a node, enlarge those disks, or delete \
         workflows first",
        mib(total),
        nodes.collect::<Vec<_>>().join(", ")
    )))
}

/// Simulates the needed moves for which there is disk space. Returns how many more bytes each node would need to take
/// its share of the replicas that are still missing.
fn missing_bytes(mut end: Rehearsal) -> BTreeMap<u64, u64> {
    end.run_needed_moves();
    let view = &end.view;
    let observed = &end.observed;
    let (plan, shards) = Plan::new(view, observed);
    let mut added = BTreeMap::<u64, u64>::new();
    let mut missing = BTreeMap::<u64, u64>::new();
    for shard in &shards {
        let Some(bytes) = plan.actual(shard).map(|actual| actual.data_bytes) else {
            continue;
        };
        let staying = shard.replicas.iter().filter(|node| view.keeps_replicas(**node)).count();
        let room = if staying < shard.replicas.len() {
            PLANNED
        } else {
            URGENT
        };
        let is_free = |node: &u64| view.keeps_replicas(*node) && !shard.replicas.contains(node);
        let shortfall = |node: u64| {
            let added = added.get(&node).copied().unwrap_or(0);
            (
                observed
                    .nodes
                    .get(&node)
                    .map_or(0, |disk| disk.missing_bytes(added, bytes, room)),
                node,
            )
        };
        let mut targets: Vec<(u64, u64)> = observed.live.iter().copied().filter(is_free).map(shortfall).collect();
        targets.sort_unstable();
        for (short_by, node) in targets.into_iter().take(plan.factor().saturating_sub(staying)) {
            *added.entry(node).or_default() += bytes;
            missing
                .entry(node)
                .and_modify(|most| *most = short_by.max(*most))
                .or_insert(short_by);
        }
    }
    missing.retain(|_, bytes| *bytes > 0);
    missing
}

impl ObservedNode {
    /// Returns how many more free bytes the node needs to take a replica of `bytes` and keep `room`, after it has
    /// stored `incoming` bytes. Returns 0 for a disk of unknown size.
    pub(super) fn missing_bytes(&self, incoming: u64, bytes: u64, room: Room) -> u64 {
        let needed = incoming.saturating_add(bytes.saturating_mul(2));
        let needed = needed.saturating_add(room.free_bytes(self.disk_bytes, self.working_bytes));
        if self.disk_bytes == 0 {
            0
        } else {
            needed.saturating_sub(self.free_bytes)
        }
    }
}
