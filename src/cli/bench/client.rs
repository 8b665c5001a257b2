//! The connections through which `bristlecone bench` calls the server's nodes, and the retries of those calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use bristlecone_base::tls::client::{ApiChannel, ConnectError, Connector};
use bristlecone_proto::grpc::is_transient;
use bristlecone_proto::grpc::{OperatorServiceClient, WorkflowServiceClient};
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeNamespaceRequest;
use bristlecone_runtime::retry::RetryPolicy;
use tonic::{Code, Response, Status};

pub type Service = WorkflowServiceClient<ApiChannel>;

/// HTTP/2 connections per node. With only one, the load generator would be the bottleneck.
const CONNECTIONS: usize = 4;
const RETRY: RetryPolicy =
    RetryPolicy::constant("bench", Duration::from_millis(20)).with_time_limit(Duration::from_secs(60));
const MESSAGE_MAX: usize = 128 << 20;

/// A pool of connections to all nodes. Clones share the pool.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    namespace: String,
    services: Vec<Service>,
    operator: OperatorServiceClient<ApiChannel>,
    next: AtomicUsize,
    retries: AtomicU64,
}

impl Client {
    /// Creates the pool and checks that the namespace exists.
    ///
    /// # Errors
    /// Fails if a target is not `HOST:PORT`, the TLS settings do not fit it, or the namespace cannot be described.
    pub async fn connect(connector: &Connector, targets: &[String], namespace: &str) -> anyhow::Result<Self> {
        for target in targets {
            // An unreachable server may still be starting, so only a mismatch in the settings fails here. The first
            // call retries an unreachable server.
            if let Err(ConnectError::Mismatch(problem)) = connector.check(target).await {
                bail!("cannot connect to {target}: {problem}");
            }
        }
        let mut services = Vec::new();
        for _ in 0..CONNECTIONS {
            for target in targets {
                let channel = connector.channel(target, None)?;
                services.push(Service::new(channel).max_decoding_message_size(MESSAGE_MAX));
            }
        }
        let first = targets.first().context("no address was given")?;
        let operator = OperatorServiceClient::new(connector.channel(first, None)?);
        let inner = Inner {
            namespace: namespace.to_string(),
            services,
            operator,
            next: AtomicUsize::new(0),
            retries: AtomicU64::new(0),
        };
        let client = Self { inner: Arc::new(inner) };
        let request = DescribeNamespaceRequest {
            namespace: namespace.to_string(),
            ..DescribeNamespaceRequest::default()
        };
        let described = client.call(&request, |mut service, request| async move {
            service.describe_namespace(request).await
        });
        described
            .await
            .with_context(|| format!("namespace {namespace} at {}", targets.join(", ")))?;
        Ok(client)
    }

    pub fn namespace(&self) -> String {
        self.inner.namespace.clone()
    }

    /// Returns the next connection in round-robin order.
    pub fn service(&self) -> Service {
        let next = self.inner.next.fetch_add(1, Ordering::Relaxed);
        let services = &self.inner.services;
        services
            .get(next % services.len().max(1))
            .cloned()
            .expect("there is at least one target")
    }

    /// Returns a connection to the first node's operator service.
    pub fn operator(&self) -> OperatorServiceClient<ApiChannel> {
        self.inner.operator.clone()
    }

    /// Returns the number of retries so far.
    pub fn retries(&self) -> u64 {
        self.inner.retries.load(Ordering::Relaxed)
    }

    /// Makes a call, retrying transient errors on the next connection.
    ///
    /// # Errors
    /// Returns the first non-retryable status, or the last status after a minute of retries.
    pub async fn call<Q: Clone, T, F>(&self, request: &Q, call: impl Fn(Service, Q) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut retries = RETRY.begin();
        loop {
            match call(self.service(), request.clone()).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if is_retryable(&status) && retries.has_next() => {
                    self.inner.retries.fetch_add(1, Ordering::Relaxed);
                    retries.pause().await;
                }
                Err(status) => return Err(status),
            }
        }
    }
}

/// Like the SDKs, the load generator also retries a server's internal errors.
fn is_retryable(status: &Status) -> bool {
    is_transient(status) || matches!(status.code(), Code::Unknown | Code::Internal)
}
