//! What is decided: the workflow state machine, pure.
//!
//! # Contract
//! ```text
//! step(&Chain, &Input, &Stamp) -> Step     decides; never fails, never blocks, never looks at a clock
//! deadline(&Chain) -> Deadlines            the one timer that the shell keeps per chain
//! check(&Chain) -> Result<(), Violation>   invariants that hold between any two steps
//! ```
//! A *chain* is everything that one workflow id owns: all its runs, the outbox rows that it has sent
//! and the receipts of those that it has received. An [`Input`] touches one chain. Whatever must
//! reach another chain is an outbox row ([`Row::Send`]) written in the same step.
//!
//! A step works on a copy of the chain (cheap: collections are shared until they change) and returns
//! the copy as [`Step::next`] together with the [`Row`]s in which it differs; dropping the step is the
//! rollback. A user's mistake is a reply ([`Reply`] `rejected`), never an error: the core cannot fail.
//!
//! # Depends on
//! The generated messages only. `#![no_std]`: no clock, file, thread, randomness or hash order.
//!
//! # Used by
//! The shard actor (`src/shard`), the simulation, and the scripts in `src/machine/testdata`.

#![no_std]
#![forbid(unsafe_code)]
#![allow(
    deprecated,
    reason = "the API keeps deprecated fields alive, and so have we: old workers send them and old tools show them"
)]

extern crate alloc;

pub mod activity;
pub mod budget;
pub mod context;
pub mod entity;
mod payload;
pub mod reply;
pub mod schedule;
pub mod time;
pub mod validate;
pub mod workflow;

use alloc::format;
use alloc::vec::Vec;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::record;

pub use bristlecone_proto::entity::{Input, Reply};
pub use context::{Limits, Namespace, StepContext};
pub use entity::check::{Violation, check};
pub use entity::deadline::{Deadlines, deadline};
pub use entity::outbox::is_for_later;
pub use entity::row::Row;
pub use entity::tasks::waiting as waiting_tasks;
pub use entity::visibility::of as listing_of_run;
pub use entity::{Entity, Run, SoftStart};
pub use schedule::listed as listing_of_schedule;
pub use workflow::rebuild::rebuild;
pub use workflow::update::{News, UpdateNews};

use activity::standalone;
use entity::draft::Draft;
use entity::{batch, delete, outbox, row, tasks, wake};
use workflow::{
    cancel, child, describe, external, history_head, options, pause, query, reset, signal, signal_with_start, start,
    terminate, update, workflow_task,
};

/// What a decision comes to.
#[derive(Debug, Clone)]
pub struct Step {
    /// The chain from now on ([`Entity::settle`] it); `None`: nothing changed at all.
    pub next: Option<Entity>,
    /// To be written as one atomic batch. Empty when only what is in memory changed.
    pub rows: Vec<Row>,
    /// To be sent when the rows are applied.
    pub reply: Reply,
    /// Tasks that are offered to workers, or no longer, without rows; to be noted before the rows.
    pub offers: Vec<(row::TaskKey, Option<record::Task>)>,
    /// What became of updates, for those who wait: the last word of each counts.
    pub news: Vec<UpdateNews>,
    /// Actions that a schedule left out, for metrics: the schedule itself may go in the same step.
    pub missed: Vec<schedule::Missed>,
    /// Work units spent on events, rows and searches (see [`budget`]), also when the input was rejected.
    pub work: usize,
}

impl Step {
    fn unchanged(reply: Reply) -> Self {
        Self { next: None, rows: Vec::new(), reply, offers: Vec::new(), news: Vec::new(), missed: Vec::new(), work: 0 }
    }
}

/// Decides what an input does to the chain. The runs named by [`load::runs_needed`] must be loaded.
pub fn step(entity: &Entity, input: &Input, at: &StepContext<'_>) -> Step {
    let Some(kind) = &input.kind else {
        return Step::unchanged(reply::rejected(reply::invalid_argument("Request is nil.")));
    };
    let quarantined = entity.record.as_ref().map_or("", |record| &record.quarantined);
    if !quarantined.is_empty() && !ends_quarantine(kind) {
        let message = format!("the workflow is quarantined: {quarantined}");
        return Step::unchanged(reply::rejected(reply::failed_precondition(message)));
    }
    let Some(origin) = &input.origin else { return decide(Draft::new(entity, at), kind) };
    if origin.batch_job != 0 {
        return batch::once(Draft::new(entity, at), origin.batch_job, kind);
    }
    match outbox::answered_before(entity, origin) {
        Some(answer) => Step::unchanged(answer),
        None => outbox::with_receipt(entity, origin, decide(Draft::new(entity, at), kind)),
    }
}

/// Rejects an input without deciding it. A message from another entity gets a receipt, so that a redelivery is
/// rejected too.
pub fn reject(entity: &Entity, input: &Input, rejection: Rejection) -> Step {
    let step = Step::unchanged(reply::rejected(rejection));
    match &input.origin {
        Some(origin) if origin.batch_job == 0 => outbox::with_receipt(entity, origin, step),
        _ => step,
    }
}

/// Whether a quarantined entity takes the input: it can only be released or deleted.
pub fn ends_quarantine(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::Release(_) | Kind::Raze(_) | Kind::Delete(_) | Kind::DeleteSchedule(_) | Kind::DeleteStandalone(_)
    )
}

