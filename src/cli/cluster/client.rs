//! The client that the operator commands use to call a node's admin service.

use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use bristlecone_base::tls::client::ApiChannel;
use bristlecone_proto::Message;
use bristlecone_proto::admin::{ClusterStatusRequest, ClusterStatusResponse};
use bristlecone_proto::google::rpc;
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_proto::grpc::{is_transient, is_unavailable};
use bristlecone_proto::temporal::api::errordetails::v1::PermissionDeniedFailure;
use bristlecone_proto::{SETTING_HEADER, over_limit};
use bristlecone_runtime::retry::RetryPolicy;
use tokio::time::Instant;
use tonic::{Code, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::super::Outcome;
use super::Output;
use crate::connection::{Connection, ConnectionFlags};
use crate::output::{self, print_json, print_line};

/// Timeout for quick requests. Commands that can take long set their own.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const READINESS_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: RetryPolicy = RetryPolicy::constant("command", Duration::from_millis(1_250));
/// Number of attempts of a call. Together they outlast an election.
const ATTEMPTS: u32 = 4;
/// [`wait_with_retries`] does not retry if less time than this remains.
const WAIT_MIN: Duration = Duration::from_millis(750);
/// The largest response that is accepted. It fits a list of the maximum number of API keys, each with the maximum
/// number of namespaces.
const RESPONSE_BYTES_MAX: usize = 128 << 20;

/// A connected client of the admin service.
pub(crate) type Admin = AdminServiceClient<ApiChannel>;

/// Connection and output flags shared by the operator commands.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Target {
    /// API address of a node. If several are given, the first ready one is preferred [default: 127.0.0.1:7233].
    #[arg(long, env = "TEMPORAL_ADDRESS", value_delimiter = ',', value_name = "HOST:PORT,...")]
    address: Vec<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    pub(crate) output: Output,
}

impl Target {
    /// Returns the namespace of the selected profile, if it has one.
    ///
    /// # Errors
    /// The connection settings are invalid.
    pub(crate) fn profile_namespace(&self) -> anyhow::Result<Option<String>> {
        Ok(self.resolve()?.namespace)
    }

    /// Returns ` --address …` for a suggested command, or nothing if no address was given.
    pub(crate) fn address_flag(&self) -> String {
        if self.address.is_empty() {
            String::new()
        } else {
            format!(" --address {}", self.address.join(","))
        }
    }

    /// Returns the addresses, and the settings to connect to them with.
    ///
    /// # Errors
    /// The connection settings are invalid.
    pub(crate) fn resolve(&self) -> anyhow::Result<Connection> {
        self.connection.resolve(&self.address)
    }

    /// Connects to the first ready node, or else to the first reachable one. `timeout` applies to each request.
    ///
    /// # Errors
    /// The connection settings are invalid, or no node is reachable. The message gives the reason for each address.
    pub(crate) async fn connect(&self, timeout: Duration) -> anyhow::Result<Admin> {
        Ok(AdminServiceClient::new(self.channel(timeout).await?).max_decoding_message_size(RESPONSE_BYTES_MAX))
    }

