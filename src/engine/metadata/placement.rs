//! Decides where replicas and leaders belong, and which shards split. A pure function of the metadata and of what the
//! nodes report.
//!
//! The placement job (`src/node/reconciler/moves.rs`) calls [`changes`] for each *round*. A member is *silent* while it
//! does not respond. A shard's *preferred leader* is the voter that should lead it. In a `Move`, the node id 0 means
//! that there is no source, or no target.
//!
//! # Contract
//! A shard's record holds its actual voters and at most one *move*, which adds a voter, drops one, or swaps one for
//! another. The shard's leader carries the move out (`src/node/reconciler/membership.rs`), and the next one is planned
//! only once that leader reports the result. A shard that is splitting is left as it is, unless the split is
//! stuck and a voter is missing, leaving, full or not working.
//!
//! Each round plans the following, in order. While an operator has frozen placement, only step 1 and the replacement of
//! leaders take place.
//! 1. The moves that replace a leaving, lost or full voter, or reach the replication factor (`moves.rs`, `rebuild.rs`).
//! 2. Splits (`sizing.rs`), which move no rows, and make the later moves smaller.
//! 3. The moves that improve the spread over regions and zones (`spread.rs`), relieve a disk, or even out the slots.
//! 4. The preferred leaders (`leaders.rs`).
//!
//! Repeated rounds converge, because steps 3 and 4 make only strict improvements. No move fills a disk so far that its
//! node would stop accepting work (`space.rs`). A join never makes a shard's only copy depend on one more node, except
//! on the way to three voters (`growth.rs`).

mod forecast;
mod growth;
mod leaders;
mod meta_group;
mod moves;
mod rebuild;
mod settings;
mod sizing;
mod space;
mod spread;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Move, Shard};
use bristlecone_proto::reply;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use self::moves::Plan;
use super::view::MetaView;
use crate::put_row::PutRow;

pub use forecast::forecast;
pub use growth::waits_for_third_node;
pub use meta_group::{meta_leader, meta_voters};
pub use moves::requested_move;
pub(super) use rebuild::save_silences;
pub use rebuild::{lost, outage, silences_to_save};
pub(super) use settings::configure;
pub use settings::{REBUILD_AFTER_DEFAULT, REBUILD_AFTER_MIN, is_home, rebuild_after, settings};
pub(super) use sizing::record_size;
pub use sizing::{BASE_IDLE_MAX, SHARD_BYTES_MAX};
pub use space::{Proposal, check_space};
pub(crate) use spread::Domains;
pub use spread::first_replicas;

/// The state that the nodes report.
#[derive(Debug, Default, Clone)]
pub struct Observed {
    /// The members that respond and can write to their disks.
    pub live: BTreeSet<u64>,
    /// The silent members that should be back soon. Such a member remains a preferred leader and the target of a move.
    pub expected: BTreeSet<u64>,
    /// For how long each member that is not live has been silent or hung.
    pub silent: BTreeMap<u64, Duration>,
    /// The members whose disk is nearly full.
    pub full: BTreeSet<u64>,
    /// The resources of the members that respond.
    pub nodes: BTreeMap<u64, ObservedNode>,
    /// The shards that have a leader and are not in a joint membership, by group id. The others stay as they are.
    pub shards: BTreeMap<u64, ObservedShard>,
    /// The time since a member last joined, changed its state, fell silent or came back.
    pub stable_for: Duration,
    /// The time since a backup's unfinished *base* (its copy of all rows) last made progress.
    pub base_idle_for: Duration,
}

/// The resources of a node.
#[derive(Debug, Default, Clone, Copy)]
pub struct ObservedNode {
    /// The CPU cores that it may use, or 0 if they are unknown.
    pub cores: u32,
    /// The size of its disk, or 0 if that is unknown.
    pub disk_bytes: u64,
    /// The free space on its disk.
    pub free_bytes: u64,
    /// The part of that space which it needs for flushes, compactions and its *ballast*, a file that reserves space for
    /// emergencies.
    pub working_bytes: u64,
    /// Whether it is a development server.
    pub is_development: bool,
}

/// The actual state of a shard.
#[derive(Debug, Default, Clone)]
pub struct ObservedShard {
    /// The node that leads it.
    pub leader: u64,
    /// The voters, according to the leader.
    pub voters: BTreeSet<u64>,
    /// The shard's generation according to its leader. Each split increments it, so it is ahead of the shard map's
    /// generation while a split is applied but not yet in the map.
    pub generation: u64,
    /// The nodes that store a replica, including any that the group has dropped.
    pub holders: BTreeSet<u64>,
    /// The replicas that lost entries which they had acknowledged.
    pub suspended: BTreeSet<u64>,
    /// For how long each replica that takes no entries has taken none.
    pub stalled: BTreeMap<u64, Duration>,
    /// The live members that its leader cannot reach.
    pub unreachable: BTreeSet<u64>,
    /// Whether its move makes no progress.
    pub is_stuck: bool,
    /// Whether its split is overdue, or its replicas differ from each other or are short of disk space.
    pub cannot_split: bool,
    /// The estimated size of one replica.
    pub data_bytes: u64,
    /// For how long `data_bytes` has been above [`SHARD_BYTES_MAX`].
    pub oversized_for: Duration,
    /// The share of the last minute or so that its actor spent deciding, from 0 to 1.
    pub load: f32,
    /// The share of those decisions that concerned the less busy half of its slots, from 0 to 0.5.
    pub quieter_half_share: f32,
}

