//! Everything that a client or a browser talks to.
//!
//! # Layers
//! Each module imports only from those before it: [`auth`], [`connection`], [`frontend`], [`grpc`], [`mod@http`],
//! [`console`]. A handler in [`frontend`] does not know the transport of its call.

pub mod auth;
pub mod connection;
pub mod console;
pub mod frontend;
pub mod grpc;
pub mod http;
