//! Imports runs and schedules from another cluster, a backup, an archive or a file.
//!
//! The *source* is where the data comes from. An event's *principal* is the authenticated caller that it records.
//!
//! # Contract
//! An import is either a *copy*, which a migration keeps up to date while Temporal still runs the original, or a
//! *restore*. The shard decides which kind a namespace accepts. An *unsettled* copy is incomplete or is waiting for a
//! message at its source, and must be copied again before this cluster may run it.
//!
//! | | Copy | Restore |
//! |---|---|---|
//! | The original | lives on in the cluster that owns the namespace | is gone |
//! | An existing run | gains the newer events and state | is never changed |
//! | Unanswered requests to other workflows | make the run *unsettled* | are sent again, within the namespace |
//! | References to other namespaces of this cluster | are kept | are checked (`entity/isolation.rs`) |
//! | Task tokens of the other cluster | are accepted for the attempts that had started | are not accepted |
//!
//! A run arrives as its history, followed by the state that a history does not record. If that takes several inputs, a
//! new run is staged (`entity/staging.rs`), and an existing copy is unsettled until the last input. Nothing in an input
//! is trusted: an invalid input is rejected, and has no effect. Every input is idempotent.
//!
//! Importing a copy or a closed run sends no messages, and adds no events beyond those of the source. An import never
//! replaces an open run as the current run.

pub(crate) mod dirty_marker;
mod events;
mod state;

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::import::Kind;
use bristlecone_proto::entity::{Import, ImportProgress, ImportRun, Rejection, Reply, RunState, reply::Kind as Answer};
use bristlecone_proto::reply;
use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_proto::{EntityKind, record};

use crate::entity::draft::Draft;
use crate::entity::isolation::{self, Access};
use crate::entity::{Run, adjust, ids, staging};
use crate::workflow::{child, reset};
use crate::{Limits, Step, Violation, schedule};

/// The `Staging.source` of every copy. All copies of a run stage the same history, so any copier can continue where
/// another has stopped.
const COPY_SOURCE: u64 = 0;

/// Handles `Import`.
pub(crate) fn import(draft: Draft<'_>, input: &Import) -> Step {
    // The imported events keep their own principals, so do not record the caller of the import.
    let mut draft = draft.on_behalf_of(None);
    if let Err(rejection) = dirty_marker::admit_import(&mut draft, input.marker_counter) {
        return draft.reject(rejection);
    }
    match (&input.kind, draft.id().kind()) {
        _ if input.id == 0 => draft.reject(reply::invalid_argument("the import has no id")),
        (Some(Kind::Run(part)), EntityKind::Workflow) => import_run(draft, input, part),
        (Some(Kind::Schedule(imported)), EntityKind::Schedule) => match schedule::import(&mut draft, input, imported) {
            // A schedule has no runs, so the run id is empty.
            Ok(()) => finish(draft, ""),
            Err(rejection) => draft.reject(rejection),
        },
        (Some(Kind::Discard(run_id)), _) => {
            if draft
                .staging()
                .is_some_and(|staging| staging.run_id == *run_id && staging.source == source(input))
            {
                draft.discard_staging();
            }
            finish(draft, run_id)
        }
        (Some(Kind::Remove(run_id)), _) if input.is_copy => remove(draft, run_id),
        (Some(_), _) => {
            let message = format!(
                "this kind of import is not valid for the id {:?}",
                draft.id().encoded_id
            );
            draft.reject(reply::invalid_argument(message))
        }
        (None, _) => draft.reject(reply::not_understood("import")),
    }
}

/// Handles `InspectImport`.
pub(crate) fn inspect(draft: Draft<'_>, run_id: &str) -> Step {
    let reply = progress(&draft, run_id);
    draft.unchanged(reply)
}

fn import_run(mut draft: Draft<'_>, input: &Import, part: &ImportRun) -> Step {
    let run_id = &part.run_id;
    if !ids::is_uuid(run_id) {
        return draft.reject(reply::invalid_argument("the run id is not a UUID"));
    }
    if !input.is_copy
        && let Some(existing) = draft.get(run_id)
    {
        if existing.head.import_id == input.id {
            return inspect(draft, run_id);
        }
        return draft.reject(reply::plain(
            code::ALREADY_EXISTS,
            format!("run {run_id} already exists"),
        ));
    }

    let now = draft.ctx().now.0;
    let conflicts = |staging: &&record::Staging| {
        if staging.run_id == *run_id {
            staging.source != source(input)
        } else {
            part.state.is_none()
        }
    };
    if draft.get(run_id).is_none()
        && let Some(other) = draft.staging().filter(conflicts)
    {
        let busy = reply::busy_workflow("another import or reset of this workflow is in progress");
        if !staging::is_stalled(other, now) {
            return draft.reject(busy);
        }
        // One step cannot both delete and write the rows of a run, so the sender has to retry.
        draft.discard_staging();
        return draft.finish(reply::rejected(busy));
    }

    match write_run(&mut draft, input, part) {
        Ok(()) if draft.run(run_id).head.is_staged => {
            let reply = progress(&draft, run_id);
            draft.finish_chunk(run_id, reply)
        }
        Ok(()) => finish_run(draft, run_id),
        Err(rejection) => draft.reject(rejection),
    }
}

