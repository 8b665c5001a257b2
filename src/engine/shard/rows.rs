//! Encodes the state machine's rows as writes to the store. The actor calls this through `limits.rs`, and `loader.rs`
//! decodes the rows again.
//!
//! # Contract
//! Most variants of [`Row`] write a single key. `Visibility` also updates the indexes and counters, and `PurgeRun`
//! deletes all state and history rows of a run.

use bristlecone_machine::entity::calls::CallKey;
use bristlecone_machine::entity::row::{TaskKey, TaskKind};
use bristlecone_machine::{Row, Run};
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::{Message, encode_history, node};
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{self, EntityRow, Id, Key, RunRow, Slot, Text, UsageRow};

use crate::loader::{WrittenHistory, cold_key};
use crate::put_row::PutRow;
use crate::visibility::index;

/// A history up to about this many events is deleted key by key instead of by range. Shorter runs can close at
/// such a rate that their range deletions would force several flushes a second.
const FEW_EVENTS: i64 = 512;
/// A run's other rows, which include one per signal received, are deleted key by key up to this number.
const FEW_ROWS: usize = 512;

/// Appends the writes for one row. For a history row, returns the encoded events so that they can be cached.
pub fn write(slot: Slot, id: &EntityId, row: &Row, batch: &mut BatchBuilder) -> Option<WrittenHistory> {
    match row {
        Row::Entity(record) => {
            let key = Key::entity(&id.namespace_id, &id.encoded_id, EntityRow::Record);
            put_or_delete(slot, &key, record.as_ref(), batch);
        }
        Row::DirtyMarker(marker) => {
            let key = Key::DirtyMarker {
                namespace: Id::new(&id.namespace_id),
                workflow: Text::from(id.encoded_id.as_str()),
            };
            put_or_delete(slot, &key, marker.as_deref(), batch);
        }
        Row::Schedule(schedule) => {
            let key = Key::entity(&id.namespace_id, &id.encoded_id, EntityRow::Schedule);
            put_or_delete(slot, &key, schedule.as_deref(), batch);
        }
        Row::ScheduleHead(head) => {
            let key = Key::entity(&id.namespace_id, &id.encoded_id, EntityRow::ScheduleHead);
            put_or_delete(slot, &key, head.as_deref(), batch);
        }
        Row::ScheduleResult(result) => {
            let key = Key::entity(&id.namespace_id, &id.encoded_id, EntityRow::ScheduleResult);
            put_or_delete(slot, &key, result.as_deref(), batch);
        }
        Row::Head { run_id, head } => put_or_delete(slot, &Key::run(run_id, RunRow::Head), head.as_deref(), batch),
        Row::Fields { run_id, fields } => {
            put_or_delete(slot, &Key::run(run_id, RunRow::Fields), fields.as_deref(), batch);
        }
        Row::Activity {
            run_id,
            scheduled_event_id: event,
            activity,
        } => {
            put_or_delete(
                slot,
                &Key::run(run_id, RunRow::Activity { event: *event }),
                activity.as_deref(),
                batch,
            );
        }
        Row::Timer {
            run_id,
            started_event_id: event,
            timer,
        } => {
            put_or_delete(
                slot,
                &Key::run(run_id, RunRow::Timer { event: *event }),
                timer.as_deref(),
                batch,
            );
        }
        Row::Child {
            run_id,
            initiated_event_id: event,
            child,
        } => {
            put_or_delete(
                slot,
                &Key::run(run_id, RunRow::Child { event: *event }),
                child.as_deref(),
                batch,
            );
        }
        Row::ExternalSignal {
            run_id,
            initiated_event_id: event,
            external,
        } => {
            put_or_delete(
                slot,
                &Key::run(run_id, RunRow::ExternalSignal { event: *event }),
                external.as_deref(),
                batch,
            );
        }
        Row::ExternalCancel {
            run_id,
            initiated_event_id: event,
            external,
        } => {
            put_or_delete(
                slot,
                &Key::run(run_id, RunRow::ExternalCancel { event: *event }),
                external.as_deref(),
                batch,
            );
        }
        Row::NexusOperation {
            run_id,
            scheduled_event_id: event,
            operation,
        } => {
            let key = Key::run(run_id, RunRow::NexusOperation { event: *event });
            put_or_delete(slot, &key, operation.as_deref(), batch);
        }
        Row::Buffered { run_id, arrival, event } => {
            put_or_delete(
                slot,
                &Key::run(run_id, RunRow::Buffered { arrival: *arrival }),
                event.as_deref(),
                batch,
            );
        }
        Row::SignalRequest {
            run_id,
            request_id,
            request,
        } => {
            let key = Key::run(
                run_id,
                RunRow::SignalRequest {
                    request: Text::from(request_id.as_str()),
                },
            );
            put_or_delete(slot, &key, request.as_ref(), batch);
        }
        Row::Update {
            run_id,
            update_id,
            update,
        } => {
            let key = Key::run(
                run_id,
                RunRow::Update {
                    update: Text::from(update_id.as_str()),
                },
            );
            put_or_delete(slot, &key, update.as_deref(), batch);
        }
        Row::Cold { run_id, id, update } => batch.put_row(slot, &cold_key(run_id, id), update),
        Row::Callback {
            run_id,
            number,
            callback,
        } => {
            put_or_delete(
                slot,
                &Key::run(run_id, RunRow::Callback { number: *number }),
                callback.as_deref(),
                batch,
            );
        }
        Row::DueCallback {
            run_id,
            number,
            callback,
        } => {
            put_or_delete(slot, &due_callback_key(id, run_id, *number), callback.as_deref(), batch);
        }
        Row::CallbackResult { run_id, number, result } => {
            put_or_delete(
                slot,
                &callback_result_key(id, run_id, *number),
                result.as_deref(),
                batch,
            );
        }
        Row::Call { key, is_due } => put_or_delete(slot, &call_key(id, key), is_due.then_some(&()), batch),
        Row::History {
            run_id,
            first_event_id,
            events,
        } => {
            return Some(write_history(slot, run_id, *first_event_id, events, batch));
        }
        Row::Task { key, task } => {
            put_or_delete(slot, &task_key(&id.namespace_id, key), task.as_ref(), batch);
        }
        Row::Permit {
            run_id,
            scheduled_event_id: event,
            permit,
        } => {
            let namespace = Id::new(&id.namespace_id);
            let workflow = Text::from(id.encoded_id.as_str());
            let key = Key::Permit {
                namespace,
                workflow,
                run: Id::new(run_id),
                event: *event,
            };
            put_or_delete(slot, &key, permit.as_ref(), batch);
        }
        Row::Deadline { due, armed } => {
            let key = Key::Deadline {
                due: *due,
                namespace: Id::new(&id.namespace_id),
                workflow: Text::from(id.encoded_id.as_str()),
            };
            put_or_delete(slot, &key, armed.then_some(&()), batch);
        }
        Row::Send { sequence, send } => {
            let key = Key::Outbox {
                namespace: Id::new(&id.namespace_id),
                workflow: Text::from(id.encoded_id.as_str()),
                sequence: *sequence,
            };
            put_or_delete(slot, &key, send.as_deref(), batch);
        }
        Row::Receipt { key, receipt } => {
            let row = EntityRow::Receipt {
                namespace: Id::new(&key.namespace_id),
                workflow: Text::from(key.workflow_id.as_str()),
                sequence: key.sequence,
            };
            put_or_delete(
                slot,
                &Key::entity(&id.namespace_id, &id.encoded_id, row),
                receipt.as_deref(),
                batch,
            );
        }
        Row::Visibility { run_id, before, now } => {
            index::write(slot, &id.namespace_id, run_id, before.as_ref(), now.as_ref(), batch);
        }
        Row::ArchiveDue { run_id, due, is_due } => {
            let namespace = Id::new(&id.namespace_id);
            let workflow = Text::from(id.encoded_id.as_str());
            let key = Key::ArchiveDue {
                namespace,
                due: *due,
                run: Id::new(run_id),
                workflow,
            };
            put_or_delete(slot, &key, is_due.then_some(&()), batch);
        }
        Row::Usage(change) => {
            for (row, amount) in [
                (UsageRow::StoredBytes, change.stored_bytes),
                (UsageRow::OpenRuns, change.open_runs),
            ] {
                if amount != 0 {
                    batch.add_to_row(
                        slot,
                        &Key::Usage {
                            namespace: Id::new(&id.namespace_id),
                            row,
                        },
                        amount,
                    );
                }
            }
        }
        Row::DropUsage => {
            for row in [UsageRow::StoredBytes, UsageRow::OpenRuns] {
                batch.delete_row(
                    slot,
                    &Key::Usage {
                        namespace: Id::new(&id.namespace_id),
                        row,
                    },
                );
            }
        }
        Row::DropRunCounts => batch.delete_range(&keys::run_counts(slot, &id.namespace_id)),
        Row::PurgeRun { run_id } => {
            batch.delete_range(&keys::run_rows(slot, run_id));
            batch.delete_range(&keys::history_rows(slot, run_id));
        }
    }
    None
}

