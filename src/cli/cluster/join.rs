//! `bristlecone cluster join`: makes a waiting node with an empty data directory join a cluster.

use std::time::Duration;

use anyhow::bail;
use bristlecone_proto::admin::JoinNodeRequest;
use serde_json::json;
use tokio::time::Instant;

use super::super::Outcome;
use super::Output;
use super::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::output::{self, print_json, print_line};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the command says what the node is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Internal address of any member of the cluster.
    #[arg(value_name = "SEED")]
    seed: String,
    /// How long to wait for the node to become a member.
    #[arg(long, default_value = "1m", value_name = "DURATION", value_parser = crate::duration::timeout)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let until = Instant::now() + args.timeout;
    let mut admin = args.target.connect(REQUEST_TIMEOUT).await?;
    admin
        .join_node(JoinNodeRequest {
            seed: args.seed.clone(),
        })
        .await
        .map_err(rpc_error)?;
    let mut reported = Instant::now();
    // Until the node is a member, its status is an error that says what it is waiting for. So poll until the status
    // succeeds.
    let node_id = loop {
        let failure = match args.target.status().await {
            Ok(status) => break status.answered_by,
            Err(error) => error,
        };
        if Instant::now() >= until {
            bail!("timed out waiting for the node to join; it keeps trying: {failure:#}");
        }
        if reported.elapsed() >= REPORT_INTERVAL {
            output::note(format_args!("still waiting: {failure:#}"));
            reported = Instant::now();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    match args.target.output {
        Output::Json => print_json(&json!({ "node_id": node_id })),
        Output::Table => print_line(format_args!("joined as node {node_id}")),
    }
    Ok(Outcome::Done)
}
