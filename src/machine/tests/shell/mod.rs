//! An in-memory substitute for a shard. It stores rows, delivers outbox messages, wakes entities, and checks the
//! invariants after every step.
//!
//! # Contract
//! After each step:
//! - [`check`] passes.
//! - Loading the stored rows yields the entity that the step returned.
//! - Folding the stored history yields the same state.
//! - If the step returned no rows, the stored state is unchanged.

#![allow(dead_code, reason = "each test binary uses a different part of the shell")]
#![allow(clippy::indexing_slicing, reason = "a panic fails the test")]

pub mod compare;
mod copies;
pub mod lookup;
pub mod print;
mod staging;
pub mod store;

use std::collections::BTreeMap;

use bristlecone_machine::entity::load::{Loader, runs_needed};
use bristlecone_machine::entity::row::TaskKey;
use bristlecone_machine::entity::{ReceiptKey, cold};
use bristlecone_machine::schedule::Missed;
use bristlecone_machine::{
    Deadlines, Entity, Limits, Namespace, Row, StepContext, UpdateStateChange, check, deadline, step,
};
use bristlecone_proto::ErrorMessage;
use bristlecone_proto::entity::delivery_blocked::Obstacle;
use bristlecone_proto::entity::{
    DeliveryBlocked, DropReceipt, EntityId, Input, Origin, OutboxReply, Reply, RunHistory, input, reply,
};
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::{Message, record};

use store::Store;

pub const SECOND: i64 = 1_000_000_000;
/// 2026-01-01T00:00:00Z.
pub const START: i64 = 1_767_225_600 * SECOND;

const OTHER: &str = "other/";

/// Holds all entities, by workflow id. Ids in the namespace `other` have the prefix `other/`.
#[derive(Debug)]
pub struct Shell {
    pub now: i64,
    pub limits: Limits,
    pub namespace: Namespace,
    pub lookup: lookup::Lookup,
    pub caller_timeout_ms: u64,
    pub schedule_starts_max: usize,
    inputs: u128,
    entities: BTreeMap<String, EntitySlot>,
}

#[derive(Debug)]
struct EntitySlot {
    entity: Entity,
    store: Store,
    /// Tasks that are offered from memory and have no rows.
    offers: BTreeMap<TaskKey, record::Task>,
}

/// The result of a step.
#[derive(Debug)]
pub struct Outcome {
    pub rows: Vec<Row>,
    pub reply: Reply,
    pub offers: Vec<(TaskKey, Option<record::Task>)>,
    pub update_changes: Vec<UpdateStateChange>,
    pub missed: Vec<Missed>,
    pub exceeded_limits: Vec<ErrorMessage>,
    pub changed: bool,
    pub deadlines: Deadlines,
}

impl Default for Shell {
    fn default() -> Self {
        let search_attributes = [("Word", 2), ("Number", 3), ("Words", 7)];
        Self {
            now: START,
            limits: Limits::default(),
            namespace: Namespace {
                id: "namespace-id".into(),
                name: "default".into(),
                search_attributes: search_attributes.map(|(name, kind)| (name.to_string(), kind)).into(),
                retention: 3 * 24 * 3_600 * SECOND,
                ..Namespace::default()
            },
            lookup: lookup::Lookup::default(),
            caller_timeout_ms: 0,
            schedule_starts_max: usize::MAX,
            inputs: 0,
            entities: BTreeMap::new(),
        }
    }
}

impl Shell {
    /// Sends an input to an entity, applies the resulting rows and checks the invariants.
    pub fn send(&mut self, workflow_id: &str, input: Input) -> Outcome {
        self.inputs += 1;
        let slot = self
            .entities
            .entry(workflow_id.to_string())
            .or_insert_with(|| EntitySlot {
                entity: Entity::new(entity_id(workflow_id)),
                store: Store::default(),
                offers: BTreeMap::new(),
            });
        let needed = runs_needed(&input, slot.entity.record.as_ref());
        slot.load(&needed);
        let look_up = |(run_id, id): (String, _)| {
            let row = slot.store.cold_row(&run_id, &id);
            (run_id, id, row)
        };
        let lookups = cold::missing(&slot.entity, &input).into_iter().map(look_up).collect();
        cold::insert(&mut slot.entity, lookups);
        let other = Namespace {
            id: "other-namespace-id".into(),
            name: "other".into(),
            ..Namespace::default()
        };
        let ctx = StepContext {
            now: bristlecone_proto::time::RealTime(self.now),
            seed: self.inputs,
            limits: &self.limits,
            namespace: if workflow_id.starts_with(OTHER) {
                &other
            } else {
                &self.namespace
            },
            namespaces: &self.lookup,
            caller_timeout_ms: self.caller_timeout_ms,
            schedule_starts_max: self.schedule_starts_max,
            feature_level: bristlecone_proto::FEATURE_LEVEL_MAX,
            request_id_version: 0,
        };
        let step = step(&slot.entity, &input, &ctx);
        let changed = step.next.is_some();
        for (key, task) in &step.offers {
            match task {
                Some(task) => drop(slot.offers.insert(key.clone(), task.clone())),
                None => assert!(slot.offers.remove(key).is_some(), "no such offer: {key:?}"),
            }
        }
        assert!(
            changed || step.rows.is_empty(),
            "rows without a change: {:?}",
            step.rows
        );
        if let Some(mut next) = step.next {
            next.settle();
            slot.store.apply(&step.rows);
            slot.entity = next;
        }
        if let Err(violation) = check(&slot.entity) {
            panic!(
                "{violation:?}\nafter {input:?}\nrows {:#?}\nentity {:#?}",
                step.rows, slot.entity
            );
        }
        slot.verify(&self.limits);
        Outcome {
            rows: step.rows,
            reply: step.reply,
            offers: step.offers,
            update_changes: step.update_changes,
            missed: step.missed,
            exceeded_limits: step.exceeded_limits,
            changed,
            deadlines: deadline(&slot.entity),
        }
    }

