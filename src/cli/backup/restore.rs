//! `bristlecone backup restore`: fills an empty data directory from a backup, with no cluster running.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bristlecone_backup::{GroupPlan, PointRef, PointSelector, Repository, RestorePlan, format_time};
use bristlecone_node::recovery::restore::{self, Occupant, Options, Share, Summary, Target};
use bristlecone_node::server::container::PACKAGED_DATA_DIR;
use bristlecone_proto::Required;
use bristlecone_proto::record::{NodeIdentity, Restore, RestoredData};
use bristlecone_runtime::{Tasks, UnixNanos};
use bristlecone_storage::state::{RocksOptions, RocksStore, StateStore};
use bristlecone_storage::vfs::{RealVfs, Vfs};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::source::{Source, byte_progress, describe_origin, point_or_newest};
use crate::Outcome;
use crate::cluster::Output;
use crate::local_node::LocalNode;
use crate::output::{self, print_json, print_line};

/// Continuous backup leaves at most this much time between points.
const POINT_INTERVAL: Duration = Duration::from_secs(10);
const REPLICATION_FACTOR_DEFAULT: u8 = 3;
/// The size of RocksDB's memtable during a restore. Together with the restore's own buffers, it stays within a node's
/// smallest memory limit.
const MEMTABLE_BYTES: usize = 32 << 20;

pub(super) const HELP: &str = "\
Examples:
  # Restore the newest point, and start a cluster of one node from it
  bristlecone backup restore --from s3://bucket/backups --data-dir n1
  bristlecone start --data-dir n1 --bootstrap
  bristlecone cluster take-over

  # Restore node 2 of a new five-node cluster to a point in time
  bristlecone backup restore --from s3://bucket/backups --data-dir n2 --at 2026-03-14T09:26:00Z --member 2/5";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// The empty directory to restore into.
    #[arg(long, env = "BRISTLECONE_DATA_DIR", default_value = PACKAGED_DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,
    /// Restore the newest point at or before this time, such as 2026-03-14T09:26:00Z [default: the newest point].
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<UnixNanos>,
    /// Restore the point with this id, from `backup list`.
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    point: Option<String>,
    /// For a new cluster that starts with N nodes: restore only the shards that node I will hold, counting from 1
    /// [default: all shards].
    #[arg(long, value_name = "I/N", value_parser = parse_member)]
    member: Option<(usize, usize)>,
    /// With --member: the --replication-factor that the nodes will be started with [default: 3].
    #[arg(long, value_name = "N", requires = "member", value_parser = clap::value_parser!(u8).range(1..))]
    replication_factor: Option<u8>,
    /// Restore as a clone for testing. A clone rejects the original cluster's task tokens, never uses an archive, and
    /// makes no outbound calls until `cluster resume --allow-outbound`.
    #[arg(long)]
    clone: bool,
    /// Do nothing, and succeed, if the directory already holds this restore or a node's data. The command still fails
    /// if that data does not match the other flags, such as --cluster-id. Use this in a script that runs before every
    /// start.
    #[arg(long)]
    if_empty: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let vfs: Arc<dyn Vfs> = Arc::new(RealVfs);
    let tasks = Tasks::threaded();
    let target = Target {
        vfs: &vfs,
        dir: &args.data_dir,
        tasks: &tasks,
    };
    // Check the directory before any request to the object store, so that a node can restart while the object store is
    // unreachable.
    if let Some(contents) = args.already_there(target).await? {
        match args.output {
            Output::Json => print_json(&json!({ "restored": false, "contents": contents })),
            Output::Table => print_line(format_args!(
                "nothing to do: {} holds {contents}",
                args.data_dir.display()
            )),
        }
        return Ok(Outcome::Done);
    }
    target.require_vacant()?;
    let repository = args.open().await?;
    let point = args.find_point(&repository).await?;
    repository
        // The lease asks pruning to keep the point while it is being read.
        .with_lease(
            &point,
            Box::pin(restore_point(&args, target, &repository, &point)),
            Result::is_err,
        )
        .await?
}

async fn restore_point(
    args: &Args,
    target: Target<'_>,
    repository: &Repository,
    point: &PointRef,
) -> anyhow::Result<Outcome> {
    let plan = repository.open_point(point).await?;
    let uncovered = args.uncovered_time(repository, point).await?;
    let _lock = target.vfs.lock(&args.data_dir)?;
    // Hand the lock file over now, in case this process is killed.
    target.hand_over()?;
    let options = args.options();
    if target.interrupted(&plan, options)?.is_some() {
        output::note(format_args!(
            "continuing the interrupted restore in {0}; to start over, delete {0}",
            args.data_dir.display()
        ));
    }
    let (bar, progress) = byte_progress(Some(
        options.groups(&plan).into_iter().map(GroupPlan::stored_bytes).sum(),
    ))?;
    let outcome = restore::restore(target, open_store, repository, &plan, options, progress).await;
    bar.finish_and_clear();
    let handed_over = target.hand_over();
    let summary = outcome.with_context(|| format!("cannot restore point {}", plan.name.id))?;
    handed_over?;
    let warnings = warnings(&plan, summary, uncovered);
    match args.output {
        Output::Json => print_json(&args.to_json(&plan, summary, &warnings)),
        Output::Table => print_line(args.report(&plan, summary, &warnings)),
    }
    Ok(Outcome::Done)
}

