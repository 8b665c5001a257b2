//! Decides where replicas and leaders belong. A pure function of the metadata and of what the nodes report.
//!
//! # Contract
//! A shard's record holds its actual voters and at most one *move*, which adds a voter, drops one, or swaps one for
//! another. The shard's leader carries the move out (`src/node/reconciler/membership.rs`), and the next one is planned
//! only once that leader reports the result. A silent member keeps its replicas, but gets no new ones.
//!
//! The policy is in three places: `Plan::needed_move` says which replicas must move, `Plan::best_target` ranks the
//! nodes, and `Plan::balancing_move` evens out the rest. Applying the changes repeatedly converges.

mod leaders;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_machine::reply;
use bristlecone_proto::Feature;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Move, Shard};
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use super::meta_voter_count;
use super::view::MetaView;

/// How many replicas a node may receive at once, and how many it may send. More would only wait for one of Raft's
/// snapshot transfers.
const MOVES_PER_NODE_MAX: usize = 2;

/// The state that the nodes report.
#[derive(Debug, Default, Clone)]
pub struct Observed {
    /// The members that respond.
    pub live: BTreeSet<u64>,
    /// The silent members that should be back soon. Such a member remains a preferred leader and the target of a move.
    pub expected: BTreeSet<u64>,
    /// The members whose disk is nearly full.
    pub full: BTreeSet<u64>,
    /// The shards that have a leader and are not in a joint membership, by group id. The others stay as they are.
    pub shards: BTreeMap<u64, ObservedShard>,
}

/// The actual state of a shard.
#[derive(Debug, Default, Clone)]
pub struct ObservedShard {
    /// The node that leads it.
    pub leader: u64,
    /// The voters, according to the leader.
    pub voters: BTreeSet<u64>,
    /// The nodes that store a replica, including any that the group has dropped.
    pub holders: BTreeSet<u64>,
    /// The replicas that lost entries which they had acknowledged.
    pub suspended: BTreeSet<u64>,
    /// Whether its move makes no progress.
    pub is_stuck: bool,
}

/// Returns the shard records to write. Each is valid without the others.
pub fn changes(view: &MetaView, observed: &Observed) -> Vec<Shard> {
    let mut plan = Plan { view, observed, loads: BTreeMap::new() };
    let mut shards: Vec<Shard> = view.shards().map(|shard| plan.revised(shard)).collect();
    for shard in &shards {
        plan.count(shard);
    }
    // The shards with the fewest voters are closest to losing data, so they go first.
    shards.sort_by_key(|shard| shard.replicas.len());
    plan.start_moves(&mut shards, Plan::needed_move);
    // Moving a follower costs no change of leader.
    plan.start_moves(&mut shards, |plan, shard, actual| plan.balancing_move(shard, actual, false));
    plan.start_moves(&mut shards, |plan, shard, actual| plan.balancing_move(shard, actual, true));
    leaders::place(view, observed, &mut shards);
    let stored = shards.into_iter().map(|shard| stored_form(view, shard));
    stored.filter(|shard| view.shard(shard.group_id).is_some_and(|known| **known != *shard)).collect()
}

/// Returns the voters that a shard will have after its move.
pub fn planned_voters(shard: &Shard) -> BTreeSet<u64> {
    let Move { source, target } = shard.current_move.unwrap_or_default();
    shard.replicas.iter().copied().chain([target]).filter(|node| ![0, source].contains(node)).collect()
}

/// Returns whether `node` is one of a shard's voters, or the target of its move.
pub fn is_assigned(shard: &Shard, node: u64) -> bool {
    shard.replicas.contains(&node) || shard.current_move.is_some_and(|current| current.target == node)
}

/// Returns the next move from a shard's actual `voters` to its planned ones, or `None` if they are the same.
pub fn remaining_move(view: &MetaView, shard: &Shard, voters: &BTreeSet<u64>) -> Option<Move> {
    let mut planned = planned_voters(shard);
    planned.retain(|node| view.state_of(*node) != State::Removed);
    new_move(voters.difference(&planned).next().copied(), planned.difference(voters).next().copied())
}

/// Returns the voters that the meta group should have now. `ready` holds the replicas that are caught up.
///
/// A leaving voter stays until a learner is ready to replace it, and new voters are added in pairs.
pub fn meta_voters(view: &MetaView, leader: u64, voters: &BTreeSet<u64>, ready: &BTreeSet<u64>) -> BTreeSet<u64> {
    let members = || view.present_members().map(|member| member.node_id);
    let is_candidate = |node: &u64| voters.contains(node) || (view.keeps_replicas(*node) && ready.contains(node));
    let mut ranked: Vec<u64> = members().filter(is_candidate).collect();
    ranked.sort_by_key(|node| {
        (!view.keeps_replicas(*node), !voters.contains(node), !ready.contains(node), *node != leader, *node)
    });
    // One voter must be allowed to lead.
    let first_active = ranked.iter().copied().find(|node| view.state_of(*node) == State::Active);
    ranked.sort_by_key(|node| Some(*node) != first_active);
    let staying = members().filter(|node| view.keeps_replicas(*node)).count();
    ranked.truncate(meta_voter_count(staying.min(ranked.len())));
    ranked.into_iter().collect()
}

