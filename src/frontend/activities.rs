//! Shared code for the RPCs of standalone activities: addressing, long polls and visibility.
//!
//! # Contract
//! A long poll waits for at most `activity.longPollTimeout` and ends `activity.longPollBuffer` before the caller's
//! deadline. The response is then empty, and the caller polls again. The token in a description holds the run id and
//! the run's transition count. A call with that token returns once the count is higher.

use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_machine::time::{duration, nanos};
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::{EntityId, HistoryEnd, HistoryHead};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::activity::v1::ActivityExecutionListInfo;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, WorkflowExecution};
use bristlecone_proto::temporal::api::enums::v1::{ActivityExecutionStatus, WorkflowExecutionStatus};
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeActivityExecutionRequest, DescribeActivityExecutionResponse,
};
use tokio::time::Instant;

use super::history::HistorySource;
use super::namespaces::entity_id;
use super::{Call, Frontend, Result, errors};
use crate::memory;
use crate::query::{self, Filter, NAMESPACE_DIVISION};
use crate::token::{ActivityChangeToken, BadToken};

/// Returns the entity id of a standalone activity.
pub(super) fn entity(namespace: &record::Namespace, activity_id: &str) -> EntityId {
    EntityId::new(&namespace.id, &namespace.name, EntityKind::Activity, activity_id)
}

/// Returns the execution that contains an activity: the named workflow, or the standalone activity itself if
/// `workflow_id` is empty.
pub(super) fn execution(workflow_id: &str, activity_id: &str, run_id: &str) -> WorkflowExecution {
    let workflow_id =
        if workflow_id.is_empty() { EntityKind::Activity.encode(activity_id) } else { workflow_id.to_owned() };
    WorkflowExecution { workflow_id, run_id: run_id.to_owned() }
}

impl Frontend {
    /// Validates the ids in a request to pause, unpause, reset or update an activity, and returns its entity and
    /// execution.
    pub(super) fn resolve_activity(
        &self,
        namespace: &str,
        workflow_id: &str,
        activity_id: &str,
        run_id: &str,
    ) -> Result<(EntityId, WorkflowExecution)> {
        let namespace = self.namespace(namespace)?;
        if activity_id.is_empty() {
            return Err(reply::invalid_argument("activity ID is required"));
        }
        super::check::run_id(run_id)?;
        if !workflow_id.is_empty() {
            super::check::workflow_id(workflow_id, &self.settings().core)?;
        }
        let execution = execution(workflow_id, activity_id, run_id);
        Ok((entity_id(&namespace.record, &execution.workflow_id), execution))
    }

    /// Describes a standalone activity and adds the token for long polling its next change.
    pub(super) async fn describe_standalone(
        &self,
        entity: &EntityId,
        request: DescribeActivityExecutionRequest,
        deadline: Instant,
    ) -> Result<DescribeActivityExecutionResponse> {
        let mut response = *self.router().call(entity, request, deadline).await?;
        response.long_poll_token = self.tokens().seal(&ActivityChangeToken {
            namespace_id: entity.namespace_id.clone(),
            activity_id: entity.business_id().to_owned(),
            run_id: response.run_id.clone(),
            transitions: response.info.as_ref().map_or(0, |info| info.state_transition_count),
        });
        Ok(response)
    }

    /// Verifies a long poll token and returns the transition count that its holder has seen.
    pub(super) fn open_change_token(&self, entity: &EntityId, run_id: &str, token: &[u8]) -> Result<i64> {
        let opened = self.tokens().open(token);
        let token: ActivityChangeToken =
            opened.map_err(|BadToken| reply::invalid_argument("invalid long poll token"))?;
        let same = token.namespace_id == entity.namespace_id
            && entity.business_id() == token.activity_id
            && token.run_id == run_id;
        if same {
            Ok(token.transitions)
        } else {
            Err(reply::invalid_argument("long poll token does not match execution"))
        }
    }

    /// Waits until the run has more than `after` transitions, the run closes, or the long poll expires.
    pub(super) async fn await_change(
        &self,
        entity: &EntityId,
        run_id: &str,
        after: i64,
        call: &Call,
    ) -> Result<HistoryEnd> {
        let run = WorkflowExecution { workflow_id: entity.encoded_id.clone(), run_id: run_id.to_owned() };
        let head = HistoryHead { execution: Some(run), ..HistoryHead::default() };
        self.end(entity, head, Some(after), self.wait_until(entity, call)).await
    }

