//! Deletes a run or a quarantined entity by its storage keys alone. This is the fallback for deletions that the state
//! machine cannot perform.
//!
//! # Contract
//! A background task plans the deletion from the store while the entity's messages wait; the actor then adds the plan
//! to a batch (`actor/erasure.rs`). No row needs to be decodable. Outbox rows and receipts that are intact are kept, so
//! acknowledged messages are still delivered exactly once. Parents, children, schedules and callbacks are not told that
//! the run has ended.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bristlecone_machine::entity::calls::CallKind;
use bristlecone_machine::entity::load::Loader;
use bristlecone_machine::entity::row::TaskKey;
use bristlecone_machine::{Entity, Row, Usage};
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{EntityId, Input};
use bristlecone_proto::{Message, record};
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::{Attribute, EntityRow, Id, IndexValue, Key, RunRow, Slot, UsageRow};
use bristlecone_storage::state::{BatchBuilder, Direction, Error, KeyRange, Read, keys};
use bytes::Bytes;

use super::mailbox::Body;
use super::rows;
use crate::loader;
use crate::visibility::{audit, index};

/// The target of a deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The current run, or the schedule.
    Current,
    /// The run with this id.
    Run(String),
    /// Everything left of the entity, including its messages, because its namespace is being deleted.
    Everything,
}

/// The plan of one deletion.
#[derive(Debug)]
pub struct ErasurePlan {
    /// The requested deletion.
    pub target: Target,
    /// The writes that perform the deletion.
    pub rows: BatchBuilder,
    /// The runs that are deleted.
    pub run_ids: BTreeSet<String>,
    /// The task rows that are deleted.
    pub tasks: Vec<TaskKey>,
    /// The times of the deleted rows that marked runs as due for archival.
    pub dues: Vec<UnixNanos>,
    /// Sequences of the outbox rows that are deleted.
    pub sends: Vec<u64>,
    /// The change of the namespace's quota usage. If a run's head row cannot be decoded, its size is unknown and is not
    /// subtracted.
    pub usage: Usage,
    /// The remainder of the entity; `None` if only a closed run is deleted.
    pub left: Option<Entity>,
}

impl Target {
    /// Returns the target of a deletion input, or `None` for any other input.
    pub fn of_input(input: &Input) -> Option<Self> {
        let run_id = match input.kind.as_ref()? {
            Kind::Delete(request) => request
                .workflow_execution
                .as_ref()
                .map_or("", |execution| &execution.run_id),
            Kind::DeleteStandalone(request) => &request.run_id,
            Kind::DeleteNexus(request) => &request.run_id,
            Kind::DeleteSchedule(_) => "",
            Kind::PurgeEntity(_) => return Some(Self::Everything),
            _ => return None,
        };
        Some(if run_id.is_empty() {
            Self::Current
        } else {
            Self::Run(run_id.to_string())
        })
    }

    /// Returns the target of an explicit deletion.
    pub fn of_deletion(body: &Body) -> Option<Self> {
        let Body::Input { input, .. } = body else { return None };
        Self::of_input(input)
    }

    /// Returns the target of a deletion by retention.
    pub fn of_purge(body: &Body) -> Option<Self> {
        let Body::Input { input, .. } = body else { return None };
        let Some(Kind::PurgeRun(purge)) = &input.kind else {
            return None;
        };
        Some(Self::Run(purge.run_id.clone()))
    }

    /// Returns whether the target is a specific run.
    pub fn names_a_run(&self) -> bool {
        matches!(self, Self::Run(_))
    }
}

/// Plans the deletion of `target` from the stored rows.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn plan(
    store: &dyn Read,
    slot: Slot,
    id: &EntityId,
    target: Target,
    is_quarantined: bool,
    now: UnixNanos,
) -> Result<ErasurePlan, Error> {
    let rows = BatchBuilder::new();
    let run_ids = BTreeSet::new();
    let usage = Usage::default();
    let mut erasure = ErasurePlan {
        target,
        rows,
        run_ids,
        tasks: Vec::new(),
        dues: Vec::new(),
        sends: Vec::new(),
        usage,
        left: None,
    };

    let current = current_runs(store, slot, id)?;
    let is_entire_entity = match &erasure.target {
        Target::Current | Target::Everything => true,
        Target::Run(run_id) if !loader::owns(store, slot, id, run_id)? => return Ok(erasure),
        Target::Run(run_id) => {
            erasure.run_ids.insert(run_id.clone());
            current.contains(run_id)
        }
    };

    if is_entire_entity && is_quarantined {
        erasure.run_ids.extend(current);
        erasure.plan_entity(store, slot, id, now)?;
    }
    erasure.plan_runs(store, slot, id)?;

    rows::write(slot, id, &Row::Usage(erasure.usage), &mut erasure.rows);
    let counter = Key::Usage {
        namespace: Id::new(&id.namespace_id),
        row: UsageRow::StoredBytes,
    };
    if erasure.target == Target::Everything && store.get(&counter.encode(slot))?.is_some() {
        rows::write(slot, id, &Row::DropUsage, &mut erasure.rows);
    }
    Ok(erasure)
}