impl Args {
    async fn open(&self) -> anyhow::Result<Repository> {
        self.source.open_for(self.at, self.point.as_deref()).await
    }

    fn options(&self) -> Options {
        let replication_factor = self.replication_factor.unwrap_or(REPLICATION_FACTOR_DEFAULT).into();
        let share = self.member.map(|(member, members)| Share {
            member,
            members,
            replication_factor,
        });
        Options {
            share,
            is_clone: self.clone,
        }
    }

    /// With `--if-empty`, describes the contents of the directory. Returns `None` without that flag, or if the
    /// directory holds neither a node nor a finished restore. Fails if the contents contradict the flags.
    async fn already_there(&self, target: Target<'_>) -> anyhow::Result<Option<String>> {
        let Some(occupant) = target.occupant()? else {
            return Ok(None);
        };
        if !self.if_empty {
            return Ok(None);
        }

        let mismatch = match &occupant {
            Occupant::Node(node) => self.mismatch_of_node(node),
            Occupant::Restore(data) => self.mismatch_of_data(data).await?,
        };
        if let Some(flag) = mismatch {
            let dir = self.data_dir.display();
            let contents = occupant.describe();
            bail!(
                "{dir} is not empty: it holds {contents}, which does not match {flag}. Restore into an empty directory"
            );
        }
        Ok(Some(occupant.describe()))
    }

    /// Returns the flag that the directory's existing node contradicts, if any. This reads no backup, because a restart
    /// must not depend on the object store.
    fn mismatch_of_node(&self, node: &NodeIdentity) -> Option<&'static str> {
        match (&node.origin, &self.source.cluster_id) {
            (_, Some(id)) if *id == node.cluster_id => None,
            (Some(origin), _) => self.mismatch_of_origin(origin),
            (None, Some(_)) => Some("--cluster-id"),
            (None, None) => None,
        }
    }

    async fn mismatch_of_data(&self, data: &RestoredData) -> anyhow::Result<Option<&'static str>> {
        let origin = data.restore.clone().required("RestoredData.restore")?;
        if let Some(flag) = self.mismatch_of_origin(&origin) {
            return Ok(Some(flag));
        }
        if !self.options().has_shards_of(data) {
            return Ok(Some("--member and --replication-factor"));
        }
        let is_other_uri = data.from_uri != self.source.from.to_string();
        if is_other_uri && self.open().await?.cluster_id() != origin.source_cluster_id {
            return Ok(Some("--from"));
        }
        // Without --at or --point, any point matches, because the backup may have newer points by now.
        let is_other_time = self.at.is_some() && self.find_point(&self.open().await?).await?.id != origin.point_id;
        Ok(is_other_time.then_some("--at"))
    }

    fn mismatch_of_origin(&self, origin: &Restore) -> Option<&'static str> {
        let flags = [
            (
                "--cluster-id",
                self.source
                    .cluster_id
                    .as_ref()
                    .is_some_and(|id| *id != origin.source_cluster_id),
            ),
            ("--point", self.point.as_ref().is_some_and(|id| *id != origin.point_id)),
            ("--clone", self.clone != origin.is_clone),
        ];
        flags.into_iter().find_map(|(flag, differs)| differs.then_some(flag))
    }

    async fn find_point(&self, repository: &Repository) -> anyhow::Result<PointRef> {
        let point = match self.at {
            Some(time) if self.point.is_none() => repository.find_point(&PointSelector::Time(time)).await?,
            Some(_) | None => point_or_newest(repository, self.point.as_deref()).await?,
        };
        if let Some(gap) = self.gap(&point).filter(|gap| *gap > POINT_INTERVAL) {
            ensure!(
                point_or_newest(repository, None).await? != point,
                "the backups end at {}, which is {} before --at: the cluster was idle, or its later writes were not \
                 backed up. To restore that point, pass --point {} instead",
                format_time(point.time),
                format_gap(gap),
                point.id
            );
        }
        Ok(point)
    }

    /// Returns how long before `--at` the point was taken.
    fn gap(&self, point: &PointRef) -> Option<Duration> {
        u64::try_from(self.at?.saturating_sub(point.time))
            .ok()
            .map(Duration::from_nanos)
    }

    /// Returns the gap between the point and `--at`, if it is unusually long and may have had writes.
    async fn uncovered_time(&self, repository: &Repository, point: &PointRef) -> anyhow::Result<Option<Duration>> {
        let Some(gap) = self.gap(point).filter(|gap| *gap > POINT_INTERVAL) else {
            return Ok(None);
        };
        Ok((!repository.was_idle_after(point).await?).then_some(gap))
    }

    fn to_json(&self, plan: &RestorePlan, summary: Summary, warnings: &[String]) -> serde_json::Value {
        json!({
            "restored": true,
            "cluster_id": plan.point.cluster_id,
            "point": plan.name.id,
            "time": format_time(plan.name.time),
            "seconds_before_requested_time": self.gap(&plan.name).map(|gap| gap.as_secs_f64()),
            // One of the groups is the meta group, which is not a shard.
            "shards": plan.groups.len() - 1,
            "shards_restored": self.options().groups(plan).len() - 1,
            "namespaces": summary.namespaces,
            "warnings": warnings,
        })
    }

    fn report(&self, plan: &RestorePlan, summary: Summary, warnings: &[String]) -> String {
        let point = &plan.name;
        let dir = self.data_dir.display();
        let gap = self
            .gap(point)
            .map_or_default(|gap| format!(" ({} before --at)", format_gap(gap)));
        let mut lines = vec![
            format!(
                "restored point {} of cluster {} into {dir}",
                point.id, plan.point.cluster_id
            ),
            format!("cluster: {}", describe_origin(plan.point.cluster.as_ref())),
            format!("time: {}{gap}", format_time(point.time)),
            format!(
                "shards: {} of {}",
                self.options().groups(plan).len() - 1,
                plan.groups.len() - 1
            ),
            format!("namespaces: {}", summary.namespaces),
        ];
        lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
        let start = match self.options().share {
            Some(Share {
                members,
                replication_factor,
                ..
            }) => format!(
                "Restore the other first members with --point {}, and start each of them:\n     bristlecone start \
                 --data-dir {dir} --bootstrap-expect {members} --replication-factor {replication_factor} \
                 --join ADDRESSES",
                point.id
            ),
            None if LocalNode::load(&self.data_dir).is_ok() => {
                "If the node is waiting for this restore, it now starts by itself. Otherwise start it.".to_string()
            }
            None => format!(
                "Start the node, and join others to it with empty directories:\n     bristlecone start \
                 --data-dir {dir} --bootstrap\n     Or restore --point {} on each first member, and start them with \
                 --bootstrap-expect.",
                point.id
            ),
        };
        let precaution = match self.clone {
            true => "Make sure that the clone's workers cannot affect real systems",
            false => "Restart all workers",
        };
        let command = if self.clone { "resume" } else { "take-over" };
        let security = "Backups have no settings for TLS or authorization, so give each node its usual ones, such as \
                        --secrets-dir.";
        lines.push(format!("\nNext:\n  1. {start}\n     {security}"));
        lines.push(format!(
            "  2. {precaution}, and end the hold:\n     bristlecone cluster {command}"
        ));
        lines.join("\n")
    }
}

