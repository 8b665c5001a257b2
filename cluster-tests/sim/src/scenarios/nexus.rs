//! Scenarios in which Nexus calls and completions are lost, repeated, late or rejected.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::grpc::OperatorServiceClient;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::{Command, ScheduleNexusOperationCommandAttributes};
use bristlecone_proto::temporal::api::common::v1::{Callback, callback};
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::nexus::v1::start_operation_response::{Async, Sync, Variant as Started};
use bristlecone_proto::temporal::api::nexus::v1::{
    EndpointSpec, EndpointTarget, Response, StartOperationRequest, StartOperationResponse, endpoint_target, request,
    response,
};
use bristlecone_proto::temporal::api::operatorservice::v1::CreateNexusEndpointRequest;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNexusOperationExecutionRequest, GetWorkflowExecutionHistoryRequest, PollNexusTaskQueueRequest,
    RespondNexusTaskCompletedRequest, StartNexusOperationExecutionRequest, StartWorkflowExecutionRequest,
    TerminateWorkflowExecutionRequest,
};
use bytes::Bytes;
use tokio::time::sleep;
use tonic::Code;

use super::metadata::register;
use super::quarantine::{quarantine, release};
use super::{TestCluster, complete_task, until};
use crate::invariants::nexus::open_operations;
use crate::node::SimNode;
use crate::tenants::{Tenant, execution, timed};
use crate::wire::{Service, Wire};

/// The name of the endpoint, and of the task queue that it targets.
const ENDPOINT: &str = "handler";
/// Each name says what [`Handler`] does with the operation.
const OPERATIONS: [&str; 5] = ["sync", "async", "overtaken", "call-lost", "response-lost"];
const CALLER: &str = "caller";
const PAUSE: Duration = Duration::from_millis(100);

/// Runs every operation from a workflow and standalone. The workflow's calls are in flight during a failover.
pub(super) async fn one_outcome(cluster: &TestCluster) -> anyhow::Result<()> {
    let (shard, [leader, _, survivor]) = cluster.roles().await?;
    let tenant = register(cluster, &survivor).await?;
    create_endpoint(cluster, &survivor, &tenant).await?;
    let api = cluster.api(&survivor);
    let callers = async {
        start_caller(&api, &tenant).await?;
        sleep(Duration::from_millis(cluster.world.options.seed % 40)).await;
        // The node stays down. If it took the shard back, the lost calls would be repeated before they time out.
        cluster.world.crash(&leader, false);
        until("another leader", async || cluster.leader(shard).is_ok()).await?;
        for operation in OPERATIONS {
            let start = StartNexusOperationExecutionRequest {
                namespace: tenant.name.clone(),
                operation_id: operation.into(),
                request_id: operation.into(),
                endpoint: ENDPOINT.into(),
                service: "service".into(),
                operation: operation.into(),
                ..Default::default()
            };
            let is_started = async || {
                api.clone()
                    .start_nexus_operation_execution(timed(start.clone()))
                    .await
                    .is_ok()
            };
            until("a standalone operation to start", is_started).await?;
        }
        let is_done = async || still_open(&api, &tenant).await.is_ok_and(|open| open.is_empty());
        // The check below explains a timeout.
        drop(until("the operations to close", is_done).await);
        // Leave time for late calls and completions to add events.
        sleep(Duration::from_secs(12)).await;
        let open = still_open(&api, &tenant).await?;
        ensure!(
            open.is_empty(),
            "violated: nexus: these operations never closed: {open:?}"
        );
        anyhow::Ok(())
    };
    let mut handler = Handler {
        api: api.clone(),
        tenant: &tenant,
        seen: BTreeSet::new(),
    };
    tokio::select! {
        biased;
        outcome = callers => outcome,
        outcome = handler.run() => outcome,
    }
}

