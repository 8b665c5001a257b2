//! A decision in the making: a working copy of the chain that collects what it does.
//!
//! # Contract
//! Dropping a draft is the rollback. Whoever changes a run calls [`Draft::begin_transition`] first,
//! then [`Draft::add`] for events (their effect on state is folded in at once) and [`Draft::run_mut`]
//! for what no event tells, then [`Draft::finish`], which computes the rows.
//!
//! | call | for |
//! |---|---|
//! | `find`, `find_running`, `run`, `current` | looking up runs |
//! | `begin_transition` | before anything else is done to a run |
//! | `add`, `add_event`, `add_command_event` | events: classified, numbered or buffered, folded |
//! | `schedule_workflow_task` | after any event that a worker has to see |
//! | `send` | an outbox row to another chain |
//! | `new_id`, `new_run_id` | an id that nobody else has |
//! | `create_run` | a new run, which becomes the current one |
//! | `finish`, `reject`, `unchanged` | the step |
//!
//! # Depends on
//! `fold.rs` for the effect of events, `draft/buffer.rs` for the order in which buffered ones are
//! numbered, `draft/diff.rs` for the rows.

mod buffer;
mod diff;
mod search_types;
mod speculative;
mod task;
mod weight;

pub(crate) use task::{current_queue, normal_queue};
pub(crate) use weight::weight;

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cell::Cell;

use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::entity::{EntityId, Input, Rejection, Reply, Send};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::{Link, WorkflowExecution};
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::sdk::v1::UserMetadata;

use crate::activity::standalone;
use crate::context::StepContext;
use crate::entity::{Entity, ReceiptKey, Run, Schedule};
use crate::entity::{ids, tasks};
use crate::schedule::Missed;
use crate::time::UnixNanos;
use crate::workflow::new_run::NewRun;
use crate::workflow::update::UpdateStateChange;
use crate::workflow::{event, external_payloads, fold, terminate};
use crate::{Step, budget, reply};

pub(crate) struct Draft<'a> {
    before: &'a Entity,
    entity: Entity,
    ctx: &'a StepContext<'a>,
    /// What this step writes, by run.
    writing: BTreeMap<String, Writing>,
    purged: Vec<String>,
    forgets_counts: bool,
    ids_made: u64,
    /// The deadline row may move later: a wake found nothing due.
    rewrite_deadline: bool,
    /// A wake left work for a later step: the deadline row is written even if its time is unchanged.
    continues: bool,
    /// Work units spent so far.
    work: Cell<usize>,
    /// What became of updates.
    pub(crate) update_changes: Vec<UpdateStateChange>,
    /// Actions that the schedule left out.
    pub(crate) missed: Vec<Missed>,
}

/// What a step writes to the history of one run.
#[derive(Debug, Default)]
struct Writing {
    finished: Vec<Vec<HistoryEvent>>,
    batch: Vec<HistoryEvent>,
    /// Started event ids by scheduled (or initiated) event id, of start events numbered in this step.
    started_ids: BTreeMap<i64, i64>,
    /// What buffered events have left to do; finished with the next numbered event, or with the step.
    deferred: fold::Deferred,
}

impl<'a> Draft<'a> {
    pub fn new(before: &'a Entity, ctx: &'a StepContext<'a>) -> Self {
        Self {
            before,
            entity: before.clone(),
            ctx,
            writing: BTreeMap::new(),
            purged: Vec::new(),
            forgets_counts: false,
            ids_made: 0,
            rewrite_deadline: false,
            continues: false,
            work: Cell::new(0),
            update_changes: Vec::new(),
            missed: Vec::new(),
        }
    }

    // ------------------------------------------------------------ looking

    pub fn ctx(&self) -> &'a StepContext<'a> {
        self.ctx
    }

    pub fn now(&self) -> UnixNanos {
        self.ctx.now
    }

    pub fn id(&self) -> &EntityId {
        &self.entity.id
    }

