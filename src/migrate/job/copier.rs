//! Copies the entities that have a dirty marker.
//!
//! # Contract
//! The copier reads an entity's marker before it reads Temporal, and clears the marker only if it has not changed
//! since. It marks the runs that an event names as dirty before it imports the event, because it never reads that event
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use bristlecone_machine::reply::code;
use bristlecone_machine::time::nanos;
use bristlecone_proto::entity::{AddDirtyMarker, EntityId, ImportProgress, Rejection};
use bristlecone_proto::migration::{Finding, Phase, finding};
use bristlecone_proto::node::dirty_marker_page::Item;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::{EntityKind, Message};
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep};

use super::error::{Backoff, RECHECK_PAUSE_MAX};
use super::report::{LIST_MAX, Operation, new_finding};
use super::session::Session;
use super::writers::Timing;
use super::{
    DELETION_MARKER_PREFIX, DEPLOYMENT_MARKER_PREFIX, Error, HISTORY_KIB_MAX, QUEUE_MARKER_PREFIX, Result,
    call_deadline,
};
use crate::source::{self, Metadata, Relative, Run, Source};

/// The pause between two passes, so that one copy covers several changes of a busy workflow.
const PASS_PAUSE: Duration = Duration::from_millis(500);
const PAGE_SIZE: u32 = 500;
/// The backlog is counted up to this number in each shard.
const COUNT_MAX: u64 = 10_000;
/// The entities that are copied at a time during a cutover.
pub(super) const URGENT_CONCURRENCY: usize = 48;
/// The next copy of a run is deferred by a second for each MiB of its history, up to this many seconds.
const LARGE_DELAY_SECONDS_MAX: u64 = 30;
const DEFERRALS_MAX: usize = 10_000;

/// Postpones the next copy of a dirty entity.
#[derive(Debug, Clone)]
pub(super) struct Deferral {
    until: Instant,
    /// The permanent error of its last copy, which each pass reports meanwhile.
    error: Option<Error>,
}

/// Whether somebody is waiting for a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The pass skips the deferred entities, and its concurrency follows the migration's rate.
    Background,
    /// The pass copies every dirty entity, with full concurrency.
    Urgent,
}

/// Whether an import changes which run is the copy's current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CurrentRun {
    Unchanged,
    Replaced,
}

/// The result of one pass over the dirty markers.
#[derive(Debug, Default)]
pub(super) struct Pass {
    /// The number of markers that it found.
    pub markers: usize,
    /// Why one of the markers remains, although a later pass may clear it.
    pub blocker: Option<String>,
    failure: Option<Error>,
    refused: Vec<Finding>,
}

/// The outcome of copying an entity.
#[derive(Debug, Default)]
pub(super) struct Copied {
    /// Why it must be copied again, even if nothing marks it dirty again.
    pub unsettled: Option<String>,
    /// The size of the largest history that was read.
    history_bytes: u64,
}

/// The copying of one workflow id.
struct Workflow<'a> {
    session: &'a Session<'a>,
    source: Source,
    entity: &'a EntityId,
    marker_counter: u64,
    /// The runs that are being copied. They need no dirty marker when one of them names another.
    run_ids: Vec<String>,
}

