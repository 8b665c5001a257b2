//! The RPCs that change and show the concurrency limits of task queues.

use bristlecone_machine::reply;
use bristlecone_proto::admin::{
    DescribeConcurrencyLimitResponse, ListConcurrencyLimitsResponse, SetConcurrencyLimitResponse,
    UnsetConcurrencyLimitResponse,
};

use super::super::Result;
use super::Admin;

pub(crate) async fn set_concurrency_limit(_: &Admin) -> Result<SetConcurrencyLimitResponse> {
    Err(reply::not_understood("request"))
}

pub(crate) async fn unset_concurrency_limit(_: &Admin) -> Result<UnsetConcurrencyLimitResponse> {
    Err(reply::not_understood("request"))
}

pub(crate) async fn describe_concurrency_limit(_: &Admin) -> Result<DescribeConcurrencyLimitResponse> {
    Err(reply::not_understood("request"))
}

pub(crate) async fn list_concurrency_limits(_: &Admin) -> Result<ListConcurrencyLimitsResponse> {
    Err(reply::not_understood("request"))
}
