//! Derives the search attribute [`WAITING_FOR`] from task rows while a query runs.
//!
//! # Contract
//! Storing the attribute would rewrite a run's visibility rows twice for each of its tasks. The task rows already are
//! an index from a queue to the runs that wait for it, in the same slots and the same view of the store. A search reads
//! only the rows of the queues that its filter names, and holds those of one slot at a time.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bristlecone_machine::stuck::keyword_list;
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::record::Visibility;
use bristlecone_query::{Filter, Probe, Value, WAITING_FOR};
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{Direction, KeyRange, Read};

use super::meter::{Meter, SEEK_COST};
use super::{SearchError, visit};

/// The kinds of task, each with the text that precedes the queue's name in a value.
const PREFIXES: [(u8, &str); 2] =
    [(TaskKind::Workflow as u8, "WorkflowTask:"), (TaskKind::Activity as u8, "Activity:")];

/// The runs of one slot that wait for the queues which a filter names.
pub(super) struct Waiting {
    probes: Vec<Probe>,
    slot: Option<Slot>,
    values: BTreeMap<Id<'static>, Vec<String>>,
}

impl Waiting {
    pub(super) fn new(filter: &Filter) -> Self {
        Self { probes: filter.probes_of(WAITING_FOR), slot: None, values: BTreeMap::new() }
    }

    /// Adds the attribute to the record of a run in `slot`, if the run waits for one of the queues.
    pub(super) fn annotate(
        &mut self,
        run: &mut Visibility,
        store: &dyn Read,
        (slot, namespace_id): (Slot, &str),
        meter: &mut Meter<'_>,
    ) -> Result<(), SearchError> {
        if self.probes.is_empty() || run.close_time.is_some() {
            return Ok(());
        }
        if self.slot != Some(slot) {
            self.load(store, slot, namespace_id, meter)?;
        }
        if let Some(values) = self.values.get(&Id::new(&run.run_id).into_owned()) {
            let attributes = run.search_attributes.get_or_insert_default();
            attributes.indexed_fields.insert(WAITING_FOR.into(), keyword_list(values));
        }
        Ok(())
    }

    fn load(
        &mut self,
        store: &dyn Read,
        slot: Slot,
        namespace_id: &str,
        meter: &mut Meter<'_>,
    ) -> Result<(), SearchError> {
        self.values.clear();
        self.slot = None;
        let mut cursor = store.cursor(&keys::one_slot(slot))?;
        for range in self.probes.iter().filter_map(|probe| task_rows(slot, namespace_id, probe)) {
            meter.spend(SEEK_COST)?;
            visit(&mut *cursor, &range, Direction::Forward, &mut |key, _| {
                meter.spend(1)?;
                if let Ok((_, Key::Task { kind, queue, run, .. })) = Key::parse(key)
                    && let Some((_, prefix)) = PREFIXES.iter().find(|(known, _)| *known == kind)
                {
                    let (values, value) =
                        (self.values.entry(run.into_owned()).or_default(), format!("{prefix}{queue}"));
                    if !values.contains(&value) {
                        values.push(value);
                    }
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        self.slot = Some(slot);
        Ok(())
    }
}

/// Returns the task rows that stand for the index rows of `probe`, or `None` if its value names no kind of task.
pub(super) fn task_rows(slot: Slot, namespace_id: &str, probe: &Probe) -> Option<KeyRange> {
    let Probe::Is(Value::Text(value)) = probe else { return Some(keys::namespace_tasks(slot, namespace_id, None)) };
    let queue = PREFIXES.iter().find_map(|(kind, prefix)| Some((*kind, value.strip_prefix(prefix)?)))?;
    Some(keys::namespace_tasks(slot, namespace_id, Some(queue)))
}
