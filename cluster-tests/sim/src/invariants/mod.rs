//! The invariants that every run must satisfy, one per module.
//!
//! A violation message starts with the label of its invariant, such as `B-1`. `docs/testing.md` lists the labels, and
//! the `detection` module matches on them.

pub(crate) mod b10_limits;
pub(crate) mod b11_copies;
pub(crate) mod b12_shutdown;
pub(crate) mod b13_levels;
pub(crate) mod b14_bootstrap;
pub(crate) mod b16_archival;
pub(crate) mod b17_restore;
pub(crate) mod b19_repair;
pub(crate) mod b1_durable;
pub(crate) mod b22_nexus;
pub(crate) mod b23_callbacks;
pub(crate) mod b25_concurrency;
pub(crate) mod b27_workflow_tasks;
pub(crate) mod b2_histories;
pub(crate) mod b2_replicas;
pub(crate) mod b2_visibility;
pub(crate) mod b31_coalescing;
pub(crate) mod b3_liveness;
pub(crate) mod b3_rows;
pub(crate) mod b40_waiters;
pub(crate) mod b41_readiness;
pub(crate) mod b4_once;
pub(crate) mod b4_schedules;
pub mod b5_linear;
pub(crate) mod b5_reads;
pub(crate) mod b6_timers;
pub(crate) mod b9_isolation;
pub(crate) mod moves;
pub(crate) mod replay;
