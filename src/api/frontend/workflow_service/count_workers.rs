//! `CountWorkers` counts the recently seen workers that match a query. The server's internal workers are not included.

use bristlecone_proto::temporal::api::workflowservice::v1::{CountWorkersRequest, CountWorkersResponse};

use crate::frontend::{Call, Frontend, Result, workers};

pub async fn handle(frontend: Frontend, _: Call, request: CountWorkersRequest) -> Result<CountWorkersResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let all = frontend.workers().heartbeats(&namespace.record.id).await?;
    let matching = workers::matching(&request.query, all, frontend.wall())?;
    Ok(CountWorkersResponse { count: i64::try_from(matching.len()).unwrap_or(i64::MAX) })
}
