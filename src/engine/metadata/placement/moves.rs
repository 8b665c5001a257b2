//! Chooses which shard replicas move to which nodes, and validates the moves that an operator requests.
//!
//! `placement::changes` creates a [`Plan`] for each round of planning. A move has a *source*, which loses its replica,
//! and a *target*, which gains one. The node id 0 stands for no source or no target. A shard's *weight* is proportional
//! to its slots. *Crowding* measures how many voters share a region or a zone (`spread.rs`).
//!
//! # Contract
//! `Plan::needed_move` finds the replicas that must move, and `Plan::improving_move` finds optional moves. Both rank
//! the target nodes by how well the voters would be spread over regions and zones, then by free disk space, number of
//! slots, and load. Only a needed move may worsen the spread, and only if no better node can take the replica.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use bristlecone_base::node_health::Room;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Move, Shard};
use bristlecone_proto::reply;
use bristlecone_runtime::planted;

use super::growth::{REDUNDANT_VOTERS_MIN, avoids_two_voters};
use super::space::{PLANNED, URGENT};
use super::spread::{Crowding, Domains};
use super::{Observed, ObservedShard, new_move, planned_voters, rebuild, remaining_move, settings};
use crate::metadata::MetaView;
use crate::metadata::backup::directory_holders;

/// How many replicas a node may receive at once, and how many it may send. More would only wait for one of Raft's
/// snapshot transfers.
pub(super) const MOVES_PER_NODE_MAX: usize = 2;
/// A node with less than this percentage of its disk free gives replicas to nodes that have room.
const DISK_SHORT_PERCENT: u64 = 15;
/// A node has room if this percentage stays free. Such a node is preferred as a target.
const DISK_ROOMY_PERCENT: u64 = 25;
/// The weight of the shards with the most slots.
pub(super) const WEIGHT_MAX: usize = 1_024;

/// A move and its reason.
type Choice = Option<(Move, &'static str)>;

/// Returns the record that starts the move which an operator asks for, or `None` if that is under way or done.
///
/// The record pins the move: until another node joins, no replica of the shard leaves the target or returns to the
/// source just to even out the slots.
///
/// # Errors
/// `FAILED_PRECONDITION` with the reason if the move is impossible or unsafe, `NOT_FOUND` for an unknown shard, or
/// `UNAVAILABLE` if the move may be possible in a moment.
pub fn requested_move(
    view: &MetaView,
    observed: &Observed,
    group: u64,
    wanted: Move,
) -> Result<Option<Shard>, Rejection> {
    let shard = view
        .shard(group)
        .ok_or_else(|| reply::not_found(format!("there is no shard {group}")))?;
    if shard.pinned_moves.contains(&wanted) && is_in_effect(wanted, &planned_voters(shard)) {
        return Ok(None);
    }
    let unavailable = |message: String| reply::plain(reply::code::UNAVAILABLE, message);
    let actual = observed
        .shards
        .get(&group)
        .ok_or_else(|| unavailable(format!("shard {group} has no leader; retry")))?;
    let from = view.node_label(wanted.source);
    let to = view.node_label(wanted.target);
    if let Some(reason) = Plan::new(view, observed).0.objection(shard, actual, wanted) {
        let message = format!("shard {group} cannot move from {from} to {to}: {reason}");
        return Err(reply::failed_precondition(message));
    }
    if actual.holders.contains(&wanted.target) {
        return Err(unavailable(format!(
            "{to} is deleting an old replica of shard {group}; retry"
        )));
    }
    let pinned_moves = pins(view, shard).iter().copied().chain([wanted]).collect();
    let pinned_until_node = view.cluster.next_node_id;
    Ok(Some(Shard {
        current_move: Some(wanted),
        pinned_until_node,
        pinned_moves,
        ..Shard::clone(shard)
    }))
}

/// Returns the moves of a shard that balancing must not undo.
fn pins<'a>(view: &MetaView, shard: &'a Shard) -> &'a [Move] {
    if view.cluster.next_node_id <= shard.pinned_until_node {
        shard.pinned_moves.as_slice()
    } else {
        &[]
    }
}

fn is_in_effect(change: Move, planned: &BTreeSet<u64>) -> bool {
    planned.contains(&change.target) && !planned.contains(&change.source)
}

