//! `bristlecone cluster release`: releases a workflow from quarantine.

use bristlecone_proto::admin::ReleaseWorkflowRequest;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Id of the quarantined workflow.
    workflow_id: String,
    /// Namespace of the workflow.
    #[arg(long, short, env = "TEMPORAL_NAMESPACE", default_value = "default", value_name = "NAME")]
    namespace: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let Args { workflow_id, namespace, target } = args;
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    let request = ReleaseWorkflowRequest { namespace, workflow_id: workflow_id.clone() };
    admin.release_workflow(request).await.map_err(rpc_error)?;
    match target.output {
        Output::Json => print_json(&json!({ "workflow_id": workflow_id, "released": true })),
        Output::Table => print_line(format_args!("workflow {workflow_id} was released")),
    }
    Ok(Outcome::Done)
}