/// Deletes all rows of a run that is in memory. Small runs are deleted key by key, because range tombstones slow down
/// every read and the store flushes whenever a few hundred have accumulated.
pub fn purge(slot: Slot, run: &Run, batch: &mut BatchBuilder) {
    let mut rows = vec![RunRow::Head, RunRow::Fields];
    rows.extend(
        run.activities
            .iter()
            .map(|(event, _)| RunRow::Activity { event: *event }),
    );
    rows.extend(run.timers.iter().map(|(event, _)| RunRow::Timer { event: *event }));
    rows.extend(run.children.iter().map(|(event, _)| RunRow::Child { event: *event }));
    rows.extend(
        run.external_signals
            .iter()
            .map(|(event, _)| RunRow::ExternalSignal { event: *event }),
    );
    rows.extend(
        run.external_cancels
            .iter()
            .map(|(event, _)| RunRow::ExternalCancel { event: *event }),
    );
    rows.extend(
        run.nexus_operations
            .iter()
            .map(|(event, _)| RunRow::NexusOperation { event: *event }),
    );
    rows.extend(
        run.buffered
            .iter()
            .map(|(arrival, _)| RunRow::Buffered { arrival: *arrival }),
    );
    rows.extend(run.signal_requests.iter().map(|(id, _)| RunRow::SignalRequest {
        request: Text::from(id.as_str()),
    }));
    rows.extend(run.updates.iter().map(|(id, _)| RunRow::Update {
        update: Text::from(id.as_str()),
    }));
    rows.extend(
        run.callbacks
            .iter()
            .map(|(number, _)| RunRow::Callback { number: *number }),
    );
    if rows.len() > FEW_ROWS || run.has_cold_rows() {
        batch.delete_range(&keys::run_rows(slot, &run.id));
    } else {
        for row in rows {
            batch.delete_row(slot, &Key::run(&run.id, row));
        }
    }
    if run.head.next_event_id > FEW_EVENTS {
        return batch.delete_range(&keys::history_rows(slot, &run.id));
    }
    // An event batch is stored under the id of its first event. Those ids are unknown here, so delete the key of every
    // event.
    for event in 1..run.head.next_event_id {
        batch.delete_row(slot, &Key::history(&run.id, event));
    }
}