    pub fn record(&self) -> Option<&record::Entity> {
        self.entity.record.as_ref()
    }

    pub fn entity(&self) -> &Entity {
        &self.entity
    }

    /// The run, when it is loaded.
    pub fn get(&self, run_id: &str) -> Option<&Run> {
        self.entity.runs.get(run_id).map(|run| &**run)
    }

    /// A run whose id came from [`Draft::find`] and the like.
    pub fn run(&self, run_id: &str) -> &Run {
        self.get(run_id).expect("run ids are taken from loaded runs")
    }

    /// Id of the run that a request means: the given one, or the current one when the run id is empty.
    pub fn find(&self, execution: Option<&WorkflowExecution>) -> Result<String, Rejection> {
        let execution = execution.ok_or_else(|| reply::invalid_argument("Execution is not set on request."))?;
        if execution.workflow_id.is_empty() {
            return Err(reply::invalid_argument("WorkflowId is not set on request."));
        }
        self.find_run(&execution.run_id)
    }

    /// As [`Draft::find`], for requests that may name the chain of runs instead of a run: then the
    /// current run is meant, and [`Draft::belongs_to_chain`] says whether it is one of them.
    pub fn find_of_entity(
        &self,
        execution: Option<&WorkflowExecution>,
        first_run_id: &str,
    ) -> Result<String, Rejection> {
        if first_run_id.is_empty() {
            return self.find(execution);
        }
        // A run that is named besides does not count, and is not loaded for this.
        let execution = execution.cloned().map(|execution| WorkflowExecution { run_id: String::new(), ..execution });
        self.find(execution.as_ref())
    }

    pub fn belongs_to_chain(&self, run_id: &str, first_run_id: &str) -> bool {
        first_run_id.is_empty() || self.run(run_id).started.first_execution_run_id == first_run_id
    }

    /// Id of the run, or of the current one when the id is empty.
    pub fn find_run(&self, run_id: &str) -> Result<String, Rejection> {
        if !run_id.is_empty() && !ids::is_uuid(run_id) {
            return Err(reply::invalid_argument("Invalid RunId."));
        }
        let wanted = match (run_id, self.record()) {
            ("", Some(record)) => record.current_run_id.as_str(),
            (run_id, _) => run_id,
        };
        match self.get(wanted) {
            Some(run) => Ok(run.id.clone()),
            None => Err(match self.id().kind() {
                EntityKind::Workflow | EntityKind::Schedule => reply::workflow_not_found(&self.id().encoded_id, run_id),
                EntityKind::Activity => standalone::not_found(self.id()),
            }),
        }
    }

    /// As [`Draft::find`], for what only an open run takes.
    pub fn find_running(&self, execution: Option<&WorkflowExecution>) -> Result<String, Rejection> {
        let run_id = self.find(execution)?;
        if self.run(&run_id).is_running() {
            return Ok(run_id);
        }
        Err(match self.id().kind() {
            EntityKind::Workflow | EntityKind::Schedule => reply::workflow_completed(),
            EntityKind::Activity => standalone::not_found(self.id()),
        })
    }

    // ------------------------------------------------------------ changing

    /// Opens a transition of the run: counts it, and makes a soft start durable, so that whatever is
    /// added next comes after it. Calling it again in the same step does nothing.
    pub fn begin_transition(&mut self, run_id: &str) {
        if self.writing.contains_key(run_id) {
            return;
        }
        self.writing.insert(run_id.to_string(), Writing::default());
        self.raw_run_mut(run_id).head.transitions += 1;
        self.write_speculative_task(run_id);
        self.persist_task_start(run_id);
    }

    /// Before something is noted on a closed run: its transitions are over, and listings tell their number.
    pub fn begin_note(&mut self, run_id: &str) {
        if self.run(run_id).is_running() {
            self.begin_transition(run_id);
        } else {
            self.begin_quietly(run_id);
        }
    }

