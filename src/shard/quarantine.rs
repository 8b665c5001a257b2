//! Isolates entities whose rows are corrupt, or whose steps fail or exceed a storage limit.
//!
//! # Contract
//! The reason is stored in the entity record and in an index that operators can list. A quarantined entity accepts only
//! a release or a deletion. It puts no load on the shard: it is not woken and its task rows are deleted, until a release
//! restores both. Its other rows are kept. Messages from other entities stay in their senders' outboxes.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bristlecone_machine::entity::row::TaskKey;
use bristlecone_machine::{self as machine, Entity, Row, reply};
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::node::QuarantinedWorkflow;
use bristlecone_proto::node::claim_result::Outcome;
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{Direction, Error, Read};

use super::actor::{Actor, EpochEndReason, Event, explicit_run, is_wake, reject};
use super::cache::CachedEntity;
use super::commit::PostCommit;
use super::erase::{ErasurePlan, Target};
use super::mailbox::{Body, ReplyTo, ShardMessage};
use super::{CallError, EntityKey};

/// Reasons are truncated to this length.
const REASON_BYTES_MAX: usize = 512;
/// Maximum number of quarantined entities listed in a shard's status. The rest are only counted.
const LISTED_MAX: usize = 100;

/// The corruption and quarantine state of a cached entity.
#[derive(Debug, Default)]
pub struct Faults {
    /// Why its rows could not be loaded. At most the entity record is then in memory.
    pub corrupt: Option<String>,
    /// The same for closed runs, by run id. They do not quarantine the entity.
    pub corrupt_runs: BTreeMap<String, String>,
    /// Whether the quarantine index has a row for the entity.
    is_indexed: bool,
    /// The plan for the next deletion. It is discarded when the entity changes.
    pub erasure: Option<Box<ErasurePlan>>,
}

/// A shard's quarantined entities.
#[derive(Debug, Clone, Default)]
pub struct Quarantined {
    /// The total number.
    pub count: u64,
    /// The first [`LISTED_MAX`], with namespace ids in place of names.
    pub first: Vec<QuarantinedWorkflow>,
}

/// Keeps at most one scan of the index in flight.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Recount {
    #[default]
    Idle,
    Running,
    /// The index changed during the scan.
    Outdated,
}

impl Faults {
    /// Returns the state of an entity that failed to load.
    pub fn corrupt(reason: String) -> Self {
        Self { corrupt: Some(reason), ..Self::default() }
    }

    /// Adds the faults found by a later read.
    pub fn merge(&mut self, found: Self) {
        self.corrupt = self.corrupt.take().or(found.corrupt);
        self.corrupt_runs.extend(found.corrupt_runs);
        self.is_indexed |= found.is_indexed;
    }

    /// Checks whether a newly loaded entity is in the quarantine index. Reads nothing for a healthy entity.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn look_up_index(&mut self, rows: &(impl Read + ?Sized), slot: Slot, entity: &Entity) -> Result<(), Error> {
        if self.corrupt.is_some() || stored_reason(entity).is_some() {
            self.is_indexed = rows.get(&index_key(slot, &entity.id.namespace_id, &entity.id.workflow_id))?.is_some();
        }
        Ok(())
    }
}

impl CachedEntity {
    /// Returns why the entity is quarantined, or `None` if it is not.
    pub fn quarantine_reason(&self) -> Option<&str> {
        self.faults.corrupt.as_deref().or_else(|| stored_reason(&self.entity))
    }
}

impl Actor {
    /// Handles a message that must not reach the state machine because its entity is quarantined or its run is corrupt.
    /// Returns any other message.
    pub fn screen(&mut self, key: &EntityKey, message: ShardMessage) -> Option<ShardMessage> {
        let Some(cached) = self.entities.loaded(key) else { return Some(message) };
        if let Some(reason) = cached.quarantine_reason().map(str::to_string) {
            // The corruption was only just found, or the quarantine predates the index.
            if !cached.faults.is_indexed {
                self.quarantine(key, &reason);
            }
            return self.screen_quarantined(key, message, reason);
        }
        if let Body::Input { input, .. } = &message.body
            && let Some(Kind::Quarantine(request)) = &input.kind
        {
            let error = cached.entity.record.is_some().then(|| self.quarantine(key, &request.reason));
            reject(message, error.unwrap_or(CallError::Busy));
            return None;
        }
        if cached.faults.corrupt_runs.is_empty() {
            return Some(message);
        }
        let Some(reason) =
            explicit_run(&message.body).and_then(|run_id| cached.faults.corrupt_runs.get(&run_id).cloned())
        else {
            return Some(message);
        };
        match &message.body {
            body if Target::of_deletion(body).is_some() || Target::of_purge(body).is_some() => self.erase(key, message),
            // Internal messages treat a corrupt closed run as if it were deleted.
            Body::Input { input, respond }
                if input.origin.as_ref().is_some_and(|origin| origin.batch_job == 0)
                    || !matches!(respond, ReplyTo::Caller(_)) =>
            {
                return Some(message);
            }
            _ => reject(message, CallError::Quarantined(reason)),
        }
        None
    }

