//! `ConfigureCluster` changes the replication factor and the placement settings. An empty change only reads them.

use bristlecone_engine::metadata::placement::{self, Proposal};
use bristlecone_proto::Required;
use bristlecone_proto::admin::{ConfigureClusterRequest, ConfigureClusterResponse};
use bristlecone_proto::node::{ConfigurePlacement, meta_call};
use bristlecone_proto::record::Cluster;
use tokio::time::Instant;

use super::{Admin, Result};

pub(crate) async fn configure_cluster(
    admin: &Admin,
    request: ConfigureClusterRequest,
    deadline: Instant,
) -> Result<ConfigureClusterResponse> {
    let change = request.change.unwrap_or_default();
    let cluster = admin.retry(deadline, || apply(admin, change.clone(), deadline)).await?;
    let placement = Some(placement::settings(&cluster));
    Ok(ConfigureClusterResponse {
        replication_factor: cluster.replication_factor,
        placement,
    })
}

async fn apply(admin: &Admin, change: ConfigurePlacement, deadline: Instant) -> Result<Cluster> {
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    if change == ConfigurePlacement::default() {
        return Ok(view.cluster.clone());
    }
    // Check the disk space only if the factor rises and there are enough nodes for it. The metadata leader rejects a
    // factor for which there are too few nodes, with a better message.
    let is_raised =
        |factor: &u32| (view.cluster.replication_factor + 1..=view.present_nodes().count() as u32).contains(factor);
    if let Some(factor) = change.replication_factor.filter(is_raised) {
        admin.check_space(Proposal::Factor(factor)).await?;
    }
    let reply = admin
        .meta
        .call(meta_call::Kind::ConfigurePlacement(change), deadline)
        .await?;
    Ok(reply.cluster.required("MetaReply.cluster")?)
}
