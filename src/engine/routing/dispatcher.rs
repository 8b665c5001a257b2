//! Hands tasks to workers. It holds each poll until a task arrives, attaches history to the task, and signs its token.
//! The frontend's handlers for polls and for task responses call it. To *seal* a token is to encode and sign it.

mod commands;
mod limits;
mod nexus;
mod queries;
mod undo;

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory;
use bristlecone_base::token::Tokens;
use bristlecone_base::traces::{self, attribute};
use bristlecone_config::DynamicConfig;
use bristlecone_machine::context::NamespaceLookup;
use bristlecone_proto::entity::{
    ActivityStarted, CompleteWorkflowTask, EntityId, HistoryPageToken, Poll, Quarantine, WorkflowTaskStarted,
    WorkflowTaskToken,
};
use bristlecone_proto::node::{
    DescribeQueue, EventPage, QueryDelivery, QueueDescription, QueueKey, TaskKind, VersionFilter, WorkflowDelivery,
    deliver, request, response,
};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, WorkflowExecution};
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::temporal::api::taskqueue::v1::{PollerScalingDecision, TaskQueue};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueResponse, PollWorkflowTaskQueueResponse, RespondWorkflowTaskCompletedRequest,
    RespondWorkflowTaskCompletedResponse, StartActivityExecutionRequest, StartActivityExecutionResponse,
    StartWorkflowExecutionRequest, StartWorkflowExecutionResponse,
};
use bristlecone_proto::{EntityKind, Message, Required, record};
use bristlecone_runtime::{Entropy, Tasks};
use bristlecone_transport::PeerError;
use bytes::Bytes;
use tokio::time::Instant;

use super::errors::{corrupt_history, overloaded, peer_failure, unavailable};
use super::metrics::Request;
use super::requests::StandaloneStart;
use super::{EventOrder, HistoryClient, Result, Router, new_id};
use crate::matching::{Delivered, QueueSeries, Queues};

/// Maximum number of events that are read for the first history page of a workflow task.
const PAGE_EVENTS: u32 = 256;
/// That page also ends once its decoded events take this many bytes, which can be 40 times their stored size.
const PAGE_DECODED_BYTES: usize = 8 << 20;
/// A page that is stored in at most this many bytes is not weighed, because weighing takes time.
const SMALL_PAGE_BYTES: usize = 64 << 10;
/// Allowance for the tokens, names and buffer that a poll response adds to the delivered task.
const RESPONSE_EXTRA_BYTES: usize = 16 << 10;

/// Serves the calls that give tasks to workers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TaskDispatcher {
    router: Router,
    history: HistoryClient,
    queues: Queues,
    tokens: Arc<Tokens>,
    dynamic: Arc<DynamicConfig>,
    entropy: Arc<dyn Entropy>,
    tasks: Tasks,
}

impl TaskDispatcher {
    /// Creates a dispatcher that parks polls in `queues` and seals task tokens with `tokens`.
    pub fn new(
        router: Router,
        history: HistoryClient,
        queues: Queues,
        tokens: Arc<Tokens>,
        dynamic: Arc<DynamicConfig>,
        entropy: Arc<dyn Entropy>,
        tasks: Tasks,
    ) -> Self {
        Self {
            router,
            history,
            queues,
            tokens,
            dynamic,
            entropy,
            tasks,
        }
    }

    /// Returns the node's dynamic configuration.
    pub(super) fn dynamic(&self) -> &DynamicConfig {
        &self.dynamic
    }

    /// Waits for a workflow or query task. Returns `None` if none arrives before the deadline. Dropping the future
    /// cancels the poll.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if this node has too many polls or no memory for the task, or `DATA_LOSS` if the history of
    /// a query task is corrupt.
    pub async fn poll_workflow_task(
        &self,
        namespace: &record::Namespace,
        poll: Poll,
        deadline: Instant,
    ) -> Result<Option<PollWorkflowTaskQueueResponse>> {
        let Some(delivered) = self.poll(namespace, TaskKind::Workflow, poll, deadline).await? else {
            return Ok(None);
        };
        let task = match delivered.task {
            deliver::Task::Workflow(delivery) => match self.workflow_task(namespace, *delivery) {
                // The workflow's history is corrupt, and the workflow is being quarantined. Return an empty response
                // instead of the error, so that the worker polls again for the tasks of other workflows.
                Err(rejection) if rejection.code == reply::code::DATA_LOSS => return Ok(None),
                task => task?,
            },
            deliver::Task::Query(delivery) => self.query_task(namespace, delivery)?,
            deliver::Task::Activity(_) | deliver::Task::Nexus(_) => return Ok(None),
        };
        Ok(Some(PollWorkflowTaskQueueResponse {
            backlog_count_hint: delivered.backlog_count_hint,
            poller_scaling_decision: scaling(delivered.poller_delta),
            ..task
        }))
    }

