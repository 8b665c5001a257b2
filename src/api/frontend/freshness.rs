//! Prevents stale metadata from causing a non-retryable error. `admission.rs` uses it before each handler, and after a
//! handler has failed.
//!
//! # Contract
//! Each node reads namespaces from its own replica of the meta group, which may lag. RPCs that return or change
//! metadata, or parse a query with it, pass a barrier first. All others use the local copy, and pass the barrier only
//! before reporting that a namespace is missing or in the wrong state. A rejection that cannot be confirmed, or that
//! turns out to be outdated, becomes `UNAVAILABLE`, which clients retry.
//!
//! A barrier is a round trip to a quorum, so a call must pass its rate limit before it starts one. Some calls are not
//! covered by any rate limit, such as those for unknown namespaces. These calls share a barrier every
//! [`BARRIER_PAUSE`], and together get only one tenant's share of the memory budget.

use std::time::Duration;

use bristlecone_base::memory;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::errordetails::v1::{NamespaceInvalidStateFailure, NamespaceNotFoundFailure};
use bristlecone_proto::{Name, Priority};
use bristlecone_runtime::planted;

use super::rpcs::MetadataAccess;
use super::{Frontend, Result};

/// The least time between two barriers for calls that no rate limit covers.
pub(super) const BARRIER_PAUSE: Duration = Duration::from_millis(20);
/// The memory tenant of all calls that wait for such a barrier. No namespace has this id.
const UNADMITTED: &str = "unadmitted";

/// A call's knowledge of how current this node's metadata is.
pub(super) enum Freshness {
    /// The metadata includes every change that was acknowledged before the call.
    Current,
    /// The barrier failed.
    Unconfirmed(Rejection),
    /// No barrier was attempted.
    Unchecked,
}

impl Freshness {
    /// Passes the read barrier if the RPC needs it up front. `namespace` is `None` for an RPC that has none.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the barrier fails and the RPC changes metadata. `RESOURCE_EXHAUSTED` if the call is not
    /// admitted.
    pub async fn before(access: MetadataAccess, frontend: &Frontend, namespace: Option<&str>) -> Result<Self> {
        if planted!(StaleMetadataFinal) {
            return Ok(Self::Current);
        }
        if access == MetadataAccess::Cached {
            return Ok(Self::Unchecked);
        }

        match namespace.map(|name| frontend.find_namespace(name)) {
            None => {}
            Some(Ok(namespace)) if !namespace.is_deleted() => frontend.admit_to(&namespace)?,
            Some(_) => frontend.wait_for_barrier_turn().await?,
        }

        match frontend.metadata().catch_up().await {
            Ok(()) => Ok(Self::Current),
            Err(unavailable) if access == MetadataAccess::Write => Err(unavailable),
            Err(unavailable) => Ok(Self::Unconfirmed(unavailable)),
        }
    }

    /// Returns the handler's rejection, or `UNAVAILABLE` if stale metadata may have caused it.
    pub async fn confirm(self, frontend: &Frontend, rejection: Rejection) -> Rejection {
        let may_be_stale = matches!(
            rejection.code,
            code::NOT_FOUND | code::INVALID_ARGUMENT | code::FAILED_PRECONDITION
        );
        match self {
            Self::Unconfirmed(unavailable) if may_be_stale => unavailable,
            Self::Unchecked if may_be_stale => confirm_namespace(frontend, rejection).await,
            Self::Current | Self::Unconfirmed(_) | Self::Unchecked => rejection,
        }
    }
}

impl Frontend {
    /// Passes the read barrier for a call that no rate limit covers.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the barrier fails. `RESOURCE_EXHAUSTED` if too many such calls are waiting.
    pub(super) async fn catch_up_unadmitted(&self) -> Result<()> {
        self.wait_for_barrier_turn().await?;
        self.metadata().catch_up().await
    }

    /// Waits until the caller may start a barrier. Calls that wait together then share it.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if the waiting calls have used up their memory share.
    async fn wait_for_barrier_turn(&self) -> Result<()> {
        memory::assign(UNADMITTED, Some(Priority::Waiter))?;
        // Boxed, so that it does not enlarge every call.
        Box::pin(self.barrier_turns().next(|| async {})).await;
        Ok(())
    }
}

/// Rechecks a rejection about a namespace against current metadata.
async fn confirm_namespace(frontend: &Frontend, rejection: Rejection) -> Rejection {
    let missing = detail::<NamespaceNotFoundFailure>(&rejection).map(|detail| (detail.namespace, None));
    let wrong_state =
        || detail::<NamespaceInvalidStateFailure>(&rejection).map(|detail| (detail.namespace, Some(detail.state)));
    let Some((name, reported_state)) = missing.or_else(wrong_state) else {
        return rejection;
    };

    if let Err(unconfirmed) = frontend.catch_up_unadmitted().await {
        return unconfirmed;
    }

    let view = frontend.meta();
    let state = view
        .namespace(&name)
        .or_else(|| view.namespace_by_id(&name))
        .map(|entry| entry.record.state);
    let still_holds = match reported_state {
        // Shards report a deleted namespace as missing.
        None => state.is_none_or(|state| state == i32::from(NamespaceState::Deleted)),
        Some(reported) => state == Some(reported),
    };
    if still_holds {
        return rejection;
    }
    reply::plain(code::UNAVAILABLE, format!("namespace {name} has just changed; retry"))
}

/// Decodes a rejection's detail, if it is an `M`.
pub(super) fn detail<M: Name + Default>(rejection: &Rejection) -> Option<M> {
    let detail = rejection
        .detail
        .as_ref()
        .filter(|detail| detail.type_url.ends_with(M::NAME))?;
    M::decode(detail.value.as_slice()).ok()
}
