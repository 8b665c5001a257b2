//! A secondary workload that registers namespaces, tries one namespace's run ids in another, and sends inputs near the
//! store's size limits. The checks are in `invariants/isolation.rs` and `invariants/limits.rs`.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::temporal::api::common::v1::{WorkflowExecution, WorkflowType};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNamespaceRequest, RegisterNamespaceRequest, StartWorkflowExecutionRequest,
};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status};

use super::invariants::{isolation, limits};
use super::rng::Rng;
use super::script;
use super::wire::Service;
use super::worker::is_retryable;
use super::world::World;

/// The limit on ids in these runs: high enough for an id to exceed the store's limit on keys.
pub const ID_BYTES_MAX: usize = 20_000;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a healed cluster may take to return either a success or a non-retryable error.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct Tenant {
    pub name: String,
    pub id: String,
}

/// A client that retries on any node.
#[derive(Debug)]
pub struct Client {
    pub world: Arc<World>,
    pub rng: Rng,
}

/// Calls an RPC through a [`Client`] until it succeeds or fails with a non-retryable error; see [`Client::call`].
macro_rules! call {
    ($client:expr, $invariant:expr, $rpc:ident, $request:expr) => {{
        let request = $request;
        $client
            .call($invariant, request, |mut service, request| async move {
                service.$rpc(request).await
            })
            .await
    }};
}
pub(crate) use call;

impl Client {
    /// Retries until the call succeeds or fails with a non-retryable error. If the healed cluster does neither in time,
    /// reports a violation of `invariant` and returns `None`.
    pub async fn call<Q: Clone, A, W>(
        &mut self,
        invariant: &str,
        request: Q,
        rpc: impl Fn(Service, Request<Q>) -> W,
    ) -> Option<Result<A, Status>>
    where
        W: Future<Output = Result<Response<A>, Status>>,
    {
        let mut healed = None;
        loop {
            let status = match rpc(self.world.service(&mut self.rng), timed(request.clone())).await {
                Err(status) if is_retryable(&status) => status,
                definite => return Some(definite.map(Response::into_inner)),
            };
            if self.world.call_faults.is_healed()
                && healed.get_or_insert_with(Instant::now).elapsed() > RESPONSE_TIMEOUT
            {
                self.world.report_violation(format!(
                    "{invariant}: a tenant's call never gets a definite response: {status}"
                ));
                return None;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the response of a call that must succeed, or reports a violation.
    pub fn succeeded<A>(&self, invariant: &str, what: &str, outcome: Option<Result<A, Status>>) -> Option<A> {
        outcome?
            .map_err(|status| {
                self.world
                    .report_violation(format!("{invariant}: {what} failed: {status}"));
            })
            .ok()
    }
}

/// Registers one tenant after another. Ends early on a violation.
pub async fn run(world: Arc<World>) -> Option<()> {
    let mut client = Client {
        rng: Rng::of(world.options.seed, "tenants"),
        world: Arc::clone(&world),
    };
    let mut previous: Option<Tenant> = None;
    for number in 0..world.options.tenants {
        sleep(client.rng.millis(0..=6_000)).await;
        let tenant = register(&mut client, format!("tenant-{number}")).await?;
        if let Some(owner) = &previous {
            isolation::check_foreign_run_id(&mut client, owner, &tenant).await?;
        }
        limits::send_boundary_input(&mut client, &tenant).await?;
        previous = Some(tenant);
    }
    Some(())
}

/// Registers a namespace. Returns `None` after a violation.
pub async fn register(client: &mut Client, name: String) -> Option<Tenant> {
    let request = RegisterNamespaceRequest {
        namespace: name.clone(),
        workflow_execution_retention_period: script::millis(3 * 24 * 3_600_000),
        ..RegisterNamespaceRequest::default()
    };
    match call!(client, "liveness", register_namespace, request) {
        // An earlier attempt succeeded.
        Some(Err(status)) if status.code() == Code::AlreadyExists => {}
        outcome => drop(client.succeeded("isolation", "registering a namespace", outcome)?),
    }
    isolation::check_namespace_on_all_nodes(&client.world, &name).await;
    let request = DescribeNamespaceRequest {
        namespace: name.clone(),
        ..DescribeNamespaceRequest::default()
    };
    let described = call!(client, "liveness", describe_namespace, request);
    let id = client
        .succeeded("isolation", "describing a registered namespace", described)?
        .namespace_info?
        .id;
    Some(Tenant { name, id })
}

impl Tenant {
    /// Builds a request to start a workflow that no worker picks up.
    pub fn start(&self, workflow_id: &str) -> StartWorkflowExecutionRequest {
        StartWorkflowExecutionRequest {
            namespace: self.name.clone(),
            workflow_id: workflow_id.to_string(),
            workflow_type: Some(WorkflowType { name: "idle".into() }),
            task_queue: Some(script::queue()),
            request_id: workflow_id.to_string(),
            ..StartWorkflowExecutionRequest::default()
        }
    }
}

pub fn execution(workflow_id: &str, run_id: &str) -> Option<WorkflowExecution> {
    Some(WorkflowExecution {
        workflow_id: workflow_id.to_string(),
        run_id: run_id.to_string(),
    })
}

pub fn timed<Q>(message: Q) -> Request<Q> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}