    fn screen_quarantined(&mut self, key: &EntityKey, message: ShardMessage, reason: String) -> Option<ShardMessage> {
        let cached = self.entities.loaded(key)?;
        let is_corrupt = cached.faults.corrupt.is_some();
        if let Some(target) = Target::of_deletion(&message.body) {
            // Prefer the state machine, because it notifies parents and children.
            let core_finds_it =
                cached.entity.current().is_some() || cached.entity.schedule.is_some() || target.names_a_run();
            let names_corrupt_run =
                explicit_run(&message.body).is_some_and(|run| cached.faults.corrupt_runs.contains_key(&run));
            if core_finds_it && !is_corrupt && !names_corrupt_run && cached.faults.erasure.is_none() {
                return Some(message);
            }
            self.erase(key, message);
            return None;
        }
        match message.body {
            Body::Input { respond: ReplyTo::Claim(claim), .. } if claim.task.query_id == 0 => {
                self.remove_tasks(key, vec![claim.task_key()]);
                self.pending.defer(PostCommit::Claim { claim, outcome: Outcome::Stale, delivery: None });
            }
            Body::Input { input, respond: ReplyTo::Caller(respond) }
                if is_corrupt && matches!(input.kind, Some(Kind::Release(_))) =>
            {
                let message = format!("the workflow cannot be released, only deleted: {reason}");
                self.pending.reply(respond, reply::rejected(reply::failed_precondition(message)));
            }
            Body::Input { ref input, .. } if matches!(input.kind, Some(Kind::Release(_))) => return Some(message),
            Body::Input { respond: ReplyTo::Claim(_), .. }
            | Body::AnswerQuery { .. }
            | Body::QueryEvent { .. }
            | Body::Repair { .. } => return Some(message),
            _ => {
                self.waking = self.waking.saturating_sub(usize::from(is_wake(&message.body)));
                reject(message, CallError::Quarantined(reason));
            }
        }
        None
    }

    /// Quarantines an entity that is in memory. Returns the error for its callers.
    pub fn quarantine(&mut self, key: &EntityKey, reason: &str) -> CallError {
        let reason = reason.get(..reason.floor_char_boundary(REASON_BYTES_MAX)).unwrap_or_default();
        let error = CallError::Quarantined(reason.to_string());
        let limits = self.batch_limits();
        let Some(cached) = self.entities.loaded(key).filter(|cached| !cached.faults.is_indexed) else { return error };
        tracing::error!(
            namespace_id = key.namespace_id(),
            workflow = key.workflow_id(),
            reason,
            "workflow quarantined"
        );
        metrics::counter!("workflow_quarantines").increment(1);
        let (batch, slot) = (&mut self.pending.rows, key.slot());
        let (savepoint, start) = (batch.savepoint(), batch.bytes_len());
        batch.put(&index_key(slot, key.namespace_id(), key.workflow_id()), reason.as_bytes());
        // An own row that cannot be decoded is left as it is: it quarantines the entity at every load.
        if cached.entity.record.is_some() || cached.faults.corrupt.is_none() {
            let record = cached.entity.record.get_or_insert_default();
            reason.clone_into(&mut record.quarantined);
            batch.put_row(slot, &Key::entity(key.namespace_id(), key.workflow_id(), keys::EntityRow::Record), record);
        }
        if let Err(error) = limits.check(batch, start) {
            tracing::error!(%error, "the quarantine cannot be stored; it lasts while the workflow is in memory");
            batch.roll_back(savepoint);
        }
        cached.faults.is_indexed = true;
        cached.in_flight = true;
        cached.drop_unwritten_state(&error);
        let tasks = machine::waiting_tasks(&cached.entity).into_iter().map(|(task, _)| task).collect();
        self.remove_tasks(key, tasks);
        self.reweigh(key, 0, 0);
        self.deadlines.set_soft(key, None);
        self.pending.touched.push(key.clone());
        self.pending.defer(PostCommit::CountQuarantined);
        error
    }