impl Session<'_> {
    /// Makes one pass after another.
    pub async fn keep_copying(&self) -> Infallible {
        let mut backoff = Backoff::new();
        loop {
            match self.pass(Urgency::Background).await {
                Ok(_) => {
                    backoff = Backoff::new();
                    sleep(PASS_PAUSE).await;
                }
                Err(error) => {
                    self.record_outcome(Operation::Copy, Some(&error));
                    backoff.pause(&error).await;
                }
            }
        }
    }

    /// Copies each dirty entity once.
    pub async fn pass(&self, urgency: Urgency) -> Result<Pass> {
        self.deferrals.lock().retain(|_, it| urgency == Urgency::Background && it.until > Instant::now());
        let (mut pass, mut after) = (Pass::default(), String::new());
        loop {
            let page = self.ctx.scanner.dirty_markers(&self.id, &after, PAGE_SIZE, COUNT_MAX, call_deadline()).await?;
            self.progress.lock().counts.backlog = page.count;
            let Some(last) = page.items.last() else { break };
            after.clone_from(&last.encoded_id);
            pass.markers += page.items.len();
            let is_last = page.count <= page.items.len() as u64;
            let copies = stream::iter(page.items).map(|item| self.copy_dirty(item));
            let concurrency = match urgency {
                Urgency::Background => self.concurrency(),
                Urgency::Urgent => URGENT_CONCURRENCY,
            };
            let outcomes: Vec<_> = copies.buffer_unordered(concurrency).collect().await;
            for outcome in outcomes {
                pass.add(outcome);
            }
            if is_last {
                break;
            }
        }
        pass.refused.sort_by(|a, b| a.subject.cmp(&b.subject));
        self.progress.lock().refused = std::mem::take(&mut pass.refused);
        self.record_outcome(Operation::Copy, pass.failure.as_ref());
        if pass.failure.is_some() {
            // A run may use a search attribute that is newer than the settings.
            Box::pin(self.refresh()).await?;
        }
        Ok(pass)
    }

    /// Copies a dirty entity, unless it is deferred. Returns why it is unsettled.
    async fn copy_dirty(&self, item: Item) -> Result<Option<String>> {
        let deferral = self.deferrals.lock().get(&item.encoded_id).cloned();
        if let Some(Deferral { error, .. }) = deferral {
            return error.map_or(Ok(None), Err);
        }
        let (marker, (kind, business_id)) =
            (item.dirty_marker.unwrap_or_default(), EntityKind::decode(&item.encoded_id));
        let entity = self.entity(kind, business_id);
        let outcome = self.copy(&entity, marker.runs.into_keys().collect(), marker.counter, None).await;
        let delay = delay_after(&outcome);
        if !delay.is_zero() && self.deferrals.lock().len() < DEFERRALS_MAX {
            let deferral = Deferral { until: Instant::now() + delay, error: outcome.as_ref().err().cloned() };
            self.deferrals.lock().insert(item.encoded_id.clone(), deferral);
        }
        let unsettled = outcome?.unsettled;
        if unsettled.is_none() {
            self.ctx.router.clear_dirty_marker(&entity, marker.counter, call_deadline()).await?;
        }
        Ok(unsettled.map(|reason| format!("{}: {reason}", subject(&entity))))
    }

    /// Copies a schedule, or a workflow's current run and the `named` ones. `marker_counter` is the counter of the
    /// dirty marker that the caller has read. It is 0 if the caller has read none, and will add one unless the outcome
    /// is settled. `seen` is what the copy has of the first named run.
    pub async fn copy(
        &self,
        entity: &EntityId,
        named: Vec<String>,
        marker_counter: u64,
        seen: Option<ImportProgress>,
    ) -> Result<Copied> {
        match entity.kind() {
            EntityKind::Workflow => {
                let id = entity.business_id();
                let deployment = id.strip_prefix(DEPLOYMENT_MARKER_PREFIX).map(Metadata::Deployment);
                // A real workflow may have an id with such a prefix, so the id is also copied as a workflow.
                if let Some(part) = deployment.or(id.strip_prefix(QUEUE_MARKER_PREFIX).map(Metadata::Queue)) {
                    Box::pin(self.copy_metadata(part)).await?;
                }
                if let Some(deleted) = id.strip_prefix(DELETION_MARKER_PREFIX)
                    && !Box::pin(self.copy_deletion(deleted, &named)).await?
                {
                    return Ok(Copied::unsettled("Temporal has not deleted it yet"));
                }
                let workflow =
                    Workflow { session: self, source: self.source().await?, entity, marker_counter, run_ids: named };
                Box::pin(workflow.copy(seen)).await
            }
            EntityKind::Schedule => Box::pin(self.copy_schedule(entity, marker_counter)).await,
            EntityKind::Activity | EntityKind::NexusOperation => {
                Err(Error::Refused { subject: subject(entity), message: "a standalone execution cannot move".into() })
            }
        }
    }

    /// Removes the copies of runs that Temporal is deleting. Returns `false` while a run could still be copied again,
    /// which is until Temporal has deleted it or the namespace is sealed.
    async fn copy_deletion(&self, workflow_id: &str, run_ids: &[String]) -> Result<bool> {
        let (source, entity) = (self.source().await?, self.entity(EntityKind::Workflow, workflow_id));
        if self.inspect(&entity, "").await?.dirty_marker.is_some() {
            return Ok(false);
        }
        for run_id in run_ids {
            if self.migration().phase() != Phase::Sealed && source.read_run(workflow_id, run_id).await?.is_some() {
                return Ok(false);
            }
            self.ctx.router.remove_copy(&entity, run_id, 0).await?;
        }
        Ok(true)
    }

    /// Marks an entity dirty. `run_ids` are the runs to copy besides its current one.
    pub async fn mark_dirty(&self, entity: &EntityId, run_ids: Vec<String>) -> Result<()> {
        let marker = AddDirtyMarker { run_ids, is_from_proxy: false };
        if self.ctx.router.add_dirty_marker(entity, marker, call_deadline()).await? {
            return Ok(());
        }
        Err(Error::Transient("the namespace is no longer being copied".into()))
    }

    /// Marks runs dirty. An empty run id means the current run.
    pub async fn mark_runs_dirty(&self, runs: Vec<Relative>) -> Result<()> {
        let mut by_workflow: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for Relative { workflow_id, run_id } in runs {
            by_workflow.entry(workflow_id).or_default().extend(Some(run_id).filter(|id| !id.is_empty()));
        }
        let writes = stream::iter(by_workflow).map(|(workflow_id, run_ids)| async move {
            self.mark_dirty(&self.entity(EntityKind::Workflow, &workflow_id), run_ids.into_iter().collect()).await
        });
        writes.buffer_unordered(URGENT_CONCURRENCY).try_collect().await
    }

    /// Returns what the copy has of a run. An empty id means the current run.
    pub async fn inspect(&self, entity: &EntityId, run_id: &str) -> Result<ImportProgress> {
        Ok(self.ctx.router.inspect_import(entity, run_id, call_deadline()).await?)
    }

    /// Waits for the memory to read a run's history. A larger one is read in pages.
    pub async fn memory_for(&self, run: &Run) -> Option<SemaphorePermit<'_>> {
        let kib = u32::try_from(run.history_bytes >> 10).unwrap_or(u32::MAX);
        self.memory.acquire_many(kib.min(HISTORY_KIB_MAX / 2)).await.ok()
    }
}

