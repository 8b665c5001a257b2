//! `GetNexusEndpoint` looks up an endpoint by id.

use bristlecone_engine::metadata::endpoints;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::operatorservice::v1::{GetNexusEndpointRequest, GetNexusEndpointResponse};
use uuid::Uuid;

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(frontend: Frontend, _: Call, request: GetNexusEndpointRequest) -> Result<GetNexusEndpointResponse> {
    let id = &request.id;
    if let Some(issue) = id_issue(id) {
        return Err(reply::invalid_argument(issue));
    }
    let meta = frontend.meta();
    let endpoint = meta.endpoints().get(id).ok_or_else(|| {
        frontend.unless_catching_up(reply::not_found(format!("Nexus endpoint with ID `{id}` not found")))
    })?;
    Ok(GetNexusEndpointResponse {
        endpoint: Some(endpoints::to_api(&meta, endpoint)),
    })
}

/// Returns the validation error for an endpoint id, if there is one.
pub(super) fn id_issue(id: &str) -> Option<String> {
    if id.is_empty() {
        return Some("endpoint ID not set".to_owned());
    }
    let reason = match id.len() {
        _ if Uuid::try_parse(id).is_ok() => return None,
        // The lengths of a UUID that is plain, hyphenated, in braces, or a URN.
        32 | 36 | 38 | 45 => "invalid UUID format".to_owned(),
        length => format!("invalid UUID length: {length}"),
    };
    Some(format!("malformed endpoint ID: {reason:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_uuids() {
        let id = "32049b68-7872-4094-8e63-d0dd59896a83";
        assert_eq!(id_issue(id), None);
        assert_eq!(id_issue("").as_deref(), Some("endpoint ID not set"));
        assert_eq!(
            id_issue("pay").as_deref(),
            Some("malformed endpoint ID: \"invalid UUID length: 3\"")
        );
        let wrong = id.replace('a', "x");
        assert_eq!(
            id_issue(&wrong).as_deref(),
            Some("malformed endpoint ID: \"invalid UUID format\"")
        );
    }
}