fn write_run(draft: &mut Draft<'_>, input: &Import, part: &ImportRun) -> Result<(), Rejection> {
    let run_id = &part.run_id;
    let is_recopy = draft.get(run_id).is_some();
    let known = draft.entity().any_run(run_id);
    if let (Some(known), Some(state)) = (known, &part.state)
        && (state.next_event_id < known.head.next_event_id || (1..known.head.transitions).contains(&state.transitions))
    {
        return Err(outdated(
            "the import is outdated: this cluster already has a newer copy of the run",
        ));
    }
    let next_event_id = known.map_or(1, |run| run.head.next_event_id);
    let mut batches = events::new_batches(&part.batches, next_event_id, input.is_copy)?;
    if !input.is_copy {
        batches
            .iter()
            .flatten()
            .try_for_each(|event| isolation::check_restored(draft, event))?;
    }
    if is_recopy {
        draft.begin_quietly(run_id);
        state::forget(draft, run_id);
    } else {
        open_new_run(
            draft,
            input,
            part,
            batches.first_mut().and_then(|batch| batch.first_mut()),
        )?;
    }
    for batch in batches {
        // An existing copy has already applied the events that were buffered at the source, so the activities and
        // timers that those events end are no longer pending. Require them to be pending only for a new run.
        draft.append_imported(run_id, batch, |run, event| events::accept(run, event, !is_recopy))?;
    }
    draft.run_mut(run_id).head.import_id = input.id;
    if input.is_copy {
        // A source whose clock is slightly ahead must not give its runs a lasting lead.
        let now = draft.ctx().now.0;
        let head = &mut draft.run_mut(run_id).head;
        head.written_time = head.written_time.min(now);
    }
    if !is_recopy && draft.staging().is_some_and(|staging| staging.run_id == *run_id) {
        staging::count_chunk(draft);
    }
    match &part.state {
        Some(state) => publish(draft, input, part, state, is_recopy),
        None if is_recopy => {
            state::normalize(draft, run_id)?;
            draft.run_mut(run_id).head.is_unsettled = true;
            Ok(())
        }
        None => Ok(()),
    }
}

/// Lets the step change a run that is not visible yet. Stages the run, unless this input has the whole run.
fn open_new_run(
    draft: &mut Draft<'_>,
    input: &Import,
    part: &ImportRun,
    first_event: Option<&mut HistoryEvent>,
) -> Result<(), Rejection> {
    if draft.staging().is_some_and(|staging| staging.run_id == part.run_id) {
        return draft.open_staged(None);
    }
    let first_event = first_event.ok_or_else(|| reply::invalid_argument("the history has no events"))?;
    events::complete_start(first_event, draft.id(), draft.ctx().limits)?;
    if part.state.is_none() {
        let staging = record::Staging {
            run_id: part.run_id.clone(),
            source: source(input),
            ..Default::default()
        };
        draft.record_mut().staging = Some(staging.into());
    }
    draft.open_hidden(&part.run_id, Some(first_event))
}

/// Completes a run that has all of its events, and makes it visible.
fn publish(
    draft: &mut Draft<'_>,
    input: &Import,
    part: &ImportRun,
    state: &RunState,
    is_recopy: bool,
) -> Result<(), Rejection> {
    let run_id = &part.run_id;
    if !is_recopy {
        events::check_end(draft.run(run_id))?;
    }
    let now = draft.ctx().now;
    adjust::keep_clock(draft.run_mut(run_id), now, 0);
    draft.set_time_offset(draft.run(run_id).time_offset());
    state::normalize(draft, run_id)?;
    state::apply(draft, run_id, state, input.is_copy, !is_recopy)?;
    let is_current = becomes_current(draft, draft.run(run_id), state, input.is_copy)?;
    draft.publish_imported(run_id, is_current);
    let run = draft.run_mut(run_id);
    let is_open = run.is_running();
    if is_open && awaits_first_task(run) {
        // The child's parent may have closed, and would then never record the start. So let a deadline schedule the
        // first workflow task: unlike scheduling it now, that adds no event while the namespace is held. A deadline
        // must be a positive time.
        run.head.first_task_backoff_until = Some(timestamp(run.start_time.max(1)));
    }
    if input.is_copy {
        run.head.is_unsettled = is_open && !reset::unanswered(run).is_empty();
    } else if is_open {
        reset::resend(draft, run_id, &part.pending_events, Access::OwnNamespace)?;
        child::await_children(draft, run_id);
    } else {
        run.head.restored_time = now.0;
    }
    Ok(())
}

