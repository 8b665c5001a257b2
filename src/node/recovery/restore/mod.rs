//! Restores a backup into an empty data directory, from which a new cluster is then started.
//!
//! `bristlecone backup restore` calls [`restore`]. A standby that is being promoted already has the rows, and calls
//! `finish_in_place`.
//!
//! The *source* is the cluster that was backed up.
//!
//! # Contract
//! The directory gets rows and a description of them, the `restored` file, but no identity and no Raft groups. The rows
//! depend only on the point and on [`Options::is_clone`], so directories that are restored separately are replicas of
//! each other. The exception is the cluster record, which `membership/restored_start.rs` replaces when it creates the
//! cluster.
//!
//! | crash after | state on disk | recovery |
//! | --- | --- | --- |
//! | the point is checked | unchanged | restore again |
//! | `restored` is written as incomplete | some rows | no node starts; a restore of the same base continues |
//! | `restored` names the point | some rows are rewritten | only a restore of the same point continues |
//! | `restored` is written as complete | all rows | a first start; another restore is refused |
//! | the first start creates groups | all rows, and no identity | the next first start discards only the groups |
//! | `identity` is written | rows that the node may not need | any start deletes those, and then `restored` |

mod load;
mod rewrite;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use bristlecone_proto::Required;
use bristlecone_proto::backup::{GroupPosition, Point};
use bristlecone_proto::raft::Cursor;
use bristlecone_proto::record::{NodeIdentity, Restore, RestoredData, restored_data};
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::Tasks;
use bristlecone_storage::state::keys::SLOTS;
use bristlecone_storage::state::{Direction, KeyRange, Limit, StateStore};
use bristlecone_storage::vfs::Vfs;

pub use self::load::Loader;
pub use self::rewrite::Summary;

use bristlecone_backup::{GroupPlan, PointRef, Progress, Repository, RestorePlan};
use bristlecone_engine::metadata::{META_GROUP, MetaView};

use crate::identity::DataDir;
use crate::membership::restored_start::{self, describe_data, id_of, slots_of};

/// The subdirectory in which files are written before the store takes them over.
const STAGING_DIR: &str = "restoring";

/// The data directory to restore into. The caller must hold its lock, if other processes could use it.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    /// The directory's file system.
    pub vfs: &'a Arc<dyn Vfs>,
    /// The data directory. It is created if necessary.
    pub dir: &'a Path,
    /// Runs the writes to the store.
    pub tasks: &'a Tasks,
}

/// The options of a restore.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Restores only one first member's shards, instead of all.
    pub share: Option<Share>,
    /// Makes a copy for testing, which accepts none of the source's tokens and reaches no other system.
    pub is_clone: bool,
}

/// The shards of one of the first members of a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// Counts from 1 to `members`.
    pub member: usize,
    /// The number of first members.
    pub members: usize,
    /// The number of members that restore each shard.
    pub replication_factor: usize,
}

/// Contents of a data directory that a restore must not replace.
#[derive(Debug, Clone)]
pub enum Occupant {
    /// A node of a cluster.
    Node(Box<NodeIdentity>),
    /// A complete restore, from which no node has started yet.
    Restore(Box<RestoredData>),
}

impl Occupant {
    /// Describes the contents for the operator.
    pub fn describe(&self) -> String {
        match self {
            Self::Node(node) if node.origin.is_some() => {
                format!(
                    "a node of cluster {}, which is {}",
                    node.cluster_id,
                    describe_data(node.origin.as_ref())
                )
            }
            Self::Node(node) => format!("a node of cluster {}", node.cluster_id),
            Self::Restore(data) => describe_data(data.restore.as_ref()),
        }
    }
}

