//! Messages and descriptors of Temporal's public API, generated at build time.
//!
//! This is the largest generated crate. It is separate from `bristlecone-proto`, which re-exports it, so that a
//! change to one of our own messages does not recompile it.

// `cargo test --lib` ignores `test = false`, so make the crate empty in that build.
#![cfg(not(test))]
#![forbid(unsafe_code)]

mod api {
    #![allow(clippy::all, clippy::pedantic, missing_docs, rustdoc::all, deprecated)]
    include!(concat!(env!("OUT_DIR"), "/api.rs"));
}

pub use api::{google, nexusannotations, temporal};

/// Encoded `FileDescriptorSet` of the API that is served. It has no options, so `src/api/http/routes.txt` lists the
/// routes.
pub const API_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/api_descriptors.bin"));
