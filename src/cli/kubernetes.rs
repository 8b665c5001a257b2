//! `bristlecone debug kubernetes-locality`: prints the `--locality` of a Kubernetes node, for the Helm chart.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bristlecone_base::config_file::read_file;
use bristlecone_base::tls::reload::Files;
use bristlecone_base::tls::{http_client, trusting, unix_now};
use reqwest::Url;
use serde::Deserialize;

use super::Outcome;
use super::output::print_line;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Name of the Kubernetes node.
    node: String,
    /// Directory with a service account's `token`, and the API server's `ca.crt`.
    #[arg(
        long,
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount",
        value_name = "DIR"
    )]
    credentials: PathBuf,
    /// Name or IP address of the API server.
    #[arg(long, env = "KUBERNETES_SERVICE_HOST", value_name = "HOST")]
    host: String,
    /// Port of the API server.
    #[arg(long, env = "KUBERNETES_SERVICE_PORT", default_value_t = 443, value_name = "PORT")]
    port: u16,
}

#[derive(Debug, Deserialize)]
struct Node {
    metadata: Metadata,
}

#[derive(Debug, Deserialize)]
struct Metadata {
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        let node = fetch(args)
            .await
            .with_context(|| format!("cannot read the Kubernetes node {}", args.node))?;
        print_line(locality(&node));
        Ok(Outcome::Done)
    })
}

async fn fetch(args: &Args) -> anyhow::Result<Node> {
    let ca = args.credentials.join("ca.crt");
    let token = args.credentials.join("token");
    let roots = Files::read([ca.as_path()])?.pem(&ca).authorities(unix_now())?;
    let token = read_file(&token).with_context(|| format!("cannot read {}", token.display()))?;
    let client = http_client(trusting(roots)?).no_proxy().timeout(TIMEOUT).build()?;
    let url = node_url(args).ok_or_else(|| {
        anyhow!(
            "the API server's address {:?} is not a host name or an IP address",
            args.host
        )
    })?;
    let response = client
        .get(url)
        .bearer_auth(token.trim())
        .send()
        .await?
        .error_for_status()?;
    Ok(serde_json::from_slice(&response.bytes().await?)?)
}

fn node_url(args: &Args) -> Option<Url> {
    let mut url = Url::parse("https://kubernetes/api/v1/nodes").ok()?;
    match args.host.parse::<IpAddr>() {
        Ok(address) => url.set_ip_host(address).ok()?,
        Err(_) => url.set_host(Some(&args.host)).ok()?,
    }
    url.set_port(Some(args.port)).ok()?;
    url.path_segments_mut().ok()?.push(&args.node);
    Some(url)
}

fn locality(node: &Node) -> String {
    let label = |key: &str| {
        let value = node.metadata.labels.get(&format!("topology.kubernetes.io/{key}"))?;
        (!value.is_empty()).then(|| format!("{key}={value}"))
    };
    ["region", "zone"]
        .into_iter()
        .filter_map(label)
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_only_the_topology_labels_that_have_a_value() {
        let of = |text: &str| locality(&serde_json::from_str(text).expect("a node"));
        let labels = r#"{"a": "b", "topology.kubernetes.io/zone": "west-1", "topology.kubernetes.io/region": "west"}"#;
        assert_eq!(
            of(&format!(r#"{{"metadata": {{"labels": {labels}}}}}"#)),
            "region=west,zone=west-1"
        );
        assert_eq!(
            of(r#"{"metadata": {"labels": {"topology.kubernetes.io/zone": ""}}}"#),
            ""
        );
        assert_eq!(of(r#"{"metadata": {}}"#), "");
    }

    #[test]
    fn the_api_server_may_have_a_name_or_an_ipv6_address() {
        let url = |host: &str| {
            let args = Args {
                node: "n1".into(),
                credentials: PathBuf::new(),
                host: host.into(),
                port: 6443,
            };
            node_url(&args).expect("a host").to_string()
        };
        assert_eq!(url("fd00::1"), "https://[fd00::1]:6443/api/v1/nodes/n1");
        assert_eq!(url("api.test"), "https://api.test:6443/api/v1/nodes/n1");
    }
}
