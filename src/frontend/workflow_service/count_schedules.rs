//! CountSchedules.

use bristlecone_proto::temporal::api::workflowservice::v1::{CountSchedulesRequest, CountSchedulesResponse};

use crate::frontend::call::Call;
use crate::frontend::{Edge, Result, schedules};

pub async fn handle(edge: Edge, call: Call, request: CountSchedulesRequest) -> Result<CountSchedulesResponse> {
    edge.check_schedules(&request.namespace)?;
    edge.check_filtered_lists(&request.namespace)?;
    let query = schedules::query(&request.query)?;
    let counted = edge.count_by_query(&call, &request.namespace, &query).await?;
    Ok(CountSchedulesResponse { count: counted.count, groups: Vec::new() })
}
