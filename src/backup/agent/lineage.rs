//! Finds the *successors* of a cluster: the clusters that were restored from its backups and have taken over its
//! workflows, and their own successors. The search starts at this cluster and at the cluster that it was restored from.
//! `cluster resume` uses the result so that two clusters never run the same workflows.
//!
//! # Contract
//! The search reads only the names of takeover records, which are not authenticated. So a forged name can make `cluster
//! resume` ask the operator to confirm another cluster id, but it can never stop a cluster. A successor whose own
//! records cannot be listed counts as running.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_engine::metadata::backup::{TAKEOVERS_MAX, takeover_targets};
use bristlecone_engine::routing::errors::unavailable;
use futures::future::{BoxFuture, join_all};
use tokio::time::{Instant, timeout_at};

use super::takeover::in_time;
use super::{BackupAgent, Result};
use crate::{Repository, TakeoverRef};

/// The time limit of a whole search. It is longer than the timeout of one store, so that there is time for the other
/// stores after one has timed out.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
const CLUSTERS_MAX: usize = 2 * TAKEOVERS_MAX;

/// Opens the backups of a cluster, given its id and a URI.
type Open<'a> = &'a (dyn Fn(&str, &str) -> Result<Repository> + Sync);

/// The takeovers that concern this cluster's workflows.
#[derive(Debug, Default)]
pub struct Lineage {
    /// The records, in no order. A takeover has one in each place that the replaced cluster watches.
    pub records: Vec<ListedTakeover>,
    /// Why the search of a store is incomplete, by URI.
    pub failures: BTreeMap<String, String>,
}

/// The name and the place of a takeover record.
#[derive(Debug, Clone)]
pub struct ListedTakeover {
    /// The id of the cluster that the record stops.
    pub replaced_id: String,
    /// The record's id, and the id of the successor that wrote it.
    pub name: TakeoverRef,
    /// The store that has the record, which the successor watches too.
    pub uri: String,
}

impl BackupAgent {
    /// Lists the records in all places that this cluster, or the cluster that it was restored from, watches. It takes
    /// at most 15 s.
    pub fn lineage(&self) -> BoxFuture<'_, Lineage> {
        Box::pin(async move {
            let view = self.ctx.meta.view();
            let restore = view.cluster.restore.as_ref().filter(|restore| !restore.is_clone);
            let mut uris = BTreeSet::from_iter(takeover_targets(&view.backup).map(|target| &target.uri));
            uris.extend(
                view.backup
                    .source_uris
                    .iter()
                    .chain(restore.map(|restore| &restore.source_backup_uri)),
            );
            uris.retain(|uri| !uri.is_empty());
            let mut ids = BTreeSet::from([view.cluster.cluster_id.clone()]);
            ids.extend(restore.map(|restore| restore.source_cluster_id.clone()));
            ids.extend(view.takeovers.iter().map(|takeover| takeover.successor_id.clone()));
            Lineage::search(uris, ids, &|id, uri| self.repository_of(id, uri)).await
        })
    }

    /// Deletes records, as far as their stores allow that within 10 s.
    pub fn delete_takeovers<'a>(&'a self, records: Vec<&'a ListedTakeover>) -> BoxFuture<'a, ()> {
        let deletions = join_all(records.into_iter().map(|record| async move {
            in_time(
                self.repository_of(&record.replaced_id, &record.uri)?
                    .delete_takeover(&record.name),
            )
            .await
        }));
        Box::pin(async move { drop(deletions.await) })
    }
}

