//! Finds the clusters that have taken over from the source of a restore, directly or from one another.
//!
//! # Contract
//! Only the names of records are read, and those are not authenticated. So they can make a resume ask for another id,
//! but they never stop a cluster.

use anyhow::anyhow;
use bristlecone_backup::TakeoverRef;
use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::metadata::backup::TAKEOVERS_MAX;
use bristlecone_machine::reply;
use bristlecone_proto::record::Restore;
use futures::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::{Admin, LIST_TIMEOUT, Result};

/// The takeovers that descend from the source of this cluster's restore.
#[derive(Debug, Default)]
pub(super) struct Successors {
    own_id: String,
    source_id: String,
    records: Vec<Record>,
    /// Why the backups that were restored cannot be listed.
    pub failure: Option<String>,
}

/// A listed takeover record.
#[derive(Debug, PartialEq)]
pub(super) struct Record {
    replaced_id: String,
    pub name: TakeoverRef,
    /// Where it is. The successor continues its own backups there.
    pub uri: String,
}

impl Successors {
    /// Lists the records within 10 s. A cluster that was not restored, or is a clone, finds none.
    pub async fn find(admin: &Admin, view: &MetaView) -> Self {
        let Some(restore) = view.cluster.restore.as_ref().filter(|it| !it.is_clone) else { return Self::default() };
        let (own_id, source_id) = (view.cluster.cluster_id.clone(), restore.source_cluster_id.clone());
        let uris = source_uris(view, restore);
        let walks = join_all(uris.iter().map(|uri| walk(admin, &source_id, uri))).await;
        let mut found = Self { own_id, source_id, ..Self::default() };
        for (uri, (records, failure)) in uris.into_iter().zip(walks) {
            found.records.extend(records);
            found.failure = found.failure.or(failure.filter(|_| *uri == restore.source_backup_uri));
        }
        found
    }

    /// Returns the record with which another cluster, which has this id, became a successor.
    pub fn record_of(&self, id: &str) -> Option<&Record> {
        self.others().find(|record| record.name.successor_id == id)
    }

    /// Returns the id of another successor that has not been replaced in turn.
    pub fn rival(&self) -> Option<&str> {
        self.others().map(|record| record.name.successor_id.as_str()).find(|id| self.is_current(id))
    }

    /// Returns whether this cluster has taken over already.
    pub fn includes_this_cluster(&self) -> bool {
        self.is_current(&self.own_id)
    }

    /// # Errors
    /// `FAILED_PRECONDITION` if there is a [rival](Self::rival).
    pub fn refuse_rivals(&self) -> Result<()> {
        self.rival().map_or(Ok(()), |rival| {
            Err(reply::failed_precondition(format!(
                "cluster {rival} has already taken over the workflows of cluster {}. To discard its work and stop it, \
                 pass --take-over {rival} --force",
                self.source_id
            )))
        })
    }

    /// Returns whether the cluster is a successor that no later record replaces.
    pub fn is_current(&self, id: &str) -> bool {
        // A store that forbids deletions keeps the records that were undone. Their ids begin with their time.
        let is_undone = |record: &Record| {
            let is_reverse = |it: &&Record| it.name.successor_id == id && it.replaced_id == record.name.successor_id;
            self.records.iter().filter(is_reverse).any(|reverse| reverse.name.id > record.name.id)
        };
        self.records.iter().any(|record| record.name.successor_id == id)
            && self.records.iter().filter(|record| record.replaced_id == id).all(is_undone)
    }

    fn others(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(|record| ![&self.own_id, &self.source_id].contains(&&record.name.successor_id))
    }
}

/// Returns the places of the source's backups. The restore may have read a copy, at which the source does not look.
pub(super) fn source_uris<'a>(view: &'a MetaView, restore: &'a Restore) -> Vec<&'a String> {
    let own = view.backup.inherited.iter().filter_map(|it| it.target.as_ref()).map(|target| &target.uri);
    let mut uris = Vec::from_iter(own.chain([&restore.source_backup_uri]).filter(|uri| !uri.is_empty()));
    uris.dedup();
    uris
}

/// Returns whether `uri` is seen to have a record with which one cluster replaces the other.
pub(super) async fn has_record(admin: &Admin, uri: &str, replaced_id: &str, successor_id: &str) -> bool {
    let names = list(admin, replaced_id, uri, Instant::now() + LIST_TIMEOUT).await;
    names.is_ok_and(|names| names.iter().any(|name| name.successor_id == successor_id))
}

/// Returns the records in one store, and the reason if not even the source's can be listed.
async fn walk(admin: &Admin, source_id: &str, uri: &str) -> (Vec<Record>, Option<String>) {
    let (mut ids, mut records, deadline) = (vec![source_id.to_owned()], Vec::new(), Instant::now() + LIST_TIMEOUT);
    for next in 0..TAKEOVERS_MAX {
        let Some(id) = ids.get(next).cloned() else { break };
        let names = match list(admin, &id, uri, deadline).await {
            Err(error) if next == 0 => return (records, Some(format!("{error:#}"))),
            // A successor whose records are unknown counts as running.
            names => names.unwrap_or_default(),
        };
        for name in names {
            if !ids.contains(&name.successor_id) {
                ids.push(name.successor_id.clone());
            }
            records.push(Record { replaced_id: id.clone(), name, uri: uri.to_owned() });
        }
    }
    (records, None)
}

async fn list(admin: &Admin, cluster_id: &str, uri: &str, deadline: Instant) -> anyhow::Result<Vec<TakeoverRef>> {
    let repository = admin.backup.repository_of(cluster_id, uri).map_err(|rejection| anyhow!(rejection.message))?;
    Ok(timeout_at(deadline, repository.takeovers()).await??)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// What cluster z, which was restored from a, finds. In "ab bc", b has replaced a, and then c has replaced b.
    pub fn successors(takeovers: &str) -> Successors {
        let records = takeovers.split_whitespace().enumerate().map(|(number, pair)| Record {
            replaced_id: pair[..1].into(),
            name: TakeoverRef { id: number.to_string(), successor_id: pair[1..].into() },
            uri: String::new(),
        });
        Successors { own_id: "z".into(), source_id: "a".into(), records: records.collect(), failure: None }
    }

    #[test]
    fn a_rival_is_another_successor_whose_takeover_still_holds() {
        let cases = [("", ""), ("az", ""), ("ab az", "b"), ("ab bc", "c"), ("bc ab", "c"), ("ab bz", "")];
        for (takeovers, rival) in cases.into_iter().chain([("ab ba", ""), ("ab bc cb", "b"), ("ab ba ab", "b")]) {
            assert_eq!(successors(takeovers).rival().unwrap_or_default(), rival, "{takeovers}");
        }
    }
}
