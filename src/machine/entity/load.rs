//! Determines which runs a step needs, and rebuilds an entity from its stored rows.
//!
//! # Contract
//! The shard loads the entity record, the outbox, the receipts (the stored replies to other entities' messages), and
//! the runs that [`runs_needed`] returns. A run is loaded with all its rows except those that are read only on demand
//! (`cold.rs`) and the history, of which only the first event is needed. Feeding the rows that steps have written to a
//! [`Loader`] reproduces the entity's persisted state.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{EntityId, Input};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus as Status;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::time::nanos;

use crate::entity::row::Row;
use crate::entity::rows::Rows;
use crate::entity::{Due, DueKind, Entity, Run, Schedule};
use crate::input::target_run;
use crate::schedule::Spec;
use crate::workflow::fold;
use crate::{activity, nexus};

/// Returns the ids of the runs that must be loaded before [`crate::step`] is called: the run that the input targets,
/// the current run if it is open, and the staged run if the input continues it. The caller skips any that are not
/// stored.
pub fn runs_needed(input: &Input, record: Option<&record::Entity>) -> Vec<String> {
    let current = record
        .map(|record| record.current_run_id.as_str())
        .filter(|id| !id.is_empty());
    let is_open = record.is_some_and(|record| matches!(record.current_status(), Status::Running | Status::Paused));
    let mut needed: Vec<String> = Vec::new();
    if is_open {
        needed.extend(current.map(String::from));
    }
    let target_run = input
        .kind
        .as_ref()
        .and_then(target_run)
        .and_then(|id| if id.is_empty() { current } else { Some(id) });
    if let Some(run_id) = target_run
        && !needed.iter().any(|known| known == run_id)
    {
        needed.push(run_id.into());
    }
    if let Some(staging) = record
        .and_then(|record| record.staging.as_ref())
        .filter(|staging| staging.chunks > 0)
        && matches!(input.kind, Some(Kind::Stage(_) | Kind::Reset(_)))
    {
        needed.push(staging.run_id.clone());
    }
    needed
}

/// Rebuilds an entity from its rows, which may be added in any order.
#[derive(Debug)]
pub struct Loader {
    entity: Entity,
    parts: BTreeMap<String, RunRows>,
    schedule: ScheduleRows,
}

/// The rows of a schedule that have been added so far.
#[derive(Debug, Default)]
struct ScheduleRows {
    definition: Option<Arc<record::Schedule>>,
    head: Option<Arc<record::ScheduleHead>>,
    result: Option<Arc<record::ScheduleResult>>,
}

/// The rows of one run that have been added so far.
#[derive(Debug, Default)]
struct RunRows {
    first_event: Option<HistoryEvent>,
    head: Option<Arc<record::Head>>,
    fields: Option<Arc<record::Fields>>,
    activities: Rows<i64, record::Activity>,
    timers: Rows<i64, record::Timer>,
    children: Rows<i64, record::Child>,
    external_signals: Rows<i64, record::External>,
    external_cancels: Rows<i64, record::External>,
    nexus_operations: Rows<i64, record::NexusOperation>,
    buffered: Rows<i64, HistoryEvent>,
    signal_requests: Rows<String, record::SignalRequest>,
    updates: Rows<String, record::Update>,
    callbacks: Rows<i64, record::Callback>,
}

impl Loader {
    /// Creates a loader for an entity of which nothing is loaded yet.
    pub fn new(id: EntityId) -> Self {
        Self::onto(Entity::new(id))
    }

    /// Creates a loader that adds rows to a partly loaded entity.
    pub fn onto(entity: Entity) -> Self {
        Self {
            entity,
            parts: BTreeMap::new(),
            schedule: ScheduleRows::default(),
        }
    }

