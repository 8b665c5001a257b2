//! One step of the state machine on a loaded entity.
//!
//! # Contract
//! | Phase | What it does | Can it discard the step? |
//! | --- | --- | --- |
//! | Prepare | Checks the namespace and the quarantine, and builds the state machine's context | Yes |
//! | Decide | Runs the state machine, and checks its result against the mode, the metadata and the memory budget | Yes |
//! | Append | Adds the rows to the pending batch, within the limits and quotas, and with their audit records | Yes |
//! | Install | Makes the cached entity and the shard's other components match those rows | No |
//!
//! The first three borrow the entity once, in a [`Stepper`]. The installation needs the whole actor.

use bristlecone_base::config::Settings;
use bristlecone_machine as machine;
use bristlecone_machine::input::{Class, Properties};
use bristlecone_machine::{Entity, Row, SoftStartedTask, Step, StepContext};
use bristlecone_proto::entity::{EntityId, Input, Rejection, Reply, input};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::time::RealTime;
use bristlecone_runtime::Clock;
use bristlecone_runtime::planted;

use super::{Actor, accepts, batch, soft};
use crate::loader::WrittenHistory;
use crate::metadata::{MetaView, NamespaceEntry};
use crate::shard::cache::CachedEntity;
use crate::shard::due_calls::{Destination, NewCall};
use crate::shard::due_runs::DueChange;
use crate::shard::freshness::Lookup;
use crate::shard::metrics::{BatchMetrics, Transition};
use crate::shard::pending::PendingBatch;
use crate::shard::proposer::Proposer;
use crate::shard::quotas::ShardQuotas;
use crate::shard::ready::ReadyQueue;
use crate::shard::{CallError, EntityKey, ShardContext, audit, memory, updates};

/// The effects of a step that matter to waiting callers.
#[derive(Debug, Default)]
pub(in crate::shard::actor) struct StepOutcome {
    pub history_grew: bool,
    /// A workflow task or the run itself closed.
    pub task_closed: bool,
}

/// Which steps may take effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepMode {
    /// Any step. It becomes part of the pending batch.
    Batch,
    /// Only a soft start, which leaves the pending batch unchanged. Any other step is discarded.
    SoftStartOnly,
}

/// The inputs that all phases share.
#[derive(Clone, Copy)]
pub(super) struct StepRequest<'a> {
    mode: StepMode,
    pub key: &'a EntityKey,
    id: &'a EntityId,
    pub input: &'a Input,
    now: RealTime,
    pub namespace: &'a NamespaceEntry,
    pub settings: &'a Settings,
}

/// The entity of a step, with the parts of the actor that the phases which can discard the step need.
pub(super) struct Stepper<'a> {
    pub request: StepRequest<'a>,
    pub cached: &'a mut CachedEntity,
    pub ctx: &'a ShardContext,
    pub proposer: &'a mut Proposer,
    pub pending: &'a mut PendingBatch,
    pub quotas: &'a mut ShardQuotas,
    lookup: &'a Lookup<'a>,
    ready: &'a mut ReadyQueue,
    passed_barrier: bool,
}

/// Why a step was discarded.
pub(super) enum Discarded {
    /// The call fails.
    Failed(CallError),
    /// The input is rejected.
    Rejected(Rejection),
    /// The entity must be quarantined for this reason.
    Quarantine(String),
}

/// A step whose rows are in the pending batch.
pub(super) struct Appended {
    pub step: Step,
    pub history: Vec<WrittenHistory>,
    /// The size of the batch without the step.
    pub batch_bytes_before: usize,
}

impl Actor {
    /// Runs one step of the state machine and adds its rows to the batch.
    pub(in crate::shard::actor) fn step(
        &mut self,
        key: &EntityKey,
        id: &EntityId,
        input: &Input,
        caller_timeout_ms: u64,
    ) -> Result<(Reply, StepOutcome), CallError> {
        self.step_in(StepMode::Batch, key, id, input, caller_timeout_ms)
    }

