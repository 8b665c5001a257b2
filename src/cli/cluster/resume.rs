//! `bristlecone cluster resume`: ends the hold of a cluster that was restored from a backup.

use bristlecone_proto::admin::ResumeClusterRequest;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::cli::output::print_line;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Args { target }: Args) -> anyhow::Result<Outcome> {
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    let response = admin.resume_cluster(ResumeClusterRequest {}).await.map_err(rpc_error)?.into_inner();
    let (was_held, is_restored) = (response.was_held, response.restore.is_some());
    match target.output {
        Output::Json => print_line(format_args!("{:#}", json!({ "was_held": was_held, "restored": is_restored }))),
        Output::Table if was_held => print_line(
            "the cluster was resumed\nBackups are off after a restore; turn them on with `bristlecone backup schedule`.",
        ),
        Output::Table if is_restored => print_line("the cluster has already been resumed"),
        Output::Table => print_line("this cluster was not restored from a backup, so it is not held"),
    }
    Ok(Outcome::Done)
}