fn decide(draft: Draft<'_>, kind: &Kind) -> Step {
    if !standalone::fits(draft.id(), kind) {
        let rejection = reply::workflow_not_found(&draft.id().workflow_id, "");
        return draft.reject(rejection);
    }
    match kind {
        Kind::Start(input) => start::start(draft, input),
        Kind::SignalWithStart(input) => signal_with_start::signal_with_start(draft, input),
        Kind::Signal(input) => signal::signal(draft, input),
        Kind::RequestCancel(input) => cancel::request_cancel(draft, input),
        Kind::Terminate(input) => terminate::terminate(draft, input),
        Kind::Delete(input) => delete::delete(draft, input),
        Kind::Describe(input) => describe::describe(draft, input),
        Kind::ResetSticky(input) => workflow_task::reset_sticky(draft, input),
        Kind::PauseActivity(input) => activity::pause_activity(draft, input),
        Kind::UnpauseActivity(input) => activity::unpause_activity(draft, input),
        Kind::ResetActivity(input) => activity::reset_activity(draft, input),
        Kind::UpdateActivityOptions(input) => activity::update_activity_options(draft, input),
        Kind::HistoryHead(input) => history_head::history_head(draft, input),
        Kind::Query(input) => query::query(draft, input),
        Kind::Update(input) => update::update(draft, input),
        Kind::PollUpdate(input) => update::poll(draft, input),
        Kind::UpdateWithStart(input) => update::update_with_start(draft, input),
        Kind::Reset(input) => reset::reset(draft, input),

        Kind::CreateSchedule(input) => schedule::create(draft, input),
        Kind::DescribeSchedule(_) => schedule::describe(draft),
        Kind::UpdateSchedule(input) => schedule::update(draft, input),
        Kind::PatchSchedule(input) => schedule::patch(draft, input),
        Kind::ScheduleMatchingTimes(input) => schedule::matching_times(draft, input),
        Kind::DeleteSchedule(_) => schedule::delete(draft),
        Kind::ScheduledStart(input) => schedule::start(draft, input),
        Kind::ScheduledWatch(input) => schedule::watch(draft, input),
        Kind::ScheduledClosed(input) => schedule::closed(draft, input),

        Kind::CompleteWorkflowTask(input) => workflow_task::complete_workflow_task(draft, input),
        Kind::FailWorkflowTask(input) => workflow_task::fail_workflow_task(draft, input),
        Kind::CompleteActivity(input) => activity::complete_activity(draft, input),
        Kind::FailActivity(input) => activity::fail_activity(draft, input),
        Kind::CancelActivity(input) => activity::cancel_activity(draft, input),
        Kind::HeartbeatActivity(input) => activity::heartbeat_activity(draft, input),

        Kind::StartWorkflowTask(input) => workflow_task::start_workflow_task(draft, input),
        Kind::StartActivity(input) => activity::start_activity(draft, input),
        Kind::UndoWorkflowTaskStart(input) => workflow_task::undo_workflow_task_start(draft, input),
        Kind::UndoActivityStart(input) => activity::undo_activity_start(draft, input),
        Kind::StickyUnavailable(input) => workflow_task::sticky_unavailable(draft, input),

        Kind::StartChild(input) => child::start_child(draft, input),
        Kind::ParentRecorded(input) => child::parent_recorded(draft, input),
        Kind::ChildClosed(input) => child::child_closed(draft, input),
        Kind::ParentClosed(input) => child::parent_closed(draft, input),
        Kind::AwaitChild(input) => child::await_child(draft, input),
        Kind::SignalExternal(input) => external::signal_external(draft, input),
        Kind::CancelExternal(input) => external::cancel_external(draft, input),
        Kind::Answer(input) => outbox::answer(draft, input),
        Kind::Forget(input) => outbox::forget(draft, input),

        Kind::Wake(input) => wake::wake(draft, input),
        Kind::Harden(input) => workflow_task::harden(draft, input),
        Kind::Purge(input) => delete::purge(draft, input),
        Kind::Release(_) => release(draft),
        Kind::Quarantine(_) => draft.reject(reply::invalid_argument("only the shard quarantines a workflow")),

        Kind::Fence(_) => draft.reject(reply::invalid_argument("only the shard handles a fence")),
        Kind::Raze(_) => delete::raze(draft),
        Kind::PauseWorkflow(input) => pause::pause(draft, input),
        Kind::UnpauseWorkflow(input) => pause::unpause(draft, input),
        Kind::UpdateWorkflowOptions(input) => options::update_workflow_options(draft, input),
        Kind::StartStandalone(input) => standalone::start(draft, input),
        Kind::DescribeStandalone(input) => standalone::describe(draft, input),
        Kind::CancelStandalone(input) => standalone::request_cancel(draft, input),
        Kind::TerminateStandalone(input) => standalone::terminate(draft, input),
        Kind::DeleteStandalone(input) => standalone::delete(draft, input),
    }
}

/// An operator says that a quarantined chain may go on.
fn release(mut draft: Draft<'_>) -> Step {
    let Some(record) = draft.record() else { return draft.reject(reply::not_found("there is no such workflow")) };
    if record.quarantined.is_empty() {
        return draft.unchanged(reply::done());
    }
    draft.record_mut().quarantined.clear();
    // The shard removes the task rows of a quarantined entity, so that they do not block their queues.
    let tasks = tasks::waiting(draft.entity());
    let mut step = draft.finish(reply::done());
    step.rows.extend(tasks.into_iter().map(|(key, task)| Row::Task { key, task: Some(task) }));
    step
}
