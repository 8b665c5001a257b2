//! The gRPC transport of the API port.
//!
//! # Contract
//! This layer handles connections, HTTP/2, message framing, compression and status codes. It passes each call of
//! Temporal's API to the [frontend](crate::frontend), which admits and handles it. It also serves the health,
//! reflection and admin services.
//!
//! [`serve()`] accepts connections and passes their requests to an [`ApiService`]. The simulation calls the service
//! directly, without a network.

mod access;
mod admin;
mod codec;
mod connections;
mod headers;
mod lifetime;
mod serve;
mod service;
mod status;
#[cfg(test)]
mod tests;
pub mod unjoined;
mod upload;

pub use admin::admin_server;
pub use serve::serve;
pub use service::ApiService;
