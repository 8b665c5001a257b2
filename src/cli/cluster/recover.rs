//! `bristlecone cluster recover`: turns the disks that survive a lost quorum into a backup, from which `backup restore`
//! can create a new cluster. It needs no running node, and does not change the disks.

mod text;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_backup::{GroupPlan, PointRef, Repository};
use bristlecone_node::SystemEntropy;
use bristlecone_node::recovery::survivors::{Backup, Disk, Recovery, common_cluster};
use bristlecone_objects::{BlobUri, Keys};
use bristlecone_runtime::{Clock, SystemClock, Tasks};
use indicatif::ProgressBar;
use serde_json::json;
use tokio::runtime::Handle;

use super::Output;
use crate::Outcome;
use crate::backup::{Download, Retry, byte_progress, point_or_newest};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The data directory of a stopped node. Repeat the flag for every disk that has survived.
    #[arg(long, value_name = "DIR", required = true)]
    data_dir: Vec<PathBuf>,
    /// URI of the cluster's backups. A shard is taken from the backups if no surviving disk has it, or if the backups
    /// have a newer copy.
    #[arg(long, value_name = "URI")]
    from: Option<BlobUri>,
    /// Use this restore point of --from [default: the newest].
    #[arg(long, value_name = "ID", requires = "from")]
    point: Option<String>,
    /// Where to download shards from the backups while the command runs [default: the system's temporary directory].
    #[arg(long, value_name = "DIR", requires = "from")]
    temp_dir: Option<PathBuf>,
    /// Where to write the recovered data: a local directory, or an s3://, gs:// or az:// URI.
    #[arg(long, value_name = "DIR|URI", value_parser = destination)]
    to: Option<BlobUri>,
    /// Write the recovered data. Without this flag, the command only reports what it would do.
    #[arg(long, requires = "to")]
    confirm: bool,
    /// Recover even if parts of the data (slots) are neither on the disks nor in the backups. All workflows in those
    /// slots are lost permanently.
    #[arg(long)]
    accept_lost_slots: bool,
    /// The file with the keys that the backups in --from are encrypted with. The first key also encrypts the recovered
    /// data; see `backup generate-key`.
    #[arg(long, env = "BRISTLECONE_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    retry: Retry,
    /// Output format. JSON lists all affected workflows.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let keys = args.key_file.as_deref().map(Keys::load).transpose()?;
    args.check_outside("--to", args.to.as_ref().and_then(BlobUri::directory).as_deref())?;
    args.check_outside("--temp-dir", args.temp_dir.as_deref())?;
    let tasks = Tasks::threaded();
    let dirs = args.data_dir.clone();
    let disks = tasks.blocking(move || {
        dirs.iter()
            .map(|dir| Disk::system(dir))
            .collect::<anyhow::Result<Vec<_>>>()
    });
    let disks = disks.await?;
    let cluster_id = common_cluster(&disks)?;
    let open = |uri| -> anyhow::Result<Repository> {
        Ok(Repository::new(
            &args.retry.open(uri)?,
            &cluster_id,
            keys.clone(),
            tasks.clone(),
            Arc::new(SystemEntropy),
        ))
    };

    let mut download = None;
    if let Some(from) = &args.from {
        let temp_dir = args.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
        let repository = open(from)?;
        let opened = async {
            let point = point_or_newest(&repository, args.point.as_deref()).await?;
            ensure!(
                !point.is_inconsistent,
                "point {} is itself recovered data, from an earlier run of this command; pass the regular backups as \
                 --from",
                point.id
            );
            Download::open(repository.clone(), &point, &temp_dir).await
        };
        download = Some(Arc::new(
            opened
                .await
                .with_context(|| format!("cannot use the backups in {from}"))?,
        ));
    }

    let spinner = ProgressBar::new_spinner().with_message("Reading the metadata");
    spinner.enable_steady_tick(Duration::from_millis(200));
    let shared = download.as_ref().map(Arc::clone);
    let shown = spinner.clone();
    let recovery = tasks
        .blocking(move || plan(disks, shared.as_deref(), &|step| shown.set_message(step)))
        .await;
    spinner.finish_and_clear();
    let recovery = recovery?;
    let report = recovery.report();
    if args.output == Output::Table {
        print_line(text::report(report));
    }

    let written = match &args.to {
        Some(to) if args.confirm => {
            let lost = report.lost_slots();
            ensure!(
                lost == 0 || args.accept_lost_slots,
                "{lost} slots are on none of these disks, and nothing was written; add the --data-dir of another node, \
                 or the backups with --from, or pass --accept-lost-slots to lose their workflows"
            );
            Some(
                write(&recovery, &open(to)?, &tasks)
                    .await
                    .with_context(|| format!("cannot write to {to}"))?,
            )
        }
        Some(_) | None => None,
    };
    match (args.output, written) {
        (Output::Json, written) => print_json(&json!({ "report": report, "point": written.map(|point| point.id) })),
        (Output::Table, Some(point)) => print_line(text::next_steps(&args, &point)),
        (Output::Table, None) => print_line(text::dry_run(&args, report)),
    }
    Ok(Outcome::Done)
}

impl Args {
    /// Rejects an output directory inside a surviving data directory, which must not change.
    fn check_outside(&self, flag: &str, place: Option<&Path>) -> anyhow::Result<()> {
        let Some(to) = place else { return Ok(()) };
        let existing = to
            .ancestors()
            .find_map(|dir| dir.canonicalize().ok())
            .unwrap_or_default();
        for dir in &self.data_dir {
            let resolved = dir
                .canonicalize()
                .with_context(|| format!("cannot access {}", dir.display()))?;
            ensure!(
                !existing.starts_with(resolved),
                "{flag} is inside {}, a surviving data directory that must not change; choose another directory",
                dir.display()
            );
        }
        Ok(())
    }
}

/// Works out what can be recovered. Must run on a blocking thread.
fn plan(disks: Vec<Disk>, download: Option<&Download>, progress: &dyn Fn(String)) -> anyhow::Result<Recovery> {
    let Some(download) = download else {
        return Recovery::plan(disks, None, SystemClock.wall(), progress);
    };
    let load = |group: &GroupPlan| Handle::current().block_on(download.load(group, Arc::new(|_| ())));
    Recovery::plan(
        disks,
        Some(Backup {
            plan: &download.plan,
            load: &load,
        }),
        SystemClock.wall(),
        progress,
    )
}

async fn write(recovery: &Recovery, to: &Repository, tasks: &Tasks) -> anyhow::Result<PointRef> {
    let (bar, progress) = byte_progress(None)?;
    let point = recovery.write(to, tasks, &progress).await;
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
