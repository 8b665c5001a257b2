//! Copies schedules, and pauses them in Temporal for a cutover.
//!
//! # Contract
//! A schedule's notes record that a cutover paused it, up to which time it had run, and what the notes were. So a pause
//! and its record are one write, and a schedule that its owner paused is never resumed.

use std::collections::BTreeSet;

use bristlecone_engine::routing::ImportMode;
use bristlecone_machine::time::{NANOS_PER_MS, nanos, timestamp};
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::Done;
use bristlecone_proto::node::migration_change::Kind;
use bristlecone_proto::temporal::api::schedule::v1::{BackfillRequest, SchedulePatch, ScheduleState};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeScheduleResponse, PatchScheduleRequest, PatchScheduleResponse,
};
use bristlecone_storage::runtime::UnixNanos;
use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use xxhash_rust::xxh3::xxh3_128;

use super::copier::{Copied, URGENT_CONCURRENCY, subject};
use super::session::Session;
use super::sweep::Copies;
use super::{Error, Result};
use crate::source::{Relative, Source};

/// The notes of a schedule that a cutover paused are this, a time in Unix milliseconds, `): ` and the former notes.
const PAUSED: &str = "Paused for a move to Bristlecone (";
/// Follows the time if actions were waiting for a running one.
const BUFFERED: &str = ", buffered";
/// The same between the two steps that resume it, with a second time: when the first step was taken.
const RESUMING: &str = "Resuming after a move to Bristlecone (";
/// How many of its latest actions a schedule shows.
const RECENT_ACTIONS: usize = 10;
/// Temporal cannot resume a schedule without notes.
const RESUMED: &str = "Resumed after an attempt to move to Bristlecone";
/// The longest former notes. Temporal allows 1,000 bytes in all.
const NOTES_BYTES_MAX: usize = 930;
const IDENTITY: &str = "bristlecone-migrate";
/// The most schedules in a namespace. Their ids are held in memory.
const SCHEDULES_MAX: usize = 200_000;

