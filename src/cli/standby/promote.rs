//! `bristlecone standby promote`: turns a standby into a cluster, which runs no workflows until it is resumed. The
//! *primary* is the cluster whose backups the standby follows.

use std::time::Duration;

use anyhow::{Context, bail};
use bristlecone_proto::Required;
use bristlecone_proto::admin::{PromoteStandbyRequest, StandbyStatusRequest, StandbyStatusResponse};
use bristlecone_proto::backup::PromotedCluster;
use bristlecone_proto::grpc::is_transient;
use bristlecone_runtime::retry::RetryPolicy;
use tokio::time::Instant;
use tonic::Code;

use super::status::{age, problems};
use super::{cluster_json, cluster_text};
use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::{Target, rpc_error, wait_with_retries};
use crate::cluster::view::period;
use crate::confirm::Confirmation;
use crate::output::{self, print_json, print_line};

/// The timeout of one call. A promotion takes five rounds of messages among the nodes, and each round may wait for a
/// node that does not respond.
const CALL_TIMEOUT: Duration = Duration::from_secs(40);
const RETRY: RetryPolicy = RetryPolicy::constant("command", Duration::from_millis(500));
/// The reason for a wait is printed only once it has lasted this long.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// A point that is older than this gets a hint about `cluster recover`. A busy primary has a newer point, unless the
/// primary or its backups have failed.
const OLD_POINT_SECONDS: i64 = 60;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Make a planned switch that loses no writes, by waiting for the primary's final restore point. Run
    /// `cluster hold --read-only` on the primary first.
    #[arg(long)]
    switchover: bool,
    /// Turn the standby into a clone for a rehearsal, like `backup restore --clone`. Afterwards it can never take over
    /// from the primary.
    #[arg(long)]
    clone: bool,
    /// How long to wait for the promotion to finish.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = crate::duration::timeout)]
    timeout: Duration,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut admin = args.target.connect(CALL_TIMEOUT).await?;
    let status = wait_with_retries(args.timeout, async |_| {
        admin.standby_status(StandbyStatusRequest {}).await
    })
    .await?;
    if status.cluster.is_none() {
        problems(&status).iter().for_each(output::warn);
        args.confirmation.ask(summary(&args, &status)?).await?;
    }
    let point_id = status.point.map(|point| point.id).unwrap_or_default();
    let request = PromoteStandbyRequest {
        point_id,
        is_switchover: args.switchover,
        is_clone: args.clone,
    };
    let cluster = await_cluster(&args, request).await?;
    // Warn about a single copy, unless the standby's quorum is a single node anyway.
    if cluster.replicas_min < status.quorum.min(2) {
        output::warn(
            "the promoted cluster has only one copy of its data. If you can, wait until `bristlecone cluster health` \
             shows no missing replicas before you resume",
        );
    }
    match args.target.output {
        Output::Json => print_json(&cluster_json(&cluster)),
        Output::Table => print_line(cluster_text(&cluster, &args.target)),
    }
    Ok(Outcome::Done)
}

/// Says what the promotion would lose.
fn summary(args: &Args, status: &StandbyStatusResponse) -> anyhow::Result<String> {
    let point = status.point.clone().context(
        "no node of the standby has loaded a restore point yet. Wait until `bristlecone standby status` shows one, and \
         retry. If the newest point is corrupt, find an intact point with `bristlecone backup verify --all`, and pass \
         it to `bristlecone backup restore --point`",
    )?;
    let id = point.id;
    let point = point.content.required("NamedPoint.content")?;
    let time = point.time.unwrap_or_default();
    let age = age(status, point.time).unwrap_or(0);
    let mut lines = vec![format!(
        "A promoted standby cannot follow cluster {} again. Its newest point is {id}, which is {} old.",
        point.cluster_id,
        period(age)
    )];
    if args.clone {
        lines.push("The standby becomes a clone, and can no longer be used for a failover.".into());
    } else if args.switchover {
        lines.push("The promotion waits for the primary's last point, and loses nothing.".into());
    } else if point.read_only_since.is_some() {
        lines.push(
            "The primary was read-only at that point, so nothing is lost unless it has been resumed since.".into(),
        );
    } else {
        lines.push(format!(
            "The primary's writes after {time} are lost, and activities that finished after that time run again."
        ));
        let hint = "If the primary kept accepting writes long after that time, and its disks have survived, \
                    `bristlecone cluster recover` loses less data.";
        lines.extend((age > OLD_POINT_SECONDS).then(|| hint.to_owned()));
    }
    Ok(lines.join("\n"))
}

/// Repeats the promotion call until the cluster exists. Each call opens a new connection, because the node changes from
/// a standby into a member meanwhile.
async fn await_cluster(args: &Args, request: PromoteStandbyRequest) -> anyhow::Result<PromotedCluster> {
    let mut retries = RETRY.begin().until(Instant::now() + args.timeout);
    let mut last = String::new();
    let mut unreported_since = None;
    loop {
        let reason = match args.target.connect(CALL_TIMEOUT).await {
            Err(error) => format!("{error:#}"),
            Ok(mut admin) => match admin
                .promote_standby(request.clone())
                .await
                .map(tonic::Response::into_inner)
            {
                Ok(response) => match response.cluster {
                    Some(cluster) => return Ok(cluster),
                    None => format!("waiting for {}", response.waiting_for),
                },
                // Keep waiting if the node restarts. The broken connection can be reported with any of these codes.
                Err(status)
                    if is_transient(&status)
                        || matches!(status.code(), Code::Unknown | Code::Internal | Code::Cancelled) =>
                {
                    rpc_error(status).to_string()
                }
                Err(status) => return Err(rpc_error(status)),
            },
        };
        if !retries.has_next() {
            bail!("the promotion is unfinished ({reason}); repeat the command to continue it");
        }
        if reason != last {
            last = reason;
            unreported_since = Some(Instant::now());
        } else if unreported_since
            .take_if(|since| since.elapsed() >= REPORT_AFTER)
            .is_some()
        {
            output::note(&last);
        }
        retries.pause().await;
    }
}
