//! An in-memory store for the rows of one entity.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_machine::callback;
use bristlecone_machine::entity::ReceiptKey;
use bristlecone_machine::entity::calls::{CallKey, CallKind};
use bristlecone_machine::entity::cold::ColdId;
use bristlecone_machine::entity::row::{TaskKey, TaskKind};
use bristlecone_machine::{Entity, Row};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Entity,
    Schedule,
    ScheduleHead,
    ScheduleResult,
    Send(u64),
    Receipt(ReceiptKey),
    Head,
    Fields,
    History(i64),
    Activity(i64),
    Timer(i64),
    Child(i64),
    ExternalSignal(i64),
    ExternalCancel(i64),
    NexusOperation(i64),
    Buffered(i64),
    SignalRequest(String),
    Update(String),
    Cold(ColdId),
    Callback(i64),
    DueCallback(String, i64),
    CallbackResult(String, i64),
}

/// Rows by run id and key. Entity-level rows have an empty run id.
#[derive(Debug, Default)]
pub struct Store {
    rows: BTreeMap<(String, Key), Row>,
    pub tasks: BTreeMap<TaskKey, record::Task>,
    permits: BTreeSet<(String, i64)>,
    pub deadlines: BTreeSet<i64>,
    pub calls: BTreeSet<CallKey>,
    pub visibility: BTreeMap<String, record::Visibility>,
    dirty_marker: Option<Box<record::DirtyMarker>>,
}

impl Store {
    /// Applies the rows of a step as one batch.
    pub fn apply(&mut self, rows: &[Row]) {
        for row in rows {
            assert_eq!(row.check_required_fields(), Ok(()), "{row:?}");
            self.apply_one(row);
        }
    }

    fn apply_one(&mut self, row: &Row) {
        match row {
            Row::Task { key, task: Some(task) } => {
                self.tasks.insert(key.clone(), task.clone());
            }
            Row::Task { key, task: None } => assert!(self.tasks.remove(key).is_some(), "no such task: {key:?}"),
            Row::Permit {
                run_id,
                scheduled_event_id,
                permit,
            } => {
                let key = (run_id.clone(), *scheduled_event_id);
                let changed = if permit.is_some() {
                    self.permits.insert(key)
                } else {
                    self.permits.remove(&key)
                };
                // A run's own permit is rewritten when its children or its limits change.
                let is_rewritten = *scheduled_event_id == 0 && permit.is_some();
                assert!(changed || is_rewritten, "a permit was taken or freed twice: {row:?}");
            }
            Row::Deadline { due, armed: true } => assert!(self.deadlines.insert(*due), "armed twice: {due}"),
            Row::Deadline { due, armed: false } => assert!(self.deadlines.remove(due), "not armed: {due}"),
            Row::Call { key, is_due: true } => assert!(self.calls.insert(key.clone()), "due twice: {key:?}"),
            Row::Call { key, is_due: false } => assert!(self.calls.remove(key), "no such call: {key:?}"),
            Row::Visibility { run_id, before, now } => {
                let visibility = match now {
                    Some(now) => self.visibility.insert(run_id.clone(), now.clone()),
                    None => self.visibility.remove(run_id),
                };
                assert_eq!(visibility, *before, "the previous visibility record does not match");
            }
            Row::DirtyMarker(marker) => self.dirty_marker.clone_from(marker),
            Row::ArchiveDue { .. } | Row::Usage(_) | Row::DropUsage | Row::DropRunCounts => {}
            Row::PurgeRun { run_id } => {
                assert!(
                    self.permits.iter().all(|(run, _)| run != run_id),
                    "a purged run holds a permit"
                );
                self.rows.retain(|(run, _), _| run != run_id);
            }
            row => {
                let (run_id, key, is_put) = locate(row);
                if is_put {
                    let known = self.rows.insert((run_id, key.clone()), row.clone());
                    assert!(
                        !matches!(key, Key::History(_)) || known.is_none(),
                        "history was rewritten: {row:?}"
                    );
                } else {
                    let known = self.rows.remove(&(run_id, key));
                    assert!(known.is_some(), "deleted a row that does not exist: {row:?}");
                }
            }
        }
    }

