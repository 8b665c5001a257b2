//! Reads history events in whole batches, forwards or backwards, for task deliveries and for the router. A *batch* here
//! is an event batch: consecutive events that are stored as one row.
//!
//! # Contract
//! Events below a run's next event id never change, so they are read outside the actor, from any replica that has
//! applied them. A replica may be behind, even if its node believes that it is the leader. A replica that is missing
//! some of the requested events therefore returns an error, never a shorter page.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bristlecone_base::memory::next_field;
use bristlecone_base::prometheus::Operation;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::EventPage;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::{DecodeError, Message};
use bristlecone_runtime::Tasks;
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{Key, Slot};
use bristlecone_storage::state::{Direction, Error, StateStore};
use bytes::Bytes;
use tokio::time::Instant;

use crate::loader;

/// Maximum bytes of events in a page. A single larger batch gets a page to itself.
const PAGE_BYTES_MAX: usize = 2 << 20;

/// Why a page of events could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] Error),
    /// This replica has not applied all of the events. Retry later or on another replica.
    #[error("this node's replica does not have all of the requested history events yet; retry")]
    Behind,
}

/// The events of a run to read.
#[derive(Debug, Clone)]
pub struct EventRange {
    /// The run whose history to read.
    pub run_id: String,
    /// The first event id, inclusive.
    pub first: i64,
    /// The event id after the last one to read.
    pub end: i64,
    /// The page ends with the batch that reaches this number of events.
    pub max_events: i64,
    /// Whether to read the newest batches first.
    pub reverse: bool,
}

/// Reads events from this node's store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct EventReader {
    /// The store to read from.
    pub store: Arc<dyn StateStore>,
    /// Runs the blocking reads.
    pub tasks: Tasks,
}

impl EventReader {
    /// Reads a page of whole batches. The first and last batch may include events outside the range.
    ///
    /// # Errors
    /// - [`ReadError::Behind`] if this replica has not applied the whole range.
    /// - [`ReadError::Store`] if the store cannot be read.
    pub async fn read(&self, slot: Slot, wanted: EventRange) -> Result<EventPage, ReadError> {
        self.read_of(None, slot, wanted).await
    }

    /// Like [`EventReader::read`]. If the run is not in the namespace of `owner`, fails with [`ReadError::Behind`], as
    /// for a run that is missing.
    ///
    /// # Errors
    /// The same.
    pub async fn read_of(
        &self,
        owner: Option<EntityId>,
        slot: Slot,
        wanted: EventRange,
    ) -> Result<EventPage, ReadError> {
        let store = Arc::clone(&self.store);
        let began = Instant::now();
        let read = move || match owner {
            Some(owner) if !loader::is_in_namespace(&*store, slot, &owner, &wanted.run_id)? => Err(ReadError::Behind),
            Some(_) | None => page(&*store, slot, &wanted),
        };
        let page = self.tasks.blocking(read).await;
        Operation::persistence("ReadHistoryBranch").record(began.elapsed(), matches!(page, Err(ReadError::Store(_))));
        page
    }
}

/// Returns the attributes of one event, or `None` if the page does not contain it. Normally decodes only that event and
/// the first of its batch, because a batch can schedule thousands of activities that each look up their own event.
///
/// # Errors
/// Fails if a batch cannot be decoded.
pub fn find_event(page: EventPage, event_id: i64) -> Result<Option<Attributes>, DecodeError> {
    for batch in page.batches {
        let nth = |index| {
            encoded_events(&batch)
                .nth(index)
                .map(|event| HistoryEvent::decode(batch.slice_ref(event)))
        };
        let first = nth(0).transpose()?;
        let index = first
            .as_ref()
            .and_then(|first| usize::try_from(event_id.checked_sub(first.event_id)?).ok());
        let guessed = if index == Some(0) {
            first
        } else {
            index.and_then(nth).transpose()?
        };
        // Ids are consecutive, so the guess is wrong only if the batch does not contain the event or is corrupt.
        let found = match guessed.filter(|event| event.event_id == event_id) {
            Some(event) => Some(event),
            None => History::decode(batch)?
                .events
                .into_iter()
                .find(|event| event.event_id == event_id),
        };
        if let Some(event) = found {
            return Ok(event.attributes);
        }
    }
    Ok(None)
}

