//! `GetSearchAttributes` (deprecated) returns the built-in search attributes and the field names available for custom
//! ones. The operator service lists the custom attributes themselves.

use bristlecone_proto::temporal::api::workflowservice::v1::{GetSearchAttributesRequest, GetSearchAttributesResponse};
use bristlecone_query::{PREDEFINED, SYSTEM};

use crate::frontend::{Call, Frontend, Result, search_attributes};

pub async fn handle(_: Frontend, _: Call, _: GetSearchAttributesRequest) -> Result<GetSearchAttributesResponse> {
    let own = SYSTEM
        .iter()
        .chain(&PREDEFINED)
        .map(|(name, kind)| ((*name).to_owned(), (*kind).into()));
    Ok(GetSearchAttributesResponse {
        keys: own.chain(search_attributes::fields()).collect(),
    })
}