/// One round of planning.
pub(super) struct Plan<'a> {
    pub view: &'a MetaView,
    pub observed: &'a Observed,
    pub domains: Domains,
    pub is_frozen: bool,
    /// The largest number of slots in any shard.
    pub widest: u32,
    pub lost: BTreeSet<u64>,
    pub started: BTreeMap<u64, &'static str>,
    pub abandoned: BTreeMap<u64, &'static str>,
    loads: BTreeMap<u64, Load>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Load {
    /// The weight of the node's replicas once all moves have ended.
    weight: usize,
    /// The size of its replicas.
    bytes: u64,
    /// The load of the shards that it leads, in tenths of a core.
    busy: u32,
    sending: usize,
    receiving: usize,
    receiving_bytes: u64,
    /// Whether it still stores a replica that is moving away or has moved, so its disk is about to gain space.
    is_releasing: bool,
    /// Whether a move to this node makes no progress.
    is_stuck: bool,
}

impl<'a> Plan<'a> {
    /// Begins a round. Also returns the shards with their actual voters, and with the moves that should continue.
    pub fn new(view: &'a MetaView, observed: &'a Observed) -> (Self, Vec<Shard>) {
        let mut plan = Self {
            view,
            observed,
            domains: Domains::of(view),
            is_frozen: settings::is_frozen(view),
            widest: view.shards().map(|shard| width(shard)).max().unwrap_or(1),
            lost: rebuild::lost(view, observed),
            started: BTreeMap::new(),
            abandoned: BTreeMap::new(),
            loads: BTreeMap::new(),
        };
        let shards: Vec<Shard> = view.shards().map(|shard| plan.revised(shard)).collect();
        for shard in &shards {
            plan.count(shard);
        }
        for actual in observed.shards.values() {
            plan.loads.entry(actual.leader).or_default().busy += (actual.load * 10.0) as u32;
            for node in &actual.voters {
                plan.loads.entry(*node).or_default().bytes += actual.data_bytes;
            }
            for node in actual.holders.difference(&actual.voters) {
                plan.loads.entry(*node).or_default().is_releasing = true;
            }
        }
        (plan, shards)
    }

