//! `bristlecone cluster members`: lists current and removed members.

use bristlecone_control::cluster_status::ClusterView;
use serde_json::json;

use super::super::Outcome;
use super::client::{self, REQUEST_TIMEOUT, Target};
use super::view::list;
use super::{Output, table};
use crate::output::print_line;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let status = client::status(&mut args.target.connect(REQUEST_TIMEOUT).await?).await?;
    let localities: Vec<Vec<String>> = status
        .members
        .iter()
        .map(|member| member.locality.iter().map(|(key, value)| format!("{key}={value}")).collect())
        .collect();
    let view = ClusterView::new(&status);
    if args.target.output == Output::Json {
        print_line(format_args!("{:#}", json!(view.nodes)));
        return Ok(Outcome::Done);
    }
    let mut rows = table(&["NODE", "NAME", "STATE", "HEALTH", "API", "INTERNAL", "VERSION", "LOCALITY"]);
    for (node, locality) in view.nodes.iter().zip(&localities) {
        rows.add_row([
            node.id.to_string(),
            node.name.clone(),
            node.state.clone(),
            node.health.clone(),
            node.api_address.clone(),
            node.internal_address.clone(),
            node.version.clone(),
            list(locality),
        ]);
    }
    print_line(&rows);
    Ok(Outcome::Done)
}
