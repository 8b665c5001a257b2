//! Chooses the voters and the leader of the meta group. Every member has a replica, so no choice moves data.
//!
//! The reconciler of the meta group's leader calls it (`src/node/reconciler/groups.rs`).

use std::collections::BTreeSet;

use bristlecone_proto::record::member::State;

use super::growth::avoids_two_voters;
use super::settings::{is_frozen, is_home};
use super::spread::Domains;
use crate::metadata::backup::directory_holders;
use crate::metadata::{META_GROUP, MetaView, meta_voter_count, voters_wanted};

/// Returns the voters that the meta group should have now. `ready` holds the replicas that are caught up, and `lost`
/// the members that should be replaced, for example because they have not responded for too long.
///
/// A leaving or lost voter stays until a learner is ready to replace it, and new voters are added in pairs. If three
/// voters would survive the loss of a zone or region but five would not, three are chosen, unless the replication
/// factor is above three.
pub fn meta_voters(
    view: &MetaView,
    leader: u64,
    voters: &BTreeSet<u64>,
    ready: &BTreeSet<u64>,
    lost: &BTreeSet<u64>,
) -> BTreeSet<u64> {
    let domains = Domains::of(view);
    let holders = directory_holders(&view.backup);
    let members = || view.present_nodes();
    let is_candidate = |node: &u64| voters.contains(node) || (view.keeps_replicas(*node) && ready.contains(node));
    let mut candidates: Vec<u64> = members().filter(is_candidate).collect();
    let count = meta_voter_count(
        members()
            .filter(|node| view.keeps_replicas(*node))
            .count()
            .min(candidates.len()),
    );
    if count == 2 && avoids_two_voters(view, &Vec::from_iter(voters.iter().copied())) {
        return voters.clone();
    }

    let mut chosen: Vec<u64> = Vec::new();
    while chosen.len() < count {
        let rank = |node: &u64| {
            let is_new = !voters.contains(node);
            let is_ready = ready.contains(node);
            // Only an active member may lead, so the first voter that is chosen should be active.
            let cannot_lead = chosen.is_empty() && view.state_of(*node) != State::Active;
            let unfit = (
                !view.keeps_replicas(*node),
                lost.contains(node) && !is_ready,
                cannot_lead,
            );
            let is_needed_for_backups = holders.contains(node) && !chosen.iter().any(|voter| holders.contains(voter));
            let crowding = domains.crowding(chosen.iter().copied().chain([*node]));
            (
                unfit,
                !is_needed_for_backups,
                is_new && is_frozen(view),
                crowding,
                is_new,
                !is_ready,
                *node != leader,
            )
        };
        let Some(best) = candidates.iter().copied().min_by_key(rank) else {
            break;
        };
        candidates.retain(|node| *node != best);
        chosen.push(best);
    }
    let may_shrink = voters_wanted(META_GROUP, view.cluster.replication_factor) <= 3;
    if may_shrink
        && chosen
            .get(..3)
            .is_some_and(|three| domains.survival(three) > domains.survival(&chosen))
    {
        chosen.truncate(3);
    }
    chosen.into_iter().collect()
}

/// Returns a voter from `able` that should lead the meta group instead of `leader`, if there is any.
///
/// The leader coordinates backups. So if only some nodes have their directory, that outranks the preferred region.
pub fn meta_leader(view: &MetaView, leader: u64, able: impl Iterator<Item = u64>) -> Option<u64> {
    let holders = directory_holders(&view.backup);
    let can_coordinate = |node: &u64| holders.is_empty() || holders.contains(node);
    let mut able = able.filter(can_coordinate);
    if !can_coordinate(&leader) {
        return able.min_by_key(|node| !is_home(view, *node));
    }
    if is_home(view, leader) || is_frozen(view) {
        return None;
    }
    able.find(|node| is_home(view, *node))
}
