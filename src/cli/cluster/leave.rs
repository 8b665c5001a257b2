//! `bristlecone cluster leave`: decommissions a running node.

use std::time::Duration;

use bristlecone_proto::admin::LeaveNodeRequest;
use bristlecone_proto::admin::leave_node_request::Step;

use super::super::Outcome;
use super::client::{Target, find, print_change, status, wait_with_retries, with_deadline};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Node id or name.
    node: String,
    /// How long to wait for the replicas to move. They keep moving after a timeout; run the command again to wait.
    #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = crate::duration::timeout)]
    timeout: Duration,
    /// Remove the node even if the cluster is left with fewer running nodes than the replication factor.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut admin = args.target.connect(args.timeout).await?;
    let node_id = find(&status(&mut admin).await?, &args.node)?;
    let mut left = 0;
    // Begin and wait in separate calls, so that retrying the wait cannot restart a leave that was cancelled.
    for step in [Step::Begin, Step::Wait] {
        let request = LeaveNodeRequest {
            node_id,
            force: args.force,
            step: step.into(),
        };
        let leave = async |time| admin.leave_node(with_deadline(request, time)).await;
        left = wait_with_retries(args.timeout, leave).await?.replicas_left;
        if left == 0 {
            break;
        }
    }
    Ok(print_change(
        args.target.output,
        node_id,
        "has left the cluster",
        left,
        "replicas",
    ))
}
