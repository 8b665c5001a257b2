//! Ends the backoff of a failing workflow task, at an operator's request.
//!
//! # Contract
//! SDKs report only the failure of a first attempt, and let the later ones time out. The server therefore implements
//! the backoff by lengthening each attempt's timeout, and this module ends the backoff by shortening the timeout. No
//! event is written and the attempt count is kept, so a task that fails again stays stuck and backs off as before.

use bristlecone_proto::entity::RetryWorkflowTask;
use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::record::WorkflowTask;
use bristlecone_proto::reply;
use bristlecone_proto::time::{SECOND, UnixNanos, duration, duration_nanos, nanos};

use crate::Step;
use crate::entity::Run;
use crate::entity::draft::Draft;

/// A started attempt keeps this much time from its start, or its usual timeout if that is shorter, because a worker
/// with fixed code may be running it.
const GRACE: i64 = 10 * SECOND;

/// Handles `RetryWorkflowTask`. A run without a failing task is left unchanged.
pub(crate) fn retry_now(mut draft: Draft<'_>, input: &RetryWorkflowTask) -> Step {
    let run_id = match draft.find(input.execution.as_ref()) {
        Ok(run_id) => run_id,
        Err(rejection) => return draft.reject(rejection),
    };
    let run = draft.run(&run_id);
    let answer = |is_retried| reply::of(Kind::IsRetried(is_retried));
    let Some(task) = failing_task(run) else {
        return draft.unchanged(answer(false));
    };
    let usual = duration_nanos(run.started.workflow_task_timeout.as_ref());
    let timeout = timeout_start(run, task).map_or(usual, |at| draft.now().saturating_sub(at).max(usual.min(GRACE)));
    if timeout >= duration_nanos(task.start_to_close_timeout.as_ref()) {
        return draft.unchanged(answer(true));
    }
    draft.begin_transition(&run_id);
    if let Some(task) = &mut draft.run_mut(&run_id).head.workflow_task {
        task.start_to_close_timeout = Some(duration(timeout));
    }
    draft.finish(answer(true))
}

/// Returns when the started attempt of a failing task times out, on the run's own clock, which may have skipped time.
pub(crate) fn next_attempt_time(run: &Run) -> Option<UnixNanos> {
    let task = failing_task(run)?;
    Some(timeout_start(run, task)?.saturating_add(duration_nanos(task.start_to_close_timeout.as_ref())))
}

fn failing_task(run: &Run) -> Option<&WorkflowTask> {
    run.head
        .workflow_task
        .as_ref()
        .filter(|task| task.attempt > 1 && run.is_running() && !run.is_paused())
}

/// Returns the time from which the task's timeout counts, or `None` if no worker has the task.
fn timeout_start(run: &Run, task: &WorkflowTask) -> Option<UnixNanos> {
    let started = task
        .started_time
        .as_ref()
        .map(nanos)
        .or(run.soft_start.as_ref().map(|soft| soft.at))?;
    Some(started.max(task.extended_time))
}
