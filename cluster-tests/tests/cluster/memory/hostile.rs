//! A hostile client, which sends arbitrary requests in a separate namespace.

use std::collections::HashMap;
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::cluster::shard_of;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::grpc::RawCodec;
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNamespaceRequest, DescribeNamespaceResponse, PollWorkflowTaskQueueRequest, RegisterNamespaceRequest,
    StartWorkflowExecutionRequest,
};
use bristlecone_proto::{Message, Name};
use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codec::CompressionEncoding;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

pub const HOSTILE: &str = "hostile";
/// A timeout that is far longer than any call should take.
pub const TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Connections to each node.
const CONNECTIONS: usize = 4;

pub struct Hostile {
    pub addresses: Vec<String>,
    /// The index of a connection to the leader of the targeted shard.
    pub leader: usize,
    channels: Vec<Channel>,
    namespace_id: String,
    status: ClusterStatusResponse,
}

impl Hostile {
    pub async fn register(cluster: &Cluster) -> Self {
        let addresses = cluster.addresses();
        let channels = (0..CONNECTIONS)
            .flat_map(|_| &addresses)
            .map(|address| endpoint(address).connect_lazy());
        let status = cluster.status().await.expect("fetch the cluster status");
        let leader = cluster.leader(status.shards[0].group_id).await - 1;
        let mut hostile = Self {
            leader,
            channels: channels.collect(),
            addresses,
            namespace_id: String::new(),
            status,
        };
        let register = RegisterNamespaceRequest {
            namespace: HOSTILE.to_owned(),
            workflow_execution_retention_period: Some(prost_types::Duration {
                seconds: 86_400,
                nanos: 0,
            }),
            ..Default::default()
        };
        hostile.call_until_ok::<_, ()>(0, &register).await;
        let describe = DescribeNamespaceRequest {
            namespace: HOSTILE.to_owned(),
            ..Default::default()
        };
        for node in 0..hostile.addresses.len() {
            let described = until("the namespace", || hostile.call(node, &describe, TIMEOUT)).await;
            let described = DescribeNamespaceResponse::decode(described).expect("valid");
            hostile.namespace_id = described.namespace_info.expect("the response has namespace info").id;
        }
        hostile
    }

    /// Returns workflow ids that all belong to the targeted shard, so that one leader takes the whole load.
    pub fn ids(&self, prefix: &str, count: usize) -> Vec<String> {
        let is_targeted =
            |id: &String| shard_of(&self.status, &self.namespace_id, id) == self.status.shards[0].group_id;
        (0..)
            .map(|number| format!("{prefix}-{number}"))
            .filter(is_targeted)
            .take(count)
            .collect()
    }

    /// Makes one attempt on the connection selected by `number`. Accepts responses up to 4 MiB, the client default.
    pub async fn call<Q: Name>(&self, number: usize, request: &Q, time: Duration) -> Result<Bytes, Status> {
        self.send::<Q>(number, request.encode_to_vec().into(), time, false)
            .await
    }

    /// Like [`Hostile::call`], with an encoded request.
    pub async fn send<Q: Name>(
        &self,
        number: usize,
        bytes: Bytes,
        time: Duration,
        gzip: bool,
    ) -> Result<Bytes, Status> {
        let mut grpc = Grpc::new(self.channels[number % self.channels.len()].clone());
        if gzip {
            grpc = grpc.send_compressed(CompressionEncoding::Gzip);
        }
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = Request::new(bytes);
        request.set_timeout(time);
        grpc.unary(request, path::<Q>().parse().expect("valid"), RawCodec)
            .await
            .map(tonic::Response::into_inner)
    }

    /// Retries until the request succeeds. A rejection for lack of memory must be temporary.
    pub async fn call_until_ok<Q: Name, A: Message + Default>(&self, number: usize, request: &Q) -> A {
        A::decode(self.send_until_ok::<Q>(number, request.encode_to_vec().into()).await).expect("a valid response")
    }

    pub async fn send_until_ok<Q: Name>(&self, number: usize, bytes: Bytes) -> Bytes {
        let end = Instant::now() + TIMEOUT;
        loop {
            match self.send::<Q>(number, bytes.clone(), TIMEOUT, false).await {
                Ok(response) => return response,
                Err(status) => {
                    let is_transient = matches!(status.code(), Code::ResourceExhausted | Code::Unavailable);
                    assert!(is_transient && Instant::now() < end, "{}: {status}", Q::NAME);
                }
            }
            sleep_for(RETRY_PAUSE).await;
        }
    }
}

/// Runs `count` calls, `concurrency` of them in parallel, and counts their status codes. Only the `allowed` codes may
/// occur, plus UNAVAILABLE, which an election on a slow machine can cause.
pub async fn call_many<W>(
    count: usize,
    concurrency: usize,
    allowed: &[Code],
    call: impl Fn(usize) -> W,
) -> HashMap<Code, usize>
where
    W: Future<Output = Result<Bytes, Status>>,
{
    let mut outcomes = stream::iter(0..count).map(call).buffer_unordered(concurrency);
    let mut codes = HashMap::new();
    while let Some(outcome) = outcomes.next().await {
        let code = outcome.as_ref().map_or_else(Status::code, |_| Code::Ok);
        assert!(
            allowed.contains(&code) || code == Code::Unavailable,
            "{:?}",
            outcome.as_ref().err()
        );
        if let Err(status) = &outcome
            && code == Code::Unavailable
            && !codes.contains_key(&code)
        {
            println!("    {}", status.message());
        }
        *codes.entry(code).or_default() += 1;
    }
    println!("    {codes:?}");
    codes
}

/// Runs `work` for each number below `count`, with the given concurrency.
pub async fn for_each_concurrent<W: Future<Output = ()>>(count: usize, concurrency: usize, work: impl Fn(usize) -> W) {
    stream::iter(0..count).for_each_concurrent(concurrency, work).await;
}

pub fn endpoint(address: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).expect("address is host:port")
}

/// Returns the path of the RPC whose request type is `Q`.
pub fn path<Q: Name>() -> String {
    format!(
        "/{}.WorkflowService/{}",
        Q::PACKAGE,
        Q::NAME.trim_end_matches("Request")
    )
}

pub fn queue(name: &str) -> Option<TaskQueue> {
    Some(TaskQueue {
        name: name.to_owned(),
        ..Default::default()
    })
}

/// Returns a start request whose workflow type and task queue are both named `kind`.
pub fn start_request(id: &str, kind: &str) -> StartWorkflowExecutionRequest {
    StartWorkflowExecutionRequest {
        namespace: HOSTILE.to_owned(),
        workflow_id: id.to_owned(),
        workflow_type: Some(WorkflowType { name: kind.to_owned() }),
        task_queue: queue(kind),
        request_id: id.to_owned(),
        workflow_task_timeout: Some(prost_types::Duration { seconds: 120, nanos: 0 }),
        ..Default::default()
    }
}

pub fn poll_request(namespace: &str, name: &str) -> PollWorkflowTaskQueueRequest {
    PollWorkflowTaskQueueRequest {
        namespace: namespace.to_owned(),
        task_queue: queue(name),
        ..Default::default()
    }
}
