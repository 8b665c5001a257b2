//! Reads schedules from Temporal with `DescribeSchedule`, and recovers the state that the description leaves out.
//!
//! A description only counts the buffered actions, and omits backfills. The system workflow that runs the schedule has
//! both in its memory, and writes them to its history when it continues as new. During a cutover, we signal that
//! workflow to continue as new. A *CHASM schedule* runs on Temporal's newer scheduler, and has no such workflow.

use std::time::Duration;

use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::ImportSchedule;
use bristlecone_proto::record::ScheduleResult;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{
    HistoryEventFilterType, ScheduleOverlapPolicy, WorkflowExecutionStatus,
};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::schedule::v1::schedule_action::Action;
use bristlecone_proto::temporal::api::schedule::v1::{ScheduleActionResult, ScheduleInfo, ScheduleListEntry};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeScheduleRequest, DescribeScheduleResponse, DescribeWorkflowExecutionResponse,
    GetWorkflowExecutionHistoryRequest, GetWorkflowExecutionHistoryResponse, ListSchedulesRequest,
    ListSchedulesResponse, SignalWorkflowExecutionRequest,
};
use bristlecone_proto::time::{NANOS_PER_MS, nanos};
use bytes::Bytes;
use tokio::time::sleep;
use tonic::Status;

use super::unreadable::{Entity, PROBE_ID, probe_execution};
use super::{Error, PAGE_SIZE, Page, Result, Run, Source, is_denied, unless_missing, unless_unimplemented, wire};
use crate::blockers::Blocker;
use crate::temporal::{decode, decode_repaired};

/// The workflow behind a schedule has this type. Its workflow id is the same as the encoded id of our schedule entity.
const SCHEDULER_TYPE: &str = "temporal-sys-scheduler-workflow";
/// An action that starts further from its scheduled time than this may be part of a backfill.
const ON_TIME_NANOS: i64 = 5_000 * NANOS_PER_MS;
/// How long a plan watches a schedule that may be running a backfill.
const BACKFILL_SAMPLE_TIME: Duration = Duration::from_secs(2);
/// The longest notes that a cutover can preserve, since it prefixes them with its own bookkeeping. Temporal allows
/// 1,000 bytes in all.
const NOTES_BYTES_MAX: usize = 900;

/// Returns whether Temporal may start actions of this schedule even while it is paused.
pub fn has_manual_actions(schedule: &ImportSchedule) -> bool {
    !schedule.backfills.is_empty() || schedule.buffered.iter().any(|action| action.manual)
}

/// Returns the described run if it runs a schedule, and does not just reserve the id for a CHASM schedule.
pub(crate) fn as_scheduler(described: DescribeWorkflowExecutionResponse) -> Option<WorkflowExecution> {
    let run = described
        .workflow_execution_info
        .filter(|run| run.close_time.is_none())?;
    if run.r#type?.name != SCHEDULER_TYPE {
        return None;
    }
    run.execution
}

impl Source {
    /// Returns a page of schedule ids. `token` is empty for the first.
    ///
    /// # Errors
    /// The call failed.
    pub async fn list_schedules(&self, token: Bytes) -> Result<Page<String>> {
        let page = self.list_schedule_entries(token).await?;
        Ok(Page {
            items: page.items.into_iter().map(|entry| entry.schedule_id).collect(),
            next: page.next,
        })
    }

    /// Returns the ids of up to `limit` schedules that will take further actions.
    pub(crate) async fn active_schedules(&self, limit: usize) -> Result<Vec<String>> {
        let mut active = Vec::new();
        let mut token = Some(Bytes::new());
        while let Some(position) = token {
            let page = self.list_schedule_entries(position).await?;
            for ScheduleListEntry { schedule_id, info, .. } in page.items {
                // The listing lags, so the description decides.
                if active.len() < limit
                    && info.is_some_and(|info| !info.paused && !info.future_action_times.is_empty())
                    && self.read_schedule(&schedule_id).await?.as_ref().is_some_and(is_active)
                {
                    active.push(schedule_id);
                }
            }
            token = Some(page.next).filter(|next| !next.is_empty());
        }
        Ok(active)
    }

