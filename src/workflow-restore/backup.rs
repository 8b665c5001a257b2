//! Restores runs and schedules from the rows of a backup into a running cluster, for `bristlecone workflow restore`.
//! Unlike an archive or a history file, a backup also has the state that is not in a run's history, such as activity
//! attempts and buffered events.

use std::cmp::Reverse;
use std::ops::ControlFlow;

use bristlecone_engine::loader::{self, LoadError};
use bristlecone_engine::migration::BATCH_JOB_TYPE;
use bristlecone_machine::Run;
use bristlecone_proto::entity::{EntityId, ImportSchedule, RunState, import};
use bristlecone_proto::record::{self, Visibility};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::schedule::v1::{Schedule, ScheduleInfo};
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeScheduleResponse;
use bristlecone_proto::time::timestamp;
use bristlecone_proto::{EntityKind, Message};
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::{self, Attribute, Id, IndexValue, Key, OPEN, RunRow, Slot};
use bristlecone_storage::state::{Direction, Error, KeyRange, Limit, StateStore};

use super::{CONCURRENT_WORKFLOWS, NotRestored, Restorer, Upload};

const INDEX_PAGE: Limit = Limit {
    rows: 1_000,
    bytes: 1 << 20,
};
const HISTORY_PAGE: Limit = Limit {
    rows: 256,
    bytes: 512 << 10,
};

/// What to restore of a namespace.
#[derive(Debug, Clone)]
pub enum Selection {
    /// All runs and schedules.
    All,
    /// The entities with these encoded ids: all of their runs, or only the one with `run_id`.
    Entities {
        /// Workflow or schedule ids, as [`EntityKind::encode`] encodes them.
        encoded_ids: Vec<String>,
        /// `None` for all runs.
        run_id: Option<String>,
    },
}

/// A run or a schedule in the backup.
struct Entry {
    entity: EntityId,
    run_id: String,
}

/// Collects what must wait until the closed runs have been restored.
#[derive(Default)]
struct Open {
    /// The open runs, each with the time of its first event.
    runs: Vec<(UnixNanos, Entry)>,
    schedules: Vec<Entry>,
}

impl Selection {
    /// Returns whether the selection needs the rows in `keys`, for the namespace with the id `namespace_id`.
    pub fn needs(&self, namespace_id: &str, keys: &KeyRange) -> bool {
        self.index_ranges(namespace_id)
            .iter()
            .any(|range| keys.contains(&range.start))
    }

    fn index_ranges(&self, namespace_id: &str) -> Vec<KeyRange> {
        match self {
            Self::All => (0..keys::SLOTS)
                .map(|slot| keys::index(slot, namespace_id, &Attribute::All))
                .collect(),
            Self::Entities { encoded_ids, .. } => {
                let range = |id: &String| {
                    let value = IndexValue::Keyword {
                        value: id.as_str().into(),
                    };
                    keys::index_of(
                        keys::slot_of(namespace_id, id),
                        namespace_id,
                        &Attribute::WorkflowId,
                        &value,
                    )
                };
                encoded_ids.iter().map(range).collect()
            }
        }
    }
}

