//! Drops the offers and backlog reports that a shard made before it was split.
//!
//! `Brokers::add_offer` calls this module for every offer.
//!
//! # Contract
//! Shards never merge, so if the slot ranges of two offers overlap, the smaller range is the newer. Brokers therefore
//! need no shard map to detect a split. After a split, both new shards offer all their tasks again. When the first of
//! these offers arrives, the broker drops what the parent shard had offered, so no task is counted twice.

use std::ops::Range;

use bristlecone_proto::node::Offer;

use super::Queue;

impl Queue {
    /// Drops the tasks and the backlog report of any shard that `offer` shows to have split since. Returns `false` if
    /// `offer` itself is from before a split, in which case the caller must ignore it.
    pub(super) fn follow_splits(&mut self, offer: &Offer) -> bool {
        let slots = offer.first_slot..offer.end_slot;
        if self
            .backlogs
            .get(&offer.group_id)
            .is_some_and(|backlog| backlog.slots == slots)
        {
            return true;
        }
        if self.backlogs.values().any(|backlog| is_part(&backlog.slots, &slots)) {
            return false;
        }
        self.backlogs.retain(|group_id, backlog| {
            let is_split = is_part(&slots, &backlog.slots);
            if is_split {
                for pool in self.pools.values_mut() {
                    pool.tasks.retain(|offered| offered.group_id != *group_id);
                }
            }
            !is_split
        });
        true
    }
}

/// Returns whether `part` is a strictly smaller range within `whole`. An offer that names no slots has an empty range,
/// which is part of nothing.
fn is_part(part: &Range<u32>, whole: &Range<u32>) -> bool {
    !part.is_empty() && part != whole && whole.start <= part.start && part.end <= whole.end
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::super::Brokers;
    use super::super::tests::{key, offer, poll, task};
    use super::*;

    fn offer_of(group_id: u64, slots: Range<u32>, runs: &[&str]) -> Offer {
        let tasks = runs.iter().map(|run| task(run, 3, 1)).collect();
        Offer {
            group_id,
            first_slot: slots.start,
            end_slot: slots.end,
            ..offer(tasks)
        }
    }

    #[test]
    fn the_offers_of_the_halves_replace_those_of_their_parent_in_any_order() {
        let whole = offer_of(2, 0..512, &["a", "b", "gone"]);
        let parent = offer_of(2, 0..256, &["a"]);
        let child = offer_of(4, 256..512, &["b"]);
        for offers in [
            [&whole, &parent, &child],
            [&whole, &child, &parent],
            [&child, &whole, &parent],
        ] {
            let now = Instant::now();
            let mut brokers = Brokers::default();
            brokers.offer(1, offer_of(3, 512..1_024, &["c"]), now);
            for offered in offers {
                brokers.offer(1, offered.clone(), now);
            }
            assert_eq!(
                brokers
                    .describe(&key(), now, 0)
                    .stats
                    .expect("statistics")
                    .approximate_backlog_count,
                3
            );
            let matches = (1..=4).flat_map(|id| brokers.register(poll(id, 1_000), now, 0));
            assert_eq!(matches.map(|matched| matched.group_id).collect::<Vec<_>>(), [2, 4, 3]);
        }
    }
}
