//! `bristlecone migrate abort`: aborts a migration or an export, or stops the migration proxy.

use bristlecone_proto::migration::{AbortMigrationRequest, Migration, Phase};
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
    /// After an abort, an export or a restore: delete the namespace here, so that the migration proxy stops forwarding
    /// its calls. The namespace in Temporal is not changed.
    #[arg(long)]
    stop_forwarding: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    scope: Scope,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let (target, namespace) = (&args.scope.target, args.scope.namespace()?);
    if args.stop_forwarding {
        let runs = runs_of_namespace(target, &namespace).await?;
        args.confirmation
            .ask(format!("This deletes namespace {namespace} in this cluster, where it has {runs}."))
            .await?;
    }
    let request = AbortMigrationRequest { namespace: namespace.clone(), stop_forwarding: args.stop_forwarding };
    let status = call_with_retries(target, async |admin| admin.abort_migration(request.clone()).await).await?;
    match (args.stop_forwarding, target.output) {
        (true, Output::Json) => print_json(&json!({ "namespace": namespace, "deleted": true })),
        (true, Output::Table) => {
            print_line(format_args!("namespace {namespace} was deleted here, and is no longer forwarded"));
        }
        (false, output) => {
            let is_busy = |it: &Migration| matches!(it.phase(), Phase::Discarding | Phase::ExportUndoing);
            let status = status::wait(target, status, |it| !is_busy(it) && !it.has_paused_schedules).await?;
            status::print(output, &[status]);
        }
    }
    Ok(Outcome::Done)
}
