//! Finds the clusters that have taken over from this one or from the source of its restore, and from those in turn.
//!
//! # Contract
//! Only the names of records are read, and those are not authenticated. So they can make a resume ask for another id,
//! but they never stop a cluster. A successor whose own records cannot be listed counts as running.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_engine::metadata::backup::{TAKEOVERS_MAX, takeover_targets};
use futures::future::{BoxFuture, join_all};
use tokio::time::timeout;

use super::BackupAgent;
use super::takeover::in_time;
use crate::TakeoverRef;

/// Leaves time for the other stores after one has timed out.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// The takeovers that concern this cluster's workflows.
#[derive(Debug, Default)]
pub struct Lineage {
    /// The records, in no order. A takeover has one in each place that the replaced cluster watches.
    pub records: Vec<ListedTakeover>,
    /// Why stores cannot be listed, by URI.
    pub failures: BTreeMap<String, String>,
}

/// The name and the place of a takeover record.
#[derive(Debug, Clone)]
pub struct ListedTakeover {
    /// The id of the cluster that it stops.
    pub replaced_id: String,
    /// Its id and its successor.
    pub name: TakeoverRef,
    /// Its store, which the successor watches too.
    pub uri: String,
}

impl BackupAgent {
    /// Lists the records in all places that this cluster or its source watches. It takes at most 15 s.
    pub fn lineage(&self) -> BoxFuture<'_, Lineage> {
        Box::pin(async move {
            let (view, mut lineage) = (self.ctx.meta.view(), Lineage::default());
            let restore = view.cluster.restore.as_ref().filter(|restore| !restore.is_clone);
            let mut uris = BTreeSet::from_iter(takeover_targets(&view.backup).map(|target| &target.uri));
            uris.extend(view.backup.source_uris.iter().chain(restore.map(|restore| &restore.source_backup_uri)));
            uris.retain(|uri| !uri.is_empty());
            let mut ids = BTreeSet::from([view.cluster.cluster_id.clone()]);
            ids.extend(restore.map(|restore| restore.source_cluster_id.clone()));
            ids.extend(view.takeovers.iter().map(|takeover| takeover.successor_id.clone()));
            drop(timeout(SEARCH_TIMEOUT, self.search(&uris, ids, &mut lineage)).await);
            lineage
        })
    }

    /// Deletes records, as far as their stores allow that within 10 s.
    pub fn delete_takeovers<'a>(&'a self, records: Vec<&'a ListedTakeover>) -> BoxFuture<'a, ()> {
        let deletions = join_all(records.into_iter().map(|record| async move {
            in_time(self.repository_of(&record.replaced_id, &record.uri)?.delete_takeover(&record.name)).await
        }));
        Box::pin(async move { drop(deletions.await) })
    }

    async fn search(&self, uris: &BTreeSet<&String>, mut ids: BTreeSet<String>, lineage: &mut Lineage) {
        let mut listed = BTreeSet::new();
        while let Some(id) = ids.pop_first().filter(|_| listed.len() < 2 * TAKEOVERS_MAX) {
            listed.insert(id.clone());
            let working = Vec::from_iter(uris.iter().copied().filter(|uri| !lineage.failures.contains_key(*uri)));
            let lists = Vec::from_iter(working.iter().map(|uri| self.list_takeovers(&id, uri)));
            for (uri, names) in working.iter().copied().zip(join_all(lists).await) {
                lineage.failures.extend(names.as_ref().err().map(|failure| (uri.clone(), failure.message.clone())));
                for name in names.unwrap_or_default() {
                    ids.extend(Some(name.successor_id.clone()).filter(|id| !listed.contains(id)));
                    lineage.records.push(ListedTakeover { replaced_id: id.clone(), name, uri: uri.clone() });
                }
            }
        }
    }

    async fn list_takeovers(&self, cluster_id: &str, uri: &str) -> super::Result<Vec<TakeoverRef>> {
        in_time(self.repository_of(cluster_id, uri)?.takeovers()).await
    }
}

impl Lineage {
    /// Returns the records that a cluster has written.
    pub fn written_by(&self, id: &str) -> Vec<&ListedTakeover> {
        self.records.iter().filter(|record| record.name.successor_id == id).collect()
    }

    /// Returns the ids of the successors that have not been replaced in turn. There should be at most one.
    pub fn current(&self) -> BTreeSet<&str> {
        let mut ids = BTreeSet::from_iter(self.records.iter().map(|record| record.name.successor_id.as_str()));
        ids.retain(|id| !self.is_replaced(id));
        ids
    }

    /// Returns whether a record stops this cluster.
    pub fn is_replaced(&self, id: &str) -> bool {
        // A store that forbids deletions keeps the records that were undone. Their ids begin with their time.
        let own = self.written_by(id);
        let is_undone =
            |it: &TakeoverRef| own.iter().any(|own| own.replaced_id == it.successor_id && own.name.id > it.id);
        self.records.iter().any(|record| record.replaced_id == id && !is_undone(&record.name))
    }
}