impl Session<'_> {
    /// Returns the schedules that either side lists, or with `only_unpaired` those that only one does. Temporal's
    /// listing lacks the newest ones, and the deleted ones.
    pub async fn schedules(&self, only_unpaired: bool) -> Result<Vec<EntityId>> {
        let (source, mut theirs, mut token) = (self.source().await?, BTreeSet::new(), Some(Bytes::new()));
        while let Some(position) = token {
            let page = source.list_schedules(position).await?;
            theirs.extend(page.items);
            if theirs.len() > SCHEDULES_MAX {
                return Err(Error::Failed(format!("the namespace has more than {SCHEDULES_MAX} schedules")));
            }
            token = Some(page.next).filter(|next| !next.is_empty());
        }
        self.board.lock().progress.schedules_total = theirs.len() as u64;
        let (mut ours, mut after) = (BTreeSet::new(), Some(Bytes::new()));
        while let Some(position) = after {
            let (copies, next) = self.copies(Copies::Schedules, position).await?;
            ours.extend(copies.iter().map(|copy| EntityKind::decode(&copy.workflow_id).1.to_owned()));
            after = next;
        }
        let ids: BTreeSet<String> = if only_unpaired { &theirs ^ &ours } else { &theirs | &ours };
        Ok(ids.iter().map(|id| self.entity(EntityKind::Schedule, id)).collect())
    }

    /// Copies a schedule as its owner left it. During a cutover, it is paused in Temporal first.
    pub async fn copy_schedule(&self, entity: &EntityId, mark: u64) -> Result<Copied> {
        let (source, id, now) = (self.source().await?, entity.business_id(), self.ctx.clock.wall());
        let Some(mut description) = source.read_schedule(id).await? else {
            self.ctx.router.remove_copy(entity, "", mark).await?;
            return Ok(Copied::default());
        };
        let notes = pause_notes(&description, now);
        if notes.as_ref().is_some_and(|(_, former_bytes)| *former_bytes > NOTES_BYTES_MAX) {
            let message = format!("a cutover could not restore its notes. Shorten them to {NOTES_BYTES_MAX} bytes.");
            return Err(Error::Refused { subject: subject(entity), message });
        }
        if let Some((pause, _)) = notes.filter(|_| self.migration().phase().is_cutting_over()) {
            self.patch(&source, id, SchedulePatch { pause, ..SchedulePatch::default() }).await?;
            match source.read_schedule(id).await? {
                Some(paused) if pause_notes(&paused, now).is_none() => description = paused,
                _ => return Ok(Copied::unsettled("Temporal has not paused it yet")),
            }
        }
        let processed = undo_pause(&mut description).unwrap_or(now);
        self.mark_started(&description).await?;
        let schedule = source.import_schedule(id, description, timestamp(processed)).await?;
        match self.ctx.router.import_schedule(entity, ImportMode::Copy { mark }, schedule).await {
            Ok(()) => Ok(Copied::default()),
            Err(rejection) => Copied::rejected(entity, rejection),
        }
    }

    /// Resumes the schedules that a cutover paused, and records that.
    pub async fn resume_schedules(&self, attempt: u64) -> Result<()> {
        let resumptions = stream::iter(self.schedules(false).await?).map(|entity| self.resume_schedule(entity));
        resumptions.buffer_unordered(URGENT_CONCURRENCY).try_collect::<()>().await?;
        self.change(attempt, Kind::ResumedSchedules(Done {})).await
    }

    /// Resumes a schedule, and then backfills the times that it has missed. Only the resumed schedule shows where they
    /// end, so its notes record the first step until the second.
    async fn resume_schedule(&self, entity: EntityId) -> Result<()> {
        let (source, id) = (self.source().await?, entity.business_id());
        let Some(mut description) = source.read_schedule(id).await? else { return Ok(()) };
        if let Some(processed) = undo_pause(&mut description) {
            let processed_ms = processed.max(last_action(&description)) / NANOS_PER_MS;
            let now_ms = self.ctx.clock.wall() / NANOS_PER_MS;
            let unpause = format!("{RESUMING}{processed_ms} {now_ms}): {}", state_of(&description).notes);
            self.patch(&source, id, SchedulePatch { unpause, ..SchedulePatch::default() }).await?;
            description = source.read_schedule(id).await?.unwrap_or_default();
            if undo_pause(&mut description).is_some() {
                return Err(Error::Failed(format!("Temporal has not resumed schedule {id} yet")));
            }
        }
        match backfill(&description) {
            Some(patch) => self.patch(&source, id, patch).await,
            None => Ok(()),
        }
    }

    async fn patch(&self, source: &Source, schedule_id: &str, patch: SchedulePatch) -> Result<()> {
        // Temporal ignores a repetition, such as that of a deposed leader, which would backfill twice.
        let notes = format!("{}{}", patch.pause, patch.unpause);
        let step = format!("{} {} {schedule_id} {notes}", self.started(), self.migration().attempt);
        let request = PatchScheduleRequest {
            namespace: self.name.clone(),
            schedule_id: schedule_id.to_owned(),
            patch: Some(patch),
            identity: IDENTITY.to_owned(),
            request_id: uuid::Uuid::from_u128(xxh3_128(step.as_bytes())).to_string(),
        };
        source.client().workflow::<PatchScheduleResponse>("PatchSchedule", &request).await?;
        Ok(())
    }

    /// Marks the runs that a schedule has started lately, unless they have been copied. Listings may lack them.
    async fn mark_started(&self, description: &DescribeScheduleResponse) -> Result<()> {
        let info = description.info.clone().unwrap_or_default();
        let mut missing = Vec::new();
        for action in info.recent_actions {
            let Some(run) = action.start_workflow_result else { continue };
            let is_recent = action.actual_time.is_some_and(|time| nanos(&time) >= self.horizon());
            let entity = self.entity(EntityKind::Workflow, &run.workflow_id);
            if is_recent && !self.inspect(&entity, &run.run_id).await?.exists {
                missing.push(Relative { workflow_id: run.workflow_id, run_id: run.run_id });
            }
        }
        self.mark_all(missing).await
    }
}

