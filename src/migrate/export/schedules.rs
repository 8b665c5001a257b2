//! Creates a schedule in Temporal, so that each of its times is taken exactly once.
//!
//! # Contract
//! This cluster has taken the times up to `processed`, and the new schedule takes those after its creation. A backfill
//! covers the times in between, and the actions that were waiting here. One of those that is not at a time of the
//! spec is triggered instead. Every request can be repeated.
//!
//! Jitter is added only after that backfill. Otherwise Temporal would take a time twice if it is due before the
//! creation, but delayed until after it.

use bristlecone_machine::time::{NANOS_PER_MS, duration_nanos, nanos, timestamp};
use bristlecone_proto::record::{Schedule, ScheduleHead};
use bristlecone_proto::temporal::api::schedule::v1::{
    self as schedule, BackfillRequest, SchedulePatch, TriggerImmediatelyRequest,
};
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use prost_types::Timestamp;
use xxhash_rust::xxh3::xxh3_128;

use super::settings::IDENTITY;
use super::{Error, Export, Result};

/// Temporal takes all times of a patch in one step if there are fewer than ten.
const TIMES_PER_PATCH: usize = 9;

impl Export<'_> {
    pub(super) async fn copy_schedule(&self, definition: &Schedule, head: &ScheduleHead) -> Result<()> {
        let id = &definition.schedule_id;
        let mut wanted = schedule::Schedule {
            spec: definition.spec.clone(),
            action: definition.action.clone(),
            policies: definition.policies,
            state: head.state.clone(),
        };
        let jitter = wanted.spec.as_mut().and_then(|spec| spec.jitter.take());
        let create = api::CreateScheduleRequest {
            namespace: self.target.name(),
            schedule_id: id.clone(),
            schedule: Some(wanted.clone()),
            initial_patch: None,
            identity: IDENTITY.into(),
            request_id: self.request_id(id, "create"),
            memo: definition.memo.clone(),
            search_attributes: definition.search_attributes.clone(),
        };
        match self.target.workflow::<()>("CreateSchedule", &create).await {
            Err(status) if status.code() == tonic::Code::AlreadyExists => {}
            created => created?,
        }
        let described = self.describe_schedule(id).await?;
        let mut theirs = described.schedule.unwrap_or_default();
        if !is_equivalent(&wanted, &theirs) {
            return Err(Error::Fatal("it is different in Temporal".into()));
        }
        // The jitter is set last, so an earlier attempt has sent the patches.
        let is_patched = theirs.spec.as_ref().is_some_and(|spec| duration_nanos(spec.jitter.as_ref()) > 0);
        let created = described.info.and_then(|info| info.create_time).as_ref().map_or(0, nanos);
        let missed = self.missed_times(definition, head, created).await?;
        let patches = if is_patched { Vec::new() } else { self.patches(id, head, &missed).await? };
        for (number, patch) in patches.into_iter().enumerate() {
            self.patch(id, &format!("times {number}"), patch).await?;
            // This returns once the patch has been applied.
            theirs = self.describe_schedule(id).await?.schedule.unwrap_or_default();
        }
        let mut state = theirs.state.unwrap_or_default();
        // A backfill does not count against the limit.
        let used = if state.limited_actions { missed.len() as i64 } else { 0 };
        if !is_patched && (used > 0 || duration_nanos(jitter.as_ref()) > 0) {
            state.remaining_actions = (state.remaining_actions - used).max(0);
            let update = api::UpdateScheduleRequest {
                namespace: self.target.name(),
                schedule_id: id.clone(),
                schedule: Some(schedule::Schedule { spec: definition.spec.clone(), state: Some(state), ..wanted }),
                identity: IDENTITY.into(),
                request_id: self.request_id(id, "update"),
                ..api::UpdateScheduleRequest::default()
            };
            self.target.send("UpdateSchedule", &update).await?;
        }
        if !head.backfills.is_empty() {
            // Here a backfill excludes its start time.
            let unfinished = head.backfills.iter().map(|backfill| BackfillRequest {
                start_time: backfill.start_time.map(|time| timestamp(nanos(&time).saturating_add(NANOS_PER_MS))),
                ..*backfill
            });
            let patch = SchedulePatch { backfill_request: unfinished.collect(), ..SchedulePatch::default() };
            self.patch(id, "backfills", patch).await?;
        }
        let message = "are unknown to their schedules in Temporal, so the next action may overlap them";
        self.note("running scheduled workflows", message, head.running.len());
        let mut state = self.state.lock();
        state.progress.schedules_copied += 1;
        state.progress.schedules_total = state.progress.schedules_total.max(state.progress.schedules_copied);
        Ok(())
    }

    /// Returns the times that neither side takes by itself.
    async fn missed_times(&self, definition: &Schedule, head: &ScheduleHead, created: i64) -> Result<Vec<Timestamp>> {
        let state = head.state.clone().unwrap_or_default();
        let window = duration_nanos(definition.policies.as_ref().and_then(|it| it.catchup_window.as_ref()));
        let taken = [&head.processed, &head.update_time].into_iter().flatten().map(nanos).max().unwrap_or(created);
        let after = taken.max(created.saturating_sub(window));
        if state.paused || after >= created {
            return Ok(Vec::new());
        }
        let mut times = self.matching_times(&definition.schedule_id, after, created).await?;
        if state.limited_actions {
            times.truncate(usize::try_from(state.remaining_actions).unwrap_or(0));
        }
        Ok(times)
    }

    /// Returns the patches that take the buffered actions and then the `missed` times, in order.
    async fn patches(&self, id: &str, head: &ScheduleHead, missed: &[Timestamp]) -> Result<Vec<SchedulePatch>> {
        let buffered = head.buffered.iter().map(|it| (it.nominal_time.unwrap_or_default(), it.overlap_policy));
        let times = buffered.clone().map(|(time, _)| nanos(&time));
        let in_spec = match times.clone().min().zip(times.max()) {
            Some((first, last)) => self.matching_times(id, first.saturating_sub(NANOS_PER_MS), last).await?,
            None => Vec::new(),
        };
        let mut patches: Vec<SchedulePatch> = Vec::new();
        for (time, overlap_policy) in buffered.chain(missed.iter().map(|time| (*time, 0))) {
            if !in_spec.contains(&time) && !missed.contains(&time) {
                let trigger_immediately =
                    Some(TriggerImmediatelyRequest { overlap_policy, scheduled_time: Some(time) });
                patches.push(SchedulePatch { trigger_immediately, ..SchedulePatch::default() });
                continue;
            }
            let backfill = BackfillRequest { start_time: Some(time), end_time: Some(time), overlap_policy };
            match patches.last_mut().filter(|last| (1..TIMES_PER_PATCH).contains(&last.backfill_request.len())) {
                Some(last) => last.backfill_request.push(backfill),
                None => patches.push(SchedulePatch { backfill_request: vec![backfill], ..SchedulePatch::default() }),
            }
        }
        Ok(patches)
    }

    /// Returns up to a thousand of the schedule's times in `(after, last]`.
    async fn matching_times(&self, id: &str, after: i64, last: i64) -> Result<Vec<Timestamp>> {
        let request = api::ListScheduleMatchingTimesRequest {
            namespace: self.target.name(),
            schedule_id: id.to_owned(),
            start_time: Some(timestamp(after)),
            end_time: Some(timestamp(last)),
        };
        let times: api::ListScheduleMatchingTimesResponse =
            self.target.workflow("ListScheduleMatchingTimes", &request).await?;
        Ok(times.start_time)
    }

    async fn describe_schedule(&self, id: &str) -> Result<api::DescribeScheduleResponse> {
        let request = api::DescribeScheduleRequest { namespace: self.target.name(), schedule_id: id.to_owned() };
        Ok(self.target.workflow("DescribeSchedule", &request).await?)
    }

    async fn patch(&self, id: &str, step: &str, patch: SchedulePatch) -> Result<()> {
        let request = api::PatchScheduleRequest {
            namespace: self.target.name(),
            schedule_id: id.to_owned(),
            patch: Some(patch),
            identity: IDENTITY.into(),
            request_id: self.request_id(id, step),
        };
        self.target.send("PatchSchedule", &request).await
    }

    /// Returns an id that is the same whenever a step is repeated.
    fn request_id(&self, id: &str, step: &str) -> String {
        let seed = format!("{}/{id}/{step}", self.rename.to_id);
        uuid::Builder::from_random_bytes(xxh3_128(seed.as_bytes()).to_be_bytes()).into_uuid().to_string()
    }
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