    pub fn entity_rows(&self) -> Vec<Row> {
        self.run_rows("")
    }

    pub fn run_rows(&self, run_id: &str) -> Vec<Row> {
        self.rows
            .iter()
            .filter(|((run, _), _)| run == run_id)
            .map(|(_, row)| row.clone())
            .collect()
    }

    pub fn cold_row(&self, run_id: &str, id: &ColdId) -> Option<record::Update> {
        let row = self.rows.get(&(run_id.to_string(), Key::Cold(id.clone())))?;
        if let Row::Cold { update, .. } = row {
            Some(update.clone())
        } else {
            None
        }
    }

    pub fn run_ids(&self) -> Vec<String> {
        let heads = self.rows.keys().filter(|(_, key)| *key == Key::Head);
        heads.map(|(run_id, _)| run_id.clone()).collect()
    }

    /// Returns the history of a run, in batches.
    pub fn batches(&self, run_id: &str) -> Vec<Vec<HistoryEvent>> {
        let of_run = self.rows.iter().filter(|((run, _), _)| run == run_id);
        of_run
            .filter_map(|(_, row)| match row {
                Row::History { events, .. } => Some(events.clone()),
                _ => None,
            })
            .collect()
    }

    /// Asserts that exactly the due callbacks have calls and results.
    fn assert_callback_rows(&self, entity: &Entity) {
        let due = || entity.due_callbacks.iter();
        let calls = due().filter_map(|((run_id, number), row)| callback::pending_call(run_id, *number, row));
        let stored = self.calls.iter().filter(|key| key.kind == CallKind::Callback).cloned();
        assert_eq!(stored.collect::<BTreeSet<_>>(), calls.collect(), "calls");
        let results = due().map(|((run_id, _), row)| Key::CallbackResult(run_id.clone(), row.result));
        let stored = self
            .rows
            .keys()
            .map(|(_, key)| key.clone())
            .filter(|key| matches!(key, Key::CallbackResult(..)));
        assert_eq!(stored.collect::<BTreeSet<_>>(), results.collect(), "results");
    }

    /// Asserts that the deadline and task rows are exactly those that the entity's state implies.
    pub fn assert_derived(&self, entity: &Entity) {
        let row = entity.record.as_ref().map_or(0, |record| record.deadline_row);
        let expected: BTreeSet<i64> = [row].into_iter().filter(|due| *due != 0).collect();
        assert_eq!(self.deadlines, expected);
        assert_eq!(
            self.dirty_marker,
            entity.record.as_ref().and_then(|record| record.dirty_marker.clone())
        );
        self.assert_callback_rows(entity);
        for run in entity.runs.values() {
            let offered = |kind: TaskKind| {
                let of_run = self
                    .tasks
                    .keys()
                    .filter(move |key| key.kind == kind && key.run_id == run.id);
                of_run.map(|key| key.scheduled_event_id)
            };
            let waits =
                |task: &&record::WorkflowTask| task.started_event_id == 0 && run.is_running() && !run.is_paused();
            let task = run.head.workflow_task.as_ref().filter(waits);
            assert_eq!(
                offered(if run.waits_for_limit() {
                    TaskKind::StartQueue
                } else {
                    TaskKind::Workflow
                })
                .collect::<Vec<_>>(),
                task.map(|task| task.scheduled_event_id).into_iter().collect::<Vec<_>>()
            );
            let is_held = run.is_changing_version() || run.waits_for_limit();
            let is_offered = |activity: &record::Activity| activity.offered && !run.holds_back(activity) && !is_held;
            let activities: BTreeSet<i64> = run
                .activities
                .iter()
                .filter(|(_, activity)| is_offered(activity))
                .map(|(id, _)| *id)
                .collect();
            assert_eq!(offered(TaskKind::Activity).collect::<BTreeSet<_>>(), activities);
            let holds = |activity: &record::Activity| {
                run.is_running() && activity.started_time.is_some() && activity.permit.is_some()
            };
            let own = run
                .head
                .start_queue
                .iter()
                .filter(|state| state.has_permit && run.is_running())
                .map(|_| &0);
            let holders = own.chain(
                run.activities
                    .iter()
                    .filter(|(_, activity)| holds(activity))
                    .map(|(id, _)| id),
            );
            assert!(
                self.permits
                    .iter()
                    .filter(|(id, _)| *id == run.id)
                    .map(|(_, id)| id)
                    .eq(holders),
                "wrong permits"
            );
        }
    }
}

