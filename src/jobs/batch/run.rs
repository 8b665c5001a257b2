//! A job's activity: pages of executions, operated a few at a time.

use std::future::Future;
use std::time::Duration;

use bristlecone_machine::reply::code;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::temporal::api::workflowservice::v1::start_batch_operation_request::Operation;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollActivityTaskQueueResponse, RecordActivityTaskHeartbeatRequest,
};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::operate::{Failed, Operator};
use super::targets::Targets;
use crate::frontend::batch::progress::{Progress, Target, json, payloads, read};
use crate::frontend::batch::{request, workflow};
use crate::frontend::workflow_service as api;
use crate::frontend::{Call, Frontend};
use crate::memory::{Tenant, weigh};
use crate::query::Filter;
use crate::rate_limit::RateLimiter;

/// How often progress is noted.
const NOTE_EVERY: Duration = Duration::from_secs(1);
/// How often one execution is tried again.
const RETRIES_MAX: u32 = 50;

/// How an activity ended.
#[derive(Debug)]
pub enum End {
    Done(Box<Progress>),
    /// The job cannot be carried out, ever.
    Refused(String),
    /// This attempt came to nothing; another may go on.
    Failed(Rejection),
    /// The job's cancellation was asked for.
    Canceled,
    /// The activity is not this node's any more, or the job is over.
    Gone,
}

/// Carries a job out, from where its last heartbeat says that it is.
pub async fn run(frontend: &Frontend, namespace: &str, task: &PollActivityTaskQueueResponse) -> End {
    let Some(request) = workflow::decode_request(task.input.as_ref()) else {
        return End::Refused("the job has no input".into());
    };
    let settings = frontend.settings_of(namespace);
    let limits = &settings.core;
    let asked = f64::from(request.max_operations_per_second);
    let most = f64::from(limits.batch_rps);
    let entry = match frontend.namespace(namespace) {
        Ok(entry) => entry,
        Err(rejection) => return End::Failed(rejection),
    };
    let filter = match request::filter(&request, &entry.record.search_attributes) {
        Ok(filter) => filter,
        Err(error) => return End::Refused(format!("invalid query: {error}")),
    };
    // The job was accepted, so this cannot be refused. The task holds the request too, encoded.
    let held_bytes = 2 * weigh(&request) + filter.as_ref().map_or(0, Filter::bytes);
    let _held = frontend.memory().pinned.charge(Tenant::of(&entry.record.id), held_bytes);
    let targets =
        Targets { visibility: frontend.visibility(), namespace_id: &entry.record.id, request: &request, filter };
    let job_run_id = task.workflow_execution.as_ref().map_or("", |job| &job.run_id);
    let of_job = frontend.for_batch_job(job_run_id);
    let run = Run {
        frontend,
        namespace,
        task,
        targets: &targets,
        operator: Operator { frontend: &of_job, namespace, job_run_id, request: &request, targets: &targets },
        rate_limiter: rate_limiter(if asked > 0.0 { asked.min(most) } else { most }),
        at_once: usize::try_from(limits.batch_concurrency).unwrap_or(1).max(1),
    };
    match run.all().await {
        Ok(progress) => End::Done(Box::new(progress)),
        Err(end) => end,
    }
}

/// Returns a limiter for `per_second` operations per second, with a burst of one second's worth, rounded up.
fn rate_limiter(per_second: f64) -> RateLimiter {
    RateLimiter::new(per_second.clamp(0.001, 1e6), Instant::now()).with_burst(per_second.ceil() as u64)
}

struct Run<'a> {
    frontend: &'a Frontend,
    namespace: &'a str,
    task: &'a PollActivityTaskQueueResponse,
    targets: &'a Targets<'a>,
    operator: Operator<'a>,
    rate_limiter: RateLimiter,
    at_once: usize,
}

