//! `ParseFilter` splits a visibility query into its clauses, so that clients can combine queries without a parser.

use bristlecone_base::memory;
use bristlecone_proto::admin::{ParseFilterRequest, ParseFilterResponse};
use bristlecone_query::{Query, parsing_bytes};

use super::super::{Result, errors};
use super::{Admin, Frontend};

pub(crate) async fn parse_filter(
    _: &Admin,
    frontend: &Frontend,
    request: ParseFilterRequest,
) -> Result<ParseFilterResponse> {
    // Check that the namespace is usable, and admit the call to it.
    frontend.namespace(&request.namespace)?;
    let _parsing = memory::scratch(2 * parsing_bytes(&request.query))?;
    let (query, condition, rest) = Query::split(&request.query).map_err(|error| errors::bad_query_with_help(&error))?;
    let (sorted_by, is_descending) = query
        .order_by
        .into_iter()
        .next()
        .map_or_default(|by| (by.name, by.descending));
    Ok(ParseFilterResponse {
        condition: condition.to_owned(),
        rest: rest.to_owned(),
        sorted_by,
        is_descending,
    })
}