impl Restorer<'_> {
    /// Restores a selection from `rows`, which must have all that it [needs](Selection::needs). Schedules continue at
    /// the time `now`, because they may already have run their earlier times after the backup was taken.
    ///
    /// # Errors
    /// The rows cannot be read, or the cluster failed.
    pub async fn restore_rows(
        &self,
        rows: &dyn StateStore,
        selection: &Selection,
        now: UnixNanos,
    ) -> anyhow::Result<()> {
        let mut open = Open::default();
        let mut closed = Vec::new();
        for (index, mut range) in selection.index_ranges(&self.rename.from_id).into_iter().enumerate() {
            let mut is_empty = true;
            loop {
                let page = rows.page(&range, Direction::Forward, INDEX_PAGE)?;
                for (key, _) in &page.rows {
                    let Ok((slot, Key::Index { close, run, .. })) = Key::parse(key) else {
                        continue;
                    };
                    let run_id = run.to_string();
                    if matches!(selection, Selection::Entities { run_id: Some(wanted), .. } if *wanted != run_id) {
                        continue;
                    }
                    is_empty = false;
                    closed.extend(self.classify(rows, slot, run_id, close, &mut open)?);
                }
                if closed.len() >= INDEX_PAGE.rows {
                    self.restore_entries(rows, std::mem::take(&mut closed)).await?;
                }
                if !page.more {
                    break;
                }
                let Some((last, _)) = page.rows.last() else {
                    break;
                };
                // Appending a zero byte gives the smallest key after `last`.
                range.start = [last.as_ref(), &[0]].concat().into();
            }
            if is_empty
                && let Selection::Entities { encoded_ids, .. } = selection
                && let Some(encoded_id) = encoded_ids.get(index)
            {
                let reason = "the restore point does not have it; check the ids, or choose an earlier time with --at";
                self.observe(&subject(encoded_id), Err(NotRestored::Failed(reason.into())))?;
            }
        }
        self.restore_entries(rows, closed).await?;
        open.runs.sort_by_key(|(time, _)| Reverse(*time));
        let mut runs = open.runs.into_iter().map(|(_, entry)| entry).peekable();
        // Restore open runs one at a time, youngest first, so that children exist before their parents. Nothing runs in
        // a held namespace, so there the order does not matter, and many runs are restored at once.
        let at_once = if self.is_held { 64 * CONCURRENT_WORKFLOWS } else { 1 };
        while runs.peek().is_some() {
            self.restore_entries(rows, runs.by_ref().take(at_once).collect())
                .await?;
        }
        for Entry { entity, .. } in open.schedules {
            self.observe(
                &subject(&entity.encoded_id),
                self.restore_schedule(rows, &entity, now).await,
            )?;
        }
        Ok(())
    }

    /// Looks up one entry of the visibility index. Returns it if it is a closed run, adds it to `open` if it is an open
    /// run or a schedule, and reports anything else as failed.
    fn classify(
        &self,
        rows: &dyn StateStore,
        slot: Slot,
        run_id: String,
        close_time: Reverse<UnixNanos>,
        open: &mut Open,
    ) -> anyhow::Result<Option<Entry>> {
        let namespace_id = self.rename.from_id.clone();
        let key = Key::Visibility {
            namespace: Id::new(&namespace_id),
            run: Id::new(&run_id),
        }
        .encode(slot);
        let Some(listed) = rows.get(&key)?.and_then(|row| Visibility::decode(row).ok()) else {
            self.observe(
                &format!("run {run_id}"),
                Err(NotRestored::Failed("its visibility record is corrupt".into())),
            )?;
            return Ok(None);
        };
        let entity = EntityId {
            namespace_id,
            encoded_id: listed.workflow_id,
            namespace: String::new(),
        };
        let is_open = close_time == OPEN;
        match entity.kind() {
            EntityKind::Workflow if is_open && listed.workflow_type.starts_with(BATCH_JOB_TYPE) => {
                let reason = "it is a batch job that was still running. Restoring it would resume it, and it may be \
                              what deleted the workflows";
                self.observe(&subject(&entity.encoded_id), Err(NotRestored::Failed(reason.into())))?;
            }
            EntityKind::Workflow if is_open => {
                // A reset gives a parent a later start time than its children, so order runs by their first event's
                // time instead.
                let run = loader::run(rows, slot, &entity, &run_id).ok().flatten();
                open.runs
                    .push((run.map_or(0, |(run, _)| run.first_event_time), Entry { entity, run_id }));
            }
            EntityKind::Workflow => return Ok(Some(Entry { entity, run_id })),
            EntityKind::Schedule => open.schedules.push(Entry { entity, run_id }),
            EntityKind::Activity | EntityKind::NexusOperation => {
                let reason = "only workflows and schedules can be restored into a running cluster";
                self.observe(&subject(&entity.encoded_id), Err(NotRestored::Failed(reason.into())))?;
            }
        }
        Ok(None)
    }

    async fn restore_entries(&self, rows: &dyn StateStore, runs: Vec<Entry>) -> anyhow::Result<()> {
        let read = async |upload: &mut Upload<'_>, Entry { entity, run_id }: Entry| -> Result<RunState, NotRestored> {
            let slot = keys::slot_of(&entity.namespace_id, &entity.encoded_id);
            let missing = || NotRestored::Failed("the backup does not have its history".into());
            let (run, _) = loader::run(rows, slot, &entity, &run_id)?.ok_or_else(missing)?;
            upload.expected_bytes = run.head.history_size;
            let mut range = keys::history_rows(slot, &run_id);
            loop {
                let page = rows.page(&range, Direction::Forward, HISTORY_PAGE)?;
                for (_, batch) in page.rows {
                    upload.push_encoded(batch).await?;
                }
                if !page.more {
                    return Ok(state_of(rows, slot, &entity, &run)?);
                }
                range = keys::history_from(slot, &run_id, upload.next_event_id);
            }
        };
        let runs = runs
            .into_iter()
            .map(|entry| (entry.entity.encoded_id.clone(), entry.run_id.clone(), entry));
        self.restore_runs(runs, read).await
    }

    async fn restore_schedule(
        &self,
        rows: &dyn StateStore,
        entity: &EntityId,
        now: UnixNanos,
    ) -> Result<(), NotRestored> {
        let slot = keys::slot_of(&entity.namespace_id, &entity.encoded_id);
        let missing = || NotRestored::Failed("the backup does not have its definition".into());
        let stored = loader::entity(rows, slot, entity)?.schedule.ok_or_else(missing)?;
        let definition = record::Schedule::clone(&stored.definition);
        let head = record::ScheduleHead::clone(&stored.head);
        if head.time_skipping.is_some() {
            return Err(NotRestored::Failed(
                "a schedule that skips time cannot be restored".into(),
            ));
        }
        let running = head.running.into_iter().map(|running| {
            let workflow_id = running.workflow_id;
            let run_id = running.first_run_id;
            WorkflowExecution { workflow_id, run_id }
        });
        let info = ScheduleInfo {
            action_count: head.action_count,
            missed_catchup_window: head.missed_catchup_window,
            overlap_skipped: head.overlap_skipped,
            buffer_dropped: head.buffer_dropped,
            running_workflows: running.collect(),
            recent_actions: head.recent_actions,
            create_time: head.create_time,
            update_time: head.update_time,
            ..ScheduleInfo::default()
        };
        let record::Schedule {
            spec,
            action,
            policies,
            memo,
            search_attributes,
            ..
        } = definition;
        let schedule = Some(Schedule {
            spec,
            action,
            policies,
            state: head.state,
        });
        let schedule = ImportSchedule {
            description: Some(DescribeScheduleResponse {
                schedule,
                info: Some(info),
                memo,
                search_attributes,
                ..DescribeScheduleResponse::default()
            }),
            processed: Some(timestamp(now)),
            result: Some(record::ScheduleResult::clone(&stored.result)),
            ..ImportSchedule::default()
        };
        let kind = import::Kind::Schedule(Box::new(schedule));
        self.send(entity.encoded_id.clone(), self.new_import_id(), kind)
            .await
            .map(drop)
    }
}

