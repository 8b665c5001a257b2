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
    if namespace.record.former.is_none() {
        namespace = namespaces::in_state(namespace, &[NamespaceState::Registered, NamespaceState::SoftDeleted])?;
    }
    let id = &namespace.record.id;
    frontend
        .metadata()
        .call(meta_call::Kind::UndeleteNamespace(id.clone()), call.work_deadline())
        .await?;
    // Success means that every shard has resumed, so there is no job to follow afterwards.
    frontend.namespace_data().fence_shards(id, call.work_deadline()).await?;
    Ok(RestoreNamespaceResponse {})
}