    async fn list_schedule_entries(&self, token: Bytes) -> Result<Page<ScheduleListEntry>> {
        let request = ListSchedulesRequest {
            namespace: self.name(),
            maximum_page_size: PAGE_SIZE,
            next_page_token: token,
            query: String::new(),
        };
        let page: ListSchedulesResponse = match self.client.workflow("ListSchedules", &request).await {
            // `Source::check` reports a visibility store without queries as a separate blocker.
            Err(_) if !self.has_queries => ListSchedulesResponse::default(),
            page => unless_unimplemented(page)?.unwrap_or_default(),
        };
        Ok(Page {
            items: page.schedules,
            next: page.next_page_token,
        })
    }

    /// Describes a schedule, or returns `None` if there is none with this id.
    ///
    /// # Errors
    /// The call failed, or the schedule cannot be read.
    pub async fn read_schedule(&self, id: &str) -> Result<Option<DescribeScheduleResponse>> {
        let [request, probe] = [id, PROBE_ID].map(|id| DescribeScheduleRequest {
            namespace: self.name(),
            schedule_id: id.to_owned(),
        });
        let read = self.read_entity(Entity::Schedule(id), "DescribeSchedule", &request, &probe);
        let described: Option<DescribeScheduleResponse> = unless_missing(read.await)?;
        let action = described
            .as_ref()
            .and_then(|described| described.schedule.as_ref()?.action.as_ref()?.action.as_ref());
        if let Some(Action::StartWorkflow(workflow)) = action {
            self.names
                .add_queue(workflow.task_queue.as_ref().map_or("", |queue| &queue.name));
        }
        Ok(described)
    }

    /// Checks, without a write, that a schedule could be paused, and its buffered actions could be read.
    ///
    /// # Errors
    /// A call failed, or the schedule cannot move.
    pub async fn check_schedule(&self, id: &str, description: &DescribeScheduleResponse) -> Result<()> {
        let state = description
            .schedule
            .as_ref()
            .and_then(|schedule| schedule.state.as_ref());
        if is_active(description) && state.is_some_and(|state| state.notes.len() > NOTES_BYTES_MAX) {
            let problem = format!("a cutover cannot save and restore notes of more than {NOTES_BYTES_MAX} bytes");
            return Err(Blocker::LongNotes.refusal(format_args!("schedule {id}"), problem));
        }
        if let Some(info) = &description.info
            && info.buffer_size > 0
            && self.scheduler(id).await?.is_none()
        {
            return refuse_if_buffered(id, info);
        }
        Ok(())
    }

    /// Checks, without a write, that no backfill is starting workflows that may overlap. A description omits backfills,
    /// so this watches whether the schedule keeps starting such workflows far from their scheduled times.
    ///
    /// # Errors
    /// A call failed, or there is such a backfill.
    pub(crate) async fn check_backfill(&self, id: &str, description: &DescribeScheduleResponse) -> Result<()> {
        let Some(before) = description.info.as_ref().filter(|info| may_be_backfilling(info)) else {
            return Ok(());
        };
        sleep(BACKFILL_SAMPLE_TIME).await;
        let after = self
            .read_schedule(id)
            .await?
            .and_then(|described| described.info)
            .filter(may_be_backfilling);
        if after.is_some_and(|after| after.action_count > before.action_count) {
            return Err(running_backfill(id));
        }
        Ok(())
    }

