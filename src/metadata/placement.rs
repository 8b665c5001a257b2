//! Decides where shard replicas and leaders belong. A pure function of the metadata and of which nodes are alive.
//!
//! # Contract
//! Each call makes one improving change: it moves a replica off a leaving member, adds a missing replica on the member
//! with the fewest, removes a replica beyond the replication factor, or balances replicas or leaders. Applying the
//! changes repeatedly converges.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_proto::record::Shard;
use bristlecone_proto::record::member::State;

use super::view::MetaView;

/// Returns the next shard record to write, or `None` if the placement needs no change.
///
/// `alive` holds the nodes that respond. An unresponsive member keeps its replicas, because it may return, but gets no
/// new ones. It also stops being the preferred leader of its shards.
///
/// `expected` holds the unresponsive members that should be back soon. Such a member remains the preferred leader.
/// Until it returns, its shards stay with whichever leaders they elected, which saves two leadership transfers.
pub fn next_change(view: &MetaView, alive: &BTreeSet<u64>, expected: &BTreeSet<u64>) -> Option<Shard> {
    let members: BTreeMap<u64, State> = view.present_members().map(|m| (m.node_id, m.state())).collect();
    let eligible: BTreeSet<u64> = members
        .iter()
        .filter(|(node, state)| matches!(state, State::Active | State::Draining) && alive.contains(node))
        .map(|(node, _)| *node)
        .collect();
    let held = replicas_by_node(view, &members);
    view.shards()
        .find_map(|shard| place_replicas(shard, &members, &eligible, &held, factor(view)))
        .or_else(|| even_out_replicas(view, &eligible, &held))
        .or_else(|| place_leaders(view, &members, &(alive | expected)))
}

fn factor(view: &MetaView) -> usize {
    usize::try_from(view.cluster.replication_factor.max(1)).unwrap_or(1)
}

fn replicas_by_node(view: &MetaView, members: &BTreeMap<u64, State>) -> BTreeMap<u64, usize> {
    let mut held: BTreeMap<u64, usize> = members.keys().map(|node| (*node, 0)).collect();
    for replica in view.shards().flat_map(|shard| &shard.replicas) {
        if let Some(count) = held.get_mut(replica) {
            *count += 1;
        }
    }
    held
}

fn place_replicas(
    shard: &Shard,
    members: &BTreeMap<u64, State>,
    eligible: &BTreeSet<u64>,
    held: &BTreeMap<u64, usize>,
    factor: usize,
) -> Option<Shard> {
    let stays = |node: &u64| matches!(members.get(node), Some(State::Active | State::Draining | State::Joining));
    let staying = shard.replicas.iter().filter(|node| stays(node)).count();
    let newcomer = eligible
        .iter()
        .filter(|node| !shard.replicas.contains(node))
        .min_by_key(|node| (held.get(node).copied().unwrap_or(0), **node));
    let mut changed = shard.clone();
    if let (true, Some(newcomer)) = (staying < factor, newcomer) {
        changed.replicas.push(*newcomer);
        changed.replicas.sort_unstable();
        return Some(changed);
    }
    // Remove a leaving replica only if another replica stays, or if its node is no longer a member.
    let leaver = shard.replicas.iter().find(|node| !stays(node));
    if let Some(leaver) = leaver.filter(|leaver| staying >= factor || !members.contains_key(leaver) || staying > 0) {
        changed.replicas.retain(|node| node != leaver);
        return Some(changed);
    }
    if staying > factor {
        // Remove an unresponsive replica first, because the shard's quorum depends on the others.
        let load = |node: &u64| (!eligible.contains(node), held.get(node).copied().unwrap_or(0), *node);
        let surplus = shard.replicas.iter().max_by_key(|node| load(node))?;
        changed.replicas.retain(|node| node != surplus);
        return Some(changed);
    }
    None
}

/// Moves a replica from the fullest to the emptiest member when they differ by two or more.
fn even_out_replicas(view: &MetaView, eligible: &BTreeSet<u64>, held: &BTreeMap<u64, usize>) -> Option<Shard> {
    let count = |node: &u64| held.get(node).copied().unwrap_or(0);
    let emptiest = eligible.iter().min_by_key(|node| (count(node), **node))?;
    let fullest = eligible.iter().max_by_key(|node| (count(node), **node))?;
    if count(fullest) < count(emptiest) + 2 {
        return None;
    }
    let shard = view.shards().find(|s| s.replicas.contains(fullest) && !s.replicas.contains(emptiest))?;
    let mut changed = (**shard).clone();
    // Only add the new replica here. A later step removes the surplus one.
    changed.replicas.push(*emptiest);
    changed.replicas.sort_unstable();
    Some(changed)
}

