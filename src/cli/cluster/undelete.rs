//! `bristlecone cluster undelete`: a namespace whose deletion is still delayed comes back.

use bristlecone_proto::admin::UndeleteNamespaceRequest;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{ASK_TIME, Target, refused};
use crate::cli::say::say;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The name that the namespace had, or the one that its deletion gave it.
    namespace: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let Args { namespace, target } = args;
    let mut admin = target.connect(ASK_TIME).await?;
    let answer = admin.undelete_namespace(UndeleteNamespaceRequest { namespace }).await.map_err(refused)?;
    let namespace = answer.into_inner().namespace;
    match target.output {
        Output::Json => say(format_args!("{:#}", json!({ "namespace": namespace, "undeleted": true }))),
        Output::Table => say(format_args!("namespace {namespace} is back")),
    }
    Ok(Outcome::Done)
}
