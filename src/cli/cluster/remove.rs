//! `bristlecone cluster remove`: a dead node goes for ever.

use std::time::Duration;

use bristlecone_proto::admin::RemoveNodeRequest;

use super::super::Outcome;
use super::client::{ASK_TIME, Target, find, print_change, refused, status};

/// Covers the orderly stop of a node that still runs.
const FORCE_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// Id or name of the node. Its id never comes back: its successor joins under a new one.
    node: String,
    /// Removes it although it still answers; it is stopped in order first.
    #[arg(long)]
    force: bool,
    /// Removes it although shards have no quorum without it. Their workflows may be lost for good.
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut admin = args.target.connect(if args.force { FORCE_TIME } else { ASK_TIME }).await?;
    let node_id = find(&status(&mut admin).await?, &args.node)?;
    let request = RemoveNodeRequest { node_id, force: args.force, accept_data_loss: args.accept_data_loss };
    admin.remove_node(request).await.map_err(refused)?;
    Ok(print_change(args.target.output, node_id, "is removed", 0, ""))
}