impl Workflow<'_> {
    async fn copy(mut self, seen: Option<ImportProgress>) -> Result<Copied> {
        let (session, entity) = (self.session, self.entity);
        // In a first copy there is no current run, so `seen` is complete, which saves two reads.
        let (inspected_id, local) = match seen.filter(|seen| seen.current_run_id.is_empty()) {
            Some(seen) => (self.run_ids.first().cloned().unwrap_or_default(), seen),
            None => session.inspect(entity, "").await.map(|local| (local.current_run_id.clone(), local))?,
        };
        if self.marker_counter == 0 && local.dirty_marker.is_some() {
            return Ok(Copied::unsettled("it has a dirty marker"));
        }
        let current = self.source.read_run(entity.business_id(), "").await?;
        let current_id = current.as_ref().map(|run| run.run_id.clone()).unwrap_or_default();
        // The copy's current run must close before the next one can open.
        self.run_ids.retain(|id| *id != local.current_run_id);
        self.run_ids.insert(0, local.current_run_id.clone());
        self.run_ids.retain(|id| !id.is_empty() && *id != current_id);
        let earlier = self.run_ids.clone();
        self.run_ids.push(current_id.clone());
        let mut copied = Copied::default();
        for run_id in earlier {
            let known = session.inspect(entity, &run_id).await?;
            match self.source.read_run(entity.business_id(), &run_id).await? {
                None if known.next_event_id > 1 => {
                    session.ctx.router.remove_copy(entity, &run_id, self.marker_counter).await?;
                }
                None => {}
                Some(run) if run.is_open() => return Ok(Copied::unsettled("a new run began while it was read")),
                Some(run) => copied.add(self.copy_run(run, &known, CurrentRun::Unchanged).await?),
            }
        }
        if let Some(run) = current {
            let change = if local.current_run_id == current_id { CurrentRun::Unchanged } else { CurrentRun::Replaced };
            let known = if inspected_id == current_id { local } else { session.inspect(entity, &current_id).await? };
            copied.add(self.copy_run(run, &known, change).await?);
        }
        Ok(copied)
    }

    /// Imports the events and the state that the copy of a run lacks. `known` describes that copy.
    async fn copy_run(&self, run: Run, known: &ImportProgress, current: CurrentRun) -> Result<Copied> {
        let mut copied = Copied { unsettled: self.source.unsettled(&run).await?, history_bytes: 0 };
        // An import that was interrupted between two chunks leaves the copy unsettled, whatever its version.
        let is_same =
            !known.is_unsettled && (known.transitions, known.next_event_id) == (run.transitions, run.next_event_id);
        let mut is_waiting = known.is_unsettled;
        let is_recent = run.close_time.is_some_and(|time| nanos(&time) >= self.session.listed_before());
        if !run.is_open() && copied.unsettled.is_none() && (self.marker_counter != 0 || is_recent) {
            self.mark_parent_and_children_dirty(&run).await?;
        }
        // Without a dirty marker, a crash after the import would forget that the run is unsettled.
        let is_recorded = self.marker_counter != 0 || copied.unsettled.is_none();
        if is_recorded && (!known.exists || !is_same || current == CurrentRun::Replaced) {
            copied.history_bytes = u64::try_from(run.history_bytes).unwrap_or(0);
            match Box::pin(self.import(&run, known.next_event_id)).await? {
                Ok(progress) => is_waiting = progress.is_unsettled,
                Err(rejection) => return Copied::rejected(self.entity, rejection),
            }
        }
        if is_waiting {
            copied.unsettled = Some("it waits for Temporal to deliver a message or to start a child".into());
        }
        Ok(copied)
    }

    /// Imports a run's events from `first` on, and its state. The inner error is the shard's.
    async fn import(&self, run: &Run, first: i64) -> Result<std::result::Result<ImportProgress, Rejection>> {
        let session = self.session;
        let _memory = session.memory_for(run).await;
        let mut import = session.ctx.router.begin_import(self.entity, &run.run_id, self.marker_counter);
        let mut history = self.source.history(run, first);
        while let Some(batches) = history.next().await? {
            let mut relatives = Vec::new();
            for event in batches.iter().flat_map(|batch| &batch.events) {
                self.examine(event, &mut relatives);
            }
            self.mark_relatives_dirty(relatives).await?;
            for batch in batches {
                session.progress.lock().counts.bytes_copied += batch.encoded_len() as u64;
                if let Err(rejection) = import.push(batch).await {
                    return Ok(Err(rejection));
                }
            }
        }
        let mut relatives = Vec::new();
        for event in &run.state.buffered_events {
            self.examine(event, &mut relatives);
        }
        self.mark_relatives_dirty(relatives).await?;
        Ok(import.finish(run.state.clone()).await)
    }

    /// Marks the parent and the children of a closed run dirty, unless their copies are closed too. Temporal changes
    /// them without changing this run again.
    async fn mark_parent_and_children_dirty(&self, run: &Run) -> Result<()> {
        // Until a cutover, the copy of a schedule has no results.
        if let Some(id) = run.schedule_id.as_ref().filter(|_| self.session.migration().phase().is_cutting_over()) {
            self.session.mark_dirty(&self.session.entity(EntityKind::Schedule, id), Vec::new()).await?;
        }
        let mut waiting = Vec::new();
        for relative in run.relatives() {
            let known =
                self.session.inspect(&self.session.entity(EntityKind::Workflow, &relative.workflow_id), "").await?;
            if known.is_current_open || !known.exists {
                waiting.push(relative);
            }
        }
        self.session.mark_runs_dirty(waiting).await
    }

    /// Records which client caused a new event, and adds the runs that it names to `relatives`.
    fn examine(&self, event: &HistoryEvent, relatives: &mut Vec<Relative>) {
        let session = self.session;
        session.add_unconfirmed_write(self.entity.business_id(), event, Timing::BeforeCutover);
        if event.event_time.as_ref().is_none_or(|time| nanos(time) >= session.listed_before()) {
            relatives.extend(source::relatives(&session.id, event));
            let own = |run_id: &str| Relative { workflow_id: self.entity.business_id().into(), run_id: run_id.into() };
            relatives.extend(source::linked_run_id(event).map(own));
        }
    }

    async fn mark_relatives_dirty(&self, mut relatives: Vec<Relative>) -> Result<()> {
        let own_id = self.entity.business_id();
        relatives.retain(|it| it.workflow_id != own_id || !(it.run_id.is_empty() || self.run_ids.contains(&it.run_id)));
        self.session.mark_runs_dirty(relatives).await
    }
}

