//! Copies the runs of one workflow id from Temporal into its shard, for the migration job's copier and sweeps.
//!
//! An entity with a dirty marker will be copied again. A run is *refused* if it cannot be migrated until the operator
//! acts.
//!
//! # Contract
//! An imported event is never read from Temporal again. Any other runs that the event refers to are therefore marked
//! dirty before it is imported, so that a crash cannot lose track of them. If one run cannot be migrated, the
//! workflow's other runs are still copied. For the same reason as the dirty markers, a default that an event calls for
//! is committed before the event is imported.

use bristlecone_proto::entity::{EntityId, ImportProgress, Rejection};
use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::time::nanos;
use bristlecone_proto::{EntityKind, Message};
use bytes::Bytes;

use super::copier::Copied;
use super::session::Session;
use super::stalls::Unsettled;
use super::writers::Timing;
use super::{Error, Result};
use crate::changes::{self, DURABLE_STARTS};
use crate::source::{self, Relative, Run, Source};

/// The most runs that one copy takes from Temporal's listing, when a dirty marker was full and has dropped some run
/// ids.
const LISTED_RUNS_MAX: usize = 1_000;
const NAMED_SCHEDULES_MAX: usize = 10_000;

/// The copying of one workflow id.
pub(super) struct Workflow<'a> {
    pub session: &'a Session<'a>,
    pub source: Source,
    pub entity: &'a EntityId,
    /// The counter of the dirty marker that the caller has read, or 0 if it has read none; see [`Session::copy`].
    pub marker_counter: u64,
    /// The runs that are being copied. They need no dirty marker when one of them names another.
    pub run_ids: Vec<String>,
}

/// Whether an import changes which run is the copy's current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CurrentRun {
    Unchanged,
    Replaced,
}

