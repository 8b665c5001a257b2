//! `FinalizeUpgrade` raises the cluster's *feature level*, the number that determines which data formats the cluster
//! uses. After that, no member can be rolled back to its earlier version.
//!
//! # Contract
//! It asks the members for their levels, locks their data directories against older versions, and then commits the
//! level (`metadata::feature_level`).
//!
//! | failure during | state | recovery |
//! | --- | --- | --- |
//! | asking the members | unchanged | finalize again, or roll back |
//! | the locking | the old level, and some members can no longer be rolled back | finalize again |
//! | the commit | either level, and no member can be rolled back | finalize again |

use bristlecone_engine::routing::errors::{peer_failure, unavailable};
use bristlecone_proto::admin::{FinalizeUpgradeResponse, MemberLevels, UpgradeStatusResponse};
use bristlecone_proto::node::{RaiseFeatureLevel, meta_call, request, response};
use bristlecone_proto::reply;
use bristlecone_runtime::planted;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::{Admin, Result, upgrade_status};

pub(crate) async fn finalize_upgrade(admin: &Admin, deadline: Instant) -> Result<FinalizeUpgradeResponse> {
    admin.meta.catch_up().await?;
    let UpgradeStatusResponse {
        feature_level: previous_level,
        target_level,
        members,
        blockers,
    } = upgrade_status(admin).await?;
    if !blockers.is_empty() {
        let message = format!("cannot finalize feature level {target_level}: {}", blockers.join("; "));
        return Err(reply::failed_precondition(message));
    }
    if target_level > previous_level {
        let locks = members.iter().map(|member| lock(admin, member, target_level, deadline));
        let raise = RaiseFeatureLevel {
            feature_level: target_level,
            locked_nodes: try_join_all(locks).await?,
        };
        admin
            .meta
            .call(meta_call::Kind::RaiseFeatureLevel(raise), deadline)
            .await?;
    }
    Ok(FinalizeUpgradeResponse {
        previous_level,
        feature_level: target_level,
    })
}

/// Locks a member's data directory to `level`, and returns the member's id.
async fn lock(admin: &Admin, member: &MemberLevels, level: u32, deadline: Instant) -> Result<u64> {
    let MemberLevels { node_id, name, .. } = member;
    match request_lock(admin, *node_id, level, deadline).await {
        Err(rejection) if !planted!(AbsentMemberTrusted) => {
            let message = format!(
                "node {node_id} ({name}) did not confirm feature level {level}: {}. Other members may already refuse a \
                 rollback; check `bristlecone cluster upgrade status`, and finalize again",
                rejection.message
            );
            Err(reply::plain(rejection.code, message))
        }
        Ok(()) | Err(_) => Ok(*node_id),
    }
}

/// Locks the data directory of any member to a feature level. This is idempotent and cannot be undone.
///
/// # Errors
/// An error of `LocalLevels::lock` on the member, or a transport failure.
async fn request_lock(admin: &Admin, node_id: u64, level: u32, deadline: Instant) -> Result<()> {
    if node_id == admin.control.node().node_id {
        return admin.control.node().levels.lock(level).await;
    }
    match admin
        .router
        .peers()
        .ask(node_id, request::Kind::LockFeatureLevel(level), deadline)
        .await
    {
        Ok(Some(response::Kind::Done(_))) => Ok(()),
        Ok(Some(response::Kind::Failed(rejection))) => Err(rejection),
        Ok(_) => Err(unavailable("the node sent an unexpected response")),
        Err(error) => Err(peer_failure(&error)),
    }
}
