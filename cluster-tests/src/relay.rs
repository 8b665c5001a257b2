//! A gRPC proxy in front of the cluster that duplicates, reorders and delays requests.
//!
//! # Contract
//! Every request that reaches the relay is delivered, even if its caller has gone away. The caller receives the first
//! successful response to any copy, or else the last failure. Polls are never duplicated, because a task handed to
//! the duplicate would not reach a worker.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::mode;
use crate::wait::sleep_for;

/// Maximum number of duplicates per request.
const COPIES_MAX: u64 = 2;
const GRPC_STATUS: &str = "grpc-status";
/// Maximum delay of a duplicate. Long enough for the caller's next request to overtake it.
const COPY_DELAY_MS_MAX: u64 = 120;

/// A running proxy. Stops on drop.
#[derive(Debug)]
pub struct Relay {
    /// The address for clients and workers to connect to.
    pub address: String,
    state: Arc<State>,
    server: JoinHandle<()>,
}

#[derive(Debug)]
struct State {
    duplicate: bool,
    held: watch::Sender<bool>,
    copies: AtomicU64,
    rejected: AtomicU64,
}

impl Relay {
    /// Starts a proxy that forwards to the first of `nodes`. If `duplicate` is set, it also sends duplicates of
    /// mutating requests to the following nodes.
    pub async fn start(nodes: &[String], duplicate: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("listener is bound").to_string();
        let connect = |node: &String| {
            Endpoint::from_shared(format!("http://{node}"))
                .expect("address is host:port")
                .connect_lazy()
        };
        let held = watch::Sender::new(false);
        let state = Arc::new(State {
            duplicate,
            held,
            copies: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
        });
        let proxy = Proxy {
            nodes: nodes.iter().map(connect).collect(),
            state: Arc::clone(&state),
        };
        let server = tokio::spawn(async move {
            let served = Server::builder()
                .add_service(proxy)
                .serve_with_incoming(TcpIncoming::from(listener));
            served.await.expect("run the relay");
        });
        Self { address, state, server }
    }

    /// Holds back all requests and responses, as if the callers had frozen.
    pub fn hold(&self) {
        self.state.held.send_replace(true);
    }

    /// Delivers everything that was held back and resumes forwarding.
    pub fn release(&self) {
        self.state.held.send_replace(false);
    }

    /// Returns the number of duplicates sent.
    pub fn copies(&self) -> u64 {
        self.state.copies.load(Ordering::Relaxed)
    }

    /// Returns the number of task completions rejected with `NotFound` because the task was reassigned or finished.
    pub fn rejected_completions(&self) -> u64 {
        self.state.rejected.load(Ordering::Relaxed)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.server.abort();
    }
}

#[derive(Debug, Clone)]
struct Proxy {
    nodes: Vec<Channel>,
    state: Arc<State>,
}

impl NamedService for Proxy {
    const NAME: &'static str = "temporal.api.workflowservice.v1.WorkflowService";
}

impl tower::Service<Request<Body>> for Proxy {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let proxy = self.clone();
        async move { Ok(proxy.forward(request).await.unwrap_or_else(Status::into_http)) }.boxed()
    }
}

impl Proxy {
    async fn forward(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let rpc = parts.uri.path().rsplit('/').next().unwrap_or_default().to_string();
        let extra = if self.state.duplicate && is_mutating(&rpc) {
            mode::choose(1..=COPIES_MAX)
        } else {
            0
        };
        let copies: FuturesUnordered<_> = (0..=extra)
            .zip(self.nodes.iter().cycle())
            .map(|(copy, node)| {
                let late = if copy == 0 {
                    0
                } else {
                    mode::choose(0..=COPY_DELAY_MS_MAX)
                };
                let sent = deliver(Arc::clone(&self.state), node.clone(), parts.clone(), body.clone(), late);
                // Spawned, so that delivery continues if the caller goes away.
                tokio::spawn(sent)
            })
            .collect();
        self.state.copies.fetch_add(extra, Ordering::Relaxed);
        let response = first_success(copies).await?;
        if rpc.starts_with("Respond") && response.code == Code::NotFound {
            self.state.rejected.fetch_add(1, Ordering::Relaxed);
        }
        Ok(response.into_http())
    }
}

/// Returns whether an RPC changes state and is not a poll.
fn is_mutating(rpc: &str) -> bool {
    !["Poll", "Get", "Describe", "List", "Count"]
        .iter()
        .any(|reads| rpc.starts_with(reads))
}

/// A fully buffered response.
struct BufferedResponse {
    code: Code,
    parts: http::response::Parts,
    body: Bytes,
    trailers: Option<HeaderMap>,
}

impl BufferedResponse {
    fn into_http(self) -> Response<Body> {
        let trailers = self.trailers.map(Ok);
        Response::from_parts(
            self.parts,
            Body::new(Full::new(self.body).with_trailers(async move { trailers })),
        )
    }
}

async fn deliver(
    state: Arc<State>,
    node: Channel,
    parts: http::request::Parts,
    body: Bytes,
    late_ms: u64,
) -> Result<BufferedResponse, Status> {
    let mut held = state.held.subscribe();
    let gone = |_| Status::unavailable("the relay has stopped");
    held.wait_for(|held| !*held).await.map_err(gone)?;
    sleep_for(Duration::from_millis(late_ms)).await;
    let request = Request::from_parts(parts, Body::new(Full::new(body)));
    let response = node
        .oneshot(request)
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let (parts, body) = response.into_parts();
    let body = body.collect().await?;
    let trailers = body.trailers().cloned();
    let status = trailers.as_ref().and_then(|trailers| trailers.get(GRPC_STATUS));
    let status = status.or_else(|| parts.headers.get(GRPC_STATUS));
    let code = status.map_or(Code::Unknown, |status| Code::from_bytes(status.as_bytes()));
    held.wait_for(|held| !*held).await.map_err(gone)?;
    Ok(BufferedResponse {
        code,
        parts,
        body: body.to_bytes(),
        trailers,
    })
}

async fn first_success(
    mut copies: FuturesUnordered<JoinHandle<Result<BufferedResponse, Status>>>,
) -> Result<BufferedResponse, Status> {
    let mut last = Err(Status::unavailable("no response"));
    while let Some(copy) = copies.next().await {
        let response = copy.unwrap_or_else(|_| Err(Status::unavailable("the relay has stopped")));
        if response.as_ref().is_ok_and(|response| response.code == Code::Ok) {
            return response;
        }
        last = response;
    }
    last
}
