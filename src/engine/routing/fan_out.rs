//! Sends a request to every shard, so that each slot is covered exactly once even if shards split meanwhile.
//!
//! # Contract
//! This node's shard map may be stale, so it only suggests how to divide the work. Each request names a range of slots,
//! and goes to the shard that owns the first slot. That shard serves as much of the range as it owns, and its response
//! names the slots that it served. The caller then sends another request for the rest.
//!
//! A shard reads its own range of slots and the rows from the same *view* (snapshot) of the store, so it never reports
//! a slot whose rows it has not read.

use std::collections::VecDeque;
use std::ops::Range;

use bristlecone_proto::entity::SlotRange;
use bristlecone_proto::node::{NotLeader, response};
use bristlecone_proto::raft::Extent;
use bristlecone_proto::{Message, Required};
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{Error, Read};
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::errors::{no_owner, unavailable};
use super::{Result, Router};
use crate::metadata::{MetaView, slots};
use crate::shard::Shard;

/// Divides `wanted` at the boundaries of the shards in this node's shard map.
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
/// - The first error of `ask` or `take`.
/// - `UNAVAILABLE`: a response names other slots than were requested.
/// - `INTERNAL`: a response does not name its slots.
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
    let covered = slots::of_message(named.required("Response.slots")?);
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

    /// Like [`Router::confirm_leader`], for the `slots` field of a request. Also returns the requested slots.
    ///
    /// # Errors
    /// As for [`Router::confirm_leader`]. Returns an `INTERNAL` failure if the request does not name its slots.
    #[expect(
        clippy::result_large_err,
        reason = "the error is the response, which the caller returns as it is"
    )]
    pub(crate) async fn confirm_leader_of_slots(
        &self,
        group_id: u64,
        asked: Option<SlotRange>,
    ) -> std::result::Result<(Shard, Range<Slot>), response::Kind> {
        let asked = match asked.required("Request.slots") {
            Ok(asked) => slots::of_message(asked),
            Err(missing) => return Err(response::Kind::Failed(missing.into())),
        };
        let shard = self.confirm_leader(group_id, asked.start).await?;
        Ok((shard, asked))
    }

    /// Returns the local shard that owns `slot`, after a read barrier. `group_id` is the owner in the sender's map.
    ///
    /// # Errors
    /// Returns the response that redirects the caller if this node does not lead that shard.
    #[expect(
        clippy::result_large_err,
        reason = "the error is the response, which the caller returns as it is"
    )]
    pub(crate) async fn confirm_leader(&self, group_id: u64, slot: Slot) -> std::result::Result<Shard, response::Kind> {
        let Some(shard) = self.local_shards().of_slot(slot, group_id) else {
            // 0 tells the caller that the leader is unknown.
            let node_id = self.redirect_for(slot).unwrap_or(0);
            return Err(response::Kind::NotLeader(NotLeader { node_id }));
        };
        match shard.group.read_barrier().await {
            Ok(()) => Ok(shard),
            Err(_) => Err(self.not_leader(shard.group.id())),
        }
    }
}

/// Returns the leading slots of `asked` that a group owns in `view`. Returns `None` if the group does not own the first
/// slot, because it has split or its replica is gone. Blocks on disk.
///
/// # Errors
/// Fails if the store cannot be read.
pub(crate) fn owned_slots(
    view: &dyn Read,
    group_id: u64,
    asked: Range<Slot>,
) -> std::result::Result<Option<Range<Slot>>, Error> {
    let stored = view.get(&keys::group_extent(group_id))?;
    let Some(extent) = stored.and_then(|row| Extent::decode(row).ok()) else {
        return Ok(None);
    };
    let owned = slots::of_extent(&extent);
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
    fn a_response_without_slots_is_an_error() {
        assert_eq!(
            uncovered(10..20, None).unwrap_err().code,
            bristlecone_proto::reply::code::INTERNAL
        );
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
