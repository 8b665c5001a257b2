//! `CheckVisibility` verifies or rebuilds the visibility index, for as many slots as fit into one call.

use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_proto::admin::{CheckVisibilityRequest, CheckVisibilityResponse};
use bristlecone_storage::state::keys::{SLOTS, Slot};
use tokio::time::Instant;

use super::{Admin, Result};

/// Working time per call, short enough for the client to update a progress bar.
const WORK_PER_CALL: Duration = Duration::from_secs(1);

pub(crate) async fn check_visibility(
    admin: &Admin,
    request: CheckVisibilityRequest,
    deadline: Instant,
) -> Result<CheckVisibilityResponse> {
    let CheckVisibilityRequest { namespace, slot, rebuild } = request;
    let first = Slot::try_from(slot).ok().filter(|slot| *slot < SLOTS);
    let first = first.ok_or_else(|| reply::invalid_argument(format!("the slot must be less than {SLOTS}")))?;
    let namespace_id = if namespace.is_empty() {
        String::new()
    } else {
        admin.meta.catch_up().await?;
        let view = admin.meta.view();
        let known = view.namespace(&namespace);
        known.ok_or_else(|| reply::not_found(format!("there is no namespace {namespace}")))?.record.id.clone()
    };
    let (slots, next) = admin
        .visibility
        .audit_visibility(&namespace_id, first, rebuild, deadline.min(Instant::now() + WORK_PER_CALL), deadline)
        .await?;
    Ok(CheckVisibilityResponse { slots, next_slot: next.into() })
}
