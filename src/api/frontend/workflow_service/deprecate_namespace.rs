//! `DeprecateNamespace` (deprecated) rejects new workflows in a namespace. Existing workflows keep running.

use bristlecone_proto::node::meta_call;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::workflowservice::v1::{DeprecateNamespaceRequest, DeprecateNamespaceResponse};

use crate::frontend::{Call, Frontend, Result, namespaces};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeprecateNamespaceRequest,
) -> Result<DeprecateNamespaceResponse> {
    let mut namespace = namespaces::copy(&frontend.namespace(&request.namespace)?.record)?;
    // A repetition is sent too, because a cluster admin takes over a tenant's deprecation with it.
    namespace.set_state(NamespaceState::Deprecated);
    frontend
        .metadata()
        .call(meta_call::Kind::PutNamespace(namespace), call.work_deadline())
        .await?;
    Ok(DeprecateNamespaceResponse {})
}
