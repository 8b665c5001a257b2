//! Restores a backup into an empty data directory, from which a new cluster is then started.
//!
//! # Contract
//! The directory gets rows and a description of them, the `restored` file, but no identity and no Raft groups. The rows
//! depend only on the point and on [`Options::is_clone`], so directories that are restored separately are replicas of
//! each other. `first_start.rs` creates the cluster.
//!
//! | crash after | state on disk | recovery |
//! | --- | --- | --- |
//! | the point is checked | unchanged | restore again |
//! | `restored` is written as incomplete | some rows | no node starts; the next restore discards the rows |
//! | `restored` is written as complete | all rows | a first start; another restore is refused |
//! | the first start creates groups | all rows, and no identity | the next first start discards only the groups |
//! | `identity` is written | rows that the node may not need | any start deletes those, and then `restored` |

pub(super) mod first_start;
mod rewrite;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use bristlecone_machine::time::timestamp;
use bristlecone_proto::Feature;
use bristlecone_proto::raft::{Cursor, Extent};
use bristlecone_proto::record::{Restore, RestoredData, restored_data};
use bristlecone_storage::runtime::Tasks;
use bristlecone_storage::state::keys::Slot;
use bristlecone_storage::state::{Batch, Direction, KeyRange, Limit, StateStore};
use bristlecone_storage::vfs::Vfs;
use futures::{StreamExt, TryStreamExt, stream};

pub use self::rewrite::Summary;
use super::identity::DataDir;
use crate::backup::{GroupPlan, Progress, Repository, RestorePlan, Rows};
use crate::metadata::META_GROUP;

/// Sorted rows are collected up to this size, and then become one file of the store.
const LOAD_BYTES: usize = 24 << 20;
/// The number of groups that are restored at a time. Each needs about twice [`LOAD_BYTES`] of memory.
const CONCURRENT_GROUPS: usize = 2;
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
    /// Makes a copy for testing, which accepts none of the source's tokens and has no archive.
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
    /// A node of the cluster with this id.
    Node(String),
    /// A complete restore of this point, from which no node has started yet.
    Restore(Restore),
}

/// Restores the point of `plan`. `open_store` is called with the store's directory, once that is known to be empty.
///
/// # Errors
/// The directory is not empty, in which case it is unchanged; the backup cannot be read; or storage failed. No node can
/// start on what a failed restore has written, and the restore can be repeated.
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
    let restored = describe(plan, options);
    dir.begin_restore(&restored)?;
    let staging = target.dir.join(STAGING_DIR);
    target.vfs.create_dir_all(&staging)?;
    let store = open_store(&dir.state())?;
    // A store that keeps no files in the directory may still have the rows of an earlier attempt.
    if !store.page(&KeyRange::all(), Direction::Forward, Limit { rows: 1, bytes: 1 })?.rows.is_empty() {
        first_start::delete(&*store, &[KeyRange::all()])?;
    }

    let loader = Loader { repository, store: &store, tasks: target.tasks, staging: &staging, progress };
    let loads: Vec<_> = options.groups(plan).into_iter().map(|group| loader.restore_group(group)).collect();
    stream::iter(loads).buffer_unordered(CONCURRENT_GROUPS).try_collect::<()>().await?;
    let description = restored.clone();
    let summary = loader.write(move |store| {
        let summary = rewrite::metadata(store, &description)?;
        store.flush()?;
        Ok(summary)
    });
    let summary = summary.await?;
    target.vfs.remove_dir_all(&staging)?;
    dir.write_restored(&RestoredData { is_complete: true, ..restored })?;
    Ok(summary)
}

/// Describes the data in a directory that is in no cluster, for the operator.
pub fn describe_data(restore: Option<&Restore>) -> String {
    let Some(restore) = restore else { return "no restored data".to_string() };
    let kind = if restore.is_clone { "a clone" } else { "a restore" };
    format!("{kind} of point {} of cluster {}", restore.point_id, restore.source_cluster_id)
}

impl Target<'_> {
    /// Returns the node or the complete restore that the directory holds, if any.
    ///
    /// # Errors
    /// The directory is unreadable or corrupt.
    pub fn occupant(&self) -> anyhow::Result<Option<Occupant>> {
        let dir = self.data_dir()?;
        if let Some(identity) = dir.identity()? {
            return Ok(Some(Occupant::Node(identity.cluster_id)));
        }
        let complete = dir.restored()?.filter(|restored| restored.is_complete);
        Ok(complete.and_then(|restored| restored.restore).map(Occupant::Restore))
    }

    /// Checks that the directory has no [`Occupant`].
    ///
    /// # Errors
    /// It has one, or is unreadable.
    pub fn require_vacant(&self) -> anyhow::Result<()> {
        let contents = match self.occupant()? {
            None => return Ok(()),
            Some(Occupant::Node(cluster_id)) => format!("a node of cluster {cluster_id}"),
            Some(Occupant::Restore(restore)) => describe_data(Some(&restore)),
        };
        bail!("{} is not empty: it holds {contents}. Restore into an empty directory", self.dir.display())
    }

    fn data_dir(&self) -> anyhow::Result<DataDir> {
        DataDir::new(Arc::clone(self.vfs), self.dir)
    }
}