impl Run<'_> {
    async fn all(&self) -> Result<Progress, End> {
        let known: Option<Progress> = read(self.task.heartbeat_details.as_ref());
        let mut progress = match known {
            // An attempt that ended while it counted has nothing to tell.
            Some(progress) if progress != Progress::default() => progress,
            _ => self.noting(&Progress::default(), self.targets.begin()).await?.map_err(listing_failed)?,
        };
        self.note(&progress).await?;
        loop {
            if progress.pending.is_empty() {
                if progress.is_last {
                    return Ok(progress);
                }
                if self.targets.filter.is_some() && progress.cursor.is_none() {
                    progress = self.restart(&progress).await?;
                    continue;
                }
                progress = self.noting(&progress, self.targets.next_page(&progress)).await?.map_err(listing_failed)?;
                self.note(&progress).await?;
            }
            self.work_off(&mut progress).await?;
        }
    }

    /// Continues a job that an earlier version began, from the start: its position in a listing means nothing to a scan.
    async fn restart(&self, before: &Progress) -> Result<Progress, End> {
        let begun = self.noting(before, self.targets.begin()).await?.map_err(listing_failed)?;
        match self.targets.request.operation {
            // That version left no trace of the job on the workflows that it reset.
            Some(Operation::ResetOperation(_)) if before.current_page > 0 => {
                Err(End::Refused("the batch reset was interrupted by an upgrade and cannot resume safely".into()))
            }
            // What was done no longer matches, so it is not counted again.
            Some(Operation::TerminationOperation(_) | Operation::DeletionOperation(_)) => {
                Ok(Progress { total_estimate: before.total_estimate, success_count: before.success_count, ..begun })
            }
            _ => Ok(begun),
        }
    }

    /// Operates what is left of the page, and notes it from time to time.
    async fn work_off(&self, progress: &mut Progress) -> Result<(), End> {
        let mut left = progress.pending.clone().into_iter();
        let mut under_way: FuturesUnordered<_> = left.by_ref().take(self.at_once).map(|it| self.one(it)).collect();
        let mut ticks = interval(NOTE_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks.reset();
        loop {
            tokio::select! {
                done = under_way.next() => match done {
                    Some((target, succeeded)) => {
                        progress.done(&target, succeeded);
                        under_way.extend(left.next().map(|it| self.one(it)));
                    }
                    None => return Ok(()),
                },
                _ = ticks.tick() => self.note(progress).await?,
            }
        }
    }

    /// One execution, as often as it takes.
    async fn one(&self, target: Target) -> (Target, bool) {
        let mut attempt = 0;
        let reason = loop {
            self.rate_limiter.acquire().await;
            let rejection = match self.operator.operate(&target).await {
                Ok(()) => return (target, true),
                Err(Failed::Finally(reason)) => break reason,
                Err(Failed::For(rejection)) if attempt == RETRIES_MAX => break rejection.message,
                Err(Failed::For(rejection)) => rejection,
            };
            let (workflow_id, reason) = (&target.workflow_id, &rejection.message);
            tracing::debug!(workflow_id, attempt, reason, "batch operation failed; will retry");
            attempt += 1;
            // Give an election or an overloaded node time.
            if is_transient(&rejection) {
                sleep(NOTE_EVERY.min(Duration::from_millis(20) * attempt)).await;
            }
        };
        tracing::info!(workflow_id = target.workflow_id, reason, "batch operation failed");
        (target, false)
    }

    /// Waits for a search, which may take longer than the job goes without a heartbeat.
    async fn noting<T>(&self, progress: &Progress, search: impl Future<Output = T>) -> Result<T, End> {
        tokio::pin!(search);
        loop {
            match timeout(NOTE_EVERY, &mut search).await {
                Ok(found) => return Ok(found),
                Err(_) => self.note(progress).await?,
            }
        }
    }

    /// Tells the job how far it is; ends when the job does not want to hear it any more.
    async fn note(&self, progress: &Progress) -> Result<(), End> {
        const PATIENCE: Duration = Duration::from_secs(8);
        let begun = Instant::now();
        loop {
            let heartbeat = RecordActivityTaskHeartbeatRequest {
                namespace: self.namespace.to_owned(),
                task_token: self.task.task_token.clone(),
                details: Some(payloads(json(progress))),
                identity: super::worker::IDENTITY.into(),
                ..RecordActivityTaskHeartbeatRequest::default()
            };
            match api::record_activity_task_heartbeat::handle(self.frontend.clone(), Call::internal(), heartbeat).await
            {
                Ok(answer) if answer.cancel_requested => return Err(End::Canceled),
                Ok(_) => return Ok(()),
                Err(rejection) if !is_transient(&rejection) || begun.elapsed() > PATIENCE => {
                    return Err(End::Gone);
                }
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
    }
}

fn is_transient(rejection: &Rejection) -> bool {
    matches!(rejection.code, code::UNAVAILABLE | code::RESOURCE_EXHAUSTED | code::DEADLINE_EXCEEDED)
}

/// A query that is wrong stays wrong.
fn listing_failed(rejection: Rejection) -> End {
    if rejection.code == code::INVALID_ARGUMENT { End::Refused(rejection.message) } else { End::Failed(rejection) }
}
