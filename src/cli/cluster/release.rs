//! `bristlecone cluster release`: a workflow that was put out of service goes on.

use bristlecone_proto::admin::ReleaseWorkflowRequest;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{ASK_TIME, Target, refused};
use crate::cli::say::say;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// Id of the workflow.
    workflow_id: String,
    /// Name of its namespace.
    #[arg(long, short, env = "TEMPORAL_NAMESPACE", default_value = "default", value_name = "NAME")]
    namespace: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let Args { workflow_id, namespace, target } = args;
    let mut admin = target.connect(ASK_TIME).await?;
    let request = ReleaseWorkflowRequest { namespace, workflow_id: workflow_id.clone() };
    admin.release_workflow(request).await.map_err(refused)?;
    match target.output {
        Output::Json => say(format_args!("{:#}", json!({ "workflow_id": workflow_id, "released": true }))),
        Output::Table => say(format_args!("workflow {workflow_id} is in service")),
    }
    Ok(Outcome::Done)
}
