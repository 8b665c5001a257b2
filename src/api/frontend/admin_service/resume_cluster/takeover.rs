//! Decides whether `ResumeCluster` makes this cluster replace another, and writes the *takeover record* that stops the
//! other cluster.
//!
//! The record is stored among the backups of the replaced cluster, whose nodes stop running workflows when they see it.
//! The cluster that wrote the record is the replaced cluster's *successor*. The *source* is the cluster whose backup
//! this cluster was restored from. A *rival* is another successor that may be running the same workflows. The *lineage*
//! is the set of takeover records that were found in the backup stores.
//!
//! # Contract
//! Only a request that names the other cluster, or a successor of it, writes a record or undoes one. The record is
//! saved in the metadata before the hold ends. If the backup store is down, the cluster still resumes, and its nodes
//! write the record later.
//!
//! The records are listed again after the write. If two successors resume concurrently and both can reach the store, at
//! least one sees the other's record, so at most one resumes without naming the other.

use std::collections::BTreeSet;

use bristlecone_backup::agent::{Lineage, ListedTakeover, replaced_id};
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_engine::metadata::{MetaView, backup};
use bristlecone_proto::admin::ResumeClusterRequest;
use bristlecone_proto::backup::{Takeover, UnwrittenTakeover, change};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::{Hold, Restore};
use bristlecone_proto::reply;
use bristlecone_runtime::planted;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{Admin, Result};

/// The effect of a resume on other clusters.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Intent<'a> {
    None,
    /// The operator has passed `--no-take-over`, which also cancels any takeover record that is not written yet.
    Decline,
    /// This cluster replaces the source of its restore, and the source's successor if the request names one.
    TakeOver(&'a Restore),
    /// This cluster undoes its own replacement, and replaces the named successor in turn.
    TakeBack,
}

/// A request, and what was known when it arrived.
pub(super) struct Resume<'a> {
    pub admin: &'a Admin,
    pub view: &'a MetaView,
    pub request: &'a ResumeClusterRequest,
    pub lineage: &'a Lineage,
    pub deadline: Instant,
}

/// Returns the effect that the request's `--take-over`, `--no-take-over` and `--force` ask for.
///
/// # Errors
/// `FAILED_PRECONDITION` if it names the wrong cluster, or a choice is missing.
pub(super) fn intent<'a>(view: &'a MetaView, request: &ResumeClusterRequest, lineage: &Lineage) -> Result<Intent<'a>> {
    let named = request.take_over.as_str();
    let refuse = |reason: String| Err(reply::failed_precondition(reason));
    if request.no_take_over && !named.is_empty() {
        return Err(reply::invalid_argument("pass either --take-over or --no-take-over"));
    }

    let rivals = rivals(view, lineage);
    let overlooks_rival = !rivals.is_empty() && !rivals.contains(named);
    let is_successor = named != view.cluster.cluster_id
        && (!lineage.written_by(named).is_empty()
            || view.takeovers.iter().any(|takeover| takeover.successor_id == named));
    if let Some(takeover) = view.replaced_by() {
        if is_successor && !overlooks_rival && request.force {
            return Ok(Intent::TakeBack);
        }
        let successor_id = rivals.first().copied().unwrap_or(&takeover.successor_id);
        return refuse(format!(
            "cluster {successor_id} has taken over this cluster's workflows. To return them to this cluster without \
             losing the work done there, fail back as in docs/operate/standby.md. To discard all of that work and \
             stop that cluster, pass --take-over {successor_id} --force"
        ));
    }

    match view.cluster.restore.as_ref().filter(|restore| !restore.is_clone) {
        _ if request.no_take_over => Ok(Intent::Decline),
        Some(restore)
            if named == restore.source_cluster_id || (is_successor && request.force && view.takeovers.is_empty()) =>
        {
            if overlooks_rival && view.is_held() {
                refuse_rivals(view, lineage, named)?;
            }
            Ok(Intent::TakeOver(restore))
        }
        // The command that took the workflows back is repeated, or continued with another successor.
        _ if is_successor && request.force => Ok(Intent::TakeBack),
        _ if is_successor => refuse(format!(
            "taking over discards the work of cluster {named}; to confirm that, pass --force too"
        )),
        Some(Restore {
            source_cluster_id: source,
            ..
        }) if !named.is_empty() => refuse(format!(
            "cannot take over from cluster {named}: this cluster was restored from cluster {source}, which has no \
             successor with that id; check the value of --take-over"
        )),
        None if !named.is_empty() => refuse(
            "cannot take over: this cluster is a clone, or was not created from a backup; check --address".into(),
        ),
        Some(Restore {
            source_cluster_id: source,
            resumed: None,
            ..
        }) if !request.force => refuse(format!(
            "this cluster was restored from cluster {source}. To replace the original cluster, pass --take-over \
             {source}, which stops the original as soon as it checks its backup store. Otherwise pass --no-take-over"
        )),
        Some(_) | None => Ok(Intent::None),
    }
}

