//! `RestoreNamespace` ends a soft deletion. It also undeletes a namespace whose deletion delay has not expired.

use bristlecone_proto::node::meta_call;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::operatorservice::v1::{RestoreNamespaceRequest, RestoreNamespaceResponse};

use crate::frontend::{Call, Frontend, Result, namespaces};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RestoreNamespaceRequest,
) -> Result<RestoreNamespaceResponse> {
    let mut namespace = frontend.namespace_by_name_or_id(&request.namespace, &request.namespace_id)?;
    // `former` is set while a deleted namespace can still be undeleted.
    if namespace.record.former.is_none() {
        namespace = namespaces::in_state(namespace, &[NamespaceState::Registered, NamespaceState::SoftDeleted])?;
    }
    let id = &namespace.record.id;
    frontend
        .metadata()
        .call(meta_call::Kind::UndeleteNamespace(id.clone()), call.work_deadline())
        .await?;
    // Wait until every shard uses the new metadata. Success then means that the namespace runs again everywhere, so the
    // caller has no job to follow afterwards.
    frontend.namespace_data().fence_shards(id, call.work_deadline()).await?;
    Ok(RestoreNamespaceResponse {})
}
