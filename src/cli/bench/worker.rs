//! The built-in workers of `bristlecone bench`. They run the workflows that the scenario's `Plan` defines, using the
//! same RPCs as an SDK worker.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentOptions;
use bristlecone_proto::temporal::api::enums::v1::{
    EventType, TaskQueueKind, VersioningBehavior, WorkflowTaskFailedCause,
};
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::taskqueue::v1::{StickyExecutionAttributes, TaskQueue};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, PollActivityTaskQueueRequest, PollActivityTaskQueueResponse,
    PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse, RespondActivityTaskCompletedRequest,
    RespondWorkflowTaskCompletedRequest, RespondWorkflowTaskFailedRequest,
};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::{Code, Request, Status};

use super::Config;
use super::client::Client;
use super::outcomes::Outcomes;
use super::plan::{Plan, Progress, Scenario};
use super::{deployment, nexus, update};

/// The long poll timeout that the SDKs use.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(70);
const STICKY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A handle to the running pollers.
#[derive(Debug)]
pub struct Workers {
    tasks: JoinSet<()>,
}

#[derive(Debug, Clone)]
struct Worker {
    client: Client,
    plan: Arc<Plan>,
    outcomes: Arc<Outcomes>,
    /// The sticky cache, by run id. `None` if sticky execution is disabled.
    cache: Option<Arc<Mutex<HashMap<String, Progress>>>>,
    sticky_queue: String,
    identity: String,
    deployment: Option<WorkerDeploymentOptions>,
    behavior: VersioningBehavior,
    /// Maximum number of tasks in flight from the server to this worker.
    concurrency: u64,
}

#[derive(Debug, Clone, Copy)]
enum Poll {
    Workflow,
    Sticky,
    Activity,
    Nexus,
}

impl Workers {
    /// Spawns the pollers that the scenario needs.
    pub fn start(config: &Config, client: &Client, plan: &Arc<Plan>, outcomes: &Arc<Outcomes>) -> Self {
        let worker = Worker {
            client: client.clone(),
            plan: Arc::clone(plan),
            outcomes: Arc::clone(outcomes),
            cache: config.sticky.then(Arc::default),
            sticky_queue: format!("{}-sticky", plan.queue),
            identity: format!("bristlecone-bench-{}", plan.run),
            deployment: config.versioning.map(|_| deployment::options(plan)),
            behavior: config.versioning.map_or_default(VersioningBehavior::from),
            concurrency: config.pollers as u64,
        };
        let mut tasks = JoinSet::new();
        let scenario = plan.scenario;
        let polls = [
            (Poll::Workflow, true),
            (Poll::Sticky, config.sticky && !scenario.has_one_task()),
            (Poll::Activity, scenario.has_activities()),
            (Poll::Nexus, scenario == Scenario::Nexus),
        ];
        for (poll, _) in polls.into_iter().filter(|(_, wanted)| *wanted) {
            for _ in 0..config.pollers {
                let worker = worker.clone();
                tasks.spawn(async move { worker.work(poll).await });
            }
        }
        Self { tasks }
    }

