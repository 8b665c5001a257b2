//! `bristlecone namespace undelete`: undoes a soft deletion, or a deletion whose delay has not expired yet.

use bristlecone_proto::admin::UndeleteNamespaceRequest;
use bristlecone_proto::grpc::{OperatorServiceClient, WorkflowServiceClient};
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::operatorservice::v1::RestoreNamespaceRequest;
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeNamespaceRequest;
use serde_json::json;

use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Original name of the namespace, or the name that it was given when it was deleted.
    #[arg(long, short, value_name = "NAME")]
    namespace: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let Args { namespace, target } = args;
    let channel = target.channel(REQUEST_TIMEOUT).await?;
    let describe = DescribeNamespaceRequest {
        namespace: namespace.clone(),
        ..Default::default()
    };
    let described = WorkflowServiceClient::new(channel.clone())
        .describe_namespace(describe)
        .await;
    let info = described.ok().and_then(|response| response.into_inner().namespace_info);
    // Undo a soft deletion through the operator service, which the namespace's own admin may call. Undoing a real
    // deletion takes the admin service, which needs the cluster's admin role.
    let namespace = if info.is_some_and(|info| info.state() == NamespaceState::SoftDeleted) {
        let restore = RestoreNamespaceRequest {
            namespace: namespace.clone(),
            ..Default::default()
        };
        OperatorServiceClient::new(channel)
            .restore_namespace(restore)
            .await
            .map_err(rpc_error)?;
        namespace
    } else {
        let mut admin = target.connect(REQUEST_TIMEOUT).await?;
        let response = admin
            .undelete_namespace(UndeleteNamespaceRequest { namespace })
            .await
            .map_err(rpc_error)?;
        response.into_inner().namespace
    };
    match target.output {
        Output::Json => print_json(&json!({ "namespace": namespace, "undeleted": true })),
        Output::Table => print_line(format_args!("namespace {namespace} was undeleted")),
    }
    Ok(Outcome::Done)
}
