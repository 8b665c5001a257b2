//! `DescribeNamespace` looks up a namespace by name or id. Workers enable features based on the response.

use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{DescribeNamespaceRequest, DescribeNamespaceResponse};

use crate::frontend::{Call, Frontend, Result, errors};

/// The double space matches Temporal's message.
const BOTH_SET: &str = "GetNamespace operation failed.  Both ID and Name specified in request.";

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: DescribeNamespaceRequest,
) -> Result<DescribeNamespaceResponse> {
    let namespace = match (request.namespace.as_str(), request.id.as_str()) {
        ("", "") => return Err(errors::namespace_not_set()),
        (name, "") => frontend.any_namespace(name)?,
        ("", id) => frontend.namespace_by_id(id)?,
        _ => return Err(reply::invalid_argument(BOTH_SET)),
    };
    Ok(frontend.describe_namespace(&namespace.record))
}
