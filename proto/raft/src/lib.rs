//! Protobuf records of the Raft log and state machine, generated from `bristlecone/raft.proto`.
//!
//! They have their own crate so that `storage` and `raft` do not wait for Temporal's API to compile, and are not
//! rebuilt when another message changes.

// `cargo test --lib` ignores `test = false`, so make the crate empty in that build.
#![cfg(not(test))]
#![forbid(unsafe_code)]

/// The generated messages.
pub mod record {
    #![allow(clippy::all, clippy::pedantic, missing_docs, rustdoc::all)]
    include!(concat!(env!("OUT_DIR"), "/bristlecone.raft.v1.rs"));
}

impl record::GroupStatus {
    /// Returns whether the reporting replica has lost entries that it had acknowledged, and so does not vote.
    pub fn is_suspended(&self) -> bool {
        self.role == "suspended"
    }
}
