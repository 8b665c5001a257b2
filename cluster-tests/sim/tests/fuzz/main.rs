//! Fuzz tests for every decoder of external input. `target.rs` is the harness, and `mutate.rs` generates the inputs.
//!
//! # Contract
//! Inputs start as valid output of the project's encoders and receive structure-aware mutations. An input that produces
//! a new kind of result is kept for further mutation. No input may cause a panic, a hang or disproportionate
//! allocation. Accepted inputs must round-trip, and formats that detect tampering must reject it.
//!
//! `BRISTLECONE_FUZZ_INPUTS` sets the number of inputs per target, and `BRISTLECONE_SEED` sets the seed (see
//! `scripts/fuzz`).
//!
//! Raft messages are private to their crate, so they are fuzzed in `raft/src/tests/mutated.rs`.

#![allow(clippy::indexing_slicing, reason = "an out-of-bounds index just fails the test")]

mod batches;
mod filters;
mod frames;
mod imports;
mod keys;
mod log;
mod mutate;
mod nexus;
mod rows;
mod schedules;
mod settings;
mod target;
mod texts;
mod tokens;
