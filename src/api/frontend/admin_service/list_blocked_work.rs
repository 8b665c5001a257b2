//! `ListBlockedWork` returns a namespace's quarantined entities and open circuit breakers. A quarantined entity is one
//! whose data cannot be processed, so that all work on it has stopped. An open circuit breaker pauses the outbound
//! calls to a destination that keeps failing.

use bristlecone_proto::EntityKind;
use bristlecone_proto::admin::list_blocked_work_response::Quarantined;
use bristlecone_proto::admin::{ListBlockedWorkRequest, ListBlockedWorkResponse};
use tokio::time::Instant;

use super::{Admin, Frontend, Result};

pub(crate) async fn list_blocked_work(
    admin: &Admin,
    frontend: &Frontend,
    request: ListBlockedWorkRequest,
    deadline: Instant,
) -> Result<ListBlockedWorkResponse> {
    let namespace_id = frontend.namespace(&request.namespace)?.record.id.clone();
    let found = admin.namespace_data.blocked_work(&namespace_id, deadline).await?;
    Ok(ListBlockedWorkResponse {
        quarantined: found.quarantined.into_iter().map(quarantined).collect(),
        has_more_quarantined: found.has_more_quarantined,
        open_circuits: found.open_circuits,
    })
}

fn quarantined((encoded_id, reason): (String, String)) -> Quarantined {
    let (kind, id) = EntityKind::decode(&encoded_id);
    let kind = match kind {
        EntityKind::Workflow => "workflow",
        EntityKind::Schedule => "schedule",
        EntityKind::Activity => "activity",
        EntityKind::NexusOperation => "nexus-operation",
    };
    Quarantined {
        kind: kind.into(),
        id: id.into(),
        encoded_id,
        reason,
    }
}
