//! Loads entities and runs from their stored rows. Shards use it to fill their caches. Checks of the visibility index,
//! exports and restores use it to read an entity without involving its shard's actor.
//!
//! # Contract
//! The storage key of a run contains only its slot and run id, and a slot is shared by all namespaces. A run id from a
//! request could therefore name a run of another namespace. Such ids must always be resolved through [`run`], which
//! returns a run only if it belongs to the given namespace and workflow id.
//!
//! When [`entity`] or [`run`] finds a row that cannot be decoded or is missing a required field, it fails with
//! [`LoadError::Corrupt`]. The state machine therefore never sees such a row.

use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bristlecone_machine::entity::ReceiptKey;
use bristlecone_machine::entity::cold::ColdId;
use bristlecone_machine::entity::load::Loader;
use bristlecone_machine::{Entity, Row, Run};
use bristlecone_proto::entity::{EntityId, Reply, Send};
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::{DecodeError, Message, MissingField, Source, record};
use bristlecone_runtime::panic_message;
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{self, Attribute, EntityRow, Id, IndexValue, Key, RunRow, Slot};
use bristlecone_storage::state::{Direction, Error, KeyRange, Read};
use bytes::Bytes;

/// A batch of events as it is stored.
#[derive(Debug)]
pub struct WrittenHistory {
    /// The run that the events belong to.
    pub run_id: String,
    /// The id of the first event.
    pub first_event_id: i64,
    /// One past the last event.
    pub end_event_id: i64,
    /// The encoded `History` message.
    pub bytes: Bytes,
}

/// Why an entity or run could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] Error),
    /// The rows are inconsistent, are missing a required field, or cannot be decoded. The shard quarantines the entity.
    #[error("corrupt rows: {0}")]
    Corrupt(String),
}

/// Loads an entity without its runs. An unknown id yields an empty entity.
///
/// # Errors
/// Fails if the store cannot be read or the entity's rows are corrupt.
pub fn entity(rows: &(impl Read + ?Sized), slot: Slot, id: &EntityId) -> Result<Entity, LoadError> {
    let mut loader = Loader::new(id.clone());
    let mut known = false;
    scan(
        rows,
        &keys::entity_rows(slot, &id.namespace_id, &id.encoded_id),
        |key, value| {
            known = true;
            loader.row(checked("workflow", entity_row(key, value))?);
            Ok(())
        },
    )?;

    if known {
        scan(
            rows,
            &keys::outbox_of(slot, &id.namespace_id, &id.encoded_id),
            |key, value| {
                if let Key::Outbox { sequence, .. } = key {
                    let send = Some(outbox_message(sequence, value)?);
                    loader.row(Row::Send { sequence, send });
                }
                Ok(())
            },
        )?;
    }
    assemble(loader)
}

/// Loads a run with its pending state and its first batch of events. Returns `None` if the entity has no such run.
/// A run of another namespace also yields `None`, even if its rows are corrupt.
///
/// # Errors
/// Fails if the store cannot be read or the run's rows are corrupt.
pub fn run(
    rows: &(impl Read + ?Sized),
    slot: Slot,
    id: &EntityId,
    run_id: &str,
) -> Result<Option<(Run, WrittenHistory)>, LoadError> {
    let found = run_in_any_namespace(rows, slot, id, run_id);
    let is_owned = match &found {
        Ok(None) | Err(LoadError::Store(_)) => return found,
        Ok(Some((run, _))) => run.head.namespace_id == id.namespace_id,
        Err(LoadError::Corrupt(_)) => owns(rows, slot, id, run_id)?,
    };
    if is_owned || planted!(RunOwnerUnchecked) {
        found
    } else {
        Ok(None)
    }
}

/// Reads a *cold* row: the record of an old signal or update, which is not loaded with its run. Returns `None` if it
/// does not exist.
///
/// # Errors
/// Fails if the store cannot be read or the row is corrupt.
pub fn cold_row(
    rows: &(impl Read + ?Sized),
    slot: Slot,
    run_id: &str,
    id: &ColdId,
) -> Result<Option<record::Update>, LoadError> {
    let value = rows.get(&cold_key(run_id, id).encode(slot))?;
    value
        .map(record::Update::decode)
        .transpose()
        .map_err(|error| corrupt("run", &error))
}

