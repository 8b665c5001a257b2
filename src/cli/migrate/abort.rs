//! `bristlecone migrate abort`: aborts a migration or an export, or stops forwarding the namespace's calls to Temporal.

use bristlecone_proto::Required;
use bristlecone_proto::migration::{AbortMigrationRequest, ListMigrationsRequest, Migration, Phase};
use serde_json::json;

use super::status;
use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::call_with_retries;
use crate::confirm::{Confirmation, runs_of_namespace};
use crate::output::{print_json, print_line};
use crate::task_queue::Scope;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Delete the namespace in this cluster, and stop forwarding its calls to Temporal. Use this after an aborted
    /// migration, a completed export, or a cluster restore that suspended either. Point all clients and workers at
    /// Temporal first. The namespace in Temporal is not changed.
    #[arg(long)]
    stop_forwarding: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    scope: Scope,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let target = &args.scope.target;
    let namespace = args.scope.namespace()?;
    if let Some(deletion) = describe_deletion(&args, &namespace).await? {
        let runs = runs_of_namespace(target, &namespace).await?;
        args.confirmation.ask(format!("{deletion} {runs}.")).await?;
    }
    let request = AbortMigrationRequest {
        namespace: namespace.clone(),
        stop_forwarding: args.stop_forwarding,
    };
    let status = call_with_retries(target, async |admin| admin.abort_migration(request.clone()).await).await?;
    match (args.stop_forwarding, target.output) {
        (true, Output::Json) => print_json(&json!({ "namespace": namespace, "deleted": true })),
        (true, Output::Table) => {
            print_line(format_args!(
                "namespace {namespace} was deleted here, and is no longer forwarded"
            ));
        }
        (false, output) => {
            let is_busy = |migration: &Migration| matches!(migration.phase(), Phase::Discarding | Phase::ExportUndoing);
            let status = status::wait(target, status, |migration| {
                !is_busy(migration) && !migration.has_paused_schedules
            })
            .await?;
            status::print(output, &[status]);
        }
    }
    Ok(Outcome::Done)
}

/// Says what the command deletes, in an unfinished sentence to which the caller appends the number of runs. Returns
/// `None` if the command deletes nothing.
async fn describe_deletion(args: &Args, namespace: &str) -> anyhow::Result<Option<String>> {
    if args.stop_forwarding {
        return Ok(Some(format!(
            "This deletes namespace {namespace} in this cluster, where it has"
        )));
    }
    let request = ListMigrationsRequest {
        namespace: namespace.to_owned(),
    };
    let mut listed = call_with_retries(&args.scope.target, async |admin| {
        admin.list_migrations(request.clone()).await
    })
    .await?;
    let Some(status) = listed.migrations.pop() else {
        return Ok(None);
    };

    let migration = status.migration.required("MigrationStatus.migration")?;
    Ok(if migration.phase().is_importing() {
        Some(format!(
            "Temporal keeps namespace {namespace}. This deletes its copy in this cluster, which has"
        ))
    } else if migration.phase().is_exporting() {
        let copy = &migration.remote_namespace;
        Some(format!(
            "This deletes the copy {copy} in Temporal, if open runs have been copied. This cluster keeps namespace \
             {namespace}, which has"
        ))
    } else {
        None
    })
}