    /// Before a change that nobody is told of: it is not counted.
    pub fn begin_quietly(&mut self, run_id: &str) {
        self.writing.entry(run_id.to_string()).or_default();
    }

    /// The run, to be changed in ways that no event tells.
    pub fn run_mut(&mut self, run_id: &str) -> &mut Run {
        debug_assert!(self.writing.contains_key(run_id), "begin_transition comes first");
        self.raw_run_mut(run_id)
    }

    /// Whether the run was open before this step.
    pub fn was_running(&self, run_id: &str) -> bool {
        self.before.runs.get(run_id).is_none_or(|run| run.is_running())
    }

    /// The run without a transition: only for what is in memory alone (soft starts, updates).
    pub fn soft_mut(&mut self, run_id: &str) -> &mut Run {
        self.raw_run_mut(run_id)
    }

    fn raw_run_mut(&mut self, run_id: &str) -> &mut Run {
        Arc::make_mut(self.entity.runs.get_mut(run_id).expect("run ids are taken from loaded runs"))
    }

    /// Adds an event that happens now. Returns its id, or 0 when it waits in the buffer.
    pub fn add(&mut self, run_id: &str, attributes: Attributes) -> i64 {
        self.add_event(run_id, event::new(self.ctx.now, attributes))
    }

    /// As [`Draft::add`], with the links of the request that caused it.
    pub fn add_linked(&mut self, run_id: &str, attributes: Attributes, links: &[Link]) -> i64 {
        self.add_event(run_id, HistoryEvent { links: links.to_vec(), ..event::new(self.ctx.now, attributes) })
    }

    /// As [`Draft::add`], with the user metadata of the command that caused it.
    pub fn add_command_event(
        &mut self,
        run_id: &str,
        attributes: Attributes,
        user_metadata: Option<&UserMetadata>,
    ) -> i64 {
        let event = HistoryEvent { user_metadata: user_metadata.cloned(), ..event::new(self.ctx.now, attributes) };
        self.add_event(run_id, event)
    }

    /// Adds an event made by [`event::new`].
    pub fn add_event(&mut self, run_id: &str, event: HistoryEvent) -> i64 {
        debug_assert!(self.run(run_id).is_running(), "nothing follows a close event");
        self.spend(budget::EVENT_WORK);
        match self.id().kind() {
            EntityKind::Activity => {
                standalone::note(self, run_id, event);
                0
            }
            EntityKind::Workflow | EntityKind::Schedule if event::is_buffered(event.event_type()) => {
                self.buffer(run_id, event);
                0
            }
            EntityKind::Workflow | EntityKind::Schedule => self.number(run_id, event),
        }
    }

    /// Gives the event the next id, folds it, and puts it at the end of the current batch.
    fn number(&mut self, run_id: &str, mut event: HistoryEvent) -> i64 {
        let limits = self.ctx.limits;
        let (run, writing) = self.parts(run_id);
        let id = run.head.next_event_id;
        run.head.next_event_id += 1;
        event.event_id = id;
        event.task_id = run.task_id(id);
        let batch_id = writing.batch.first().map_or(id, |first| first.event_id);
        fold::apply(run, &event, batch_id, limits, &mut writing.deferred);
        writing.deferred.finish(run);
        writing.batch.push(event);
        id
    }

    /// The run and what is written of it. The transition must have begun.
    fn parts(&mut self, run_id: &str) -> (&mut Run, &mut Writing) {
        let run = self.entity.runs.get_mut(run_id).expect("run ids are taken from loaded runs");
        if !self.writing.contains_key(run_id) {
            self.writing.insert(run_id.to_string(), Writing::default());
        }
        let writing = self.writing.get_mut(run_id).expect("it was just made sure of");
        (Arc::make_mut(run), writing)
    }