/// The handler's workflow ends while its caller is quarantined. The caller gets the outcome after its release.
pub(super) async fn completion_outlasts_quarantine(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [node, ..]) = cluster.roles().await?;
    let api = cluster.api(&node);
    let tenant = register(cluster, &node).await?;
    create_endpoint(cluster, &node, &tenant).await?;
    api.clone().start_workflow_execution(tenant.start(CALLER)).await?;
    complete_task(&api, &tenant.name, vec![schedule("async")]).await?;
    start_next(&api, &tenant, Some("work")).await?;
    sleep(PAUSE).await;

    let caller = EntityId::new(&tenant.id, &tenant.name, EntityKind::Workflow, CALLER);
    quarantine(cluster, caller.clone()).await?;
    Handler {
        api: api.clone(),
        tenant: &tenant,
        seen: BTreeSet::new(),
    }
    .end_workflow("work")
    .await?;
    sleep(Duration::from_secs(2)).await;
    ensure!(
        open_in_caller(&api, &tenant)
            .await
            .ok()
            .is_none_or(|open| !open.is_empty()),
        "there was no quarantine"
    );
    release(cluster, caller).await?;
    let is_done = async || open_in_caller(&api, &tenant).await.is_ok_and(|open| open.is_empty());
    until("the operation to close", is_done)
        .await
        .context("violated: nexus")
}

/// Answers the next start request asynchronously. The workflow `workflow_id`, if there is one, gets the callback.
pub(super) async fn start_next(api: &Service, tenant: &Tenant, workflow_id: Option<&str>) -> anyhow::Result<()> {
    let mut handler = Handler {
        api: api.clone(),
        tenant,
        seen: BTreeSet::new(),
    };
    let (task_token, start) = handler.next_start().await;
    if let Some(workflow_id) = workflow_id {
        ensure!(
            handler.start_workflow(workflow_id, &start).await,
            "the handler's workflow did not start"
        );
    }
    let started = Async {
        operation_token: start.request_id,
        ..Async::default()
    };
    handler.respond(task_token, Started::AsyncSuccess(started)).await;
    Ok(())
}

/// Returns the command that schedules an operation on the endpoint of [`create_endpoint`].
pub(super) fn schedule(operation: &str) -> Command {
    let attributes = ScheduleNexusOperationCommandAttributes {
        endpoint: ENDPOINT.into(),
        service: "service".into(),
        operation: operation.into(),
        ..Default::default()
    };
    Command {
        command_type: CommandType::ScheduleNexusOperation.into(),
        attributes: Some(Attributes::ScheduleNexusOperationCommandAttributes(attributes)),
        ..Command::default()
    }
}

/// Creates the endpoint, which targets a task queue of `tenant`.
pub(super) async fn create_endpoint(cluster: &TestCluster, node: &Arc<SimNode>, tenant: &Tenant) -> anyhow::Result<()> {
    let wire = Wire {
        node: Arc::clone(node),
        call_faults: Arc::clone(&cluster.world.call_faults),
    };
    let worker = endpoint_target::Worker {
        namespace: tenant.name.clone(),
        task_queue: ENDPOINT.into(),
    };
    let target = EndpointTarget {
        variant: Some(endpoint_target::Variant::Worker(worker)),
    };
    let spec = EndpointSpec {
        name: ENDPOINT.into(),
        target: Some(target),
        description: None,
    };
    OperatorServiceClient::new(wire)
        .create_nexus_endpoint(CreateNexusEndpointRequest { spec: Some(spec) })
        .await?;
    Ok(())
}

/// Starts a workflow that schedules every operation.
async fn start_caller(api: &Service, tenant: &Tenant) -> anyhow::Result<()> {
    api.clone().start_workflow_execution(tenant.start(CALLER)).await?;
    complete_task(api, &tenant.name, OPERATIONS.map(schedule).into()).await
}

/// Checks the caller's history, and returns its open operations.
async fn open_in_caller(api: &Service, tenant: &Tenant) -> anyhow::Result<Vec<String>> {
    let namespace = tenant.name.clone();
    let execution = execution(CALLER, "");
    let request = GetWorkflowExecutionHistoryRequest {
        namespace,
        execution,
        ..Default::default()
    };
    let history = api
        .clone()
        .get_workflow_execution_history(timed(request))
        .await?
        .into_inner()
        .history;
    open_operations(&history.context("there is no history")?.events)
}