impl Copied {
    pub fn unsettled(reason: &str) -> Self {
        Self { unsettled: Some(reason.to_owned()), history_bytes: 0 }
    }

    /// Returns the outcome of an import that the shard has rejected.
    pub fn rejected(entity: &EntityId, rejection: Rejection) -> Result<Self> {
        match rejection.code {
            // Another import came first.
            code::ABORTED => Ok(Self::unsettled(&rejection.message)),
            code::INVALID_ARGUMENT | code::FAILED_PRECONDITION | code::ALREADY_EXISTS => {
                Err(Error::Refused { subject: subject(entity), message: rejection.message })
            }
            _ => Err(rejection.into()),
        }
    }

    fn add(&mut self, other: Self) {
        self.unsettled = self.unsettled.take().or(other.unsettled);
        self.history_bytes = self.history_bytes.max(other.history_bytes);
    }
}

impl Pass {
    fn add(&mut self, outcome: Result<Option<String>>) {
        match outcome {
            Ok(unsettled) => self.blocker = self.blocker.take().or(unsettled),
            Err(Error::Refused { subject, message }) if self.refused.len() < LIST_MAX => {
                self.refused.push(new_finding(finding::Kind::Refused, &subject, &message, None));
            }
            Err(Error::Refused { .. }) => {}
            // The operator must see a permanent error, so a transient one does not replace it.
            Err(_) if self.failure.as_ref().is_some_and(|known| !known.is_transient()) => {}
            Err(error) => (self.blocker, self.failure) = (Some(error.to_string()), Some(error)),
        }
    }
}

