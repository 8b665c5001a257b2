//! Verifies a slot's visibility rows against the runs they describe. Backs `bristlecone visibility`.
//!
//! # Contract
//! An audit reads one slot at a single point in time and changes nothing. A run's visibility rows are derived from the
//! run alone, so any difference is a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bristlecone_machine::{run_visibility, schedule_visibility};
use bristlecone_proto::Message;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::VisibilityFaults;
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_storage::state::keys::{self, EntityRow, Id, Key, RunRow, Slot};
use bristlecone_storage::state::{Direction, Error, Read};
use bytes::Bytes;

use super::index;
use crate::loader::{self, LoadError};

/// Maximum number of suspects per audit, and of stray index rows per suspect.
const SUSPECTS_MAX: usize = 1_000;

/// The result of auditing one slot.
#[derive(Debug, Default, PartialEq)]
pub struct Audit {
    /// Number of runs checked, and of faults by kind.
    pub faults: VisibilityFaults,
    /// The runs to reindex. Limited to 1,000, so audit again after reindexing them.
    pub suspects: Vec<Suspect>,
}

/// A run or schedule whose visibility rows need reindexing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Suspect {
    /// The namespace that holds the faulty rows.
    pub namespace_id: String,
    /// Empty if unknown.
    pub workflow_id: String,
    /// The run that the faulty rows refer to.
    pub run_id: String,
    /// Keys of index rows that may be stale. The reindex checks each one again.
    pub strays: Vec<Bytes>,
}

/// Audits one slot. `namespaces` holds the ids of all namespaces; a non-empty `only` restricts the audit to one.
///
/// # Errors
/// Fails if the store cannot be read. Corrupt runs are counted as `unreadable` instead.
pub fn audit(rows: &dyn Read, slot: Slot, namespaces: &[String], only: &str) -> Result<Audit, Error> {
    let mut auditor =
        Auditor { rows, slot, namespaces, only, faults: VisibilityFaults::default(), suspects: BTreeMap::new() };
    let mut counts = BTreeMap::new();
    for entity in auditor.schedules()? {
        auditor.check_schedule(&entity, &mut counts)?;
    }
    for run_id in auditor.runs()? {
        auditor.check_run(&run_id, &mut counts)?;
    }
    for namespace_id in auditor.wanted() {
        auditor.check_records(namespace_id)?;
        auditor.check_index(namespace_id)?;
        auditor.check_counts(namespace_id, &counts)?;
    }
    let Auditor { faults, suspects, .. } = auditor;
    let suspects = suspects.into_iter().map(|((namespace_id, run_id), (workflow_id, strays))| Suspect {
        namespace_id,
        workflow_id,
        run_id,
        strays,
    });
    Ok(Audit { faults, suspects: suspects.collect() })
}

/// Computes the visibility record that a run or schedule should have, or `None` if `entity` has no such run.
///
/// # Errors
/// Fails if the store cannot be read or the run's rows are corrupt.
pub fn expected(rows: &dyn Read, slot: Slot, entity: &EntityId, run_id: &str) -> Result<Option<Visibility>, LoadError> {
    if let Some((run, _)) = loader::run_in_any_namespace(rows, slot, entity, run_id)? {
        let is_listed = run.head.namespace_id == entity.namespace_id && !run.head.is_staged;
        return Ok(is_listed.then(|| run_visibility(entity, &run)));
    }
    let schedule = loader::entity(rows, slot, entity)?.schedule;
    let schedule = schedule.filter(|schedule| schedule.definition.run_id == run_id);
    Ok(schedule.map(|schedule| schedule_visibility(entity, &schedule)))
}

/// Reads a run's stored visibility record.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn record(rows: &dyn Read, slot: Slot, namespace_id: &str, run_id: &str) -> Result<Option<Visibility>, Error> {
    let key = Key::Visibility { namespace: Id::new(namespace_id), run: Id::new(run_id) };
    // Treat an undecodable record as missing, so that a reindex rewrites it.
    Ok(rows.get(&key.encode(slot))?.and_then(|record| Visibility::decode(record).ok()))
}

/// Run counts by encoded counter key.
pub type Counts = BTreeMap<Vec<u8>, i64>;

/// Adds a run to `counts`.
pub fn count(counts: &mut Counts, slot: Slot, namespace_id: &str, listed: &Visibility) {
    *counts.entry(index::counter(namespace_id, listed).encode(slot)).or_default() += 1;
}

