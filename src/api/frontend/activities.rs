//! Shared code for the RPCs of standalone activities: addressing, descriptions and list entries.

use bristlecone_machine::activity::standalone;
use bristlecone_machine::validate::activity_command::ActivityCommand;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::temporal::api::activity::v1::ActivityExecutionListInfo;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, WorkflowExecution};
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeActivityExecutionRequest, DescribeActivityExecutionResponse,
};
use bristlecone_proto::time::{duration, nanos};
use bristlecone_proto::{EntityKind, record};
use bristlecone_query::NAMESPACE_DIVISION;
use tokio::time::Instant;

use super::namespaces::entity_id;
use super::{Frontend, Result, check};

/// Where a request to pause, unpause, reset or update an activity goes.
pub(super) struct CommandTarget {
    pub entity: EntityId,
    /// Set if the activity belongs to a workflow.
    pub execution: Option<WorkflowExecution>,
}

/// Returns the entity id of a standalone activity.
pub(super) fn entity(namespace: &record::Namespace, activity_id: &str) -> EntityId {
    EntityId::new(&namespace.id, &namespace.name, EntityKind::Activity, activity_id)
}

/// Returns the execution that contains an activity: the named workflow, or the standalone activity itself if
/// `workflow_id` is empty. The workflow id of a standalone activity is its *encoded id*: its own id, with a prefix for
/// its kind.
pub(super) fn execution(workflow_id: &str, activity_id: &str, run_id: &str) -> WorkflowExecution {
    let workflow_id = if workflow_id.is_empty() {
        EntityKind::Activity.encode(activity_id)
    } else {
        workflow_id.to_owned()
    };
    WorkflowExecution {
        workflow_id,
        run_id: run_id.to_owned(),
    }
}

impl Frontend {
    /// Returns the entity id of a standalone activity, if the namespace may use them.
    pub(super) fn activity_entity(&self, namespace: &str, activity_id: &str) -> Result<EntityId> {
        self.check_standalone_activities(namespace)?;
        Ok(entity(&self.namespace(namespace)?.record, activity_id))
    }

    /// Like [`Frontend::workflow_entity`], for requests that change a workflow's activities. A missing execution is
    /// reported as a missing workflow id.
    pub(super) fn workflow_of_activities(
        &self,
        namespace: &str,
        execution: &mut Option<WorkflowExecution>,
    ) -> Result<EntityId> {
        let namespace = self.namespace(namespace)?;
        let execution = execution.get_or_insert_default();
        check::workflow_id_to_find(&execution.workflow_id, &self.settings().core)?;
        check::run_id_to_load(&execution.run_id)?;
        Ok(entity_id(&namespace.record, &execution.workflow_id))
    }

    /// Validates a request to pause, unpause, reset or update an activity, and returns where it goes. An empty
    /// `workflow_id` means a standalone activity.
    pub(super) fn command_target(
        &self,
        namespace: &str,
        workflow_id: &str,
        command: ActivityCommand<'_>,
    ) -> Result<CommandTarget> {
        let is_standalone = workflow_id.is_empty();
        if is_standalone {
            self.check_standalone_activities(namespace)?;
        }
        let limits = &self.settings_of(namespace).core;
        let namespace = self.namespace(namespace)?;
        command.check(limits)?;
        if !is_standalone {
            check::workflow_id_to_find(workflow_id, limits)?;
        }
        let execution = execution(workflow_id, command.activity_id, command.run_id);
        let entity = entity_id(&namespace.record, &execution.workflow_id);
        Ok(CommandTarget {
            entity,
            execution: (!is_standalone).then_some(execution),
        })
    }

    /// Describes a standalone activity and adds the token for long polling its next change.
    pub(super) async fn describe_standalone(
        &self,
        entity: &EntityId,
        request: DescribeActivityExecutionRequest,
        deadline: Instant,
    ) -> Result<DescribeActivityExecutionResponse> {
        let mut response = *self.router().call(entity, request, deadline).await?;
        let transitions = response.info.as_ref().map_or(0, |info| info.state_transition_count);
        response.long_poll_token = self.seal_change_token(entity, &response.run_id, transitions);
        Ok(response)
    }
}

/// Converts a visibility record into an activity's list entry.
pub(super) fn list_entry(run: WorkflowExecutionInfo) -> ActivityExecutionListInfo {
    let status = standalone::status(run.status());
    let execution = run.execution.unwrap_or_default();
    let mut attributes = run.search_attributes.unwrap_or_default();
    attributes.indexed_fields.remove(NAMESPACE_DIVISION);
    let took = run.close_time.as_ref().zip(run.start_time.as_ref());
    ActivityExecutionListInfo {
        activity_id: EntityKind::Activity
            .business_id_in(&execution.workflow_id)
            .unwrap_or_default()
            .to_owned(),
        run_id: execution.run_id,
        activity_type: Some(ActivityType {
            name: run.r#type.map_or_default(|t| t.name),
        }),
        schedule_time: run.start_time,
        close_time: run.close_time,
        status: status.into(),
        search_attributes: Some(attributes),
        task_queue: run.task_queue,
        state_transition_count: run.state_transition_count,
        state_size_bytes: run.history_size_bytes,
        execution_duration: took.map(|(close, start)| duration(nanos(close).saturating_sub(nanos(start)))),
        execution_time: run.execution_time,
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::common::v1::{Payload, SearchAttributes};
    use bristlecone_proto::temporal::api::enums::v1::{ActivityExecutionStatus, WorkflowExecutionStatus};
    use prost_types::Timestamp;

    use super::*;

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
            search_attributes: Some(SearchAttributes {
                indexed_fields: fields.into(),
            }),
            ..WorkflowExecutionInfo::default()
        });
        assert_eq!((shown.activity_id.as_str(), shown.run_id.as_str()), ("a", "r"));
        assert_eq!(shown.status(), ActivityExecutionStatus::TimedOut);
        assert_eq!(shown.execution_duration.map(|d| d.seconds), Some(30));
        let names: Vec<_> = shown
            .search_attributes
            .expect("some")
            .indexed_fields
            .into_keys()
            .collect();
        assert_eq!(names, ["Mine"]);
    }

    #[test]
    fn empty_workflow_id_means_standalone_activity() {
        assert_eq!(execution("w", "a", "").workflow_id, "w");
        assert_eq!(
            EntityKind::Activity.business_id_in(&execution("", "a", "").workflow_id),
            Some("a")
        );
    }
}