/// Restores the point of `plan`. `open_store` is called with the store's directory, unless the restore is refused.
///
/// # Errors
/// The directory is not empty, in which case it is unchanged; the backup cannot be read; or storage failed. No node can
/// start on what a failed restore has written, and the next restore continues from it if it can.
pub async fn restore(
    target: Target<'_>,
    open_store: impl FnOnce(&Path) -> anyhow::Result<Arc<dyn StateStore>>,
    repository: &Repository,
    plan: &RestorePlan,
    options: Options,
    progress: Progress,
) -> anyhow::Result<Summary> {
    target.require_vacant()?;
    let dir = target.data_dir()?;
    let mut restored = describe(plan, options);
    let interrupted = target.interrupted(plan, options)?;
    restored.from_uri = repository.root_uri().to_string();
    if interrupted.is_none() {
        dir.begin_restore(&restored)?;
    }

    let staging = target.dir.join(STAGING_DIR);
    if target.vfs.exists(&staging)? {
        target.vfs.remove_dir_all(&staging)?;
    }
    target.vfs.create_dir_all(&staging)?;

    let store = open_store(&dir.state())?;
    // A store that keeps no files in the directory may still have the rows of an earlier attempt.
    let first_row = Limit { rows: 1, bytes: 1 };
    if interrupted.is_none()
        && !store
            .page(&KeyRange::all(), Direction::Forward, first_row)?
            .rows
            .is_empty()
    {
        restored_start::delete(&*store, &[KeyRange::all()])?;
    }
    restored.continues_to = interrupted.map_or_else(|| base_of(plan), |earlier| earlier.continues_to);
    dir.write_restored(&restored)?;

    let loader = Loader {
        repository,
        store: &store,
        tasks: target.tasks,
        staging: &staging,
        progress,
    };
    let groups = options.groups(plan);
    let (meta, shards) = groups
        .split_first()
        .context("the restore point is corrupt: it lists no Raft groups")?;
    let summary = restore_metadata(&loader, meta, restored.clone()).await?;
    loader.load_groups(shards).await?;

    // No further log entry can be replayed on rewritten rows, so record that only a restore of this exact point may
    // continue from here.
    restored.continues_to.clone_from(&plan.name.id);
    dir.write_restored(&restored)?;
    for shard in shards {
        let slots = slots_of(&shard.target.extent.required("GroupPosition.extent")?)?;
        loader
            .with_store(move |store| rewrite::leave_sticky_queues(store, slots))
            .await?;
    }
    loader.flush().await?;
    target.vfs.remove_dir_all(&staging)?;
    dir.write_restored(&RestoredData {
        is_complete: true,
        ..restored
    })?;
    Ok(summary)
}

/// Completes a restore whose store has all rows of a point as they were backed up. It blocks, and can be repeated after
/// a crash.
///
/// # Errors
/// Storage failed.
pub(crate) fn finish_in_place(dir: &DataDir, store: &dyn StateStore, restored: RestoredData) -> anyhow::Result<()> {
    // The rewrite is atomic, and removes the cluster's id. So metadata without an id has been rewritten already.
    if MetaView::load(store, 0)?.is_initialized() {
        rewrite::metadata(store, &restored)?;
    }
    rewrite::leave_sticky_queues(store, 0..SLOTS)?;
    store.flush()?;
    dir.write_restored(&RestoredData {
        is_complete: true,
        ..restored
    })
}

impl Target<'_> {
    /// Returns the node or the complete restore that the directory holds, if any.
    ///
    /// # Errors
    /// The directory is unreadable or corrupt.
    pub fn occupant(&self) -> anyhow::Result<Option<Occupant>> {
        let dir = self.data_dir()?;
        if let Some(identity) = dir.identity()? {
            return Ok(Some(Occupant::Node(Box::new(identity))));
        }
        let complete = dir.restored()?.filter(|restored| restored.is_complete);
        Ok(complete.map(|restored| Occupant::Restore(Box::new(restored))))
    }

    /// Checks that the directory has no [`Occupant`].
    ///
    /// # Errors
    /// The directory has an occupant, or is unreadable.
    pub fn require_vacant(&self) -> anyhow::Result<()> {
        let Some(contents) = self.occupant()?.as_ref().map(Occupant::describe) else {
            return Ok(());
        };
        bail!(
            "{} is not empty: it holds {contents}. Restore into an empty directory",
            self.dir.display()
        )
    }

    /// Returns the interrupted restore in the directory, if a restore of `plan` continues from it.
    ///
    /// # Errors
    /// The directory is unreadable or corrupt.
    pub fn interrupted(&self, plan: &RestorePlan, options: Options) -> anyhow::Result<Option<RestoredData>> {
        let share =
            |data: &RestoredData| Vec::from_iter(data.groups.iter().map(|group| (group.extent, group.is_loaded)));
        Ok(self.data_dir()?.restored()?.filter(|earlier| {
            [&base_of(plan), &plan.name.id].contains(&&earlier.continues_to)
                && share(earlier) == share(&describe(plan, options))
        }))
    }

    /// If root restores into another user's directory, gives that user the files of the restore. Call it while the
    /// directory is locked, because a waiting node opens the files as soon as it gets the lock.
    ///
    /// # Errors
    /// The owner of a file cannot be changed.
    pub fn hand_over(&self) -> std::io::Result<()> {
        bristlecone_base::permissions::hand_over(self.dir, &["LOCK", "restored", "state", STAGING_DIR])
    }

    fn data_dir(&self) -> anyhow::Result<DataDir> {
        DataDir::new(Arc::clone(self.vfs), self.dir)
    }
}

