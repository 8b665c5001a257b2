//! `SetEndpointCallers` and `ListEndpointCallers`: the namespaces that may start operations on a Nexus endpoint.

use std::collections::BTreeSet;

use bristlecone_base::memory;
use bristlecone_engine::metadata::endpoints;
use bristlecone_proto::admin::{ListEndpointCallersResponse, SetEndpointCallersRequest, SetEndpointCallersResponse};
use bristlecone_proto::node::{SetEndpointCallers, meta_call};
use bristlecone_proto::record::EndpointCallers;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::nexus::v1::Endpoint;
use tokio::time::Instant;

use super::create_api_key::namespace_id;
use super::{Admin, Result};

const NAMESPACES_MAX: usize = 100;

pub(crate) async fn set_endpoint_callers(
    admin: &Admin,
    request: SetEndpointCallersRequest,
    deadline: Instant,
) -> Result<SetEndpointCallersResponse> {
    if request.namespaces.len() > if request.any { 0 } else { NAMESPACES_MAX } {
        return Err(reply::invalid_argument(format!(
            "allow either all namespaces, or at most {NAMESPACES_MAX} named namespaces, to call the endpoint"
        )));
    }
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    let unknown = || reply::not_found(format!("there is no Nexus endpoint {:?}", request.endpoint));
    let endpoint_id = endpoints::find(&view, &request.endpoint)
        .ok_or_else(unknown)?
        .id
        .clone();
    let ids: BTreeSet<String> = request
        .namespaces
        .iter()
        .map(|name| namespace_id(&view, name))
        .collect::<Result<_>>()?;
    let callers = (!request.any).then(|| EndpointCallers {
        namespace_ids: ids.into_iter().collect(),
    });
    admin
        .meta
        .call(
            meta_call::Kind::SetEndpointCallers(SetEndpointCallers { endpoint_id, callers }),
            deadline,
        )
        .await?;
    Ok(SetEndpointCallersResponse {})
}

pub(crate) async fn list_endpoint_callers(admin: &Admin) -> Result<ListEndpointCallersResponse> {
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    let describe = |endpoint: &Endpoint| {
        let callers = view.endpoint_callers(&endpoint.id);
        let known = callers
            .iter()
            .flat_map(|callers| &callers.namespace_ids)
            .filter_map(|id| view.namespace_by_id(id));
        let mut namespaces: Vec<String> = known.map(|namespace| namespace.record.name.clone()).collect();
        namespaces.sort();
        let endpoint = endpoint.spec.as_ref().map_or_default(|spec| spec.name.clone());
        SetEndpointCallersRequest {
            endpoint,
            any: callers.is_none(),
            namespaces,
        }
    };
    let mut endpoints = Vec::new();
    for endpoint in view.endpoints().values() {
        // An endpoint stores the ids of its callers, but their names can be much longer.
        let described = describe(endpoint);
        memory::hold(memory::weigh(&described))?;
        endpoints.push(described);
    }
    endpoints.sort_by(|one, other| one.endpoint.cmp(&other.endpoint));
    Ok(ListEndpointCallersResponse { endpoints })
}
