//! Time skipping: a schedule's clock jumps from action to action until its fast-forward is complete.
//!
//! The schedule's *head* is the row with its progress. An *action* is one start of the schedule's workflow.
//!
//! # Contract
//! All times in a schedule's head are on its own clock, which is real time plus an offset. The clock jumps only while
//! the schedule is idle, and only as far as its next deadline, so no action is missed. The workflows that it starts
//! begin at the time on the schedule's clock. The rules follow `chasm/lib/scheduler` in Temporal's server.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record::ScheduleHead;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::schedule::v1::SchedulePatch;
use bristlecone_proto::time::{UnixNanos, nanos};

use crate::context::Limits;
use crate::entity::draft::Draft;
use crate::workflow::fold::time_skipping::{complete_fast_forward, count_skip, session};
use crate::workflow::time_skipping::{SKIP_TARGET_MAX, check_fields};

/// Validates the settings of a patch, if it has any, and fills in their defaults.
pub(super) fn check(patch: &mut SchedulePatch, limits: &Limits) -> Result<(), Rejection> {
    let Some(config) = &mut patch.time_skipping_config else {
        return Ok(());
    };
    if !limits.schedule_time_skipping_enabled {
        return Err(reply::permission_denied(
            "schedule time skipping is not enabled for the namespace",
        ));
    }
    check_fields(config, limits)?;
    // A schedule has no end at which the skipping would stop, so it needs a fast-forward.
    if config.enabled && config.fast_forward_config.is_none() {
        let message = "schedule time_skipping_config: fast_forward_config is required when enabled";
        return Err(reply::invalid_argument(message));
    }
    Ok(())
}

/// Replaces the settings with those of the patch, if it has any. The schedule keeps the time that it has skipped.
pub(super) fn configure(head: &mut ScheduleHead, patch: &SchedulePatch, now: UnixNanos) {
    if patch.time_skipping_config.is_some() {
        head.time_skipping = Some(session(patch.time_skipping_config.clone(), offset(head), now));
    }
}

/// Returns how far the schedule's clock is ahead of real time, in nanoseconds.
pub(crate) fn offset(head: &ScheduleHead) -> i64 {
    head.time_skipping.as_ref().map_or(0, |skipping| skipping.offset)
}

/// Advances or completes a pending fast-forward. Takes the time of the schedule's next work, and returns its deadline.
pub(super) fn advance(draft: &mut Draft<'_>, next: Option<UnixNanos>) -> Option<UnixNanos> {
    let now = draft.now();
    let Some(target) = draft
        .entity()
        .schedule
        .as_ref()
        .and_then(|schedule| pending_target(&schedule.head))
    else {
        return next;
    };
    let head = &mut *draft.schedule_mut()?.head;
    let is_idle = is_idle(head);
    let skipping = head.time_skipping.as_mut()?;
    if target <= now && next.is_none_or(|next| next > now) {
        complete_fast_forward(skipping);
        return next;
    }
    let until = next.map_or(target, |next| next.min(target)).max(now);
    if is_idle && now < until && until <= SKIP_TARGET_MAX {
        skipping.offset = skipping.offset.saturating_add(until - now);
        count_skip(skipping);
        // `count_skip` disables skipping after the last allowed skip. If that skip has reached the target, enable
        // skipping again, so that a later step completes the fast-forward once the actions at the target are taken.
        if until == target
            && let Some(config) = &mut skipping.config
        {
            config.enabled = true;
        }
        let offset = skipping.offset;
        draft.set_time_offset(offset);
        draft.continue_later();
    }
    Some(until)
}

fn pending_target(head: &ScheduleHead) -> Option<UnixNanos> {
    let skipping = head.time_skipping.as_ref()?;
    let target = skipping.fast_forward_target.as_ref()?;
    skipping.config.as_ref()?.enabled.then(|| nanos(target))
}

/// Returns whether only the passing of time, or a new request, can advance the schedule. Workflows that were started
/// with the policy `ALLOW_ALL` are not in `running`, and so do not keep the clock from jumping.
pub(super) fn is_idle(head: &ScheduleHead) -> bool {
    !super::is_paused(head)
        && head.backfills.is_empty()
        && head.buffered.is_empty()
        && head.starting.is_empty()
        && head.running.is_empty()
}