fn place_leaders(view: &MetaView, members: &BTreeMap<u64, State>, alive: &BTreeSet<u64>) -> Option<Shard> {
    let may_lead = |node: &u64| members.get(node) == Some(&State::Active) && alive.contains(node);
    let mut leads: BTreeMap<u64, usize> = members.keys().filter(|node| may_lead(node)).map(|node| (*node, 0)).collect();
    for shard in view.shards() {
        if let Some(count) = leads.get_mut(&shard.preferred_leader) {
            *count += 1;
        }
    }
    let count = |node: &u64| leads.get(node).copied().unwrap_or(usize::MAX);
    for shard in view.shards() {
        let best = shard.replicas.iter().filter(|node| may_lead(node)).min_by_key(|node| (count(node), **node));
        let Some(best) = best else { continue };
        let misplaced = !shard.replicas.contains(&shard.preferred_leader) || !may_lead(&shard.preferred_leader);
        if misplaced || count(&shard.preferred_leader) > count(best) + 1 {
            return Some(Shard { preferred_leader: *best, ..(**shard).clone() });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::decide;
    use bristlecone_proto::record::{Cluster, Member};

    fn cluster(states: &[State], shards: u32, factor: u32) -> MetaView {
        let record = Cluster { replication_factor: factor, ..Cluster::default() };
        let members: Vec<_> = (1..)
            .zip(states)
            .map(|(node_id, state)| Member { node_id, state: (*state).into(), ..Member::default() })
            .collect();
        let shards: Vec<_> = (0..shards)
            .map(|n| Shard {
                group_id: u64::from(n) + 2,
                first_slot: n,
                end_slot: n + 1,
                replicas: vec![1],
                preferred_leader: 1,
                ..Shard::default()
            })
            .collect();
        let mut view = MetaView::default();
        for member in &members {
            let rows = decide::bootstrap_rows(&record, member, &shards).finish().expect("small");
            view = view.after(1, &rows).expect("own rows");
        }
        view
    }

    fn settle(mut view: MetaView, alive: &[u64]) -> MetaView {
        let alive = alive.iter().copied().collect();
        for _ in 0..200 {
            let Some(shard) = next_change(&view, &alive, &BTreeSet::new()) else { return view };
            let mut rows = bristlecone_storage::state::BatchBuilder::new();
            rows.put_row(
                bristlecone_storage::state::keys::META_SLOT,
                &bristlecone_storage::state::keys::Key::Shard { group: shard.group_id },
                &shard,
            );
            view = view.after(2, &rows.finish().expect("small")).expect("own rows");
        }
        panic!("placement does not converge");
    }

    fn leaders(view: &MetaView) -> BTreeMap<u64, usize> {
        let mut counts = BTreeMap::new();
        for shard in view.shards() {
            *counts.entry(shard.preferred_leader).or_default() += 1;
        }
        counts
    }

    #[test]
    fn three_nodes_hold_everything_and_lead_evenly() {
        let view = settle(cluster(&[State::Active; 3], 3, 3), &[1, 2, 3]);
        assert!(view.shards().all(|shard| shard.replicas == [1, 2, 3]));
        assert_eq!(leaders(&view), BTreeMap::from([(1, 1), (2, 1), (3, 1)]));
    }

    #[test]
    fn a_silent_member_keeps_its_replicas_and_leads_nothing() {
        let view = settle(settle(cluster(&[State::Active; 3], 3, 3), &[1, 2, 3]), &[1, 2]);
        assert!(view.shards().all(|shard| shard.replicas == [1, 2, 3]));
        assert!(!leaders(&view).contains_key(&3));
    }

    #[test]
    fn nothing_moves_for_a_member_that_is_expected_back() {
        let view = settle(cluster(&[State::Active; 3], 3, 3), &[1, 2, 3]);
        assert_eq!(next_change(&view, &[1, 2].into(), &[3].into()), None);
    }

    #[test]
    fn a_leaving_member_loses_all_replicas() {
        let view = settle(cluster(&[State::Active, State::Active, State::Leaving, State::Active], 6, 3), &[1, 2, 3, 4]);
        assert!(view.shards().all(|shard| shard.replicas == [1, 2, 4]));
    }

    #[test]
    fn a_fifth_node_takes_its_share() {
        let view = settle(cluster(&[State::Active; 5], 10, 3), &[1, 2, 3, 4, 5]);
        let mut held: BTreeMap<u64, usize> = BTreeMap::new();
        for replica in view.shards().flat_map(|shard| shard.replicas.clone()) {
            *held.entry(replica).or_default() += 1;
        }
        assert!(held.values().all(|count| (5..=7).contains(count)), "{held:?}");
        assert!(leaders(&view).values().all(|count| *count == 2), "{:?}", leaders(&view));
    }
}