/// Returns the notes with which to pause a schedule, and the size of the former ones. Returns `None` if it takes no
/// further action anyway: Temporal would delete such a schedule when it is resumed.
fn pause_notes(description: &DescribeScheduleResponse, now: UnixNanos) -> Option<(String, usize)> {
    let state = state_of(description);
    let info = description.info.as_ref().filter(|_| !state.paused)?;
    // The next time is by Temporal's clock, so a clock here that is ahead skips none.
    let processed_ms = now.min(nanos(info.future_action_times.first()?) - NANOS_PER_MS) / NANOS_PER_MS;
    let buffered = if info.buffer_size > 0 { BUFFERED } else { "" };
    Some((format!("{PAUSED}{processed_ms}{buffered}): {}", state.notes), state.notes.len()))
}

/// If a cutover paused the schedule, gives it its former state, and returns the time up to which it had run.
fn undo_pause(description: &mut DescribeScheduleResponse) -> Option<UnixNanos> {
    let state = description.schedule.as_mut()?.state.as_mut().filter(|state| state.paused)?;
    let (record, former) = state.notes.strip_prefix(PAUSED)?.split_once("):")?;
    let had_buffer = record.ends_with(BUFFERED);
    let processed = record.trim_end_matches(BUFFERED).parse::<i64>().ok()?.checked_mul(NANOS_PER_MS)?;
    state.notes = former.strip_prefix(' ').unwrap_or(former).to_owned();
    state.paused = false;
    // A paused schedule drops its waiting actions when the running one ends, so their times are due again.
    let has_dropped = had_buffer && description.info.as_ref().is_some_and(|info| info.buffer_size == 0);
    let last = last_action(description);
    Some(if has_dropped && last > 0 { last } else { processed })
}

/// If a schedule has just been resumed, returns the patch that backfills what it missed and restores its notes.
fn backfill(description: &DescribeScheduleResponse) -> Option<SchedulePatch> {
    let (state, info) = (state_of(description), description.info.clone().unwrap_or_default());
    let (record, former) = state.notes.strip_prefix(RESUMING).filter(|_| !state.paused)?.split_once("):")?;
    let mut times = record.split(' ').map(|ms| ms.parse::<i64>().ok()?.checked_mul(NANOS_PER_MS));
    let (first, resumed) = (times.next()??.checked_add(NANOS_PER_MS)?, times.next()??);
    let recent = info.recent_actions.iter().filter_map(|action| action.schedule_time.as_ref().map(nanos));
    let since: Vec<UnixNanos> = recent.filter(|time| *time >= first).collect();
    let next = since.iter().copied().chain(info.future_action_times.first().map(nanos)).min();
    let last = next.filter(|_| since.len() < RECENT_ACTIONS).map_or(resumed, |next| next - NANOS_PER_MS);
    let (start_time, end_time) = (Some(timestamp(first)), Some(timestamp(last)));
    let missed = BackfillRequest { start_time, end_time, ..BackfillRequest::default() };
    let former = former.strip_prefix(' ').unwrap_or(former);
    Some(SchedulePatch {
        unpause: if former.is_empty() { RESUMED } else { former }.to_owned(),
        // A backfill would not count towards a limit on the actions.
        backfill_request: Vec::from_iter((first <= last && !state.limited_actions).then_some(missed)),
        ..SchedulePatch::default()
    })
}

fn state_of(description: &DescribeScheduleResponse) -> ScheduleState {
    description.schedule.as_ref().and_then(|schedule| schedule.state.clone()).unwrap_or_default()
}

/// Returns the scheduled time of the latest action, or 0.
fn last_action(description: &DescribeScheduleResponse) -> UnixNanos {
    let actions = description.info.iter().flat_map(|info| &info.recent_actions);
    actions.filter_map(|action| action.schedule_time.as_ref().map(nanos)).max().unwrap_or(0)
}