/// The result of one round of planning. Each change is valid without the others. Reasons are metric labels.
#[derive(Debug, Default)]
pub struct Changes {
    /// The shard records to write.
    pub shards: Vec<Shard>,
    /// Why those records start a move, by group id.
    pub started: BTreeMap<u64, &'static str>,
    /// Why those records abandon a move, by group id.
    pub abandoned: BTreeMap<u64, &'static str>,
    /// The shards to split, with the reasons.
    pub splits: Vec<(Shard, &'static str)>,
    /// The new value of `Cluster::sized_for_nodes`.
    pub sized_for_nodes: Option<u32>,
}

impl Changes {
    /// Returns whether there is nothing to do now.
    pub fn is_empty(&self) -> bool {
        self.shards.is_empty() && self.splits.is_empty() && self.sized_for_nodes.is_none()
    }
}

/// Plans one round.
pub fn changes(view: &MetaView, observed: &Observed) -> Changes {
    let (mut plan, mut shards) = Plan::new(view, observed);
    // The shards with the fewest voters are closest to losing data, so they go first.
    shards.sort_by_key(|shard| {
        shard
            .replicas
            .iter()
            .filter(|node| observed.live.contains(node))
            .count()
    });
    plan.start_moves(&mut shards, Plan::needed_move);
    let sizing = sizing::plan(&plan, &mut shards);
    let balances = !plan.is_frozen && !sizing.holds_balancing;
    if balances {
        // Move followers first, because that needs no change of leader.
        plan.start_moves(&mut shards, |plan, shard, actual| {
            plan.improving_move(shard, actual, false)
        });
        plan.start_moves(&mut shards, |plan, shard, actual| {
            plan.improving_move(shard, actual, true)
        });
    }
    leaders::replace(&plan, &mut shards);
    if balances {
        leaders::balance(&plan, &mut shards);
    }
    // Leave out the shards that this round splits. Their records were only marked as splitting, and they are returned
    // in `splits`.
    let is_changed = |shard: &Shard| {
        view.shard(shard.group_id)
            .is_some_and(|known| known.current_split == shard.current_split && **known != *shard)
    };
    Changes {
        shards: shards.into_iter().filter(is_changed).collect(),
        started: plan.started,
        abandoned: plan.abandoned,
        splits: sizing.splits,
        sized_for_nodes: sizing.sized_for_nodes,
    }
}

/// Returns the voters that a shard will have after its move.
pub fn planned_voters(shard: &Shard) -> BTreeSet<u64> {
    let Move { source, target } = shard.current_move.unwrap_or_default();
    shard
        .replicas
        .iter()
        .copied()
        .chain([target])
        .filter(|node| ![0, source].contains(node))
        .collect()
}

/// Returns whether `node` is one of a shard's voters, or the target of its move.
pub fn is_assigned(shard: &Shard, node: u64) -> bool {
    shard.replicas.contains(&node) || shard.current_move.is_some_and(|current| current.target == node)
}

/// Returns the next move from a shard's actual `voters` to its planned ones, or `None` if they are the same.
pub fn remaining_move(view: &MetaView, shard: &Shard, voters: &BTreeSet<u64>) -> Option<Move> {
    let mut planned = planned_voters(shard);
    planned.retain(|node| view.state_of(*node) != State::Removed);
    new_move(
        voters.difference(&planned).next().copied(),
        planned.difference(voters).next().copied(),
    )
}

/// Replaces a shard's record, provided that the stored version is the same.
pub(super) fn put(view: &MetaView, rows: &mut BatchBuilder, mut shard: Shard) -> Result<(), Rejection> {
    let group = shard.group_id;
    let known = view
        .shard(group)
        .ok_or_else(|| reply::not_found(format!("there is no shard {group}")))?;
    // A node that began to leave after the move was planned may already count as empty, and be about to be removed. So
    // refuse a move to such a node.
    let is_refused = |node: &u64| !is_assigned(known, *node) && !view.keeps_replicas(*node);
    if known.version != shard.version
        || shard
            .current_move
            .is_some_and(|m| m.target != 0 && is_refused(&m.target))
    {
        return Err(reply::plain(
            reply::code::UNAVAILABLE,
            format!("shard {group} was changed concurrently; retry"),
        ));
    }
    if **known != shard {
        shard.version += 1;
        rows.put_row(META_SLOT, &Key::Shard { group }, &shard);
    }
    Ok(())
}

fn new_move(source: Option<u64>, target: Option<u64>) -> Option<Move> {
    source.or(target).map(|_| Move {
        source: source.unwrap_or(0),
        target: target.unwrap_or(0),
    })
}
