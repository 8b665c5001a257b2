//! `bristlecone archive status`: shows the archival settings and backlog of namespaces.

use std::time::Duration;

use bristlecone_proto::admin::{ArchiveStatusRequest, ArchiveStatusResponse, NamespaceArchive};
use bristlecone_proto::temporal::api::enums::v1::ArchivalState;
use serde_json::{Value, json};

use crate::Outcome;
use crate::cluster::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show only this namespace [default: all namespaces that have an archival URI].
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let request = ArchiveStatusRequest {
        namespace: args.namespace.unwrap_or_default(),
    };
    let mut admin = args.target.connect(REQUEST_TIMEOUT).await?;
    let status = admin.archive_status(request).await.map_err(rpc_error)?.into_inner();
    let healthy =
        status.missing_shards.is_empty() && status.namespaces.iter().all(|namespace| namespace.errors.is_empty());
    match args.target.output {
        Output::Json => {
            print_json(&json!({
                "healthy": healthy,
                "default_uri": status.default_uri,
                "missing_shards": status.missing_shards,
                "namespaces": status.namespaces.iter().map(to_json).collect::<Vec<_>>(),
            }));
        }
        Output::Table => print_table(&status),
    }
    Ok(if healthy { Outcome::Done } else { Outcome::Unhealthy })
}

fn to_json(namespace: &NamespaceArchive) -> Value {
    let errors = namespace
        .errors
        .iter()
        .map(|(node_id, error)| json!({ "node_id": node_id, "error": error }));
    json!({
        "namespace": namespace.namespace,
        "namespace_id": namespace.namespace_id,
        "history": { "state": state_name(namespace.history_state()), "uri": namespace.history_uri },
        "visibility": { "state": state_name(namespace.visibility_state()), "uri": namespace.visibility_uri },
        "backlog": namespace.backlog,
        "oldest_age_seconds": namespace.oldest_age_ms / 1_000,
        "errors": errors.collect::<Vec<_>>(),
    })
}

fn print_table(status: &ArchiveStatusResponse) {
    let mut rows = table(&["NAMESPACE", "HISTORY", "VISIBILITY", "BACKLOG", "OLDEST", "URI"]);
    for namespace in &status.namespaces {
        let oldest = Duration::from_secs(namespace.oldest_age_ms / 1_000);
        rows.add_row([
            namespace.namespace.clone(),
            state_name(namespace.history_state()).to_owned(),
            state_name(namespace.visibility_state()).to_owned(),
            namespace.backlog.to_string(),
            if namespace.backlog == 0 {
                "-".to_owned()
            } else {
                format!("{oldest:?}")
            },
            uris(namespace),
        ]);
    }
    if status.namespaces.is_empty() {
        print_line("no namespace has enabled archival");
    } else {
        print_line(&rows);
    }
    print_line(format_args!("default URI: {}", status.default_uri));
    for namespace in &status.namespaces {
        for (node_id, error) in &namespace.errors {
            print_line(format_args!(
                "error: namespace {} on node {node_id}: {error}",
                namespace.namespace
            ));
        }
    }
    for group_id in &status.missing_shards {
        print_line(format_args!(
            "warning: the backlog of shard {group_id} is unknown or incomplete; run this again"
        ));
    }
}

fn uris(namespace: &NamespaceArchive) -> String {
    match (namespace.history_uri.as_str(), namespace.visibility_uri.as_str()) {
        (uri, "") | ("", uri) => uri.to_owned(),
        (history, visibility) if history == visibility => history.to_owned(),
        (history, visibility) => format!("{history} (visibility: {visibility})"),
    }
}

fn state_name(state: ArchivalState) -> &'static str {
    match state {
        ArchivalState::Enabled => "enabled",
        ArchivalState::Disabled | ArchivalState::Unspecified => "disabled",
    }
}