    /// Like [`Actor::step`], but fails with `Busy` and changes nothing if `mode` does not allow the step.
    pub(super) fn step_in(
        &mut self,
        mode: StepMode,
        key: &EntityKey,
        id: &EntityId,
        input: &Input,
        caller_timeout_ms: u64,
    ) -> Result<(Reply, StepOutcome), CallError> {
        let rejected = |rejection| Ok((reply::rejected(rejection), StepOutcome::default()));
        let now = RealTime(self.now());
        let meta = self.ctx.meta.borrow().clone();
        let Some(namespace) = meta
            .namespace_by_id(&id.namespace_id)
            .filter(|entry| accepts(entry, id, input))
        else {
            if !self.passed_barrier {
                return Err(CallError::StaleMetadata);
            }
            return rejected(reply::namespace_not_found(&id.namespace));
        };
        let settings = self.ctx.dynamic.for_namespace(namespace.original_name());
        let request = StepRequest {
            mode,
            key,
            id,
            input,
            now,
            namespace,
            settings: &settings,
        };

        let Self {
            entities,
            ctx,
            proposer,
            pending,
            quotas,
            permits,
            ready,
            passed_barrier,
            ..
        } = self;
        let lookup = &Lookup::new(&meta).with_permits(permits);
        let Some(cached) = entities.loaded(key) else {
            return Err(CallError::Busy);
        };
        let stepper = Stepper {
            request,
            cached,
            ctx,
            proposer,
            pending,
            quotas,
            lookup,
            ready,
            passed_barrier: *passed_barrier,
        };
        match stepper.run(&meta, caller_timeout_ms) {
            Ok(appended) => Ok(self.install_step(request, appended)),
            Err(Discarded::Failed(error)) => Err(error),
            Err(Discarded::Rejected(rejection)) => rejected(rejection),
            Err(Discarded::Quarantine(reason)) => Err(self.quarantine(key, &reason)),
        }
    }

    fn install_step(&mut self, request: StepRequest<'_>, appended: Appended) -> (Reply, StepOutcome) {
        let StepRequest { key, id, input, .. } = request;
        let Appended {
            mut step,
            mut history,
            batch_bytes_before,
        } = appended;
        self.record_transition(request, &step);
        for (key, task) in step.offers {
            self.backlog
                .on_speculative(&id.namespace_id, &id.encoded_id, &key, task);
        }
        let writes = !step.rows.is_empty();
        if matches!(input.kind, Some(input::Kind::Stage(_) | input::Kind::Import(_))) {
            // Nobody reads or waits for the events of a staged or imported run.
            step.rows.retain(|row| !matches!(row, Row::History { .. }));
            history.clear();
        }
        let mut outcome = self.track_rows(key, id, step.rows, history);
        self.install_entity(key, step.next, writes, &mut outcome);
        let bytes = self.pending.bytes() - batch_bytes_before;
        self.cache_budget.reweigh(&mut self.entities, key, 0, bytes);
        if outcome.history_grew {
            self.wake_readers(key);
        }
        if !step.update_changes.is_empty()
            && let Some(cached) = self.entities.loaded(key)
        {
            updates::settle(cached, &mut self.pending, &mut self.ready, id, step.update_changes);
        }
        tracing::trace!(workflow = key.workflow_id(), bytes, "step");
        (step.reply, outcome)
    }

    /// Does everything that compares the entity before the step with the entity after it.
    fn record_transition(&mut self, request: StepRequest<'_>, step: &Step) {
        let StepRequest {
            mode,
            key,
            input,
            now,
            namespace,
            settings,
            ..
        } = request;
        let Some(cached) = self.entities.loaded(key) else {
            return;
        };
        if mode == StepMode::SoftStartOnly {
            self.starts_before_batch.remove(key);
        } else if step
            .next
            .as_ref()
            .is_some_and(|next| soft_start(next) != soft_start(&cached.entity))
        {
            self.starts_before_batch
                .entry(key.clone())
                .or_insert_with(|| SoftStartedTask::of(&cached.entity));
        }
        self.size_warnings.check(&cached.entity, step, &settings.warn);
        let transition = Transition {
            namespace: &namespace.metrics,
            before: &cached.entity,
            input,
            step,
            now,
        };
        match mode {
            StepMode::Batch => self.pending.record_metrics(&transition),
            StepMode::SoftStartOnly => BatchMetrics::publish_step(&transition),
        }
        let sends_commands = settings.protocol.cancel_commands && !self.is_held && !namespace.is_held();
        if let Some(next) = step.next.as_ref().filter(|_| sends_commands) {
            self.pending.cancel_activities(&cached.entity, next);
        }
    }

