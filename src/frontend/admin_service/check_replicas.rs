//! `CheckReplicas` compares the rows of one group's replicas, for as many rows as fit into one call.

use bristlecone_machine::reply;
use bristlecone_proto::admin::{CheckReplicasRequest, CheckReplicasResponse};
use tokio::time::Instant;

use super::super::Result;
use super::Admin;

pub(crate) async fn check_replicas(_: &Admin, _: CheckReplicasRequest, _: Instant) -> Result<CheckReplicasResponse> {
    Err(reply::not_understood("request"))
}
