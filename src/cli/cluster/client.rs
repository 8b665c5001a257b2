//! The client that the operator commands use to call a node's admin service.
//!
//! # Contract
//! The Temporal CLI's connection settings work here too: `TEMPORAL_ADDRESS`, `TEMPORAL_API_KEY`, and profiles in
//! `TEMPORAL_CONFIG_FILE`. Flags override the environment, and the environment overrides the file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bristlecone_proto::admin::admin_service_client::AdminServiceClient;
use bristlecone_proto::admin::{ClusterStatusRequest, ClusterStatusResponse};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::super::Outcome;
use super::Output;
use crate::cli::output::print_line;

const ADDRESS_DEFAULT: &str = "127.0.0.1:7233";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for connecting including the DNS lookup, which `CONNECT_TIMEOUT` does not cover.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for quick requests. Commands that can take long set their own.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A connected client of the admin service.
pub(in crate::cli) type Admin = AdminServiceClient<InterceptedService<Channel, ApiKey>>;

/// Connection and output flags shared by the operator commands.
#[derive(Debug, Clone, clap::Args)]
pub(in crate::cli) struct Target {
    /// API address of a node. If several are given, the first reachable one is used [default: 127.0.0.1:7233].
    #[arg(long, env = "TEMPORAL_ADDRESS", value_delimiter = ',', value_name = "HOST:PORT,...")]
    address: Vec<String>,
    #[arg(long, env = "TEMPORAL_API_KEY", hide_env_values = true, hide = true)]
    api_key: Option<String>,
    /// Temporal CLI configuration file to read profiles from.
    #[arg(long, env = "TEMPORAL_CONFIG_FILE", value_name = "FILE", hide = true)]
    config_file: Option<PathBuf>,
    #[arg(long, env = "TEMPORAL_PROFILE", default_value = "default", hide = true)]
    profile: String,
    #[arg(long, env = "TEMPORAL_TLS", num_args = 0..=1, default_missing_value = "true", hide = true)]
    tls: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    pub(in crate::cli) output: Output,
}

/// Adds the API key, if one is set, to each request.
#[derive(Debug, Clone)]
pub(in crate::cli) struct ApiKey {
    bearer: Option<AsciiMetadataValue>,
}

impl Interceptor for ApiKey {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(bearer) = &self.bearer {
            request.metadata_mut().insert("authorization", bearer.clone());
        }
        Ok(request)
    }
}

impl Target {
    /// Connects to the first reachable node. `timeout` applies to each request on the connection.
    ///
    /// # Errors
    /// The connection settings are invalid, or no node is reachable. The message gives the reason for each address.
    pub(in crate::cli) async fn connect(&self, timeout: Duration) -> anyhow::Result<Admin> {
        if self.tls.as_deref().is_some_and(|tls| !matches!(tls, "false" | "0" | "")) {
            bail!("TLS is not supported yet; remove --tls or unset TEMPORAL_TLS");
        }
        let bearer = self.api_key.as_ref().map(|key| format!("Bearer {key}").parse()).transpose();
        let key = ApiKey { bearer: bearer.map_err(|_| anyhow!("--api-key contains invalid characters"))? };
        let mut failures = Vec::new();
        for address in self.addresses()? {
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            let endpoint = endpoint.with_context(|| format!("{address:?} is not HOST:PORT"))?;
            let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(timeout);
            match tokio::time::timeout(LOOKUP_TIMEOUT, endpoint.connect()).await {
                Ok(Ok(channel)) => return Ok(AdminServiceClient::with_interceptor(channel, key)),
                Ok(Err(error)) => failures.push(format!("{address}: {}", root_cause(&error))),
                Err(_) => failures.push(format!("{address}: the name lookup timed out after {LOOKUP_TIMEOUT:?}")),
            }
        }
        bail!("cannot connect to any node ({})", failures.join("; "))
    }

    fn addresses(&self) -> anyhow::Result<Vec<String>> {
        let given: Vec<String> = self.address.iter().filter(|address| !address.is_empty()).cloned().collect();
        if !given.is_empty() {
            return Ok(given);
        }
        let from_file = match &self.config_file {
            Some(path) => profile_address(path, &self.profile)?,
            None => None,
        };
        Ok(vec![from_file.unwrap_or_else(|| ADDRESS_DEFAULT.to_string())])
    }
}

