//! `ListSchedules` lists the schedules that match a query.

use bristlecone_base::memory;
use bristlecone_proto::temporal::api::workflowservice::v1::{ListSchedulesRequest, ListSchedulesResponse};

use crate::frontend::{Call, Frontend, Result, schedules};

pub async fn handle(frontend: Frontend, call: Call, request: ListSchedulesRequest) -> Result<ListSchedulesResponse> {
    frontend.check_schedules(&request.namespace)?;
    frontend.check_filtered_lists(&request.namespace)?;
    let query = schedules::query(&call, &request.query)?;
    let namespace = &request.namespace;
    let size = request.maximum_page_size;
    let page = frontend
        .list_by_query(&call, namespace, &query, size, &request.next_page_token)
        .await?;
    let namespace_id = frontend
        .meta()
        .namespace(namespace)
        .map_or_default(|entry| entry.record.id.clone());
    let now = frontend.query_time(&[]);
    let mut schedules = Vec::new();
    for execution in page.executions {
        let entry = schedules::list_entry(execution, &namespace_id, now);
        // The page has counted the info only as an encoded memo field, which can be a hundred times smaller.
        memory::hold(entry.info.as_ref().map_or(0, memory::weigh))?;
        schedules.push(entry);
    }
    Ok(ListSchedulesResponse {
        schedules,
        next_page_token: page.next_page_token,
    })
}