    /// Adds a stored row. Ignores rows that are not part of the in-memory state: tasks, deadlines, visibility records,
    /// and history after the first event.
    pub fn row(&mut self, row: Row) {
        match row {
            Row::Entity(record) => self.entity.record = record,
            Row::Schedule(definition) => self.schedule.definition = definition,
            Row::ScheduleHead(head) => self.schedule.head = head,
            Row::ScheduleResult(result) => self.schedule.result = result,
            Row::Send {
                sequence,
                send: Some(send),
            } => self.entity.sends.load(sequence, send),
            Row::Receipt {
                key,
                receipt: Some(receipt),
            } => self.entity.receipts.load(key, receipt),
            Row::History {
                run_id,
                first_event_id: 1,
                events,
            } => {
                self.part(run_id).first_event = events.into_iter().next();
            }
            Row::Head { run_id, head } => self.part(run_id).head = head,
            Row::Fields { run_id, fields } => self.part(run_id).fields = fields,
            Row::Activity {
                run_id,
                scheduled_event_id,
                activity: Some(activity),
            } => {
                self.part(run_id).activities.load(scheduled_event_id, activity);
            }
            Row::Timer {
                run_id,
                started_event_id,
                timer: Some(timer),
            } => {
                self.part(run_id).timers.load(started_event_id, timer);
            }
            Row::Child {
                run_id,
                initiated_event_id,
                child: Some(child),
            } => {
                self.part(run_id).children.load(initiated_event_id, child);
            }
            Row::ExternalSignal {
                run_id,
                initiated_event_id,
                external: Some(external),
            } => {
                self.part(run_id).external_signals.load(initiated_event_id, external);
            }
            Row::ExternalCancel {
                run_id,
                initiated_event_id,
                external: Some(external),
            } => {
                self.part(run_id).external_cancels.load(initiated_event_id, external);
            }
            Row::NexusOperation {
                run_id,
                scheduled_event_id,
                operation: Some(operation),
            } => {
                self.part(run_id).nexus_operations.load(scheduled_event_id, operation);
            }
            Row::Buffered {
                run_id,
                arrival,
                event: Some(event),
            } => {
                self.part(run_id).buffered.load(arrival, event);
            }
            Row::SignalRequest {
                run_id,
                request_id,
                request: Some(request),
            } => {
                self.part(run_id).signal_requests.load(request_id, request);
            }
            Row::Update {
                run_id,
                update_id,
                update: Some(update),
            } => {
                self.part(run_id).updates.load(update_id, update);
            }
            Row::Callback {
                run_id,
                number,
                callback: Some(callback),
            } => {
                self.part(run_id).callbacks.load(number, callback);
            }
            Row::DueCallback {
                run_id,
                number,
                callback: Some(callback),
            } => {
                self.entity.due_callbacks.load((run_id, number), callback);
            }
            Row::Send { send: None, .. }
            | Row::Receipt { receipt: None, .. }
            | Row::History { .. }
            | Row::Activity { activity: None, .. }
            | Row::Timer { timer: None, .. }
            | Row::Child { child: None, .. }
            | Row::ExternalSignal { external: None, .. }
            | Row::ExternalCancel { external: None, .. }
            | Row::NexusOperation { operation: None, .. }
            | Row::Buffered { event: None, .. }
            | Row::SignalRequest { request: None, .. }
            | Row::Update { update: None, .. }
            | Row::Callback { callback: None, .. }
            | Row::DueCallback { callback: None, .. }
            | Row::Cold { .. }
            | Row::DirtyMarker(_)
            | Row::CallbackResult { .. }
            | Row::Call { .. }
            | Row::Task { .. }
            | Row::Permit { .. }
            | Row::Deadline { .. }
            | Row::Visibility { .. }
            | Row::ArchiveDue { .. }
            | Row::PurgeRun { .. }
            | Row::Usage(_)
            | Row::DropUsage
            | Row::DropRunCounts => {}
        }
    }

    /// Returns the entity. A run without a head row or a first event does not exist in storage, and is omitted.
    pub fn finish(mut self) -> Entity {
        for (run_id, parts) in self.parts {
            if let Some(run) = parts.assemble(&run_id) {
                self.entity.insert_run(run);
            }
        }
        if let Some(schedule) = self.schedule.assemble() {
            self.entity.schedule = Some(schedule);
        }
        self.entity
    }

    fn part(&mut self, run_id: String) -> &mut RunRows {
        self.parts.entry(run_id).or_default()
    }
}

impl ScheduleRows {
    fn assemble(self) -> Option<Schedule> {
        let definition = self.definition?;
        let head = self.head?;
        let spec = Spec::of(&definition).map(Arc::new);
        Some(Schedule {
            definition,
            head: head.into(),
            result: self.result.unwrap_or_default().into(),
            spec,
        })
    }
}

impl RunRows {
    fn assemble(self, run_id: &str) -> Option<Run> {
        let run = fold::start::assemble(
            run_id,
            &self.first_event?,
            self.head?.into(),
            self.fields.unwrap_or_default(),
        )?;
        let mut run = Run {
            activities: self.activities,
            timers: self.timers,
            children: self.children,
            external_signals: self.external_signals,
            external_cancels: self.external_cancels,
            nexus_operations: self.nexus_operations,
            buffered: self.buffered,
            signal_requests: self.signal_requests,
            updates: self.updates,
            callbacks: self.callbacks,
            ..run
        };
        for (id, pending) in run.activities.iter() {
            run.activity_ids.load(pending.activity_id.clone(), *id);
            if let Some(at) = activity::due(pending) {
                run.due.load(
                    Due {
                        at,
                        kind: DueKind::Activity,
                        event_id: *id,
                    },
                    (),
                );
            }
        }
        for (id, timer) in run.timers.iter() {
            run.timer_ids.load(timer.timer_id.clone(), *id);
            if let Some(at) = timer.due.as_ref().map(nanos) {
                run.due.load(
                    Due {
                        at,
                        kind: DueKind::Timer,
                        event_id: *id,
                    },
                    (),
                );
            }
        }
        for (id, operation) in run.nexus_operations.iter() {
            if let Some(at) = nexus::due(operation) {
                run.due.load(
                    Due {
                        at,
                        kind: DueKind::NexusOperation,
                        event_id: *id,
                    },
                    (),
                );
            }
        }
        Some(run)
    }
}
