//! No node finally denies an acknowledged API key, and a revoked key never comes back.
//!
//! The simulated nodes run without authorization, so each check asks a claim mapper that is attached to the node.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bristlecone_api::auth::{AuthError, AuthOptions, BuiltinClaimMapper, ClaimMapper, Credentials, api_key};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_proto::admin::{CreateApiKeyRequest, RevokeApiKeyRequest};
use bristlecone_proto::grpc::AdminServiceClient;
use tokio::time::{Instant, sleep};

use super::{TestCluster, WAIT_TIMEOUT, internals, until};
use crate::node::SimNode;
use crate::options::Options;
use crate::wire::Wire;

const KEY_ID: &str = "0123456789abcdef";
/// The default of `max-staleness`.
const STALENESS_MAX: Duration = Duration::from_secs(60);

/// Checks that a node which missed the creation of a key does not deny it, and that the key survives the loss of the
/// leader that acknowledged it.
pub(super) async fn created_behind_a_partition(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [other, leader, lagging]) = cluster.roles().await?;
    let mapper = mapper_on(&lagging).await?;
    partition(cluster, &lagging, true);
    create(cluster, &other).await?;
    cluster.world.crash(&leader, true);
    let outcome = check(&mapper).await;
    ensure!(
        matches!(outcome, Err(AuthError::Unavailable(_))),
        "violated: a lagging node returned {outcome:?}"
    );

    partition(cluster, &lagging, false);
    settles_on(&mapper, true).await?;
    cluster.world.start(&leader);
    all_settle_on(cluster, true).await
}

/// Checks that a node which missed a revocation stops accepting the key in time, and does not accept it again after a
/// restart or after it has caught up from a snapshot.
pub(super) async fn revoked_behind_a_partition(seed: u64) -> anyhow::Result<()> {
    // Otherwise the leader would keep the revocation in its log for the absent node, which then needs no snapshot.
    let options = Options {
        shards: 1,
        keep_log_kib: 0,
        ..Options::draw(seed)
    };
    let cluster = &TestCluster::with_options(options).await?;
    let (_, [other, leader, lagging]) = cluster.roles().await?;
    create(cluster, &other).await?;
    let mapper = mapper_on(&lagging).await?;
    settles_on(&mapper, true).await?;
    partition(cluster, &lagging, true);
    revoke(cluster, &other).await?;
    sleep(STALENESS_MAX).await;
    ensure!(
        check(&mapper).await.is_err(),
        "violated: a partitioned node still accepts a revoked key"
    );

    cluster.world.crash(&lagging, false);
    cluster.world.start(&lagging);
    let mapper = mapper_on(&lagging).await?;
    ensure!(
        check(&mapper).await.is_err(),
        "violated: a restarted node accepts a revoked key"
    );

    let ahead = internals(&leader)?.meta;
    let behind = internals(&lagging)?.meta;
    until("the purge of the revocation", async || {
        ahead.group().status().purged_index > behind.group().status().last_index
    })
    .await?;
    partition(cluster, &lagging, false);
    settles_on(&mapper, false).await?;

    for node in cluster.world.nodes() {
        cluster.world.crash(&node, true);
        cluster.world.start(&node);
    }
    all_settle_on(cluster, false).await
}

/// Checks that a retry of a key's creation, which reaches a new leader after the revocation, does not restore the key.
pub(super) async fn created_again_after_revocation(cluster: &TestCluster) -> anyhow::Result<()> {
    let (_, [other, leader, _]) = cluster.roles().await?;
    create(cluster, &other).await?;
    revoke(cluster, &other).await?;
    cluster.world.crash(&leader, true);
    until("another leader", async || cluster.leader(META_GROUP).is_ok()).await?;
    create(cluster, &other).await?;
    cluster.world.start(&leader);
    all_settle_on(cluster, false).await
}

/// Returns the key's text. It is not random, so that a seed always produces the same run.
fn key() -> String {
    format!("{}{KEY_ID}_{}", api_key::PREFIX, KEY_ID.repeat(4))
}

fn admin(cluster: &TestCluster, node: &Arc<SimNode>) -> AdminServiceClient<Wire> {
    AdminServiceClient::new(Wire {
        node: Arc::clone(node),
        call_faults: Arc::clone(&cluster.world.call_faults),
    })
}

async fn create(cluster: &TestCluster, node: &Arc<SimNode>) -> anyhow::Result<()> {
    let request = CreateApiKeyRequest {
        id: KEY_ID.into(),
        digest: api_key::digest(&key()).to_vec().into(),
        name: "worker".into(),
        role: "write".into(),
        cluster_wide: true,
        ..Default::default()
    };
    until("the creation", async || {
        admin(cluster, node).create_api_key(request.clone()).await.is_ok()
    })
    .await
}

async fn revoke(cluster: &TestCluster, node: &Arc<SimNode>) -> anyhow::Result<()> {
    let request = RevokeApiKeyRequest { id: KEY_ID.into() };
    until("the revocation", async || {
        admin(cluster, node).revoke_api_key(request.clone()).await.is_ok()
    })
    .await
}

/// Cuts or heals all of a node's links.
fn partition(cluster: &TestCluster, node: &SimNode, is_cut: bool) {
    for other in cluster.world.nodes().iter().filter(|other| other.number != node.number) {
        match is_cut {
            true => cluster.world.network.cut_both(&node.host, &other.host),
            false => cluster.world.network.heal_both(&node.host, &other.host),
        }
    }
}

/// Waits until the node is up, and returns a mapper that lives as long as the node's process.
async fn mapper_on(node: &SimNode) -> anyhow::Result<Arc<BuiltinClaimMapper>> {
    until("the node", async || node.up().is_some()).await?;
    let up = node.up().context("the node is down")?;
    let mapper = BuiltinClaimMapper::start(&AuthOptions::default(), node.clock.clone(), &up.tasks).await?;
    mapper.attach(up.internals.meta);
    Ok(mapper)
}

async fn check(mapper: &BuiltinClaimMapper) -> Result<(), AuthError> {
    let header = format!("Bearer {}", key());
    let mut credentials = Credentials::default();
    credentials.authorization = Some(&header);
    mapper.claims(credentials).await.map(drop)
}

/// Retries while the node is unavailable, and checks its first final decision.
async fn settles_on(mapper: &BuiltinClaimMapper, is_valid: bool) -> anyhow::Result<()> {
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        match (check(mapper).await, is_valid) {
            (Ok(()), true) | (Err(AuthError::Invalid(_)), false) => return Ok(()),
            (Ok(()), false) => bail!("violated: a revoked key is accepted"),
            (Err(AuthError::Invalid(reason)), true) => bail!("violated: an acknowledged key is denied: {reason}"),
            (Err(AuthError::Unavailable(reason)), _) => ensure!(Instant::now() < end, "still unavailable: {reason}"),
            (Err(other), _) => bail!("unexpected error: {other}"),
        }
    }
}

async fn all_settle_on(cluster: &TestCluster, is_valid: bool) -> anyhow::Result<()> {
    for node in cluster.world.nodes() {
        settles_on(&*mapper_on(&node).await?, is_valid).await?;
    }
    Ok(())
}