    /// Adds the last result, the buffered actions and the backfills to a described schedule. The workflow behind it may
    /// have to continue as new for that, so this is only for a cutover.
    ///
    /// # Errors
    /// A call failed, the schedule has changed since it was described, or it has actions that cannot move.
    pub async fn complete_schedule(&self, id: &str, schedule: &mut ImportSchedule) -> Result<()> {
        let DescribeScheduleResponse {
            schedule: definition,
            info,
            ..
        } = schedule.description.clone().unwrap_or_default();
        let info = info.unwrap_or_default();
        let policies = definition
            .and_then(|definition| definition.policies)
            .unwrap_or_default();
        let overlaps = |policy| match policy {
            ScheduleOverlapPolicy::Unspecified => policies.overlap_policy() == ScheduleOverlapPolicy::AllowAll,
            policy => policy == ScheduleOverlapPolicy::AllowAll,
        };
        let state = self.read_scheduler(id, &info).await?;
        if state
            .ongoing_backfills
            .first()
            .is_some_and(|backfill| overlaps(backfill.overlap_policy()))
        {
            return Err(running_backfill(id));
        }
        schedule.buffered = state.buffered_starts;
        schedule.backfills = state.ongoing_backfills;
        // Temporal does not track the results of workflows that may overlap, so there is no result to read.
        if overlaps(ScheduleOverlapPolicy::Unspecified) {
            return Ok(());
        }

        let last = info.recent_actions.last();
        let Some((action, first)) = last.and_then(|action| Some((action, action.start_workflow_result.clone()?)))
        else {
            return Ok(());
        };
        let is_running = info.running_workflows.contains(&first);
        let closed = if is_running {
            None
        } else {
            self.read_unchecked(&first.workflow_id, super::CURRENT_RUN).await?
        };
        let closed = closed.filter(|run| !run.is_open() && run.relations.first_run_id == first.run_id);
        let result = self.last_result(first, closed.as_ref()).await?;
        // Temporal notices a failure late, and does not act on it while the cutover has paused the schedule. So apply
        // `pause_on_failure` to the copy here.
        let paused_since = nanos(&schedule.processed.unwrap_or_default()) - ON_TIME_NANOS;
        let is_new = |run: &Run| {
            action.start_workflow_status() == WorkflowExecutionStatus::Running
                || run.close_time.is_some_and(|time| nanos(&time) >= paused_since)
        };
        let state = schedule
            .description
            .as_mut()
            .and_then(|description| description.schedule.as_mut()?.state.as_mut());
        if let Some(state) = state.filter(|state| policies.pause_on_failure && !state.paused)
            && let Some(note) = closed.filter(is_new).and_then(|run| failure_note(&run, &result))
        {
            state.paused = true;
            state.notes = note;
        }
        schedule.result = Some(result);
        Ok(())
    }

    async fn read_scheduler(&self, id: &str, info: &ScheduleInfo) -> Result<wire::ScheduleState> {
        // An unfinished backfill has buffered, skipped or started some of its actions. Without any of those signs, the
        // scheduler's workflow need not be signaled.
        let may_have_work =
            info.buffer_size > 0 || info.overlap_skipped > 0 || info.recent_actions.iter().any(is_off_time);
        let scheduler = if may_have_work { self.scheduler(id).await? } else { None };
        let Some(scheduler) = scheduler else {
            return refuse_if_buffered(id, info).map(|()| wire::ScheduleState::default());
        };
        let signal = SignalWorkflowExecutionRequest {
            namespace: self.name(),
            workflow_execution: Some(scheduler.clone()),
            signal_name: "force-continue-as-new".to_owned(),
            ..SignalWorkflowExecutionRequest::default()
        };
        match self.client.workflow::<()>("SignalWorkflowExecution", &signal).await {
            Err(status) if is_denied(&status) => {
                return refuse_if_buffered(id, info).map(|()| wire::ScheduleState::default());
            }
            outcome => unless_missing(outcome)?,
        };
        let input = match self.one_event(scheduler, HistoryEventFilterType::CloseEvent).await? {
            Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(next)) => next.input,
            _ => None,
        };
        let payload = input
            .and_then(|input| input.payloads.into_iter().next())
            .unwrap_or_default();
        let args: wire::StartScheduleArgs = decode("SignalWorkflowExecution", payload.data)?;
        let count = |state: &wire::ScheduleState| i64::try_from(state.buffered_starts.len()).unwrap_or(i64::MAX);
        match args.info.zip(args.state) {
            Some((now, state)) if (now.action_count, count(&state)) == (info.action_count, info.buffer_size) => {
                Ok(state)
            }
            _ => Err(Status::aborted(format!("schedule {id} changed while it was read")).into()),
        }
    }

    /// Returns the run behind a schedule. A CHASM schedule has none.
    pub(crate) async fn scheduler(&self, id: &str) -> Result<Option<WorkflowExecution>> {
        let execution = WorkflowExecution {
            workflow_id: EntityKind::Schedule.encode(id),
            run_id: String::new(),
        };
        Ok(self.describe(execution).await?.and_then(as_scheduler))
    }

    /// Returns the last result and failure that the latest workflow was started with, updated with the outcome of its
    /// last run if that has closed.
    async fn last_result(&self, first: WorkflowExecution, closed: Option<&Run>) -> Result<ScheduleResult> {
        let mut result = ScheduleResult::default();
        if let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) =
            self.one_event(first, HistoryEventFilterType::AllEvent).await?
        {
            result.last_completion_result = started.last_completion_result;
            result.continued_failure = started.continued_failure;
        }
        let outcome = match closed {
            Some(last) => {
                self.one_event(last.execution(), HistoryEventFilterType::CloseEvent)
                    .await?
            }
            None => None,
        };
        match outcome {
            Some(Attributes::WorkflowExecutionCompletedEventAttributes(completed)) if completed.result.is_some() => {
                result = ScheduleResult {
                    last_completion_result: completed.result,
                    continued_failure: None,
                };
            }
            Some(Attributes::WorkflowExecutionFailedEventAttributes(failed)) => {
                result.continued_failure = failed.failure;
            }
            _ => {}
        }
        Ok(result)
    }

    /// Returns the first event of a run, or waits for its close event.
    pub(super) async fn one_event(
        &self,
        run: WorkflowExecution,
        filter: HistoryEventFilterType,
    ) -> Result<Option<Attributes>> {
        let request = GetWorkflowExecutionHistoryRequest {
            namespace: self.name(),
            execution: Some(run.clone()),
            maximum_page_size: 1,
            wait_new_event: filter == HistoryEventFilterType::CloseEvent,
            history_event_filter_type: filter.into(),
            skip_archival: true,
            ..GetWorkflowExecutionHistoryRequest::default()
        };
        let probe = GetWorkflowExecutionHistoryRequest {
            execution: Some(probe_execution()),
            ..request.clone()
        };
        let read = self.read_entity(Entity::History(&run), "GetWorkflowExecutionHistory", &request, &probe);
        let page: Option<GetWorkflowExecutionHistoryResponse> = unless_missing(read.await)?;
        let GetWorkflowExecutionHistoryResponse {
            history, raw_history, ..
        } = page.unwrap_or_default();
        // Temporal can be set to send the stored batch instead, which ends with the close event.
        let stored = raw_history
            .into_iter()
            .next()
            .map(|blob| decode_repaired("GetWorkflowExecutionHistory", blob.data));
        let mut events = stored.transpose()?.or(history).unwrap_or_default().events.into_iter();
        let event = if request.wait_new_event {
            events.next_back()
        } else {
            events.next()
        };
        Ok(event.and_then(|event| event.attributes))
    }
}

