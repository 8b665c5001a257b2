//! Bristlecone is a durable-workflow server that implements Temporal's public API and needs no database.
//!
//! This library runs a node inside a Rust application, on the application's tokio runtime.
//!
//! ```no_run
//! # async fn example() -> Result<(), bristlecone::Error> {
//! let server = bristlecone::Server::builder().in_memory().listen("127.0.0.1:0").start()?;
//! println!("serving Temporal's API at {}", server.ready().await?.api_address);
//! server.stop().await
//! # }
//! ```
//!
//! `docs/use/embedding.md` has a complete example with its own authorizer and claim mapper.
//!
//! # Contract
//! - A server never exits the process, and installs no signal handler, tracing subscriber, panic hook or allocator.
//! - When [`Server::stop`] or [`Server::wait`] returns, or another method returns an error, the server has closed its
//!   ports and its store and unlocked its data directory. It can then be started again, and the process can exit.
//!   [`Error::NotReleased`] is the only exception.
//! - A server whose state store is damaged repairs it by itself. It is unready meanwhile, and keeps its addresses.
//! - Any future of a [`Server`] can be dropped without harm.
//!
//! `docs/reference/stability.md` says what later releases keep. Items that the documentation hides are not stable.

#[cfg(test)]
mod stable_api;

pub use bristlecone_base::tls::{ClientAuth, TlsOptions, TlsVersion};
pub use bristlecone_base::traces::Protocol as OtlpProtocol;
pub use bristlecone_node::server::{Error, Server, ServerBuilder, ServerInfo};
pub use bristlecone_node::{PeerCertificates, PeerTlsOptions};

/// Custom authentication and authorization, for [`ServerBuilder::claim_mapper`] and [`ServerBuilder::authorizer`].
pub mod auth {
    pub use bristlecone_api::auth::{
        Access, AuthError, Authorizer, CallTarget, ClaimMapper, ClaimMapperWrapper, Claims, Credentials, Decision,
        DefaultAuthorizer, Permission, Roles, Scope,
    };
    pub use bristlecone_base::tls::ClientCertificate;
}