/// Returns how long background passes skip an entity after a copy with this outcome.
fn delay_after(outcome: &Result<Copied>) -> Duration {
    match outcome {
        Ok(copied) => Duration::from_secs((copied.history_bytes >> 20).min(LARGE_DELAY_SECONDS_MAX)),
        Err(error) if error.is_transient() => Duration::ZERO,
        Err(_) => RECHECK_PAUSE_MAX,
    }
}

/// Returns how findings refer to an entity.
pub(super) fn subject(entity: &EntityId) -> String {
    let kind = match entity.kind() {
        EntityKind::Workflow => "workflow",
        EntityKind::Schedule => "schedule",
        EntityKind::Activity => "activity",
        EntityKind::NexusOperation => "Nexus operation",
    };
    format!("{kind} {}", entity.business_id())
}

#[cfg(test)]
mod tests {
    use bristlecone_machine::reply;

    use super::*;

    #[test]
    fn a_rejected_import_is_unsettled_refused_or_transient_by_its_code() {
        let entity = EntityId::new("id", "", EntityKind::Workflow, "order");
        let outcome = |code| Copied::rejected(&entity, reply::plain(code, "reason"));
        assert!(outcome(code::ABORTED).unwrap().unsettled.is_some());
        assert_eq!(outcome(code::INVALID_ARGUMENT).unwrap_err().to_string(), "workflow order: reason");
        assert!(outcome(code::UNAVAILABLE).unwrap_err().is_transient());
    }

    #[test]
    fn large_histories_and_permanent_errors_defer_the_next_copy() {
        let after_reading = |history_bytes| delay_after(&Ok(Copied { unsettled: None, history_bytes })).as_secs();
        assert_eq!([1 << 10, 3 << 20, 1 << 30].map(after_reading), [0, 3, LARGE_DELAY_SECONDS_MAX]);
        assert_eq!(delay_after(&Err(Error::Transient(String::new()))), Duration::ZERO);
        assert_eq!(delay_after(&Err(Error::Permanent(String::new()))), RECHECK_PAUSE_MAX);
    }

    #[test]
    fn a_pass_reports_a_permanent_error_before_a_transient_one_and_a_refusal_as_a_finding() {
        let mut pass = Pass::default();
        pass.add(Err(Error::Refused { subject: "workflow a".into(), message: "too large".into() }));
        assert!(pass.refused.len() == 1 && pass.failure.is_none() && pass.blocker.is_none());
        pass.add(Err(Error::Permanent("denied".into())));
        pass.add(Err(Error::Transient("down".into())));
        assert_eq!(pass.failure.unwrap().to_string(), "denied");
    }
}
