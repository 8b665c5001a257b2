//! `Diagnose` and `CollectDetails` return the measurements and details of members, for `bristlecone doctor`.

use bristlecone_proto::admin::{CollectDetailsRequest, CollectDetailsResponse, DiagnoseResponse};
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn diagnose(admin: &Admin, deadline: Instant) -> Result<DiagnoseResponse> {
    admin.await_first_metadata().await?;
    Ok(admin.diagnoser.measure_all(deadline).await)
}

pub(crate) async fn collect_details(
    admin: &Admin,
    request: CollectDetailsRequest,
    deadline: Instant,
) -> Result<CollectDetailsResponse> {
    Ok(CollectDetailsResponse {
        details: Some(admin.diagnoser.details_of(request.node_id, deadline).await?),
    })
}
