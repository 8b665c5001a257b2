//! Copies the rows of Raft groups from a backup into a state store, and resumes an interrupted copy. Restores, standbys
//! and the CLI's downloads all use [`Loader`].
//!
//! A backup has a base, in sorted *chunks*, and a log of later mutations, which are *replayed* on the base.
//!
//! # Contract
//! The store itself records the progress, so the record and the rows cannot disagree after a crash. Chunks are loaded
//! whole and in key order, so the group's last key shows which chunks are done. Replayed mutations are not idempotent,
//! and are written together with their log position, in the group's own rows. The node's first start deletes that
//! progress record.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bristlecone_backup::{GroupPlan, GroupReader, Progress, Repository, Rows};
use bristlecone_proto::Message;
use bristlecone_proto::Required;
use bristlecone_proto::backup::GroupPosition;
use bristlecone_proto::raft::{Extent, GroupState, LogId};
use bristlecone_runtime::Tasks;
use bristlecone_storage::state::{Batch, BatchBuilder, Direction, Limit, StateStore, keys};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

use crate::membership::restored_start;

/// The number of groups that are loaded at a time.
const CONCURRENT_GROUPS: usize = 2;
/// Sorted rows are collected up to this size, and then become one file of the store.
const LOAD_BYTES: usize = 24 << 20;
/// A restore that is killed repeats about this much of its replay.
const FLUSH_INTERVAL: Duration = Duration::from_secs(10);

/// Copies groups from a backup into a store. Each group in progress needs about 50 MiB of memory.
pub struct Loader<'a> {
    /// The backup.
    pub repository: &'a Repository,
    /// Has no rows, except from earlier loads of the same base.
    pub store: &'a Arc<dyn StateStore>,
    /// Runs the writes to the store.
    pub tasks: &'a Tasks,
    /// An empty directory on the store's file system.
    pub staging: &'a Path,
    /// Is called with the size of each object that is read, and of each object that an earlier load has made
    /// unnecessary.
    pub progress: Progress,
}

impl Loader<'_> {
    /// Brings a group's rows to the point of its plan.
    ///
    /// # Errors
    /// The backup cannot be read, or storage failed. The rows must not be used then, but another call continues.
    pub fn load_group<'a>(&'a self, group: &'a GroupPlan) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let mut reader = self.open_reader(group).await?;
            let mut sorted: Vec<Batch> = Vec::new();
            let mut flushed = Instant::now();
            loop {
                match reader.next().await {
                    Ok(Some(Rows::Chunk(chunk))) => {
                        sorted.push(chunk);
                        if sorted.iter().map(|chunk| chunk.bytes().len()).sum::<usize>() >= LOAD_BYTES {
                            self.load_chunks(group, &mut sorted).await?;
                        }
                    }
                    Ok(Some(Rows::Replayed(batches))) => {
                        self.load_chunks(group, &mut sorted).await?;
                        self.advance(
                            group,
                            reader.position().context(
                                "internal error: no log position after reading the backup; please report this",
                            )?,
                            batches,
                        )
                        .await?;
                    }
                    end @ (Ok(None) | Err(_)) => {
                        self.load_chunks(group, &mut sorted).await?;
                        end?;
                        return self.advance(group, group.target, Vec::new()).await;
                    }
                }
                if flushed.elapsed() >= FLUSH_INTERVAL {
                    self.flush().await?;
                    flushed = Instant::now();
                }
            }
        })
    }

    /// Loads several groups, and makes them durable. The store is flushed after a failure too, which saves the
    /// progress.
    pub(crate) async fn load_groups(&self, groups: &[&GroupPlan]) -> anyhow::Result<()> {
        let loads: Vec<_> = groups.iter().map(|group| self.load_group(group)).collect();
        let loaded = stream::iter(loads)
            .buffer_unordered(CONCURRENT_GROUPS)
            .try_collect::<()>()
            .await;
        loaded.and(self.flush().await)
    }

    /// Deletes a group's rows and its progress.
    pub(super) async fn discard(&self, group: &GroupPlan) -> anyhow::Result<()> {
        let ranges = [group.keys(), keys::group_rows(group.group_id())];
        self.with_store(move |store| restored_start::delete(store, &ranges))
            .await
    }

    pub(super) async fn flush(&self) -> anyhow::Result<()> {
        self.with_store(|store| Ok(store.flush()?)).await
    }

    /// Runs `work` on a blocking thread.
    pub(crate) async fn with_store<R: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn StateStore) -> anyhow::Result<R> + Send + 'static,
    ) -> anyhow::Result<R> {
        let store = Arc::clone(self.store);
        self.tasks.blocking(move || work(&*store)).await
    }

    /// Returns a reader for the part of the group that is not in the store yet.
    async fn open_reader(&self, group: &GroupPlan) -> anyhow::Result<GroupReader> {
        let target = group.target;
        let rows = group.keys();
        let id = group.group_id();
        let read_progress = self.with_store(move |store| {
            let state = store.get(&keys::group_state(id))?.map(GroupState::decode).transpose()?;
            let extent = store.get(&keys::group_extent(id))?.map(Extent::decode).transpose()?;
            Ok((
                state,
                extent,
                store
                    .page(&rows, Direction::Reverse, Limit { rows: 1, bytes: 1 })?
                    .rows
                    .pop(),
            ))
        });
        let (state, extent, last_row) = read_progress.await?;
        let reached = match state {
            Some(state) => Some(GroupPosition {
                extent,
                index: state.applied.required("GroupState.applied")?.index,
                cursor: state.cursor,
            }),
            None => None,
        };
        // The interrupted load was for a point with the same groups. So if the stored extent (the group's id and slots)
        // differs from the target's, it is from before a split.
        let is_earlier = |at: &GroupPosition| at.extent != target.extent || at.index < target.index;
        let mut reader = self.repository.read_group(group, Arc::clone(&self.progress));
        match (reached, last_row) {
            (Some(reached), _) if is_earlier(&reached) || reached == target => reader.skip_to(&reached),
            // The earlier attempt has passed this point, or replayed other entries.
            (Some(_), _) => self.discard(group).await?,
            (None, Some((key, _))) => reader.skip_chunks_through(&key),
            (None, None) => {}
        }
        Ok(reader)
    }

    async fn load_chunks(&self, group: &GroupPlan, sorted: &mut Vec<Batch>) -> anyhow::Result<()> {
        if sorted.is_empty() {
            return Ok(());
        }
        let sorted = std::mem::take(sorted);
        let file = self.staging.join(format!("{}.sst", group.group_id()));
        self.with_store(move |store| Ok(store.load(&sorted, &file)?)).await
    }

    /// Atomically writes replayed mutations and the position that they lead to, which may be in the log of a group from
    /// which this group was split.
    async fn advance(&self, group: &GroupPlan, to: GroupPosition, mut batches: Vec<Batch>) -> anyhow::Result<()> {
        let applied = Some(LogId {
            index: to.index,
            ..LogId::default()
        });
        let state = GroupState {
            applied,
            membership: None,
            cursor: to.cursor,
        };
        let mut progress = BatchBuilder::new();
        progress.put(&keys::group_state(group.group_id()), &state.encode_to_vec());
        progress.put(
            &keys::group_extent(group.group_id()),
            &to.extent.required("GroupPosition.extent")?.encode_to_vec(),
        );
        batches.push(progress.finish()?);
        self.with_store(move |store| Ok(store.write(&batches)?)).await
    }
}
