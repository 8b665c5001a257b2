//! Recreates an exported schedule in Temporal, in such a way that the action for each scheduled time runs exactly once.
//! The export job calls this while the namespace is held. A *CHASM schedule* is one that runs on Temporal's newer
//! scheduler, instead of in a system workflow.
//!
//! # Contract
//! This cluster has handled the scheduled times up to `ScheduleHead.processed`, and the new schedule handles those
//! after its creation. A backfill covers the times in between, and the actions that were buffered in this cluster. A
//! buffered action whose time does not match the spec is triggered instead. Every request is idempotent.
//!
//! Jitter is added only after that backfill. Otherwise Temporal would run an action twice if it is due before the
//! creation, but delayed until after it.

use bristlecone_machine::schedule::{MOVE_DELAY_MAX, automatic_starts_max, complete_ranges};
use bristlecone_proto::EntityKind;
use bristlecone_proto::Required;
use bristlecone_proto::record::{Schedule, ScheduleBuffered, ScheduleHead};
use bristlecone_proto::temporal::api::common::v1::{WorkflowExecution, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::ScheduleOverlapPolicy;
use bristlecone_proto::temporal::api::schedule::v1::{
    self as schedule, BackfillRequest, SchedulePatch, ScheduleSpec, ScheduleState, TriggerImmediatelyRequest,
};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use bristlecone_proto::time::{NANOS_PER_MS, duration_nanos, nanos, timestamp};
use prost_types::Timestamp;
use xxhash_rust::xxh3::xxh3_128;

use super::settings::IDENTITY;
use super::target::if_found;
use super::{Error, Export, Result, blockers};
use crate::source::as_scheduler;
use crate::temporal::errors::is_stale_conflict_token;

/// The most scheduled times in one `PatchSchedule` call. Temporal handles all of them in one step if there are fewer
/// than ten.
const TIMES_PER_PATCH: usize = 9;
/// The placeholder notes of a new schedule. They stay until the final update gives the schedule its jitter, its
/// remaining actions and its own notes.
const UNFINISHED: &str = "Being exported from Bristlecone";
/// The id of a temporary schedule that never runs. The export creates it to learn whether Temporal creates CHASM
/// schedules.
pub(super) const PROBE_ID: &str = "bristlecone-export-probe";

impl Export<'_> {
    /// Fails if a schedule has jitter, and Temporal creates CHASM schedules.
    pub(super) async fn check_jitter(&self) -> Result<()> {
        let Some(reason) = blockers::of_jitter(&self.blockers().await?) else {
            return Ok(());
        };
        let start = NewWorkflowExecutionInfo {
            workflow_id: PROBE_ID.into(),
            workflow_type: Some(WorkflowType { name: PROBE_ID.into() }),
            task_queue: Some(TaskQueue {
                name: PROBE_ID.into(),
                ..TaskQueue::default()
            }),
            ..NewWorkflowExecutionInfo::default()
        };
        let action = Some(schedule::ScheduleAction {
            action: Some(schedule::schedule_action::Action::StartWorkflow(start)),
        });
        let namespace = self.target.name();
        let schedule_id = PROBE_ID.to_owned();
        let identity = IDENTITY.to_owned();
        let create = api::CreateScheduleRequest {
            namespace: namespace.clone(),
            schedule_id: schedule_id.clone(),
            schedule: Some(schedule::Schedule {
                spec: Some(ScheduleSpec::default()),
                action,
                ..Default::default()
            }),
            request_id: self.request_id(PROBE_ID, &self.ctx.clock.wall().to_string()),
            ..api::CreateScheduleRequest::default()
        };
        self.create_schedule(&create).await?;
        let is_chasm = self.is_chasm(PROBE_ID).await?;
        let delete = api::DeleteScheduleRequest {
            namespace,
            schedule_id,
            identity,
        };
        if_found(self.target.workflow::<()>("DeleteSchedule", &delete).await)?;
        if is_chasm {
            Err(Error::Permanent(reason))
        } else {
            Ok(())
        }
    }

    /// Creates the schedule in Temporal, and runs the actions that were buffered or became due during the move.
    pub(super) async fn copy_schedule(&self, definition: &Schedule, head: &ScheduleHead) -> Result<()> {
        let id = &definition.schedule_id;
        let state = head.state.clone().required("ScheduleHead.state")?;
        let needs_update = state.limited_actions || jitter(definition) > 0;
        let notes = if needs_update {
            UNFINISHED.to_owned()
        } else {
            state.notes.clone()
        };
        // Temporal runs a backfill whatever the schedule's state, and does not count it against the remaining actions.
        // So limit the automatic actions here, and deduct them ourselves.
        let policy = definition.policies.unwrap_or_default().overlap_policy();
        let allowed = automatic_starts_max(policy, &state, &schedule::ScheduleInfo::default());
        let mut automatic = 0;
        let mut buffered = head.buffered.clone();
        buffered.retain(|action| {
            automatic += usize::from(!action.manual);
            action.manual || automatic <= allowed
        });
        let deduct = |from: i64, used: usize| {
            if state.limited_actions {
                (from - used as i64).max(0)
            } else {
                from
            }
        };
        let remaining_actions = deduct(state.remaining_actions, automatic.min(allowed));
        let wanted = schedule::Schedule {
            spec: definition
                .spec
                .clone()
                .map(|spec| ScheduleSpec { jitter: None, ..spec }),
            action: definition.action.clone(),
            policies: definition.policies,
            state: Some(ScheduleState {
                notes,
                remaining_actions,
                ..state.clone()
            }),
        };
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
        self.create_schedule(&create).await?;
        let mut described = self.describe_schedule(id).await?;
        if !described
            .schedule
            .as_ref()
            .is_some_and(|theirs| is_equivalent(&wanted, theirs))
        {
            return Err(Error::Permanent(
                "the schedule that was read back from Temporal differs from the original".into(),
            ));
        }
        // While Temporal rolls out CHASM gradually, a schedule's id decides which scheduler it gets, so check each one.
        if jitter(definition) > 0 && !state.paused && self.is_chasm(id).await? {
            let problem = "it has jitter, and would skip its next time as a CHASM schedule";
            let remedy = "turn off history.enableCHASMSchedulerCreation in Temporal, or remove the jitter";
            return Err(Error::Permanent(format!("{problem}; {remedy}")));
        }
        let created = described
            .info
            .as_ref()
            .and_then(|info| info.create_time.as_ref())
            .map_or(0, nanos);
        let mut missed = self.missed_times(definition, head, created).await?;
        missed.truncate(allowed.saturating_sub(automatic));
        if !needs_update || is_unfinished(&described) {
            // The missed times are due together, so the schedule's own policy would drop all but one or two. Buffer
            // them all instead, unless the schedule was already skipping or buffering actions.
            let runs_in_turn =
                policy != ScheduleOverlapPolicy::AllowAll && head.skipped_actions == 0 && buffered.is_empty();
            let for_missed = if runs_in_turn {
                ScheduleOverlapPolicy::BufferAll
            } else {
                ScheduleOverlapPolicy::Unspecified
            };
            let may_skip = runs_in_turn && policy != ScheduleOverlapPolicy::BufferAll && missed.len() > 1;
            let message = "have several delayed times, and their overlap policy can skip a later time while the \
                           delayed actions run";
            self.note("schedules", message, usize::from(may_skip));
            for (number, patch) in self
                .patches(id, &buffered, &missed, for_missed)
                .await?
                .into_iter()
                .enumerate()
            {
                self.patch(id, &format!("times {number}"), patch).await?;
                // `DescribeSchedule` returns only after the patch has been applied, which keeps the patches in order.
                described = self.describe_schedule(id).await?;
            }
        }
        // The update has no effect if the schedule has taken an action since it was read, so repeat it until the
        // placeholder notes are gone.
        while needs_update && is_unfinished(&described) {
            let left = described
                .schedule
                .and_then(|schedule| schedule.state)
                .map_or(0, |state| state.remaining_actions);
            let state = Some(ScheduleState {
                remaining_actions: deduct(left, missed.len()),
                ..state.clone()
            });
            let update = api::UpdateScheduleRequest {
                namespace: self.target.name(),
                schedule_id: id.clone(),
                schedule: Some(schedule::Schedule {
                    spec: definition.spec.clone(),
                    state,
                    ..wanted.clone()
                }),
                identity: IDENTITY.into(),
                request_id: self.request_id(id, &format!("update {:?}", described.conflict_token)),
                conflict_token: described.conflict_token,
                ..api::UpdateScheduleRequest::default()
            };
            match self.target.workflow::<()>("UpdateSchedule", &update).await {
                Err(status) if is_stale_conflict_token(&status) => {}
                updated => updated?,
            }
            described = self.describe_schedule(id).await?;
        }
        if !head.backfills.is_empty() {
            // In this cluster a backfill excludes its start time, so Temporal's backfill starts a millisecond later.
            let unfinished = head.backfills.iter().map(|backfill| BackfillRequest {
                start_time: backfill
                    .start_time
                    .map(|time| timestamp(nanos(&time).saturating_add(NANOS_PER_MS))),
                ..*backfill
            });
            let patch = SchedulePatch {
                backfill_request: unfinished.collect(),
                ..SchedulePatch::default()
            };
            self.patch(id, "backfills", patch).await?;
        }
        let dropped = if state.paused { automatic } else { 0 };
        self.note(
            "buffered actions of paused schedules",
            "are dropped, because they would run immediately",
            dropped,
        );
        let message = "are unknown to their schedules in Temporal, so the next action may overlap them";
        self.note("running scheduled workflows", message, head.running.len());
        let mut state = self.state.lock();
        state.progress.schedules_copied += 1;
        state.progress.schedules_total = state.progress.schedules_total.max(state.progress.schedules_copied);
        Ok(())
    }

    /// Returns the scheduled times after this cluster stopped and before the new schedule was created.
    async fn missed_times(&self, definition: &Schedule, head: &ScheduleHead, created: i64) -> Result<Vec<Timestamp>> {
        let window = duration_nanos(
            definition
                .policies
                .as_ref()
                .and_then(|policies| policies.catchup_window.as_ref()),
        );
        let earliest = created
            .saturating_sub(window.max(MOVE_DELAY_MAX))
            .max(head.update_time.as_ref().map_or(0, nanos));
        // Jitter may have delayed a time that was due before `earliest`, so look further back by the jitter.
        let after = earliest
            .saturating_sub(jitter(definition))
            .max(head.processed.as_ref().map_or(created, nanos));
        if after >= created || head.state.as_ref().is_some_and(|state| state.paused) {
            return Ok(Vec::new());
        }
        self.matching_times(&definition.schedule_id, after, created).await
    }

    /// Returns the patches that run the buffered actions and then the `missed` times, in order.
    async fn patches(
        &self,
        id: &str,
        buffered: &[ScheduleBuffered],
        missed: &[Timestamp],
        for_missed: ScheduleOverlapPolicy,
    ) -> Result<Vec<SchedulePatch>> {
        let buffered = buffered
            .iter()
            .map(|action| (action.nominal_time.unwrap_or_default(), action.overlap_policy));
        let times = buffered.clone().map(|(time, _)| nanos(&time));
        let in_spec = match times.clone().min().zip(times.max()) {
            Some((first, last)) => {
                self.matching_times(id, first.saturating_sub(NANOS_PER_MS), last)
                    .await?
            }
            None => Vec::new(),
        };
        let mut patches: Vec<SchedulePatch> = Vec::new();
        for (time, overlap_policy) in buffered.chain(missed.iter().map(|time| (*time, for_missed.into()))) {
            if !in_spec.contains(&time) && !missed.contains(&time) {
                let trigger_immediately = Some(TriggerImmediatelyRequest {
                    overlap_policy,
                    scheduled_time: Some(time),
                });
                patches.push(SchedulePatch {
                    trigger_immediately,
                    ..SchedulePatch::default()
                });
                continue;
            }
            let backfill = BackfillRequest {
                start_time: Some(time),
                end_time: Some(time),
                overlap_policy,
            };
            match patches
                .last_mut()
                .filter(|last| (1..TIMES_PER_PATCH).contains(&last.backfill_request.len()))
            {
                Some(last) => last.backfill_request.push(backfill),
                None => patches.push(SchedulePatch {
                    backfill_request: vec![backfill],
                    ..SchedulePatch::default()
                }),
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

    /// Returns whether Temporal has created a CHASM schedule, which no workflow runs.
    async fn is_chasm(&self, id: &str) -> Result<bool> {
        let execution = Some(WorkflowExecution {
            workflow_id: EntityKind::Schedule.encode(id),
            run_id: String::new(),
        });
        let request = api::DescribeWorkflowExecutionRequest {
            namespace: self.target.name(),
            execution,
        };
        let described = if_found(self.target.workflow("DescribeWorkflowExecution", &request).await)?;
        Ok(described.and_then(as_scheduler).is_none())
    }

    async fn create_schedule(&self, request: &api::CreateScheduleRequest) -> Result<()> {
        match self.target.workflow("CreateSchedule", request).await {
            Err(status) if status.code() == tonic::Code::AlreadyExists => Ok(()),
            created => Ok(created?),
        }
    }

    async fn describe_schedule(&self, id: &str) -> Result<api::DescribeScheduleResponse> {
        let request = api::DescribeScheduleRequest {
            namespace: self.target.name(),
            schedule_id: id.to_owned(),
        };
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

    /// Returns a request id that is the same whenever a step is repeated, so that Temporal can recognize the
    /// repetition.
    fn request_id(&self, id: &str, step: &str) -> String {
        let seed = format!("{}/{id}/{step}", self.rename.to_id);
        uuid::Builder::from_random_bytes(xxh3_128(seed.as_bytes()).to_be_bytes())
            .into_uuid()
            .to_string()
    }
}

fn jitter(definition: &Schedule) -> i64 {
    duration_nanos(definition.spec.as_ref().and_then(|spec| spec.jitter.as_ref()))
}

fn is_unfinished(described: &api::DescribeScheduleResponse) -> bool {
    described
        .schedule
        .as_ref()
        .and_then(|schedule| schedule.state.as_ref())
        .is_some_and(|state| state.notes == UNFINISHED)
}

/// Compares the spec, the action and whether the schedule is paused. Other fields may differ, because each server fills
/// in its own defaults.
fn is_equivalent(ours: &schedule::Schedule, theirs: &schedule::Schedule) -> bool {
    let compared_fields = |schedule: &schedule::Schedule| {
        let start = schedule.action.clone().and_then(|action| action.action).map(|action| {
            let schedule::schedule_action::Action::StartWorkflow(start) = action;
            (
                start.workflow_id,
                start.workflow_type,
                start.task_queue.map(|queue| queue.name),
                start.input,
            )
        });
        let mut spec = schedule.spec.clone().unwrap_or_default();
        complete_ranges(&mut spec);
        let times = (
            spec.structured_calendar,
            spec.interval,
            spec.exclude_structured_calendar,
            spec.timezone_name,
        );
        (start, times, schedule.state.as_ref().is_some_and(|state| state.paused))
    };
    compared_fields(ours) == compared_fields(theirs)
}
