//! `CheckVisibility` verifies or rebuilds the visibility index, for as many slots as fit into one call. The client
//! repeats the call with the position from the previous response: `next_slot` is the first slot that has not been
//! begun, and `unfinished` has the keys at which earlier slots continue.

use std::time::Duration;

use bristlecone_engine::routing::AuditPosition;
use bristlecone_proto::admin::{CheckVisibilityRequest, CheckVisibilityResponse};
use bristlecone_proto::reply;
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
    let CheckVisibilityRequest {
        namespace,
        slot,
        rebuild,
        unfinished,
    } = request;
    // The position may be one past the last slot, if earlier slots are still unfinished.
    let first = Slot::try_from(slot)
        .ok()
        .filter(|slot| *slot < SLOTS + Slot::from(!unfinished.is_empty()));
    let first = first.ok_or_else(|| reply::invalid_argument(format!("the slot must be less than {SLOTS}")))?;
    let namespace_id = if namespace.is_empty() {
        String::new()
    } else {
        admin.meta.catch_up().await?;
        let view = admin.meta.view();
        let known = view.namespace(&namespace);
        known
            .ok_or_else(|| reply::not_found(format!("there is no namespace {namespace}")))?
            .record
            .id
            .clone()
    };
    let mut position = AuditPosition {
        next_slot: first,
        unfinished,
    };
    let by = deadline.min(Instant::now() + WORK_PER_CALL);
    let slots = admin
        .visibility
        .audit_visibility(&namespace_id, &mut position, rebuild, by, deadline)
        .await?;
    Ok(CheckVisibilityResponse {
        slots,
        next_slot: position.next_slot.into(),
        unfinished: position.unfinished,
    })
}