/// Returns the storage key of a task.
pub fn task_key<'a>(namespace_id: &'a str, key: &'a TaskKey) -> Key<'a> {
    Key::Task {
        namespace: Id::new(namespace_id),
        kind: task_kind(key.kind) as u8,
        queue: Text::from(key.queue.as_str()),
        version: Text::from(key.version.as_str()),
        priority: key.priority,
        scheduled: key.scheduled,
        run: Id::new(&key.run_id),
        event: key.scheduled_event_id,
    }
}

/// Returns the storage key of a pending call.
pub fn call_key<'a>(id: &'a EntityId, key: &'a CallKey) -> Key<'a> {
    Key::Call {
        namespace: Id::new(&id.namespace_id),
        destination: Text::from(key.destination.as_str()),
        due: key.due,
        run: Id::new(&key.run_id),
        kind: key.kind as u8,
        number: key.number,
        workflow: Text::from(id.encoded_id.as_str()),
    }
}

/// Returns the storage key of a due callback.
pub fn due_callback_key<'a>(id: &'a EntityId, run_id: &'a str, number: i64) -> Key<'a> {
    Key::entity(
        &id.namespace_id,
        &id.encoded_id,
        EntityRow::DueCallback {
            run: Id::new(run_id),
            number,
        },
    )
}

/// Returns the storage key of the result that due callbacks deliver.
pub fn callback_result_key<'a>(id: &'a EntityId, run_id: &'a str, number: i64) -> Key<'a> {
    let namespace = Id::new(&id.namespace_id);
    let workflow = Text::from(id.encoded_id.as_str());
    Key::CallbackResult {
        namespace,
        workflow,
        run: Id::new(run_id),
        number,
    }
}

/// Converts a task kind to its wire and storage form.
pub fn task_kind(kind: TaskKind) -> node::TaskKind {
    match kind {
        TaskKind::Workflow => node::TaskKind::Workflow,
        TaskKind::Activity => node::TaskKind::Activity,
        TaskKind::StartQueue => node::TaskKind::StartQueue,
    }
}

/// Converts the wire and storage form of a kind of task that has rows.
pub fn row_task_kind(kind: i32) -> TaskKind {
    match node::TaskKind::try_from(kind) {
        Ok(node::TaskKind::Activity) => TaskKind::Activity,
        Ok(node::TaskKind::StartQueue) => TaskKind::StartQueue,
        _ => TaskKind::Workflow,
    }
}

fn write_history(
    slot: Slot,
    run_id: &str,
    first_event_id: i64,
    events: &[HistoryEvent],
    batch: &mut BatchBuilder,
) -> WrittenHistory {
    let encoded = encode_history(events);
    batch.put(&Key::history(run_id, first_event_id).encode(slot), &encoded);
    let end_event_id = first_event_id + events.len() as i64;
    WrittenHistory {
        run_id: run_id.to_string(),
        first_event_id,
        end_event_id,
        bytes: encoded.into(),
    }
}

fn put_or_delete(slot: Slot, key: &Key<'_>, row: Option<&impl Message>, batch: &mut BatchBuilder) {
    match row {
        Some(row) => batch.put_row(slot, key, row),
        None => batch.delete_row(slot, key),
    }
}
