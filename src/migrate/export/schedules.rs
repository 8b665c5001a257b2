//! Creates a schedule in Temporal, so that each of its times is taken exactly once.
//!
//! # Contract
//! This cluster has taken the times up to `processed`, and the new schedule takes those after its creation. A backfill
//! covers the times in between, and the actions that were waiting here. Every request can be repeated.

use bristlecone_machine::time::{NANOS_PER_MS, duration_nanos, nanos, timestamp};
use bristlecone_proto::record::{Schedule, ScheduleHead};
use bristlecone_proto::temporal::api::schedule::v1::{self as schedule, BackfillRequest, SchedulePatch};
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use prost_types::Timestamp;
use xxhash_rust::xxh3::xxh3_128;

use super::settings::IDENTITY;
use super::{Error, Export, Result};

impl Export<'_> {
    pub(super) async fn copy_schedule(&self, definition: &Schedule, head: &ScheduleHead) -> Result<()> {
        let (namespace, schedule_id) = (self.target.name(), definition.schedule_id.clone());
        let request_id = |step: &str| {
            let seed = format!("{}/{schedule_id}/{step}", self.rename.to_id);
            uuid::Builder::from_random_bytes(xxh3_128(seed.as_bytes()).to_be_bytes()).into_uuid().to_string()
        };
        let mut wanted = schedule::Schedule {
            spec: definition.spec.clone(),
            action: definition.action.clone(),
            policies: definition.policies.clone(),
            state: head.state.clone(),
        };
        let create = api::CreateScheduleRequest {
            namespace: namespace.clone(),
            schedule_id: schedule_id.clone(),
            schedule: Some(wanted.clone()),
            initial_patch: None,
            identity: IDENTITY.into(),
            request_id: request_id("create"),
            memo: definition.memo.clone(),
            search_attributes: definition.search_attributes.clone(),
        };
        match self.target.workflow::<()>("CreateSchedule", &create).await {
            Err(status) if status.code() == tonic::Code::AlreadyExists => {}
            created => created?,
        }
        let describe = api::DescribeScheduleRequest { namespace: namespace.clone(), schedule_id: schedule_id.clone() };
        let described: api::DescribeScheduleResponse = self.target.workflow("DescribeSchedule", &describe).await?;
        if !is_equivalent(&wanted, &described.schedule.unwrap_or_default()) {
            return Err(Error::Fatal("it is different in Temporal".into()));
        }
        let created = described.info.and_then(|info| info.create_time).as_ref().map_or(0, nanos);
        let missed = self.missed_times(definition, head, created).await?;
        let mut backfills = waiting_actions(definition, head);
        if let (Some(first), Some(last)) = (missed.first(), missed.last()) {
            // Jitter has delayed the first time, by an unknown part of this.
            let start = nanos(first) - jitter(definition);
            let start = start.max(head.processed.as_ref().map_or(0, nanos) + NANOS_PER_MS).min(nanos(first));
            backfills.push(BackfillRequest {
                start_time: Some(timestamp(start)),
                end_time: Some(*last),
                ..BackfillRequest::default()
            });
        }
        if let Some(state) = wanted.state.as_mut().filter(|state| state.limited_actions && !missed.is_empty()) {
            // A backfill does not count against the limit.
            state.remaining_actions -= missed.len() as i64;
            let update = api::UpdateScheduleRequest {
                namespace: namespace.clone(),
                schedule_id: schedule_id.clone(),
                schedule: Some(wanted),
                identity: IDENTITY.into(),
                request_id: request_id("update"),
                ..api::UpdateScheduleRequest::default()
            };
            self.target.send("UpdateSchedule", &update).await?;
        }
        if !backfills.is_empty() {
            let patch = Some(SchedulePatch { backfill_request: backfills, ..SchedulePatch::default() });
            let (identity, request_id) = (IDENTITY.into(), request_id("backfill"));
            let patch = api::PatchScheduleRequest { namespace, schedule_id, patch, identity, request_id };
            self.target.send("PatchSchedule", &patch).await?;
        }
        let message = "are unknown to their schedules in Temporal, so the next action may overlap them";
        self.note("running scheduled workflows", message, head.running.len());
        let mut state = self.state.lock();
        state.progress.schedules_copied += 1;
        state.progress.schedules_total = state.progress.schedules_total.max(state.progress.schedules_copied);
        Ok(())
    }

    /// Returns the times that neither side takes by itself, as Temporal jitters them.
    async fn missed_times(&self, definition: &Schedule, head: &ScheduleHead, created: i64) -> Result<Vec<Timestamp>> {
        let state = head.state.clone().unwrap_or_default();
        let window = duration_nanos(definition.policies.as_ref().and_then(|it| it.catchup_window.as_ref()));
        let taken = [&head.processed, &head.update_time].into_iter().flatten().map(nanos).max().unwrap_or(created);
        let (after, end) = (taken.max(created.saturating_sub(window)), created.saturating_add(jitter(definition)));
        if state.paused || after >= created {
            return Ok(Vec::new());
        }
        let mut missed = self.matching_times(definition, after, end).await?;
        if end > created {
            let regular = self.matching_times(definition, created, end).await?;
            missed.retain(|time| !regular.contains(time));
        }
        if state.limited_actions {
            missed.truncate(usize::try_from(state.remaining_actions).unwrap_or(0));
        }
        Ok(missed)
    }

    async fn matching_times(&self, definition: &Schedule, after: i64, end: i64) -> Result<Vec<Timestamp>> {
        let request = api::ListScheduleMatchingTimesRequest {
            namespace: self.target.name(),
            schedule_id: definition.schedule_id.clone(),
            start_time: Some(timestamp(after)),
            end_time: Some(timestamp(end)),
        };
        let times: api::ListScheduleMatchingTimesResponse =
            self.target.workflow("ListScheduleMatchingTimes", &request).await?;
        Ok(times.start_time)
    }
}

/// Returns backfills for the buffered actions, and what is left of the schedule's own backfills.
fn waiting_actions(definition: &Schedule, head: &ScheduleHead) -> Vec<BackfillRequest> {
    let buffered = head.buffered.iter().map(|action| BackfillRequest {
        start_time: action.nominal_time,
        // Temporal compares the end with the time after its own jitter.
        end_time: action.nominal_time.map(|time| timestamp(nanos(&time).saturating_add(jitter(definition)))),
        overlap_policy: action.overlap_policy,
    });
    // Here a backfill excludes its start time.
    let unfinished = head.backfills.iter().map(|backfill| BackfillRequest {
        start_time: backfill.start_time.map(|time| timestamp(nanos(&time).saturating_add(NANOS_PER_MS))),
        ..*backfill
    });
    buffered.chain(unfinished).collect()
}

fn jitter(definition: &Schedule) -> i64 {
    duration_nanos(definition.spec.as_ref().and_then(|spec| spec.jitter.as_ref()))
}

/// Compares what decides when a schedule starts what. Each server fills in other defaults elsewhere.
fn is_equivalent(ours: &schedule::Schedule, theirs: &schedule::Schedule) -> bool {
    let essence = |it: &schedule::Schedule| {
        let start = it.action.clone().and_then(|action| action.action).map(|action| {
            let schedule::schedule_action::Action::StartWorkflow(start) = action;
            (start.workflow_id, start.workflow_type, start.task_queue.map(|queue| queue.name), start.input)
        });
        let spec = it.spec.clone().unwrap_or_default();
        let times = (spec.structured_calendar, spec.interval, spec.exclude_structured_calendar, spec.timezone_name);
        (start, times, it.state.as_ref().is_some_and(|state| state.paused))
    };
    essence(ours) == essence(theirs)
}
