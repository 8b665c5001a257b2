//! The gRPC transport of the API port.
//!
//! # Contract
//! This layer handles message framing, compression and status codes. It passes each call of
//! Temporal's API to the [frontend](crate::frontend), which admits and handles it. It also serves the health,
//! reflection, admin and test services.
//!
//! [`ApiService::listen`] serves a port. The simulation calls the service directly, without a network.

mod access;
mod admin;
mod codec;
pub(crate) mod headers;
mod service;
pub(crate) mod status;
mod temporal_admin;
mod test_service;
#[cfg(test)]
mod tests;
pub mod unjoined;
mod upload;

pub use admin::admin_server;
pub use service::ApiService;
pub(crate) use service::{OTHER_REQUEST_BYTES_MAX, request_bytes_max, share_of};
