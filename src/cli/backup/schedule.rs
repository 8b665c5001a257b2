//! `bristlecone backup schedule`: shows, replaces or removes the cluster's backup schedule.

use bristlecone_objects::BlobUri;
use bristlecone_proto::admin::{BackupStatusResponse, ScheduleBackupRequest};
use serde_json::json;

use super::run::{CHECK_TIMEOUT, print_notes};
use super::status::{self, StatusView};
use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::{Target, rpc_error, with_deadline};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Where to store backups: s3://, gs://, az://, or an absolute path that all nodes share [default: the cluster's
    /// current destination].
    #[arg(long, value_name = "URI")]
    to: Option<BlobUri>,
    /// The interval between backups, such as 6h [default: 24h].
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::seconds)]
    every: Option<u64>,
    /// Also store a restore point every few seconds.
    #[arg(long)]
    continuous: bool,
    /// How far back you must be able to restore, such as 7d. Older backups are deleted permanently [default: keep all].
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::seconds)]
    keep: Option<u64>,
    /// Store a new full backup once the last full backup is this old [default: 7d, or --keep if that is shorter].
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::seconds)]
    full_every: Option<u64>,
    /// The interval at which the cluster verifies its backups [default: 24h].
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::seconds)]
    verify_every: Option<u64>,
    /// Apply the schedule even if it turns off continuous backup, shortens --keep by more than half, or causes existing
    /// restore points to be deleted immediately.
    #[arg(long)]
    force: bool,
    /// Stop all backups and unset the destination. Stored backups are not deleted.
    #[arg(long, conflicts_with_all = ["to", "every", "continuous", "keep", "full_every", "verify_every"])]
    off: bool,
    /// Leave the current destination although it is unreachable, with --to or --off. A standby of that destination, or
    /// a cluster that is restored from it, can then no longer stop this cluster.
    #[arg(long)]
    without_bucket: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    // For each duration, 0 selects the server's default.
    let request = ScheduleBackupRequest {
        destination: args.to.map_or_default(|uri| uri.to_string()),
        every_seconds: args.every.unwrap_or(0),
        continuous: args.continuous,
        keep_seconds: args.keep.unwrap_or(0),
        off: args.off,
        full_every_seconds: args.full_every.unwrap_or(0),
        verify_every_seconds: args.verify_every.unwrap_or(0),
        force: args.force,
        without_bucket: args.without_bucket,
    };
    // With no flags other than --force, only show the current schedule.
    let status = if request
        == (ScheduleBackupRequest {
            force: args.force,
            ..ScheduleBackupRequest::default()
        }) {
        status::fetch(&args.target).await?
    } else {
        let mut admin = args.target.connect(CHECK_TIMEOUT).await?;
        let response = admin
            .schedule_backup(with_deadline(request, CHECK_TIMEOUT))
            .await
            .map_err(rpc_error)?
            .into_inner();
        print_notes(&response.notes);
        StatusView::new(BackupStatusResponse {
            state: response.state,
            ..BackupStatusResponse::default()
        })
    };
    match args.target.output {
        Output::Json => print_json(&json!(status.settings)),
        Output::Table => print_line(status.settings.describe()),
    }
    Ok(Outcome::Done)
}
