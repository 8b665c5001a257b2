//! Verifies a slot's visibility rows against the runs they describe. Backs `bristlecone visibility`, through
//! `routing/visibility/audit.rs`. This check is called an *audit*, and has nothing to do with the audit log. A run's
//! visibility rows are its *record*, its index rows, and the counters that include it (`index.rs`).
//!
//! # Contract
//! An audit reads part of one slot at a single point in time, and changes nothing. It recomputes each run's visibility
//! rows from the run, and reports any difference from the stored rows as a fault. Rows are visited in key order, so the
//! next audit can continue at the key where this audit stopped.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bristlecone_machine::{run_visibility, schedule_visibility};
use bristlecone_proto::Message;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::VisibilityFaults;
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_storage::state::keys::{self, EntityRow, Id, Key, RunRow, Slot};
use bristlecone_storage::state::{Direction, Error, KeyRange, Read};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::index;
use crate::loader::{self, LoadError};

/// The most records of a namespace in one slot whose index is compared as a whole. That takes a few seconds.
const CHECKSUMMED_RECORDS_MAX: usize = 400_000;

/// The namespaces and limits of an audit.
#[derive(Debug, Clone)]
pub struct Scope {
    /// The ids of all namespaces.
    pub namespaces: Vec<String>,
    /// The id of the only namespace to check, or empty for all.
    pub only: String,
    /// Index rows that were introduced after this version of the index may be missing without being a fault.
    pub index_version: u32,
    /// The audit ends after visiting this many rows. A namespace's counters in the slot are checked as a whole, and so
    /// is its index if that has no fault.
    pub rows_max: usize,
}

