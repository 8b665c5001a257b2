//! Sends a request to every shard, so that each slot is covered exactly once even if shards split meanwhile.
//!
//! # Contract
//! The shard map only suggests how to divide the work. Each request names a range of slots, and goes to the owner of
//! the first. The owner serves as many of them as it owns, and names those in its response. The caller then asks for
//! the rest. An owner takes its extent from the same view of the store as the rows, so it cannot name a slot whose rows
//! it has not read.
//!
//! A response without slots covers the whole request. Only a node that cannot split a shard sends one, and no shard
//! splits while such a node is a member.

use std::collections::VecDeque;
use std::ops::Range;

use bristlecone_proto::Message;
use bristlecone_proto::entity::SlotRange;
use bristlecone_proto::node::{NotLeader, response};
use bristlecone_proto::raft::Extent;
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{Error, Read};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::errors::{no_owner, unavailable};
use super::{Result, Router};
use crate::metadata::{MetaView, slots};
use crate::shard::Shard;

/// Divides `wanted` at the boundaries of the shards in the map.
pub(crate) fn divide(view: &MetaView, wanted: Range<Slot>) -> Vec<Range<Slot>> {
    let firsts = view.shards().map(|shard| slots::of_shard(shard).start);
    let mut cuts: Vec<Slot> = firsts
        .filter(|slot| wanted.contains(slot))
        .chain([wanted.start, wanted.end])
        .collect();
    cuts.sort_unstable();
    cuts.dedup();
    cuts.iter()
        .zip(cuts.iter().skip(1))
        .map(|(first, end)| *first..*end)
        .collect()
}

/// Calls `ask` until its responses cover all `parts`, with at most `concurrency` calls at once, and passes each
/// response to `take`. `ask` returns the slots that a response names, and the response.
///
/// # Errors
/// The first error of `ask` or `take`, or `UNAVAILABLE` if a response names other slots than it was asked for.
pub(crate) async fn fan_out<T, F: Future<Output = Result<(Option<SlotRange>, T)>>>(
    parts: Vec<Range<Slot>>,
    concurrency: usize,
    ask: impl Fn(Range<Slot>) -> F,
    mut take: impl FnMut(T) -> Result<()>,
) -> Result<()> {
    let mut waiting = VecDeque::from(parts);
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < concurrency.max(1)
            && let Some(asked) = waiting.pop_front()
        {
            let response = ask(asked.clone());
            running.push(async move { (asked, response.await) });
        }
        let Some((asked, response)) = running.next().await else {
            return Ok(());
        };
        let (named, response) = response?;
        let rest = uncovered(asked, named)?;
        if !rest.is_empty() && !planted!(FanOutIncomplete) {
            waiting.push_back(rest);
        }
        take(response)?;
    }
}

/// Returns the slots of `asked` that follow those that a response names.
fn uncovered(asked: Range<Slot>, named: Option<SlotRange>) -> Result<Range<Slot>> {
    let covered = named.map_or_else(|| asked.clone(), slots::of_message);
    if covered.is_empty() || covered.start != asked.start || covered.end > asked.end {
        return Err(unavailable(&format!(
            "a shard was asked for slots {asked:?}, but served {covered:?}; retry"
        )));
    }
    Ok(covered.end..asked.end)
}

impl Router {
    /// Returns the group that owns a slot according to this node's map.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the map has no such group.
    pub(crate) fn owner_of(&self, slot: Slot) -> Result<u64> {
        self.meta()
            .shard_of(slot)
            .map(|shard| shard.group_id)
            .ok_or_else(|| no_owner(slot))
    }

    /// Returns the local shard that a request is for, after a read barrier. That is the owner of slot `first`, or the
    /// group `group_id` if the request names no slot.
    ///
    /// # Errors
    /// Returns the response that redirects the caller if this node does not lead that shard.
    pub(crate) async fn confirm_leader(
        &self,
        group_id: u64,
        first: Option<Slot>,
    ) -> std::result::Result<Shard, response::Kind> {
        let shards = self.local_shards();
        let shard = first.map_or_else(|| shards.get(group_id), |slot| shards.of_slot(slot, group_id));
        let Some(shard) = shard else {
            let node_id = first.and_then(|slot| self.redirect_for(slot)).unwrap_or(0);
            return Err(response::Kind::NotLeader(NotLeader { node_id }));
        };
        match shard.group.read_barrier().await {
            Ok(()) => Ok(shard),
            Err(_) => Err(self.not_leader(shard.group.id())),
        }
    }
}

/// Returns the leading slots of `asked` that a group owns in `view`, or all that it owns if none are asked for. Returns
/// `None` if it does not own the first, because it has split or its replica is gone. Blocks on disk.
///
/// # Errors
/// Fails if the store cannot be read.
pub(crate) fn owned_slots(
    view: &dyn Read,
    group_id: u64,
    asked: Option<Range<Slot>>,
) -> std::result::Result<Option<Range<Slot>>, Error> {
    let stored = view.get(&keys::group_extent(group_id))?;
    let Some(extent) = stored.and_then(|row| Extent::decode(row).ok()) else {
        return Ok(None);
    };
    let owned = slots::of_extent(&extent);
    let asked = asked.unwrap_or_else(|| owned.clone());
    Ok(owned
        .contains(&asked.start)
        .then(|| asked.start..asked.end.min(owned.end)))
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// Returns the ranges that shards with these exclusive `ends` serve, sorted.
    async fn served(parts: Vec<Range<Slot>>, ends: &[Slot], concurrency: usize) -> Vec<Range<Slot>> {
        let ask = |asked: Range<Slot>| {
            let end = ends.iter().copied().find(|end| *end > asked.start).unwrap();
            let covered = asked.start..asked.end.min(end);
            let named = Some(slots::to_message(&covered));
            ready(Ok((named, covered)))
        };
        let mut all = Vec::new();
        let take = |covered: Range<Slot>| {
            all.push(covered);
            Ok(())
        };
        fan_out(parts, concurrency, ask, take).await.unwrap();
        all.sort_by_key(|covered| covered.start);
        all
    }

    #[tokio::test]
    async fn each_slot_is_covered_once_however_old_the_map_is() {
        for concurrency in [1, 8] {
            let served = served(vec![0..512, 512..1024], &[128, 256, 512, 768, 1024], concurrency).await;
            assert_eq!(served, [0..128, 128..256, 256..512, 512..768, 768..1024]);
        }
    }

    #[test]
    fn a_response_without_slots_covers_the_whole_request() {
        assert!(uncovered(10..20, None).unwrap().is_empty());
    }

    #[test]
    fn a_response_for_other_slots_is_an_error() {
        for named in [0..20, 10..30, 15..20, 10..10] {
            assert!(uncovered(10..20, Some(slots::to_message(&named))).is_err(), "{named:?}");
        }
    }

    #[test]
    fn an_empty_map_omits_no_slot() {
        assert_eq!(divide(&MetaView::default(), slots::ALL), [slots::ALL]);
    }
}