fn state_of(rows: &dyn StateStore, slot: Slot, entity: &EntityId, run: &Run) -> Result<RunState, Error> {
    let mut signal_request_ids = Vec::new();
    if run.is_running() {
        rows.scan(&keys::run_rows(slot, &run.id), Direction::Forward, &mut |key, _| {
            if let Ok((_, Key::Run { row, .. })) = Key::parse(key)
                && let RunRow::SignalRequest { request } | RunRow::ColdSignalRequest { request } = row
            {
                signal_request_ids.push(request.into_owned());
            }
            ControlFlow::Continue(())
        })?;
    }
    let head = record::Head::clone(&run.head);
    Ok(RunState {
        next_event_id: head.next_event_id,
        transitions: head.transitions,
        is_current: loader::record(rows, slot, entity)?.is_some_and(|record| record.current_run_id == run.id),
        activities: run.activities.iter().map(|(_, activity)| activity.clone()).collect(),
        workflow_task: head.workflow_task,
        buffered_events: run.buffered.iter().map(|(_, event)| event.clone()).collect(),
        request_ids: head.request_ids,
        signal_request_ids,
        versioning: head.versioning,
        reset_run_id: head.reset_run_id,
        cancel_request_id: head.cancel_request_id,
        callbacks: run
            .callbacks
            .iter()
            .map(|(_, row)| row)
            .filter(|row| row.update_id.is_empty())
            .cloned()
            .collect(),
        start_time: head.reset_start_time,
    })
}

fn subject(encoded_id: &str) -> String {
    match EntityKind::decode(encoded_id) {
        (EntityKind::Workflow, id) => format!("workflow {id:?}"),
        (EntityKind::Schedule, id) => format!("schedule {id:?}"),
        (EntityKind::Activity, id) => format!("standalone activity {id:?}"),
        (EntityKind::NexusOperation, id) => format!("standalone Nexus operation {id:?}"),
    }
}

impl From<Error> for NotRestored {
    fn from(error: Error) -> Self {
        Self::Fatal(error.into())
    }
}

impl From<LoadError> for NotRestored {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Store(error) => error.into(),
            LoadError::Corrupt(_) => Self::Failed(error.to_string()),
        }
    }
}
