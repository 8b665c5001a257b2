//! `bristlecone namespace soft-delete`: stops a namespace, and keeps its data.

use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::operatorservice::v1::SoftDeleteNamespaceRequest;
use serde_json::json;

use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::confirm::{Confirmation, runs_of_namespace};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the namespace.
    #[arg(long, short, value_name = "NAME")]
    namespace: String,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let Args {
        namespace,
        confirmation,
        target,
    } = args;
    let runs = runs_of_namespace(&target, &namespace).await?;
    confirmation
        .ask(format!(
            "This stops namespace {namespace} until it is undeleted. It has {runs}."
        ))
        .await?;
    let mut operator = OperatorServiceClient::new(target.channel(REQUEST_TIMEOUT).await?);
    let request = SoftDeleteNamespaceRequest {
        namespace: namespace.clone(),
        ..Default::default()
    };
    operator.soft_delete_namespace(request).await.map_err(rpc_error)?;
    match target.output {
        Output::Json => print_json(&json!({ "namespace": namespace, "soft_deleted": true })),
        Output::Table => {
            print_line(format_args!(
                "namespace {namespace} was soft-deleted; `bristlecone namespace undelete` undoes that"
            ));
        }
    }
    Ok(Outcome::Done)
}
