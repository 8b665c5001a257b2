//! Dispatches Nexus tasks to workers, and returns their results to the node on which the caller is waiting.

use std::time::Duration;

use bristlecone_base::memory::{Tenant, weigh};
use bristlecone_config::NexusTaskSettings;
use bristlecone_machine::validate;
use bristlecone_machine::versioning::version_or_empty;
use bristlecone_proto::entity::{NexusTaskToken, Poll};
use bristlecone_proto::node::nexus_task_result::Outcome;
use bristlecone_proto::node::{Done, NexusTaskResult, QueueKey, TaskKind, deliver, request, response};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::nexus::v1::Request;
use bristlecone_proto::temporal::api::nexus::v1::request::Variant;
use bristlecone_proto::temporal::api::workflowservice::v1::PollNexusTaskQueueResponse;
use bristlecone_proto::time::{self, Units};
use bristlecone_proto::{Priority, Required, record};
use tokio::time::{Instant, timeout_at};

use super::{TaskDispatcher, scaling};
use crate::matching::NexusTask;
use crate::metadata::MetaView;
use crate::nexus::{self, HandlerError, Reply, header};
use crate::routing::{Result, new_id};

/// Longest time that a task waits, whatever its caller's deadline. It is Temporal's matching timeout.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Allowance for a task's bookkeeping here and at its broker.
const TASK_EXTRA_BYTES: usize = 4 << 10;

impl TaskDispatcher {
    /// Hands a start or cancel request to a worker that polls `queue`, and waits for its reply. Nothing is persisted,
    /// and dropping the future cancels the task.
    ///
    /// The caller sets the request's variant, header, endpoint and capabilities. This method lower-cases the header
    /// names, removes the denied headers, and fills in the scheduled time and the `request-timeout` header.
    ///
    /// # Errors
    /// The worker's error, `UPSTREAM_TIMEOUT` shortly before `deadline`, or `RESOURCE_EXHAUSTED` if the namespace's
    /// waiting tasks have used up its share of this node's memory.
    pub async fn dispatch_nexus(
        &self,
        namespace: &record::Namespace,
        queue: &str,
        mut request: Request,
        deadline: Instant,
    ) -> std::result::Result<Reply, HandlerError> {
        let settings = self.dynamic.for_namespace(&namespace.name);
        let settings = &settings.nexus_tasks;
        let now = Instant::now();
        let margin = Duration::from_millis(settings.deadline_margin_ms.unsigned_abs());
        let wait = deadline
            .saturating_duration_since(now)
            .saturating_sub(margin)
            .min(WAIT_MAX);
        if wait.is_zero() {
            return Err(nexus::worker::timeout());
        }
        prepare(&mut request, settings);
        let _charge = (self.history.memory().requests)
            .try_charge(
                Tenant::of(&namespace.id),
                weigh(&request) + TASK_EXTRA_BYTES,
                Priority::Waiter,
            )
            .map_err(|exhausted| HandlerError::concealing(&exhausted.into()))?;
        let is_cancel = matches!(request.variant, Some(Variant::CancelOperation(_)));
        let operation_deadline = operation_timeout(&request).and_then(|timeout| now.checked_add(timeout));
        let task = NexusTask {
            request,
            deadline: now + wait,
            operation_deadline,
        };
        match timeout_at(task.deadline, self.run_nexus_task(&namespace.id, queue, task)).await {
            Ok(Some(outcome)) => nexus::worker::reply(outcome, is_cancel),
            Ok(None) | Err(_) => Err(nexus::worker::timeout()),
        }
    }

    /// Waits for a Nexus task. Returns `None` if none arrives before the deadline.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if this node has too many polls or no memory for the task.
    pub async fn poll_nexus_task(
        &self,
        namespace: &record::Namespace,
        poll: Poll,
        deadline: Instant,
    ) -> Result<Option<PollNexusTaskQueueResponse>> {
        let Some(delivered) = self.poll(namespace, TaskKind::Nexus, poll, deadline).await? else {
            return Ok(None);
        };
        let deliver::Task::Nexus(task) = delivered.task else {
            return Ok(None);
        };
        Ok(Some(PollNexusTaskQueueResponse {
            task_token: self.tokens.seal(&task.token.required("NexusDelivery.token")?),
            request: task.request,
            poller_scaling_decision: scaling(delivered.poller_delta),
            ..PollNexusTaskQueueResponse::default()
        }))
    }

