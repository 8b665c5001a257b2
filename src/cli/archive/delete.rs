//! `bristlecone archive delete`: erases the histories and visibility records of a workflow from an archive.

use std::collections::BTreeSet;

use anyhow::{Context, bail};
use serde_json::json;

use super::source::Source;
use crate::Outcome;
use crate::cluster::Output;
use crate::confirm::{Confirmation, runs_text};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// Name or id of the namespace.
    #[arg(long, short, value_name = "NAME")]
    namespace: String,
    /// Id of the workflow.
    #[arg(long, short, value_name = "ID")]
    workflow_id: String,
    /// Delete this run.
    #[arg(long, short, value_name = "ID", required_unless_present = "all_runs")]
    run_id: Option<String>,
    /// Delete all runs of the workflow.
    #[arg(long, conflicts_with = "run_id")]
    all_runs: bool,
    /// Show what would be deleted, without deleting it.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let namespace = args.source.open()?.namespace(&args.namespace).await?;
    let mut run_ids = BTreeSet::new();
    let mut histories = 0;
    let mut records = 0;
    // Delete the visibility records first, so that an interruption leaves no record without its history.
    let archives: Vec<_> = namespace.records.iter().chain([&namespace.histories]).collect();
    let mut deletions = Vec::new();
    for archive in &archives {
        let deletion = archive.plan_deletion(&args.workflow_id, args.run_id.as_deref()).await?;
        histories += deletion.histories;
        records += deletion.records;
        run_ids.extend(deletion.runs.values().map(|run| run.run_id.clone()));
        deletions.push(deletion);
    }
    if run_ids.is_empty() {
        bail!(
            "the archive has no such run of workflow {:?}; check the ids and the namespace",
            args.workflow_id
        );
    }
    if args.all_runs && !args.dry_run {
        let id = &args.workflow_id;
        let name = &args.namespace;
        let runs = runs_text(run_ids.len() as u64, false, &run_ids);
        args.confirmation
            .ask(format!(
                "This deletes workflow {id:?} from the archive of namespace {name}: {runs}."
            ))
            .await?;
    }
    if !args.dry_run {
        for (archive, deletion) in archives.iter().zip(&deletions) {
            let delete = async {
                // A run's history or visibility record may not have been uploaded yet, so the other archive needs
                // tombstones too. A *tombstone* keeps a deleted run from being written to an archive again.
                for other in archives.iter().filter(|other| !std::ptr::eq(**other, *archive)) {
                    other.put_tombstones(deletion).await?;
                }
                archive.delete(deletion).await
            };
            delete
                .await
                .context("the deletion is incomplete; repeat the command to finish it")?;
        }
    }
    match args.output {
        Output::Json => {
            let shown =
                json!({ "dry_run": args.dry_run, "run_ids": run_ids, "histories": histories, "records": records });
            print_json(&shown);
        }
        Output::Table => {
            let verb = if args.dry_run { "would delete" } else { "deleted" };
            for run_id in run_ids {
                print_line(format_args!("{verb} run {run_id}"));
            }
            print_line(format_args!("histories: {histories}, visibility records: {records}"));
            if namespace.records.is_none() && (histories == 0 || records == 0) {
                print_line(
                    "if histories and visibility records have different URIs, pass both: --from and --visibility-from",
                );
            }
        }
    }
    Ok(Outcome::Done)
}
