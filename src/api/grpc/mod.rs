//! The gRPC transport of the API port.
//!
//! # Contract
//! This layer handles message framing, compression and status codes. It passes each call of Temporal's API and of the
//! admin service to the [frontend](crate::frontend), which admits and handles it. It serves the health, reflection and
//! test services itself.
//!
//! [`ApiService::listen`] serves a port. The simulation calls the service directly, without a network.

mod access;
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

pub use service::ApiService;
pub(crate) use service::request_bytes_max;
