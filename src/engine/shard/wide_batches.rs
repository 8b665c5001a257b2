//! A node's cache of *wide* event batches, which hold many events. A fan-out schedules all of its activities in one
//! batch. Without the cache, each of them would read the whole batch from the store to find its input. `delivery.rs`
//! uses the cache when it starts an activity. In this file, a *batch* is always an event batch, which is stored as one
//! row.
//!
//! # Contract
//! Only batches that were read from the store are added. They are committed and never change, so the cache is valid
//! across epochs. A miss costs one read, however many tasks of the batch start at the same time.
//!
//! A batch is added when its first task starts, not when it is written, so waiting fan-outs use no memory. It is
//! dropped when it has been idle for [`IDLE_MAX`], or to make room, least recently used first.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::{Budget, Charge, Tenant, next_field};
use bristlecone_proto::Message;
use bristlecone_proto::node::EventPage;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_runtime::Tasks;
use bristlecone_storage::state::keys::Slot;
use bytes::Bytes;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;

use super::history::EventRange;

/// A batch is wide if it has at least this many events.
const EVENTS_MIN: usize = 8;
/// Maximum number of cached batches.
const BATCHES_MAX: usize = 64;
/// The cache may use the capacity of the memory budget's `entities` account, divided by this number.
const ACCOUNT_DIVISOR: usize = 4;
/// A batch is dropped once it has not been used for between one and two of these intervals.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// Number of locks that the slots share. It is well above the number of history reads that a node runs at once.
const READ_LOCKS: usize = 256;

/// The wide batches that a node's activity starts have recently read. Clones share them.
#[derive(Debug, Clone)]
pub struct WideBatches {
    /// Least recently used first.
    batches: Arc<Mutex<VecDeque<Batch>>>,
    /// A slot's lock is held from a miss until its batch has been added.
    read_locks: Arc<[AsyncMutex<()>]>,
}

#[derive(Debug)]
struct Batch {
    slot: Slot,
    run_id: String,
    first_event_id: i64,
    bytes: Bytes,
    /// The offset at which each event begins, followed by the end of the last one.
    offsets: Vec<usize>,
    /// Whether the batch has been used since the last sweep.
    is_used: bool,
    charge: Charge,
}

impl Default for WideBatches {
    fn default() -> Self {
        Self {
            batches: Arc::default(),
            read_locks: (0..READ_LOCKS).map(|_| AsyncMutex::new(())).collect(),
        }
    }
}

impl WideBatches {
    /// Returns an encoded `History` with only this event, if its batch is cached. The time that this takes does not
    /// depend on the size of the batch.
    pub fn event(&self, slot: Slot, run_id: &str, event_id: i64) -> Option<Bytes> {
        let mut batches = self.batches.lock();
        let (position, event) = batches.iter().enumerate().rev().find_map(|(position, batch)| {
            if batch.slot != slot || batch.run_id != run_id {
                return None;
            }
            Some((position, batch.event(event_id)?))
        })?;
        let batch = batches.remove(position)?;
        batches.push_back(Batch { is_used: true, ..batch });
        Some(event)
    }

    /// Returns a page that contains the first event of `wanted`. Awaits `read` and caches its batch, unless an earlier
    /// caller has done so meanwhile. A fan-out starts a task for every waiting poll at the same time, and all of those
    /// tasks miss the cache.
    ///
    /// # Errors
    /// Fails if `read` does.
    pub(super) async fn read_once<E>(
        &self,
        slot: Slot,
        wanted: &EventRange,
        read: impl Future<Output = Result<EventPage, E>>,
        budget: &Budget,
        tasks: &Tasks,
    ) -> Result<EventPage, E> {
        let lock = self.read_locks.get(usize::from(slot) % READ_LOCKS);
        let _reading = OptionFuture::from(lock.map(AsyncMutex::lock)).await;
        if let Some(event) = self.event(slot, &wanted.run_id, wanted.first) {
            return Ok(EventPage {
                batches: vec![event],
                next_event_id: 0,
            });
        }

        let page = read.await?;
        if let Some(batch) = page.batches.first() {
            self.add(slot, &wanted.run_id, batch, budget, tasks);
        }
        Ok(page)
    }

    /// Adds a batch that was read from the store, if it is wide and there is memory for it.
    fn add(&self, slot: Slot, run_id: &str, bytes: &Bytes, budget: &Budget, tasks: &Tasks) {
        let Some((first_event_id, offsets)) = index(bytes).filter(|(_, offsets)| offsets.len() > EVENTS_MIN) else {
            return;
        };
        let size = bytes.len() + size_of_val(&*offsets);
        let size_max = budget.entities.capacity() / ACCOUNT_DIVISOR;
        let mut batches = self.batches.lock();
        if size > size_max || budget.is_under_pressure() {
            return;
        }

        // Only the sweeper task leaves the cache empty, and it then exits. So an empty cache has no sweeper yet.
        if batches.is_empty() {
            tasks.spawn(self.clone().sweep());
        }
        let used = |batches: &VecDeque<Batch>| batches.iter().map(|batch| batch.charge.bytes()).sum::<usize>();
        while batches.len() >= BATCHES_MAX || used(&batches) + size > size_max {
            batches.pop_front();
        }

        let run_id = run_id.to_owned();
        let bytes = bytes.clone();
        let charge = budget.entities.charge(Tenant::NONE, size);
        batches.push_back(Batch {
            slot,
            run_id,
            first_event_id,
            bytes,
            offsets,
            is_used: true,
            charge,
        });
    }