    /// Ends the quarantine of an entity that the batch releases or deletes, and resumes its timers and messages.
    pub fn quarantine_ended(&mut self, key: &EntityKey) {
        let now = self.now();
        let Some(cached) = self.entities.loaded(key) else { return };
        cached.faults.is_indexed = false;
        self.pending.rows.delete(&index_key(key.slot(), key.namespace_id(), key.workflow_id()));
        self.pending.defer(PostCommit::CountQuarantined);
        self.deadlines.retry_at(key, now);
        self.outbox.resend_all(key);
        for (sequence, send) in cached.entity.sends.iter() {
            self.outbox.added(key, *sequence, send.clone());
        }
    }

    /// Deletes task rows, which would otherwise permanently occupy their queue's offer window.
    fn remove_tasks(&mut self, key: &EntityKey, tasks: Vec<TaskKey>) {
        let limits = self.batch_limits();
        let Some(cached) = self.entities.loaded(key) else { return };
        let rows: Vec<Row> = tasks.iter().map(|task| Row::Task { key: task.clone(), task: None }).collect();
        // If they do not fit into this batch, each is deleted when it is claimed.
        if limits.append(key.slot(), &cached.entity, &rows, &mut self.pending.rows).is_ok() {
            for task in &tasks {
                self.backlog.on_row(key.namespace_id(), task, None);
            }
        }
    }

    /// Has a reader task scan the index of quarantined entities, for the shard's status.
    pub fn count_quarantined(&mut self) {
        if self.recount != Recount::Idle {
            self.recount = Recount::Outdated;
            return;
        }
        self.recount = Recount::Running;
        let slots = self.slots.clone();
        self.read_rows(move |store| Event::Quarantined(scan_index(store, slots)));
    }

    pub fn quarantined_counted(&mut self, found: Result<Quarantined, Error>) -> Result<(), EpochEndReason> {
        if std::mem::take(&mut self.recount) == Recount::Outdated {
            self.count_quarantined();
        }
        self.monitor.set_quarantined(found.map_err(|error| self.storage(&error))?);
        Ok(())
    }
}

impl CachedEntity {
    /// Fails waiting callers and drops unpersisted state, as a failover would. Otherwise a quarantined entity could
    /// never be evicted.
    fn drop_unwritten_state(&mut self, error: &CallError) {
        let queries = self.queries.drain(..).map(|query| query.respond);
        let updates = self.updates.drain(..).map(super::updates::WaitingUpdate::into_respond);
        for respond in queries.chain(updates).chain(self.waiters.drain(..).map(|waiter| waiter.respond)) {
            // The caller may have stopped waiting.
            drop(respond.send(Err(error.clone())));
        }
        for run in self.entity.runs.values_mut().map(Arc::make_mut) {
            (run.soft_start, run.speculative) = (None, None);
            run.admitted.clear();
        }
    }
}

fn stored_reason(entity: &Entity) -> Option<&str> {
    entity.record.as_ref().map(|record| record.quarantined.as_str()).filter(|reason| !reason.is_empty())
}

fn index_key(slot: Slot, namespace_id: &str, workflow_id: &str) -> Vec<u8> {
    Key::Quarantine { namespace: Id::new(namespace_id), workflow: workflow_id.into() }.encode(slot)
}

fn scan_index(rows: &(impl Read + ?Sized), slots: Range<Slot>) -> Result<Quarantined, Error> {
    let mut found = Quarantined::default();
    let mut cursor = rows.cursor(&keys::slot_range(slots.start, slots.end))?;
    for slot in slots {
        cursor.scan(&keys::quarantined(slot), Direction::Forward, &mut |key, reason| {
            found.count += 1;
            if found.first.len() < LISTED_MAX
                && let Ok((_, Key::Quarantine { namespace, workflow })) = Key::parse(key)
            {
                found.first.push(QuarantinedWorkflow {
                    namespace: namespace.to_string(),
                    workflow_id: workflow.into_owned(),
                    reason: String::from_utf8_lossy(reason).into_owned(),
                });
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(found)
}