impl Workflow<'_> {
    /// Copies the current run and the runs in `run_ids`. `seen` is the import progress of the first run in `run_ids`,
    /// if the caller has already read it.
    pub async fn copy(mut self, seen: Option<ImportProgress>) -> Result<Copied> {
        let session = self.session;
        let entity = self.entity;
        let mut copied = Copied::default();
        // In a workflow's first copy, the shard has no current run yet. `seen` then says all that the shard knows, so
        // reusing it saves two reads.
        let (inspected_id, local) = match seen.filter(|seen| seen.current_run_id.is_empty()) {
            Some(seen) => (self.run_ids.first().cloned().unwrap_or_default(), seen),
            None => session
                .inspect(entity, source::CURRENT_RUN)
                .await
                .map(|local| (local.current_run_id.clone(), local))?,
        };
        if self.marker_counter == 0 && local.dirty_marker.is_some() {
            return Ok(Copied::unsettled("it has changes that have not been copied yet"));
        }
        if local
            .dirty_marker
            .as_ref()
            .is_some_and(|marker| marker.has_dropped_runs)
            && !self.add_listed_runs().await?
        {
            copied = Copied::unsettled("it has many runs left to copy");
        }
        let current = copied.unless_refused("", self.read_current(&local).await)?.flatten();
        let current_id = current.as_ref().map_or_default(|run| run.run_id.clone());
        self.run_ids = earlier_runs(&local.current_run_id, std::mem::take(&mut self.run_ids), &current_id);
        let earlier = self.run_ids.clone();
        self.run_ids.push(current_id.clone());
        for run_id in earlier {
            copied.add(&run_id, self.copy_earlier(&run_id, current.as_ref()).await)?;
        }
        if copied.refusals.len() > 1 {
            // An unreadable current run is usually among the named runs too, and that refusal has its id.
            copied.refusals.retain(|(run_id, _)| !run_id.is_empty());
        }
        if let Some(run) = current {
            let change = if local.current_run_id == current_id {
                CurrentRun::Unchanged
            } else {
                CurrentRun::Replaced
            };
            let known = if inspected_id == current_id {
                local
            } else {
                session.inspect(entity, &current_id).await?
            };
            copied.has_evicted = self.source.evicts_runs() && run.is_open() && !is_copied(&known, &run);
            copied.add(&current_id, self.copy_run(run, &known, change).await)?;
        }
        Ok(copied)
    }

    /// Adds the closed runs that Temporal lists, and that have no copy yet, to `run_ids`. Returns whether it reached
    /// the end of the listing.
    async fn add_listed_runs(&mut self) -> Result<bool> {
        let mut token = Bytes::new();
        let most = self.run_ids.len() + LISTED_RUNS_MAX;
        loop {
            let page = self.source.list_runs_of(self.entity.business_id(), token).await?;
            for run in page.items {
                let is_wanted = run
                    .close_time
                    .is_none_or(|time| nanos(&time) >= self.session.closed_since());
                if is_wanted
                    && !self.run_ids.contains(&run.run_id)
                    && !self.session.inspect(self.entity, &run.run_id).await?.exists
                {
                    self.run_ids.push(run.run_id);
                }
            }
            if page.next.is_empty() || self.run_ids.len() >= most {
                return Ok(page.next.is_empty());
            }
            token = page.next;
        }
    }

    /// Reads Temporal's current run. `local` describes the copy's current run.
    async fn read_current(&self, local: &ImportProgress) -> Result<Option<Run>> {
        let workflow_id = self.entity.business_id();
        // Reading the stored state would evict the run from Temporal's cache. So first try the public description,
        // which is enough to tell that nothing has changed.
        if self.source.evicts_runs()
            && local.is_current_open
            && let Some(run) = self
                .source
                .public()
                .read_unchecked(workflow_id, source::CURRENT_RUN)
                .await?
            && run.run_id == local.current_run_id
            && is_copied(local, &run)
        {
            return Ok(Some(run));
        }
        Ok(self.source.read_unchecked(workflow_id, source::CURRENT_RUN).await?)
    }

    async fn copy_earlier(&self, run_id: &str, current: Option<&Run>) -> Result<Copied> {
        let known = self.session.inspect(self.entity, run_id).await?;
        match self
            .source
            .read_earlier(self.entity.business_id(), run_id, current)
            .await?
        {
            None if known.next_event_id > 1 => {
                self.session
                    .ctx
                    .router
                    .remove_copy(self.entity, run_id, self.marker_counter)
                    .await?;
                Ok(Copied::default())
            }
            None => Ok(Copied::default()),
            Some(run) if run.is_open() => {
                let unsettled = Some(unsettled(
                    &run,
                    format!("its run {run_id} is open, but not its current run"),
                ));
                Ok(Copied {
                    unsettled,
                    ..Copied::default()
                })
            }
            Some(run) => self.copy_run(run, &known, CurrentRun::Unchanged).await,
        }
    }

    /// Imports the events and the state that are missing from the copy of a run. `known` describes that copy.
    async fn copy_run(&self, run: Run, known: &ImportProgress, current: CurrentRun) -> Result<Copied> {
        self.source.check_run(&run)?;
        let mut reason = self.source.unsettled(&run).await?;
        let mut history_bytes = 0;
        let is_recent = run
            .close_time
            .is_none_or(|time| nanos(&time) >= self.session.listed_before());
        if is_recent {
            self.session.names.add_queue(&run.task_queue);
        }
        if !run.is_open() && reason.is_none() && (self.marker_counter != 0 || is_recent) {
            self.mark_parent_and_children_dirty(&run).await?;
        }
        // Without a dirty marker, a crash after the import would forget that the run is unsettled. So an unsettled run
        // is imported only once it has a marker.
        let is_recorded = self.marker_counter != 0 || reason.is_none();
        let mut is_waiting = known.is_unsettled;
        if is_recorded && (!is_copied(known, &run) || current == CurrentRun::Replaced) {
            if !known.exists {
                self.mark_missing_family_dirty(&run, is_recent).await?;
                Box::pin(self.survey_staged(&run, known.next_event_id)).await?;
            }
            history_bytes = u64::try_from(run.history_bytes).unwrap_or(0);
            match Box::pin(self.import(&run, known.next_event_id)).await? {
                Ok(progress) => is_waiting = progress.is_unsettled,
                Err(rejection) => {
                    reason = Copied::rejected(&run.subject(), rejection)?
                        .unsettled
                        .map(|unsettled| unsettled.reason);
                }
            }
        }
        let reason = reason.or(is_waiting.then(|| "it waits for Temporal to deliver a message".into()));
        Ok(Copied {
            unsettled: reason.map(|reason| unsettled(&run, reason)),
            history_bytes,
            ..Copied::default()
        })
    }

    /// Looks for ties to other namespaces in the events before `end`, which an interrupted import has staged. That may
    /// have been an earlier leader's import, and the survey of the copies does not list a staged run.
    async fn survey_staged(&self, run: &Run, end: i64) -> Result<()> {
        if end <= 1 {
            return Ok(());
        }

        let mut history = self.source.surveyed_history(run, 1);
        while let Some(batches) = history.next().await? {
            let last = batches.last().and_then(|batch| batch.events.last());
            if last.is_some_and(|event| event.event_id >= end - 1) {
                break;
            }
        }
        Ok(())
    }

    /// Imports a run's events from `first` on, and its state. The inner error is a rejection by the shard.
    async fn import(&self, run: &Run, first: i64) -> Result<std::result::Result<ImportProgress, Rejection>> {
        let session = self.session;
        let _memory = session.memory_for(run).await;
        let mut import = session
            .ctx
            .router
            .begin_import(self.entity, &run.run_id, self.marker_counter);
        let mut history = self.source.surveyed_history(run, first);
        let mut is_reapplied = false;
        while let Some(batches) = history.next().await? {
            let mut relatives = Vec::new();
            for event in batches.iter().flat_map(|batch| &batch.events) {
                self.examine(event, &mut is_reapplied, &mut relatives);
            }
            self.mark_relatives_dirty(relatives).await?;
            let mut events = batches.iter().flat_map(|batch| &batch.events);
            if events.any(changes::is_local_activity) {
                session.inherit(DURABLE_STARTS).await?;
            }
            for batch in batches {
                session.progress.lock().counts.bytes_copied += batch.encoded_len() as u64;
                if let Err(rejection) = import.push(batch).await {
                    return Ok(Err(rejection));
                }
            }
        }
        let mut relatives = Vec::new();
        for event in &run.state.buffered_events {
            self.examine(event, &mut false, &mut relatives);
        }
        self.mark_relatives_dirty(relatives).await?;
        session.add_unconfirmed_heartbeats(run);
        Ok(import.finish(run.state.clone()).await)
    }

    /// Marks the parent and the children of a closed run dirty, unless their copies are closed too. Temporal changes
    /// them without changing this run again.
    async fn mark_parent_and_children_dirty(&self, run: &Run) -> Result<()> {
        let session = self.session;
        // The copy of a schedule includes the result of its last run only during a cutover, so only then does a closed
        // run make the schedule dirty.
        if let Some(id) = &run.schedule_id
            && session.migration().phase().is_cutting_over()
        {
            session
                .mark_dirty(&session.entity(EntityKind::Schedule, id), Vec::new())
                .await?;
        }
        let mut affected = Vec::new();
        for relative in run.relatives() {
            let known = self.inspect(&relative).await?;
            affected.extend(affected_run(relative, &known));
        }
        session.mark_runs_dirty(affected).await
    }

    /// Marks the relatives and the schedule of a newly copied run dirty, because Temporal may not list them.
    async fn mark_missing_family_dirty(&self, run: &Run, is_recent: bool) -> Result<()> {
        let session = self.session;
        let mut missing = Vec::new();
        for relative in run.family() {
            if !self.inspect(&relative).await?.is_current_open {
                missing.push(Relative {
                    run_id: String::new(),
                    ..relative
                });
            }
        }
        session.mark_runs_dirty(missing).await?;
        // An old run marks its schedule only once per session. A recent run marks it every time, because that run also
        // means that the schedule has changed.
        if let Some(id) = run
            .schedule_id
            .as_ref()
            .filter(|id| is_recent || !session.named_schedules.lock().contains(*id))
        {
            session
                .mark_dirty(&session.entity(EntityKind::Schedule, id), Vec::new())
                .await?;
            let mut named = session.named_schedules.lock();
            if named.len() < NAMED_SCHEDULES_MAX {
                named.insert(id.clone());
            }
        }
        Ok(())
    }

    async fn inspect(&self, relative: &Relative) -> Result<ImportProgress> {
        self.session
            .inspect(
                &self.session.entity(EntityKind::Workflow, &relative.workflow_id),
                &relative.run_id,
            )
            .await
    }

    /// Records which client caused a new event, and adds the runs that it names to `relatives`. `is_reapplied` tracks
    /// whether the events are those that a reset has repeated.
    fn examine(&self, event: &HistoryEvent, is_reapplied: &mut bool, relatives: &mut Vec<Relative>) {
        let session = self.session;
        if !*is_reapplied {
            session.add_unconfirmed_write(self.entity.business_id(), event, Timing::BeforeCutover);
        }
        *is_reapplied =
            source::is_reset(event) || (*is_reapplied && event.event_type() != EventType::WorkflowTaskScheduled);
        if event
            .event_time
            .as_ref()
            .is_none_or(|time| nanos(time) >= session.listed_before().max(session.closed_since()))
        {
            relatives.extend(source::relatives(&session.id, event));
            let own = |run_id: &str| Relative {
                workflow_id: self.entity.business_id().into(),
                run_id: run_id.into(),
            };
            relatives.extend(source::linked_run_id(event).map(own));
        }
    }

    async fn mark_relatives_dirty(&self, mut relatives: Vec<Relative>) -> Result<()> {
        let own_id = self.entity.business_id();
        relatives.retain(|relative| {
            relative.workflow_id != own_id || !(relative.run_id.is_empty() || self.run_ids.contains(&relative.run_id))
        });
        self.session.mark_runs_dirty(relatives).await
    }
}

