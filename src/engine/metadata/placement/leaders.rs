//! Chooses the preferred leader of each shard. A voter in the preferred region comes first. Apart from that, leaders
//! are chosen so that all nodes lead about the same number of slots.
//!
//! `placement::changes` calls it in each round of planning. A shard's *preferred leader* is the voter that should lead
//! it, and its *weight* is proportional to its slots (`Plan::weight`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bristlecone_proto::record::Shard;

use super::moves::Plan;

/// How many times one round of planning improves the balance. Each transfer pauses a shard and empties its cache.
const IMPROVEMENTS_MAX: usize = 4;

/// For each node that may lead, the total weight of the shards whose preferred leader it is.
type Weights = BTreeMap<u64, usize>;

/// Replaces the preferred leaders that cannot lead, are losing their replica, or are needlessly outside of the
/// preferred region.
pub(super) fn replace(plan: &Plan<'_>, shards: &mut [Shard]) {
    let mut weights = weights(plan, shards);
    let is_home = |node: u64| plan.domains.is_home(node);
    for shard in shards {
        let Some(actual) = plan.actual(shard) else { continue };
        let source = shard.current_move.map(|current| current.source);
        let mut able = shard.replicas.clone();
        able.retain(|node| weights.contains_key(node) && Some(*node) != source);
        let rank = |node: &u64| (!is_home(*node), weights.get(node).copied(), *node != actual.leader);
        let Some(best) = able.iter().copied().min_by_key(rank) else {
            continue;
        };
        let comes_home = is_home(best) && plan.is_live(best) && !is_home(shard.preferred_leader) && !plan.is_frozen;
        if comes_home || !able.contains(&shard.preferred_leader) {
            prefer(plan, shard, best, &mut weights);
        }
    }
}

/// Evens out the slots that the nodes lead.
pub(super) fn balance(plan: &Plan<'_>, shards: &mut [Shard]) {
    let mut weights = weights(plan, shards);
    // While replicas move, a chain of transfers would soon be undone, so allow only single transfers.
    let length_max = if shards.iter().any(|shard| shard.current_move.is_some()) {
        1
    } else {
        usize::MAX
    };
    // Leave shards that are moving or splitting alone. During a move, a new leader would have to send the snapshot
    // again from the start.
    let is_settled = |shard: &&mut Shard| {
        shard.current_move.is_none() && shard.current_split.is_none() && plan.actual(shard).is_some()
    };
    let mut settled: Vec<&mut Shard> = shards.iter_mut().filter(is_settled).collect();
    let sizes: BTreeSet<usize> = settled.iter().map(|shard| plan.weight(shard)).collect();
    for _ in 0..IMPROVEMENTS_MAX {
        let starts = sizes
            .iter()
            .rev()
            .flat_map(|size| weights.keys().map(move |node| (*node, *size)));
        let chains = starts.filter_map(|(node, size)| relieve(plan, node, size, &settled, &weights));
        let Some(chain) = chains
            .min_by_key(BTreeMap::len)
            .filter(|chain| chain.len() <= length_max)
        else {
            return;
        };
        for shard in &mut settled {
            if let Some(node) = chain.get(&shard.group_id) {
                prefer(plan, shard, *node, &mut weights);
            }
        }
    }
}

/// Returns the fewest transfers, as new leaders by group id, that pass a leadership of weight `size` from `busy` to a
/// node which then still leads less than `busy` did. It takes several if the two nodes share no shard.
fn relieve(
    plan: &Plan<'_>,
    busy: u64,
    size: usize,
    shards: &[&mut Shard],
    weights: &Weights,
) -> Option<BTreeMap<u64, u64>> {
    let weight_max = weights
        .get(&busy)?
        .checked_sub(size + 1)
        .filter(|max| weights.values().any(|led| led <= max))?;
    let mut seen = BTreeSet::from([busy]);
    let mut queue = VecDeque::from([(busy, BTreeMap::new())]);
    while let Some((node, chain)) = queue.pop_front() {
        if *weights.get(&node)? <= weight_max {
            return Some(chain);
        }
        let led = shards
            .iter()
            .filter(|shard| shard.preferred_leader == node && plan.weight(shard) == size);
        let mut next: Vec<_> = led
            .flat_map(|shard| shard.replicas.iter().map(|to| (shard.group_id, *to)))
            .collect();
        let stays_home = |to: u64| plan.domains.is_home(to) || !plan.domains.is_home(node);
        next.retain(|(_, to)| weights.contains_key(to) && stays_home(*to) && seen.insert(*to));
        next.sort_by_key(|(_, to)| weights.get(to));
        queue.extend(
            next.into_iter()
                .map(|step| (step.1, chain.clone().into_iter().chain([step]).collect())),
        );
    }
    None
}

fn weights(plan: &Plan<'_>, shards: &[Shard]) -> Weights {
    let nodes = plan.observed.live.union(&plan.observed.expected).copied();
    let can_lead = |node: &u64| plan.is_active(*node) && !plan.lost.contains(node) && !plan.is_full(*node);
    let mut weights: Weights = nodes.filter(can_lead).map(|node| (node, 0)).collect();
    for shard in shards {
        weights
            .entry(shard.preferred_leader)
            .and_modify(|led| *led += plan.weight(shard));
    }
    weights
}

fn prefer(plan: &Plan<'_>, shard: &mut Shard, node: u64, weights: &mut Weights) {
    let weight = plan.weight(shard);
    weights
        .entry(std::mem::replace(&mut shard.preferred_leader, node))
        .and_modify(|led| *led -= weight);
    weights.entry(node).and_modify(|led| *led += weight);
}
