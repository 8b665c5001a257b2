//! Permissions of all RPCs, isolation between namespaces, and the audit log.

mod audit;
mod matrix;
mod namespaces;
mod nexus;
mod operators;
mod privileges;
mod removals;
mod shares;

use std::fmt::Debug;
use std::process::Output;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::jwt::TokenIssuer;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::admin::{ClusterStatusRequest, ClusterStatusResponse};
use bristlecone_proto::google::rpc;
use bristlecone_proto::grpc::RawCodec;
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::errordetails::v1::PermissionDeniedFailure;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNamespaceRequest, DescribeNamespaceResponse, RegisterNamespaceRequest, StartWorkflowExecutionRequest,
};
use bristlecone_proto::{Message, Name};
use bytes::Bytes;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const SHOP: &str = "shop";
const BANK: &str = "bank";
/// A namespace that does not exist.
const VOID: &str = "void";

/// Builds a message whose other fields have their defaults.
macro_rules! message {
    ($kind:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        #[allow(deprecated, clippy::needless_update, clippy::useless_conversion, reason = "it serves all messages")]
        let message = $kind { $($field: $value.into(),)* ..Default::default() };
        message
    }};
}
use message;

/// A cluster that accepts the tokens of one issuer.
struct Secured {
    cluster: Cluster,
    issuer: TokenIssuer,
}

impl Secured {
    fn unstarted(name: &str, count: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::unstarted(name, count);
        let issuer = TokenIssuer::new(&cluster.node(1).dir);
        for number in cluster.numbers() {
            cluster.node(number).flags = flags.iter().map(ToString::to_string).chain(issuer.flags()).collect();
        }
        Self { cluster, issuer }
    }

    /// Starts the nodes, waits until they are ready, and registers [`SHOP`] and [`BANK`].
    async fn start(&mut self) {
        self.cluster.start_all();
        let root = self.root();
        let count = self.cluster.numbers().len();
        until("all nodes to be ready", || async {
            let status: ClusterStatusResponse = root.call(&ClusterStatusRequest::default()).await?;
            let ready = status
                .nodes
                .values()
                .filter(|reply| reply.node.as_ref().is_some_and(|node| node.ready));
            ensure!(ready.count() == count, "{:?}", status.nodes);
            Ok(())
        })
        .await;
        for name in [SHOP, BANK] {
            // A retry after an election can find that the first attempt succeeded.
            let code = root.send(&register(name)).await.err().map(|status| status.code());
            assert!(matches!(code, None | Some(Code::AlreadyExists)), "{code:?}");
        }
    }

    /// Returns a client of one node that sends no credentials.
    fn anonymous(&self, number: usize) -> Client {
        Client::new(&self.cluster.address(number))
    }

    fn client(&self, number: usize, subject: &str, permissions: &[&str]) -> Client {
        Client {
            token: Some(self.issuer.token(subject, permissions)),
            ..self.anonymous(number)
        }
    }

    /// Runs a command of the CLI as the cluster's admin.
    fn cli(&self, command: &str) -> Output {
        let token = self.issuer.token("root", &["temporal-system:admin"]);
        let (name, arguments) = command.split_once(' ').expect("a subcommand");
        let arguments: Vec<&str> = arguments
            .split(' ')
            .chain(["--tls=false", "--api-key", &token])
            .collect();
        self.cluster.command(1, name, &arguments)
    }

    fn root(&self) -> Client {
        self.client(1, "root", &["temporal-system:admin"])
    }
}

/// Calls any RPC on one node, and retries transient failures.
#[derive(Clone)]
struct Client {
    channel: Channel,
    token: Option<String>,
}

impl Client {
    fn new(address: &str) -> Self {
        let channel = Endpoint::from_shared(format!("http://{address}"))
            .expect("host:port")
            .connect_lazy();
        Self { channel, token: None }
    }

    async fn call<Q: Name, A: Message + Default>(&self, request: &Q) -> Result<A, Status> {
        self.send(request)
            .await
            .map(|response| A::decode(response).expect("the RPC's response"))
    }

    async fn send<Q: Name>(&self, request: &Q) -> Result<Bytes, Status> {
        self.send_encoded(&path::<Q>(), request.encode_to_vec().into()).await
    }