    /// Replaces the cached entity with `next`, and updates its deadline and its quarantine.
    fn install_entity(&mut self, key: &EntityKey, next: Option<Entity>, writes: bool, outcome: &mut StepOutcome) {
        let Some(cached) = self.entities.loaded(key) else {
            return;
        };
        let was_quarantined = cached.quarantine_reason().is_some();
        if writes {
            cached.in_flight = true;
            cached.failures = 0;
            cached.faults.erasure = None;
            self.pending.touch(key);
        }
        if let Some(next) = next {
            let was_speculative = is_speculative(&cached.entity);
            let continues = planted!(ReceiptsLost) && is_another_run(&cached.entity, &next);
            // Drop the previous state first, so that `settle` does not have to copy shared data.
            cached.entity = next;
            cached.entity.settle();
            if continues {
                cached.entity.receipts = Default::default();
            }
            outcome.task_closed |=
                was_speculative && cached.entity.current().is_none_or(|run| run.pending_task().is_none());
            // The deadline of a speculative task is its timeout, which must not move.
            let allowance = if is_speculative(&cached.entity) {
                0
            } else {
                self.proposer.soft_start_allowance()
            };
            let soft = machine::deadline(&cached.entity)
                .soft
                .map(|due| due.saturating_add(allowance));
            self.deadlines.set_soft(key, soft);
            if let Some(clock) = &self.ctx.test_clock {
                clock.track(key, machine::waits(&cached.entity));
            }
            if planted!(SkipMovesShardTime)
                && let Some(run) = cached.entity.current()
            {
                self.time.read(self.ctx.clocks.wall().saturating_add(run.time_offset()));
            }
        }
        if was_quarantined && cached.quarantine_reason().is_none() {
            self.quarantine_ended(key);
        }
    }

    /// Updates the in-memory components to match rows that were just added to the batch.
    fn track_rows(
        &mut self,
        key: &EntityKey,
        id: &EntityId,
        rows: Vec<Row>,
        written: Vec<WrittenHistory>,
    ) -> StepOutcome {
        let mut outcome = StepOutcome::default();
        let slot = key.slot();
        for row in rows {
            if let Row::Send { sequence, send } = &row {
                self.outbox.charge(&self.ctx.memory, key, *sequence, send.as_deref());
            }
            match &row {
                Row::Task { key, task } => self.backlog.on_row(&id.namespace_id, &id.encoded_id, key, task.clone()),
                Row::Permit {
                    run_id,
                    scheduled_event_id,
                    permit,
                } => {
                    self.permits.on_row(key, run_id, *scheduled_event_id, permit.clone());
                }
                Row::Deadline { due, armed } => self.deadlines.on_row(slot, key, *due, *armed),
                Row::Send {
                    sequence,
                    send: Some(send),
                } => self.outbox.added(key, *sequence, (**send).clone()),
                Row::Send { sequence, send: None } => {
                    if let Some(target) = self.outbox.removed(key, *sequence) {
                        self.pending.delivered(id.clone(), *sequence, target);
                    }
                }
                Row::Visibility { now: Some(now), .. } => self.pending.record_written(now),
                Row::Call { key, is_due: true } => {
                    let destination = Destination::new(&id.namespace_id, &key.destination);
                    self.pending.call_added(NewCall {
                        destination,
                        slot,
                        due: key.due,
                    });
                }
                &Row::ArchiveDue { due, is_due, .. } => {
                    self.pending.due_changed(DueChange {
                        namespace_id: id.namespace_id.clone(),
                        slot,
                        due,
                        is_due,
                    });
                }
                // Wake the long polls in these two cases as well. A long poll can wait for the state of a standalone
                // activity, and it must find out when its run is purged.
                Row::Head { head: Some(head), .. } if head.standalone.is_some() => outcome.history_grew = true,
                Row::PurgeRun { run_id } => {
                    outcome.history_grew = true;
                    // The store still has its rows until the batch is applied.
                    if let Some(cached) = self.entities.loaded(key) {
                        cached.unknown_runs.insert(run_id.clone());
                    }
                }
                Row::History { events, .. } => {
                    outcome.history_grew = true;
                    outcome.task_closed |= events.iter().any(|event| closes_task(event.attributes.as_ref()));
                }
                _ => {}
            }
        }
        for history in written {
            self.entities.push_recent(key, history);
        }
        outcome
    }
}

