//! `bristlecone workflow restore --from-archive`: finds the selected runs in an archive, and restores them.

use anyhow::ensure;
use bristlecone_workflow_restore::{Observer, Origin};

use super::Args;
use crate::archive::source::{RUNS_MAX, Source};

pub(super) async fn run(args: &Args, uri: &str, observer: Observer<'_>) -> anyhow::Result<()> {
    let visibility_from = args.visibility_from.clone();
    let key_file = args.archival_key_file.clone();
    let source = Source {
        from: uri.to_owned(),
        visibility_from,
        key_file,
        retry: args.retry,
    };
    let namespace = source.open()?.namespace(&args.destination.source_namespace()?).await?;
    let origin = Origin {
        name: &namespace.name,
        id: namespace.id(),
        settings: None,
    };
    let restorer = args.destination.open(origin, observer).await?;
    let archive = &namespace.histories;
    if let Some(query) = &args.query {
        return namespace
            .search(query, async |runs| restorer.restore_archived(archive, runs).await)
            .await;
    }
    let mut runs = Vec::new();
    for workflow_id in &args.workflow_id {
        let found = match &args.run_id {
            Some(run_id) => Vec::from_iter(archive.find_run(workflow_id, run_id).await?),
            None => archive.find_runs(workflow_id, RUNS_MAX).await?,
        };
        ensure!(
            !found.is_empty(),
            "the archive has no such run of workflow {workflow_id:?}; check the ids and the namespace"
        );
        runs.extend(found);
    }
    restorer.restore_archived(archive, runs).await
}
