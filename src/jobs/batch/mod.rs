//! Batch operations: one operation on many executions, carried out by the nodes themselves.
//!
//! `crate::frontend::batch` validates a job's request and defines how the job is stored as a workflow.
//!
//! # Contract
//! A job is a workflow of the namespace, in the division `TemporalBatcher`, with one activity. So all that
//! a job needs follows from workflows: it is durable, it is listed, described, stopped (terminated), kept
//! for the namespace's retention and purged like one, and its id is taken like one's.
//!
//! The nodes are the workers of the jobs' task queue: the node that brokers the queue begins to poll it when
//! tasks are offered. The activity reads a page of a scan by workflow id, notes it in a heartbeat, works it off and
//! notes what is left every second.
//!
//! | dies | what is left | what recovers it |
//! | --- | --- | --- |
//! | the node with the activity | the page and what was left of it, at most a second old | the heartbeat timeout: another node goes on from there |
//! | the leader of the job's shard | all of that | the next leader; the activity repeats its heartbeats |
//! | the leader of an execution's shard | the operation's outcome is unknown | it is repeated |
//!
//! An operation may be sent again after any of these. It is carried out once all the same: the scan passes
//! each workflow once, and a workflow remembers the jobs that changed it (`src/machine/entity/batch.rs`). Counts are saved
//! together with the pending executions, so each is counted once.

#![allow(deprecated, reason = "the API gives some of what today's tools send new names")]

mod job;
mod operate;
mod reset;
mod run;
mod targets;
mod worker;

pub use worker::work;

/// The queue of the server's own workflows, in every namespace.
pub const TASK_QUEUE: &str = bristlecone_machine::validate::INTERNAL_TASK_QUEUE;