/// Returns the namespace's counters that differ from `counts`, each with its correct value.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn wrong_counts(rows: &dyn Read, slot: Slot, namespace_id: &str, counts: &Counts) -> Result<Counts, Error> {
    let range = keys::run_counts(slot, namespace_id);
    let mut wrong: Counts =
        counts.iter().filter(|(key, _)| range.contains(key)).map(|(k, n)| (k.clone(), *n)).collect();
    rows.scan(&range, Direction::Forward, &mut |key, value| {
        let stored = value.try_into().map_or(i64::MIN, i64::from_le_bytes);
        if stored == wrong.get(key).copied().unwrap_or(0) {
            wrong.remove(key);
        } else {
            wrong.entry(key.to_vec()).or_insert(0);
        }
        ControlFlow::Continue(())
    })?;
    Ok(wrong)
}

struct Auditor<'a> {
    rows: &'a dyn Read,
    slot: Slot,
    namespaces: &'a [String],
    only: &'a str,
    faults: VisibilityFaults,
    /// The workflow id and possibly stale index keys, by namespace id and run id.
    suspects: BTreeMap<(String, String), (String, Vec<Bytes>)>,
}

impl<'a> Auditor<'a> {
    fn wanted(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let only = self.only;
        self.namespaces.iter().map(String::as_str).filter(move |id| only.is_empty() || *id == only)
    }

    fn suspect(&mut self, namespace_id: &str, workflow_id: &str, run_id: &str, stray: Option<&[u8]>) {
        let key = (namespace_id.to_owned(), run_id.to_owned());
        if self.suspects.len() >= SUSPECTS_MAX && !self.suspects.contains_key(&key) {
            return;
        }
        let (known, strays) = self.suspects.entry(key).or_default();
        if known.is_empty() {
            workflow_id.clone_into(known);
        }
        if strays.len() < SUSPECTS_MAX {
            strays.extend(stray.map(Bytes::copy_from_slice));
        }
    }

    fn runs(&self) -> Result<BTreeSet<String>, Error> {
        let mut runs = BTreeSet::new();
        self.rows.scan(&keys::runs(self.slot), Direction::Forward, &mut |key, _| {
            if let Ok((_, Key::Run { run, row: RunRow::Head })) = Key::parse(key) {
                runs.insert(run.to_string());
            }
            ControlFlow::Continue(())
        })?;
        Ok(runs)
    }