    /// Asserts that the request is denied, and returns the reason.
    async fn denied<Q: Name>(&self, request: &Q) -> String {
        let outcome = self.send(request).await;
        denial(&outcome).unwrap_or_else(|| panic!("{} was not denied: {outcome:?}", Q::NAME))
    }

    async fn code<Q: Name>(&self, request: &Q) -> Code {
        self.send(request)
            .await
            .map_or_else(|status| status.code(), |_| Code::Ok)
    }

    async fn send_encoded(&self, path: &str, message: Bytes) -> Result<Bytes, Status> {
        until(path, || async {
            match self.send_once(path, message.clone()).await {
                Err(status) if is_transient(&status) => Err(status),
                outcome => Ok(outcome),
            }
        })
        .await
    }

    /// Returns the first message of the response, so that it also works for streams.
    async fn send_once(&self, path: &str, message: Bytes) -> Result<Bytes, Status> {
        let request = self.request(message);
        let path = path.parse().expect("a valid path");
        Ok(self
            .grpc()
            .await?
            .server_streaming(request, path, RawCodec)
            .await?
            .into_inner()
            .message()
            .await?
            .unwrap_or_default())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(CALL_TIMEOUT);
        // SDKs send this header for proxies. It must have no effect.
        request
            .metadata_mut()
            .insert("temporal-namespace", SHOP.parse().expect("a valid header"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert(
                "authorization",
                format!("Bearer {token}").parse().expect("a valid header"),
            );
        }
        request
    }

    async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }

    async fn namespace_id(&self, name: &str) -> String {
        let described: DescribeNamespaceResponse = self.call(&describe(name)).await.expect("the namespace exists");
        described.namespace_info.unwrap_or_default().id
    }
}

fn is_transient(status: &Status) -> bool {
    let is_transport = std::error::Error::source(status).is_some();
    is_transport
        || matches!(
            status.code(),
            Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded
        )
}

/// Returns the path of the RPC whose request type is `Q`.
fn path<Q: Name>() -> String {
    let service = match Q::PACKAGE {
        "bristlecone.admin.v1" => "AdminService",
        "temporal.api.operatorservice.v1" => "OperatorService",
        _ => "WorkflowService",
    };
    format!("/{}.{service}/{}", Q::PACKAGE, Q::NAME.trim_end_matches("Request"))
}

/// Returns the reason if authorization denied the call. Some disabled RPCs use the same code with another message.
fn denial<T: Debug>(outcome: &Result<T, Status>) -> Option<String> {
    let status = outcome
        .as_ref()
        .err()
        .filter(|status| status.message() == "Request unauthorized.")?;
    assert_eq!(status.code(), Code::PermissionDenied);
    let detail = rpc::Status::decode(status.details())
        .expect("a status")
        .details
        .pop()
        .expect("a detail");
    assert!(detail.type_url.ends_with(".PermissionDeniedFailure"), "{detail:?}");
    Some(
        PermissionDeniedFailure::decode(detail.value.as_slice())
            .expect("a failure")
            .reason,
    )
}

fn register(name: &str) -> RegisterNamespaceRequest {
    let retention = prost_types::Duration {
        seconds: 86_400,
        nanos: 0,
    };
    message!(RegisterNamespaceRequest {
        namespace: name,
        workflow_execution_retention_period: retention
    })
}

fn describe(name: &str) -> DescribeNamespaceRequest {
    message!(DescribeNamespaceRequest { namespace: name })
}

/// Returns a request to start a workflow on a task queue of the same name.
fn start(namespace: &str, workflow_id: &str) -> StartWorkflowExecutionRequest {
    message!(StartWorkflowExecutionRequest {
        namespace: namespace,
        workflow_id: workflow_id,
        request_id: workflow_id,
        workflow_type: message!(WorkflowType { name: "W" }),
        workflow_task_timeout: prost_types::Duration { seconds: 120, nanos: 0 },
        task_queue: queue(workflow_id),
    })
}

fn queue(name: &str) -> TaskQueue {
    message!(TaskQueue { name: name })
}