/// Returns the operations that are open, standalone ones included.
async fn still_open(api: &Service, tenant: &Tenant) -> anyhow::Result<Vec<String>> {
    let mut open = open_in_caller(api, tenant).await?;
    for operation in OPERATIONS {
        if !open.is_empty() {
            break;
        }
        let namespace = tenant.name.clone();
        let operation_id = operation.into();
        let request = DescribeNexusOperationExecutionRequest {
            namespace,
            operation_id,
            ..Default::default()
        };
        let info = api
            .clone()
            .describe_nexus_operation_execution(timed(request))
            .await?
            .into_inner()
            .info;
        if info.is_none_or(|info| info.close_time.is_none()) {
            open.push(format!("standalone {operation}"));
        }
    }
    Ok(open)
}

/// A Nexus worker. An asynchronous operation is a workflow, which ends by being terminated.
struct Handler<'a> {
    api: Service,
    tenant: &'a Tenant,
    /// The request ids that have arrived before.
    seen: BTreeSet<String>,
}

impl Handler<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        loop {
            let (task_token, start) = self.next_start().await;
            self.handle(task_token, start).await?;
        }
    }

    async fn next_start(&mut self) -> (Bytes, StartOperationRequest) {
        let poll = PollNexusTaskQueueRequest {
            namespace: self.tenant.name.clone(),
            task_queue: queue(),
            ..Default::default()
        };
        loop {
            let task = self
                .api
                .poll_nexus_task_queue(timed(poll.clone()))
                .await
                .map(tonic::Response::into_inner);
            let task = task.unwrap_or_default();
            match task.request.and_then(|request| request.variant) {
                Some(request::Variant::StartOperation(start)) => return (task.task_token, start),
                _ => sleep(PAUSE).await,
            }
        }
    }

    async fn handle(&mut self, task_token: Bytes, start: StartOperationRequest) -> anyhow::Result<()> {
        let is_first = self.seen.insert(start.request_id.clone());
        let started = Started::AsyncSuccess(Async {
            operation_token: start.request_id.clone(),
            ..Async::default()
        });
        match start.operation.as_str() {
            "call-lost" if is_first => {}
            "sync" | "call-lost" => self.respond(task_token, Started::SyncSuccess(Sync::default())).await,
            // The server repeats a call that gets no response.
            _ if !self.start_workflow(&start.request_id, &start).await => {}
            "response-lost" if is_first => {}
            "overtaken" => {
                self.end_workflow(&start.request_id).await?;
                sleep(PAUSE).await;
                self.respond(task_token, started).await;
            }
            _ => {
                self.respond(task_token, started).await;
                self.end_workflow(&start.request_id).await?;
            }
        }
        Ok(())
    }

    /// Starts the operation's workflow with two copies of the callback, so that its completion is repeated.
    async fn start_workflow(&mut self, workflow_id: &str, start: &StartOperationRequest) -> bool {
        let nexus = callback::Nexus {
            url: start.callback.clone(),
            header: start.callback_header.clone(),
        };
        let callback = Callback {
            variant: Some(callback::Variant::Nexus(nexus)),
            ..Callback::default()
        };
        let request = StartWorkflowExecutionRequest {
            request_id: start.request_id.clone(),
            task_queue: queue(),
            completion_callbacks: vec![callback; 2],
            ..self.tenant.start(workflow_id)
        };
        self.api.start_workflow_execution(timed(request)).await.is_ok()
    }

    async fn end_workflow(&self, workflow_id: &str) -> anyhow::Result<()> {
        let request = TerminateWorkflowExecutionRequest {
            namespace: self.tenant.name.clone(),
            workflow_execution: execution(workflow_id, ""),
            ..Default::default()
        };
        until("the handler's workflow to end", async || {
            let outcome = self
                .api
                .clone()
                .terminate_workflow_execution(timed(request.clone()))
                .await;
            outcome.err().is_none_or(|status| status.code() == Code::NotFound)
        })
        .await
    }

    async fn respond(&mut self, task_token: Bytes, started: Started) {
        let variant = response::Variant::StartOperation(StartOperationResponse { variant: Some(started) });
        let request = RespondNexusTaskCompletedRequest {
            namespace: self.tenant.name.clone(),
            task_token,
            response: Some(Response { variant: Some(variant) }),
            ..Default::default()
        };
        // A failure is one more lost response.
        drop(self.api.respond_nexus_task_completed(timed(request)).await);
    }
}

fn queue() -> Option<TaskQueue> {
    Some(TaskQueue {
        name: ENDPOINT.into(),
        ..TaskQueue::default()
    })
}
