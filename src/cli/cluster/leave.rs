//! `bristlecone cluster leave`: decommissions a running node.

use std::time::Duration;

use bristlecone_proto::admin::LeaveNodeRequest;
use tokio::time::Instant;

use super::super::Outcome;
use super::client::{Target, find, print_change, status, wait_with_retries, with_deadline};

/// The deadline of the call that begins the leave.
const BEGIN_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// Node id or name.
    node: String,
    /// How long to wait for the replicas to move. They keep moving after a timeout; run the command again to wait.
    #[arg(long, default_value_t = 600, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// Leave even if fewer running nodes than the replication factor remain.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let timeout = Duration::from_secs(args.timeout);
    let mut admin = args.target.connect(timeout).await?;
    let node_id = find(&status(&mut admin).await?, &args.node)?;
    // After a first response, a retry only waits, so that it cannot restart a leave that `undrain` has cancelled.
    let mut only_waits = false;
    let leave = async |time: Duration| {
        let (sent, mut request) = (Instant::now(), LeaveNodeRequest { node_id, force: args.force, only_waits });
        if !only_waits {
            let first = admin.leave_node(with_deadline(request, time.min(BEGIN_TIME))).await?;
            if first.get_ref().replicas_left == 0 || time <= BEGIN_TIME {
                return Ok(first);
            }
            (only_waits, request.only_waits) = (true, true);
        }
        admin.leave_node(with_deadline(request, time.saturating_sub(sent.elapsed()))).await
    };
    let left = wait_with_retries(timeout, leave).await?.replicas_left;
    Ok(print_change(args.target.output, node_id, "has left the cluster", left, "replicas"))
}
