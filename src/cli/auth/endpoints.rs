//! `bristlecone auth endpoint set` and `list`: change and show which namespaces may call each Nexus endpoint.

use bristlecone_proto::admin::{ListEndpointCallersRequest, SetEndpointCallersRequest};
use serde_json::{Value, json};

use crate::cluster::client::{Target, call_with_retries};
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("callers").required(true))]
pub(crate) struct SetArgs {
    /// The name of the endpoint.
    endpoint: String,
    /// A namespace that may call the endpoint. May be repeated. Namespaces that are not listed lose their access.
    #[arg(long, value_name = "NAMESPACE", group = "callers")]
    caller: Vec<String>,
    /// Let every namespace call the endpoint, which is the default for a new endpoint.
    #[arg(long, group = "callers")]
    any: bool,
    /// Let no namespace call the endpoint.
    #[arg(long, group = "callers")]
    none: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn set(
    SetArgs {
        endpoint,
        caller,
        any,
        none: _,
        target,
    }: SetArgs,
) -> anyhow::Result<()> {
    let request = SetEndpointCallersRequest {
        endpoint,
        any,
        namespaces: caller,
    };
    call_with_retries(&target, async |admin| admin.set_endpoint_callers(request.clone()).await).await?;
    print(&[request], target.output);
    Ok(())
}

pub(super) async fn list(target: Target) -> anyhow::Result<()> {
    let listed = call_with_retries(&target, async |admin| {
        admin.list_endpoint_callers(ListEndpointCallersRequest {}).await
    });
    print(&listed.await?.endpoints, target.output);
    Ok(())
}

fn print(endpoints: &[SetEndpointCallersRequest], output: Output) {
    if output == Output::Json {
        let shown = endpoints
            .iter()
            .map(|entry| json!({ "endpoint": entry.endpoint, "any": entry.any, "callers": entry.namespaces }));
        return print_json(&shown.collect::<Value>());
    }
    let mut rows = table(&["ENDPOINT", "CALLERS"]);
    for SetEndpointCallersRequest {
        endpoint,
        any,
        namespaces,
    } in endpoints
    {
        let callers = match (any, namespaces.is_empty()) {
            (true, _) => "(any)".to_owned(),
            (false, true) => "(none)".to_owned(),
            (false, false) => namespaces.join(","),
        };
        rows.add_row([endpoint.clone(), callers]);
    }
    print_line(&rows);
}