impl Lineage {
    /// Lists the records of these clusters and of all their successors, in each store. It takes at most 15 s.
    ///
    /// All clusters at the same distance from the start are listed at once, so that a slow store still shows the direct
    /// successors.
    pub async fn search(mut uris: BTreeSet<&String>, mut ids: BTreeSet<String>, open: Open<'_>) -> Self {
        let mut lineage = Self::default();
        let mut listed = BTreeSet::new();
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        while !ids.is_empty() {
            if listed.len() + ids.len() > CLUSTERS_MAX {
                let reason = format!("the search for takeover records is limited to {CLUSTERS_MAX} clusters");
                lineage
                    .failures
                    .extend(uris.into_iter().map(|uri| (uri.clone(), reason.clone())));
                break;
            }
            let places = Vec::from_iter(ids.iter().flat_map(|id| uris.iter().map(move |uri| (id, *uri))));
            let lists = Vec::from_iter(places.iter().map(|(id, uri)| list_takeovers(open, id, uri, deadline)));
            for ((id, uri), names) in places.into_iter().zip(join_all(lists).await) {
                match names {
                    Ok(names) => lineage.add(id, uri, names),
                    Err(failure) => drop(lineage.failures.insert(uri.clone(), failure.message)),
                }
            }
            uris.retain(|uri| !lineage.failures.contains_key(*uri));
            listed.append(&mut ids);
            ids.extend(
                lineage
                    .successors()
                    .into_iter()
                    .filter(|id| !listed.contains(*id))
                    .map(str::to_owned),
            );
        }
        lineage
    }

    /// Adds the records that the store at `uri` has for one cluster.
    fn add(&mut self, replaced_id: &str, uri: &str, names: Vec<TakeoverRef>) {
        let listed = |name| ListedTakeover {
            replaced_id: replaced_id.to_owned(),
            name,
            uri: uri.to_owned(),
        };
        self.records.extend(names.into_iter().map(listed));
    }

    /// Returns a warning for each store that may have further records.
    pub fn warnings(&self) -> Vec<String> {
        self.failures
            .iter()
            .map(|(uri, reason)| format!("cannot rule out another successor in {uri}: {reason}"))
            .collect()
    }

    /// Returns the records that a cluster has written.
    pub fn written_by(&self, id: &str) -> Vec<&ListedTakeover> {
        self.records
            .iter()
            .filter(|record| record.name.successor_id == id)
            .collect()
    }

    /// Returns the ids of the clusters that have written records.
    pub fn successors(&self) -> BTreeSet<&str> {
        self.records
            .iter()
            .map(|record| record.name.successor_id.as_str())
            .collect()
    }

    /// Returns the ids of the successors that have not been replaced in turn. There should be at most one.
    pub fn current(&self) -> BTreeSet<&str> {
        self.successors()
            .into_iter()
            .filter(|id| self.replaced_by(id).is_none())
            .collect()
    }

    /// Returns the id of the successor in the newest record that stops the cluster `id`.
    pub fn replaced_by(&self, id: &str) -> Option<&str> {
        self.record_against(id).map(|name| name.successor_id.as_str())
    }

    /// Returns the id of the cluster that runs the workflows of `source`, if a valid record stops `source`.
    ///
    /// # Errors
    /// The search was incomplete, or the record is corrupt or cannot be read within 10 s.
    pub async fn verified_successor(&self, source: &Repository) -> Result<Option<String>> {
        if let Some(reason) = self.failures.values().next() {
            return Err(unavailable(reason));
        }
        let Some(name) = self.record_against(source.cluster_id()) else {
            return Ok(None);
        };
        let record = in_time(source.read_takeover(name)).await?;
        let running = self.current().into_iter().find(|id| *id != source.cluster_id());
        Ok(Some(running.map_or(record.successor_id, str::to_owned)))
    }

    fn record_against(&self, id: &str) -> Option<&TakeoverRef> {
        // A store that forbids deletions keeps the records that were undone. So ignore a record if this cluster later
        // wrote a record against that successor. Ids begin with a time, so a greater id is later.
        let own = self.written_by(id);
        let is_undone = |takeover: &TakeoverRef| {
            own.iter()
                .any(|own| own.replaced_id == takeover.successor_id && own.name.id > takeover.id)
        };
        let in_force = self
            .records
            .iter()
            .filter(|record| record.replaced_id == id && !is_undone(&record.name));
        in_force.map(|record| &record.name).max_by_key(|name| &name.id)
    }
}

async fn list_takeovers(open: Open<'_>, cluster_id: &str, uri: &str, deadline: Instant) -> Result<Vec<TakeoverRef>> {
    let names = timeout_at(deadline, in_time(open(cluster_id, uri)?.takeovers())).await;
    names.map_err(|_| unavailable("the search for takeover records timed out"))?
}
