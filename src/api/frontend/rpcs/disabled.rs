//! Rejections for RPCs whose feature is permanently disabled here.
//!
//! Each matches the response of a Temporal server with that feature turned off, which is Temporal's default. The
//! features are deprecated, unfinished in the API, or depend on something that this server does not have. Every
//! function takes the name of the RPC.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::{code, not_found, permission_denied, plain};

pub(super) fn version_sets(_: &str) -> Rejection {
    permission_denied("Worker versioning v0.1 (Version Set-based, deprecated) is disabled on this namespace.")
}

pub(super) fn versioning_rules(_: &str) -> Rejection {
    permission_denied("Worker versioning v0.2 (Rules-based, deprecated) is disabled on this namespace.")
}

pub(super) fn deployments(_: &str) -> Rejection {
    plain(
        code::UNIMPLEMENTED,
        "Deployments are deprecated and no longer supported, use Worker Deployments instead",
    )
}

pub(super) fn worker_commands(rpc: &str) -> Rejection {
    plain(code::UNIMPLEMENTED, format!("{rpc} command is not enabled."))
}

pub(super) fn not_supported(rpc: &str) -> Rejection {
    plain(code::UNIMPLEMENTED, format!("method {rpc} not supported"))
}

/// Reports that the remote cluster was not found, because this server never has remote clusters.
pub(super) fn remote_clusters(_: &str) -> Rejection {
    not_found("The cluster to be deleted cannot be found in clusters cache.")
}
