//! `bristlecone cluster drain` and `undrain`: move leadership off a node, and allow it back.

use std::time::Duration;

use bristlecone_proto::admin::{DrainNodeRequest, UndrainNodeRequest};

use super::super::Outcome;
use super::client::{
    REQUEST_TIMEOUT, Target, find, print_change, retry, rpc_error, status, wait_with_retries, with_deadline,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Node id or name.
    node: String,
    /// How long to wait for leadership to move to other nodes.
    #[arg(long, default_value = "30s", value_name = "DURATION", value_parser = crate::duration::timeout)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UndrainArgs {
    /// Node id or name.
    node: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut admin = args.target.connect(args.timeout).await?;
    let node_id = find(&status(&mut admin).await?, &args.node)?;
    let drain = async |time| {
        admin
            .drain_node(with_deadline(DrainNodeRequest { node_id }, time))
            .await
    };
    let left = wait_with_retries(args.timeout, drain).await?.leaderships_left;
    Ok(print_change(
        args.target.output,
        node_id,
        "is drained and leads no groups",
        left,
        "leaderships",
    ))
}

pub(super) async fn undrain(args: UndrainArgs) -> anyhow::Result<Outcome> {
    let mut admin = args.target.connect(REQUEST_TIMEOUT).await?;
    let node_id = find(&status(&mut admin).await?, &args.node)?;
    retry(&mut admin, async |admin| {
        admin.undrain_node(UndrainNodeRequest { node_id }).await
    })
    .await
    .map_err(rpc_error)?;
    Ok(print_change(args.target.output, node_id, "is back in service", 0, ""))
}
