//! `DescribeNamespaceRestore` reports a namespace's latest `RestoreNamespace`, which ends a soft deletion and has
//! nothing to do with backups. Such a restore rewrites no execution, so it is complete as soon as it is recorded, and
//! its counts are zero.

use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::NamespaceRestoreState;
use bristlecone_proto::temporal::api::operatorservice::v1::{
    DescribeNamespaceRestoreRequest, DescribeNamespaceRestoreResponse,
};

use crate::frontend::{Call, Frontend, Result, namespaces};

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: DescribeNamespaceRestoreRequest,
) -> Result<DescribeNamespaceRestoreResponse> {
    let namespace = frontend.namespace_by_name_or_id(&request.namespace, &request.namespace_id)?;
    let restored = namespace.record.restored;
    if restored.is_none() {
        return Err(reply::not_found(format!(
            "namespace {} has not been restored",
            namespace.record.name
        )));
    }
    Ok(DescribeNamespaceRestoreResponse {
        state: NamespaceRestoreState::Completed.into(),
        host_cluster: namespaces::CLUSTER_NAME.to_owned(),
        start_time: restored,
        close_time: restored,
        ..DescribeNamespaceRestoreResponse::default()
    })
}