fn warnings(plan: &RestorePlan, summary: Summary, uncovered: Option<Duration>) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(gap) = uncovered {
        warnings.push(format!(
            "there is no point in the {} before --at, so any writes in that time are lost",
            format_gap(gap)
        ));
    }
    if plan.point.is_inconsistent {
        warnings.push("the point was recovered from disks, so its shards may be from different moments".into());
    }
    if summary.api_keys > 0 {
        warnings.push(format!(
            "API keys that were revoked after the point are valid again; review the {} restored keys",
            summary.api_keys
        ));
    }
    warnings
}

/// Opens a store for loading a backup.
pub(crate) fn open_store(dir: &Path) -> anyhow::Result<Arc<dyn StateStore>> {
    let store = RocksStore::open(
        dir,
        RocksOptions {
            memtable_bytes: MEMTABLE_BYTES,
            ..RocksOptions::small()
        },
    );
    Ok(Arc::new(
        store.with_context(|| format!("cannot open {}", dir.display()))?,
    ))
}

/// Formats a duration to the millisecond, such as `2h 5m 3s 20ms`.
fn format_gap(gap: Duration) -> String {
    format!(
        "{:#}",
        SignedDuration::from_millis(i64::try_from(gap.as_millis()).unwrap_or(i64::MAX))
    )
}

/// Parses a time with a zone offset.
pub(crate) fn parse_time(text: &str) -> Result<UnixNanos, String> {
    let time = text
        .parse::<Timestamp>()
        .ok()
        .and_then(|time| UnixNanos::try_from(time.as_nanosecond()).ok());
    time.ok_or_else(|| "expected a time with a zone offset, such as 2026-03-14T09:26:00Z".to_string())
}

fn parse_member(text: &str) -> Result<(usize, usize), String> {
    let numbers = text
        .split_once('/')
        .and_then(|(member, members)| Some((member.parse().ok()?, members.parse().ok()?)));
    let valid = numbers.filter(|(member, members)| (1..=*members).contains(member));
    valid.ok_or_else(|| "expected I/N with I from 1 to N, such as 2/3".to_string())
}
