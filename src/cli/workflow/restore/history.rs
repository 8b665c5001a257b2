//! `bristlecone workflow restore --from-history`: restores runs from JSON history files.

use std::cmp::Reverse;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use bristlecone_workflow_restore::{JsonRun, Observer, Origin};

use super::Args;

pub(super) async fn run(args: &Args, observer: Observer<'_>) -> anyhow::Result<()> {
    let has_id = !args.workflow_id.is_empty() || args.run_id.is_some();
    ensure!(
        !has_id || args.from_history.len() == 1,
        "--workflow-id and --run-id apply to one file only"
    );
    ensure!(
        args.workflow_id.len() <= 1,
        "--from-history takes only one --workflow-id"
    );
    // Each file is read twice, so that only one file is in memory at a time, and a bad file is found before anything is
    // written.
    let name = args.destination.source_namespace()?;
    let started = args.from_history.iter().map(|path| {
        let run = read(path)?;
        // A history does not name its own namespace. If its parent or a child is in another namespace than the
        // destination, that may be where the run comes from, and a restored run that kept these references would act on
        // the original workflows. So ask for the source namespace.
        if args.destination.source_namespace.is_none()
            && let Some(other) = run.family_namespaces().find(|namespace| *namespace != name)
        {
            bail!(
                "{}: its parent or a child is in namespace {other:?}; pass --source-namespace with the namespace that \
                 the run comes from",
                path.display()
            );
        }
        Ok((Reverse(run.start_time()), path))
    });
    let mut files = started.collect::<anyhow::Result<Vec<_>>>()?;
    // Restore the youngest runs first, so that children exist before their parents.
    files.sort();
    let restorer = args
        .destination
        .open(
            Origin {
                name: &name,
                // A history file does not have the id of its namespace.
                id: "",
                settings: None,
            },
            observer,
        )
        .await?;
    for (_, path) in files {
        let mut run = read(path)?;
        run.workflow_id = args.workflow_id.first().cloned().unwrap_or(run.workflow_id);
        run.run_id = args.run_id.clone().unwrap_or(run.run_id);
        restorer
            .restore_json(run)
            .await
            .with_context(|| path.display().to_string())?;
    }
    Ok(())
}

fn read(path: &Path) -> anyhow::Result<JsonRun> {
    let parsed = std::fs::read(path)
        .map_err(anyhow::Error::from)
        .and_then(|json| JsonRun::parse(&json));
    parsed.with_context(|| format!("cannot read {}", path.display()))
}
