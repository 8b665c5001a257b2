//! `ListSearchAttributes` returns a namespace's custom search attributes and the built-in ones.

use bristlecone_proto::temporal::api::operatorservice::v1::{
    ListSearchAttributesRequest, ListSearchAttributesResponse,
};
use bristlecone_query::{PREDEFINED, SYSTEM};

use crate::frontend::{Call, Frontend, Result, errors};

pub async fn handle(
    frontend: Frontend,
    _: Call,
    request: ListSearchAttributesRequest,
) -> Result<ListSearchAttributesResponse> {
    let namespace = frontend
        .optional_namespace(&request.namespace)?
        .ok_or_else(errors::namespace_missing)?;
    let own = SYSTEM
        .iter()
        .chain(&PREDEFINED)
        .map(|(name, kind)| ((*name).to_owned(), (*kind).into()));
    Ok(ListSearchAttributesResponse {
        custom_attributes: namespace.record.search_attributes.clone(),
        system_attributes: own.collect(),
        ..ListSearchAttributesResponse::default()
    })
}
