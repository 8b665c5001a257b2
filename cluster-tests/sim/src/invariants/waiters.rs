//! No node responds to a long poll with an error, and each waiting client gets its result in the end.
//!
//! # Contract
//! The clients wait for executions that no worker runs, so they cause no writes. They retry only if their node ends.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::temporal::api::common::v1::{ActivityType, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::{EventType, HistoryEventFilterType as Filter};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::update::v1 as update;
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};

use crate::options::Fault;
use crate::rng::Rng;
use crate::run::{RECOVERY_TIMEOUT, retry_until_ok};
use crate::script;
use crate::tenants::execution;
use crate::wire::{CallFaults, Service, Wire};
use crate::world::World;

const NAMESPACE: &str = "waiters";
const ID: &str = "awaited";
/// The errors of a node that is not running, or is about to end.
const NODE_ENDED: [&str; 3] = ["connection refused", "connection lost", "the node is restarting"];

#[derive(Debug, Clone, Copy)]
enum Kind {
    History(Filter),
    Update,
    Activity,
    Task,
}

/// The waiting clients. Dropping this stops them.
pub struct Waiters {
    results: JoinSet<()>,
    endless: JoinSet<()>,
}

/// Creates the executions, and starts to wait for them.
pub async fn begin(world: &Arc<World>) -> Waiters {
    let mut waiters = Waiters {
        results: JoinSet::new(),
        endless: JoinSet::new(),
    };
    if !world.options.waiters {
        return waiters;
    }
    let rng = &mut Rng::of(world.options.seed, "awaited executions");
    if let Err(status) = retry_until_ok(async || create(connect(world, rng)).await).await {
        world.report_violation(format!("the awaited executions cannot be created: {status}"));
    }
    for client in ["temporal-go", "temporal-python"] {
        for kind in [
            Kind::History(Filter::CloseEvent),
            Kind::History(Filter::AllEvent),
            Kind::Activity,
        ] {
            waiters.results.spawn(wait(Arc::clone(world), kind, client));
        }
        for kind in [Kind::Update, Kind::Task] {
            waiters.endless.spawn(wait(Arc::clone(world), kind, client));
        }
    }
    waiters
}

impl Waiters {
    /// Terminates the executions, and checks that the clients learn of it.
    pub async fn finish(mut self, world: &World) {
        self.endless.shutdown().await;
        if self.results.is_empty() || world.ledger.has_failed() {
            return;
        }
        let rng = &mut Rng::of(world.options.seed, "awaited results");
        let terminated = retry_until_ok(async || terminate(connect(world, rng)).await).await;
        if timeout(RECOVERY_TIMEOUT, self.results.join_all()).await.is_err() {
            world.report_violation(format!(
                "waiters: a client still waits after the termination: {terminated:?}"
            ));
        }
    }
}