    /// Delivers a worker's result to the caller of a Nexus task.
    ///
    /// # Errors
    /// `NOT_FOUND` if the task has a result already, or its caller is gone. `RESOURCE_EXHAUSTED` if the caller's node
    /// is overloaded, or `DEADLINE_EXCEEDED`.
    pub async fn respond_nexus_task(&self, token: NexusTaskToken, outcome: Outcome, deadline: Instant) -> Result<()> {
        let node = token.node_id;
        let result = NexusTaskResult {
            token: Some(token),
            outcome: Some(outcome),
        };
        let response = if node == self.router.node_id() {
            Some(self.serve_nexus_result(result))
        } else {
            self.forward_result(node, request::Kind::NexusTaskResult(Box::new(result)), deadline)
                .await?
        };
        match response {
            Some(response::Kind::Done(_)) => Ok(()),
            Some(response::Kind::Failed(rejection)) => Err(rejection),
            _ => Err(reply::nexus_task_not_found()),
        }
    }

    /// Passes a worker's result to the caller that waits on this node.
    pub fn serve_nexus_result(&self, result: NexusTaskResult) -> response::Kind {
        let (Some(token), Some(outcome)) = (result.token, result.outcome) else {
            return response::Kind::Failed(reply::not_understood("Nexus task result"));
        };
        if self.queues.complete_nexus_task(token.task_id, outcome) {
            response::Kind::Done(Done {})
        } else {
            response::Kind::Failed(reply::nexus_task_not_found())
        }
    }

    /// Offers a task and waits for its result. Until a worker takes the task, the task is offered again whenever the
    /// deployment version that it goes to changes.
    async fn run_nexus_task(&self, namespace_id: &str, queue: &str, task: NexusTask) -> Option<Outcome> {
        // A task belongs to no workflow, so a random id decides on which side of a ramp it falls.
        let ramp_id = new_id(&*self.entropy);
        let target = |meta: &MetaView| {
            let routing = meta.queue_routing(namespace_id, TaskKind::Nexus, queue);
            version_or_empty(routing.and_then(|routing| routing.target(&ramp_id)))
        };
        let mut meta = self.router.metadata().watch();
        let mut version = target(&meta.borrow_and_update());
        let key = QueueKey {
            namespace_id: namespace_id.into(),
            name: queue.into(),
            kind: TaskKind::Nexus.into(),
        };
        let mut pending = self.queues.add_nexus_task(key, version.clone(), task);
        loop {
            tokio::select! {
                biased;
                outcome = pending.result() => return outcome,
                Ok(()) = meta.changed() => {}
            }
            let latest = target(&meta.borrow_and_update());
            if latest != version {
                version = latest;
                pending.reroute(version.clone());
            }
        }
    }
}

/// Gives a request the form that it would have after a trip over HTTP, and removes the denied headers.
#[expect(deprecated, reason = "older SDKs read the token from the operation id")]
fn prepare(request: &mut Request, settings: &NexusTaskSettings) {
    let is_denied = |name: &str| {
        settings
            .denied_headers
            .iter()
            .any(|pattern| validate::matches_glob(name, pattern))
    };
    header::lower_case(&mut request.header);
    request.header.retain(|name, _| !is_denied(name));
    match &mut request.variant {
        Some(Variant::StartOperation(start)) => {
            header::lower_case(&mut start.callback_header);
            start.payload.get_or_insert_with(nexus::payload::null);
        }
        Some(Variant::CancelOperation(cancel)) => cancel.operation_id.clone_from(&cancel.operation_token),
        None => {}
    }
}

/// Parses the operation timeout. A malformed header is passed on unchanged, because it does not affect the request.
fn operation_timeout(request: &Request) -> Option<Duration> {
    let nanos = time::parse_duration(request.header.get(header::OPERATION_TIMEOUT)?, Units::Go)?;
    Some(Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
}