    fn schedules(&self) -> Result<Vec<EntityId>, Error> {
        let mut entities = Vec::new();
        for namespace_id in self.wanted() {
            let range = keys::entities_of_namespace(self.slot, namespace_id);
            self.rows.scan(&range, Direction::Forward, &mut |key, _| {
                if let Ok((_, Key::Entity { workflow, row: EntityRow::Schedule, .. })) = Key::parse(key) {
                    entities.push(entity_id(namespace_id, &workflow));
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(entities)
    }

    fn check_schedule(&mut self, entity: &EntityId, counts: &mut Counts) -> Result<(), Error> {
        match loader::entity(self.rows, self.slot, entity) {
            Ok(loaded) => {
                if let Some(schedule) = loaded.schedule {
                    let listed = schedule_visibility(entity, &schedule);
                    self.check_rows(entity, &listed, counts)?;
                }
                Ok(())
            }
            Err(LoadError::Store(error)) => Err(error),
            Err(LoadError::Corrupt(_)) => {
                self.faults.unreadable += 1;
                Ok(())
            }
        }
    }

    fn check_run(&mut self, run_id: &str, counts: &mut Counts) -> Result<(), Error> {
        let Some(entity) = self.owner(run_id)? else {
            self.faults.unreadable += u64::from(self.only.is_empty());
            return Ok(());
        };
        if !self.only.is_empty() && entity.namespace_id != self.only {
            return Ok(());
        }
        match loader::run_in_any_namespace(self.rows, self.slot, &entity, run_id) {
            Ok(Some((run, _))) if run.head.is_staged => Ok(()),
            Ok(Some((run, _))) => self.check_rows(&entity, &run_visibility(&entity, &run), counts),
            Err(LoadError::Store(error)) => Err(error),
            Ok(None) | Err(LoadError::Corrupt(_)) => {
                self.faults.unreadable += 1;
                Ok(())
            }
        }
    }

    /// Finds the entity that a run belongs to.
    fn owner(&self, run_id: &str) -> Result<Option<EntityId>, Error> {
        let Some(first) = self.rows.get(&Key::history(run_id, 1).encode(self.slot))? else { return Ok(None) };
        let first = History::decode(first).ok().and_then(|history| history.events.into_iter().next());
        let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) =
            first.and_then(|event| event.attributes)
        else {
            return Ok(None);
        };
        let (workflow_id, head) = (started.workflow_id, loader::head(self.rows, self.slot, run_id)?);
        if let Some(head) = head {
            return Ok(Some(entity_id(&head.namespace_id, &workflow_id)));
        }
        for entity in self.namespaces.iter().map(|namespace_id| entity_id(namespace_id, &workflow_id)) {
            if loader::owns(self.rows, self.slot, &entity, run_id)? {
                return Ok(Some(entity));
            }
        }
        Ok(None)
    }

    /// Compares the stored record and index rows of a run or schedule with the expected ones.
    fn check_rows(&mut self, entity: &EntityId, listed: &Visibility, counts: &mut Counts) -> Result<(), Error> {
        let EntityId { namespace_id, encoded_id: workflow_id, .. } = entity;
        self.faults.checked += 1;
        count(counts, self.slot, namespace_id, listed);
        let stored = record(self.rows, self.slot, namespace_id, &listed.run_id)?;
        let mut wrong = true;
        match &stored {
            None => self.faults.missing += 1,
            Some(stored) if stored != listed => self.faults.different += 1,
            Some(_) => wrong = false,
        }
        let index: Vec<Vec<u8>> =
            index::index_rows(namespace_id, &listed.run_id, listed).iter().map(|row| row.encode(self.slot)).collect();
        let keys: Vec<&[u8]> = index.iter().map(Vec::as_slice).collect();
        if self.rows.multi_get(&keys)?.iter().any(Option::is_none) {
            self.faults.unindexed += 1;
            wrong = true;
        }
        if wrong {
            self.suspect(namespace_id, workflow_id, &listed.run_id, None);
        }
        Ok(())
    }

    /// Finds visibility records whose run does not exist.
    fn check_records(&mut self, namespace_id: &str) -> Result<(), Error> {
        let mut records = Vec::new();
        self.rows.scan(&keys::visibility(self.slot, namespace_id), Direction::Forward, &mut |key, value| {
            if let Ok((_, Key::Visibility { run, .. })) = Key::parse(key) {
                let workflow_id = Visibility::decode(value).map(|record| record.workflow_id).unwrap_or_default();
                records.push((workflow_id, run.to_string()));
            }
            ControlFlow::Continue(())
        })?;
        for (workflow_id, run_id) in records {
            match expected(self.rows, self.slot, &entity_id(namespace_id, &workflow_id), &run_id) {
                Ok(Some(_)) | Err(LoadError::Corrupt(_)) => {}
                Ok(None) => {
                    self.faults.superfluous += 1;
                    self.suspect(namespace_id, &workflow_id, &run_id, None);
                }
                Err(LoadError::Store(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Finds index rows that do not match their run's record.
    fn check_index(&mut self, namespace_id: &str) -> Result<(), Error> {
        let mut strays = Vec::new();
        let mut failed = None;
        let all = keys::indexes(self.slot, namespace_id);
        self.rows.scan(&all, Direction::Forward, &mut |key, _| {
            match self.stray(namespace_id, key) {
                Ok(Some(stray)) => strays.push((stray, Bytes::copy_from_slice(key))),
                Ok(None) => {}
                Err(error) => failed = Some(error),
            }
            if failed.is_none() && strays.len() < SUSPECTS_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        if let Some(error) = failed {
            return Err(error);
        }
        for ((workflow_id, run_id), key) in strays {
            self.faults.misindexed += 1;
            self.suspect(namespace_id, &workflow_id, &run_id, Some(&key));
        }
        Ok(())
    }

    /// Returns the workflow id and run id of an index row that should not exist according to the run's record.
    fn stray(&self, namespace_id: &str, key: &[u8]) -> Result<Option<(String, String)>, Error> {
        let Ok((_, row)) = Key::parse(key) else { return Ok(None) };
        let Key::Index { run, .. } = &row else { return Ok(None) };
        let run_id = run.to_string();
        let Some(record) = record(self.rows, self.slot, namespace_id, &run_id)? else {
            return Ok(Some((String::new(), run_id)));
        };
        let is_expected = index::index_rows(namespace_id, &run_id, &record).contains(&row);
        Ok((!is_expected).then_some((record.workflow_id, run_id)))
    }

    fn check_counts(&mut self, namespace_id: &str, counts: &Counts) -> Result<(), Error> {
        let wrong = wrong_counts(self.rows, self.slot, namespace_id, counts)?;
        self.faults.miscounted += wrong.len() as u64;
        Ok(())
    }
}

/// Builds an entity id with an empty namespace name.
pub(crate) fn entity_id(namespace_id: &str, workflow_id: &str) -> EntityId {
    EntityId { namespace_id: namespace_id.to_owned(), encoded_id: workflow_id.to_owned(), namespace: String::new() }
}