impl Options {
    /// Returns whether `restored` has exactly the shards that these options select.
    pub fn has_shards_of(&self, restored: &RestoredData) -> bool {
        let mut shards = restored
            .groups
            .iter()
            .filter(|group| id_of(group) != META_GROUP)
            .enumerate();
        shards.all(|(n, shard)| shard.is_loaded == self.share.is_none_or(|share| share.has_shard(n)))
    }

    /// Returns the groups to restore: the meta group, and the shards of the share.
    pub fn groups<'p>(&self, plan: &'p RestorePlan) -> Vec<&'p GroupPlan> {
        let (mut shards, meta): (Vec<_>, Vec<_>) = plan.groups.iter().partition(|group| group.group_id() != META_GROUP);
        shards.sort_by_key(|shard| shard.group_id());
        let own = shards
            .into_iter()
            .enumerate()
            .filter(|(n, _)| self.share.is_none_or(|share| share.has_shard(*n)));
        meta.into_iter().chain(own.map(|(_, shard)| shard)).collect()
    }
}

impl Share {
    /// Shard `n`, counted from 0, belongs to member `n + 1` and the members that follow it, as in a new cluster.
    fn has_shard(self, n: usize) -> bool {
        (0..self.replication_factor.min(self.members)).any(|replica| (n + replica) % self.members + 1 == self.member)
    }
}

/// Returns the description of a restore that is not complete yet.
fn describe(plan: &RestorePlan, options: Options) -> RestoredData {
    let loaded: Vec<u64> = options.groups(plan).into_iter().map(GroupPlan::group_id).collect();
    let mut restored = describe_point(&plan.name, &plan.point, options.is_clone);
    restored
        .groups
        .iter_mut()
        .for_each(|group| group.is_loaded = loaded.contains(&id_of(group)));
    restored
}

/// Like [`describe`], for all groups of a point.
pub(crate) fn describe_point(name: &PointRef, point: &Point, is_clone: bool) -> RestoredData {
    let group = |at: &GroupPosition| {
        // The epoch and the meta index refer to the source cluster's logs. The new groups start new logs, so reset
        // them.
        let cursor = Cursor {
            term: 0,
            restart: 0,
            number: 0,
            meta_index: 0,
            ..at.cursor.unwrap_or_default()
        };
        restored_data::Group {
            extent: at.extent,
            cursor: Some(cursor),
            is_loaded: true,
        }
    };
    let mut groups: Vec<restored_data::Group> = point.groups.iter().map(group).collect();
    groups.sort_by_key(id_of);
    let levels = groups
        .iter()
        .filter_map(|group| group.cursor)
        .map(|cursor| cursor.feature_level);
    let feature_level = levels.fold(point.feature_level, u32::max);
    let restore = Restore {
        source_cluster_id: point.cluster_id.clone(),
        point_id: name.id.clone(),
        point_time: Some(timestamp(name.time)),
        is_clone,
        is_inconsistent: point.is_inconsistent,
        final_stop: point.final_stop,
        unfinished_tasks: point.unfinished_tasks,
        point_entries: bristlecone_backup::takeover::entries_of(point),
        // The run entry has the last word, because the source may run again before then.
        is_lossless: point.final_stop != 0 && !is_clone,
        ..Restore::default()
    };
    let setup = point.setup.as_ref();
    RestoredData {
        restore: Some(restore),
        groups,
        feature_level,
        has_archival_key: setup.is_some_and(|setup| !setup.archival_key_ids.is_empty()),
        ..RestoredData::default()
    }
}

/// Identifies the chunks that a point builds on.
fn base_of(plan: &RestorePlan) -> String {
    format!("{}/{}", plan.point.base_id, plan.point.manifest_id)
}

/// Restores the meta group. It is small, and rewriting it cannot be repeated, so every attempt starts from scratch.
async fn restore_metadata(loader: &Loader<'_>, group: &GroupPlan, restored: RestoredData) -> anyhow::Result<Summary> {
    loader.discard(group).await?;
    loader.load_group(group).await?;
    loader
        .with_store(move |store| rewrite::metadata(store, &restored))
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_hold_each_shard_as_often_as_the_replication_factor() {
        for (members, replication_factor) in [(1, 3), (3, 1), (3, 2), (3, 3), (5, 3)] {
            for shard in 0..12 {
                let holders = (1..=members).filter(|&member| {
                    Share {
                        member,
                        members,
                        replication_factor,
                    }
                    .has_shard(shard)
                });
                assert_eq!(holders.count(), replication_factor.min(members));
            }
        }
    }
}