fn page(store: &dyn StateStore, slot: Slot, wanted: &EventRange) -> Result<EventPage, ReadError> {
    if wanted.first >= wanted.end {
        return Ok(EventPage::default());
    }
    let range = bristlecone_storage::state::KeyRange::new(
        // The batch that holds `first` begins at or before it.
        batch_start(store, slot, wanted)?,
        Key::history(&wanted.run_id, wanted.end).encode(slot),
    );
    let direction = if wanted.reverse {
        Direction::Reverse
    } else {
        Direction::Forward
    };
    let mut page = EventPage::default();
    let mut events = 0;
    let mut bytes = 0;
    let mut read_to = wanted.first;
    store.scan(&range, direction, &mut |key, value| {
        let Ok((_, Key::History { first_event, .. })) = Key::parse(key) else {
            return ControlFlow::Continue(());
        };
        if !page.batches.is_empty() && (events >= wanted.max_events || bytes + value.len() > PAGE_BYTES_MAX) {
            // Forward: the first unread event. Reverse: the exclusive end of the unread events.
            page.next_event_id = if wanted.reverse {
                first_event_after(&page, wanted)
            } else {
                first_event
            };
            return ControlFlow::Break(());
        }
        let batch = Bytes::copy_from_slice(value);
        let count = count_events(&batch);
        events += count;
        read_to = read_to.max(first_event + count);
        bytes += batch.len();
        page.batches.push(batch);
        ControlFlow::Continue(())
    })?;
    // Check that this replica has the end of the range. Forwards, only the last page (whose `next_event_id` is 0)
    // reaches that end. In reverse, every page starts with it.
    let ends = wanted.reverse || page.next_event_id == 0;
    let behind = ends && read_to < wanted.end && !planted!(ShortPages);
    if behind { Err(ReadError::Behind) } else { Ok(page) }
}

/// Returns the key of the batch that contains the first requested event.
fn batch_start(store: &dyn StateStore, slot: Slot, wanted: &EventRange) -> Result<Vec<u8>, Error> {
    let range = bristlecone_storage::state::KeyRange::new(
        Key::history(&wanted.run_id, i64::MIN).encode(slot),
        Key::history(&wanted.run_id, wanted.first.saturating_add(1)).encode(slot),
    );
    let mut start = Key::history(&wanted.run_id, wanted.first).encode(slot);
    store.scan(&range, Direction::Reverse, &mut |key, _| {
        start = key.to_vec();
        ControlFlow::Break(())
    })?;
    Ok(start)
}

/// Returns the exclusive end of the unread events in a reverse read: the first event of the page's last batch.
fn first_event_after(page: &EventPage, wanted: &EventRange) -> i64 {
    let last = page
        .batches
        .last()
        .and_then(|batch| History::decode(batch.clone()).ok());
    last.and_then(|history| history.events.first().map(|event| event.event_id))
        .unwrap_or(wanted.first)
}

/// Counts the events in an encoded batch without decoding them.
fn count_events(batch: &Bytes) -> i64 {
    i64::try_from(encoded_events(batch).count()).unwrap_or(i64::MAX)
}

/// Iterates over the encoded events of a batch, stopping at the first malformed byte.
fn encoded_events(mut batch: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || next_field(&mut batch)?.1)
}

