//! `ListWorkerDeployments` returns the deployments of a namespace, ordered by name.

use bristlecone_engine::metadata::deployments::NamespaceDeployments;
use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ListWorkerDeploymentsRequest, ListWorkerDeploymentsResponse,
};

use crate::frontend::deployments::describe::deployment_summary;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: ListWorkerDeploymentsRequest,
) -> Result<ListWorkerDeploymentsResponse> {
    let namespace = frontend.deployment_namespace(&request.namespace)?;
    frontend.check_filtered_lists(&request.namespace)?;
    let max = frontend
        .settings_of(&request.namespace)
        .frontend
        .visibility_page_max
        .max(1) as usize;
    let size = usize::try_from(request.page_size)
        .ok()
        .filter(|size| (1..=max).contains(size))
        .unwrap_or(max);
    let view = frontend.meta();
    let after = frontend.page_after(&request.next_page_token)?;
    let all = view
        .deployments(&namespace.record.id)
        .into_iter()
        .flat_map(NamespaceDeployments::iter);
    let rest = all.filter(|entry| entry.record.name > after);
    let (page, next_page_token) = frontend.page(
        rest,
        size,
        |entry| &entry.record.name,
        |entry| deployment_summary(entry).encoded_len(),
    );
    Ok(ListWorkerDeploymentsResponse {
        next_page_token,
        worker_deployments: page.into_iter().map(deployment_summary).collect(),
    })
}
