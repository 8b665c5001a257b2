//! `DeleteNexusEndpoint` deletes an endpoint. The request must carry a version, but it is not compared with the
//! endpoint's.

use bristlecone_proto::node::meta_call;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::operatorservice::v1::{DeleteNexusEndpointRequest, DeleteNexusEndpointResponse};

use super::get_nexus_endpoint::id_issue;
use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteNexusEndpointRequest,
) -> Result<DeleteNexusEndpointResponse> {
    check(&request)?;
    frontend
        .metadata()
        .call(meta_call::Kind::DeleteEndpoint(request.id), call.work_deadline())
        .await?;
    Ok(DeleteNexusEndpointResponse {})
}

fn check(request: &DeleteNexusEndpointRequest) -> Result<()> {
    let version_issue = (request.version <= 0).then(|| "endpoint version is non-positive".to_owned());
    let issues: Vec<String> = id_issue(&request.id).into_iter().chain(version_issue).collect();
    if issues.is_empty() {
        Ok(())
    } else {
        Err(reply::invalid_argument(issues.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_and_version_are_needed() {
        let error = check(&DeleteNexusEndpointRequest::default()).expect_err("nothing is set");
        assert_eq!(error.message, "endpoint ID not set, endpoint version is non-positive");
        let id = "32049b68-7872-4094-8e63-d0dd59896a83".to_owned();
        assert_eq!(check(&DeleteNexusEndpointRequest { id, version: 1 }), Ok(()));
    }
}