    /// Ends the current batch: readers never split one.
    pub fn end_batch(&mut self, run_id: &str) {
        let (run, writing) = self.parts(run_id);
        let Some(first) = writing.batch.first() else { return };
        run.head.last_batch_id = first.event_id;
        run.head.history_size += writing.batch.iter().map(buffer::encoded_len).sum::<i64>();
        for event in &writing.batch {
            external_payloads::count(&mut run.head, event);
        }
        writing.finished.push(core::mem::take(&mut writing.batch));
    }

    /// Events that this step has numbered for the run so far.
    pub fn new_events(&self, run_id: &str) -> impl Iterator<Item = &HistoryEvent> {
        self.writing.get(run_id).into_iter().flat_map(|w| w.finished.iter().flatten().chain(&w.batch))
    }

    /// An event of this step by its id.
    pub fn new_event(&self, run_id: &str, event_id: i64) -> Option<&HistoryEvent> {
        let writing = self.writing.get(run_id)?;
        // Ids are consecutive, within a batch and from one batch to the next.
        let ends_before = |batch: &Vec<HistoryEvent>| batch.last().is_none_or(|last| last.event_id < event_id);
        let batch = writing.finished.get(writing.finished.partition_point(ends_before)).unwrap_or(&writing.batch);
        batch.get(usize::try_from(event_id.checked_sub(batch.first()?.event_id)?).ok()?)
    }

    /// Puts a row into the outbox; returns its sequence, with which the answer will come.
    pub fn send(&mut self, run_id: &str, target: EntityId, input: Input) -> u64 {
        let record = self.record_mut();
        let sequence = record.next_send;
        record.next_send += 1;
        let send = Send { target: Some(target), run_id: run_id.to_string(), input: Some(input) };
        self.entity.sends.put(sequence, send);
        sequence
    }

    /// Sequences of the outbox rows that this step has written for the run.
    pub fn new_sends(&self, run_id: &str) -> impl Iterator<Item = u64> {
        let is_new = move |before: Option<&Send>, now: Option<&Send>| {
            before.is_none() && now.is_some_and(|send| send.run_id == run_id)
        };
        self.entity
            .sends
            .changes()
            .filter(move |(_, before, now)| is_new(*before, *now))
            .map(|(sequence, ..)| *sequence)
    }

    /// Takes a row out of the outbox.
    pub fn take_send(&mut self, sequence: u64) -> Option<Arc<Send>> {
        self.entity.sends.remove(&sequence)
    }

    pub fn forget_receipt(&mut self, key: &ReceiptKey) -> bool {
        self.entity.receipts.remove(key).is_some()
    }