/// Reads a profile's address from the Temporal CLI's configuration file.
fn profile_address(path: &Path, profile: &str) -> anyhow::Result<Option<String>> {
    let text = crate::config::read_file(path).with_context(|| format!("cannot read {}", path.display()))?;
    let file: toml::Table = text.parse().with_context(|| format!("{} is not valid TOML", path.display()))?;
    let value = file.get("profile").and_then(|profiles| profiles.get(profile)).and_then(|known| known.get("address"));
    Ok(value.and_then(toml::Value::as_str).map(str::to_string))
}

/// Fetches the cluster status as the connected node sees it.
pub(super) async fn status(admin: &mut Admin) -> anyhow::Result<ClusterStatusResponse> {
    Ok(admin.cluster_status(ClusterStatusRequest {}).await.map_err(rpc_error)?.into_inner())
}

/// Resolves a node id or name to a member's id. Removed members can only be found by id.
pub(super) fn find(status: &ClusterStatusResponse, node: &str) -> anyhow::Result<u64> {
    use bristlecone_proto::record::member::State;
    if let Ok(id) = node.parse::<u64>() {
        ensure!(status.members.iter().any(|member| member.node_id == id), "the cluster has no node {id}");
        return Ok(id);
    }
    let mut named = status.members.iter().filter(|m| m.name == node && m.state() != State::Removed);
    match (named.next(), named.next()) {
        (Some(member), None) => Ok(member.node_id),
        (None, _) => bail!("the cluster has no node named {node}"),
        (Some(_), Some(_)) => bail!("several nodes are named {node}; use the node id"),
    }
}

/// Converts a gRPC status into an error message for the operator.
pub(in crate::cli) fn rpc_error(status: Status) -> anyhow::Error {
    let message = status.message();
    match status.code() {
        Code::Unimplemented => anyhow!("the server at this address is not a Bristlecone node ({message})"),
        Code::DeadlineExceeded | Code::Cancelled => {
            anyhow!("the request timed out, but may still take effect ({message})")
        }
        Code::Unavailable => anyhow!("unavailable: {message}"),
        code if message.is_empty() => anyhow!("{code}"),
        _ => anyhow!("{message}"),
    }
}

/// Prints the result of a membership change. `left` is the number of `items` that had not moved by the timeout.
pub(super) fn print_change(output: Output, node_id: u64, done: &str, left: u32, items: &str) -> Outcome {
    match output {
        Output::Json => {
            print_line(format_args!(
                "{:#}",
                serde_json::json!({ "node_id": node_id, "done": left == 0, "left": left })
            ));
        }
        Output::Table if left == 0 => print_line(format_args!("node {node_id} {done}")),
        Output::Table => {
            print_line(format_args!("node {node_id}: timed out with {left} {items} still moving; run again to wait"));
        }
    }
    if left == 0 { Outcome::Done } else { Outcome::Unhealthy }
}

fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bristlecone_proto::record::{Member, member::State};

    #[test]
    fn finds_members_by_id_or_name() {
        let member = |node_id, name: &str, state: State| Member {
            node_id,
            name: name.into(),
            state: state.into(),
            ..Member::default()
        };
        let members = vec![
            member(1, "a", State::Removed),
            member(2, "a", State::Active),
            member(3, "b", State::Active),
            member(4, "b", State::Draining),
        ];
        let status = ClusterStatusResponse { members, ..ClusterStatusResponse::default() };
        assert_eq!(find(&status, "a").expect("only one is not removed"), 2);
        assert_eq!(find(&status, "1").expect("by id"), 1);
        for (node, expected) in [("b", "use the node id"), ("c", "no node named c"), ("9", "no node 9")] {
            assert!(find(&status, node).expect_err(node).to_string().contains(expected));
        }
    }

    #[test]
    fn reads_temporal_cli_profiles() {
        let path = std::env::temp_dir().join(format!("bristlecone-profile-{}.toml", std::process::id()));
        std::fs::write(&path, "[profile.default]\naddress = 'a:1'\n[profile.prod]\naddress = 'b:2'").expect("written");
        assert_eq!(profile_address(&path, "prod").expect("read"), Some("b:2".to_string()));
        assert_eq!(profile_address(&path, "none").expect("read"), None);
        std::fs::remove_file(&path).expect("removed");
        assert!(profile_address(&path, "default").is_err());
    }
}