    /// Records the rate limit of an activity poll, or its absence, which decides whether its queue has eager starts.
    pub fn note_activity_poll(&self, namespace: &record::Namespace, poll: &Poll) {
        self.queues.note_activity_poll(&namespace.id, poll);
    }

    /// Waits for an activity task. Returns `None` if none arrives before the deadline.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if this node has too many polls or no memory for the task.
    pub async fn poll_activity_task(
        &self,
        namespace: &record::Namespace,
        mut poll: Poll,
        deadline: Instant,
    ) -> Result<Option<PollActivityTaskQueueResponse>> {
        if let Some(principal) = super::current_client().principal {
            poll.worker.get_or_insert_default().principal = Some(*principal);
        }
        let Some(delivered) = self.poll(namespace, TaskKind::Activity, poll, deadline).await? else {
            return Ok(None);
        };
        match delivered.task {
            deliver::Task::Activity(started) => Ok(Some(PollActivityTaskQueueResponse {
                poller_scaling_decision: scaling(delivered.poller_delta),
                ..self.activity_task(*started)?
            })),
            deliver::Task::Workflow(_) | deliver::Task::Query(_) | deliver::Task::Nexus(_) => Ok(None),
        }
    }

    /// Returns a task queue's pollers and backlog, as reported by its broker.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the broker is unreachable, `RESOURCE_EXHAUSTED` if it is overloaded, or `DEADLINE_EXCEEDED`.
    pub async fn describe_queue(
        &self,
        namespace_id: &str,
        name: &str,
        kind: TaskKind,
        deadline: Instant,
    ) -> Result<QueueDescription> {
        let queue = QueueKey {
            namespace_id: namespace_id.to_string(),
            name: name.to_string(),
            kind: kind.into(),
        };
        self.ask_broker(queue, None, deadline).await
    }

    /// Returns the pollers of one deployment version on a task queue, and that version's share of the queue's
    /// statistics. `version` is `name:build`, or empty for unversioned workers.
    ///
    /// # Errors
    /// As for [`TaskDispatcher::describe_queue`].
    pub async fn describe_queue_version(
        &self,
        queue: QueueKey,
        version: &str,
        deadline: Instant,
    ) -> Result<QueueDescription> {
        let route = self
            .router
            .meta()
            .queue_route(&queue.namespace_id, queue.kind(), &queue.name);
        let filter = VersionFilter {
            version: version.to_owned(),
            unpinned_percentage: route.percentage_of(version),
        };
        self.ask_broker(queue, Some(filter), deadline).await
    }

    pub(super) async fn ask_broker(
        &self,
        queue: QueueKey,
        version: Option<VersionFilter>,
        deadline: Instant,
    ) -> Result<QueueDescription> {
        let poller_history_ms = self
            .router
            .meta()
            .namespace_by_id(&queue.namespace_id)
            .map_or(0, |namespace| {
                self.dynamic
                    .for_namespace(&namespace.record.name)
                    .frontend
                    .poller_history_ms
                    .unsigned_abs()
            });
        let broker = self.queues.broker_of(&queue);
        let describe = DescribeQueue {
            queue: Some(queue),
            version,
            poller_history_ms,
            announced: None,
        };
        self.describe_on(broker, describe, deadline).await
    }

    /// Makes a queue's broker list the worker of `poll` as a poller, without giving it a task.
    ///
    /// # Errors
    /// As for [`TaskDispatcher::describe_queue`].
    pub async fn announce_poll(&self, queue: QueueKey, poll: Poll, deadline: Instant) -> Result<()> {
        let broker = self.queues.broker_of(&queue);
        let describe = DescribeQueue {
            queue: Some(queue),
            announced: Some(poll.into()),
            ..DescribeQueue::default()
        };
        self.describe_on(broker, describe, deadline).await.map(drop)
    }

