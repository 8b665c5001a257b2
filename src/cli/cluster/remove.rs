//! `bristlecone cluster remove`: permanently removes a dead node.

use std::time::Duration;

use bristlecone_proto::admin::RemoveNodeRequest;

use super::super::Outcome;
use super::client::{REQUEST_TIMEOUT, Target, find, print_change, rpc_error, status};

/// Request timeout with `--force`, long enough for a running node to shut down gracefully.
const FORCE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Node id or name.
    node: String,
    /// Remove the node even if it is running or was seen in the last 5 minutes, or if the cluster is left with fewer
    /// running nodes than the replication factor. A running node is shut down gracefully first.
    #[arg(long)]
    force: bool,
    /// Remove the node even if some shards lose their quorum as a result. The workflows in those shards may be lost
    /// permanently.
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut admin = args
        .target
        .connect(if args.force { FORCE_TIMEOUT } else { REQUEST_TIMEOUT })
        .await?;
    let node_id = find(&status(&mut admin).await?, &args.node)?;
    let request = RemoveNodeRequest {
        node_id,
        force: args.force,
        accept_data_loss: args.accept_data_loss,
    };
    admin.remove_node(request).await.map_err(rpc_error)?;
    Ok(print_change(args.target.output, node_id, "was removed", 0, ""))
}
