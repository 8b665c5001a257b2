//! A standby's rows are those of one restore point, and a promotion creates one cluster that equals a restore of it.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use bristlecone_backup::{PointRef, Repository};
use bristlecone_proto::Message;
use bristlecone_proto::backup::StandbyProgress;
use bristlecone_storage::state::keys::{self, Key, SLOTS};
use bristlecone_storage::state::{Direction, Limit, Read};
use bytes::Bytes;

use super::restore::read_rows;
use crate::backups::{no_progress, restore_machine};
use crate::clock::SimClock;
use crate::node::{CAPACITY, SimNode};
use crate::world::World;

type Rows = BTreeSet<(Bytes, Bytes)>;

/// Returns the point that the store of a following node claims to be at.
pub fn point_of(node: &SimNode) -> Option<PointRef> {
    let progress = StandbyProgress::decode(node.store().get(&keys::group_state(0)).ok()??).ok()?;
    if progress.offset != 0 {
        return None;
    }
    PointRef::parse(&progress.point?.key)
}

/// Checks the rows of a following node.
pub async fn check_follower(node: &SimNode, repository: &Repository) -> anyhow::Result<()> {
    let Some(point) = point_of(node) else { return Ok(()) };
    let rows = rows_of(node)?;
    compare(
        &rows,
        &read_rows(repository, &point).await?.into_iter().collect(),
        &point,
    )
}

/// Checks the promoted cluster, which must still be held, and returns its point.
pub async fn check_promoted(world: &World, repository: &Repository) -> anyhow::Result<PointRef> {
    let views = Vec::from_iter(
        world
            .nodes()
            .iter()
            .filter_map(|node| Some(node.up()?.internals.meta.view())),
    );
    let ids = BTreeSet::from_iter(
        views
            .iter()
            .map(|view| &view.cluster.cluster_id)
            .filter(|id| !id.is_empty()),
    );
    ensure!(
        ids.len() == 1,
        "violated: standby: the promotion created the clusters {ids:?}"
    );
    let restore = views
        .iter()
        .find_map(|view| view.cluster.restore.as_ref())
        .context("nothing was restored")?;
    let point = repository
        .all_points()
        .await?
        .into_iter()
        .find(|point| point.id == restore.point_id);
    let point = point.context("violated: standby: the promoted point is not in the backup")?;
    let cold = SimNode::new(0, 0, CAPACITY, SimClock::new(world.started_at));
    restore_machine(&cold, repository, &repository.open_point(&point).await?, no_progress()).await?;
    // A member of a large cluster keeps only some shards, and one that joins empty has none at first.
    let mut rows = Rows::new();
    for node in world.nodes().iter().filter(|node| node.is_ready()) {
        rows.extend(rows_of(node)?);
    }
    compare(&rows, &rows_of(&cold)?, &point).map(|()| point)
}

fn compare(rows: &Rows, restored: &Rows, point: &PointRef) -> anyhow::Result<()> {
    let keys = Vec::from_iter(
        rows.symmetric_difference(restored)
            .take(5)
            .map(|(key, _)| Key::parse(key)),
    );
    ensure!(
        keys.is_empty(),
        "violated: standby: the rows differ from those of point {}: {keys:?}",
        point.id
    );
    Ok(())
}

fn rows_of(node: &SimNode) -> anyhow::Result<Rows> {
    let all = Limit {
        rows: usize::MAX,
        bytes: usize::MAX,
    };
    Ok(node
        .store()
        .page(&keys::slot_range(0, SLOTS), Direction::Forward, all)?
        .rows
        .into_iter()
        .collect())
}
