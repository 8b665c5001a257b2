//! Classifies a step by how much it adds to the disks, and by whether it is new work or continues running work.
//!
//! `guard.rs` passes the result to `shard::quotas`, which stops new work before running work. Steps that only free
//! space are always accepted, so that a full namespace can be cleaned up.

use bristlecone_machine::input::{Class, Properties, Writer};
use bristlecone_machine::validate::INTERNAL_TASK_QUEUE;
use bristlecone_machine::{Row, Run, Step, Usage};
use bristlecone_proto::Message;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{Input, import};

use crate::shard::quotas::Work;

/// A step of up to this many bytes is small. Larger steps fill the disks even if they only overwrite rows.
const SMALL_BYTES: usize = 8 << 10;
/// A step in which a batch job (one of Temporal's batch operations) records its progress is always accepted up to this
/// size.
const JOB_STEP_BYTES_MAX: usize = 128 << 10;

/// Returns the change that a step makes to its namespace's counters.
pub fn change(step: &Step) -> Usage {
    let change = step.rows.iter().find_map(|row| {
        if let Row::Usage(change) = row {
            Some(*change)
        } else {
            None
        }
    });
    change.unwrap_or_default()
}

/// Returns the kind of work that a step of `bytes` is, and the usage that it needs room for. Returns `None` if the step
/// is always accepted. If the step *stages* (writes in advance) one part of a large run, it needs room for the
/// remaining parts too. `change` is the step's [`change`].
pub fn demand(input: &Input, step: &Step, change: Usage, bytes: usize) -> Option<(Work, Usage)> {
    match rest_of_staged_run(input, step) {
        Some(rest) => Some((Work::New, change + rest)),
        None => Some((work(input, step, change, bytes)?, change)),
    }
}

/// If the step stages a part of a run, returns what the later steps are known to add.
fn rest_of_staged_run(input: &Input, step: &Step) -> Option<Usage> {
    let next = step.next.as_ref()?;
    let staging = next.record.as_ref()?.staging.as_ref()?;
    match input.kind.as_ref()? {
        Kind::Stage(stage) => {
            let replaces_open_run = next.current().is_some_and(Run::is_running);
            Some(Usage {
                stored_bytes: stage.expected_bytes.max(0),
                open_runs: (!replaces_open_run).into(),
            })
        }
        Kind::Import(import) => match import.kind.as_ref()? {
            import::Kind::Run(part) => (part.run_id == staging.run_id).then(|| Usage {
                stored_bytes: part.expected_bytes.max(0),
                open_runs: 0,
            }),
            import::Kind::Schedule(_) | import::Kind::Discard(_) | import::Kind::Remove(_) => None,
        },
        _ => None,
    }
}

fn work(input: &Input, step: &Step, change: Usage, bytes: usize) -> Option<Work> {
    let kind = input.kind.as_ref()?;
    let is_small = bytes <= SMALL_BYTES;
    let deletes = step
        .rows
        .iter()
        .any(|row| matches!(row, Row::PurgeRun { .. } | Row::Schedule(None)));
    let closes_quietly = change.open_runs < 0 && change.stored_bytes <= SMALL_BYTES as i64;
    if closes_quietly || (change.stored_bytes <= 0 && change.open_runs <= 0 && (is_small || deletes)) {
        return None;
    }

    let creates = step
        .rows
        .iter()
        .any(|row| matches!(row, Row::Visibility { before: None, .. }));
    let is_from_workflow = input.internal_origin().is_some_and(|origin| origin.sender.is_some());
    let properties = Properties::of(input);
    match kind {
        // Operators use batch jobs to delete workflows, so these jobs must still run when space is short.
        Kind::Start(_) if is_batch_job(step) => Some(Work::BatchJob),
        Kind::HeartbeatActivity(_) | Kind::CompleteActivity(_) | Kind::CompleteWorkflowTask(_)
            if bytes <= JOB_STEP_BYTES_MAX && is_batch_job(step) =>
        {
            None
        }
        Kind::Terminate(_) | Kind::TerminateStandalone(_) | Kind::TerminateNexus(_) => {
            (input.encoded_len() > SMALL_BYTES).then_some(Work::New)
        }
        // These inputs are retried, so it is safe to delay them. Wakes must be limited too, because a retry policy or a
        // cron schedule can start new runs forever.
        Kind::Wake(_) | Kind::NexusCallResult(_) | Kind::StartChild(_) => Some(Work::Running),
        _ if !properties.can_be_rejected() => is_from_workflow.then_some(Work::Running),
        _ if creates && properties.class == Class::StartsRun => Some(Work::New),
        Kind::Signal(_) | Kind::SignalWithStart(_) if !is_small && !is_from_workflow => Some(Work::New),
        // An operator's request counts as new work if it has a large payload, such as the update of a schedule, or a
        // cancellation with a long reason.
        _ if properties.writer == Writer::Operator && !is_from_workflow && adds_much(input, change) => Some(Work::New),
        _ => Some(Work::Running),
    }
}

/// Returns whether a step stores more than `SMALL_BYTES` because its input is large.
fn adds_much(input: &Input, change: Usage) -> bool {
    change.stored_bytes > SMALL_BYTES as i64 && input.encoded_len() > SMALL_BYTES
}

fn is_batch_job(step: &Step) -> bool {
    let queue = step
        .next
        .as_ref()
        .and_then(|next| next.current()?.started.task_queue.as_ref());
    queue.is_some_and(|queue| queue.name == INTERNAL_TASK_QUEUE)
}
