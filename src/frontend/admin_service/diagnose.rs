//! `Diagnose` and `CollectDetails` return the measurements and details of members, for `bristlecone doctor`.

use bristlecone_machine::reply;
use bristlecone_proto::admin::{CollectDetailsRequest, CollectDetailsResponse, DiagnoseResponse};
use tokio::time::Instant;

use super::super::Result;
use super::Admin;

pub(crate) async fn diagnose(_: &Admin, _: Instant) -> Result<DiagnoseResponse> {
    Err(reply::not_understood("request"))
}

pub(crate) async fn collect_details(_: &Admin, _: CollectDetailsRequest, _: Instant) -> Result<CollectDetailsResponse> {
    Err(reply::not_understood("request"))
}