    /// Simulates a leader failover by dropping all state that is only in memory.
    pub fn fail_over(&mut self) {
        for slot in self.entities.values_mut() {
            let mut loader = Loader::new(slot.entity.id.clone());
            slot.store.entity_rows().into_iter().for_each(|row| loader.row(row));
            slot.entity = loader.finish();
            slot.offers.clear();
        }
    }

    /// Returns the sender, sequence number and target of every pending outbox message.
    pub fn outbox(&self) -> Vec<(String, u64, String)> {
        let of = |(workflow_id, slot): (&String, &EntitySlot)| -> Vec<_> {
            let sends = slot.entity.sends.iter();
            sends
                .map(|(sequence, send)| {
                    let target = send.target.as_ref().map_or_default(name_of);
                    (workflow_id.clone(), *sequence, target)
                })
                .collect()
        };
        self.entities.iter().flat_map(of).collect()
    }

    /// Delivers one outbox message, and returns its target and the outcome there.
    pub fn deliver(&mut self, sender: &str, sequence: u64) -> (String, Outcome) {
        let send = self.entities[sender]
            .entity
            .sends
            .get(&sequence)
            .expect("a pending message")
            .clone();
        let target = name_of(&send.target.expect("a message has a target"));
        let origin = Origin {
            sender: Some(entity_id(sender)),
            sequence,
            ..Origin::default()
        };
        let mut input = Input {
            origin: Some(origin),
            ..send.input.expect("a message has an input")
        };
        if let Some(input::Kind::Reset(reset)) = &mut input.kind {
            let execution = reset
                .request
                .as_ref()
                .and_then(|request| request.workflow_execution.clone());
            reset.runs = self.histories(&target, &execution.unwrap_or_default().run_id);
        }
        let mut outcome = self.send(&target, input);
        if let Some(reply::Kind::ChildOutcome(child)) = &mut outcome.reply.kind {
            let mut events = self.entities[&target]
                .store
                .batches(&child.run_id)
                .into_iter()
                .flatten();
            let close_event = events.find(|event| event.event_id == child.close_event_id);
            child.close_event = close_event.unwrap_or_default().encode_to_vec().into();
        }
        (target, outcome)
    }

    /// Delivers a reply to the sender of an outbox message. If that completes the message, drops the receipt.
    pub fn deliver_reply(&mut self, sender: &str, sequence: u64, target: &str, reply: Reply) -> Outcome {
        let run_id = self.entities[sender]
            .entity
            .sends
            .get(&sequence)
            .map_or_default(|send| send.run_id.clone());
        let reply_message = OutboxReply {
            sequence,
            run_id,
            reply: Some(reply.into()),
        };
        let outcome = self.send(sender, of(input::Kind::OutboxReply(reply_message)));
        if self.entities[sender].entity.sends.get(&sequence).is_none() {
            let drop_receipt = DropReceipt {
                sender: Some(entity_id(sender)),
                sequence,
            };
            self.send(target, of(input::Kind::DropReceipt(drop_receipt)));
        }
        outcome
    }

    /// Tells the sender of an outbox message that it cannot be delivered.
    pub fn report_blocked(&mut self, sender: &str, sequence: u64, obstacle: Obstacle) -> Outcome {
        let run_id = self.entities[sender]
            .entity
            .sends
            .get(&sequence)
            .map(|send| send.run_id.clone());
        let run_id = run_id.unwrap_or_default();
        let message = "over the quota".into();
        let report = DeliveryBlocked {
            sequence,
            run_id,
            obstacle: obstacle.into(),
            message,
        };
        self.send(sender, of(input::Kind::DeliveryBlocked(report)))
    }

    /// Returns the entity with all of its runs loaded.
    pub fn with_all_runs(&self, workflow_id: &str) -> Option<Entity> {
        let slot = self.entities.get(workflow_id)?;
        let mut loader = Loader::onto(slot.entity.clone());
        for run_id in slot
            .store
            .run_ids()
            .iter()
            .filter(|id| !slot.entity.runs.contains_key(*id))
        {
            slot.store.run_rows(run_id).into_iter().for_each(|row| loader.row(row));
        }
        Some(loader.finish())
    }

