//! Makes the operations of batch jobs idempotent. A *batch job* runs one of Temporal's batch operations, and sends an
//! input to each workflow that it selects. [`crate::step`] passes those inputs to [`once`].
//!
//! # Contract
//! A job retries its unfinished operations after a failover. Request ids cannot deduplicate these retries. Most
//! operations have no request id, and the workflow may meanwhile have continued as new or been reset, in which case the
//! new run does not know the old run's request ids. The entity record therefore lists the jobs that have changed the
//! workflow. The list is written in the same step as the change.

use bristlecone_proto::entity::Origin;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::reply;

use crate::Step;
use crate::dispatch::decide;
use crate::entity::draft::Draft;

/// Maximum number of jobs that a workflow remembers. An entry is needed only until its job has recorded its progress.
const JOBS_MAX: usize = 16;

/// Applies an operation of a batch job, or rejects it with `ALREADY_EXISTS` if the job has changed this workflow.
pub(crate) fn once<'a>(mut draft: Draft<'a>, origin: &'a Origin, kind: &Kind) -> Step {
    let job = origin.batch_job;
    draft.only_activities = origin
        .batch_condition
        .as_ref()
        .and_then(|condition| condition.activities.as_ref());
    // Deletions need no deduplication: a job deletes one run at a time, and deleting a run is idempotent. A `Stage`
    // input, which prepares a large reset, changes nothing visible.
    if matches!(
        kind,
        Kind::Delete(_) | Kind::DeleteStandalone(_) | Kind::DeleteNexus(_) | Kind::Stage(_)
    ) || draft.record().is_none()
    {
        return decide(draft, kind);
    }
    if draft.record().is_some_and(|record| record.batch_jobs.contains(&job)) {
        return draft.reject(reply::plain(
            reply::code::ALREADY_EXISTS,
            "the batch job already changed this workflow",
        ));
    }
    // A client's request to cancel a closed run succeeds. A job's request gets an error instead, so that the job looks
    // for the workflow's next run.
    if let Kind::RequestCancel(request) = kind
        && draft
            .find(request.workflow_execution.as_ref())
            .is_ok_and(|run_id| !draft.run(&run_id).is_running())
    {
        return draft.reject(reply::workflow_completed());
    }
    // If the step is rejected or changes nothing else, the job's entry in this list is discarded with the rest of the
    // draft.
    let jobs = &mut draft.record_mut().batch_jobs;
    if jobs.len() >= JOBS_MAX {
        jobs.remove(0);
    }
    jobs.push(job);
    let mut step = decide(draft, kind);
    // A standalone activity or Nexus operation rejects these inputs if it has closed or is already being canceled. That
    // is the state that the job wants, so report success.
    let ends = matches!(
        kind,
        Kind::CancelStandalone(_) | Kind::TerminateStandalone(_) | Kind::CancelNexus(_) | Kind::TerminateNexus(_)
    );
    if ends
        && let Some(ReplyKind::Rejected(rejection)) = &step.reply.kind
        && rejection.code == reply::code::FAILED_PRECONDITION
    {
        step.reply = reply::done();
    }
    step
}