/// Replaces a shard's record, provided that the stored version is the same.
pub(super) fn put(view: &MetaView, rows: &mut BatchBuilder, mut shard: Shard) -> Result<(), Rejection> {
    let group = shard.group_id;
    let known = view.shard(group).ok_or_else(|| reply::not_found(format!("there is no shard {group}")))?;
    // A node that began to leave after the move was planned may already count as empty, and be about to be removed.
    let is_refused = |node: &u64| !is_assigned(known, *node) && !view.keeps_replicas(*node);
    if known.version != shard.version || shard.current_move.is_some_and(|m| m.target != 0 && is_refused(&m.target)) {
        return Err(reply::plain(reply::code::UNAVAILABLE, format!("shard {group} was changed concurrently; retry")));
    }
    if **known != shard {
        shard.version += u64::from(view.has_feature(Feature::ReplicaMoves));
        rows.put_row(META_SLOT, &Key::Shard { group }, &shard);
    }
    Ok(())
}

/// An older version knows no moves, and takes `replicas` for the planned voters. [`remaining_move`] finds the move
/// again from those.
fn stored_form(view: &MetaView, shard: Shard) -> Shard {
    if view.has_feature(Feature::ReplicaMoves) {
        return shard;
    }
    Shard { replicas: planned_voters(&shard).into_iter().collect(), current_move: None, ..shard }
}

fn new_move(source: Option<u64>, target: Option<u64>) -> Option<Move> {
    source.or(target).map(|_| Move { source: source.unwrap_or(0), target: target.unwrap_or(0) })
}

/// One round of planning.
struct Plan<'a> {
    view: &'a MetaView,
    observed: &'a Observed,
    loads: BTreeMap<u64, Load>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Load {
    /// The node's replicas once all moves have ended.
    replicas: usize,
    sending: usize,
    receiving: usize,
    /// Whether a move to this node makes no progress.
    is_stuck: bool,
}

