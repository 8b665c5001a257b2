//! `RemoveSearchAttributes` unregisters custom search attributes, ignoring unknown names. Stored values remain, but can
//! no longer be queried.

use bristlecone_proto::node::meta_call;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::operatorservice::v1::{
    RemoveSearchAttributesRequest, RemoveSearchAttributesResponse,
};
use bristlecone_query as query;

use crate::frontend::{Call, Frontend, Result, errors, namespaces};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: RemoveSearchAttributesRequest,
) -> Result<RemoveSearchAttributesResponse> {
    let namespace = frontend.optional_namespace(&request.namespace)?;
    if request.search_attributes.is_empty() {
        return Err(reply::invalid_argument("SearchAttributes are not set on request."));
    }
    let mut namespace = namespaces::copy(&namespace.ok_or_else(errors::namespace_missing)?.record)?;
    let before = namespace.search_attributes.len();
    for name in &request.search_attributes {
        if namespace.search_attributes.remove(name).is_none() && query::type_of(name).is_some() {
            let message = format!("Unable to remove non-custom search attributes: {name}.");
            return Err(reply::invalid_argument(message));
        }
    }
    if namespace.search_attributes.len() < before {
        frontend
            .metadata()
            .call(meta_call::Kind::PutNamespace(namespace), call.work_deadline())
            .await?;
    }
    Ok(RemoveSearchAttributesResponse {})
}