fn is_off_time(action: &ScheduleActionResult) -> bool {
    let [due, started] = [action.schedule_time, action.actual_time].map(|time| nanos(&time.unwrap_or_default()));
    started.abs_diff(due) > ON_TIME_NANOS.unsigned_abs()
}

/// Returns whether the last action started far from its scheduled time, and is not listed as running. Temporal does not
/// list workflows that may overlap as running, so this suggests a backfill of such workflows.
fn may_be_backfilling(info: &ScheduleInfo) -> bool {
    let is_listed = |run: &WorkflowExecution| info.running_workflows.contains(run);
    info.recent_actions
        .last()
        .is_some_and(|action| is_off_time(action) && !action.start_workflow_result.iter().any(is_listed))
}

fn running_backfill(id: &str) -> Error {
    let problem = "a backfill is starting its workflows, which pausing the schedule does not stop";
    Blocker::RunningBackfill.refusal(format_args!("schedule {id}"), problem)
}

fn is_active(description: &DescribeScheduleResponse) -> bool {
    let is_paused = description
        .schedule
        .as_ref()
        .and_then(|schedule| schedule.state.as_ref())
        .is_some_and(|state| state.paused);
    !is_paused
        && description
            .info
            .as_ref()
            .is_some_and(|info| !info.future_action_times.is_empty())
}

/// Refuses a schedule whose state Temporal does not show, if it has buffered actions.
fn refuse_if_buffered(id: &str, info: &ScheduleInfo) -> Result<()> {
    if info.buffer_size <= 0 {
        return Ok(());
    }
    let problem = format!(
        "it has {} buffered actions, and Temporal does not show them",
        info.buffer_size
    );
    Err(Blocker::BufferedActions.refusal(format_args!("schedule {id}"), problem))
}

/// Returns the notes of a schedule that pauses itself because of this run, or `None` if it would not.
fn failure_note(run: &Run, result: &ScheduleResult) -> Option<String> {
    let id = &run.workflow_id;
    let failure = result.continued_failure.as_ref().map_or("", |failure| &failure.message);
    match run.status {
        WorkflowExecutionStatus::Failed => Some(format!("paused due to workflow failure: {id}: {failure}")),
        WorkflowExecutionStatus::TimedOut => Some(format!("paused due to workflow timeout: {id}")),
        _ => None,
    }
}