    async fn describe_on(&self, broker: u64, describe: DescribeQueue, deadline: Instant) -> Result<QueueDescription> {
        if broker == self.router.node_id() {
            return Ok(self.queues.describe(describe)?);
        }
        let describe = request::Kind::DescribeQueue(describe);
        match self.router.peers().ask(broker, describe, deadline).await {
            Ok(Some(response::Kind::Queue(description))) => Ok(description),
            Ok(Some(response::Kind::Failed(rejection))) if rejection.code == reply::code::RESOURCE_EXHAUSTED => {
                Err(rejection)
            }
            Ok(_) => Err(unavailable(&format!(
                "cannot describe the task queue: its broker, node {broker}, sent an unexpected response; retry"
            ))),
            Err(error) => Err(peer_failure(&error)),
        }
    }

    /// Returns whether any member is shutting down and has begun to end its waiting polls with empty responses.
    pub fn is_member_departing(&self) -> bool {
        self.queues.is_member_departing()
    }

    /// Sends a worker's result to the node on which the task's caller waits. Returns `None` if the call failed for a
    /// reason other than overload or a late response.
    async fn forward_result(
        &self,
        node: u64,
        result: request::Kind,
        deadline: Instant,
    ) -> Result<Option<response::Kind>> {
        match self.router.peers().ask(node, result, deadline).await {
            Err(error @ (PeerError::Busy(_) | PeerError::TimedOut { sent: true })) => Err(peer_failure(&error)),
            response => Ok(response.ok().flatten()),
        }
    }

    async fn poll(
        &self,
        namespace: &record::Namespace,
        kind: TaskKind,
        mut poll: Poll,
        deadline: Instant,
    ) -> Result<Option<Delivered>> {
        poll.request_id = new_id(&*self.entropy);
        let name = poll.queue.as_ref().map_or_default(|queue| queue.name.clone());
        poll.trace = traces::with_current(|span| {
            span.set_text(attribute::TASK_QUEUE, &name);
            span.as_parent().to_message()
        });
        let queue = QueueKey {
            namespace_id: namespace.id.clone(),
            name,
            kind: kind.into(),
        };
        let request = Request::poll(&namespace.id, kind);
        let series = request
            .as_ref()
            .and_then(|request| QueueSeries::of_poll(&request.namespace, kind, &poll));
        let delivered = self.queues.park(queue, poll, deadline).wait().await;
        let delivered = delivered.map_err(|error| overloaded(&error.to_string()));
        if let Some((request, series)) = request.zip(series) {
            request.served(delivered.as_ref().err());
            request.returned(delivered.as_ref().err());
            if let Ok(delivered) = &delivered {
                series.record_poll(
                    delivered.as_ref().map(|delivered| &delivered.task),
                    request.began.elapsed(),
                );
            }
        }
        let Some(delivered) = delivered? else { return Ok(None) };
        // Charge the memory now, while the task can still be returned to its queue.
        if let Err(exhausted) = memory::hold(delivered.task.encoded_len() + RESPONSE_EXTRA_BYTES) {
            self.queues.decline(delivered);
            return Err(exhausted.into());
        }
        Ok(Some(delivered))
    }

    /// Completes a workflow task. The response includes the next workflow task and eager activities, if there are any.
    ///
    /// # Errors
    /// Fails as [`Router::call`] does. If the worker's commands are invalid, the task is failed and the cause returned.
    pub async fn complete_workflow_task(
        &self,
        entity: &EntityId,
        token: WorkflowTaskToken,
        request: RespondWorkflowTaskCompletedRequest,
        deadline: Instant,
    ) -> Result<RespondWorkflowTaskCompletedResponse> {
        let complete = CompleteWorkflowTask {
            token: Some(token),
            request: Some(request.into()),
        };
        let completed = self.router.call(entity, complete, deadline).await?;
        if let Some(failed) = completed.failed {
            return Err(failed);
        }
        let workflow_task = match completed.next {
            Some(started) => {
                let mut task = self
                    .workflow_task_with_events(entity, started, completed.next_batches, deadline)
                    .await?;
                task.queries = completed.next_queries;
                Some(task)
            }
            None => None,
        };
        let mut activity_tasks = Vec::with_capacity(completed.eager_activities.len());
        for started in completed.eager_activities {
            let started = self.with_scheduled(entity, started, deadline).await?;
            activity_tasks.push(self.activity_task(started)?);
        }
        Ok(RespondWorkflowTaskCompletedResponse {
            workflow_task,
            activity_tasks,
            reset_history_event_id: completed.reset_history_event_id,
        })
    }

