//! The Nexus protocol over HTTP: payloads, failures, links and completion tokens.
//!
//! # Contract
//! This module performs no I/O. It converts between messages and their HTTP form, as Temporal 1.31.2 does
//! (`common/nexus`). Every decoder accepts untrusted input.
//!
//! A start or cancel request is a `temporal.api.nexus.v1.Request`. Its result is a [`Reply`] or a [`HandlerError`],
//! whether the handler is a worker of this cluster ([`worker`]) or an HTTP server ([`client`]). [`server`] is the other
//! side of [`client`]. An asynchronous operation ends with a [`Completion`], whose [`CompletionToken`] identifies the
//! operation.
//!
//! There are two kinds of failure and of link: Temporal's, which histories store, and those of the Nexus protocol,
//! which are named [`NexusFailure`] and [`NexusLink`] here.

pub mod client;
mod completion;
mod error;
pub mod failure;
pub mod header;
pub mod link;
pub mod payload;
pub mod server;
#[cfg(test)]
mod tests;
pub mod token;
pub mod worker;

use bristlecone_proto::temporal::api::common::v1::Payload;

pub use bristlecone_proto::entity::CompletionToken;
pub use bristlecone_proto::temporal::api::nexus::v1::{Failure as NexusFailure, Link as NexusLink};
pub use completion::{Completion, Outcome};
pub use error::{CallError, ErrorType, HandlerError, Malformed, OperationError};

/// The callback URL of an operation whose completion is delivered inside the cluster, without HTTP.
pub const SYSTEM_CALLBACK_URL: &str = "temporal://system";
/// Maximum size of the body of a request or response, in bytes, unless a payload limit is raised. Temporal's
/// `MaxNexusAPIRequestBodyBytes`.
pub const BODY_BYTES_MAX: usize = 2 << 20;

/// A handler's response to a start or cancel request that it has processed.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// The operation completed synchronously.
    Completed {
        /// The result. An absent result is the `binary/null` payload.
        result: Payload,
        /// Links to the handler's resources; see [`link::to_temporal`].
        links: Vec<NexusLink>,
    },
    /// The operation continues, and will report its outcome to the callback URL.
    Started {
        /// Identifies the operation in a cancel request. Never empty.
        token: String,
        /// Links to the handler's resources; see [`link::to_temporal`].
        links: Vec<NexusLink>,
    },
    /// The operation failed or was canceled synchronously.
    Unsuccessful(OperationError),
    /// The handler accepted a cancel request. This is the only reply to such a request.
    CancelAccepted,
}