impl Options {
    /// Returns the groups to restore: the meta group, and the shards of the share.
    pub fn groups<'p>(&self, plan: &'p RestorePlan) -> Vec<&'p GroupPlan> {
        let (mut shards, meta): (Vec<_>, Vec<_>) = plan.groups.iter().partition(|group| group.group_id() != META_GROUP);
        shards.sort_by_key(|shard| shard.group_id());
        let own = shards.into_iter().enumerate().filter(|(n, _)| self.share.is_none_or(|share| share.has_shard(*n)));
        meta.into_iter().chain(own.map(|(_, shard)| shard)).collect()
    }
}

impl Share {
    /// Shard `n`, counted from 0, belongs to member `n + 1` and the members that follow it, as in a new cluster.
    fn has_shard(self, n: usize) -> bool {
        (0..self.replication_factor.min(self.members)).any(|replica| (n + replica) % self.members + 1 == self.member)
    }
}

/// Returns the id of a restored group.
pub(super) fn id_of(group: &restored_data::Group) -> u64 {
    group.extent.map_or(0, |extent| extent.group_id)
}

fn slots_of(extent: &Extent) -> anyhow::Result<Range<Slot>> {
    Ok(Slot::try_from(extent.first_slot)?..Slot::try_from(extent.end_slot)?)
}

/// Returns the description of a restore that is not complete yet.
fn describe(plan: &RestorePlan, options: Options) -> RestoredData {
    let loaded: Vec<u64> = options.groups(plan).into_iter().map(GroupPlan::group_id).collect();
    let group = |group: &GroupPlan| {
        // The epoch and the meta index count in the logs of the source, which the new groups do not continue.
        let cursor =
            Cursor { term: 0, restart: 0, number: 0, meta_index: 0, ..group.target.cursor.unwrap_or_default() };
        let is_loaded = loaded.contains(&group.group_id());
        restored_data::Group { extent: group.target.extent, cursor: Some(cursor), is_loaded }
    };
    let mut groups: Vec<restored_data::Group> = plan.groups.iter().map(group).collect();
    groups.sort_by_key(id_of);
    let levels = groups.iter().filter_map(|group| group.cursor).map(|cursor| cursor.feature_level);
    let feature_level = levels.fold(plan.point.feature_level.max(Feature::Restore.level()), u32::max);
    let restore = Restore {
        source_cluster_id: plan.point.cluster_id.clone(),
        point_id: plan.name.id.clone(),
        point_time: Some(timestamp(plan.name.time)),
        is_clone: options.is_clone,
        is_inconsistent: plan.point.is_inconsistent,
        ..Restore::default()
    };
    RestoredData { restore: Some(restore), groups, feature_level, is_complete: false }
}

/// Copies groups from a backup into a store.
struct Loader<'a> {
    repository: &'a Repository,
    store: &'a Arc<dyn StateStore>,
    tasks: &'a Tasks,
    staging: &'a Path,
    progress: Progress,
}

impl Loader<'_> {
    async fn restore_group(&self, group: &GroupPlan) -> anyhow::Result<()> {
        self.copy_rows(group).await?;
        if group.group_id() == META_GROUP {
            return Ok(());
        }
        let slots = slots_of(&group.target.extent.unwrap_or_default())?;
        self.write(move |store| rewrite::leave_sticky_queues(store, slots)).await
    }

    async fn copy_rows(&self, group: &GroupPlan) -> anyhow::Result<()> {
        let mut reader = self.repository.read_group(group, Arc::clone(&self.progress));
        let mut sorted: Vec<Batch> = Vec::new();
        while let Some(rows) = reader.next().await? {
            match rows {
                Rows::Chunk(chunk) => {
                    sorted.push(chunk);
                    if sorted.iter().map(|chunk| chunk.bytes().len()).sum::<usize>() >= LOAD_BYTES {
                        self.load(group, std::mem::take(&mut sorted)).await?;
                    }
                }
                Rows::Replayed(batches) => {
                    self.load(group, std::mem::take(&mut sorted)).await?;
                    self.write(move |store| Ok(store.write(&batches)?)).await?;
                }
            }
        }
        self.load(group, sorted).await
    }

    async fn load(&self, group: &GroupPlan, sorted: Vec<Batch>) -> anyhow::Result<()> {
        if sorted.is_empty() {
            return Ok(());
        }
        let file = self.staging.join(format!("{}.sst", group.group_id()));
        self.write(move |store| Ok(store.load(&sorted, &file)?)).await
    }

    /// Runs `work` on a blocking thread.
    async fn write<R: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn StateStore) -> anyhow::Result<R> + Send + 'static,
    ) -> anyhow::Result<R> {
        let store = Arc::clone(self.store);
        self.tasks.blocking(move || work(&*store)).await.context("cannot write the restored rows")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_hold_each_shard_as_often_as_the_replication_factor() {
        for (members, replication_factor) in [(1, 3), (3, 1), (3, 2), (3, 3), (5, 3)] {
            for shard in 0..12 {
                let holders =
                    (1..=members).filter(|&member| Share { member, members, replication_factor }.has_shard(shard));
                assert_eq!(holders.count(), replication_factor.min(members));
            }
        }
    }
}
