//! Derives the search attribute [`WAITING_FOR`] from task rows while a query runs. The attribute names the queues on
//! which a run has a waiting task.
//!
//! # Contract
//! The attribute is not stored, because that would rewrite a run's visibility rows twice for each of its tasks. The
//! task rows already map each queue to the runs that wait for it, and they are in the same slots and the same snapshot
//! of the store. A search reads only the task rows of the queues that its filter names, one slot at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bristlecone_machine::entity::row;
use bristlecone_machine::stuck::keyword_list;
use bristlecone_machine::versioning::Route;
use bristlecone_machine::{Entity, Run, run_visibility, waiting_tasks};
use bristlecone_proto::node::TaskKind;
use bristlecone_proto::record::Visibility;
use bristlecone_query::{Filter, IndexProbe, Value, WAITING_FOR, routed_value, split_routed_value};
use bristlecone_storage::state::keys::{self, Id, Key, Slot};
use bristlecone_storage::state::{Direction, KeyRange, Read};

use super::meter::{Meter, SEEK_COST};
use super::{SearchError, visit};
use crate::metadata::MetaView;

/// The kinds of task, each with the text that precedes the queue's name in a value.
const PREFIXES: [(TaskKind, &str); 2] = [(TaskKind::Workflow, "WorkflowTask:"), (TaskKind::Activity, "Activity:")];

/// The kind, the queue, and the deployment version in the row's key, for each of a run's waiting tasks.
type Tasks = BTreeSet<(TaskKind, String, String)>;

/// Returns the value of [`WAITING_FOR`] for a queue, or `None` if tasks of this kind have none.
pub fn waiting_value(kind: TaskKind, queue: &str) -> Option<String> {
    PREFIXES
        .iter()
        .find(|(known, _)| *known == kind)
        .map(|(_, prefix)| format!("{prefix}{queue}"))
}

/// The inverse of [`waiting_value`].
pub fn queue_of_value(value: &str) -> Option<(TaskKind, &str)> {
    PREFIXES
        .iter()
        .find_map(|(kind, prefix)| Some((*kind, value.strip_prefix(prefix)?)))
}

/// Returns whether a search would find a loaded run, once the entity's state is stored.
pub fn matches_run(filter: &Filter, entity: &Entity, run: &Run, meta: &MetaView) -> bool {
    let mut record = run_visibility(&entity.id, run);
    if run.is_running() && !filter.probes_of(WAITING_FOR).is_empty() {
        let tasks = waiting_tasks(entity).into_iter().filter_map(|(key, _)| match key.kind {
            row::TaskKind::Workflow => Some((TaskKind::Workflow, key.queue, key.version)),
            row::TaskKind::Activity => Some((TaskKind::Activity, key.queue, key.version)),
            row::TaskKind::StartQueue => None,
        });
        set_attribute(&mut record, &tasks.collect(), &entity.id.namespace_id, Some(meta));
    }
    filter.matches(&record)
}

/// The runs of one slot that wait for the queues which a filter names.
pub(super) struct Waiting<'a> {
    probes: Vec<IndexProbe>,
    /// Decides which version a task goes to. Set only if the filter asks for that.
    routing: Option<&'a MetaView>,
    slot: Option<Slot>,
    values: BTreeMap<Id<'static>, Tasks>,
}

impl<'a> Waiting<'a> {
    pub(super) fn new(filter: &Filter, routing: Option<&'a MetaView>) -> Self {
        let probes = filter.probes_of(WAITING_FOR);
        let is_routed = |probe: &IndexProbe| match probe {
            IndexProbe::Is(Value::Text(value)) => split_routed_value(value).is_some(),
            _ => false,
        };
        Self {
            routing: if probes.iter().any(is_routed) { routing } else { None },
            probes,
            slot: None,
            values: BTreeMap::new(),
        }
    }

    /// Removes the attribute from a record that is about to be returned, if it has the internal values that name each
    /// task's deployment version.
    pub(super) fn hide_routes(&self, run: &mut Visibility) {
        if self.routing.is_some()
            && let Some(attributes) = &mut run.search_attributes
        {
            attributes.indexed_fields.remove(WAITING_FOR);
        }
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
        if let Some(tasks) = self.values.get(&Id::new(&run.run_id).into_owned()) {
            set_attribute(run, tasks, namespace_id, self.routing);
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
        for range in self
            .probes
            .iter()
            .filter_map(|probe| task_rows(slot, namespace_id, probe))
        {
            meter.spend(SEEK_COST)?;
            visit(&mut *cursor, &range, Direction::Forward, &mut |key, _| {
                meter.spend(1)?;
                if let Ok((
                    _,
                    Key::Task {
                        kind,
                        queue,
                        version,
                        run,
                        ..
                    },
                )) = Key::parse(key)
                    && let Ok(kind) = TaskKind::try_from(i32::from(kind))
                {
                    let tasks = self.values.entry(run.into_owned()).or_default();
                    tasks.insert((kind, queue.to_string(), version.to_string()));
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        self.slot = Some(slot);
        Ok(())
    }
}

/// Returns the task rows that stand for the index rows of `probe`, or `None` if its value names no kind of task.
pub(super) fn task_rows(slot: Slot, namespace_id: &str, probe: &IndexProbe) -> Option<KeyRange> {
    let IndexProbe::Is(Value::Text(value)) = probe else {
        return Some(keys::namespace_tasks(slot, namespace_id, None));
    };
    let (kind, queue) = queue_of_value(split_routed_value(value).map_or(value.as_str(), |(_, queue)| queue))?;
    Some(keys::namespace_tasks(slot, namespace_id, Some((kind as u8, queue))))
}

fn set_attribute(run: &mut Visibility, tasks: &Tasks, namespace_id: &str, routing: Option<&MetaView>) {
    let mut values = Vec::new();
    for (kind, queue, key_version) in tasks {
        let Some(value) = waiting_value(*kind, queue) else {
            continue;
        };
        if let Some(meta) = routing {
            let target = Route::of_tasks(meta, namespace_id, *kind, queue, key_version).target(meta, &run.workflow_id);
            values.push(routed_value(&value, &target.version));
        }
        values.push(value);
    }
    if !values.is_empty() {
        run.search_attributes
            .get_or_insert_default()
            .indexed_fields
            .insert(WAITING_FOR.into(), keyword_list(&values));
    }
}
