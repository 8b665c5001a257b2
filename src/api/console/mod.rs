//! The server side of the web console: its files, its sessions, and its access to the API.
//!
//! # Contract
//! - The console's port is an HTTP port: it has the same TLS settings, connection limits, host checks and shutdown.
//! - The console grants nothing. A session is the user's own credential in an encrypted cookie, and each call presents
//!   that credential to the usual admission path.
//! - A node stores no session, so any node serves any browser, and signing in needs no quorum.
//!
//! `docs/operate/console-access.md` describes the threats and the rules.

mod cookies;
mod files;
mod markdown;
mod options;
mod service;
mod session;
mod sign_in_limit;
mod site;
mod sso;

pub use options::ConsoleOptions;
pub use service::ConsolePort;

type Response = http::Response<bytes::Bytes>;
