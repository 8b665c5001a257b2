//! `GetWorkflowExecutionHistoryReverse` returns a page of a run's history, newest event first.

use bristlecone_engine::routing::EventOrder;
use bristlecone_proto::temporal::api::workflowservice::v1::GetWorkflowExecutionHistoryReverseRequest;

use crate::frontend::history::{HistoryRead, HistoryResponse};
use crate::frontend::{Call, Frontend, Result, check, entity_id};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: GetWorkflowExecutionHistoryReverseRequest,
) -> Result<HistoryResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let settings = frontend.settings_of(&request.namespace);
    let execution = check::execution(request.execution.as_ref(), &settings.core)?.clone();
    let entity = entity_id(&namespace.record, &execution.workflow_id);
    let known = (frontend.tokens(), &*settings);
    let reading = HistoryRead::begin(
        entity,
        execution,
        request.maximum_page_size,
        &request.next_page_token,
        known,
    )?;
    frontend
        .read_history(&call, &namespace.record, reading, EventOrder::NewestFirst)
        .await
}
