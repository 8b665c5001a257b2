//! Staging: writes a run in chunks, when a reset or an import has a history that is too large for one step.
//!
//! # Contract
//! The *sender*, such as the node that serves a reset request, reads a history from a *source* and sends it in
//! [`Stage`] inputs. Each input has one *chunk* of events, which is applied to the staged run, whose history and state
//! are stored like any other run's. But no request can see the staged run: it has no visibility record, task, deadline
//! or outbound call, it is not the current run, and it is not in [`Entity::runs`](crate::Entity::runs). One later step
//! *publishes* it with [`Draft::publish_staged`]. Only that step, and [`Stage::reapply`], are specific to resets. An
//! import (`import.rs`) stages its run in the same way, with inputs of its own.
//!
//! An entity stages at most one run. The entity's record names that run, and has a *cursor* that says where to continue
//! reading the source:
//!
//! | event | outcome |
//! |---|---|
//! | a chunk is repeated, or two senders race | a chunk has an effect only if it is the next one |
//! | the sender crashes or times out | any sender with the same source continues at the cursor |
//! | nobody continues | the entity's deadline discards the run after ten minutes |
//! | a sender has a different source | rejected as busy, unless the existing staging has stalled and can be replaced |
//! | the source run or the namespace is deleted | the same step discards the run |

use alloc::string::String;
use alloc::vec::Vec;

use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::entity::{Rejection, Reply, Stage, StageProgress};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::history::v1::History;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::time::{NANOS_PER_MS, UnixNanos};

use crate::Step;
use crate::entity::draft::Draft;
use crate::workflow::reset;

/// A staged run is discarded this long after its last chunk.
const EXPIRY_NANOS: i64 = 600_000 * NANOS_PER_MS;
/// After this long without a chunk, a sender with a different source may replace the staged run. This is long enough
/// for the original sender to wait out a failover.
const STALLED_NANOS: i64 = 10_000 * NANOS_PER_MS;

/// Handles `Stage`. Idempotent.
pub(crate) fn stage(mut draft: Draft<'_>, input: &Stage) -> Step {
    // A sender that has no run id yet asks to begin staging, or to learn where to continue.
    if input.run_id.is_empty() {
        return begin(draft, input);
    }
    let Some(staging) = draft.staging().filter(|staging| staging.run_id == input.run_id) else {
        return draft.reject(gone());
    };

    let reply = progress(&draft);
    if input.discard {
        draft.discard_staging();
        return draft.finish(reply);
    }
    if input.chunk != staging.chunks {
        return draft.unchanged(reply);
    }

    match add_chunk(&mut draft, input) {
        Ok(()) => {
            let reply = progress(&draft);
            draft.finish_chunk(&input.run_id, reply)
        }
        Err(rejection) => draft.reject(rejection),
    }
}

/// Returns when the staged run is discarded unless it gets another chunk, in real time.
pub(crate) fn expiry(staging: &record::Staging) -> UnixNanos {
    staging.progress_time.saturating_add(EXPIRY_NANOS)
}

/// Returns whether another source may replace the staged run at the real time `now`.
pub(crate) fn is_stalled(staging: &record::Staging, now: UnixNanos) -> bool {
    now >= staging.progress_time.saturating_add(STALLED_NANOS)
}

/// Counts the chunk that this step adds to the staged run.
pub(crate) fn count_chunk(draft: &mut Draft<'_>) {
    let now = draft.ctx().now.0;
    let staging = draft.staging_mut();
    staging.chunks += 1;
    staging.progress_time = now;
}

/// Returns the error for a sender whose staged run was discarded or published. The sender must start over.
pub(crate) fn gone() -> Rejection {
    reply::plain(
        reply::code::ABORTED,
        "the staged run has changed, or no longer exists; retry the reset or import",
    )
}

fn begin(mut draft: Draft<'_>, input: &Stage) -> Step {
    let now = draft.ctx().now.0;
    match draft.staging() {
        Some(staging) if staging.source == input.source => {
            let reply = progress(&draft);
            return draft.unchanged(reply);
        }
        Some(staging) if !is_stalled(staging, now) => {
            return draft.reject(reply::busy_workflow("another reset of this workflow is in progress"));
        }
        Some(_) | None => draft.discard_staging(),
    }

    if !input.source_run_id.is_empty()
        && let Err(rejection) = draft.find_run(&input.source_run_id)
    {
        return draft.reject(rejection);
    }

    let staging = record::Staging {
        run_id: draft.new_run_id(),
        source: input.source,
        source_run_id: input.source_run_id.clone(),
        progress_time: now,
        ..record::Staging::default()
    };
    draft.record_mut().staging = Some(staging.into());
    let reply = progress(&draft);
    draft.finish(reply)
}

fn add_chunk(draft: &mut Draft<'_>, input: &Stage) -> Result<(), Rejection> {
    let run_id = &input.run_id;
    draft.open_staged(input.batches.first().and_then(|batch| batch.events.first()))?;
    for batch in &input.batches {
        draft.append_copies(run_id, batch.events.clone())?;
    }
    note_started_activities(draft, run_id, &input.batches);
    if let Some(reapply) = &input.reapply {
        reset::reapply_to_staged(draft, run_id, reapply)?;
    }

    draft.staging_mut().cursor.clone_from(&input.cursor);
    count_chunk(draft);
    Ok(())
}

/// Records the started event ids of pending activities. Their close events will need these ids, and activity rows do
/// not store them.
fn note_started_activities(draft: &mut Draft<'_>, run_id: &str, batches: &[History]) {
    let mut started = core::mem::take(&mut draft.staging_mut().started_activities);
    for event in batches.iter().flat_map(|batch| &batch.events) {
        if let Some(Attributes::ActivityTaskStartedEventAttributes(a)) = &event.attributes {
            started.insert(a.scheduled_event_id, event.event_id);
        }
    }
    started.retain(|scheduled_event_id, _| draft.run(run_id).activities.contains(scheduled_event_id));
    draft.staging_mut().started_activities = started;
}

fn progress(draft: &Draft<'_>) -> Reply {
    let (run_id, chunks, cursor) = draft.staging().map_or((String::new(), 0, None), |staging| {
        (staging.run_id.clone(), staging.chunks, staging.cursor.clone())
    });
    let pending_event_ids = draft
        .entity()
        .any_run(&run_id)
        .map(reset::unanswered)
        .map_or(Vec::new(), Vec::from_iter);
    reply::of(Kind::Staged(StageProgress {
        run_id,
        chunks,
        cursor,
        pending_event_ids,
    }))
}