    /// Drops idle batches until none is left.
    async fn sweep(self) {
        loop {
            tokio::time::sleep(IDLE_MAX).await;
            let mut batches = self.batches.lock();
            batches.retain_mut(|batch| std::mem::take(&mut batch.is_used));
            if batches.is_empty() {
                return;
            }
        }
    }
}

impl Batch {
    fn event(&self, event_id: i64) -> Option<Bytes> {
        let number = usize::try_from(event_id.checked_sub(self.first_event_id)?).ok()?;
        Some(
            self.bytes
                .slice(*self.offsets.get(number)?..*self.offsets.get(number + 1)?),
        )
    }
}

/// Returns the id of a batch's first event and the offsets of its events, or `None` if the batch is malformed.
fn index(batch: &Bytes) -> Option<(i64, Vec<usize>)> {
    let mut rest: &[u8] = batch;
    let first = HistoryEvent::decode(batch.slice_ref(next_field(&mut rest)?.1?)).ok()?;
    let mut offsets = vec![0, batch.len() - rest.len()];
    while !rest.is_empty() {
        next_field(&mut rest)?;
        offsets.push(batch.len() - rest.len());
    }
    Some((first.event_id, offsets))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::ops::Range;

    use bristlecone_base::memory::Plan;
    use bristlecone_proto::temporal::api::history::v1::History;
    use futures::future::join_all;

    use super::*;

    fn batch(ids: Range<i64>) -> Bytes {
        let event = |event_id| HistoryEvent {
            event_id,
            ..Default::default()
        };
        History {
            events: ids.map(event).collect(),
        }
        .encode_to_vec()
        .into()
    }

    #[tokio::test(start_paused = true)]
    async fn returns_single_events_of_wide_batches_until_they_are_idle() {
        let cache = WideBatches::default();
        let budget = Budget::new(Plan::development());
        let tasks = Tasks::single_threaded();
        for ids in [1..4, 4..2_000] {
            cache.add(7, "run", &batch(ids), &budget, &tasks);
        }
        cache.add(
            7,
            "corrupt",
            &[batch(1..20), Bytes::from_static(&[0xff])].concat().into(),
            &budget,
            &tasks,
        );
        assert_eq!(cache.batches.lock().len(), 1);
        for id in 0..2_002 {
            assert_eq!(
                cache.event(7, "run", id),
                (4..2_000).contains(&id).then(|| batch(id..id + 1))
            );
        }
        assert_eq!((cache.event(7, "other", 4), cache.event(8, "run", 4)), (None, None));
        for _ in 0..2 {
            tokio::time::sleep(3 * IDLE_MAX).await;
            assert_eq!((cache.event(7, "run", 4), budget.entities.used()), (None, 0));
            cache.add(7, "run", &batch(4..20), &budget, &tasks);
        }
    }

    #[tokio::test]
    async fn concurrent_misses_share_one_read_and_a_failed_read_fails_only_its_caller() {
        let cache = WideBatches::default();
        let tasks = Tasks::single_threaded();
        let reads = Cell::new(0);
        let budget = Budget::new(Plan::development());
        let read = async || {
            tokio::task::yield_now().await;
            reads.set(reads.get() + 1);
            if reads.get() == 1 {
                Err(())
            } else {
                Ok(EventPage {
                    batches: vec![batch(1..100)],
                    next_event_id: 0,
                })
            }
        };
        let range = |first| EventRange {
            run_id: "run".into(),
            first,
            end: first + 1,
            max_events: 1,
            reverse: false,
        };
        let ranges: Vec<_> = (1..20).map(range).collect();
        let pages = join_all(
            ranges
                .iter()
                .map(|wanted| cache.read_once(7, wanted, read(), &budget, &tasks)),
        )
        .await;
        let batches: Vec<_> = pages.into_iter().flatten().flat_map(|page| page.batches).collect();
        let expected: Vec<_> = std::iter::once(batch(1..100))
            .chain((3..20).map(|id| batch(id..id + 1)))
            .collect();
        assert_eq!((reads.get(), batches), (2, expected));
    }

    #[tokio::test]
    async fn evicts_the_least_recently_used_batch() {
        let cache = WideBatches::default();
        let tasks = Tasks::single_threaded();
        let budget = Budget::new(Plan {
            entities: ACCOUNT_DIVISOR * 3_000,
            ..Plan::development()
        });
        for run in 0..100 {
            cache.add(7, &run.to_string(), &batch(1..100), &budget, &tasks);
            assert!(cache.event(7, "0", 1).is_some() && budget.entities.used() <= 3_000);
        }
        assert!(cache.event(7, "99", 1).is_some() && cache.event(7, "98", 1).is_none());
        cache.add(7, "too large", &batch(1..1_000), &budget, &tasks);
        assert!(cache.event(7, "too large", 1).is_none() && cache.event(7, "0", 1).is_some());
    }
}