    /// Stops all pollers and waits for them to exit.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

impl Worker {
    async fn work(&self, poll: Poll) {
        loop {
            let worked = match poll {
                Poll::Workflow => self.workflow_task(&self.plan.queue, TaskQueueKind::Normal).await,
                Poll::Sticky => self.workflow_task(&self.sticky_queue, TaskQueueKind::Sticky).await,
                Poll::Activity => self.activity_task().await,
                Poll::Nexus => nexus::handle_task(&self.client, &self.plan, &self.identity).await,
            };
            // Errors need no handling: the server redelivers a task that times out.
            if worked.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn workflow_task(&self, queue: &str, kind: TaskQueueKind) -> Result<(), Status> {
        let normal_name = if kind == TaskQueueKind::Sticky {
            self.plan.queue.clone()
        } else {
            String::new()
        };
        let mut request = Request::new(PollWorkflowTaskQueueRequest {
            namespace: self.client.namespace(),
            task_queue: Some(TaskQueue {
                name: queue.to_string(),
                kind: kind.into(),
                normal_name,
            }),
            identity: self.identity.clone(),
            deployment_options: self.deployment.clone(),
            ..PollWorkflowTaskQueueRequest::default()
        });
        request.set_timeout(POLL_TIMEOUT);
        let mut next = Some(
            self.client
                .service()
                .poll_workflow_task_queue(request)
                .await?
                .into_inner(),
        );
        while let Some(task) = next.take() {
            if task.task_token.is_empty() {
                return Ok(());
            }
            next = self.execute_task(task).await?;
        }
        Ok(())
    }

    /// Executes and completes a workflow task. Returns the next task if the response includes one.
    async fn execute_task(
        &self,
        task: PollWorkflowTaskQueueResponse,
    ) -> Result<Option<PollWorkflowTaskQueueResponse>, Status> {
        let execution = task.workflow_execution.clone().unwrap_or_default();
        if let Some(scheduled) = &task.scheduled_time {
            self.outcomes.task_arrived(since(scheduled));
        }
        let Some(progress) = self.progress(&task, &execution.run_id).await? else {
            return self.fail_task(task).await.map(|()| None);
        };
        self.record_first_task(&task, &execution);
        let responses = update::UpdateResponses::new(&task.messages);
        // The updates completed here only appear in the next task's history, so count them now.
        let with_updates = Progress {
            updates: progress.updates + responses.count,
            ..progress
        };
        let mut decision = self.plan.decide(&execution.workflow_id, &with_updates);
        decision.commands.splice(..0, responses.commands);

        let sticky_attributes = if self.cache.is_some() && !decision.completes {
            Some(self.sticky_attributes())
        } else {
            None
        };
        let request = RespondWorkflowTaskCompletedRequest {
            namespace: self.client.namespace(),
            task_token: task.task_token,
            identity: self.identity.clone(),
            commands: decision.commands,
            messages: responses.messages,
            return_new_workflow_task: true,
            versioning_behavior: self.behavior.into(),
            sticky_attributes,
            deployment_options: self.deployment.clone(),
            ..RespondWorkflowTaskCompletedRequest::default()
        };
        if let Some(cache) = &self.cache {
            let mut cache = cache.lock();
            // Cache the progress without this task's own results, because their events arrive with the next task.
            match decision.completes {
                true => cache.remove(&execution.run_id),
                false => cache.insert(execution.run_id, progress),
            };
        }

        let completed = self.client.call(&request, |mut service, request| async move {
            service.respond_workflow_task_completed(request).await
        });
        let is_last_task = decision.completes || (decision.stays_open && progress.tasks == 0);
        let finished = if is_last_task {
            self.plan.number(&execution.workflow_id)
        } else {
            None
        };
        let response = match completed.await {
            Ok(response) => response,
            // The task timed out, or an earlier attempt succeeded but its response was lost. If this was the workflow's
            // last task, ask the server which of the two happened.
            Err(status) if status.code() == Code::NotFound => {
                if let Some(number) = finished
                    && self
                        .has_completed_task(task.workflow_execution, task.started_event_id)
                        .await?
                {
                    self.outcomes.found_completed(number);
                }
                return Ok(None);
            }
            Err(status) => return Err(status),
        };
        if let Some(number) = finished {
            self.outcomes.completed(number);
        }
        for activity in response.activity_tasks {
            let worker = self.clone();
            tokio::spawn(async move { worker.do_activity(activity).await });
        }
        Ok(response.workflow_task)
    }

    fn sticky_attributes(&self) -> StickyExecutionAttributes {
        StickyExecutionAttributes {
            worker_task_queue: Some(TaskQueue {
                name: self.sticky_queue.clone(),
                kind: TaskQueueKind::Sticky.into(),
                normal_name: self.plan.queue.clone(),
            }),
            schedule_to_start_timeout: prost_types::Duration::try_from(STICKY_TIMEOUT).ok(),
        }
    }

    /// Asks the server whether the workflow task that began at `started_event_id` has been completed.
    async fn has_completed_task(
        &self,
        execution: Option<WorkflowExecution>,
        started_event_id: i64,
    ) -> Result<bool, Status> {
        let mut token = bytes::Bytes::new();
        loop {
            let (events, next) = self.page(execution.clone(), token).await?;
            let outcome = events.iter().find(|event| event.event_id == started_event_id + 1);
            if outcome.is_some() || next.is_empty() {
                return Ok(outcome.is_some_and(|event| event.event_type() == EventType::WorkflowTaskCompleted));
            }
            token = next;
        }
    }

    /// Records schedule latency or priority order, in the scenarios that measure them.
    fn record_first_task(&self, task: &PollWorkflowTaskQueueResponse, execution: &WorkflowExecution) {
        let Some(number) = self.plan.number(&execution.workflow_id) else {
            return;
        };
        let started = task
            .history
            .as_ref()
            .and_then(|history| history.events.first())
            .and_then(|first| first.event_time);
        match self.plan.scenario {
            Scenario::Schedules => {
                let due = SystemTime::UNIX_EPOCH + Duration::from_secs(self.plan.due(number));
                let started = started.and_then(|started| SystemTime::try_from(started).ok());
                let after = started
                    .and_then(|started| started.duration_since(due).ok())
                    .unwrap_or_default();
                self.outcomes.record_scheduled_start(number, &execution.run_id, after);
            }
            Scenario::Priorities => self
                .outcomes
                .record_delivery(self.plan.priority(number), self.concurrency),
            _ => {}
        }
    }

    /// Returns the run's progress up to this task, or `None` on a sticky cache miss.
    async fn progress(&self, task: &PollWorkflowTaskQueueResponse, run_id: &str) -> Result<Option<Progress>, Status> {
        let events = task
            .history
            .as_ref()
            .map_or_default(|history| history.events.as_slice());
        let whole = events.first().is_none_or(|event| event.event_id == 1);
        let known = self.cache.as_ref().and_then(|cache| cache.lock().get(run_id).copied());
        let mut progress = match (whole, known) {
            (true, _) => Progress::default(),
            (false, Some(known)) => known,
            (false, None) => return Ok(None),
        };
        progress.apply(events);
        let mut token = task.next_page_token.clone();
        while !token.is_empty() {
            let (more, next) = self.page(task.workflow_execution.clone(), token).await?;
            progress.apply(&more);
            token = next;
        }
        Ok(Some(progress))
    }

    async fn page(
        &self,
        execution: Option<WorkflowExecution>,
        token: bytes::Bytes,
    ) -> Result<(Vec<HistoryEvent>, bytes::Bytes), Status> {
        let request = GetWorkflowExecutionHistoryRequest {
            namespace: self.client.namespace(),
            execution,
            next_page_token: token,
            ..GetWorkflowExecutionHistoryRequest::default()
        };
        let page = self.client.call(&request, |mut service, request| async move {
            service.get_workflow_execution_history(request).await
        });
        let page = page.await?;
        Ok((page.history.unwrap_or_default().events, page.next_page_token))
    }

    async fn fail_task(&self, task: PollWorkflowTaskQueueResponse) -> Result<(), Status> {
        let request = RespondWorkflowTaskFailedRequest {
            namespace: self.client.namespace(),
            task_token: task.task_token,
            cause: WorkflowTaskFailedCause::ResetStickyTaskQueue.into(),
            identity: self.identity.clone(),
            ..RespondWorkflowTaskFailedRequest::default()
        };
        self.client
            .service()
            .respond_workflow_task_failed(request)
            .await
            .map(|_| ())
    }

    async fn activity_task(&self) -> Result<(), Status> {
        let mut request = Request::new(PollActivityTaskQueueRequest {
            namespace: self.client.namespace(),
            task_queue: Some(self.plan.task_queue()),
            identity: self.identity.clone(),
            deployment_options: self.deployment.clone(),
            ..PollActivityTaskQueueRequest::default()
        });
        request.set_timeout(POLL_TIMEOUT);
        let task = self
            .client
            .service()
            .poll_activity_task_queue(request)
            .await?
            .into_inner();
        if !task.task_token.is_empty() {
            self.do_activity(task).await;
        }
        Ok(())
    }

    async fn do_activity(&self, task: PollActivityTaskQueueResponse) {
        let request = RespondActivityTaskCompletedRequest {
            namespace: self.client.namespace(),
            result: Some(self.plan.payload(&task.task_token)),
            task_token: task.task_token,
            identity: self.identity.clone(),
            ..RespondActivityTaskCompletedRequest::default()
        };
        let done = self.client.call(&request, |mut service, request| async move {
            service.respond_activity_task_completed(request).await
        });
        // If this fails, the activity times out and the server retries it.
        drop(done.await);
    }
}

fn since(time: &prost_types::Timestamp) -> Duration {
    SystemTime::try_from(*time)
        .ok()
        .and_then(|then| then.elapsed().ok())
        .unwrap_or_default()
}
