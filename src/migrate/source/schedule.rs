//! Reads schedules from their descriptions, and works out the state that those leave out.

use bristlecone_machine::time::{nanos, timestamp};
use bristlecone_proto::entity::ImportSchedule;
use bristlecone_proto::record::{ScheduleBuffered, ScheduleResult};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{HistoryEventFilterType, ScheduleOverlapPolicy};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::schedule::v1::ScheduleInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeScheduleRequest, DescribeScheduleResponse, GetWorkflowExecutionHistoryRequest,
    GetWorkflowExecutionHistoryResponse, ListScheduleMatchingTimesRequest, ListScheduleMatchingTimesResponse,
    ListSchedulesRequest, ListSchedulesResponse,
};
use bytes::Bytes;
use prost_types::Timestamp;

use super::{PAGE_SIZE, Page, Result, Source, if_set, refused, unless_missing};

impl Source {
    /// Returns a page of schedule ids. `token` is empty for the first.
    ///
    /// # Errors
    /// The call failed.
    pub async fn list_schedules(&self, token: Bytes) -> Result<Page<String>> {
        let request = ListSchedulesRequest {
            namespace: self.name(),
            maximum_page_size: PAGE_SIZE,
            next_page_token: token,
            query: String::new(),
        };
        let page: ListSchedulesResponse = self.client.workflow("ListSchedules", &request).await?;
        let items = page.schedules.into_iter().map(|entry| entry.schedule_id).collect();
        Ok(Page { items, next: page.next_page_token })
    }

    /// Describes a schedule, or returns `None` if there is none with this id.
    ///
    /// # Errors
    /// The call failed.
    pub async fn read_schedule(&self, id: &str) -> Result<Option<DescribeScheduleResponse>> {
        let request = DescribeScheduleRequest { namespace: self.name(), schedule_id: id.to_owned() };
        unless_missing(self.client.workflow("DescribeSchedule", &request).await)
    }

    /// Completes a description with the schedule's buffered actions and its last result. Temporal must have handled
    /// the times up to `processed`. It takes up to four calls.
    ///
    /// # Errors
    /// A call failed, or the buffered actions do not follow from the spec.
    pub async fn import_schedule(
        &self,
        id: &str,
        description: DescribeScheduleResponse,
        processed: Timestamp,
    ) -> Result<ImportSchedule> {
        let info = description.info.clone().unwrap_or_default();
        let policies = description.schedule.as_ref().and_then(|schedule| schedule.policies.as_ref());
        let policy = policies.map(|policies| policies.overlap_policy).unwrap_or_default();
        let policy = ScheduleOverlapPolicy::try_from(policy).unwrap_or_default();
        let buffered = self.buffered_actions(id, &info, policy, processed).await?;
        let last_buffered = buffered.last().and_then(|action| action.actual_time);
        let processed = last_buffered.filter(|time| nanos(time) > nanos(&processed)).unwrap_or(processed);
        let last_run = info.recent_actions.last().and_then(|action| action.start_workflow_result.clone());
        // Temporal does not follow workflows that may overlap.
        let result = match last_run.filter(|_| policy != ScheduleOverlapPolicy::AllowAll) {
            Some(execution) => {
                let is_running = info.running_workflows.contains(&execution);
                self.last_result(execution, is_running).await?
            }
            None => None,
        };
        let description = Some(description);
        Ok(ImportSchedule { description, processed: Some(processed), buffered, result, backfills: Vec::new() })
    }

    /// A description only counts the buffered actions. Those of the spec are the next times after the last action, and
    /// lie before the first future time.
    async fn buffered_actions(
        &self,
        id: &str,
        info: &ScheduleInfo,
        policy: ScheduleOverlapPolicy,
        processed: Timestamp,
    ) -> Result<Vec<ScheduleBuffered>> {
        let count = usize::try_from(info.buffer_size).unwrap_or_default();
        if count == 0 {
            return Ok(Vec::new());
        }
        let last = info.recent_actions.last();
        // Under the other policies, the times at which the last action itself waited were skipped.
        let keeps_all = policy == ScheduleOverlapPolicy::BufferAll;
        let after = last.and_then(|action| if keeps_all { action.schedule_time } else { action.actual_time });
        let end = info.future_action_times.first().map_or(nanos(&processed), |time| nanos(time) - 1);
        let request = ListScheduleMatchingTimesRequest {
            namespace: self.name(),
            schedule_id: id.to_owned(),
            start_time: if_set(after).or(info.create_time),
            end_time: Some(timestamp(end)),
        };
        let times: ListScheduleMatchingTimesResponse =
            self.client.workflow("ListScheduleMatchingTimes", &request).await?;
        let Some(times) = times.start_time.get(..count) else {
            return Err(refused(
                "buffered-actions",
                format_args!("schedule {id}"),
                format_args!(
                    "it has {count} buffered actions, and Temporal does not show those of triggers and backfills"
                ),
                "let them start before the cutover",
            ));
        };
        let action = |time: &Timestamp| ScheduleBuffered {
            nominal_time: Some(*time),
            actual_time: Some(*time),
            overlap_policy: policy.into(),
            manual: false,
        };
        Ok(times.iter().map(action).collect())
    }

    /// Returns what the latest workflow was given, updated with its own outcome.
    async fn last_result(&self, first: WorkflowExecution, is_running: bool) -> Result<Option<ScheduleResult>> {
        let last = if is_running { None } else { self.look_up(&first.workflow_id, "").await? };
        let mut result = ScheduleResult::default();
        if let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) =
            self.one_event(first, HistoryEventFilterType::AllEvent).await?
        {
            result.last_completion_result = started.last_completion_result;
            result.continued_failure = started.continued_failure;
        }
        // Asked for the close event of an open run, Temporal waits for it.
        let outcome = match last.filter(|last| !last.is_open()) {
            Some(last) => self.one_event(last.execution(), HistoryEventFilterType::CloseEvent).await?,
            None => None,
        };
        match outcome {
            Some(Attributes::WorkflowExecutionCompletedEventAttributes(completed)) if completed.result.is_some() => {
                result = ScheduleResult { last_completion_result: completed.result, continued_failure: None };
            }
            Some(Attributes::WorkflowExecutionFailedEventAttributes(failed)) => {
                result.continued_failure = failed.failure
            }
            _ => {}
        }
        Ok(Some(result).filter(|result| *result != ScheduleResult::default()))
    }

    async fn one_event(&self, run: WorkflowExecution, filter: HistoryEventFilterType) -> Result<Option<Attributes>> {
        let request = GetWorkflowExecutionHistoryRequest {
            namespace: self.name(),
            execution: Some(run),
            maximum_page_size: 1,
            history_event_filter_type: filter.into(),
            skip_archival: true,
            ..GetWorkflowExecutionHistoryRequest::default()
        };
        let page: Option<GetWorkflowExecutionHistoryResponse> =
            unless_missing(self.client.workflow("GetWorkflowExecutionHistory", &request).await)?;
        let events = page.and_then(|page| page.history).unwrap_or_default().events;
        Ok(events.into_iter().next().and_then(|event| event.attributes))
    }
}