    /// Reads an eager activity's scheduled event from the history if the entity's reply does not include it. That
    /// happens when the request was a retry. Fails if the event is missing, because it holds the activity's input.
    async fn with_scheduled(
        &self,
        entity: &EntityId,
        started: ActivityStarted,
        deadline: Instant,
    ) -> Result<ActivityStarted> {
        if started.scheduled.is_some() {
            return Ok(started);
        }

        let token = started.token.as_ref().required("ActivityStarted.token")?;
        let event_id = token.scheduled_event_id;
        let event = self
            .history
            .read_event(entity, &token.run_id, event_id, deadline)
            .await?;
        let Some(Attributes::ActivityTaskScheduledEventAttributes(scheduled)) = event else {
            let message = format!("cannot start an activity: its scheduled event {event_id} is not in the history");
            return Err(reply::plain(reply::code::DATA_LOSS, message));
        };
        Ok(ActivityStarted {
            scheduled: Some(scheduled),
            ..started
        })
    }

    /// Starts a workflow. If the response includes an eager workflow task, its token is sealed.
    ///
    /// # Errors
    /// Fails as [`Router::call`] does.
    pub async fn start_workflow(
        &self,
        entity: &EntityId,
        request: StartWorkflowExecutionRequest,
        deadline: Instant,
    ) -> Result<StartWorkflowExecutionResponse> {
        let mut response = self.router.call(entity, request, deadline).await?;
        // The state machine fills in the token, but does not have the key to seal it.
        if let Some(task) = &mut response.eager_workflow_task {
            let token = WorkflowTaskToken::decode(task.task_token.clone()).map_err(|error| corrupt_history(&error))?;
            task.task_token = self.tokens.seal(&token);
        }
        Ok(*response)
    }

    /// Starts a standalone activity. The response has its first task if the start is eager.
    ///
    /// # Errors
    /// Fails as [`Router::call`] does.
    pub async fn start_activity(
        &self,
        entity: &EntityId,
        request: StartActivityExecutionRequest,
        deadline: Instant,
    ) -> Result<StartActivityExecutionResponse> {
        Ok(match self.router.call(entity, request, deadline).await? {
            StandaloneStart::Queued(response) => *response,
            StandaloneStart::Eager(started) => {
                let task = self.activity_task(*started)?;
                let run_id = task.activity_run_id.clone();
                StartActivityExecutionResponse {
                    run_id,
                    started: true,
                    link: None,
                    eager_activity_task: Some(task),
                }
            }
        })
    }

