//! `ResumeCluster` ends the hold of a cluster that was restored from a backup.

use bristlecone_proto::admin::ResumeClusterResponse;
use bristlecone_proto::node::{Done, meta_call};
use tokio::time::Instant;

use super::super::Result;
use super::Admin;

pub(crate) async fn resume_cluster(admin: &Admin, deadline: Instant) -> Result<ResumeClusterResponse> {
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    // Only a restored cluster sends the call, because a member at feature level 0 would not understand it.
    if !view.is_held() {
        return Ok(ResumeClusterResponse { was_held: false, restore: view.cluster.restore.clone() });
    }
    let reply = admin.meta.call(meta_call::Kind::Resume(Done {}), deadline).await?;
    Ok(ResumeClusterResponse { was_held: true, restore: reply.cluster.and_then(|cluster| cluster.restore) })
}
