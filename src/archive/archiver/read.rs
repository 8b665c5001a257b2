//! The archiver's reads of the state store: the *due rows*, which list the runs that wait to be archived, and the
//! histories and visibility records of those runs. Every function blocks on the disk.
//!
//! Within a slot and namespace, due rows are sorted by the time at which the run became due. A *floor* is a lower bound
//! on those times, and tells a scan where to start.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bristlecone_engine::loader;
use bristlecone_engine::shard::Floors;
use bristlecone_engine::visibility::audit;
use bristlecone_machine::ArchiveParts;
use bristlecone_proto::Message;
use bristlecone_proto::record::Visibility;
use bristlecone_proto::time::nanos;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{Direction, Error, Limit, Read, StateStore};
use bytes::Bytes;

/// Slots that a single call of [`summarize`] covers, so that a large backlog does not hold a thread for long.
const CHUNK_SLOTS: Slot = 64;

/// A run that is due for archival.
#[derive(Debug, Clone)]
pub(super) struct DueRun {
    pub slot: Slot,
    pub due: UnixNanos,
    pub workflow_id: String,
    pub run_id: String,
    /// `None` if the run's head or visibility record cannot be read.
    pub closed: Option<Closed>,
    /// The key of the archive's object that has the run's visibility record. Empty if it is not known.
    pub records_key: String,
}

/// The state of a closed run that the archiver needs before it reads the history.
#[derive(Debug, Clone, Copy)]
pub(super) struct Closed {
    pub close_time: UnixNanos,
    pub last_batch_id: i64,
    pub history_bytes: usize,
    pub record_bytes: usize,
    pub archived: ArchiveParts,
    /// The run is due because its retention has ended.
    pub is_expired: bool,
    /// The archiver's current round has uploaded the run's history or its visibility record.
    pub is_uploaded: bool,
}

/// The floor and the number of due rows, by slot and namespace id.
pub(super) type Summary = BTreeMap<(Slot, String), (UnixNanos, u64)>;

/// Splits a shard's slots into ranges for [`summarize`].
pub(super) fn slot_chunks(slots: &Range<Slot>) -> Vec<Range<Slot>> {
    slots
        .clone()
        .step_by(CHUNK_SLOTS.into())
        .map(|first| first..slots.end.min(first + CHUNK_SLOTS))
        .collect()
}

/// Finds all due rows in `slots`, and counts those that became due before `began`.
pub(super) fn summarize(store: &dyn StateStore, slots: Range<Slot>, began: UnixNanos) -> Result<Summary, Error> {
    let mut summary = Summary::new();
    for slot in slots {
        store.scan(&keys::archive_due(slot), Direction::Forward, &mut |key, _| {
            if let Ok((_, Key::ArchiveDue { namespace, due, .. })) = Key::parse(key) {
                summary.entry((slot, namespace.to_string())).or_insert((due, 0)).1 += u64::from(due < began);
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(summary)
}

/// Reads up to `limit` due runs of a namespace, from the slots with the oldest floors. Also returns the floors of the
/// remaining rows.
pub(super) fn due_runs(
    store: &dyn StateStore,
    namespace_id: &str,
    floors: &Floors,
    limit: usize,
) -> Result<(Vec<DueRun>, Floors), Error> {
    let view = store.view();
    let mut runs = Vec::new();
    let mut rest = Floors::default();
    for (floor, slot) in floors.oldest_first() {
        if runs.len() == limit {
            rest.lower(slot, floor);
            continue;
        }
        view.scan(
            &keys::archive_due_from(slot, namespace_id, floor),
            Direction::Forward,
            &mut |key, _| {
                if let Ok((_, Key::ArchiveDue { due, run, workflow, .. })) = Key::parse(key) {
                    if runs.len() == limit {
                        rest.lower(slot, due);
                        return ControlFlow::Break(());
                    }
                    runs.push(DueRun {
                        slot,
                        due,
                        workflow_id: workflow.into(),
                        run_id: run.to_string(),
                        closed: None,
                        records_key: String::new(),
                    });
                }
                ControlFlow::Continue(())
            },
        )?;
    }
    for run in &mut runs {
        run.closed = closed(&*view, namespace_id, run)?;
    }
    Ok((runs, rest))
}

/// Reads about `bytes` of a run's event batches, beginning at the event id `first`. Also returns the id of the first
/// event of the last batch that it read, or 0 if it read none. Returns `None` if the run is no longer due, which means
/// that it was deleted.
pub(super) fn history(
    store: &dyn StateStore,
    namespace_id: &str,
    run: &DueRun,
    first: i64,
    bytes: usize,
) -> Result<Option<(Vec<Bytes>, i64)>, Error> {
    let view = store.view();
    if !is_due(&*view, namespace_id, run)? {
        return Ok(None);
    }
    let range = keys::history_from(run.slot, &run.run_id, first);
    let rows = view
        .page(
            &range,
            Direction::Forward,
            Limit {
                rows: usize::MAX,
                bytes,
            },
        )?
        .rows;
    let last_batch_id = match rows.last().map(|(key, _)| Key::parse(key)) {
        Some(Ok((_, Key::History { first_event, .. }))) => first_event,
        _ => 0,
    };
    Ok(Some((
        rows.into_iter().map(|(_, batch)| batch).collect(),
        last_batch_id,
    )))
}

/// Reads the visibility record of each run. It is `None` if the run was deleted, or the record cannot be read.
pub(super) fn records(
    store: &dyn StateStore,
    namespace_id: &str,
    runs: &[DueRun],
) -> Result<Vec<Option<Visibility>>, Error> {
    let view = store.view();
    runs.iter()
        .map(|run| audit::record(&*view, run.slot, namespace_id, &run.run_id))
        .collect()
}

/// Reads the state of a run, and sets its `records_key`.
fn closed(rows: &dyn Read, namespace_id: &str, run: &mut DueRun) -> Result<Option<Closed>, Error> {
    let head = loader::head(rows, run.slot, &run.run_id)?;
    let Some((head, record)) = head.zip(audit::record(rows, run.slot, namespace_id, &run.run_id)?) else {
        return Ok(None);
    };
    run.records_key.clone_from(&head.archive_records_key);
    Ok(record.close_time.as_ref().map(|close_time| Closed {
        close_time: nanos(close_time),
        last_batch_id: head.last_batch_id,
        history_bytes: usize::try_from(head.history_size).unwrap_or(0),
        record_bytes: record.encoded_len(),
        archived: ArchiveParts {
            history: head.history_archived,
            visibility: head.visibility_archived,
        },
        is_expired: head.expired_retention != 0,
        is_uploaded: false,
    }))
}

fn is_due(rows: &dyn Read, namespace_id: &str, run: &DueRun) -> Result<bool, Error> {
    let namespace = Id::new(namespace_id);
    let workflow = run.workflow_id.as_str().into();
    let key = Key::ArchiveDue {
        namespace,
        due: run.due,
        run: Id::new(&run.run_id),
        workflow,
    };
    Ok(rows.get(&key.encode(run.slot))?.is_some())
}
