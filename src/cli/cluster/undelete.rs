//! `bristlecone cluster undelete`: restores a deleted namespace during its deletion delay.

use bristlecone_proto::admin::UndeleteNamespaceRequest;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Original name of the namespace, or the name that it was given when it was deleted.
    namespace: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let Args { namespace, target } = args;
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    let response = admin.undelete_namespace(UndeleteNamespaceRequest { namespace }).await.map_err(rpc_error)?;
    let namespace = response.into_inner().namespace;
    match target.output {
        Output::Json => print_json(&json!({ "namespace": namespace, "undeleted": true })),
        Output::Table => print_line(format_args!("namespace {namespace} was restored")),
    }
    Ok(Outcome::Done)
}
