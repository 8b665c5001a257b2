//! The lifecycle of a workflow task: start, undoing a start, completion, failure and timeout.
//!
//! A *durable* start is one that has been persisted.
//!
//! # Contract
//! | State | Trigger | Next state |
//! |---|---|---|
//! | scheduled | a poll that changes nothing else | soft start (in memory; no rows) |
//! | scheduled | a poll that moves the run to its normal queue, or any poll if starts are durable | started |
//! | soft start | its age limit, any other transition of the run, or a read that exposes it | started |
//! | soft start | the poll is canceled, or the leader fails | scheduled |
//! | started | the poll is canceled | scheduled, as after a failure |
//! | soft start, started | completion | none, or the next task |
//! | soft start, started | failure | scheduled as the next attempt (a failure on a sticky queue is not counted) |
//! | started | timeout | scheduled, as after a failure |
//! | scheduled on a sticky queue | timeout, or the queue has no poller | scheduled on the normal queue |
//!
//! SDKs take workflow time and other values from the started event. The event that is persisted must therefore be
//! identical to the one that the worker saw, even after a leader change.
//!
//! A worker's task token is accepted only if it matches the persisted start. If no start is persisted, the token is
//! accepted only if the run's transition count still equals the count in the token.
//!
//! The scheduled and started events of attempts after the first are *virtual*: the worker receives them, but they are
//! written to the history only if the attempt completes.

pub(crate) mod complete;
mod fail;
pub(crate) mod pages;
pub(crate) mod response;
pub(crate) mod retry;
pub(crate) mod start;
pub(crate) mod timeout;
pub(crate) mod token;
mod undo;

pub(crate) use complete::{complete_workflow_task, started_by_completion};
pub(crate) use fail::fail_workflow_task;
pub(crate) use start::start_workflow_task;
pub(crate) use undo::{
    leave_sticky_queue, move_to_normal_queue, persist_task_start, reset_sticky, sticky_unavailable,
    undo_workflow_task_start,
};