/// Returns the current run according to the entity record, plus any run or schedule indexed as open under its id. If
/// the record is corrupt and nothing is open, returns the most recently closed run.
fn current_runs(store: &dyn Read, slot: Slot, id: &EntityId) -> Result<BTreeSet<String>, Error> {
    let record = loader::record(store, slot, id)?;
    let key = Key::entity(&id.namespace_id, &id.encoded_id, EntityRow::Record).encode(slot);
    let is_corrupt = record.is_none() && store.get(&key)?.is_some();
    let mut runs: BTreeSet<String> = record
        .map(|record| record.current_run_id)
        .filter(|run_id| !run_id.is_empty())
        .into_iter()
        .collect();

    let workflow_id = IndexValue::Keyword {
        value: id.encoded_id.as_str().into(),
    };
    let listed = keys::index_of(slot, &id.namespace_id, &Attribute::WorkflowId, &workflow_id);
    store.scan(&listed, Direction::Forward, &mut |key, _| match Key::parse(key) {
        Ok((_, Key::Index { close, run, .. })) if close == keys::OPEN || (is_corrupt && runs.is_empty()) => {
            runs.insert(run.to_string());
            ControlFlow::Continue(())
        }
        _ => ControlFlow::Break(()),
    })?;
    Ok(runs)
}

impl ErasurePlan {
    /// Deletes the runs' state, history, tasks, visibility rows, pending Nexus calls, and the rows that mark them as
    /// due for archival.
    fn plan_runs(&mut self, store: &dyn Read, slot: Slot, id: &EntityId) -> Result<(), Error> {
        let namespace_id = id.namespace_id.as_str();
        for run_id in &self.run_ids {
            rows::write(slot, id, &Row::PurgeRun { run_id: run_id.clone() }, &mut self.rows);
            let head = store.get(&Key::run(run_id, RunRow::Head).encode(slot))?;
            self.usage =
                self.usage - Usage::of_run(&head.and_then(|head| Message::decode(head).ok()).unwrap_or_default());
            let listed = audit::record(store, slot, namespace_id, run_id)?;
            index::write(slot, namespace_id, run_id, listed.as_ref(), None, &mut self.rows);
            if listed.is_none() {
                // Without the record, the index rows must be found by a scan, and the counter cannot be corrected.
                visit(store, &keys::indexes(slot, namespace_id), |raw, key, _| {
                    if matches!(key, Some(Key::Index { run, .. }) if run == Id::new(run_id)) {
                        self.rows.single_delete(raw);
                    }
                })?;
            }
        }

        visit(
            store,
            &keys::archive_due_from(slot, namespace_id, i64::MIN),
            |raw, key, _| {
                if let Some(Key::ArchiveDue { due, run, .. }) = key
                    && self.run_ids.contains(&run.to_string())
                {
                    self.rows.delete(raw);
                    self.dues.push(due);
                }
            },
        )?;

        visit(store, &keys::calls_of_namespace(slot, namespace_id), |raw, key, _| {
            // Callbacks belong to the entity and not to a run, so `plan_callbacks` deletes them.
            if let Some(Key::Call { run, kind, .. }) = key
                && kind != CallKind::Callback as u8
                && self.run_ids.contains(&run.to_string())
            {
                self.rows.delete(raw);
            }
        })?;

        visit(store, &keys::tasks(slot), |raw, key, _| {
            if let Some(Key::Task {
                namespace,
                kind,
                queue,
                version,
                priority,
                scheduled,
                run,
                event,
            }) = key
                && namespace == Id::new(namespace_id)
                && self.run_ids.contains(&run.to_string())
            {
                self.rows.delete(raw);
                let kind = rows::row_task_kind(kind.into());
                let queue = queue.into_owned();
                let version = version.into_owned();
                let run_id = run.to_string();
                self.tasks.push(TaskKey {
                    kind,
                    queue,
                    version,
                    priority,
                    scheduled,
                    run_id,
                    scheduled_event_id: event,
                });
            }
        })
    }

