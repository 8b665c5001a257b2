//! Decides which calls a held cluster accepts. A cluster is *held* after a restore, or when an operator has paused it,
//! and then runs no workflows. `admission.rs` makes this check before it runs a handler.
//!
//! # Contract
//! A held cluster serves reads and rejects the work of applications; [`HoldKind`] says what else it accepts. Polls wait
//! as usual, but receive only query tasks. This check only saves work: the shards enforce the hold
//! (`shard/actor/acceptance.rs`).

use std::time::Duration;

use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::code;
use tokio::time::{Instant, timeout};

use super::rpcs::{Rpc, WhileHeld};
use super::{Call, Frontend, Result};
use crate::auth::Requirement;

/// How long a worker's result or heartbeat waits for the hold to end. A worker whose call is waiting reports right
/// after the resume, before its activity times out, whereas a worker that backs off would be too late.
const WORKER_WAIT_MAX: Duration = Duration::from_secs(5);

/// Returns whether a call of `rpc` must pass [`check`].
pub(super) fn applies(frontend: &Frontend, rpc: &Rpc) -> bool {
    rpc.requirement == Requirement::NamespaceWrite && rpc.while_held != WhileHeld::Accepted && frontend.meta().is_held()
}

/// Confirms that the cluster is still held, and then rejects the call.
///
/// # Errors
/// `UNAVAILABLE`, which SDKs retry. The `temporal` CLI gets `FAILED_PRECONDITION`, so that it shows the message.
pub(super) async fn check(frontend: &Frontend, while_held: WhileHeld, call: &Call, is_cli: bool) -> Result<()> {
    if while_held == WhileHeld::Waits && frontend.meta().hold() == Some(HoldKind::Operator) {
        return Ok(());
    }
    // Confirm the hold with a read barrier. If another cluster has replaced this one, ignore a failed barrier, so that
    // the caller learns of the replacement even if the meta group has no quorum.
    frontend
        .metadata()
        .catch_up()
        .await
        .or_else(|error| frontend.meta().replaced_by().map(drop).ok_or(error))?;
    if !is_cli && while_held == WhileHeld::Waits {
        let left = call
            .deadline
            .map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let wait = left.map_or(WORKER_WAIT_MAX, |left| WORKER_WAIT_MAX.min(left / 2));
        let mut view = frontend.metadata().watch();
        drop(timeout(wait, view.wait_for(|view| !view.is_held())).await);
    }
    let Some(hold) = frontend.meta().hold() else {
        return Ok(());
    };
    let code = if is_cli {
        code::FAILED_PRECONDITION
    } else {
        code::UNAVAILABLE
    };
    Err(Rejection {
        code,
        ..hold.rejection()
    })
}