    /// Returns the state of a shard, unless it must be left as it is.
    pub fn actual(&self, shard: &Shard) -> Option<&'a ObservedShard> {
        let actual = self.observed.shards.get(&shard.group_id)?;
        // Once the leader has applied a split, the parent's record also describes the child, but a change of the
        // parent's voters would not apply to the child. So the shard must then be left as it is.
        let may_move = (actual.cannot_split || shard.current_move.is_some()) && actual.generation <= shard.generation;
        (shard.current_split.is_none() || may_move).then_some(actual)
    }

    /// Returns whether a shard's split, if it has one, allows a move. The split may overtake the move, and the child
    /// then keeps the old voters for a while. So only a move that cannot wait is allowed.
    fn split_allows(&self, shard: &Shard, actual: &ObservedShard, Move { source, target }: Move) -> bool {
        let restores_redundancy = target != 0 && (!self.works(source, actual) || self.is_full(source));
        // The node may be removed before the child has opened, so the old voters need a quorum without it, which takes
        // at least three.
        let lets_leave = self.view.state_of(source) == State::Leaving && shard.replicas.len() >= 3;
        shard.current_split.is_none() || restores_redundancy || lets_leave
    }

    /// Returns a shard's slots relative to the widest shard's, rounded to a power of two. Shards that differ only by
    /// the rounding of their bounds then weigh the same, and nothing moves for the sake of one slot.
    pub fn weight(&self, shard: &Shard) -> usize {
        // `ilog2` rounds down, so multiply by 3/2 to get the nearest power of two.
        WEIGHT_MAX >> (self.widest * 3 / 2 / width(shard)).max(1).ilog2()
    }

    /// Records a shard's actual voters, and completes, abandons or adjusts its move. Also drops the pin of an
    /// operator's move (see [`requested_move`]) once that move is no longer in effect.
    fn revised(&mut self, stored: &Shard) -> Shard {
        let Some(actual) = self.actual(stored) else {
            return stored.clone();
        };
        let replicas = actual.voters.iter().copied().collect();
        let mut shard = Shard {
            replicas,
            current_move: None,
            ..stored.clone()
        };
        if let Some(remaining) = remaining_move(self.view, stored, &actual.voters) {
            let allowed = |current: Move| {
                self.split_allows(stored, actual, current)
                    .then_some(current)
                    .ok_or("obsolete")
            };
            let continued = self.continued(&shard, actual, remaining).and_then(allowed);
            match continued {
                Ok(current) => shard.current_move = Some(current),
                Err(reason) => {
                    self.abandoned.insert(shard.group_id, reason);
                }
            }
        }
        let planned = planned_voters(&shard);
        shard.pinned_moves.retain(|pin| is_in_effect(*pin, &planned));
        if shard.pinned_moves.is_empty() {
            shard.pinned_until_node = 0;
        }
        shard
    }

    /// Returns the form in which a move continues, or the reason to abandon it.
    fn continued(&self, shard: &Shard, actual: &ObservedShard, current: Move) -> Result<Move, &'static str> {
        let Move { source, target } = current;
        let Observed { live, expected, .. } = self.observed;
        if target == 0 {
            let is_wrong_voter = shard.replicas.len() > self.factor()
                && !self.can_spare(shard, actual, source)
                && !planted!(NeededVoterDropped);
            return if self.is_surplus(shard, source) && !is_wrong_voter {
                Ok(current)
            } else {
                Err("obsolete")
            };
        }
        if !self.view.keeps_replicas(target) {
            return Err("target_leaving");
        }
        if !(live.contains(&target) || expected.contains(&target)) || actual.suspended.contains(&target) {
            return Err("target_down");
        }
        if actual.is_stuck && self.is_full(target) {
            return Err("target_full");
        }
        // Without another target the move remains, and is reported as stuck.
        let is_alternative = |node: &u64| {
            let is_free = !actual.voters.contains(node) && !actual.unreachable.contains(node);
            is_free && self.view.keeps_replicas(*node) && self.fits(*node, actual, URGENT)
        };
        if actual.is_stuck && actual.unreachable.contains(&target) && live.iter().any(is_alternative) {
            return Err("target_unreachable");
        }
        // If a voter has been lost or has begun to leave since the move was planned, the new replica replaces that
        // voter instead.
        if shard.replicas.len() < self.factor() {
            if self.would_stop_at_two(shard, |node| live.contains(&node) || expected.contains(&node)) {
                return Err("obsolete");
            }
            return Ok(Move { source: 0, target });
        }
        let departing = self.departing(shard, actual).map(|source| Move { source, target });
        if let Some(urgent) = departing.filter(|urgent| !self.worsens_spread(shard, *urgent)) {
            return Ok(urgent);
        }
        // The replication factor was lowered, or the source is staying after all, and the move would worsen the spread.
        // In both cases the move is no longer needed.
        let stays = self.may_lead(source) && !self.is_full(source) && self.works(source, actual);
        let is_obsolete = source == 0 || (stays && self.worsens_spread(shard, current));
        if is_obsolete { Err("obsolete") } else { Ok(current) }
    }

    /// Gives each shard that has no move the one that `choose` returns, within the limits of the nodes.
    pub fn start_moves(&mut self, shards: &mut [Shard], choose: impl Fn(&Self, &Shard, &ObservedShard) -> Choice) {
        for shard in shards.iter_mut().filter(|shard| shard.current_move.is_none()) {
            let Some(actual) = self.actual(shard) else { continue };
            let Some((chosen, reason)) = choose(self, shard, actual) else {
                continue;
            };
            let busiest = self.load(actual.leader).sending.max(self.load(chosen.target).receiving);
            if self.split_allows(shard, actual, chosen) && (chosen.target == 0 || busiest < MOVES_PER_NODE_MAX) {
                let weight = self.weight(shard);
                for node in &shard.replicas {
                    self.loads.entry(*node).or_default().weight -= weight;
                }
                shard.current_move = Some(chosen);
                self.count(shard);
                self.started.insert(shard.group_id, reason);
            }
        }
    }

    /// Returns the next move that a shard needs, if any. The goal is as many voters as the replication factor, none of
    /// them leaving, lost or out of disk space, and at least one of them allowed to lead.
    pub fn needed_move(&self, shard: &Shard, actual: &ObservedShard) -> Choice {
        let departing = self.departing(shard, actual);
        // Choose the target for its spread among the voters that stay, so leave out `source`.
        let best_target = |source, room| self.best_target(shard, actual, source, &|node| self.fits(node, actual, room));
        let choice = |source, target, reason| new_move(source, target).map(|chosen| (chosen, reason));
        let swap = |source, room, reason| choice(Some(source), Some(best_target(Some(source), room)?), reason);
        let has_room = |node| self.is_live(node) && self.fits(node, actual, URGENT);
        match (shard.replicas.len().cmp(&self.factor()), departing) {
            (Ordering::Greater, _) => {
                let spare = departing.filter(|node| self.can_spare(shard, actual, *node));
                choice(spare.or_else(|| self.least_useful(shard, actual, 0)), None, "factor")
            }
            (Ordering::Less, _) if self.would_stop_at_two(shard, has_room) => None,
            (Ordering::Less, _) => choice(None, best_target(departing, URGENT), "factor")
                .or_else(|| choice(departing.filter(|node| self.is_surplus(shard, *node)), None, "leave")),
            (Ordering::Equal, Some(source)) if self.is_surplus(shard, source) => choice(departing, None, "leave"),
            (Ordering::Equal, Some(source)) if self.view.keeps_replicas(source) => swap(source, URGENT, "rebuild"),
            (Ordering::Equal, Some(source)) => swap(source, PLANNED, "leave"),
            (Ordering::Equal, None) if shard.replicas.iter().any(|node| self.is_active(*node)) => {
                let full = shard
                    .replicas
                    .iter()
                    .copied()
                    .filter(|node| self.needs_rescue(*node, actual));
                let rank = |(change, _): &(Move, _)| {
                    (
                        self.works(change.source, actual),
                        self.crowding_after(shard, *change),
                        change.source == actual.leader,
                    )
                };
                full.filter_map(|source| swap(source, URGENT, "disk")).min_by_key(rank)
            }
            (Ordering::Equal, None) => {
                let is_eligible = |node| self.is_active(node) && self.fits(node, actual, PLANNED);
                let target = self.best_target(shard, actual, None, &is_eligible)?;
                choice(self.least_useful(shard, actual, target), Some(target), "drain")
            }
        }
    }

    /// Returns whether a shard must keep its single voter, because fewer than two other members are usable.
    fn would_stop_at_two(&self, shard: &Shard, is_usable: impl Fn(u64) -> bool) -> bool {
        let counts =
            |node: &u64| shard.replicas.contains(node) || (self.view.keeps_replicas(*node) && is_usable(*node));
        avoids_two_voters(self.view, &shard.replicas)
            && self.view.present_nodes().filter(counts).count() < REDUNDANT_VOTERS_MIN
    }

    /// Returns whether a replica must leave a node that is out of disk space. Its size does not matter, because it
    /// cannot grow there.
    fn needs_rescue(&self, node: u64, actual: &ObservedShard) -> bool {
        let is_small = self.disk(node).is_some_and(|(_, size)| actual.data_bytes < size / 100);
        self.is_full(node) && !(is_small && planted!(SmallReplicasKept))
    }

    /// For a shard whose voters all work, returns the move that improves its spread the most, or else a move that keeps
    /// the spread and has a [`Plan::benefit`].
    pub fn improving_move(&self, shard: &Shard, actual: &ObservedShard, may_move_leader: bool) -> Choice {
        if shard.replicas.len() != self.factor() || !self.is_sound(shard, actual) {
            return None;
        }
        // Skip a node that still stores a dropped replica of this shard, because it may be deleting that replica right
        // now.
        let is_free = |node: &u64| !actual.voters.contains(node) && !actual.holders.contains(node);
        let mut targets: Vec<u64> = self.observed.live.iter().copied().filter(is_free).collect();
        targets.retain(|node| self.is_active(*node) && self.fits(*node, actual, PLANNED) && !self.load(*node).is_stuck);
        targets.retain(|node| !actual.unreachable.contains(node));
        targets.sort_by_cached_key(|node| self.burden(*node, actual));
        let mut places = BTreeSet::new();
        // Keep only the best target in each zone. The source of an operator's pinned move may be refused as a target,
        // so it must not hide the next best node in its zone.
        let is_relieved = |node: u64| pins(self.view, shard).iter().any(|pin| pin.source == node);
        targets.retain(|node| is_relieved(*node) || places.insert(self.domains.place(*node)));

        let before = self.domains.crowding(shard.replicas.iter().copied());
        let all = shard
            .replicas
            .iter()
            .flat_map(|&source| targets.iter().map(move |&target| Move { source, target }));
        // If only some nodes have the backups' directory, one of them must keep a replica to upload from.
        let holders = directory_holders(&self.view.backup);
        let ends_backups = |Move { source, target }: Move| {
            let mut after = shard.replicas.iter().chain([&target]).filter(|node| **node != source);
            holders.contains(&source) && !after.any(|node| holders.contains(node))
        };
        let useful = all
            .filter(|candidate| !ends_backups(*candidate))
            .filter_map(|candidate| {
                let after = self.crowding_after(shard, candidate);
                match after.cmp(&before) {
                    Ordering::Less => Some((after, candidate, "spread")),
                    Ordering::Equal => Some((after, candidate, self.benefit(shard, actual, candidate)?)),
                    Ordering::Greater => None,
                }
            });
        let leads = |node: u64| node == actual.leader || node == shard.preferred_leader;
        let (_, best, reason) = useful.min_by_key(|&(after, Move { source, .. }, reason)| {
            // Among equals, take the node after the leader, so that shards with different leaders relieve different
            // nodes.
            let rank = (
                self.load(source).weight,
                !leads(source),
                actual.leader.wrapping_sub(source),
            );
            (after, reason != "disk", Reverse(rank))
        })?;
        (may_move_leader || !leads(best.source)).then_some((best, reason))
    }

    /// Returns why a move that keeps the spread is worth making, if it is.
    fn benefit(&self, shard: &Shard, actual: &ObservedShard, Move { source, target }: Move) -> Option<&'static str> {
        let from = self.free_percent(source, 0);
        let to = self.free_percent(target, actual.data_bytes);
        // If other files have filled the disk, emptying the node would gain nothing. So the node's replicas must take
        // at least 1 % of its disk.
        let makes_a_difference = self
            .disk(source)
            .is_some_and(|(_, size)| self.load(source).bytes >= size / 100);
        let needs_relief = from < DISK_SHORT_PERCENT && !self.load(source).is_releasing;
        if needs_relief && makes_a_difference && to >= DISK_ROOMY_PERCENT {
            return Some("disk");
        }
        // Spreading single copies would let the failure of any of the nodes stop some workflows, or lose them.
        if shard.replicas.len() == 1 {
            return None;
        }
        // Slots never flow from a roomy disk to one that is not, or this would undo the relief of a disk.
        let has_roomy = || {
            self.observed
                .live
                .iter()
                .any(|node| self.free_percent(*node, 0) >= DISK_ROOMY_PERCENT)
        };
        let is_relieved = to < DISK_SHORT_PERCENT && has_roomy();
        let suits_disks = to >= DISK_ROOMY_PERCENT || (from < DISK_ROOMY_PERCENT && to + 1 >= from && !is_relieved);
        let is_pinned = pins(self.view, shard)
            .iter()
            .any(|pin| pin.target == source || pin.source == target);
        let is_more_even = self.load(source).weight > self.load(target).weight + self.weight(shard);
        (suits_disks && !is_pinned && is_more_even).then_some("balance")
    }

    /// Returns why an operator's move must not start.
    fn objection(&self, shard: &Shard, actual: &ObservedShard, wanted: Move) -> Option<String> {
        let Move { source, target } = wanted;
        let from = self.view.node_label(source);
        let to = self.view.node_label(target);
        let remaining = || shard.replicas.iter().copied().filter(|node| *node != source);
        let able = remaining().filter(|node| self.works(*node, actual)).count() + 1;
        let before = self.domains.crowding(shard.replicas.iter().copied());
        let after = self.crowding_after(shard, wanted);
        let reason = if shard.current_split.is_some() {
            "the shard is splitting".to_string()
        } else if shard.current_move.is_some() || !actual.voters.iter().eq(&shard.replicas) {
            "the shard is already moving".to_string()
        } else if !shard.replicas.contains(&source) {
            format!("{from} has no replica of it")
        } else if shard.replicas.contains(&target) {
            format!("{to} already has a replica of it")
        } else if !self.is_active(target) {
            format!("{to} is not an active member")
        } else if !self.is_live(target) {
            format!("{to} is down")
        } else if !self.fits(target, actual, URGENT) {
            format!("{to} has too little free disk space")
        } else if able <= shard.replicas.len() / 2 {
            "too few of its new voters are running to form a quorum".to_string()
        } else if after <= before {
            return None;
        } else if after.region_pairs > before.region_pairs {
            "more of its replicas would share a region".to_string()
        } else if after.is_away_from_home && !before.is_away_from_home {
            "it would have no replica in the preferred region".to_string()
        } else {
            "more of its replicas would share a zone".to_string()
        };
        Some(reason)
    }

    /// Returns the node on which a shard's new replica belongs, which takes the place of `source`. If that node is
    /// restarting, or is still deleting a dropped replica, the shard waits for it.
    fn best_target(
        &self,
        shard: &Shard,
        actual: &ObservedShard,
        source: Option<u64>,
        is_eligible: &dyn Fn(u64) -> bool,
    ) -> Option<u64> {
        // A shard that is missing a voter does not wait for a restart.
        let is_urgent = shard.replicas.len() < self.factor() || source.is_some_and(|node| !self.is_live(node));
        let nodes = self.observed.live.union(&self.observed.expected).copied();
        let candidates = nodes.filter(|node| {
            let is_near = self.is_live(*node) || (!is_urgent && !self.lost.contains(node));
            is_near && self.view.keeps_replicas(*node) && !actual.voters.contains(node) && is_eligible(*node)
        });
        // No replica is deleted until a split is published.
        let is_deleting = |node: u64| actual.holders.contains(&node) && shard.current_split.is_none();
        let must_wait = |node: u64| !self.is_live(node) || is_deleting(node);
        let rank = |&target: &u64| {
            let is_last_resort = (actual.unreachable.contains(&target), self.load(target).is_stuck);
            let crowding = self.crowding_after(
                shard,
                Move {
                    source: source.unwrap_or(0),
                    target,
                },
            );
            (
                is_last_resort,
                crowding,
                !self.is_active(target),
                must_wait(target),
                self.burden(target, actual),
            )
        };
        candidates.min_by_key(rank).filter(|node| !must_wait(*node))
    }

    /// Ranks the nodes that are equally good for the spread. Less is better.
    fn burden(&self, node: u64, actual: &ObservedShard) -> (bool, usize, u32) {
        let load = self.load(node);
        (
            self.free_percent(node, actual.data_bytes) < DISK_ROOMY_PERCENT,
            load.weight,
            load.busy,
        )
    }

    /// Returns the voter that is next to go because it is leaving or lost. The leader goes last.
    fn departing(&self, shard: &Shard, actual: &ObservedShard) -> Option<u64> {
        let delay = settings::rebuild_after(&self.view.cluster);
        // This covers only live nodes. `rebuild::lost` decides about the others.
        let is_stalled =
            |node: &u64| self.is_live(*node) && actual.stalled.get(node).is_some_and(|time| *time >= delay);
        let departs = |node: &u64| !self.view.keeps_replicas(*node) || self.lost.contains(node) || is_stalled(node);
        let rank = |node: &u64| (self.works(*node, actual), *node == actual.leader);
        shard.replicas.iter().copied().filter(departs).min_by_key(rank)
    }

    /// Returns the best voter to remove from a shard once it has gained `target`, which is 0 if it gains none.
    fn least_useful(&self, shard: &Shard, actual: &ObservedShard, target: u64) -> Option<u64> {
        shard.replicas.iter().copied().max_by_key(|&source| {
            let crowding = self.crowding_after(shard, Move { source, target });
            (
                !self.works(source, actual),
                self.is_full(source),
                Reverse(crowding),
                source != actual.leader,
                self.load(source).weight,
            )
        })
    }

    /// Returns whether `voter` can go without a replacement. That is true if the shard has too many voters. Otherwise a
    /// leaving voter can go only if no other member could ever take its replica, so a member that is merely down costs
    /// no redundancy.
    fn is_surplus(&self, shard: &Shard, voter: u64) -> bool {
        let mut staying = self
            .view
            .members()
            .map(|member| member.node_id)
            .filter(|node| self.view.keeps_replicas(*node));
        shard.replicas.len() > self.factor()
            || (!self.view.keeps_replicas(voter) && staying.all(|node| shard.replicas.contains(&node)))
    }

    /// Returns whether a majority of a shard's other voters works. If not, its leader refuses to drop `voter`.
    fn can_spare(&self, shard: &Shard, actual: &ObservedShard, voter: u64) -> bool {
        let others = || shard.replicas.iter().copied().filter(|node| *node != voter);
        others().filter(|node| self.works(*node, actual)).count() > others().count() / 2
    }

    /// Returns whether all of a shard's voters work and stay.
    pub fn is_sound(&self, shard: &Shard, actual: &ObservedShard) -> bool {
        shard
            .replicas
            .iter()
            .all(|node| self.works(*node, actual) && self.view.keeps_replicas(*node))
    }

    /// Returns whether a shard's replica on `node` is live.
    fn works(&self, node: u64, actual: &ObservedShard) -> bool {
        self.is_live(node) && !actual.suspended.contains(&node) && !actual.stalled.contains_key(&node)
    }

    fn worsens_spread(&self, shard: &Shard, change: Move) -> bool {
        self.crowding_after(shard, change) > self.domains.crowding(shard.replicas.iter().copied())
    }

    fn crowding_after(&self, shard: &Shard, Move { source, target }: Move) -> Crowding {
        self.domains.crowding(
            shard
                .replicas
                .iter()
                .copied()
                .chain([target])
                .filter(|node| ![0, source].contains(node)),
        )
    }

    /// Returns whether a node's disk can take a replica of a shard, and still have the free space that `room` requires.
    fn fits(&self, node: u64, actual: &ObservedShard, room: Room) -> bool {
        let incoming = self.load(node).receiving_bytes;
        let missing = self
            .observed
            .nodes
            .get(&node)
            .map(|disk| disk.missing_bytes(incoming, actual.data_bytes, room));
        missing.unwrap_or(0) == 0 && !self.is_full(node)
    }

    /// Returns the percentage of a node's disk that is free once it has also stored `bytes`.
    fn free_percent(&self, node: u64, bytes: u64) -> u64 {
        self.disk(node)
            .map_or(100, |(free, size)| free.saturating_sub(bytes) / size.div_ceil(100))
    }

    /// Returns the bytes that are free once a node's moves have ended, and the size of its disk.
    fn disk(&self, node: u64) -> Option<(u64, u64)> {
        let known = self.observed.nodes.get(&node).filter(|known| known.disk_bytes > 0)?;
        Some((
            known.free_bytes.saturating_sub(self.load(node).receiving_bytes),
            known.disk_bytes,
        ))
    }

    /// Adds a shard to the loads of its nodes.
    fn count(&mut self, shard: &Shard) {
        let weight = self.weight(shard);
        for node in planned_voters(shard) {
            self.loads.entry(node).or_default().weight += weight;
        }
        let Some(Move { source, target }) = shard.current_move.filter(|current| current.target != 0) else {
            return;
        };
        let Some(actual) = self.actual(shard) else {
            // A shard that is electing a leader or changing its voters continues its move in a moment. One without a
            // quorum copies nothing, and must not delay the others.
            let live = shard.replicas.iter().filter(|node| self.is_live(**node)).count();
            self.loads.entry(target).or_default().receiving += usize::from(live > shard.replicas.len() / 2);
            return;
        };
        let load = self.loads.entry(target).or_default();
        load.receiving += 1;
        load.receiving_bytes = load.receiving_bytes.saturating_add(actual.data_bytes);
        load.is_stuck |= actual.is_stuck;
        self.loads.entry(source).or_default().is_releasing = true;
        self.loads.entry(actual.leader).or_default().sending += usize::from(!actual.is_stuck);
    }

    fn load(&self, node: u64) -> Load {
        self.loads.get(&node).copied().unwrap_or_default()
    }

    /// Returns whether a node is active and live.
    pub fn may_lead(&self, node: u64) -> bool {
        self.is_active(node) && self.is_live(node)
    }

    pub fn is_active(&self, node: u64) -> bool {
        self.view.state_of(node) == State::Active
    }

    pub fn is_live(&self, node: u64) -> bool {
        self.observed.live.contains(&node)
    }

    pub fn is_full(&self, node: u64) -> bool {
        self.observed.full.contains(&node)
    }

    pub fn factor(&self) -> usize {
        usize::try_from(self.view.cluster.replication_factor.max(1)).unwrap_or(1)
    }
}

/// Returns the number of a shard's slots, which is at least 1.
pub(super) fn width(shard: &Shard) -> u32 {
    shard.end_slot.saturating_sub(shard.first_slot).max(1)
}