    /// Waits until the long poll expires. Used for a run that is closed and can no longer change.
    pub(super) async fn await_expiry(&self, entity: &EntityId, call: &Call) {
        self.unless_draining(tokio::time::sleep_until(self.wait_until(entity, call))).await;
    }

    /// Parses a visibility query on standalone activities.
    pub(super) fn activity_filter(&self, query: &str, namespace: &record::Namespace) -> Result<Filter> {
        let _parsing = memory::scratch(query::parsing_bytes(query))?;
        Filter::parse_for_activities(query, &namespace.search_attributes).map_err(|error| errors::bad_query(&error))
    }

    fn wait_until(&self, entity: &EntityId, call: &Call) -> Instant {
        let settings = self.settings_of(&entity.namespace);
        let time = |ms: i64| Duration::from_millis(ms.unsigned_abs());
        let longest = call.started + time(settings.frontend.activity_wait_ms);
        let tail = time(settings.frontend.activity_wait_buffer_ms);
        match call.deadline.and_then(|deadline| deadline.checked_sub(tail)) {
            Some(deadline) => deadline.min(longest),
            None => longest,
        }
    }
}

/// Converts a visibility record into an activity's list entry.
pub(super) fn list_entry(run: WorkflowExecutionInfo) -> ActivityExecutionListInfo {
    let status = match run.status() {
        WorkflowExecutionStatus::Running | WorkflowExecutionStatus::Paused => ActivityExecutionStatus::Running,
        WorkflowExecutionStatus::Completed => ActivityExecutionStatus::Completed,
        WorkflowExecutionStatus::Failed => ActivityExecutionStatus::Failed,
        WorkflowExecutionStatus::Canceled => ActivityExecutionStatus::Canceled,
        WorkflowExecutionStatus::Terminated => ActivityExecutionStatus::Terminated,
        WorkflowExecutionStatus::TimedOut => ActivityExecutionStatus::TimedOut,
        WorkflowExecutionStatus::ContinuedAsNew | WorkflowExecutionStatus::Unspecified => {
            ActivityExecutionStatus::Unspecified
        }
    };
    let execution = run.execution.unwrap_or_default();
    let mut attributes = run.search_attributes.unwrap_or_default();
    attributes.indexed_fields.remove(NAMESPACE_DIVISION);
    let took = run.close_time.as_ref().zip(run.start_time.as_ref());
    ActivityExecutionListInfo {
        activity_id: EntityKind::Activity.business_id_in(&execution.workflow_id).unwrap_or_default().to_owned(),
        run_id: execution.run_id,
        activity_type: Some(ActivityType { name: run.r#type.map(|t| t.name).unwrap_or_default() }),
        schedule_time: run.start_time,
        close_time: run.close_time,
        status: status.into(),
        search_attributes: Some(attributes),
        task_queue: run.task_queue,
        state_transition_count: run.state_transition_count,
        state_size_bytes: run.history_size_bytes,
        execution_duration: took.map(|(close, start)| duration(nanos(close).saturating_sub(nanos(start)))),
        execution_time: run.execution_time.filter(|time| Some(time) != run.start_time.as_ref()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bristlecone_proto::temporal::api::common::v1::{Payload, SearchAttributes};
    use prost_types::Timestamp;

    #[test]
    fn list_entry_hides_internal_fields() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let fields = [NAMESPACE_DIVISION, "Mine"].map(|name| (name.to_owned(), Payload::default()));
        let shown = list_entry(WorkflowExecutionInfo {
            execution: Some(execution("", "a", "r")),
            start_time: at(10),
            execution_time: at(15),
            close_time: at(40),
            status: WorkflowExecutionStatus::TimedOut.into(),
            search_attributes: Some(SearchAttributes { indexed_fields: fields.into() }),
            ..WorkflowExecutionInfo::default()
        });
        assert_eq!((shown.activity_id.as_str(), shown.run_id.as_str()), ("a", "r"));
        assert_eq!(shown.status(), ActivityExecutionStatus::TimedOut);
        assert_eq!(shown.execution_duration.map(|d| d.seconds), Some(30));
        let names: Vec<_> = shown.search_attributes.expect("some").indexed_fields.into_keys().collect();
        assert_eq!(names, ["Mine"]);
    }

    #[test]
    fn empty_workflow_id_means_standalone_activity() {
        assert_eq!(execution("w", "a", "").workflow_id, "w");
        assert_eq!(EntityKind::Activity.business_id_in(&execution("", "a", "").workflow_id), Some("a"));
    }
}