/// Checks that no successor runs these workflows, apart from this cluster and the `named` one.
///
/// # Errors
/// `FAILED_PRECONDITION` if there is such a successor. The message has the flags that stop it.
pub(super) fn refuse_rivals(view: &MetaView, lineage: &Lineage, named: &str) -> Result<()> {
    rivals(view, lineage).into_iter().find(|rival| *rival != named).map_or(Ok(()), |rival| {
        Err(reply::failed_precondition(format!(
            "cluster {rival} has already taken over these workflows. To discard its work and stop it, pass --take-over \
             {rival} --force"
        )))
    })
}

impl Resume<'_> {
    /// Writes or undoes the takeover records for `intent`. Returns whether a takeover was requested and its records are
    /// stored.
    ///
    /// # Errors
    /// The metadata cannot be changed, or a further successor must be named.
    pub async fn carry_out(&self, intent: Intent<'_>, notes: &mut Vec<String>) -> Result<bool> {
        let Self { admin, view, .. } = self;
        let named = &self.request.take_over;
        let (required, optional) = match intent {
            Intent::None => {
                let is_undecided = view.hold() == Some(HoldKind::Restored) && !view.is_clone();
                let note = "without --take-over, the cluster from which this cluster was restored will run the same \
                     workflows if it starts again";
                notes.extend(is_undecided.then(|| note.to_owned()));
                return Ok(false);
            }
            Intent::Decline => {
                for unwritten in &view.backup.unwritten_takeovers {
                    self.change(change::Kind::RemoveTakeover(unwritten.clone())).await?;
                }
                return Ok(false);
            }
            Intent::TakeOver(restore) => self.records_to_take_over(restore),
            Intent::TakeBack => (self.records_to_take_back(), Vec::new()),
        };
        if required.is_empty() {
            notes.push(format!(
                "no backups of cluster {named} were found, so there is nowhere to write the takeover record that \
                 would stop it. Stop it yourself"
            ));
        }

        let optional = Vec::from_iter(optional.iter().filter(|takeover| !self.is_repeated(takeover)));
        let optional = join_all(
            optional
                .into_iter()
                .map(|takeover| admin.backup.write_takeover(takeover)),
        );
        let (outcomes, _) = futures::join!(join_all(required.iter().map(|takeover| self.store(takeover))), optional);
        let failures: Vec<_> = outcomes.into_iter().collect::<Result<_>>()?;
        let is_stored = failures.contains(&None);
        let has_failed = failures.iter().any(Option::is_some);
        notes.extend(failures.into_iter().flatten());
        if is_stored {
            notes.extend(self.list_again(intent).await?);
        }

        // Wait one and a half of the intervals at which a cluster checks for takeover records, so that the other
        // cluster has stopped before this one resumes. Unless it is read-only, the other cluster may be running unseen,
        // because an idle cluster stores no points.
        let is_read_only = matches!(intent, Intent::TakeOver(restore) if restore.read_only_since.is_some());
        if is_stored && view.is_held() && (self.request.force || !is_read_only) {
            sleep(admin.backup.takeover_interval() * 3 / 2).await;
        }
        if view.replaced_by().is_some() {
            self.undo().await?;
        }
        Ok(is_stored && !has_failed)
    }

    /// Returns the records that must be stored, and the optional records for the source's former backup destinations.
    /// The optional records only inform the standbys that follow those destinations, so they are tried only once.
    fn records_to_take_over(&self, restore: &Restore) -> (Vec<UnwrittenTakeover>, Vec<UnwrittenTakeover>) {
        let state = &self.view.backup;
        let named = &self.request.take_over;
        // The restore may have read a copy of the backups, which the source does not check for records. So also write
        // to the destination of the source's own schedule.
        let own = state
            .inherited
            .iter()
            .filter_map(|schedule| schedule.target.as_ref())
            .map(|target| &target.uri);
        let uris = BTreeSet::from_iter(own.chain([&restore.source_backup_uri]).filter(|uri| !uri.is_empty()));
        let record = self
            .admin
            .backup
            .new_takeover(&restore.source_cluster_id, &restore.point_id);
        let at = |uri: &String| UnwrittenTakeover {
            uri: uri.clone(),
            record: Some(record.clone()),
            is_watched: false,
        };
        let mut required = Vec::from_iter(uris.iter().copied().map(at));
        if *named != restore.source_cluster_id {
            required.extend(self.records_for_successor(named, &restore.point_id));
        }
        let is_other = |uri: &&String| !uris.contains(uri) && !self.lineage.failures.contains_key(*uri);
        (required, state.source_uris.iter().filter(is_other).map(at).collect())
    }

    /// Returns the records that stop the named cluster, and any other successor whose takeover of this cluster is
    /// undone at the same time.
    fn records_to_take_back(&self) -> Vec<UnwrittenTakeover> {
        let state = &self.view.backup;
        let named = &self.request.take_over;
        let mut records = self.records_for_successor(named, "");
        if records.is_empty()
            && let Some(target) = state.target.as_ref().or(state.former_targets.last())
        {
            let record = Some(self.admin.backup.new_takeover(named, ""));
            records.push(UnwrittenTakeover {
                uri: target.uri.clone(),
                record,
                is_watched: false,
            });
        }
        let others = BTreeSet::from_iter(
            self.undone()
                .into_iter()
                .map(|takeover| &takeover.successor_id)
                .filter(|id| *id != named),
        );
        records.extend(others.into_iter().flat_map(|id| self.records_for_successor(id, "")));
        records
    }

    /// Returns a record that stops cluster `id`, for each store whose records already mention that cluster.
    fn records_for_successor(&self, id: &str, point_id: &str) -> Vec<UnwrittenTakeover> {
        let record = Some(self.admin.backup.new_takeover(id, point_id));
        let concerns = |listed: &&ListedTakeover| listed.name.successor_id == id || listed.replaced_id == id;
        let uris = BTreeSet::from_iter(
            self.lineage
                .records
                .iter()
                .filter(concerns)
                .map(|listed| listed.uri.clone()),
        );
        uris.into_iter()
            .map(|uri| UnwrittenTakeover {
                uri,
                record: record.clone(),
                is_watched: true,
            })
            .collect()
    }

    /// Stores a record. If that fails, the record stays in the metadata, so that the nodes write it later, and this
    /// returns a note for the operator.
    async fn store(&self, takeover: &UnwrittenTakeover) -> Result<Option<String>> {
        if self.is_repeated(takeover) {
            return Ok(None);
        }
        let uri = &takeover.uri;
        let replaced = replaced_id(takeover);
        let earlier = self
            .view
            .backup
            .unwritten_takeovers
            .iter()
            .find(|unwritten| unwritten.uri == *uri && replaced_id(unwritten) == replaced);
        let takeover = earlier.unwrap_or(takeover);
        self.change(change::Kind::AddTakeover(takeover.clone())).await?;
        match self.admin.backup.write_takeover(takeover).await {
            // This cluster has already run without the record. Keep the entry in the metadata, so that the nodes still
            // report any other successor that has run in the meantime.
            Ok(()) if earlier.is_some() && !self.view.is_held() => Ok(None),
            Ok(()) => self
                .change(change::Kind::RemoveTakeover(takeover.clone()))
                .await
                .map(|()| None),
            Err(rejection) => Ok(Some(format!(
                "the takeover is not recorded in {uri} yet: {}. The nodes keep trying. Until they succeed, make sure \
                 that cluster {replaced} does not run",
                rejection.message
            ))),
        }
    }

    /// Returns whether this cluster is already running, and an earlier command has stored the same record.
    fn is_repeated(&self, takeover: &UnwrittenTakeover) -> bool {
        let own = self.lineage.written_by(&self.view.cluster.cluster_id);
        !self.view.is_held()
            && own
                .iter()
                .any(|listed| listed.uri == takeover.uri && listed.replaced_id == replaced_id(takeover))
    }

    /// Lists the records again, and fails if there is a further successor. If this cluster is already running, returns
    /// a note instead of failing. Also returns a note for each store that has begun to fail since the first listing.
    async fn list_again(&self, intent: Intent<'_>) -> Result<Vec<String>> {
        if planted!(RivalSuccessorIgnored) {
            return Ok(Vec::new());
        }
        let mut lineage = self.admin.backup.lineage().await;
        let named = &self.request.take_over;
        lineage
            .failures
            .retain(|uri, _| !self.lineage.failures.contains_key(uri));
        let Err(rejection) = refuse_rivals(self.view, &lineage, named) else {
            return Ok(lineage.warnings());
        };
        match intent {
            _ if !self.view.is_held() => Ok([lineage.warnings(), vec![rejection.message]].concat()),
            Intent::TakeOver(restore) if restore.source_cluster_id == *named && restore.resumed.is_none() => {
                // Both clusters were resumed at the same time. This cluster stays held, so it is not a successor, and
                // deletes its own records.
                let mut own = lineage.written_by(&self.view.cluster.cluster_id);
                own.retain(|record| record.replaced_id == *named);
                self.admin.backup.delete_takeovers(own).await;
                Err(rejection)
            }
            Intent::TakeOver(_) | Intent::TakeBack | Intent::None | Intent::Decline => {
                Err(self.unfinished(&rejection.message))
            }
        }
    }

    /// Undoes takeovers of this cluster. It first sets an operator's hold, so that the cluster stays held until the
    /// resume ends that hold in the usual way, which begins a grace period.
    async fn undo(&self) -> Result<()> {
        let Self { admin, lineage, .. } = self;
        let undone = self.undone();
        admin
            .meta
            .call(meta_call::Kind::Hold(Hold::default()), self.deadline)
            .await?;
        for takeover in &undone {
            self.change(change::Kind::UndoTakeover(takeover.id.clone())).await?;
        }
        // Deleting the records may fail, because the store may forbid deletions. That is harmless: the metadata already
        // marks them as undone.
        let listed = Vec::from_iter(
            lineage
                .records
                .iter()
                .filter(|listed| undone.iter().any(|undone| undone.id == listed.name.id)),
        );
        admin.backup.delete_takeovers(listed).await;
        admin
            .meta
            .view()
            .replaced_by()
            .map_or(Ok(()), |Takeover { successor_id, .. }| {
                Err(self.unfinished(&format!(
                    "cluster {successor_id} has taken over too; repeat the command with that id in --take-over"
                )))
            })
    }

    /// Returns the takeovers of this cluster that are still in force, and whose successor is either named in the
    /// request or has itself been replaced.
    fn undone(&self) -> Vec<&Takeover> {
        let is_stopped = |id: &String| *id == self.request.take_over || self.lineage.replaced_by(id).is_some();
        let in_force = self
            .view
            .takeovers
            .iter()
            .filter(|takeover| !self.view.backup.undone_takeovers.contains(&takeover.id));
        in_force.filter(|takeover| is_stopped(&takeover.successor_id)).collect()
    }

    fn unfinished(&self, reason: &str) -> Rejection {
        let named = &self.request.take_over;
        reply::failed_precondition(format!(
            "cluster {named} is being stopped, but this cluster is still held: {reason}"
        ))
    }

    async fn change(&self, change: change::Kind) -> Result<()> {
        self.admin
            .meta
            .call(backup::call(change), self.deadline)
            .await
            .map(drop)
    }
}

