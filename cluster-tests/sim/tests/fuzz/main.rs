//! Whatever decodes bytes from outside bears any bytes.
//!
//! ```text
//! target.rs   one decoder under many inputs: what must hold of every one       change.rs   how inputs are made
//! log.rs      the segment log                 frames.rs    what nodes send to each other
//! batches.rs  mutation batches                keys.rs      keys of rows               rows.rs    rows of chains
//! tokens.rs   tokens of tasks and pages       filters.rs   filters of listings, and predicates of workflow rules
//! settings.rs dynamic configuration           schedules.rs specs of schedules, cron strings
//! ```
//!
//! # Contract
//! Inputs begin as what the project's own encoders make, and are changed with the structure of such bytes in mind. An
//! input whose answer was new is changed further. For each input: no panic, no endless work, no memory out of
//! proportion; what is taken is encoded again to the same; what was tampered with is refused where that is promised.
//! `BRISTLECONE_FUZZ_INPUTS` says how many inputs each target gets, `BRISTLECONE_FUZZ_SEED` which ones (`scripts/fuzz`).
//!
//! The messages of Raft groups are changed in `raft/src/tests/mutated.rs`: only that crate knows them.

#![allow(clippy::indexing_slicing, reason = "a wrong index is a failed test")]

mod batches;
mod change;
mod filters;
mod frames;
mod keys;
mod log;
mod rows;
mod schedules;
mod settings;
mod target;
mod tokens;
