//! The HTTP server: Temporal's JSON API, its OpenAPI document, and the Nexus routes.
//!
//! # Contract
//! The HTTP port shares its connection limits, time limits, TLS settings and graceful shutdown with the API port (see
//! [`crate::connection`]). A call of the JSON API then takes the same admission path as a gRPC call.

mod api;
pub(crate) mod browsers;
mod json;
mod nexus;
mod openapi;
pub(crate) mod response;
mod routes;
mod service;
mod transfer;

pub(crate) use api::Api;
pub(crate) use json::Format;
pub use service::HttpService;
pub use service::serve_unjoined;
pub(crate) use transfer::Transfer;
