//! `bristlecone migrate verify`: requests a comparison of all histories, and waits for its result.

use bristlecone_proto::migration::{Migration, VerifyMigrationRequest};

use super::status;
use crate::Outcome;
use crate::cluster::client::call_with_retries;
use crate::task_queue::Scope;

pub(super) async fn run(scope: Scope) -> anyhow::Result<Outcome> {
    let (target, request) = (&scope.target, VerifyMigrationRequest { namespace: scope.namespace()? });
    let status = call_with_retries(target, async |admin| admin.verify_migration(request.clone()).await).await?;
    let of = |migration: &Migration| migration.verification.clone().unwrap_or_default();
    let number = status.migration.as_ref().map_or(0, |it| of(it).number);
    let status = status::wait(target, status, |it| of(it).number >= number && of(it).finished.is_some()).await?;
    let result = status.migration.as_ref().map(of).unwrap_or_default();
    status::print(target.output, &[status]);
    Ok(if result.runs_different == 0 && result.failure.is_empty() { Outcome::Done } else { Outcome::Unhealthy })
}