    /// Like [`Target::connect`], for a client of any service.
    pub(crate) async fn channel(&self, timeout: Duration) -> anyhow::Result<ApiChannel> {
        let connection = self.resolve()?;
        let mut failures = Vec::new();
        let mut unready = None;
        for address in &connection.addresses {
            let channel = connection.connector.channel(address, Some(timeout))?;
            match connection.connector.check(address).await {
                Ok(()) if connection.addresses.len() == 1 || is_ready(channel.clone()).await => return Ok(channel),
                Ok(()) => drop(unready.get_or_insert(channel)),
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }
        unready.ok_or_else(|| anyhow!("cannot connect to any node ({})", failures.join("; ")))
    }

    /// Fetches the cluster status on a new connection.
    pub(crate) async fn status(&self) -> anyhow::Result<ClusterStatusResponse> {
        status(&mut self.connect(REQUEST_TIMEOUT).await?).await
    }
}

/// Returns whether a node says that it serves clients.
pub(crate) async fn is_ready(channel: ApiChannel) -> bool {
    let checked = tokio::time::timeout(
        READINESS_TIMEOUT,
        HealthClient::new(channel).check(HealthCheckRequest::default()),
    )
    .await;
    matches!(checked, Ok(Ok(response)) if response.get_ref().status() == ServingStatus::Serving)
}

/// Returns a request that tells the node how long it may wait before it responds with its progress.
pub(crate) fn with_deadline<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Makes an idempotent call, and repeats it if the cluster is briefly unavailable or the outcome is unknown.
pub(crate) async fn call_with_retries<T>(
    target: &Target,
    call: impl AsyncFn(&mut Admin) -> Result<Response<T>, Status>,
) -> anyhow::Result<T> {
    retry(&mut target.connect(REQUEST_TIMEOUT).await?, call)
        .await
        .map_err(rpc_error)
}

/// Like [`call_with_retries`], on an open connection.
pub(crate) async fn retry<C, T>(
    client: &mut C,
    call: impl AsyncFn(&mut C) -> Result<Response<T>, Status>,
) -> Result<T, Status> {
    let mut retries = RETRY.with_attempts(ATTEMPTS).begin();
    loop {
        match call(client).await {
            Err(status) if is_retryable(&status) && retries.has_next() => retries.pause().await,
            outcome => return outcome.map(Response::into_inner),
        }
    }
}

/// Makes an idempotent call that waits for a change, and repeats it while the cluster is unavailable, for at most
/// `timeout`. `call` gets the remaining time.
pub(crate) async fn wait_with_retries<T>(
    timeout: Duration,
    mut call: impl AsyncFnMut(Duration) -> Result<Response<T>, Status>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    let mut retries = RETRY.begin().until(Instant::now() + timeout.saturating_sub(WAIT_MIN));
    let mut reported = String::new();
    loop {
        match call(deadline - Instant::now()).await {
            Err(status) if is_unavailable(&status) && retries.has_next() => {
                let reason = status.message().trim_end_matches("; retry");
                if reason != reported {
                    output::note(format_args!("{reason}; will retry"));
                    reason.clone_into(&mut reported);
                }
                retries.pause().await;
            }
            outcome => return outcome.map(Response::into_inner).map_err(rpc_error),
        }
    }
}

/// Returns whether to repeat a call. `RESOURCE_EXHAUSTED` and `ABORTED` are not retried, because the admin service uses
/// them for limits and conflicts that the operator must resolve.
fn is_retryable(status: &Status) -> bool {
    is_transient(status) && !matches!(status.code(), Code::ResourceExhausted | Code::Aborted)
}

/// Fetches the cluster status as the connected node sees it.
pub(crate) async fn status(admin: &mut Admin) -> anyhow::Result<ClusterStatusResponse> {
    Ok(admin
        .cluster_status(ClusterStatusRequest::default())
        .await
        .map_err(rpc_error)?
        .into_inner())
}

/// Like [`status`], but retries, so that a long wait survives a broken connection.
pub(crate) async fn status_with_retries(admin: &mut Admin) -> anyhow::Result<ClusterStatusResponse> {
    retry(admin, async |admin| {
        admin.cluster_status(ClusterStatusRequest::default()).await
    })
    .await
    .map_err(rpc_error)
}

/// Resolves a node id or name to a member's id. Removed members can only be found by id.
pub(crate) fn find(status: &ClusterStatusResponse, node: &str) -> anyhow::Result<u64> {
    use bristlecone_proto::record::member::State;
    if let Ok(id) = node.parse::<u64>() {
        ensure!(
            status.members.iter().any(|member| member.node_id == id),
            "the cluster has no node {id}; see `bristlecone cluster members`"
        );
        return Ok(id);
    }
    let mut named = status
        .members
        .iter()
        .filter(|m| m.name == node && m.state() != State::Removed);
    match (named.next(), named.next()) {
        (Some(member), None) => Ok(member.node_id),
        (None, _) => bail!("the cluster has no node named {node}; see `bristlecone cluster members`"),
        (Some(_), Some(_)) => bail!("several nodes are named {node}; use the node id"),
    }
}

/// Converts a gRPC status into an error message for the operator.
pub(crate) fn rpc_error(status: Status) -> anyhow::Error {
    let message = status.message();
    match status.code() {
        Code::Unimplemented => anyhow!("the server at this address is not a Bristlecone node ({message})"),
        Code::DeadlineExceeded | Code::Cancelled => {
            anyhow!("the request timed out, but may still take effect ({message})")
        }
        Code::Unavailable => anyhow!("unavailable: {message}"),
        Code::PermissionDenied | Code::Unauthenticated => anyhow!(
            "permission denied: {}; authenticate with --api-key or --tls-cert-path as a caller with the required role",
            denial_reason(&status)
                .as_deref()
                .unwrap_or(message)
                .trim_end_matches('.')
        ),
        code if message.is_empty() => anyhow!("{code}"),
        _ => {
            let setting = status
                .metadata()
                .get(SETTING_HEADER)
                .and_then(|value| value.to_str().ok());
            anyhow!(over_limit(setting.unwrap_or(""), message).for_operator())
        }
    }
}

/// Returns the reason in the details of a denial. The message itself is always the same, as in Temporal.
fn denial_reason(status: &Status) -> Option<String> {
    let details = rpc::Status::decode(status.details()).ok()?.details;
    let reason = PermissionDeniedFailure::decode(details.first()?.value.as_slice())
        .ok()?
        .reason;
    (!reason.is_empty()).then_some(reason)
}

/// Prints the result of a membership change. `left` is the number of `items` that had not moved by the timeout.
pub(super) fn print_change(output: Output, node_id: u64, done: &str, left: u32, items: &str) -> Outcome {
    match output {
        Output::Json => print_json(&serde_json::json!({ "node_id": node_id, "done": left == 0, "left": left })),
        Output::Table if left == 0 => print_line(format_args!("node {node_id} {done}")),
        Output::Table => {
            print_line(format_args!(
                "node {node_id}: timed out with {left} {items} still moving; run the command again to keep waiting"
            ));
        }
    }
    if left == 0 { Outcome::Done } else { Outcome::Unhealthy }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::record::{Member, member::State};

    use super::*;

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
        let status = ClusterStatusResponse {
            members,
            ..ClusterStatusResponse::default()
        };
        assert_eq!(find(&status, "a").expect("only one is not removed"), 2);
        assert_eq!(find(&status, "1").expect("by id"), 1);
        for (node, expected) in [("b", "use the node id"), ("c", "no node named c"), ("9", "no node 9")] {
            assert!(find(&status, node).expect_err(node).to_string().contains(expected));
        }
    }
}
