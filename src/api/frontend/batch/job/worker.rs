//! The server's own workers for batch jobs. Each polls one namespace's internal task queue while that queue has work,
//! and runs the jobs' workflow tasks (`decide.rs`) and activities (`run.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::Message;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::failure::v1::{ApplicationFailureInfo, Failure};
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueRequest, PollActivityTaskQueueResponse, PollWorkflowTaskQueueRequest,
    PollWorkflowTaskQueueResponse, RespondActivityTaskCanceledRequest, RespondActivityTaskCompletedRequest,
    RespondActivityTaskFailedRequest, RespondWorkflowTaskCompletedRequest,
};
use bristlecone_runtime::Tasks;

use crate::frontend::batch::progress::{json, payloads};
use crate::frontend::history::corrupt_history;
use crate::frontend::{Call, Frontend, entity_id, workflow_service as api};
use bristlecone_base::in_flight::InFlight;
use bristlecone_engine::routing::EventOrder;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::run::{AttemptOutcome, run};
use super::{TASK_QUEUE, decide};

/// The worker identity that appears in a job's history.
pub const IDENTITY: &str = "temporal-system";
/// How long a poll waits.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// A namespace's worker exits after it has been idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// An empty poll that returns sooner than this means that the node is stopping.
const POLL_DURATION_MIN: Duration = Duration::from_secs(1);
/// Maximum number of one namespace's tasks that a node runs concurrently.
const JOBS_MAX: usize = 16;

/// Starts a worker for each namespace id from `offered`, unless one is running. Runs until the channel closes. Each
/// worker is tracked in `workers`, and exits soon after the node begins to drain.
pub fn work(
    frontend: Frontend,
    tasks: Tasks,
    mut offered: mpsc::Receiver<String>,
    workers: InFlight,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let served: Arc<Mutex<BTreeSet<String>>> = Arc::default();
        while let Some(namespace_id) = offered.recv().await {
            if !served.lock().insert(namespace_id.clone()) {
                continue;
            }
            let frontend = frontend.clone();
            let served = Arc::clone(&served);
            let working = workers.begin();
            tasks.spawn(async move {
                let _working = working;
                let name = frontend
                    .meta()
                    .namespace_by_id(&namespace_id)
                    .map(|entry| entry.record.name.clone());
                if let Some(name) = name {
                    let worker = Worker {
                        frontend: &frontend,
                        namespace: &name,
                    };
                    // A job that panics is retried on another node, so it must not crash this node. The panic hook
                    // logs the panic.
                    drop(std::panic::AssertUnwindSafe(worker.work()).catch_unwind().await);
                }
                // Tasks that were offered while the worker was exiting will be offered again.
                served.lock().remove(&namespace_id);
            });
        }
    })
}

/// The worker of one namespace.
struct Worker<'a> {
    frontend: &'a Frontend,
    namespace: &'a str,
}

