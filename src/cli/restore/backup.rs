//! `bristlecone restore backup`.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bristlecone_backup::{PointRef, PointSelector, Repository, format_time};
use bristlecone_base::stdio;
use bristlecone_engine::metadata::{META_GROUP, MetaView};
use bristlecone_migrate::restore::{Observer, Origin, Selection};
use bristlecone_proto::EntityKind;
use bristlecone_storage::runtime::{Clock, SystemClock, UnixNanos};
use clap::ArgGroup;

use super::Destination;
use crate::backup::{Download, Source, byte_progress, parse_time, point_or_newest};
use crate::cluster::client::rpc_error;

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("selection").required(true).multiple(true)))]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// Use the newest point at or before this time, such as 2026-03-14T09:26:00Z [default: the newest point].
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to: Option<UnixNanos>,
    /// Use the point with this id, from `backup list`.
    #[arg(long, value_name = "ID", conflicts_with = "to")]
    point: Option<String>,
    /// Restore all runs of this workflow. Repeatable. Children are not included.
    #[arg(long, short, value_name = "ID", group = "selection")]
    workflow_id: Vec<String>,
    /// Restore only this run of the workflow.
    #[arg(long, short, value_name = "ID", requires = "workflow_id", conflicts_with = "schedule_id")]
    run_id: Option<String>,
    /// Restore this schedule. Repeatable.
    #[arg(long, short, value_name = "ID", group = "selection")]
    schedule_id: Vec<String>,
    /// Restore all runs and schedules that are missing, and the namespace itself if it is.
    #[arg(long, group = "selection", conflicts_with_all = ["workflow_id", "schedule_id"])]
    all: bool,
    /// Where to unpack the shards that are needed, which with --all are all [default: the system's].
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) destination: Destination,
}

pub(super) async fn run(args: &Args, observer: Observer<'_>) -> anyhow::Result<()> {
    let repository = args.source.open().await?;
    let point = match args.to {
        Some(time) => repository.find_point(&PointSelector::Time(time)).await?,
        None => point_or_newest(&repository, args.point.as_deref()).await?,
    };
    stdio::report(format_args!("using the restore point of {}", format_time(point.time)));
    repository.with_lease(&point, Box::pin(restore(args, &repository, &point, observer)), Result::is_err).await?
}

async fn restore(args: &Args, repository: &Repository, point: &PointRef, observer: Observer<'_>) -> anyhow::Result<()> {
    let temp_dir = args.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
    let download = Download::open(repository.clone(), point, &temp_dir).await?;
    let groups = &download.plan.groups;
    let meta = groups.iter().find(|group| group.group_id() == META_GROUP).context("the point has no metadata")?;
    let rows = download.load(meta, Arc::new(|_| ())).await?;
    let (view, name) = (MetaView::load(&*rows, 0)?, args.destination.source_namespace()?);
    let entry = view.namespace(&name).filter(|entry| !entry.is_deleted());
    let missing = || format!("the restore point has no namespace {name}; choose an earlier time with --to");
    let namespace = &entry.with_context(missing)?.record;
    ensure!(!namespace.migration_phase().is_remote(), "at the restore point, Temporal owned namespace {name}");

    let selection = args.selection();
    let shards: Vec<_> = groups.iter().filter(|group| selection.needs(&namespace.id, &group.keys())).collect();
    let (bar, progress) = byte_progress(Some(shards.iter().map(|shard| shard.stored_bytes()).sum()))?;
    for shard in shards {
        download.load(shard, Arc::clone(&progress)).await?;
    }
    bar.finish_and_clear();

    let settings = args.all.then_some((namespace, repository.cluster_id()));
    let restorer = args.destination.open(Origin { name: &name, id: &namespace.id, settings }, observer).await?;
    let is_new = args.all && restorer.is_held();
    if is_new {
        restorer.restore_settings(&view).await?;
    }
    restorer.restore_rows(&*rows, &selection, SystemClock.wall()).await?;
    if is_new {
        restorer.finish().await.map_err(rpc_error)?;
    }
    Ok(())
}

impl Args {
    fn selection(&self) -> Selection {
        if self.all {
            return Selection::All;
        }
        let workflows = self.workflow_id.iter().map(|id| EntityKind::Workflow.encode(id));
        let schedules = self.schedule_id.iter().map(|id| EntityKind::Schedule.encode(id));
        Selection::Entities { encoded_ids: workflows.chain(schedules).collect(), run_id: self.run_id.clone() }
    }
}