/// Returns whether the run is a child that waits until its parent has recorded its start.
fn awaits_first_task(run: &Run) -> bool {
    let has_had_task = run.head.workflow_task.is_some() || run.head.previous_started_event_id != 0;
    !has_had_task && !run.is_backing_off() && !run.is_paused()
}

fn becomes_current(draft: &Draft<'_>, run: &Run, state: &RunState, is_copy: bool) -> Result<bool, Rejection> {
    let is_latest = run.is_running() || state.is_current;
    // A copy becomes current only if it is the latest run at its source. A restored run need not be, because it may
    // still be later than all runs that exist here.
    if is_copy && !is_latest {
        return Ok(false);
    }

    let other = draft
        .record()
        .filter(|record| !record.current_run_id.is_empty() && record.current_run_id != run.id);
    let Some(other) = other else {
        return Ok(is_latest);
    };
    let other_id = &other.current_run_id;
    let is_other_open = draft.entity().current().is_some_and(Run::is_running);
    match (is_other_open, is_copy) {
        (true, true) => Err(outdated(format!(
            "run {other_id} is still open here, and must be copied first"
        ))),
        (true, false) if run.is_running() => Err(reply::plain(
            code::ALREADY_EXISTS,
            format!("the workflow has another open run, {other_id}"),
        )),
        (true, false) => Ok(false),
        (false, _) => Ok(run.is_running() || run.start_time >= other.current_start_time.as_ref().map_or(0, nanos)),
    }
}

/// Ends a step that leaves the run visible, unless the run is inconsistent or could not continue here.
fn finish_run(draft: Draft<'_>, run_id: &str) -> Step {
    let reply = progress(&draft, run_id);
    let limits = draft.ctx().limits;
    let step = draft.finish_import(run_id, reply);
    let Some(next) = &step.next else { return step };
    let rejection = match crate::check(next) {
        Err(Violation(text)) => Some(reply::invalid_argument(format!(
            "the run's state is inconsistent: {text}"
        ))),
        Ok(()) => next.runs.get(run_id).and_then(|run| exceeded_limit(run, limits)),
    };
    match rejection {
        Some(rejection) => Step {
            work: step.work,
            ..Step::unchanged(reply::rejected(rejection))
        },
        None => step,
    }
}

/// Returns the error for an open run that exceeds a size limit, and so would be terminated at its next event.
fn exceeded_limit(run: &Run, limits: &Limits) -> Option<Rejection> {
    let sizes = [
        (
            "limit.historyCount.error",
            run.head.next_event_id - 1,
            limits.history_events_max,
        ),
        (
            "limit.historySize.error",
            run.head.history_size,
            limits.history_bytes_max,
        ),
        (
            "limit.mutableStateSize.error",
            run.head.state_bytes,
            limits.state_bytes_max,
        ),
    ];
    let (setting, size, max) = sizes
        .into_iter()
        .find(|(_, size, max)| run.is_running() && size > max)?;
    Some(reply::failed_precondition(format!(
        "the open run is too large to import: its size is {size}, but {setting} allows {max}; raise that setting"
    )))
}

/// Deletes the copy of a run or a schedule that the source no longer has.
fn remove(mut draft: Draft<'_>, run_id: &str) -> Step {
    if draft.staging().is_some_and(|staging| staging.run_id == run_id) {
        draft.discard_staging();
    } else if draft.get(run_id).is_some() {
        draft.purge(run_id);
    }
    draft.set_schedule(None);
    finish(draft, run_id)
}

fn finish(draft: Draft<'_>, run_id: &str) -> Step {
    let reply = progress(&draft, run_id);
    draft.finish(reply)
}

fn progress(draft: &Draft<'_>, run_id: &str) -> Reply {
    let entity = draft.entity();
    let record = draft.record();
    let current_run_id = record.map_or_default(|record| record.current_run_id.clone());
    let run = entity.any_run(if run_id.is_empty() { &current_run_id } else { run_id });
    let staged = run.filter(|run| run.head.is_staged);
    let visible = run.filter(|run| !run.head.is_staged);
    let progress = ImportProgress {
        next_event_id: run.map_or(1, |run| run.head.next_event_id),
        exists: visible.is_some() || entity.schedule.is_some(),
        is_open: visible.is_some_and(Run::is_running),
        transitions: visible.map_or(0, |run| run.head.transitions),
        is_unsettled: visible.is_some_and(|run| run.head.is_unsettled),
        is_current_open: entity.current().is_some_and(Run::is_running),
        pending_event_ids: staged.map(reset::unanswered).map_or(Vec::new(), Vec::from_iter),
        dirty_marker: record.and_then(|record| record.dirty_marker.as_deref().cloned()),
        current_run_id,
    };
    reply::of(Answer::Imported(progress.into()))
}

fn source(input: &Import) -> u64 {
    if input.is_copy { COPY_SOURCE } else { input.id }
}

/// Returns the error for a copier that must read its source again.
fn outdated(message: impl Into<String>) -> Rejection {
    reply::plain(code::ABORTED, message)
}