/// Returns the other successors that may run these workflows, except those that an earlier command has named.
fn rivals<'a>(view: &MetaView, lineage: &'a Lineage) -> BTreeSet<&'a str> {
    // The source may have been a successor itself, but does not count as a rival: the first resume checks the source
    // separately, in `check_source`.
    let source = view
        .cluster
        .restore
        .iter()
        .filter(|restore| restore.resumed.is_none())
        .map(|restore| restore.source_cluster_id.as_str());
    let named = view.backup.unwritten_takeovers.iter().map(replaced_id);
    let known = Vec::from_iter(source.chain(named).chain([view.cluster.cluster_id.as_str()]));
    lineage.current().into_iter().filter(|id| !known.contains(id)).collect()
}

#[cfg(test)]
mod tests {
    use bristlecone_backup::TakeoverRef;

    use super::*;

    fn outcome(view: &MetaView, take_over: &str, force: bool) -> String {
        outcome_after("", view, take_over, force)
    }

    /// In "ab bc", cluster b has replaced a, and then c has replaced b.
    fn lineage(takeovers: &str) -> Lineage {
        let records = takeovers
            .split_whitespace()
            .enumerate()
            .map(|(number, pair)| ListedTakeover {
                replaced_id: pair[..1].into(),
                name: TakeoverRef {
                    id: number.to_string(),
                    successor_id: pair[1..].into(),
                },
                uri: String::new(),
            });
        Lineage {
            records: records.collect(),
            ..Lineage::default()
        }
    }

