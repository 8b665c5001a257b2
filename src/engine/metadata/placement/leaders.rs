//! Chooses the preferred leader of each shard.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bristlecone_proto::record::Shard;
use bristlecone_proto::record::member::State;

use super::Observed;
use crate::metadata::MetaView;

/// How many times one round of planning improves the balance. Each transfer pauses a shard and empties its cache.
const IMPROVEMENTS_MAX: usize = 4;

/// The number of shards that prefer each node that may lead.
type Counts = BTreeMap<u64, usize>;

/// Replaces the preferred leaders that cannot lead or are losing their replica, and then evens them out.
pub(super) fn place(view: &MetaView, observed: &Observed, shards: &mut [Shard]) {
    let nodes = observed.live.union(&observed.expected).filter(|node| view.state_of(**node) == State::Active);
    let count = |node: u64| shards.iter().filter(|shard| shard.preferred_leader == node).count();
    let mut counts: Counts = nodes.map(|node| (*node, count(*node))).collect();
    for shard in shards.iter_mut() {
        let Some(actual) = observed.shards.get(&shard.group_id) else { continue };
        let source = shard.current_move.map(|current| current.source);
        let mut able = shard.replicas.iter().copied().filter(|node| counts.contains_key(node) && Some(*node) != source);
        let best = able.clone().min_by_key(|node| (counts.get(node), *node != actual.leader));
        if let Some(best) = best.filter(|_| able.all(|node| node != shard.preferred_leader)) {
            prefer(shard, best, &mut counts);
        }
    }
    // While replicas move, a chain of transfers would soon be undone.
    let length_max = if shards.iter().any(|shard| shard.current_move.is_some()) { 1 } else { usize::MAX };
    // A new leader would start its shard's snapshot over.
    let is_settled = |shard: &&mut Shard| shard.current_move.is_none() && observed.shards.contains_key(&shard.group_id);
    let mut settled: Vec<&mut Shard> = shards.iter_mut().filter(is_settled).collect();
    for _ in 0..IMPROVEMENTS_MAX {
        let chains = counts.keys().filter_map(|node| relieve(*node, &settled, &counts));
        let Some(chain) = chains.min_by_key(BTreeMap::len).filter(|chain| chain.len() <= length_max) else { return };
        for shard in &mut settled {
            if let Some(node) = chain.get(&shard.group_id) {
                prefer(shard, *node, &mut counts);
            }
        }
    }
}

/// Returns the fewest transfers, as new leaders by group id, that pass one leadership from `busy` to a node with at
/// least two fewer. It takes several if the two nodes share no shard.
fn relieve(busy: u64, shards: &[&mut Shard], counts: &Counts) -> Option<BTreeMap<u64, u64>> {
    let count_max = counts.get(&busy)?.checked_sub(2).filter(|max| counts.values().any(|count| count <= max))?;
    let mut seen = BTreeSet::from([busy]);
    let mut queue = VecDeque::from([(busy, BTreeMap::new())]);
    while let Some((node, chain)) = queue.pop_front() {
        if *counts.get(&node)? <= count_max {
            return Some(chain);
        }
        let led = shards.iter().filter(|shard| shard.preferred_leader == node);
        let mut next: Vec<_> = led.flat_map(|shard| shard.replicas.iter().map(|to| (shard.group_id, *to))).collect();
        next.retain(|(_, to)| counts.contains_key(to) && seen.insert(*to));
        next.sort_by_key(|(_, to)| counts.get(to));
        queue.extend(next.into_iter().map(|step| (step.1, chain.clone().into_iter().chain([step]).collect())));
    }
    None
}

fn prefer(shard: &mut Shard, node: u64, counts: &mut Counts) {
    counts.entry(std::mem::replace(&mut shard.preferred_leader, node)).and_modify(|count| *count -= 1);
    counts.entry(node).and_modify(|count| *count += 1);
}
