//! `bristlecone cluster erase-deleted`: makes every member remove the bytes of deleted data from its disk, and waits
//! for that.

use std::time::Duration;

use bristlecone_base::members::name_nodes;
use bristlecone_proto::admin::EraseDeletedRequest;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::super::Outcome;
use super::Output;
use super::client::{Admin, Target};
use super::repeat::{Reply, repeat};
use crate::output::{print_json, print_line};

/// Each call has an audit record, so the pause between calls grows with the time that has passed, up to this.
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// How long to wait for all members. They continue afterwards.
    #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = crate::duration::timeout)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let erasure_id = rand::random::<u64>().max(1);
    let began = Instant::now();
    let call = async |admin: &mut Admin| -> Result<Reply<Vec<u64>>, Status> {
        sleep((began.elapsed() / 10).min(PAUSE_MAX)).await;
        let response = admin
            .erase_deleted(EraseDeletedRequest { erasure_id })
            .await?
            .into_inner();
        if response.unfinished.is_empty() {
            return Ok(Reply::Done(response.finished));
        }
        let unfinished: Vec<String> = response
            .unfinished
            .iter()
            .map(|(node, activity)| format!("node {node} ({activity})"))
            .collect();
        Ok(Reply::Waiting(unfinished.join(", ")))
    };
    let nodes = repeat(&args.target, args.timeout, call).await?;

    match args.target.output {
        Output::Json => print_json(&json!({ "nodes": nodes })),
        Output::Table => print_line(format!(
            "Erased the deleted data on {}. Backups, archives and standbys keep their copies: see \
             docs/operate/deletion.md.",
            name_nodes(&nodes)
        )),
    }
    Ok(Outcome::Done)
}
