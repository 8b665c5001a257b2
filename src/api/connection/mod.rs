//! The connections of the API port and the HTTP port.
//!
//! # Contract
//! `serve()` accepts connections, and passes their requests to a handler with a `Client` as an extension. Both
//! ports share one set of [`Pools`], one table of `Uploads` and the same time limits, so neither is a way around the
//! limits of the other.

mod batch;
mod client;
mod executor;
mod lifetime;
mod probes;
mod serve;
mod uncharged;
mod upload;

pub(crate) use client::{Client, Running, Sender, Unsent};
pub use serve::Pools;
pub use serve::{Handler, Options, STREAMS_MAX, serve};
pub(crate) use uncharged::Paid;
pub(crate) use upload::{STREAM_BYTES, UploadError, Uploads};
