//! `UpdateNexusEndpoint` replaces an endpoint's spec, provided that its version has not changed.

use bristlecone_proto::node::meta_call;
use bristlecone_proto::temporal::api::nexus::v1::Endpoint;
use bristlecone_proto::temporal::api::operatorservice::v1::{UpdateNexusEndpointRequest, UpdateNexusEndpointResponse};

use super::create_nexus_endpoint::check;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: UpdateNexusEndpointRequest,
) -> Result<UpdateNexusEndpointResponse> {
    let spec = request.spec.unwrap_or_default();
    check(&spec, &frontend.settings())?;
    let endpoint = Endpoint {
        id: request.id,
        version: request.version,
        spec: Some(spec),
        ..Endpoint::default()
    };
    let reply = frontend
        .metadata()
        .call(meta_call::Kind::UpdateEndpoint(endpoint), call.work_deadline())
        .await?;
    Ok(UpdateNexusEndpointResponse {
        endpoint: reply.endpoint,
    })
}
