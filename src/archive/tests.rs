//! Tests of archives against the model of an object store. This file has the fixtures.

mod delete;
mod format;
mod search;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bristlecone_objects::{BlobUri, Fault, ModelBlobs, Stores};
use bristlecone_proto::Message;
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::history::v1::{self as api, HistoryEvent};
use bristlecone_proto::time;
use bristlecone_query::Filter;
use bristlecone_runtime::Tasks;
use bytes::Bytes;
use tokio::time::Instant;

use super::{Archive, Error, HistoryLocation, Record, Result, Run, Search, run_of};

/// 2026-01-01T00:00:00Z.
const NEW_YEAR: i64 = 1_767_225_600 * SECOND;
const SECOND: i64 = 1_000_000_000;

struct Fixture {
    blobs: ModelBlobs,
    archive: Archive,
}

impl Fixture {
    fn new() -> Self {
        let blobs = ModelBlobs::new();
        let store = Stores::model(blobs.clone())
            .open(&uri())
            .expect("the model has every URI");
        Self {
            blobs,
            archive: Archive::new(store, Tasks::single_threaded(), "ns"),
        }
    }

    fn insert(&self, key: &str, object: impl Into<Bytes>) {
        self.blobs
            .insert(&format!("{}{key}", ModelBlobs::prefix_of(&uri())), object.into());
    }

    /// Counts the requests from now on.
    fn count_requests(&self) -> Arc<AtomicUsize> {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        self.blobs.set_faults(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            None
        });
        count
    }

    /// Returns the runs on all pages of a search. Each page may take `time`.
    async fn search(&self, query: &str, rows_max: usize, time: Duration) -> Result<Vec<Run>> {
        let filter = Arc::new(Filter::parse(query, &BTreeMap::new()).expect("the query is valid"));
        let mut runs = Vec::new();
        let mut after = None;
        loop {
            let until = Instant::now() + time;
            let search = Search {
                filter: Arc::clone(&filter),
                after: after.clone(),
                rows_max,
                until,
            };
            let page = self.archive.search(search).await?;
            assert!(page.hits.len() <= rows_max);
            runs.extend(page.hits.iter().filter_map(|hit| run_of(&hit.record)));
            let Some(next) = page.next else { return Ok(runs) };
            assert!(after.is_none_or(|after| next < after), "a page did not advance");
            after = Some(next);
        }
    }
}

fn uri() -> BlobUri {
    "s3://bucket/archive".parse().expect("a valid URI")
}

fn run(workflow_id: &str, run_id: &str, close_time: i64) -> Run {
    Run {
        workflow_id: workflow_id.into(),
        run_id: run_id.into(),
        close_time,
    }
}

fn record(run: &Run, history: HistoryLocation) -> Record {
    let visibility = Visibility {
        workflow_id: run.workflow_id.clone(),
        run_id: run.run_id.clone(),
        close_time: Some(time::timestamp(run.close_time)),
        ..Visibility::default()
    };
    Record {
        visibility: Some(visibility),
        history: history.into(),
        timeline: 0,
    }
}

/// Encodes a batch whose events each have about `padding` bytes that do not compress.
fn batch(ids: Range<i64>, padding: usize) -> Bytes {
    let event = |event_id: i64| {
        let noise = |at: usize| xxhash_rust::xxh3::xxh3_64_with_seed(&at.to_le_bytes(), event_id.unsigned_abs());
        let identity = (0..padding / 16).map(|at| format!("{:016x}", noise(at))).collect();
        let signaled = api::WorkflowExecutionSignaledEventAttributes {
            identity,
            ..Default::default()
        };
        let attributes = api::history_event::Attributes::WorkflowExecutionSignaledEventAttributes(signaled);
        HistoryEvent {
            event_id,
            attributes: Some(attributes),
            ..HistoryEvent::default()
        }
    };
    api::History {
        events: ids.map(event).collect(),
    }
    .encode_to_vec()
    .into()
}

#[tokio::test]
async fn pages_of_a_large_history_each_fetch_one_block() {
    let fixture = Fixture::new();
    let run = run("../../etc/passwd", "r", NEW_YEAR);
    let batches: Vec<Bytes> = (0..100).map(|at| batch(1 + 3 * at..4 + 3 * at, 4_096)).collect();
    fixture
        .archive
        .write_history(run.clone(), batches.clone())
        .await
        .expect("written");
    let history = fixture
        .archive
        .open_history(&run)
        .await
        .expect("intact")
        .expect("exists");
    assert_eq!((history.next_event_id, history.last_batch_id), (301, 298));
    assert!(history.blocks() > 3);
    let requests = fixture.count_requests();
    for reverse in [false, true] {
        let mut ids = 1..301;
        let mut read = Vec::new();
        while !ids.is_empty() {
            let page = history.page(ids.clone(), 10, reverse).await.expect("intact");
            assert!(page.len() <= 4);
            assert_eq!(requests.swap(0, Ordering::Relaxed), 1);
            let last = page.last().expect("events remain");
            ids = if reverse {
                ids.start..last.ids.start
            } else {
                last.ids.end..ids.end
            };
            read.extend(page.into_iter().map(|batch| batch.events));
        }
        if reverse {
            read.reverse();
        }
        assert!(read == batches, "the batches changed");
    }
}

#[tokio::test]
async fn a_history_with_a_gap_is_not_written() {
    let fixture = Fixture::new();
    for batches in [
        vec![],
        vec![batch(2..4, 0)],
        vec![batch(1..3, 0), batch(4..5, 0)],
        vec![Bytes::from("junk")],
    ] {
        let written = fixture.archive.write_history(run("w", "r", NEW_YEAR), batches).await;
        assert!(matches!(written, Err(Error::Invalid(_))), "{written:?}");
    }
    assert!(fixture.blobs.objects().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_latest_close_wins_and_an_outage_is_not_a_miss() {
    let Fixture { blobs, archive } = Fixture::new();
    let runs = [run("w", "a", 30), run("w", "b", 9), run("w", "b", 20)];
    for run in &runs {
        archive
            .write_history(run.clone(), vec![batch(1..2, 0)])
            .await
            .expect("written");
    }
    let without_history = record(&run("w", "c", 40), HistoryLocation::None);
    archive
        .write_records(&BTreeMap::new(), vec![without_history])
        .await
        .expect("written");
    let [a, _, b] = runs;
    for (run_id, found) in [("", Some(&a)), ("b", Some(&b)), ("c", None), ("../b", None)] {
        assert_eq!(
            archive.find_run("w", run_id).await.expect("listed").as_ref(),
            found,
            "{run_id}"
        );
    }
    assert_eq!(archive.find_runs("w", 10).await.expect("listed"), [a.clone(), b]);
    blobs.set_fault(Some(Fault::Fail));
    assert!(matches!(archive.find_run("w", "a").await, Err(Error::Store(_))));
    assert!(matches!(archive.open_history(&a).await, Err(Error::Store(_))));
}
