//! `bristlecone cluster hold`: suspends all of a cluster's workflows.

use bristlecone_proto::Required;
use bristlecone_proto::admin::HoldClusterRequest;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{Target, call_with_retries};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Also reject operators' changes and activity results, so that the next backup contains every acknowledged write.
    /// Use this before you move the cluster to another site.
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Args { read_only, target }: Args) -> anyhow::Result<Outcome> {
    let response = call_with_retries(&target, async |admin| {
        admin.hold_cluster(HoldClusterRequest { read_only }).await
    });
    let hold = response.await?.hold.required("HoldClusterResponse.hold")?;
    let since = hold.since.required("Hold.since")?.to_string();
    match target.output {
        Output::Json => print_json(&json!({ "since": since, "read_only": hold.is_read_only })),
        Output::Table if hold.is_read_only => {
            print_line("the cluster is held read-only; take its last backup with `bristlecone backup run`");
            print_line("If it has a standby, run `bristlecone standby promote --switchover` on the standby instead.");
        }
        Output::Table => print_line("the cluster is held, and runs no workflows until `bristlecone cluster resume`"),
    }
    Ok(Outcome::Done)
}