    /// Deletes the entity's own rows and deadline, and the messages that cannot be kept.
    fn plan_entity(&mut self, store: &dyn Read, slot: Slot, id: &EntityId, now: UnixNanos) -> Result<(), Error> {
        let keeps_messages = self.target != Target::Everything;
        let mut left = Loader::new(id.clone());
        visit(
            store,
            &keys::entity_rows(slot, &id.namespace_id, &id.encoded_id),
            |raw, key, value| match key.and_then(|key| loader::entity_row(key, Bytes::copy_from_slice(value)).ok()) {
                Some(receipt @ Row::Receipt { .. }) if keeps_messages => left.row(receipt),
                Some(Row::Entity(Some(record))) => {
                    self.usage = self.usage - Usage::of_entity(&record);
                    if record.dirty_marker.is_some() {
                        rows::write(slot, id, &Row::DirtyMarker(None), &mut self.rows);
                    }
                    self.run_ids.extend(record.staging.map(|staging| staging.run_id));
                    self.rows.delete(raw);
                }
                Some(Row::ScheduleHead(Some(head))) => {
                    self.usage = self.usage - Usage::of_schedule(&head);
                    self.rows.delete(raw);
                }
                _ => self.rows.delete(raw),
            },
        )?;
        self.plan_callbacks(store, slot, id)?;

        let mut last_kept = None;
        visit(
            store,
            &keys::outbox_of(slot, &id.namespace_id, &id.encoded_id),
            |raw, key, value| {
                let Some(Key::Outbox { sequence, .. }) = key else {
                    return self.rows.delete(raw);
                };
                match loader::outbox_message(sequence, value) {
                    Ok(send) if keeps_messages => {
                        last_kept = Some(sequence);
                        left.row(Row::Send {
                            sequence,
                            send: Some(send),
                        });
                    }
                    _ => {
                        self.rows.delete(raw);
                        self.sends.push(sequence);
                    }
                }
            },
        )?;
        if let Some(last) = last_kept {
            // The entity's record is deleted, and with it the next outbox sequence number. Write a new record whose
            // numbers start from the current time, so that no number is ever reused.
            let next_send = u64::try_from(now).unwrap_or(0).max(last.saturating_add(1));
            let record = Row::Entity(Some(record::Entity {
                next_send,
                ..record::Entity::default()
            }));
            rows::write(slot, id, &record, &mut self.rows);
            left.row(record);
        }

        visit(store, &keys::deadlines(slot), |raw, key, _| {
            if let Some(Key::Deadline {
                namespace, workflow, ..
            }) = key
                && namespace == Id::new(&id.namespace_id)
                && workflow == id.encoded_id
            {
                self.rows.delete(raw);
            }
        })?;
        if !keeps_messages {
            rows::write(slot, id, &Row::DropRunCounts, &mut self.rows);
        }
        self.left = Some(left.finish());
        Ok(())
    }

    /// Deletes the calls and the results of the entity's due callbacks.
    fn plan_callbacks(&mut self, store: &dyn Read, slot: Slot, id: &EntityId) -> Result<(), Error> {
        visit(
            store,
            &keys::calls_of_namespace(slot, &id.namespace_id),
            |raw, key, _| {
                if let Some(Key::Call { workflow, kind, .. }) = key
                    && kind == CallKind::Callback as u8
                    && workflow == id.encoded_id
                {
                    self.rows.delete(raw);
                }
            },
        )?;
        visit(
            store,
            &keys::callback_results(slot, &id.namespace_id, &id.encoded_id),
            |raw, _, _| self.rows.delete(raw),
        )
    }
}

/// Calls `row` for each row in a range with its raw key, its parsed key if it parses, and its value.
fn visit(store: &dyn Read, range: &KeyRange, mut row: impl FnMut(&[u8], Option<Key<'_>>, &[u8])) -> Result<(), Error> {
    store.scan(range, Direction::Forward, &mut |key, value| {
        row(key, Key::parse(key).ok().map(|(_, parsed)| parsed), value);
        ControlFlow::Continue(())
    })
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::Send;
    use bristlecone_storage::state::{RocksOptions, RocksStore, StateStore};

    use super::*;
    use crate::loader::LoadError;
    use crate::shard::EntityKey;

    #[test]
    fn an_entity_without_a_required_field_is_corrupt_and_can_be_erased() {
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        let id = EntityKey::new("n", "sender").to_id();
        let without_target = Row::Send {
            sequence: 1,
            send: Some(Send::default().into()),
        };
        let mut batch = BatchBuilder::new();
        rows::write(0, &id, &Row::Entity(Some(Default::default())), &mut batch);
        rows::write(0, &id, &without_target, &mut batch);
        store.write(&[batch.finish().unwrap()]).unwrap();

        let error = loader::entity(&store, 0, &id).unwrap_err();
        assert!(
            matches!(&error, LoadError::Corrupt(reason) if reason.contains("Send.target")),
            "{error}"
        );

        let erasure = plan(&store, 0, &id, Target::Current, true, 0).unwrap();
        assert_eq!(erasure.sends, [1]);
        store.write(&[erasure.rows.finish().unwrap()]).unwrap();
        assert!(loader::entity(&store, 0, &id).unwrap().record.is_none());
    }
}