impl<'a> Stepper<'a> {
    fn run(mut self, meta: &MetaView, caller_timeout_ms: u64) -> Result<Appended, Discarded> {
        let context = self.prepare(meta, caller_timeout_ms)?;
        batch::check_condition(&self.cached.entity, self.request.input, meta).map_err(Discarded::Rejected)?;
        let step = self.decide(&context)?;
        let input = self.request.input;
        let removals = audit::admit(self.ctx, || audit::of_step(meta, &self.cached.entity, input, &step));
        self.append(step, removals.map_err(Discarded::Failed)?)
    }

    fn prepare(&mut self, meta: &MetaView, caller_timeout_ms: u64) -> Result<StepContext<'a>, Discarded> {
        let StepRequest {
            input,
            now,
            namespace,
            settings,
            ..
        } = self.request;
        // A held cluster sends no messages. Actions stay buffered, where a pause or a deletion still stops them.
        let schedule_starts_max = if meta.is_held() {
            0
        } else {
            memory::schedule_starts_max(&self.ctx.memory, &self.cached.entity, input)
        };
        let context = StepContext {
            now,
            seed: self.ctx.entropy.next(),
            limits: &settings.core,
            namespace: &namespace.for_machine,
            namespaces: self.lookup,
            caller_timeout_ms,
            schedule_starts_max,
            feature_level: self.proposer.raise_feature_level(meta.cluster.feature_level),
            request_id_version: meta
                .cluster
                .restore
                .as_ref()
                .map_or(0, |restore| restore.request_id_version),
        };
        // Rows store only the namespace id, and deleting a namespace changes its name.
        if self.cached.entity.id.namespace != namespace.record.name {
            self.cached.entity.id.namespace.clone_from(&namespace.record.name);
        }
        match self.cached.quarantine_reason() {
            Some(reason) if Properties::of(input).class != Class::EndsQuarantine => {
                Err(Discarded::Failed(CallError::Quarantined(reason.to_string())))
            }
            Some(_) | None => Ok(context),
        }
    }

    fn decide(&mut self, context: &StepContext<'_>) -> Result<Step, Discarded> {
        let StepRequest { mode, id, input, .. } = self.request;
        let mut step = self.guarded_step(context)?;
        if mode == StepMode::SoftStartOnly && !soft::is_soft_start(&step) {
            return Err(Discarded::Failed(CallError::Busy));
        }
        self.ctx.open_circuits.mark_blocked(&id.namespace_id, &mut step.reply);
        self.ready.charge(step.work);
        if self.lookup.missed() && !self.passed_barrier {
            return Err(Discarded::Failed(CallError::StaleMetadata));
        }
        match memory::check_pinning(&self.ctx.memory, &self.cached.entity, input, &step) {
            Ok(()) => Ok(step),
            Err(exhausted) => Err(Discarded::Rejected(exhausted.into())),
        }
    }
}

fn closes_task(attributes: Option<&Attributes>) -> bool {
    matches!(
        attributes,
        Some(
            Attributes::WorkflowTaskCompletedEventAttributes(_)
                | Attributes::WorkflowTaskFailedEventAttributes(_)
                | Attributes::WorkflowTaskTimedOutEventAttributes(_)
                | Attributes::WorkflowTaskScheduledEventAttributes(_)
                | Attributes::WorkflowExecutionCompletedEventAttributes(_)
                | Attributes::WorkflowExecutionFailedEventAttributes(_)
                | Attributes::WorkflowExecutionTimedOutEventAttributes(_)
                | Attributes::WorkflowExecutionCanceledEventAttributes(_)
                | Attributes::WorkflowExecutionTerminatedEventAttributes(_)
                | Attributes::WorkflowExecutionContinuedAsNewEventAttributes(_)
        )
    )
}

fn is_speculative(entity: &Entity) -> bool {
    entity.current().is_some_and(|run| run.speculative.is_some())
}

fn soft_start(entity: &Entity) -> Option<&machine::SoftStart> {
    entity.current()?.soft_start.as_ref()
}

fn is_another_run(before: &Entity, now: &Entity) -> bool {
    let run = |entity: &Entity| entity.record.as_ref().map(|record| record.current_run_id.clone());
    run(before) != run(now)
}
