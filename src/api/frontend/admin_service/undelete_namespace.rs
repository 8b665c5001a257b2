//! `UndeleteNamespace` restores a soft-deleted namespace, or a deleted one whose deletion delay has not expired.

use bristlecone_proto::Required;
use bristlecone_proto::admin::{UndeleteNamespaceRequest, UndeleteNamespaceResponse};
use bristlecone_proto::node::meta_call;
use bristlecone_proto::reply;
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn undelete_namespace(
    admin: &Admin,
    request: UndeleteNamespaceRequest,
    deadline: Instant,
) -> Result<UndeleteNamespaceResponse> {
    let name = request.namespace;
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    let candidates: Vec<_> = view
        .namespaces()
        .filter(|entry| entry.record.deleted.is_some() || entry.is_soft_deleted())
        .map(|entry| &entry.record)
        .filter(|record| record.name == name || record.former.as_ref().is_some_and(|former| former.name == name))
        .collect();
    // A soft-deleted namespace keeps its name, so no namespace that had the name earlier could get it back. If there is
    // a soft-deleted one, it is the only candidate.
    let holder = candidates
        .iter()
        .find(|record| record.name == name && record.deleted.is_none());
    let id = match holder.map_or(candidates.as_slice(), std::slice::from_ref) {
        [] => {
            return Err(reply::not_found(format!(
                "there is no namespace {name} that can be undeleted"
            )));
        }
        [only] => only.id.clone(),
        several => {
            let names: Vec<&str> = several.iter().map(|record| record.name.as_str()).collect();
            let message = format!(
                "several deleted namespaces had that name; specify one of: {}",
                names.join(", ")
            );
            return Err(reply::invalid_argument(message));
        }
    };
    let response = admin
        .meta
        .call(meta_call::Kind::UndeleteNamespace(id), deadline)
        .await?;
    Ok(UndeleteNamespaceResponse {
        namespace: response.namespace.required("MetaReply.namespace")?.name,
    })
}