/// The result of an audit.
#[derive(Debug, Default, PartialEq)]
pub struct Audit {
    /// Number of runs checked, and of faults by kind.
    pub faults: VisibilityFaults,
    /// The runs to reindex.
    pub suspects: Vec<Suspect>,
    /// The ids of the namespaces whose counters disagree with their records.
    pub miscounted: Vec<String>,
    /// The first key that was not checked, or `None` if the audit reached the end of its range.
    pub next: Option<Bytes>,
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

/// Audits the rows in `range`, which is a part of `slot`.
///
/// # Errors
/// Fails if the store cannot be read. Corrupt runs are counted as `unreadable` instead.
pub fn audit(rows: &dyn Read, slot: Slot, range: &KeyRange, scope: &Scope) -> Result<Audit, Error> {
    let mut tables = vec![(keys::runs(slot), "")];
    for id in scope
        .namespaces
        .iter()
        .filter(|id| scope.only.is_empty() || **id == scope.only)
    {
        let of_namespace = [
            keys::entities_of_namespace,
            keys::visibility,
            keys::indexes,
            keys::run_counts,
        ];
        tables.extend(of_namespace.map(|table| (table(slot, id), id.as_str())));
    }
    tables.sort_by(|(a, _), (b, _)| a.start.cmp(&b.start));
    let mut auditor = Auditor {
        rows,
        slot,
        scope,
        faults: VisibilityFaults::default(),
        suspects: BTreeMap::new(),
    };
    let mut left = scope.rows_max;
    let mut miscounted = Vec::new();
    let mut next = None;
    for (table, namespace_id) in tables.into_iter().filter(|(table, _)| table.overlaps(range)) {
        if table == keys::run_counts(slot, namespace_id) {
            let (wrong, records) = wrong_counts(rows, slot, namespace_id)?;
            auditor.faults.miscounted += wrong.len() as u64;
            miscounted.extend((!wrong.is_empty()).then(|| namespace_id.to_owned()));
            left = left.saturating_sub(records);
            next = (left == 0).then_some(table.end);
        } else if table == keys::indexes(slot, namespace_id)
            && range.covers(&table)
            && let Some(records) = records_if_index_is_exact(rows, slot, namespace_id)?
        {
            left = left.saturating_sub(records);
            next = (left == 0).then_some(table.end);
        } else {
            let mut found = Vec::new();
            rows.scan(&table.within(range), Direction::Forward, &mut |key, _| {
                found.push(Bytes::copy_from_slice(key));
                if found.len() > left {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            })?;
            next = if found.len() > left { found.pop() } else { None };
            left -= found.len();
            found.iter().try_for_each(|key| auditor.check(namespace_id, key))?;
        }
        if next.is_some() {
            break;
        }
    }
    let Auditor { faults, suspects, .. } = auditor;
    let suspects = suspects
        .into_iter()
        .map(|((namespace_id, run_id), (workflow_id, strays))| Suspect {
            namespace_id,
            workflow_id,
            run_id,
            strays,
        });
    Ok(Audit {
        faults,
        suspects: suspects.collect(),
        miscounted,
        next,
    })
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
    let key = Key::Visibility {
        namespace: Id::new(namespace_id),
        run: Id::new(run_id),
    };
    // Treat an undecodable record as missing, so that a reindex rewrites it.
    Ok(rows
        .get(&key.encode(slot))?
        .and_then(|record| Visibility::decode(record).ok()))
}

/// Run counts by encoded counter key.
pub type Counts = BTreeMap<Vec<u8>, i64>;

/// Returns the namespace's counters that disagree with its records, each with its correct value, and the number of
/// those records.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn wrong_counts(rows: &dyn Read, slot: Slot, namespace_id: &str) -> Result<(Counts, usize), Error> {
    let mut wrong = Counts::new();
    let mut records = 0;
    rows.scan(
        &keys::visibility(slot, namespace_id),
        Direction::Forward,
        &mut |_, record| {
            if let Ok(record) = Visibility::decode(record) {
                *wrong
                    .entry(index::counter(namespace_id, &record).encode(slot))
                    .or_default() += 1;
            }
            records += 1;
            ControlFlow::Continue(())
        },
    )?;
    let range = keys::run_counts(slot, namespace_id);
    rows.scan(&range, Direction::Forward, &mut |key, value| {
        let stored = value.try_into().map_or(i64::MIN, i64::from_le_bytes);
        if stored == wrong.get(key).copied().unwrap_or(0) {
            wrong.remove(key);
        } else {
            wrong.entry(key.to_vec()).or_insert(0);
        }
        ControlFlow::Continue(())
    })?;
    Ok((wrong, records))
}

/// Returns the number of a namespace's records in the slot, if its index has exactly their rows. Comparing checksums
/// avoids looking up the record of each row. Returns `None` if the index differs, or if there are too many records to
/// compare at once.
fn records_if_index_is_exact(rows: &dyn Read, slot: Slot, namespace_id: &str) -> Result<Option<usize>, Error> {
    let mut checksum = 0;
    let mut records = 0;
    let mut encoded = Vec::new();
    rows.scan_uncached(&keys::visibility(slot, namespace_id), &mut |key, record| {
        if let (Ok((_, Key::Visibility { run, .. })), Ok(record)) = (Key::parse(key), Visibility::decode(record)) {
            for row in index::index_rows(namespace_id, &run.to_string(), &record) {
                encoded.clear();
                row.encode_to(slot, &mut encoded);
                checksum ^= xxh3_128(&encoded);
            }
        }
        records += 1;
        if records > CHECKSUMMED_RECORDS_MAX {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })?;
    if records > CHECKSUMMED_RECORDS_MAX {
        return Ok(None);
    }
    rows.scan_uncached(&keys::indexes(slot, namespace_id), &mut |key, _| {
        checksum ^= xxh3_128(key);
        ControlFlow::Continue(())
    })?;
    Ok((checksum == 0).then_some(records))
}

struct Auditor<'a> {
    rows: &'a dyn Read,
    slot: Slot,
    scope: &'a Scope,
    faults: VisibilityFaults,
    /// The workflow id and possibly stale index keys, by namespace id and run id.
    suspects: BTreeMap<(String, String), (String, Vec<Bytes>)>,
}

impl Auditor<'_> {
    /// Checks the row `key`, which belongs to `namespace_id` unless it is a run's.
    fn check(&mut self, namespace_id: &str, key: &[u8]) -> Result<(), Error> {
        match Key::parse(key).map(|(_, row)| row) {
            Ok(Key::Entity {
                workflow,
                row: EntityRow::Schedule,
                ..
            }) => self.check_schedule(&entity_id(namespace_id, &workflow)),
            Ok(Key::Run { run, row: RunRow::Head }) => self.check_run(&run.to_string()),
            Ok(Key::Visibility { run, .. }) => self.check_record(namespace_id, &run.to_string()),
            Ok(row @ Key::Index { .. }) => self.check_index_row(namespace_id, &row, key),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn suspect(&mut self, namespace_id: &str, workflow_id: &str, run_id: &str, stray: Option<&[u8]>) {
        let (known, strays) = self
            .suspects
            .entry((namespace_id.to_owned(), run_id.to_owned()))
            .or_default();
        if known.is_empty() {
            workflow_id.clone_into(known);
        }
        strays.extend(stray.map(Bytes::copy_from_slice));
    }

    fn check_schedule(&mut self, entity: &EntityId) -> Result<(), Error> {
        match loader::entity(self.rows, self.slot, entity) {
            Ok(loaded) => {
                if let Some(schedule) = loaded.schedule {
                    let listed = schedule_visibility(entity, &schedule);
                    self.check_rows(entity, &listed)?;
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

    fn check_run(&mut self, run_id: &str) -> Result<(), Error> {
        let Some(entity) = self.owner(run_id)? else {
            self.faults.unreadable += u64::from(self.scope.only.is_empty());
            return Ok(());
        };
        if !self.scope.only.is_empty() && entity.namespace_id != self.scope.only {
            return Ok(());
        }
        match loader::run_in_any_namespace(self.rows, self.slot, &entity, run_id) {
            Ok(Some((run, _))) if run.head.is_staged => Ok(()),
            Ok(Some((run, _))) => self.check_rows(&entity, &run_visibility(&entity, &run)),
            Err(LoadError::Store(error)) => Err(error),
            Ok(None) | Err(LoadError::Corrupt(_)) => {
                self.faults.unreadable += 1;
                Ok(())
            }
        }
    }

    /// Finds the entity that a run belongs to.
    fn owner(&self, run_id: &str) -> Result<Option<EntityId>, Error> {
        let Some(first) = self.rows.get(&Key::history(run_id, 1).encode(self.slot))? else {
            return Ok(None);
        };
        let first = History::decode(first)
            .ok()
            .and_then(|history| history.events.into_iter().next());
        let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) =
            first.and_then(|event| event.attributes)
        else {
            return Ok(None);
        };
        let workflow_id = started.workflow_id;
        let head = loader::head(self.rows, self.slot, run_id)?;
        if let Some(head) = head {
            return Ok(Some(entity_id(&head.namespace_id, &workflow_id)));
        }
        for entity in self
            .scope
            .namespaces
            .iter()
            .map(|namespace_id| entity_id(namespace_id, &workflow_id))
        {
            if loader::owns(self.rows, self.slot, &entity, run_id)? {
                return Ok(Some(entity));
            }
        }
        Ok(None)
    }

    /// Compares the stored record and index rows of a run or schedule with the expected ones.
    fn check_rows(&mut self, entity: &EntityId, listed: &Visibility) -> Result<(), Error> {
        let EntityId {
            namespace_id,
            encoded_id: workflow_id,
            ..
        } = entity;
        self.faults.checked += 1;
        let stored = record(self.rows, self.slot, namespace_id, &listed.run_id)?;
        let mut wrong = true;
        match &stored {
            None => self.faults.missing += 1,
            Some(stored) if stored != listed => self.faults.different += 1,
            Some(_) => wrong = false,
        }
        let index = index::index_rows_up_to(self.scope.index_version, namespace_id, &listed.run_id, listed);
        let index: Vec<Vec<u8>> = index.iter().map(|row| row.encode(self.slot)).collect();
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

    /// Reports a fault if the run of a visibility record does not exist.
    fn check_record(&mut self, namespace_id: &str, run_id: &str) -> Result<(), Error> {
        let head = loader::head(self.rows, self.slot, run_id)?;
        if head.is_some_and(|head| head.namespace_id == namespace_id && !head.is_staged) {
            return Ok(());
        }
        let workflow_id = record(self.rows, self.slot, namespace_id, run_id)?
            .unwrap_or_default()
            .workflow_id;
        match expected(self.rows, self.slot, &entity_id(namespace_id, &workflow_id), run_id) {
            Ok(Some(_)) | Err(LoadError::Corrupt(_)) => {}
            Ok(None) => {
                self.faults.superfluous += 1;
                self.suspect(namespace_id, &workflow_id, run_id, None);
            }
            Err(LoadError::Store(error)) => return Err(error),
        }
        Ok(())
    }

    /// Reports a fault if an index row should not exist according to its run's record.
    fn check_index_row(&mut self, namespace_id: &str, row: &Key<'_>, key: &[u8]) -> Result<(), Error> {
        let Key::Index { run, .. } = row else { return Ok(()) };
        let run_id = run.to_string();
        let record = record(self.rows, self.slot, namespace_id, &run_id)?;
        if record
            .as_ref()
            .is_none_or(|record| !index::index_rows(namespace_id, &run_id, record).contains(row))
        {
            self.faults.misindexed += 1;
            self.suspect(
                namespace_id,
                &record.unwrap_or_default().workflow_id,
                &run_id,
                Some(key),
            );
        }
        Ok(())
    }
}

/// Builds an entity id with an empty namespace name.
pub(crate) fn entity_id(namespace_id: &str, workflow_id: &str) -> EntityId {
    EntityId {
        namespace_id: namespace_id.to_owned(),
        encoded_id: workflow_id.to_owned(),
        namespace: String::new(),
    }
}
