//! The API's edge: what SDKs, the CLI and the Web UI call.
//!
//! # Contract
//! A request is decoded once, gets what it lacks (request id, deadline, page size), is checked for what
//! can be known without its workflow, and moves on to the [`Cluster`](crate::routing::Cluster). What
//! depends on a workflow is checked by the state machine. Nothing is decided here that has to survive.
//! Errors are [`Rejection`]s until `status.rs` makes gRPC statuses of them.
//!
//! One file per RPC, under the name of its service; `rpcs.rs` is the table of them.
//!
//! # Depends on
//! `crate::routing` (everything behind the edge), `crate::token`, `crate::query`.
//!
//! # Used by
//! The node's start (`serve`), and the simulation, which calls [`ApiService`] without a network.

mod activities;
pub mod admin_service;
mod batches;
mod call;
mod check;
mod codec;
mod connections;
mod context;
mod dispatch;
mod errors;
mod freshness;
mod history;
mod lifetime;
mod listing;
mod namespaces;
mod observe;
mod off;
mod operator_service;
mod pages;
mod poll;
mod rates;
mod rpcs;
mod schedules;
mod search_attributes;
mod serve;
mod service;
mod shape;
mod starts;
pub mod status;
mod switches;
mod task;
#[cfg(test)]
mod tests;
mod updates;
mod upload;
mod version;
mod waits;
mod workers;
pub(crate) mod workflow_service;

use bristlecone_proto::entity::Rejection;

pub use call::Call;
pub use context::Frontend;
pub(crate) use namespaces::entity_id;
pub use rpcs::{RpcStatus, rpc_table};
pub use serve::serve;
pub use service::ApiService;
pub use version::SERVER_VERSION;

type Result<T> = std::result::Result<T, Rejection>;