    /// Cluster z, which was restored from a.
    fn restored() -> MetaView {
        let mut view = MetaView::default();
        view.cluster.cluster_id = "z".into();
        view.cluster.restore = Some(Restore {
            source_cluster_id: "a".into(),
            ..Restore::default()
        });
        view
    }

    fn outcome_after(takeovers: &str, view: &MetaView, take_over: &str, force: bool) -> String {
        let request = ResumeClusterRequest {
            take_over: take_over.into(),
            force,
            ..ResumeClusterRequest::default()
        };
        intent(view, &request, &lineage(takeovers))
            .map_or_else(|rejection| rejection.message, |intent| format!("{intent:?}"))
    }

    #[test]
    fn only_naming_the_source_of_a_real_restore_takes_over() {
        let mut view = MetaView::default();
        assert!(outcome(&view, "a", true).contains("check --address"));
        view.cluster.restore = Some(Restore {
            source_cluster_id: "a".into(),
            ..Restore::default()
        });
        assert!(outcome(&view, "", false).contains("pass --take-over a,"));
        assert_eq!(outcome(&view, "", true), "None");
        assert!(outcome(&view, "b", true).contains("no successor with that id"));
        assert!(outcome(&view, "a", false).starts_with("TakeOver"));
        view.cluster.restore.get_or_insert_default().is_clone = true;
        assert!(outcome(&view, "a", true).contains("is a clone, or was not created from a backup"));
        assert_eq!(outcome(&view, "", false), "None");
    }

