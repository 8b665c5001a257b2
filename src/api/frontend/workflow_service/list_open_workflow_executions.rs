//! `ListOpenWorkflowExecutions` (deprecated) lists open executions by start time, and by workflow id or type.

use bristlecone_proto::temporal::api::enums::v1::WorkflowExecutionStatus;
use bristlecone_proto::temporal::api::workflowservice::v1::list_open_workflow_executions_request::Filters;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ListOpenWorkflowExecutionsRequest, ListOpenWorkflowExecutionsResponse,
};
use bristlecone_query::{Check, Filter, Value};

use crate::frontend::{Call, Frontend, Result, visibility};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: ListOpenWorkflowExecutionsRequest,
) -> Result<ListOpenWorkflowExecutionsResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    if request.filters.is_some() {
        frontend.check_filtered_lists(&request.namespace)?;
    }
    let running = Check::Equal(Value::Status(WorkflowExecutionStatus::Running));
    let mut conditions = vec![visibility::condition("ExecutionStatus", running)];
    conditions.extend(visibility::in_range("StartTime", request.start_time_filter.as_ref())?);
    conditions.extend(request.filters.map(|filter| match filter {
        Filters::ExecutionFilter(execution) => visibility::equals("WorkflowId", &execution.workflow_id),
        Filters::TypeFilter(workflow_type) => visibility::equals("WorkflowType", &workflow_type.name),
    }));
    let filter = Filter::all_of(conditions);
    let size = request.maximum_page_size;
    let page = frontend
        .list_by_filter(&call, &namespace.record, &filter, size, &request.next_page_token)
        .await?;
    Ok(ListOpenWorkflowExecutionsResponse {
        executions: page.executions,
        next_page_token: page.next_page_token,
    })
}
