//! `bristlecone backup run`: requests a backup, and follows it until its restore point is stored.
//!
//! A *run* is one requested or scheduled backup, and runs are numbered. A run stores the Raft log since the last
//! restore point, and may first store a base.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bristlecone_objects::BlobUri;
use bristlecone_proto::admin::RunBackupRequest;
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::status::{self, PointView, StatusView};
use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::{Target, rpc_error, with_deadline};
use crate::output::{self, print_json, print_line};

/// Timeout for a request that checks the destination from every member.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The command stops waiting once the cluster has been unreachable, or the backup has been failing, for this long.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(300);
const CONTINUES: &str = "the cluster keeps trying, and `bristlecone backup status` shows the progress";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Where to store the backup: s3://, gs://, az://, or an absolute path that all nodes share [default: the
    /// cluster's current destination].
    #[arg(long, value_name = "URI")]
    to: Option<BlobUri>,
    /// Store a full backup, instead of only the changes since the last backup.
    #[arg(long)]
    full: bool,
    /// Request the backup and return, without waiting for it to finish.
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let request = RunBackupRequest {
        destination: args.to.map_or_default(|uri| uri.to_string()),
        full: args.full,
    };
    let mut admin = args.target.connect(CHECK_TIMEOUT).await?;
    let response = admin
        .run_backup(with_deadline(request, CHECK_TIMEOUT))
        .await
        .map_err(rpc_error)?
        .into_inner();
    print_notes(&response.notes);
    if args.detach {
        match args.target.output {
            Output::Json => print_json(&json!({ "run": response.run })),
            Output::Table => print_line("Backup requested. `bristlecone backup status` shows its progress."),
        }
        return Ok(Outcome::Done);
    }
    let bar =
        ProgressBar::new(100).with_style(ProgressStyle::with_template("{bar:40} {pos:>3}% {elapsed} {wide_msg}")?);
    let point = follow(&args.target, response.run, &bar).await;
    bar.finish_and_clear();
    print_point(args.target.output, &point?);
    Ok(Outcome::Done)
}

/// Writes the notes from the check of a destination to standard error.
pub(super) fn print_notes(notes: &[String]) {
    for note in notes {
        output::warn(note);
    }
}

/// Waits until `run` is finished, and returns its restore point. Each poll reconnects, so the wait survives the failure
/// of any node.
async fn follow(target: &Target, run: u64, bar: &ProgressBar) -> anyhow::Result<PointView> {
    let mut last_healthy = Instant::now();
    let mut stored_bytes = 0;
    loop {
        let problem = match status::fetch(target).await {
            Ok(status) if status.finished_run >= run => {
                return status
                    .last_run
                    .context("the cluster did not report the backup's restore point");
            }
            Ok(status) => {
                ensure!(
                    status.cancelled_run < run,
                    "the backup was cancelled, because its destination was changed; run the command again"
                );
                show_progress(bar, &status);
                // Ignore reported failures while the backup keeps storing bytes, because they may concern another step,
                // such as pruning.
                let has_advanced = std::mem::replace(&mut stored_bytes, status.stored_bytes) != status.stored_bytes;
                if has_advanced { None } else { status.problem() }
            }
            Err(error) => Some(format!("{error:#}")),
        };
        match problem {
            Some(problem) if last_healthy.elapsed() > FAILURE_TIMEOUT => bail!("{problem}; {CONTINUES}"),
            Some(problem) => bar.set_message(format!("retrying: {problem}")),
            None => last_healthy = Instant::now(),
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn show_progress(bar: &ProgressBar, status: &StatusView) {
    if let Some(upload) = &status.upload {
        bar.set_position(upload.percent);
        bar.set_message(format!(
            "base: {} rows, {}",
            HumanCount(upload.rows),
            HumanBytes(upload.row_bytes)
        ));
    } else {
        let left = status.unshipped_bytes;
        bar.set_position(
            (100 * status.stored_bytes)
                .checked_div(status.stored_bytes + left)
                .unwrap_or(0),
        );
        bar.set_message(format!("log: {} left", HumanBytes(left)));
    }
}

fn print_point(output: Output, point: &PointView) {
    match output {
        Output::Json => print_json(&json!(point)),
        Output::Table => print_line(format_args!(
            "Stored restore point {} ({}). It has everything that was acknowledged before {}.",
            point.id,
            point.describe_size(),
            point.time
        )),
    }
}
