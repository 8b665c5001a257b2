//! `SoftDeleteNamespace` stops a namespace until it is restored or deleted. It keeps its name and all of its data.

use bristlecone_proto::node::{DeleteNamespace, meta_call};
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::operatorservice::v1::{SoftDeleteNamespaceRequest, SoftDeleteNamespaceResponse};

use crate::frontend::{Call, Frontend, Result, namespaces};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: SoftDeleteNamespaceRequest,
) -> Result<SoftDeleteNamespaceResponse> {
    let namespace = frontend.namespace_by_name_or_id(&request.namespace, &request.namespace_id)?;
    let namespace = namespaces::in_state(namespace, &[NamespaceState::Registered, NamespaceState::SoftDeleted])?;
    if !namespace.is_soft_deleted() {
        namespaces::check_deletable(&namespace.record.name, &frontend.settings())?;
    }
    // Send the change even if the namespace is already soft-deleted. If a cluster admin repeats a tenant's soft
    // deletion, it becomes the admin's, and the tenant can no longer undo it.
    let mut record = namespaces::copy(&namespace.record)?;
    record.set_state(NamespaceState::SoftDeleted);
    // Allow this even if a Nexus endpoint targets the namespace. The endpoint's callers keep retrying, as they do while
    // it has no worker.
    let delete = DeleteNamespace {
        namespace: Some(record),
        allow_targets: true,
        ..Default::default()
    };
    frontend
        .metadata()
        .call(meta_call::Kind::DeleteNamespace(delete), call.work_deadline())
        .await?;
    // Wait until every shard uses the new metadata. Otherwise a leader with stale metadata would go on firing timers. A
    // retry of the call waits again.
    frontend
        .namespace_data()
        .fence_shards(&namespace.record.id, call.work_deadline())
        .await?;
    Ok(SoftDeleteNamespaceResponse {})
}