    /// Builds a task that is returned with a completion. Reads its events unless the shard has sent them as the event
    /// batches `batches`.
    async fn workflow_task_with_events(
        &self,
        entity: &EntityId,
        started: WorkflowTaskStarted,
        batches: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<PollWorkflowTaskQueueResponse> {
        let token = started.token.as_ref().required("WorkflowTaskStarted.token")?;
        let first = started.first_event_id;
        let end = started.next_event_id;
        let events = if batches.is_empty() {
            self.history
                .read_events(
                    entity,
                    &token.run_id,
                    first,
                    end,
                    PAGE_EVENTS,
                    EventOrder::OldestFirst,
                    deadline,
                )
                .await?
        } else {
            EventPage {
                batches,
                next_event_id: 0,
            }
        };

        let delivery = WorkflowDelivery {
            started: Some(started.into()),
            events: Some(events),
            ..WorkflowDelivery::default()
        };
        self.assemble(entity, delivery)
    }

    fn workflow_task(
        &self,
        namespace: &record::Namespace,
        delivery: WorkflowDelivery,
    ) -> Result<PollWorkflowTaskQueueResponse> {
        let started = delivery.started.as_ref().required("WorkflowDelivery.started")?;
        let token = started.token.as_ref().required("WorkflowTaskStarted.token")?;
        let entity = EntityId {
            namespace_id: namespace.id.clone(),
            encoded_id: token.workflow_id.clone(),
            namespace: namespace.name.clone(),
        };
        self.assemble(&entity, delivery)
    }

    fn assemble(&self, entity: &EntityId, delivery: WorkflowDelivery) -> Result<PollWorkflowTaskQueueResponse> {
        let started = delivery.started.required("WorkflowDelivery.started")?;
        let token = started.token.required("WorkflowTaskStarted.token")?;

        let events_max = self
            .dynamic
            .for_namespace(&entity.namespace)
            .frontend
            .workflow_task_page_max;
        let page = (delivery.events.unwrap_or_default(), events_max);
        let events = (started.first_event_id, started.next_event_id);
        let started_time = token.started_event.as_ref().and_then(|event| event.event_time);
        let (history, next_page_token) = self
            .first_page(
                entity,
                &token.run_id,
                events,
                page,
                (started.virtual_events, started_time),
            )
            .inspect_err(|rejection| self.quarantine(entity, &rejection.message))?;

        Ok(PollWorkflowTaskQueueResponse {
            task_token: self.tokens.seal(&token),
            workflow_execution: Some(WorkflowExecution {
                workflow_id: token.workflow_id,
                run_id: token.run_id,
            }),
            workflow_type: started.workflow_type,
            previous_started_event_id: started.previous_started_event_id,
            started_event_id: started.started_event_id,
            attempt: started.attempt,
            history: Some(history),
            next_page_token,
            workflow_execution_task_queue: Some(normal_queue(started.task_queue)),
            scheduled_time: started.scheduled_time,
            started_time: started.started_time,
            queries: delivery.queries,
            messages: started.messages,
            ..PollWorkflowTaskQueueResponse::default()
        })
    }

    /// Asks a workflow's shard to quarantine it, because its task cannot be built. If this request is lost, it is sent
    /// again when the task's next attempt fails in the same way.
    fn quarantine(&self, entity: &EntityId, reason: &str) {
        const CALL_TIMEOUT: Duration = Duration::from_secs(10);
        let router = self.router.clone();
        let entity = entity.clone();
        let request = Quarantine {
            reason: reason.to_string(),
        };
        self.tasks
            .spawn(async move { drop(router.call(&entity, request, Instant::now() + CALL_TIMEOUT).await) });
    }

    fn query_task(
        &self,
        namespace: &record::Namespace,
        delivery: QueryDelivery,
    ) -> Result<PollWorkflowTaskQueueResponse> {
        let token = delivery.token.required("QueryDelivery.token")?;
        let entity = EntityId {
            namespace_id: namespace.id.clone(),
            encoded_id: token.workflow_id.clone(),
            namespace: namespace.name.clone(),
        };

        let page = (
            delivery.events.unwrap_or_default(),
            self.dynamic.for_namespace(&namespace.name).frontend.query_task_page_max,
        );
        let (history, next_page_token) = self.first_page(
            &entity,
            &delivery.run_id,
            (1, delivery.next_event_id),
            page,
            (Vec::new(), None),
        )?;

        Ok(PollWorkflowTaskQueueResponse {
            task_token: self.tokens.seal(&token),
            workflow_execution: Some(WorkflowExecution {
                workflow_id: token.workflow_id,
                run_id: delivery.run_id,
            }),
            workflow_type: delivery.workflow_type,
            previous_started_event_id: delivery.previous_started_event_id,
            attempt: 1,
            history: Some(history),
            next_page_token,
            query: delivery.query,
            workflow_execution_task_queue: Some(normal_queue(delivery.task_queue)),
            ..PollWorkflowTaskQueueResponse::default()
        })
    }

    /// Builds the first history page of a task. Whole event batches are added until the page has at least `events_max`
    /// events, or takes [`PAGE_DECODED_BYTES`]. If no events remain, the virtual events (those not persisted yet) are
    /// appended. Otherwise the token for the next page is returned with the page.
    fn first_page(
        &self,
        entity: &EntityId,
        run_id: &str,
        (first, end): (i64, i64),
        (mut page, events_max): (EventPage, u32),
        (virtual_events, task_started_time): (Vec<HistoryEvent>, Option<prost_types::Timestamp>),
    ) -> Result<(History, Bytes)> {
        let is_small = page.batches.iter().map(Bytes::len).sum::<usize>() <= SMALL_PAGE_BYTES;
        let mut decoded_bytes = 0;
        let mut events = Vec::new();
        for batch in page.batches {
            let is_full = events.len() >= events_max.max(1) as usize || decoded_bytes >= PAGE_DECODED_BYTES;
            if !is_small {
                decoded_bytes += memory::weigh_encoded::<History>(&batch);
            }
            let batch = History::decode(batch).map_err(|error| corrupt_history(&error))?;
            if let Some(next) = batch.events.first().filter(|next| is_full && next.event_id < end) {
                page.next_event_id = next.event_id;
                break;
            }
            events.extend(
                batch
                    .events
                    .into_iter()
                    .filter(|event| first <= event.event_id && event.event_id < end),
            );
        }
        // 0 means that this is the last page.
        if page.next_event_id == 0 {
            events.extend(virtual_events);
            return Ok((History { events }, Bytes::new()));
        }
        let token = HistoryPageToken {
            run_id: run_id.to_string(),
            next_event_id: page.next_event_id,
            end_event_id: end,
            running: false,
            namespace_id: entity.namespace_id.clone(),
            workflow_id: entity.encoded_id.clone(),
            virtual_events,
            archived_close_time: None,
            is_for_worker: true,
            task_started_time,
        };
        Ok((History { events }, self.tokens.seal(&token)))
    }

    fn activity_task(&self, started: ActivityStarted) -> Result<PollActivityTaskQueueResponse> {
        let token = started.token.required("ActivityStarted.token")?;
        let scheduled = started.scheduled.required("ActivityStarted.scheduled")?;
        // A standalone activity has no workflow, but some SDKs read the workflow execution's fields regardless. So send
        // an empty workflow execution, and not an absent one.
        let (workflow_execution, activity_run_id, scheduled_event_id) = match EntityKind::of(&token.workflow_id) {
            EntityKind::Activity => (WorkflowExecution::default(), token.run_id.clone(), 0),
            EntityKind::Workflow | EntityKind::Schedule | EntityKind::NexusOperation => {
                let run = WorkflowExecution {
                    workflow_id: token.workflow_id.clone(),
                    run_id: token.run_id.clone(),
                };
                (run, String::new(), token.scheduled_event_id)
            }
        };

        Ok(PollActivityTaskQueueResponse {
            task_token: self.tokens.seal(&token),
            workflow_namespace: started.workflow_namespace,
            workflow_type: started.workflow_type,
            workflow_execution: Some(workflow_execution),
            activity_run_id,
            activity_type: scheduled.activity_type.or(Some(ActivityType {
                name: token.activity_type,
            })),
            activity_id: token.activity_id,
            header: scheduled.header,
            input: scheduled.input,
            heartbeat_details: started.heartbeat_details,
            scheduled_time: started.scheduled_time,
            current_attempt_scheduled_time: started.current_attempt_scheduled_time,
            started_time: started.started_time,
            attempt: started.attempt,
            schedule_to_close_timeout: started.schedule_to_close_timeout,
            start_to_close_timeout: started.start_to_close_timeout,
            heartbeat_timeout: started.heartbeat_timeout,
            retry_policy: started.retry_policy,
            priority: started.priority,
            scheduled_event_id,
            propagated_nexus_serialization_context: started.serialization_context,
            ..PollActivityTaskQueueResponse::default()
        })
    }
}

/// Converts the broker's advice on the worker's number of pollers.
fn scaling(poller_delta: i32) -> Option<PollerScalingDecision> {
    (poller_delta != 0).then_some(PollerScalingDecision {
        poll_request_delta_suggestion: poller_delta,
    })
}

fn normal_queue(name: String) -> TaskQueue {
    TaskQueue {
        name,
        kind: TaskQueueKind::Normal.into(),
        ..TaskQueue::default()
    }
}