/// Builds a page of events `first..end` from cached batches, or returns `None` if some are missing. The second value is
/// the first event id of the next page, or 0 on the last page.
pub fn page_from_cache(
    batches: &BTreeMap<i64, (i64, Bytes)>,
    first: i64,
    end: i64,
    max_events: i64,
) -> Option<(Vec<Bytes>, i64)> {
    let (start, _) = batches.range(..=first).next_back()?;
    let mut page = Vec::new();
    let mut expected = *start;
    for (batch_first, (batch_end, bytes)) in batches.range(*start..) {
        if expected >= end {
            break;
        }
        if *batch_first != expected {
            return None;
        }
        if !page.is_empty() && expected - start >= max_events {
            return Some((page, expected));
        }
        page.push(bytes.clone());
        expected = *batch_end;
    }
    (expected >= end).then_some((page, 0))
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::history::v1::TimerFiredEventAttributes;

    use super::*;

    #[test]
    fn uses_cached_batches_only_if_complete() {
        let batch = |text: &'static str| Bytes::from_static(text.as_bytes());
        let batches = BTreeMap::from([(1, (3, batch("a"))), (3, (4, batch("b"))), (4, (8, batch("c")))]);
        assert_eq!(
            page_from_cache(&batches, 1, 8, 256),
            Some((vec![batch("a"), batch("b"), batch("c")], 0))
        );
        // The batch that holds event 5 begins at 4.
        assert_eq!(page_from_cache(&batches, 5, 8, 256), Some((vec![batch("c")], 0)));
        assert_eq!(page_from_cache(&batches, 1, 9, 256), None);
        assert_eq!(page_from_cache(&batches, 1, 8, 2), Some((vec![batch("a")], 3)));
        let gap = BTreeMap::from([(1, (3, batch("a"))), (4, (8, batch("c")))]);
        assert_eq!(page_from_cache(&gap, 1, 8, 256), None);
        assert_eq!(page_from_cache(&gap, 0, 3, 256), None);
    }

    #[test]
    fn a_lagging_replica_returns_an_error() {
        use bristlecone_storage::state::{BatchBuilder, ModelOptions, ModelStore};
        use bristlecone_storage::vfs::ModelVfs;
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        let mut rows = BatchBuilder::new();
        for (first, events) in [(1, 2), (3, 1), (4, 3)] {
            let event = |event_id| HistoryEvent {
                event_id,
                ..Default::default()
            };
            let history = History {
                events: (first..first + events).map(event).collect(),
            };
            rows.put(&Key::history("run", first).encode(7), &history.encode_to_vec());
        }
        store.write(&[rows.finish().expect("small")]).expect("written");
        let read = |first, end, max_events, reverse| {
            page(
                &store,
                7,
                &EventRange {
                    run_id: "run".to_string(),
                    first,
                    end,
                    max_events,
                    reverse,
                },
            )
        };
        for reverse in [false, true] {
            assert_eq!(
                read(1, 7, 256, reverse).expect("all events are applied").batches.len(),
                3
            );
            assert!(matches!(read(1, 8, 256, reverse), Err(ReadError::Behind)));
        }
        let short = read(1, 8, 2, false).expect("the end is not in this page");
        assert_eq!((short.batches.len(), short.next_event_id), (1, 3));
    }

    #[test]
    fn events_are_counted_without_being_decoded() {
        let history = History {
            events: vec![Default::default(); 3],
        };
        assert_eq!(count_events(&Bytes::from(history.encode_to_vec())), 3);
    }

    fn fired(event_id: i64) -> Attributes {
        Attributes::TimerFiredEventAttributes(TimerFiredEventAttributes {
            timer_id: event_id.to_string(),
            ..Default::default()
        })
    }

    fn batch(ids: std::ops::Range<i64>) -> Vec<u8> {
        let event = |event_id| HistoryEvent {
            event_id,
            attributes: Some(fired(event_id)),
            ..Default::default()
        };
        History {
            events: ids.map(event).collect(),
        }
        .encode_to_vec()
    }

    #[test]
    fn an_event_is_found_without_decoding_its_neighbors() {
        let find = |batches: &[Vec<u8>], id| {
            find_event(
                EventPage {
                    batches: batches.iter().cloned().map(Bytes::from).collect(),
                    next_event_id: 0,
                },
                id,
            )
        };
        let page = [batch(3..6), batch(6..9)];
        for id in 1..11 {
            assert_eq!(find(&page, id), Ok((3..9).contains(&id).then(|| fired(id))));
        }
        let corrupt_fourth = [[batch(1..4), vec![0x0a, 1, 0xff], batch(5..7)].concat()];
        assert_eq!(find(&corrupt_fourth, 6), Ok(Some(fired(6))));
        assert!(find(&corrupt_fourth, 4).is_err());
        assert!(find(&[vec![0xff; 8]], 1).is_err());
    }
}
