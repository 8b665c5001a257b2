//! Handles `StandbyStatus` and `PromoteStandby` on a node that is already a member of a cluster. Both describe the
//! promotion that turned a standby into this cluster, so that `standby promote` can safely be repeated. While a node is
//! still a standby, `crate::grpc::unjoined` serves these calls.

use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_proto::admin::{PromoteStandbyRequest, PromoteStandbyResponse, StandbyStatusResponse};
use bristlecone_proto::backup::PromotedCluster;
use bristlecone_proto::reply;
use bristlecone_proto::time::timestamp;

use super::{Admin, Result};

pub(crate) async fn standby_status(admin: &Admin) -> Result<StandbyStatusResponse> {
    admin.await_first_metadata().await?;
    let cluster = Some(promoted_cluster(&admin.meta.view())?);
    let time = Some(timestamp(admin.clock.wall()));
    Ok(StandbyStatusResponse {
        cluster,
        time,
        ..StandbyStatusResponse::default()
    })
}

pub(crate) async fn promote_standby(admin: &Admin, request: PromoteStandbyRequest) -> Result<PromoteStandbyResponse> {
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    let cluster = promoted_cluster(&view)?;
    let is_lossless = cluster
        .restore
        .as_ref()
        .is_some_and(|restore| restore.read_only_since.is_some());
    let conflicts = [
        (view.is_clone() && !request.is_clone, "was already promoted as a clone"),
        (
            !view.is_clone() && request.is_clone,
            "was already promoted, and is not a clone",
        ),
        (
            request.is_switchover && !is_lossless,
            "was already promoted, from a restore point that may be missing writes, so a switchover is no longer \
             possible",
        ),
    ];
    if let Some((_, conflict)) = conflicts.into_iter().find(|(applies, _)| *applies) {
        return Err(reply::failed_precondition(format!("this node's cluster {conflict}")));
    }
    Ok(PromoteStandbyResponse {
        cluster: Some(cluster),
        waiting_for: String::new(),
    })
}

/// Describes a cluster that a promotion may have created.
///
/// # Errors
/// `FAILED_PRECONDITION` if it was not restored, or is itself being replaced.
pub fn promoted_cluster(view: &MetaView) -> Result<PromotedCluster> {
    let cluster_id = view.cluster.cluster_id.clone();
    let restore = view.cluster.restore.clone();
    if restore.is_none() || view.hold() >= Some(HoldKind::ReadOnly) {
        let reason =
            format!("the node at this address is not a standby, but a member of cluster {cluster_id}; check --address");
        return Err(reply::failed_precondition(reason));
    }
    let replicas_min = view
        .shards()
        .map(|shard| shard.replicas.len() as u32)
        .min()
        .unwrap_or(0);
    Ok(PromotedCluster {
        cluster_id,
        restore,
        replicas_min,
    })
}