/// Returns a row's run id and key, and whether it is a put (`true`) or a delete.
fn locate(row: &Row) -> (String, Key, bool) {
    let of = |run_id: &String, key: Key, is_put: bool| (run_id.clone(), key, is_put);
    match row {
        Row::Entity(record) => (String::new(), Key::Entity, record.is_some()),
        Row::Schedule(row) => (String::new(), Key::Schedule, row.is_some()),
        Row::ScheduleHead(row) => (String::new(), Key::ScheduleHead, row.is_some()),
        Row::ScheduleResult(row) => (String::new(), Key::ScheduleResult, row.is_some()),
        Row::Send { sequence, send } => (String::new(), Key::Send(*sequence), send.is_some()),
        Row::Receipt { key, receipt } => (String::new(), Key::Receipt(key.clone()), receipt.is_some()),
        Row::Head { run_id, head } => of(run_id, Key::Head, head.is_some()),
        Row::Fields { run_id, fields } => of(run_id, Key::Fields, fields.is_some()),
        Row::History {
            run_id, first_event_id, ..
        } => of(run_id, Key::History(*first_event_id), true),
        Row::Activity {
            run_id,
            scheduled_event_id,
            activity,
        } => of(run_id, Key::Activity(*scheduled_event_id), activity.is_some()),
        Row::Timer {
            run_id,
            started_event_id,
            timer,
        } => of(run_id, Key::Timer(*started_event_id), timer.is_some()),
        Row::Child {
            run_id,
            initiated_event_id,
            child,
        } => of(run_id, Key::Child(*initiated_event_id), child.is_some()),
        Row::ExternalSignal {
            run_id,
            initiated_event_id,
            external,
        } => of(run_id, Key::ExternalSignal(*initiated_event_id), external.is_some()),
        Row::ExternalCancel {
            run_id,
            initiated_event_id,
            external,
        } => of(run_id, Key::ExternalCancel(*initiated_event_id), external.is_some()),
        Row::NexusOperation {
            run_id,
            scheduled_event_id,
            operation,
        } => of(run_id, Key::NexusOperation(*scheduled_event_id), operation.is_some()),
        Row::Buffered { run_id, arrival, event } => of(run_id, Key::Buffered(*arrival), event.is_some()),
        Row::Update {
            run_id,
            update_id,
            update,
        } => of(run_id, Key::Update(update_id.clone()), update.is_some()),
        Row::SignalRequest {
            run_id,
            request_id,
            request,
        } => of(run_id, Key::SignalRequest(request_id.clone()), request.is_some()),
        Row::Cold { run_id, id, .. } => of(run_id, Key::Cold(id.clone()), true),
        Row::Callback {
            run_id,
            number,
            callback,
        } => of(run_id, Key::Callback(*number), callback.is_some()),
        Row::DueCallback {
            run_id,
            number,
            callback,
        } => (
            String::new(),
            Key::DueCallback(run_id.clone(), *number),
            callback.is_some(),
        ),
        Row::CallbackResult { run_id, number, result } => (
            String::new(),
            Key::CallbackResult(run_id.clone(), *number),
            result.is_some(),
        ),
        Row::Task { .. }
        | Row::DirtyMarker(_)
        | Row::Permit { .. }
        | Row::Call { .. }
        | Row::Deadline { .. }
        | Row::Visibility { .. }
        | Row::ArchiveDue { .. }
        | Row::PurgeRun { .. }
        | Row::Usage(_)
        | Row::DropUsage
        | Row::DropRunCounts => {
            unreachable!("handled by apply_one")
        }
    }
}