impl Worker<'_> {
    /// Polls for workflow and activity tasks and runs them concurrently, until the worker is idle or the node stops.
    async fn work(&self) {
        let mut in_flight: FuturesUnordered<BoxFuture<'_, ()>> = FuturesUnordered::new();
        let mut decisions = self.poll_workflow().boxed();
        let mut activities = self.poll_activity().boxed();
        let mut last = Instant::now();
        let mut polls = true;
        loop {
            tokio::select! {
                (task, began) = &mut decisions, if polls => {
                    match task {
                        Some(task) => {
                            last = Instant::now();
                            in_flight.push(self.decide(task).boxed());
                        }
                        None => polls = should_keep_polling(began, last, in_flight.is_empty()),
                    }
                    decisions = self.poll_workflow().boxed();
                }
                (task, began) = &mut activities, if polls && in_flight.len() < JOBS_MAX => {
                    match task {
                        Some(task) => {
                            last = Instant::now();
                            in_flight.push(self.run_activity(task).boxed());
                        }
                        None => polls = should_keep_polling(began, last, in_flight.is_empty()),
                    }
                    activities = self.poll_activity().boxed();
                }
                Some(()) = in_flight.next() => last = Instant::now(),
                else => return,
            }
        }
    }

    async fn poll_workflow(&self) -> (Option<PollWorkflowTaskQueueResponse>, Instant) {
        let began = Instant::now();
        let poll = PollWorkflowTaskQueueRequest {
            namespace: self.namespace.to_owned(),
            task_queue: Some(queue()),
            identity: IDENTITY.into(),
            ..PollWorkflowTaskQueueRequest::default()
        };
        let task = api::poll_workflow_task_queue::handle(
            self.frontend.clone(),
            Call::internal_with_timeout(POLL_TIMEOUT),
            poll,
        )
        .await;
        (task.ok().filter(|task| !task.task_token.is_empty()), began)
    }

    async fn decide(&self, task: PollWorkflowTaskQueueResponse) {
        // A task that is not completed times out and is retried.
        if let Err(rejection) = self.complete_workflow_task(task).await {
            tracing::debug!(
                reason = rejection.message,
                "failed to complete a batch job's workflow task"
            );
        }
    }

    async fn complete_workflow_task(&self, task: PollWorkflowTaskQueueResponse) -> Result<(), Rejection> {
        let events = self.events(&task).await?;
        let complete = RespondWorkflowTaskCompletedRequest {
            namespace: self.namespace.to_owned(),
            task_token: task.task_token,
            commands: decide::decide(&events),
            identity: IDENTITY.into(),
            ..RespondWorkflowTaskCompletedRequest::default()
        };
        api::respond_workflow_task_completed::handle(self.frontend.clone(), Call::internal(), complete)
            .await
            .map(|_| ())
    }

    /// Returns the whole history up to the task.
    async fn events(&self, task: &PollWorkflowTaskQueueResponse) -> Result<Vec<HistoryEvent>, Rejection> {
        const PAGE_EVENTS: u32 = 1_000;
        let mut events = task.history.clone().unwrap_or_default().events;
        if task.next_page_token.is_empty() {
            return Ok(events);
        }
        let execution = task.workflow_execution.clone().unwrap_or_default();
        let entity = entity_id(&self.frontend.namespace(self.namespace)?.record, &execution.workflow_id);
        // The started event may not be persisted yet, and does not affect the commands.
        let end = task.started_event_id;
        let mut next = events.last().map_or(1, |event| event.event_id + 1);
        while next != 0 && next < end {
            let deadline = Call::internal().work_deadline();
            let page = self
                .frontend
                .history()
                .read_events(
                    &entity,
                    &execution.run_id,
                    next,
                    end,
                    PAGE_EVENTS,
                    EventOrder::OldestFirst,
                    deadline,
                )
                .await?;
            for batch in page.batches {
                let batch = History::decode(batch).map_err(|_| corrupt_history())?;
                events.extend(batch.events.into_iter().filter(|event| event.event_id >= next));
            }
            next = page.next_event_id;
        }
        Ok(events)
    }

    async fn poll_activity(&self) -> (Option<PollActivityTaskQueueResponse>, Instant) {
        let began = Instant::now();
        let poll = PollActivityTaskQueueRequest {
            namespace: self.namespace.to_owned(),
            task_queue: Some(queue()),
            identity: IDENTITY.into(),
            ..PollActivityTaskQueueRequest::default()
        };
        let task = api::poll_activity_task_queue::handle(
            self.frontend.clone(),
            Call::internal_with_timeout(POLL_TIMEOUT),
            poll,
        )
        .await;
        (task.ok().filter(|task| !task.task_token.is_empty()), began)
    }

    /// Runs a job's activity and reports its result. If the report is lost, the activity times out and is retried.
    async fn run_activity(&self, task: PollActivityTaskQueueResponse) {
        let frontend = self.frontend.clone();
        let namespace = self.namespace.to_owned();
        let task_token = task.task_token.clone();
        let identity = IDENTITY.to_owned();
        let Some(end) = self
            .frontend
            .unless_draining(run(self.frontend, self.namespace, &task))
            .await
        else {
            // Fail the attempt now, so that another node can resume from the last heartbeat without waiting for
            // the heartbeat timeout.
            return drop(
                self.fail(
                    failure("the node that ran the job has stopped".into(), false),
                    task_token,
                )
                .await,
            );
        };
        let reported = match end {
            AttemptOutcome::Done(progress) => {
                let result = Some(payloads(json(&*progress)));
                let request = RespondActivityTaskCompletedRequest {
                    namespace,
                    task_token,
                    result,
                    identity,
                    ..Default::default()
                };
                api::respond_activity_task_completed::handle(frontend, Call::internal(), request)
                    .await
                    .map(|_| ())
            }
            AttemptOutcome::Canceled => {
                let request = RespondActivityTaskCanceledRequest {
                    namespace,
                    task_token,
                    identity,
                    ..Default::default()
                };
                api::respond_activity_task_canceled::handle(frontend, Call::internal(), request)
                    .await
                    .map(|_| ())
            }
            AttemptOutcome::Invalid(message) => self.fail(failure(message, true), task_token).await,
            AttemptOutcome::Failed(rejection) => self.fail(failure(rejection.message, false), task_token).await,
            AttemptOutcome::Lost => Ok(()),
        };
        if let Err(rejection) = reported {
            tracing::debug!(reason = rejection.message, "failed to report a batch job's result");
        }
    }

    async fn fail(&self, failure: Failure, task_token: bytes::Bytes) -> Result<(), Rejection> {
        let request = RespondActivityTaskFailedRequest {
            namespace: self.namespace.to_owned(),
            task_token,
            failure: Some(failure),
            identity: IDENTITY.into(),
            ..RespondActivityTaskFailedRequest::default()
        };
        api::respond_activity_task_failed::handle(self.frontend.clone(), Call::internal(), request)
            .await
            .map(|_| ())
    }
}

/// Returns whether to poll again after an empty poll that started at `began`. `last` is when the worker last had work.
fn should_keep_polling(began: Instant, last: Instant, idle: bool) -> bool {
    began.elapsed() >= POLL_DURATION_MIN && !(idle && last.elapsed() >= IDLE_TIMEOUT)
}

fn queue() -> TaskQueue {
    TaskQueue {
        name: TASK_QUEUE.into(),
        ..TaskQueue::default()
    }
}

fn failure(message: String, non_retryable: bool) -> Failure {
    let r#type = if non_retryable {
        "InvalidArgument".to_owned()
    } else {
        String::new()
    };
    let info = ApplicationFailureInfo {
        r#type,
        non_retryable,
        ..ApplicationFailureInfo::default()
    };
    let failure_info = Some(FailureInfo::ApplicationFailureInfo(info));
    Failure {
        message,
        source: "Server".into(),
        failure_info,
        ..Failure::default()
    }
}
