//! `bristlecone archive relocate`: changes the archival URI of all namespaces that use a given URI.

use std::time::Duration;

use bristlecone_objects::BlobUri;
use bristlecone_proto::admin::{NamespaceArchive, RelocateArchiveRequest};
use serde_json::json;

use crate::Outcome;
use crate::cluster::client::{Target, rpc_error};
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

/// The call is slow, because every member tests the new URI of each namespace.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The current URI. Paths below it are relocated too. It need not be reachable.
    #[arg(long, value_name = "URI")]
    from: String,
    /// The new URI. It must be allowed by the nodes' --archival-uri or --archival-allow.
    #[arg(long, value_name = "URI")]
    to: String,
    /// Continue even if the new URI has no copy of the archive. Runs that were archived earlier can then no longer be
    /// read through the cluster.
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    // Parse the URIs before sending them, so that a URI with a secret does not reach the audit log.
    let from_uri = args.from.parse::<BlobUri>()?.to_string();
    let to_uri = args.to.parse::<BlobUri>()?.to_string();
    let request = RelocateArchiveRequest {
        from_uri,
        to_uri,
        allow_empty: args.allow_empty,
    };
    let mut admin = args.target.connect(TIMEOUT).await?;
    let namespaces = admin
        .relocate_archive(request)
        .await
        .map_err(rpc_error)?
        .into_inner()
        .namespaces;
    match args.target.output {
        Output::Json => {
            let to_json = |archive: &NamespaceArchive| {
                json!({
                    "namespace": archive.namespace,
                    "history_uri": archive.history_uri,
                    "visibility_uri": archive.visibility_uri,
                })
            };
            print_json(&json!({ "namespaces": Vec::from_iter(namespaces.iter().map(to_json)) }));
        }
        Output::Table => {
            let mut rows = table(&["NAMESPACE", "HISTORY URI", "VISIBILITY URI"]);
            for archive in namespaces {
                rows.add_row([archive.namespace, archive.history_uri, archive.visibility_uri]);
            }
            print_line(&rows);
        }
    }
    Ok(Outcome::Done)
}
