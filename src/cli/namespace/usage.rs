//! `bristlecone namespace usage`: shows what each namespace uses, and its quotas.

use bristlecone_proto::admin::{DescribeUsageRequest, NamespaceUsage};
use serde_json::{Value, json};

use crate::Outcome;
use crate::cluster::client::{Target, call_with_retries};
use crate::cluster::view::size;
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show only this namespace. Showing all namespaces requires a cluster-wide role.
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Args { namespace, target }: Args) -> anyhow::Result<Outcome> {
    let request = DescribeUsageRequest {
        namespace: namespace.unwrap_or_default(),
    };
    let described = call_with_retries(&target, async |admin| admin.describe_usage(request.clone()).await).await?;
    match target.output {
        Output::Json => print_json(&described.namespaces.iter().map(as_json).collect::<Value>()),
        Output::Table => {
            let mut rows = table(&["NAMESPACE", "STORED", "QUOTA", "OPEN WORKFLOWS", "QUOTA"]);
            for usage in described.namespaces {
                rows.add_row([
                    usage.namespace,
                    size(usage.stored_bytes),
                    usage.stored_bytes_max.map_or_else(|| "none".to_owned(), size),
                    usage.open_workflows.to_string(),
                    usage
                        .open_workflows_max
                        .map_or_else(|| "none".to_owned(), |max| max.to_string()),
                ]);
            }
            print_line(&rows);
        }
    }
    Ok(Outcome::Done)
}

fn as_json(usage: &NamespaceUsage) -> Value {
    json!({
        "namespace": usage.namespace,
        "stored_bytes": usage.stored_bytes,
        "stored_bytes_max": usage.stored_bytes_max,
        "open_workflows": usage.open_workflows,
        "open_workflows_max": usage.open_workflows_max,
    })
}