    #[test]
    fn only_naming_the_successor_with_force_undoes_a_takeover() {
        let mut view = MetaView::default();
        view.takeovers = [Takeover {
            successor_id: "b".into(),
            ..Takeover::default()
        }]
        .into();
        for (named, force) in [("", false), ("", true), ("a", true), ("b", false)] {
            assert!(outcome(&view, named, force).contains("--take-over b --force"));
        }
        assert!(outcome(&view, "b", true).starts_with("TakeBack"));
        assert!(outcome_after("ab bc", &view, "b", true).contains("--take-over c --force"));
        assert_eq!(outcome_after("ab bc", &view, "c", true), "TakeBack");
    }

    #[test]
    fn a_second_successor_must_name_the_one_that_runs() {
        let view = restored();
        for named in ["a", "b"] {
            assert!(outcome_after("ab bc", &view, named, true).contains("--take-over c --force"));
        }
        assert!(outcome_after("ab bc", &view, "c", false).contains("pass --force"));
        for takeovers in ["ab bc", "ab ac", "ab bc cz"] {
            assert!(
                outcome_after(takeovers, &view, "c", true).starts_with("TakeOver"),
                "{takeovers}"
            );
        }
    }

    #[test]
    fn a_rival_is_another_successor_whose_takeover_still_holds() {
        let cases = [
            ("", ""),
            ("az", ""),
            ("ab az", "b"),
            ("ab bc", "c"),
            ("bc ab", "c"),
            ("ab bz", ""),
        ];
        for (takeovers, expected) in cases
            .into_iter()
            .chain([("ab ba", ""), ("ab bc cb", "b"), ("ab ba ab", "b")])
        {
            assert_eq!(
                String::from_iter(rivals(&restored(), &lineage(takeovers))),
                expected,
                "{takeovers}"
            );
        }
    }
}
