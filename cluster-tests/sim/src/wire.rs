//! The simulated network between clients and nodes. It delays, drops and duplicates requests, and delays and drops
//! responses.
//!
//! # Contract
//! A handler runs as one of the node's tasks, so it dies with the node. In that case, and whenever a message is lost,
//! the caller gets `UNAVAILABLE` and cannot know whether the call took effect.

use std::sync::Arc;
use std::task::{Context, Poll};

use bristlecone_proto::grpc::WorkflowServiceClient;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{self, sleep};
use tonic::Status;
use tonic::body::Body;

use super::counters::Counters;
use super::node::{Running, SimNode};
use super::options::Options;
use super::rng::Rng;

/// Timeout for calls that do not set one.
const DEFAULT_TIMEOUT: time::Duration = time::Duration::from_secs(30);

pub type Service = WorkflowServiceClient<Wire>;

/// A client's connection to one node.
#[derive(Debug, Clone)]
pub struct Wire {
    pub node: Arc<SimNode>,
    pub call_faults: Arc<CallFaults>,
}

/// Decides which faults affect each client call.
#[derive(Debug)]
pub struct CallFaults {
    rng: Mutex<Rng>,
    options: Options,
    healed: std::sync::atomic::AtomicBool,
    counters: Arc<Counters>,
}

#[derive(Debug, Clone, Copy)]
struct Delivery {
    request_delay: time::Duration,
    response_delay: time::Duration,
    duplicate_after: time::Duration,
    lost: bool,
    response_lost: bool,
    duplicated: bool,
    cancel_after: Option<time::Duration>,
}

impl CallFaults {
    pub fn new(options: &Options, counters: Arc<Counters>) -> Self {
        let rng = Mutex::new(Rng::of(options.seed, "weather"));
        Self {
            rng,
            options: options.clone(),
            healed: false.into(),
            counters,
        }
    }

    /// Stops injecting faults. This also marks the end of the fault phase.
    pub fn heal(&self) {
        self.healed.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    pub fn is_healed(&self) -> bool {
        self.healed.load(std::sync::atomic::Ordering::Relaxed)
    }

    fn draw(&self) -> Delivery {
        let rng = &mut *self.rng.lock();
        let options = &self.options;
        let healed = self.is_healed();
        let mut chance = |per_mille: u64, name: &'static str| {
            let hit = rng.per_mille(per_mille) && !healed;
            if hit {
                self.counters.count(name);
            }
            hit
        };
        let lost = chance(options.lost, "call lost");
        let response_lost = chance(options.responses_lost, "response lost");
        let duplicated = chance(options.duplicated, "call duplicated");
        let cancelled = chance(options.cancelled, "call cancelled");
        Delivery {
            request_delay: rng.millis(0..=options.call_ms_max),
            response_delay: rng.millis(0..=options.call_ms_max),
            duplicate_after: rng.millis(0..=200),
            lost,
            response_lost,
            duplicated,
            cancel_after: cancelled.then(|| rng.millis(0..=20)),
        }
    }
}

impl tower::Service<http::Request<Body>> for Wire {
    type Response = http::Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        send(self.clone(), request).boxed()
    }
}

async fn send(wire: Wire, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
    let delivery = wire.call_faults.draw();
    let (parts, body) = request.into_parts();
    let bytes = body.collect().await?.to_bytes();
    sleep(delivery.request_delay).await;
    if delivery.lost {
        return Err(Status::unavailable("the call was lost"));
    }
    let timeout = timeout_of(&parts).unwrap_or(DEFAULT_TIMEOUT);
    let up = wire
        .node
        .listening()
        .ok_or_else(|| Status::unavailable("connection refused"))?;
    let first = deliver(&up, parts.clone(), bytes.clone());
    if delivery.duplicated {
        let node = Arc::clone(&wire.node);
        tokio::spawn(async move {
            sleep(delivery.duplicate_after).await;
            if let Some(up) = node.listening() {
                // The duplicate's response is discarded.
                drop(deliver(&up, parts, bytes).1.await);
            }
        });
    }
    let (handler, response) = first;
    let timeout = delivery.cancel_after.unwrap_or(timeout);
    let Ok(received) = time::timeout(timeout, response).await else {
        // When a client disconnects, the server drops the handler at its current await point.
        handler.abort();
        return Err(Status::unavailable("the caller gave up"));
    };
    let response = received.map_err(|_| Status::unavailable("connection lost"))?;
    sleep(delivery.response_delay).await;
    if delivery.response_lost {
        Err(Status::unavailable("the response was lost"))
    } else {
        Ok(response)
    }
}

/// Returns how long the caller waits. Like a real client, it waits slightly longer than the timeout it sent.
fn timeout_of(parts: &http::request::Parts) -> Option<time::Duration> {
    let text = parts.headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    let timeout = match unit {
        "n" => time::Duration::from_nanos(number),
        "u" => time::Duration::from_micros(number),
        "m" => time::Duration::from_millis(number),
        "S" => time::Duration::from_secs(number),
        "M" => time::Duration::from_secs(number * 60),
        _ => return None,
    };
    Some(timeout + time::Duration::from_millis(200))
}

/// Spawns the handler as one of the node's tasks.
fn deliver(
    up: &Running,
    parts: http::request::Parts,
    bytes: Bytes,
) -> (tokio::task::AbortHandle, oneshot::Receiver<http::Response<Body>>) {
    let (sender, receiver) = oneshot::channel();
    let mut service = up.service.clone();
    let handler = up.tasks.spawn(async move {
        let request = http::Request::from_parts(parts, Body::new(Full::new(bytes)));
        let Ok(response) = tower::Service::call(&mut service, request).await;
        let (parts, body) = response.into_parts();
        if let Ok(body) = body.collect().await {
            // The caller may have given up.
            drop(sender.send(http::Response::from_parts(parts, Body::new(body))));
        }
    });
    (handler, receiver)
}
