//! `bristlecone restore archive`.

use anyhow::ensure;
use bristlecone_migrate::restore::{Observer, Origin};
use clap::ArgGroup;

use super::Destination;
use crate::archive::source::{RUNS_MAX, Source};

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("selection").required(true)))]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// Restore all runs of this workflow.
    #[arg(long, short, value_name = "ID", group = "selection")]
    workflow_id: Option<String>,
    /// Restore only this run of the workflow.
    #[arg(long, short, value_name = "ID", requires = "workflow_id", conflicts_with = "query")]
    run_id: Option<String>,
    /// Restore the runs that match this visibility query. An empty query matches all but batch jobs.
    #[arg(long, short, value_name = "QUERY", group = "selection")]
    query: Option<String>,
    #[command(flatten)]
    pub(super) destination: Destination,
}

pub(super) async fn run(args: &Args, observer: Observer<'_>) -> anyhow::Result<()> {
    let namespace = args.source.open()?.namespace(&args.destination.source_namespace()?).await?;
    let origin = Origin { name: &namespace.name, id: namespace.id(), settings: None };
    let (restorer, archive) = (args.destination.open(origin, observer).await?, &namespace.histories);
    if let Some(query) = &args.query {
        return namespace.search(query, async |runs| restorer.restore_archived(archive, runs).await).await;
    }
    let workflow_id = args.workflow_id.as_deref().unwrap_or_default();
    let runs = match &args.run_id {
        Some(run_id) => Vec::from_iter(archive.find_run(workflow_id, run_id).await?),
        None => archive.find_runs(workflow_id, RUNS_MAX).await?,
    };
    ensure!(
        !runs.is_empty(),
        "the archive has no such run of workflow {workflow_id:?}; check the ids and the namespace"
    );
    restorer.restore_archived(archive, runs).await
}