/// Returns the storage key of a cold row.
pub(crate) fn cold_key<'a>(run_id: &'a str, id: &'a ColdId) -> Key<'a> {
    let row = match id {
        ColdId::Signal(id) => RunRow::ColdSignalRequest {
            request: id.as_str().into(),
        },
        ColdId::Update(id) => RunRow::ColdUpdate {
            update: id.as_str().into(),
        },
    };
    Key::run(run_id, row)
}

/// Returns whether a run belongs to the entity, using only rows whose keys include the namespace. This works for runs
/// that cannot be decoded.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn owns(rows: &(impl Read + ?Sized), slot: Slot, id: &EntityId, run_id: &str) -> Result<bool, Error> {
    if record(rows, slot, id)?.is_some_and(|record| record.current_run_id == run_id) {
        return Ok(true);
    }
    Ok(indexed_workflow_id(rows, slot, &id.namespace_id, run_id)?.is_some_and(|listed| listed == id.encoded_id))
}

/// Returns whether a run exists and is in the entity's namespace.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn is_in_namespace(rows: &(impl Read + ?Sized), slot: Slot, id: &EntityId, run_id: &str) -> Result<bool, Error> {
    match head(rows, slot, run_id)? {
        Some(head) => Ok(head.namespace_id == id.namespace_id),
        None => owns(rows, slot, id, run_id),
    }
}

/// Reads the entity record. Returns `None` if it is absent or cannot be decoded.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn record(rows: &(impl Read + ?Sized), slot: Slot, id: &EntityId) -> Result<Option<record::Entity>, Error> {
    let key = Key::entity(&id.namespace_id, &id.encoded_id, EntityRow::Record).encode(slot);
    Ok(rows.get(&key)?.and_then(|value| record::Entity::decode(value).ok()))
}

/// Reads a run's head row. Returns `None` if it is absent or cannot be decoded.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn head(rows: &(impl Read + ?Sized), slot: Slot, run_id: &str) -> Result<Option<record::Head>, Error> {
    Ok(rows
        .get(&Key::run(run_id, RunRow::Head).encode(slot))?
        .and_then(|value| record::Head::decode(value).ok()))
}

