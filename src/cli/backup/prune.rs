//! `bristlecone backup prune`: deletes old backups from an object store, without a cluster. A *base* is a full copy of
//! all rows, and the *log* is the Raft log that follows a base.

use std::time::Duration;

use anyhow::Context;
use bristlecone_backup::{Error, FromStart, PruneOptions, Pruned, ReadLimits, Repository, format_time};
use bristlecone_runtime::{Clock, SystemClock};
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::source::{Source, byte_progress};
use crate::Outcome;
use crate::cluster::Output;
use crate::confirm::Confirmation;
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// How far back you must still be able to restore, such as 7d or 36h. Older backups are deleted.
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::parse)]
    keep: Duration,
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
    let repository = args.source.open().await?;
    let options = PruneOptions {
        now: SystemClock.wall(),
        keep: args.keep,
        dry_run: args.dry_run,
        limits: ReadLimits::default(),
    };
    if !args.dry_run
        && let Some(planned) = preview(&repository, options, &args.confirmation).await?
    {
        args.confirmation
            .ask(format!("This affects all namespaces. {planned}"))
            .await?;
    }
    let pruned = prune(&repository, options).await?;
    match args.output {
        Output::Json => print_json(&to_json(&pruned, args.dry_run)),
        Output::Table => print_line(to_text(&pruned, args.dry_run)),
    }
    Ok(if pruned.log_kept_because.is_some() {
        Outcome::Unhealthy
    } else {
        Outcome::Done
    })
}

/// Describes what a prune would delete, if anything.
async fn preview(
    repository: &Repository,
    options: PruneOptions,
    confirmation: &Confirmation,
) -> anyhow::Result<Option<String>> {
    // A dry run reads a whole restore point. With --yes there is no prompt, so skip the dry run, and only list the
    // expired points by name.
    if confirmation.yes {
        let points = repository.expired_points(options.cutoff(), u64::MAX).await?;
        let count = points.count;
        let sample = points.lines().join("\n");
        return Ok((count > 0).then(|| format!("Deleting up to {count} restore points:\n{sample}")));
    }
    let planned = prune(
        repository,
        PruneOptions {
            dry_run: true,
            ..options
        },
    )
    .await?;
    Ok((planned.objects > 0).then(|| to_text(&planned, true)))
}

async fn prune(repository: &Repository, options: PruneOptions) -> anyhow::Result<Pruned> {
    let (bar, progress) = byte_progress(None)?;
    let pruned = repository.prune(options, &FromStart, progress).await;
    bar.finish_and_clear();
    let context = if pruned.as_ref().is_err_and(Error::is_fault_in_backup) {
        "nothing was deleted, because the newest point is damaged; run `bristlecone backup run --full` first"
    } else {
        "pruning stopped"
    };
    pruned.context(context)
}

fn to_json(pruned: &Pruned, dry_run: bool) -> Value {
    json!({
        "dry_run": dry_run,
        "points": pruned.points.count,
        "sample": pruned.points.sample.iter().map(|point| &point.id).collect::<Vec<_>>(),
        "bases": pruned.bases,
        "unfinished_bases_kept": pruned.unfinished_bases_kept,
        "objects": pruned.objects,
        "bytes": pruned.bytes,
        "oldest_kept": pruned.oldest_kept.as_ref().map(|point| &point.id),
        "log_kept_because": pruned.log_kept_because,
    })
}

fn to_text(pruned: &Pruned, dry_run: bool) -> String {
    let Pruned {
        points,
        bases,
        objects,
        bytes,
        ..
    } = pruned;
    let verb = if dry_run { "Would delete" } else { "Deleted" };
    let size = HumanBytes(*bytes);
    let count = points.count;
    let mut lines = vec![format!(
        "{verb} {count} restore points and {bases} bases: {objects} objects, {size}."
    )];
    lines.extend(points.lines());
    if let Some(point) = &pruned.oldest_kept {
        lines.push(format!(
            "The oldest remaining point is {}, from {}.",
            point.id,
            format_time(point.time)
        ));
    }
    if pruned.unfinished_bases_kept > 0 {
        lines.push(format!(
            "Kept {} unfinished bases, which were written to in the last hour. They may contain deleted data. To \
             remove them, prune again in an hour.",
            pruned.unfinished_bases_kept
        ));
    }
    if let Some(reason) = &pruned.log_kept_because {
        lines.push(format!(
            "The whole log is kept, because a remaining point is unreadable: {reason}"
        ));
    }
    lines.join("\n")
}