impl Plan<'_> {
    /// Records a shard's actual voters, and completes, abandons or adjusts its move.
    fn revised(&self, stored: &Shard) -> Shard {
        let Some(actual) = self.observed.shards.get(&stored.group_id) else { return stored.clone() };
        let mut shard = Shard { replicas: actual.voters.iter().copied().collect(), ..stored.clone() };
        shard.current_move = remaining_move(self.view, stored, &actual.voters).and_then(|Move { source, target }| {
            if target == 0 {
                let is_wanted = self.is_surplus(&shard, source);
                return new_move(is_wanted.then_some(source), None);
            }
            // If a voter has been lost since, or is leaving, the copy in progress replaces that one.
            let source =
                self.departing(&shard, actual).or(Some(source)).filter(|_| shard.replicas.len() >= self.factor());
            new_move(source, Some(target)).filter(|_| self.can_still_receive(target, actual))
        });
        shard
    }

    fn can_still_receive(&self, target: u64, actual: &ObservedShard) -> bool {
        let Observed { live, expected, full, .. } = self.observed;
        self.view.keeps_replicas(target)
            && (live.contains(&target) || expected.contains(&target))
            && !actual.suspended.contains(&target)
            && !(actual.is_stuck && full.contains(&target))
    }

    /// Gives each shard that has no move the one that `choose` returns, within the limits of the nodes.
    fn start_moves(&mut self, shards: &mut [Shard], choose: impl Fn(&Self, &Shard, &ObservedShard) -> Option<Move>) {
        for shard in shards.iter_mut().filter(|shard| shard.current_move.is_none()) {
            let Some(actual) = self.observed.shards.get(&shard.group_id) else { continue };
            let Some(chosen) = choose(self, shard, actual) else { continue };
            let busiest = self.load(actual.leader).sending.max(self.load(chosen.target).receiving);
            if chosen.target == 0 || busiest < MOVES_PER_NODE_MAX {
                for node in &shard.replicas {
                    self.loads.entry(*node).or_default().replicas -= 1;
                }
                shard.current_move = Some(chosen);
                self.count(shard);
            }
        }
    }

    /// Returns the move that brings a shard closer to having enough voters that stay, one of which may lead.
    fn needed_move(&self, shard: &Shard, actual: &ObservedShard) -> Option<Move> {
        let departing = self.departing(shard, actual);
        let least_useful = || {
            let rank = |node: &u64| (!self.is_live(*node), *node != actual.leader, self.load(*node).replicas);
            shard.replicas.iter().copied().max_by_key(rank)
        };
        let source = departing.or_else(least_useful)?;
        let is_short = shard.replicas.len() < self.factor();
        if !is_short && self.is_surplus(shard, source) {
            return new_move(Some(source), None);
        }
        let target = self.best_target(actual);
        let is_active = |node: &u64| self.view.state_of(*node) == State::Active;
        let needs_leader = !shard.replicas.iter().any(is_active) && target.as_ref().is_some_and(is_active);
        match target {
            Some(_) if is_short => new_move(None, target),
            Some(_) if departing.is_some() || needs_leader => new_move(Some(source), target),
            _ => new_move(self.is_surplus(shard, source).then_some(source), None),
        }
    }

    /// Returns a move from a shard's fullest node to one with at least two replicas fewer.
    fn balancing_move(&self, shard: &Shard, actual: &ObservedShard, may_move_leader: bool) -> Option<Move> {
        let is_sound =
            |node: &u64| self.is_live(*node) && self.view.keeps_replicas(*node) && !actual.suspended.contains(node);
        if shard.replicas.len() != self.factor() || !shard.replicas.iter().all(is_sound) {
            return None;
        }
        let target = self.best_target(actual).filter(|node| !self.is_last_resort(*node))?;
        let leads = |node: u64| node == actual.leader || node == shard.preferred_leader;
        // Among equals, take the node after the leader, so that shards with different leaders relieve different nodes.
        let rank = |node: &u64| (self.load(*node).replicas, !leads(*node), actual.leader.wrapping_sub(*node));
        let source = shard.replicas.iter().copied().max_by_key(rank)?;
        let is_better = self.load(source).replicas >= self.load(target).replicas + 2;
        (is_better && (may_move_leader || !leads(source))).then_some(Move { source, target })
    }

    /// Returns the node on which a new replica of a shard belongs.
    fn best_target(&self, actual: &ObservedShard) -> Option<u64> {
        let is_candidate = |node: &u64| self.view.keeps_replicas(*node) && !actual.voters.contains(node);
        let candidates = self.observed.live.iter().copied().filter(is_candidate);
        // A node with a dropped replica may be deleting it right now, so wait until it is gone.
        let has_leftover = |node: &u64| actual.holders.contains(node);
        let rank = |node: &u64| (self.is_last_resort(*node), has_leftover(node), self.load(*node).replicas);
        candidates.min_by_key(rank).filter(|node| !has_leftover(node))
    }

    fn is_last_resort(&self, node: u64) -> bool {
        self.observed.full.contains(&node) || self.load(node).is_stuck || self.view.state_of(node) != State::Active
    }

    /// Returns the voter that is next to go because its node does not stay. The leader goes last.
    fn departing(&self, shard: &Shard, actual: &ObservedShard) -> Option<u64> {
        let departing = shard.replicas.iter().copied().filter(|node| !self.view.keeps_replicas(*node));
        departing.min_by_key(|node| (self.is_live(*node), *node == actual.leader))
    }

    /// Returns whether `voter` can go without a replacement. A leaving one can only if no other member could ever
    /// take its replica, so a member that is merely down costs no redundancy.
    fn is_surplus(&self, shard: &Shard, voter: u64) -> bool {
        let mut staying =
            self.view.members().map(|member| member.node_id).filter(|node| self.view.keeps_replicas(*node));
        shard.replicas.len() > self.factor()
            || (!self.view.keeps_replicas(voter) && staying.all(|node| shard.replicas.contains(&node)))
    }

    /// Adds a shard to the loads of its nodes.
    fn count(&mut self, shard: &Shard) {
        for node in planned_voters(shard) {
            self.loads.entry(node).or_default().replicas += 1;
        }
        let Some(Move { target, .. }) = shard.current_move.filter(|current| current.target != 0) else { return };
        // A shard without a leader copies nothing, and must not delay the others.
        let Some(actual) = self.observed.shards.get(&shard.group_id) else { return };
        let load = self.loads.entry(target).or_default();
        load.receiving += 1;
        load.is_stuck |= actual.is_stuck;
        self.loads.entry(actual.leader).or_default().sending += usize::from(!actual.is_stuck);
    }

    fn load(&self, node: u64) -> Load {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    fn is_live(&self, node: u64) -> bool {
        self.observed.live.contains(&node)
    }

    fn factor(&self) -> usize {
        usize::try_from(self.view.cluster.replication_factor.max(1)).unwrap_or(1)
    }
}