impl Copied {
    /// Adds the outcome for one run. Only an error that is not about that run fails the whole copy.
    fn add(&mut self, run_id: &str, outcome: Result<Self>) -> Result<()> {
        let Some(of_run) = self.unless_refused(run_id, outcome)? else {
            return Ok(());
        };
        self.history_bytes = self.history_bytes.max(of_run.history_bytes);
        if let Some(unsettled) = of_run.unsettled {
            self.unsettled.get_or_insert(unsettled);
        } else {
            self.finished_run_ids.insert(run_id.to_owned());
        }
        Ok(())
    }

    fn unless_refused<T>(&mut self, run_id: &str, outcome: Result<T>) -> Result<Option<T>> {
        match outcome {
            Err(refusal @ Error::Refused(_)) => {
                self.refusals.push((run_id.to_owned(), refusal));
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }
}

/// Returns the runs to copy before Temporal's current one. The copy's current run comes first, because it must close
/// before the next one can open.
fn earlier_runs(local_current: &str, mut named: Vec<String>, current: &str) -> Vec<String> {
    named.retain(|id| id != local_current);
    named.insert(0, local_current.to_owned());
    named.retain(|id| !id.is_empty() && id != current);
    named
}

/// Returns the run of a parent or child that may have changed because a run has closed. `known` describes the copy of
/// the run that `relative` names.
///
/// The affected run is the relative's current run, which may continue the named run. A relative whose copy is closed is
/// not returned: copying it would mark the closed run dirty in turn, without end.
fn affected_run(relative: Relative, known: &ImportProgress) -> Option<Relative> {
    let may_be_open = known.is_current_open || (known.current_run_id.is_empty() && !known.exists);
    may_be_open.then(|| Relative {
        run_id: if known.exists { String::new() } else { relative.run_id },
        ..relative
    })
}

/// Returns whether the copy `known` is up to date with `run`. An import that was interrupted between two chunks leaves
/// the copy unsettled, and so outdated even if its counters match.
fn is_copied(known: &ImportProgress, run: &Run) -> bool {
    known.exists
        && !known.is_unsettled
        && (known.transitions, known.next_event_id) == (run.transitions, run.next_event_id)
}

fn unsettled(run: &Run, reason: String) -> Unsettled {
    Unsettled {
        reason,
        run: Some((run.run_id.clone(), run.version())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_close_never_names_a_closed_copy_again() {
        let affected = |exists, is_current_open, current: &str| {
            let known = ImportProgress {
                exists,
                is_current_open,
                current_run_id: current.into(),
                ..Default::default()
            };
            affected_run(
                Relative {
                    workflow_id: "child".into(),
                    run_id: "first".into(),
                },
                &known,
            )
            .map(|relative| relative.run_id)
        };
        assert_eq!(affected(true, true, "later").unwrap(), "");
        assert_eq!(affected(false, false, "").unwrap(), "first");
        assert_eq!(
            [affected(true, false, "first"), affected(false, false, "later")],
            [None, None]
        );
    }

    #[test]
    fn the_run_that_must_close_is_copied_first() {
        let named = || ["a", "b", "c"].map(String::from).to_vec();
        assert_eq!(earlier_runs("b", named(), "c"), ["b", "a"]);
        assert_eq!(earlier_runs("", named(), "a"), ["b", "c"]);
    }

    #[test]
    fn a_refusal_affects_only_its_own_run() {
        let mut copied = Copied::default();
        copied.add("a", Err(Error::Refused(Default::default()))).unwrap();
        copied.add("b", Ok(Copied::default())).unwrap();
        copied.add("c", Ok(Copied::unsettled("busy"))).unwrap();
        assert_eq!(copied.remaining(["b", "c"].map(String::from).to_vec()), ["c", "a"]);
        assert!(copied.add("d", Err(Error::Transient(String::new()))).is_err());
    }
}