    /// Takes everything out of the outbox, and forgets what was received.
    pub fn forget_messages(&mut self) {
        let sequences: Vec<u64> = self.entity.sends.iter().map(|(sequence, _)| *sequence).collect();
        for sequence in sequences {
            self.entity.sends.remove(&sequence);
        }
        let keys: Vec<ReceiptKey> = self.entity.receipts.iter().map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.entity.receipts.remove(&key);
        }
    }

    /// A fresh id (uuid version 4).
    pub fn new_id(&mut self) -> String {
        self.ids_made += 1;
        ids::uuid(self.ctx.seed, self.ids_made)
    }

    /// A random number below `end`; 0 when that is no positive number.
    pub fn random_below(&mut self, end: i64) -> i64 {
        self.ids_made += 1;
        ids::random_below(self.ctx.seed, self.ids_made, end)
    }

    /// A fresh id for a run (uuid version 7).
    pub fn new_run_id(&mut self) -> String {
        self.ids_made += 1;
        ids::run_id(self.ctx.now, self.ctx.seed, self.ids_made)
    }

    /// A new run with its first event written; it becomes the current run of the chain. A current run
    /// that is still open must have been closed in this step.
    pub fn create_run(&mut self, new: NewRun) {
        let NewRun { run_id, request_id, attributes, user_metadata, links } = new;
        let first_run_id = attributes.first_execution_run_id.clone();
        let event = event::new(self.ctx.now, Attributes::WorkflowExecutionStartedEventAttributes(attributes));
        let event = HistoryEvent { user_metadata, links, ..event };
        let run = fold::start::run(&run_id, &event, self.ctx.limits);
        let mut run = run.expect("the event was made with these attributes");
        run.head.transitions = 1;
        run.head.namespace_id.clone_from(&self.entity.id.namespace_id);
        run.head.task_id_base = self.last_task_id();
        if !request_id.is_empty() {
            let event_type = EventType::WorkflowExecutionStarted.into();
            run.head
                .request_ids
                .insert(request_id, record::RequestIdInfo { event_type, event_id: 1, ..Default::default() });
        }
        let record = self.record_mut();
        record.current_run_id.clone_from(&run_id);
        record.first_run_id = first_run_id;
        self.entity.runs.insert(run_id.clone(), Arc::new(run));
        self.writing.insert(run_id.clone(), Writing::default());
        self.number(&run_id, event);
    }

    /// The greatest task id that this workflow id has used. Call it after the current run has closed.
    pub fn last_task_id(&self) -> i64 {
        let recorded = self.record().map_or(0, |record| record.last_task_id);
        self.entity.current().map_or(0, Run::last_task_id).max(recorded)
    }

    /// Adds a run that has a history already, which is written as it is.
    pub fn insert_run(&mut self, mut run: Arc<Run>, batches: Vec<Vec<HistoryEvent>>) {
        Arc::make_mut(&mut run).head.namespace_id.clone_from(&self.entity.id.namespace_id);
        self.writing.insert(run.id.clone(), Writing { finished: batches, ..Writing::default() });
        self.entity.runs.insert(run.id.clone(), run);
    }

    /// See [`Row::ForgetCounts`].
    pub fn forget_counts(&mut self) {
        self.forgets_counts = true;
    }

    /// Removes every row of a run. Whatever this step wrote of it is forgotten, save what it sent.
    pub fn purge(&mut self, run_id: &str) {
        self.entity.runs.remove(run_id);
        self.writing.remove(run_id);
        self.purged.push(run_id.to_string());
        if let Some(record) = &mut self.entity.record
            && record.current_run_id == run_id
        {
            record.current_run_id.clear();
            record.first_run_id.clear();
            record.current_status = 0;
            record.current_start_time = None;
            record.quarantined.clear();
        }
    }

    /// The schedule, to be changed; `None` when the chain is none's.
    pub fn schedule_mut(&mut self) -> Option<&mut Schedule> {
        self.entity.schedule.as_mut()
    }

    /// Makes the chain a schedule's, or removes the schedule.
    pub fn set_schedule(&mut self, schedule: Option<Schedule>) {
        if schedule.is_some() {
            self.record_mut();
        }
        self.entity.schedule = schedule;
    }

    /// Says that nothing was due, so that the deadline row may move later.
    pub fn rewrite_deadline(&mut self) {
        self.rewrite_deadline = true;
    }

    /// Makes sure that the shell wakes the entity again for work that this wake leaves undone. The shell forgets a
    /// deadline once it has fired, and the remaining work may be due at the very same time.
    pub fn continue_later(&mut self) {
        self.continues = true;
    }

    /// Adds to [`Step::work`].
    pub fn spend(&self, work: usize) {
        self.work.set(self.work.get().saturating_add(work));
    }

    /// The chain's own record, made when there is none. A record that was removed and is made again
    /// never repeats an outbox sequence, since sequences begin with the time.
    pub fn record_mut(&mut self) -> &mut record::Entity {
        let now = self.ctx.now;
        self.entity.record.get_or_insert_with(|| record::Entity {
            next_send: u64::try_from(now).unwrap_or(0),
            ..record::Entity::default()
        })
    }

    // ------------------------------------------------------------ the step

    /// The same decision from the beginning: everything done so far is forgotten.
    pub fn restart(self) -> Self {
        Self { work: self.work, ..Self::new(self.before, self.ctx) }
    }

    /// The step that this draft has become. A run whose history or state grew beyond all limits is
    /// terminated instead.
    pub fn finish(mut self, reply: Reply) -> Step {
        let too_long = self.too_long();
        self.settle();
        let Some((run_id, reason)) = too_long.or_else(|| self.too_heavy()) else { return self.seal(reply) };
        let mut draft = self.restart();
        terminate::by_server(&mut draft, &run_id, reason);
        draft.settle();
        draft.seal(refused(reply, reason))
    }

    fn settle(&mut self) {
        self.close_transitions();
        let touched: Vec<String> = self.writing.keys().cloned().collect();
        for run_id in touched {
            self.end_updates(&run_id);
            let (run, writing) = self.parts(&run_id);
            writing.deferred.finish(run);
            fold::activity::note_changed_pauses(run);
        }
        self.record_search_types();
        self.weigh();
    }

    fn seal(mut self, reply: Reply) -> Step {
        let rows = self.rows();
        let offers = tasks::speculative_change(self.before, &self.entity);
        let work = self.work.get().saturating_add(rows.len() * budget::ROW_WORK);
        Step {
            next: Some(self.entity),
            rows,
            reply,
            offers,
            update_changes: self.update_changes,
            missed: self.missed,
            work,
        }
    }

    /// An open run that this step adds events to although its history is over a limit, and the termination reason.
    ///
    /// A buffered event triggers the check but is not counted until it is flushed, as in Temporal 1.31. Persisting a
    /// workflow task start does not trigger it, because a read can cause that.
    fn too_long(&self) -> Option<(String, &'static str)> {
        let limits = self.ctx.limits;
        let goes_on = |event: &HistoryEvent| event.event_type() != EventType::WorkflowTaskStarted;
        let touched = self.writing.keys().filter_map(|run_id| Some((self.before.runs.get(run_id)?, self.get(run_id)?)));
        for (before, run) in touched.filter(|(_, run)| run.is_running()) {
            let buffered_any = run.head.next_arrival != before.head.next_arrival;
            if !buffered_any && !self.new_events(&run.id).any(goes_on) {
                continue;
            }
            if before.head.history_size > limits.history_bytes_max {
                return Some((run.id.clone(), "Workflow history size exceeds limit."));
            }
            if run.head.next_event_id - 1 > limits.history_events_max {
                return Some((run.id.clone(), "Workflow history count exceeds limit."));
            }
        }
        None
    }

    /// An open run that waits for too much, or writes too many events at once, and why it has to end.
    fn too_heavy(&self) -> Option<(String, &'static str)> {
        let limits = self.ctx.limits;
        let known = self.writing.keys().filter(|run_id| self.before.runs.contains_key(*run_id));
        for run in known.filter_map(|run_id| self.get(run_id)).filter(|run| run.is_running()) {
            if run.head.state_bytes > limits.state_bytes_max {
                return Some((run.id.clone(), "Workflow mutable state size exceeds limit."));
            }
            if self.batch_bytes(&run.id) > limits.transaction_bytes_max {
                return Some((run.id.clone(), "Transaction size exceeds limit."));
            }
        }
        None
    }

    /// A user's mistake: nothing changes.
    pub fn reject(self, rejection: Rejection) -> Step {
        self.unchanged(reply::rejected(rejection))
    }

    /// Answers without changing anything.
    pub fn unchanged(self, reply: Reply) -> Step {
        Step { work: self.work.get(), ..Step::unchanged(reply) }
    }
}

/// The answer when the run was terminated instead: nothing that was asked for is done, and this is why.
fn refused(reply: Reply, reason: &str) -> Reply {
    let rejection = reply::invalid_argument(reason);
    match reply.kind {
        Some(Kind::WorkflowTaskCompleted(mut completed)) => {
            completed.next = None;
            completed.eager_activities = Vec::new();
            completed.another_task = false;
            completed.failed = Some(rejection);
            reply::of(Kind::WorkflowTaskCompleted(completed))
        }
        _ => reply::rejected(rejection),
    }
}
