//! `bristlecone cluster recover`: turns the disks that survive a lost quorum into a backup.

mod text;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_storage::runtime::{Clock, SystemClock, Tasks};
use indicatif::ProgressBar;
use serde_json::json;

use super::Output;
use crate::backup::{Keys, PointRef, Repository};
use crate::blob::{BlobUri, Stores};
use crate::cli::Outcome;
use crate::cli::backup::byte_progress;
use crate::cli::output::print_line;
use crate::node::SystemEntropy;
use crate::recovery::{Disk, Recovery};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The data directory of a stopped node. Repeat the flag for every disk that has survived.
    #[arg(long, value_name = "DIR", required = true)]
    data_dir: Vec<PathBuf>,
    /// Where to write the recovered data: a local directory, or an s3://, gs:// or az:// URI.
    #[arg(long, value_name = "DIR|URI", value_parser = destination)]
    to: Option<BlobUri>,
    /// Write the recovered data. Without this flag, the command only reports what it would do.
    #[arg(long, requires = "to")]
    confirm: bool,
    /// Recover although some slots are on none of the disks. All workflows in those slots are lost.
    #[arg(long)]
    accept_lost_slots: bool,
    /// Encrypt the recovered data with the first key in this file; see `backup generate-key`.
    #[arg(long, env = "BRISTLECONE_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Output format. JSON lists all affected workflows.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let keys = args.key_file.as_deref().map(Keys::load).transpose()?;
    args.check_destination()?;
    let (tasks, dirs) = (Tasks::threaded(), args.data_dir.clone());
    let spinner = ProgressBar::new_spinner().with_message("Reading all rows");
    spinner.enable_steady_tick(Duration::from_millis(200));
    let plan = move || {
        let disks = dirs.iter().map(|dir| Disk::system(dir)).collect::<anyhow::Result<_>>()?;
        Recovery::plan(disks, SystemClock.wall())
    };
    let recovery = tasks.blocking(plan).await;
    spinner.finish_and_clear();
    let recovery = recovery?;
    let report = recovery.report();
    if args.output == Output::Table {
        print_line(text::report(report));
    }
    let written = match args.to.as_ref().filter(|_| args.confirm) {
        Some(to) => {
            let lost = report.lost_slots();
            ensure!(
                lost == 0 || args.accept_lost_slots,
                "{lost} slots are on none of these disks, and nothing was written; add the --data-dir of another node, \
                 or pass --accept-lost-slots to lose their workflows"
            );
            Some(write(&recovery, to, keys, &tasks).await.with_context(|| format!("cannot write to {to}"))?)
        }
        None => None,
    };
    match (args.output, written) {
        (Output::Json, written) => {
            print_line(format_args!("{:#}", json!({ "report": report, "point": written.map(|point| point.id) })));
        }
        (Output::Table, Some(point)) => print_line(text::next_steps(&args, &point)),
        (Output::Table, None) => print_line(text::dry_run(&args, report)),
    }
    Ok(Outcome::Done)
}

impl Args {
    /// Rejects a destination inside a surviving data directory, which must not change.
    fn check_destination(&self) -> anyhow::Result<()> {
        let Some(to) = self.to.as_ref().and_then(BlobUri::directory) else { return Ok(()) };
        let existing = to.ancestors().find_map(|dir| dir.canonicalize().ok()).unwrap_or_default();
        for dir in &self.data_dir {
            let resolved = dir.canonicalize().with_context(|| format!("cannot access {}", dir.display()))?;
            ensure!(!existing.starts_with(resolved), "--to is inside {}; choose another place", dir.display());
        }
        Ok(())
    }
}

async fn write(recovery: &Recovery, to: &BlobUri, keys: Option<Keys>, tasks: &Tasks) -> anyhow::Result<PointRef> {
    let (root, cluster_id) = (Stores::system().open(to)?, &recovery.report().cluster_id);
    let repository = Repository::new(&root, cluster_id, keys, tasks.clone(), Arc::new(SystemEntropy));
    let (bar, progress) = byte_progress(None)?;
    let point = recovery.write(&repository, tasks, &progress).await;
    bar.finish_and_clear();
    point
}

/// Parses a URI, or the path of a local directory.
fn destination(text: &str) -> anyhow::Result<BlobUri> {
    if text.contains("://") {
        return Ok(text.parse()?);
    }
    Ok(BlobUri::from_directory(&std::path::absolute(Path::new(text))?)?)
}
