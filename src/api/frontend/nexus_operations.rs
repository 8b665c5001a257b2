//! Shared code for the RPCs of standalone Nexus operations: addressing, descriptions and list entries.

use bristlecone_machine::nexus::standalone;
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::temporal::api::nexus::v1::NexusOperationExecutionListInfo;
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNexusOperationExecutionRequest, DescribeNexusOperationExecutionResponse,
};
use bristlecone_proto::time::{duration, nanos};
use bristlecone_query::NAMESPACE_DIVISION;
use tokio::time::Instant;

use super::{Frontend, Result};

impl Frontend {
    /// Returns the entity id of a standalone operation, if the namespace may use them.
    pub(super) fn operation_entity(&self, namespace: &str, operation_id: &str) -> Result<EntityId> {
        self.check_standalone_operations(namespace)?;
        let namespace = &self.namespace(namespace)?.record;
        Ok(EntityId::new(
            &namespace.id,
            &namespace.name,
            EntityKind::NexusOperation,
            operation_id,
        ))
    }

    /// Describes a standalone operation and adds the token for long polling its next change.
    pub(super) async fn describe_operation(
        &self,
        entity: &EntityId,
        request: DescribeNexusOperationExecutionRequest,
        deadline: Instant,
    ) -> Result<DescribeNexusOperationExecutionResponse> {
        let mut response = *self.router().call(entity, request, deadline).await?;
        let transitions = response.info.as_ref().map_or(0, |info| info.state_transition_count);
        response.long_poll_token = self.seal_change_token(entity, &response.run_id, transitions);
        Ok(response)
    }
}

/// Converts a visibility record into an operation's list entry.
pub(super) fn list_entry(run: WorkflowExecutionInfo) -> NexusOperationExecutionListInfo {
    let status = standalone::status(run.status());
    let execution = run.execution.unwrap_or_default();
    let mut attributes = run.search_attributes.unwrap_or_default();
    let mut take = |name: &str| -> String {
        let payload = attributes.indexed_fields.remove(name);
        payload
            .and_then(|payload| serde_json::from_slice(&payload.data).ok())
            .unwrap_or_default()
    };
    let endpoint = take(standalone::ENDPOINT_ATTRIBUTE);
    let service = take(standalone::SERVICE_ATTRIBUTE);
    for hidden in [standalone::REQUEST_ID_ATTRIBUTE, NAMESPACE_DIVISION] {
        attributes.indexed_fields.remove(hidden);
    }
    let took = run.close_time.as_ref().zip(run.start_time.as_ref());
    NexusOperationExecutionListInfo {
        operation_id: EntityKind::NexusOperation
            .business_id_in(&execution.workflow_id)
            .unwrap_or_default()
            .to_owned(),
        run_id: execution.run_id,
        endpoint,
        service,
        operation: run.r#type.map_or_default(|operation| operation.name),
        schedule_time: run.start_time,
        close_time: run.close_time,
        status: status.into(),
        search_attributes: Some(attributes),
        state_transition_count: run.state_transition_count,
        execution_duration: took.map(|(close, start)| duration(nanos(close).saturating_sub(nanos(start)))),
        state_size_bytes: run.history_size_bytes,
    }
}