/// Returns the workflow id in a run's visibility record. If the record cannot be decoded, falls back to scanning the
/// workflow id index.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn indexed_workflow_id(
    rows: &(impl Read + ?Sized),
    slot: Slot,
    namespace_id: &str,
    run_id: &str,
) -> Result<Option<String>, Error> {
    let key = Key::Visibility {
        namespace: Id::new(namespace_id),
        run: Id::new(run_id),
    };
    let Some(value) = rows.get(&key.encode(slot))? else {
        return Ok(None);
    };
    match record::Visibility::decode(value) {
        Ok(listed) => return Ok(Some(listed.workflow_id)),
        Err(error) => drop(report_undecodable("visibility", &error)),
    }

    let mut found = None;
    rows.scan(
        &keys::index(slot, namespace_id, &Attribute::WorkflowId),
        Direction::Forward,
        &mut |key, _| match Key::parse(key) {
            Ok((
                _,
                Key::Index {
                    value: IndexValue::Keyword { value },
                    run,
                    ..
                },
            )) if run == Id::new(run_id) => {
                found = Some(value.into_owned());
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        },
    )?;
    Ok(found)
}

/// Logs and counts a row that cannot be decoded. Returns a description for callers and operators.
pub fn report_undecodable(table: &'static str, error: &DecodeError) -> String {
    // The full message names every enclosing field, which runs to kilobytes for a too deeply nested value. So keep only
    // its last part.
    let text = error.to_string();
    let cause = text.rsplit(": ").next().unwrap_or_default();
    report_cause(table, cause)
}

fn report_cause(table: &'static str, cause: &str) -> String {
    tracing::error!(table, cause, "a stored row cannot be decoded");
    metrics::counter!("storage_undecodable_rows", "table" => table).increment(1);
    format!("a {table} row cannot be decoded: {cause}")
}

/// Like [`run`], but without the namespace check. Never call it with a run id from a request.
pub(crate) fn run_in_any_namespace(
    rows: &(impl Read + ?Sized),
    slot: Slot,
    id: &EntityId,
    run_id: &str,
) -> Result<Option<(Run, WrittenHistory)>, LoadError> {
    let Some(bytes) = rows.get(&Key::history(run_id, 1).encode(slot))? else {
        return Ok(None);
    };
    // Decode from a slice to copy the payloads, so that the start event does not keep its whole batch in memory.
    let events = History::decode(&bytes[..])
        .map_err(|error| corrupt("history", &error))?
        .events;
    let end_event_id = 1 + events.len() as i64;
    let first = WrittenHistory {
        run_id: run_id.to_string(),
        first_event_id: 1,
        end_event_id,
        bytes,
    };

    let mut loader = Loader::new(id.clone());
    loader.row(Row::History {
        run_id: run_id.to_string(),
        first_event_id: 1,
        events,
    });
    scan(rows, &keys::loaded_run_rows(slot, run_id), |key, value| {
        if let Key::Run { row, .. } = key {
            loader.row(checked("run", run_row(run_id, row, value))?);
        }
        Ok(())
    })?;

    let mut entity = assemble(loader)?;
    let Some(run) = entity.runs.remove(run_id).or(entity.staged) else {
        return Err(LoadError::Corrupt(format!(
            "run {run_id} has a history but no head row, or its history does not begin with a start event"
        )));
    };
    let run = Arc::unwrap_or_clone(run);
    // A slot holds many entities, and the run may belong to a different entity.
    Ok((run.started.workflow_id == id.encoded_id).then_some((run, first)))
}

/// Computes derived state from the loaded rows. Catches panics, which would otherwise crash every node that becomes
/// the shard's leader.
fn assemble(loader: Loader) -> Result<Entity, LoadError> {
    catch_unwind(AssertUnwindSafe(|| loader.finish()))
        .map_err(|panic| LoadError::Corrupt(format!("loading panicked: {}", panic_message(&*panic))))
}

/// Decodes one of an entity's own rows.
pub(crate) fn entity_row(key: Key<'_>, value: Bytes) -> Result<Row, DecodeError> {
    let Key::Entity { row, .. } = key else {
        return Ok(Row::Entity(None));
    };
    Ok(match row {
        EntityRow::Record => Row::Entity(Some(record::Entity::decode(value)?)),
        EntityRow::Receipt {
            namespace,
            workflow,
            sequence,
        } => Row::Receipt {
            key: ReceiptKey {
                namespace_id: namespace.to_string(),
                workflow_id: workflow.into_owned(),
                sequence,
            },
            receipt: Some(receipt(value)?.into()),
        },
        EntityRow::DueCallback { run, number } => {
            let callback = Some(record::Callback::decode(value)?.into());
            Row::DueCallback {
                run_id: run.to_string(),
                number,
                callback,
            }
        }
        EntityRow::Schedule => Row::Schedule(Some(record::Schedule::decode(value)?.into())),
        EntityRow::ScheduleHead => Row::ScheduleHead(Some(record::ScheduleHead::decode(value)?.into())),
        EntityRow::ScheduleResult => Row::ScheduleResult(Some(record::ScheduleResult::decode(value)?.into())),
    })
}

/// Decodes an outbox row, and checks that it has its required fields.
pub(crate) fn outbox_message(sequence: u64, value: impl Source) -> Result<Arc<Send>, LoadError> {
    let send = Arc::new(Send::decode(value).map_err(|error| corrupt("outbox", &error))?);
    let row = Row::Send {
        sequence,
        send: Some(Arc::clone(&send)),
    };
    checked("outbox", Ok(row))?;
    Ok(send)
}

/// Returns a row if it was decoded and has its required fields. Otherwise reports it as corrupt.
fn checked(table: &'static str, decoded: Result<Row, DecodeError>) -> Result<Row, LoadError> {
    let row = decoded.map_err(|error| corrupt(table, &error))?;
    match row.check_required_fields() {
        Ok(()) => Ok(row),
        Err(MissingField(field)) => {
            let cause = format!("the required field {field} is missing");
            Err(LoadError::Corrupt(report_cause(table, &cause)))
        }
    }
}

/// Decodes a receipt (the stored reply to another entity's message), and checks that the reply inside it can be decoded
/// too.
fn receipt(value: Bytes) -> Result<record::Receipt, DecodeError> {
    let receipt = record::Receipt::decode(value)?;
    Reply::decode(receipt.reply.clone())?;
    Ok(receipt)
}

fn run_row(run_id: &str, row: RunRow<'_>, value: Bytes) -> Result<Row, DecodeError> {
    let run_id = run_id.to_string();
    Ok(match row {
        RunRow::Head => Row::Head {
            run_id,
            head: Some(record::Head::decode(value)?.into()),
        },
        RunRow::Fields => Row::Fields {
            run_id,
            fields: Some(record::Fields::decode(value)?.into()),
        },
        RunRow::Activity { event } => Row::Activity {
            run_id,
            scheduled_event_id: event,
            activity: Some(record::Activity::decode(value)?.into()),
        },
        RunRow::Timer { event } => Row::Timer {
            run_id,
            started_event_id: event,
            timer: Some(record::Timer::decode(value)?.into()),
        },
        RunRow::Child { event } => Row::Child {
            run_id,
            initiated_event_id: event,
            child: Some(record::Child::decode(value)?.into()),
        },
        RunRow::ExternalSignal { event } => Row::ExternalSignal {
            run_id,
            initiated_event_id: event,
            external: Some(record::External::decode(value)?.into()),
        },
        RunRow::ExternalCancel { event } => Row::ExternalCancel {
            run_id,
            initiated_event_id: event,
            external: Some(record::External::decode(value)?.into()),
        },
        RunRow::NexusOperation { event } => Row::NexusOperation {
            run_id,
            scheduled_event_id: event,
            operation: Some(record::NexusOperation::decode(value)?.into()),
        },
        RunRow::Buffered { arrival } => Row::Buffered {
            run_id,
            arrival,
            event: Some(HistoryEvent::decode(value)?.into()),
        },
        RunRow::SignalRequest { request } => Row::SignalRequest {
            run_id,
            request_id: request.into_owned(),
            request: Some(record::SignalRequest::decode(value)?),
        },
        RunRow::ColdSignalRequest { request } => Row::Cold {
            run_id,
            id: ColdId::Signal(request.into_owned()),
            update: record::Update::default(),
        },
        RunRow::ColdUpdate { update } => Row::Cold {
            run_id,
            id: ColdId::Update(update.into_owned()),
            update: record::Update::decode(value)?,
        },
        RunRow::Callback { number } => Row::Callback {
            run_id,
            number,
            callback: Some(record::Callback::decode(value)?.into()),
        },
        RunRow::Update { update } => Row::Update {
            run_id,
            update_id: update.into_owned(),
            update: Some(record::Update::decode(value)?.into()),
        },
    })
}

fn scan(
    rows: &(impl Read + ?Sized),
    range: &KeyRange,
    mut visit: impl FnMut(Key<'_>, Bytes) -> Result<(), LoadError>,
) -> Result<(), LoadError> {
    let mut failed = None;
    rows.scan(range, Direction::Forward, &mut |key, value| {
        let outcome = match Key::parse(key) {
            Ok((_, parsed)) => visit(parsed, Bytes::copy_from_slice(value)),
            Err(error) => Err(LoadError::Corrupt(error.to_string())),
        };
        match outcome {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                failed = Some(error);
                ControlFlow::Break(())
            }
        }
    })?;
    failed.map_or(Ok(()), Err)
}

fn corrupt(table: &'static str, error: &DecodeError) -> LoadError {
    LoadError::Corrupt(report_undecodable(table, error))
}
