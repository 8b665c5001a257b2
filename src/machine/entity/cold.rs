//! Signal request ids and completed updates that are read only on demand.
//!
//! # Contract
//! A run must remember these ids and updates for as long as it exists, to deduplicate retries. It keeps the first
//! [`Limits::resident_ids_max`](crate::Limits::resident_ids_max) of each kind in its state. Later ones go to *cold*
//! rows, which are not loaded with the run and do not count towards its state size.
//!
//! Before a step, the shard reads the rows that [`missing`] returns, and passes them to [`insert`]. All earlier steps
//! of the entity must have been applied to the store by then. A cold row never changes.

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::entity::Input;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::update::v1::Request;

use crate::entity::row::Row;
use crate::entity::rows::Rows;
use crate::entity::{Entity, Run};
use crate::workflow::fold::BUFFERED_EVENT_ID;
use crate::workflow::reset;

/// A run discards its cached lookups of cold rows when it has more than this many.
const LOOKUPS_MAX: usize = 4_096;

/// The key of a cold row within its run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ColdId {
    /// The request id of a signal.
    Signal(String),
    /// The id of a completed update.
    Update(String),
}

/// A run id, the key of a cold row, and the row if it exists. The row of a signal is empty.
pub type Lookup = (String, ColdId, Option<record::Update>);

/// Returns the cold rows that a step may consult and that have not been looked up, each with its run id.
pub fn missing(entity: &Entity, input: &Input) -> Vec<(String, ColdId)> {
    let Some(kind) = &input.kind else { return Vec::new() };
    let is_staging = matches!(kind, Kind::Stage(_));
    let runs = entity
        .runs
        .values()
        .chain(&entity.staged)
        .filter(|run| run.head.is_staged == is_staging);
    let of_run = |run: &Arc<Run>| {
        let is_missing = |id: &ColdId| run.may_be_cold(id) && !run.cold.contains(id);
        named_by(kind)
            .into_iter()
            .filter(is_missing)
            .map(|id| (run.id.clone(), id))
            .collect::<Vec<_>>()
    };
    runs.filter(|run| run.has_cold_rows()).flat_map(of_run).collect()
}

/// Discards the cached lookups of each run that has more than `LOOKUPS_MAX`. Call it before [`missing`].
pub fn trim(entity: &mut Entity) {
    for run in entity
        .runs
        .values_mut()
        .chain(&mut entity.staged)
        .filter(|run| run.cold.len() > LOOKUPS_MAX)
    {
        Arc::make_mut(run).cold = Rows::default();
    }
}

/// Adds the results of lookups to their runs.
pub fn insert(entity: &mut Entity, lookups: Vec<Lookup>) {
    for (run_id, id, row) in lookups {
        if let Some(run) = entity
            .runs
            .values_mut()
            .chain(&mut entity.staged)
            .find(|run| run.id == run_id)
        {
            Arc::make_mut(run).cold.load(id, row);
        }
    }
}

impl Run {
    /// Returns whether the run has accepted a signal with this request id.
    pub fn has_signal_request(&self, request_id: &str) -> bool {
        self.signal_requests.contains(&request_id.to_string())
            || self
                .cold
                .get(&ColdId::Signal(request_id.into()))
                .is_some_and(Option::is_some)
    }

    /// Returns an update that is recorded in the history.
    pub fn update(&self, update_id: &str) -> Option<&record::Update> {
        let cold = || self.cold.get(&ColdId::Update(update_id.into()))?.as_ref();
        self.updates.get(&update_id.to_string()).or_else(cold)
    }

    /// Returns the number of the run's updates, from admitted to completed ones.
    pub fn update_count(&self) -> usize {
        let cold = usize::try_from(self.head.cold_updates).unwrap_or(usize::MAX);
        cold.saturating_add(self.admitted.len() + self.updates.len())
    }

    /// Returns whether the run has rows that are not loaded with it.
    pub fn has_cold_rows(&self) -> bool {
        self.head.cold_signals > 0 || self.head.cold_updates > 0
    }

    fn may_be_cold(&self, id: &ColdId) -> bool {
        match id {
            ColdId::Signal(id) => self.head.cold_signals > 0 && !self.signal_requests.contains(id),
            ColdId::Update(id) => self.head.cold_updates > 0 && !self.updates.contains(id),
        }
    }
}

/// If the run has more than `resident_max` signal request ids or updates, moves the excess to cold rows and returns
/// those rows. Only entries that the current step has changed, and that will not change again, are moved.
pub(crate) fn move_out(run: &mut Run, resident_max: usize) -> Vec<Row> {
    let mut moved = Vec::new();
    let signals = run.signal_requests.changes();
    let signals = signals.filter(|(.., now)| now.is_some_and(|request| request.event_id != BUFFERED_EVENT_ID));
    for (id, ..) in signals.take(run.signal_requests.len().saturating_sub(resident_max)) {
        moved.push((ColdId::Signal(id.clone()), record::Update::default()));
    }
    if run.updates.len() > resident_max && run.updates.is_changed() {
        // A callback looks up its update outside of any step, when no cold row is read. So keep such updates loaded.
        let referenced: BTreeSet<&String> = run.callbacks.iter().map(|(_, callback)| &callback.update_id).collect();
        let updates = run.updates.changes().filter_map(|(id, _, now)| Some((id, now?)));
        let updates = updates.filter(|(id, update)| update.completed_event_id != 0 && !referenced.contains(id));
        let updates = updates.take(run.updates.len() - resident_max);
        moved.extend(updates.map(|(id, update)| (ColdId::Update(id.clone()), update.clone())));
    }
    let mut rows = Vec::with_capacity(moved.len());
    for (id, update) in moved {
        match &id {
            ColdId::Signal(id) => {
                run.signal_requests.remove(id);
                run.head.cold_signals += 1;
            }
            ColdId::Update(id) => {
                run.updates.remove(id);
                run.head.cold_updates += 1;
            }
        }
        if let Some(lookup) = run.cold.get_mut(&id) {
            *lookup = Some(update.clone());
        }
        rows.push(Row::Cold {
            run_id: run.id.clone(),
            id,
            update,
        });
    }
    rows
}

/// Returns the signal request ids and update ids that an input names.
fn named_by(kind: &Kind) -> Vec<ColdId> {
    let signal = |id: &String| Vec::from_iter((!id.is_empty()).then(|| ColdId::Signal(id.clone())));
    let update = |request: Option<&Request>| Some(ColdId::Update(request?.meta.as_ref()?.update_id.clone()));
    match kind {
        Kind::Signal(r) => signal(&r.request_id),
        Kind::SignalWithStart(r) => signal(&r.request_id),
        Kind::SignalExternal(r) => signal(&r.request_id),
        Kind::Update(r) => Vec::from_iter(update(r.request.as_ref())),
        Kind::UpdateWithStart(r) => r.update.iter().filter_map(|r| update(r.request.as_ref())).collect(),
        Kind::PollUpdate(r) => r
            .update_ref
            .iter()
            .map(|r| ColdId::Update(r.update_id.clone()))
            .collect(),
        Kind::CompleteWorkflowTask(r) => {
            // A completion with more messages is rejected, so the further ones need no lookup.
            let messages = r
                .request
                .iter()
                .flat_map(|r| &r.messages)
                .take(crate::budget::MESSAGES_MAX);
            messages
                .map(|message| ColdId::Update(message.protocol_instance_id.clone()))
                .collect()
        }
        Kind::Stage(r) => r
            .reapply
            .iter()
            .flat_map(|r| &r.events)
            .filter_map(|event| update(reset::update_request(event)))
            .collect(),
        _ => Vec::new(),
    }
}
