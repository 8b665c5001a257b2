//! Tells standbys that a read-only hold ends, before the cluster accepts a write. A *standby* follows this cluster's
//! backups, so restore points are the only way to tell it.
//!
//! # Contract
//! `standby promote --switchover` assumes that a restore point with `read_only_since` contains every write of the
//! cluster. Before writes begin again, `ResumeCluster` therefore waits until a newer point without that field is
//! stored. If the backup store is down, the resume is delayed, but still succeeds.

use std::time::Duration;

use bristlecone_backup::{Error, Repository};
use bristlecone_engine::metadata::backup::is_continuous;
use bristlecone_engine::metadata::{META_GROUP, MetaView};
use bristlecone_proto::backup::GroupPosition;
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::Hold;
use tokio::time::{Instant, sleep, timeout};

use super::{Admin, Result, newest_point};

/// The longest wait for the new restore point. It is three times the default interval between points.
const POINT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for a restore point without `read_only_since`. Returns a note for the operator if none is stored in time.
///
/// # Errors
/// The metadata cannot be changed.
pub(super) async fn announce_end(admin: &Admin, view: &MetaView, deadline: Instant) -> Result<Option<String>> {
    let has_points = view
        .backup
        .progress
        .as_ref()
        .is_some_and(|progress| progress.point.is_some());
    let hold = view
        .cluster
        .hold
        .filter(|hold| hold.is_read_only && is_continuous(&view.backup) && has_points);
    let Some((hold, target)) = hold.zip(view.backup.target.as_ref()) else {
        return Ok(None);
    };
    // Clear `is_fenced`, so that new points no longer get `read_only_since`, and accept only a point that includes this
    // change. An older point without the field does not count, because a later point with the field may still be on its
    // way to the store.
    let mut index = 0;
    if hold.is_fenced {
        index = admin
            .meta
            .call(
                meta_call::Kind::Hold(Hold {
                    is_fenced: false,
                    ..hold
                }),
                deadline,
            )
            .await?
            .index;
    }
    let wait = async {
        let repository = admin.backup.repository(target).ok()?;
        while !is_announced(admin, &repository, index).await.unwrap_or(false) {
            sleep(POLL_INTERVAL).await;
        }
        Some(())
    };
    let limit = POINT_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
    let is_stored = matches!(timeout(limit, wait).await, Ok(Some(())));
    Ok((!is_stored).then(|| {
        format!(
            "{} has no restore point yet that shows the end of the read-only hold. Until it has one, `standby \
             promote --switchover` would lose the new writes; see `bristlecone backup status`",
            target.uri
        )
    }))
}

/// Returns whether the newest point has the metadata up to `index`, and has no `read_only_since`.
async fn is_announced(admin: &Admin, repository: &Repository, index: u64) -> std::result::Result<bool, Error> {
    let point = repository.read_point(&newest_point(admin, repository).await?).await?;
    let has_index =
        |at: &GroupPosition| at.extent.is_some_and(|extent| extent.group_id == META_GROUP) && at.index >= index;
    Ok(point.read_only_since.is_none() && point.groups.iter().any(has_index))
}
