//! Removes the bytes of deleted rows from this node's files: on request, and from the log also periodically. The state
//! store has a schedule of its own.
//!
//! # Contract
//! [`Groups::purge_through`] keeps the entries that are not flushed, and those that a snapshot in transfer or a backup
//! needs, as `purge.rs` does. It keeps none for other replicas, so a replica that is behind will need a snapshot.

use std::collections::BTreeMap;

use bristlecone_storage::state::ErasureProgress;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::GroupId;
use crate::error::Error;
use crate::group::Group;
use crate::groups::Groups;
use crate::purge::{durable_index, pinned_after, purge_up_to};

/// The first periodic erasure of the log comes after this part of the interval, so that restarts do not keep postponing
/// it.
const FIRST_INTERVAL_DIVISOR: u32 = 24;

impl Groups {
    /// Purges the log of each group in `indexes` up to and including its index. Groups that are not open are ignored.
    ///
    /// # Errors
    /// - [`Error::Busy`], [`Error::Timeout`]: some of the entries are still needed or are still being purged, so retry.
    /// - Any error of [`Groups::flush`].
    pub fn purge_through<'a>(&'a self, indexes: &'a BTreeMap<GroupId, u64>) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            for group in self.list() {
                if let Some(index) = indexes.get(&group.id()) {
                    self.purge_group_through(&group, *index).await?;
                }
            }
            Ok(())
        })
    }

    /// Begins a [`StateStore::erase`](bristlecone_storage::state::StateStore::erase) of the rows of all groups.
    ///
    /// # Errors
    /// As for [`Groups::flush`].
    pub async fn erase_rows(&self) -> Result<watch::Receiver<ErasureProgress>, Error> {
        self.node.require_room_to_flush().await?;
        let store = self.node.env.state.clone();
        let erasing = self.node.env.tasks.blocking(move || store.erase()).await;
        erasing.map_err(Error::storage)
    }

    async fn purge_group_through(&self, group: &Group, index: u64) -> Result<(), Error> {
        let id = group.id();
        let is_purged = || self.log().state(id).purged.map_or(0, |purged| purged.index) >= index;
        if is_purged() {
            return Ok(());
        }
        if group.applied() < index {
            return Err(Error::Busy(format!("group {id} has not applied entry {index}")));
        }
        if durable_index(group).await? < index {
            self.flush().await?;
        }
        if durable_index(group).await? < index {
            return Err(Error::Busy(format!("the rows of group {id} are not flushed")));
        }
        if pinned_after(group) < index {
            return Err(Error::Busy(format!(
                "a backup or a snapshot still needs the log of group {id}; if backups are not continuous, run \
                 `bristlecone backup run` in another terminal, while this command waits"
            )));
        }

        purge_up_to(group, index).await?;
        // openraft purges in the background, once it no longer sends the entries to a replica.
        sleep(self.node.env.config.heartbeat).await;
        if is_purged() {
            Ok(())
        } else {
            Err(Error::Timeout("the log to be purged"))
        }
    }
}

/// Erases the purged entries from the log's files, once per interval.
pub(crate) async fn erase_log_periodically(groups: Groups) {
    let config = &groups.node.env.config;
    let mut pause = config.log_erasure_interval / FIRST_INTERVAL_DIVISOR;
    loop {
        sleep(pause).await;
        pause = match groups.log().erase().await {
            Ok(()) => config.log_erasure_interval,
            Err(error) => {
                tracing::warn!(%error, "failed to erase the purged entries from the log's files");
                config.log_erasure_interval / FIRST_INTERVAL_DIVISOR
            }
        };
    }
}
