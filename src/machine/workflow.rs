//! Workflow executions: starting runs, workflow tasks and their commands, child workflows, updates and resets.

pub(crate) mod cancel;
pub(crate) mod child;
pub(crate) mod close;
pub(crate) mod command;
pub(crate) mod describe;
pub(crate) mod event;
pub(crate) mod external;
pub(crate) mod external_payloads;
pub(crate) mod fold;
pub(crate) mod history_head;
pub(crate) mod new_run;
pub(crate) mod options;
pub(crate) mod pause;
pub(crate) mod query;
pub(crate) mod rebuild;
pub(crate) mod reset;
pub(crate) mod retry;
pub(crate) mod routing;
pub(crate) mod signal;
pub(crate) mod signal_with_start;
pub(crate) mod start;
pub(crate) mod successor;
pub(crate) mod terminate;
pub mod time_skipping;
pub mod update;
pub(crate) mod workflow_task;