    /// Returns the times at which the entity must be woken.
    pub fn deadlines(&self, workflow_id: &str) -> Deadlines {
        self.entity(workflow_id).map_or_default(deadline)
    }

    /// Returns whether the entity has a receipt for this outbox message.
    pub fn has_receipt(&self, workflow_id: &str, sender: &str, sequence: u64) -> bool {
        let EntityId {
            namespace_id,
            encoded_id: sender,
            ..
        } = entity_id(sender);
        let key = ReceiptKey {
            namespace_id,
            workflow_id: sender,
            sequence,
        };
        self.entity(workflow_id)
            .is_some_and(|entity| entity.receipts.contains(&key))
    }

    pub fn entity(&self, workflow_id: &str) -> Option<&Entity> {
        self.entities.get(workflow_id).map(|slot| &slot.entity)
    }

    pub fn store(&self, workflow_id: &str) -> Option<&Store> {
        self.entities.get(workflow_id).map(|slot| &slot.store)
    }

    /// Returns the tasks that are available to workers, both stored and in memory.
    pub fn offered(&self, workflow_id: &str) -> BTreeMap<TaskKey, record::Task> {
        let Some(slot) = self.entities.get(workflow_id) else {
            return BTreeMap::new();
        };
        let durable = slot.store.tasks.iter().map(|(key, task)| (key.clone(), task.clone()));
        durable.chain(slot.offers.clone()).collect()
    }

    /// Returns the histories of a run and its continue-as-new successors. An empty `run_id` means the current run.
    pub fn histories(&self, workflow_id: &str, run_id: &str) -> Vec<RunHistory> {
        let Some(slot) = self.entities.get(workflow_id) else {
            return Vec::new();
        };
        let current = slot.entity.record.as_ref().map_or("", |record| &record.current_run_id);
        let mut run_id = if run_id.is_empty() {
            current.to_string()
        } else {
            run_id.to_string()
        };
        let mut runs = Vec::new();
        while !run_id.is_empty() {
            let batches = slot.store.batches(&run_id);
            let last = batches
                .last()
                .and_then(|batch| batch.last())
                .and_then(|event| event.attributes.clone());
            let encoded = batches
                .into_iter()
                .map(|events| History { events }.encode_to_vec().into())
                .collect();
            let next = match last {
                Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(a)) => a.new_execution_run_id,
                _ => String::new(),
            };
            runs.push(RunHistory {
                run_id: std::mem::replace(&mut run_id, next),
                batches: encoded,
            });
        }
        runs
    }

    pub fn workflow_ids(&self) -> Vec<String> {
        self.entities.keys().cloned().collect()
    }
}

impl EntitySlot {
    /// Loads those of the runs that are not in memory yet.
    fn load(&mut self, run_ids: &[String]) {
        let missing: Vec<_> = run_ids.iter().filter(|id| self.entity.any_run(id).is_none()).collect();
        if missing.is_empty() {
            return;
        }
        let mut loader = Loader::onto(self.entity.clone());
        for run_id in missing {
            self.store.run_rows(run_id).into_iter().for_each(|row| loader.row(row));
        }
        self.entity = loader.finish();
    }

    /// Asserts that the in-memory state, the stored rows and the history agree.
    fn verify(&self, limits: &Limits) {
        let mut loader = Loader::new(self.entity.id.clone());
        self.store.entity_rows().into_iter().for_each(|row| loader.row(row));
        for run_id in self.entity.runs.keys() {
            self.store.run_rows(run_id).into_iter().for_each(|row| loader.row(row));
        }
        compare::assert_stored(&self.entity, &loader.finish());
        // A standalone activity's history records only its start, so it cannot be replayed. A copy that is being
        // continued may have applied buffered events that it does not have yet.
        for run in self
            .entity
            .runs
            .values()
            .filter(|run| run.head.standalone.is_none() && !run.head.is_unsettled)
        {
            compare::assert_replayed(run, &self.store.batches(&run.id), limits);
        }
        self.store.assert_derived(&self.entity);
    }
}

/// The inverse of [`entity_id`].
fn name_of(entity: &EntityId) -> String {
    let prefix = if entity.namespace_id == "other-namespace-id" {
        OTHER
    } else {
        ""
    };
    format!("{prefix}{}", entity.encoded_id)
}

pub fn entity_id(workflow_id: &str) -> EntityId {
    if let Some(workflow_id) = workflow_id.strip_prefix(OTHER) {
        let namespace_id = "other-namespace-id".into();
        let namespace = "other".into();
        return EntityId {
            namespace_id,
            encoded_id: workflow_id.into(),
            namespace,
        };
    }
    EntityId {
        namespace_id: "namespace-id".into(),
        encoded_id: workflow_id.into(),
        namespace: "default".into(),
    }
}

pub fn of(kind: input::Kind) -> Input {
    Input {
        kind: Some(kind),
        origin: None,
    }
}
