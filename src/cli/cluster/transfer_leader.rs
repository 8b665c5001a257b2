//! `bristlecone cluster transfer-leader`: transfers the leadership of one Raft group.

use bristlecone_proto::admin::TransferLeaderRequest;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{REQUEST_TIMEOUT, Target, find, retry, rpc_error, status};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Raft group id, as shown by `cluster status`.
    #[arg(long, value_name = "ID")]
    group: u64,
    /// Id or name of the new leader.
    #[arg(long, value_name = "NODE")]
    to: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut admin = args.target.connect(REQUEST_TIMEOUT).await?;
    let node_id = find(&status(&mut admin).await?, &args.to)?;
    let request = TransferLeaderRequest {
        group_id: args.group,
        node_id,
    };
    retry(&mut admin, async |admin| admin.transfer_leader(request).await)
        .await
        .map_err(rpc_error)?;
    match args.target.output {
        Output::Json => print_json(&json!({ "group_id": args.group, "leader": node_id })),
        Output::Table => print_line(format_args!("node {node_id} leads group {}", args.group)),
    }
    Ok(Outcome::Done)
}