async fn wait(world: Arc<World>, kind: Kind, client: &'static str) {
    let mut rng = Rng::of(world.options.seed, &format!("{client} waits for {kind:?}"));
    // A corrupt row is reported to its reader.
    let may_be_corrupt = world.options.faults.contains(&Fault::BitFlip);
    let mut token = Bytes::new();
    sleep(rng.millis(0..=20_000)).await;
    loop {
        match poll(connect(&world, &mut rng), kind, client, &mut token).await {
            Ok(true) => return,
            Ok(false) => world.counters.count("long poll repeated"),
            Err(status) if NODE_ENDED.iter().any(|message| status.message().starts_with(message)) => {}
            Err(status) if may_be_corrupt && status.code() == Code::DataLoss => {}
            Err(status) => return world.report_violation(format!("waiters: {client}, waiting for {kind:?}: {status}")),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Makes one long poll, and returns whether it has brought the result.
async fn poll(mut service: Service, kind: Kind, client: &'static str, token: &mut Bytes) -> Result<bool, Status> {
    let namespace = NAMESPACE.to_owned();
    match kind {
        Kind::History(filter) => {
            let request = api::GetWorkflowExecutionHistoryRequest {
                namespace,
                execution: execution(ID, ""),
                wait_new_event: true,
                history_event_filter_type: filter.into(),
                next_page_token: token.clone(),
                ..Default::default()
            };
            let page = service
                .get_workflow_execution_history(sent_by(client, request))
                .await?
                .into_inner();
            *token = page.next_page_token;
            let last = page.history.unwrap_or_default().events.pop().unwrap_or_default();
            if token.is_empty() && last.event_type() != EventType::WorkflowExecutionTerminated {
                return Err(Status::internal("the history ended without a close event"));
            }
            Ok(token.is_empty())
        }
        Kind::Update => {
            let meta = Some(update::Meta {
                update_id: client.into(),
                ..Default::default()
            });
            let input = Some(update::Input {
                name: ID.into(),
                ..Default::default()
            });
            let request = api::UpdateWorkflowExecutionRequest {
                namespace,
                workflow_execution: execution(ID, ""),
                request: Some(update::Request {
                    meta,
                    input,
                    ..Default::default()
                }),
                ..Default::default()
            };
            service
                .update_workflow_execution(sent_by(client, request))
                .await
                .map(|_| false)
        }
        Kind::Activity => {
            let request = api::PollActivityExecutionRequest {
                namespace,
                activity_id: ID.into(),
                ..Default::default()
            };
            Ok(service
                .poll_activity_execution(sent_by(client, request))
                .await?
                .into_inner()
                .outcome
                .is_some())
        }
        Kind::Task => {
            let task_queue = Some(TaskQueue {
                name: "empty".into(),
                ..Default::default()
            });
            let request = api::PollActivityTaskQueueRequest {
                namespace,
                task_queue,
                ..Default::default()
            };
            service
                .poll_activity_task_queue(sent_by(client, request))
                .await
                .map(|_| false)
        }
    }
}

async fn create(mut service: Service) -> Result<(), Status> {
    let day = script::millis(86_400_000);
    let register = api::RegisterNamespaceRequest {
        namespace: NAMESPACE.into(),
        workflow_execution_retention_period: day,
        ..Default::default()
    };
    // An earlier attempt may have registered it. If none has, the starts fail.
    drop(service.register_namespace(register).await);
    let workflow = api::StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: ID.into(),
        request_id: ID.into(),
        workflow_type: Some(WorkflowType { name: ID.into() }),
        task_queue: Some(script::queue()),
        ..Default::default()
    };
    service.start_workflow_execution(workflow).await?;
    let activity = api::StartActivityExecutionRequest {
        namespace: NAMESPACE.into(),
        activity_id: ID.into(),
        request_id: ID.into(),
        activity_type: Some(ActivityType { name: ID.into() }),
        task_queue: Some(script::queue()),
        start_to_close_timeout: day,
        ..Default::default()
    };
    service.start_activity_execution(activity).await.map(drop)
}

async fn terminate(mut service: Service) -> Result<(), Status> {
    let namespace = NAMESPACE.into();
    let activity_id = ID.into();
    let request_id = ID.into();
    let activity = api::TerminateActivityExecutionRequest {
        namespace,
        activity_id,
        request_id,
        ..Default::default()
    };
    service.terminate_activity_execution(activity).await?;
    let namespace = NAMESPACE.into();
    let workflow_execution = execution(ID, "");
    let workflow = api::TerminateWorkflowExecutionRequest {
        namespace,
        workflow_execution,
        ..Default::default()
    };
    service.terminate_workflow_execution(workflow).await.map(drop)
}

/// Connects to a random node over a network that loses nothing.
fn connect(world: &World, rng: &mut Rng) -> Service {
    let call_faults = Arc::new(CallFaults::new(&world.options, Arc::clone(&world.counters)));
    call_faults.heal();
    Service::new(Wire {
        node: rng.pick(&world.nodes()).cloned().expect("a cluster has machines"),
        call_faults,
    })
}

fn sent_by<Q>(client: &'static str, message: Q) -> Request<Q> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(70));
    request
        .metadata_mut()
        .insert("client-name", tonic::metadata::MetadataValue::from_static(client));
    request
}
