//! `HoldCluster` stops a running cluster's workflows until `ResumeCluster`. The call commits the hold, and then
//! fences the shards.

use bristlecone_proto::Required;
use bristlecone_proto::admin::{HoldClusterRequest, HoldClusterResponse};
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::Hold;
use bristlecone_runtime::planted;
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn hold_cluster(
    admin: &Admin,
    request: HoldClusterRequest,
    deadline: Instant,
) -> Result<HoldClusterResponse> {
    admin.meta.catch_up().await?;
    let wanted = Hold {
        is_read_only: request.read_only,
        ..Hold::default()
    };
    let cluster = admin
        .meta
        .call(meta_call::Kind::Hold(wanted), deadline)
        .await?
        .cluster
        .required("MetaReply.cluster")?;
    if !planted!(HoldNotFenced) {
        // The id only says whose memory the fence's requests use. Pass the cluster's id, so that the fence does not
        // wait behind any namespace's requests.
        admin
            .namespace_data
            .fence_shards(&cluster.cluster_id, deadline)
            .await
            .map_err(|mut rejection| {
                rejection.message = format!(
                    "the cluster is held only in part, because some shards have not confirmed the hold; repeat the \
                     command. Cause: {}",
                    rejection.message
                );
                rejection
            })?;
    }
    if let Some(hold) = cluster.hold.filter(|hold| hold.is_read_only) {
        // Record that every shard now enforces the read-only hold. Every later restore point contains all acknowledged
        // writes, and this flag lets the point say so.
        admin
            .meta
            .call(
                meta_call::Kind::Hold(Hold {
                    is_fenced: true,
                    ..hold
                }),
                deadline,
            )
            .await?;
    }
    Ok(HoldClusterResponse { hold: cluster.hold })
}
