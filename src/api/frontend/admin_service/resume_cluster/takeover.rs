//! Decides whether a resume replaces another cluster, and writes the record that stops that one.
//!
//! # Contract
//! Only a request that names the other cluster, or a successor of it, writes a record or undoes one. The record is in
//! the metadata before the hold ends, so a store that is down delays it, but not the resume.
//!
//! The records are listed again after the write. So of two successors that can reach the store, at most one resumes
//! without naming the other.

use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_engine::metadata::{MetaView, backup};
use bristlecone_machine::reply;
use bristlecone_proto::admin::ResumeClusterRequest;
use bristlecone_proto::backup::{Takeover, UnwrittenTakeover, change};
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::{Hold, Restore};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::successors::{Record, Successors, has_record, source_uris};
use super::{Admin, LIST_TIMEOUT, Result};

/// The effect of a resume on other clusters.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Intent<'a> {
    None,
    /// The operator has declined a takeover, and any that is unfinished.
    Decline,
    /// This cluster replaces the source of its restore, and the successor in the record.
    TakeOver(&'a Restore, Option<&'a Record>),
    /// This cluster undoes its own replacement, and replaces its successor in turn.
    TakeBack(&'a Takeover),
}

/// Checks the request's choice.
///
/// # Errors
/// `FAILED_PRECONDITION` if it names the wrong cluster, or a choice is missing.
pub(super) fn intent<'a>(
    view: &'a MetaView,
    request: &ResumeClusterRequest,
    successors: &'a Successors,
) -> Result<Intent<'a>> {
    let (named, refuse) = (&request.take_over, |reason: String| Err(reply::failed_precondition(reason)));
    if request.no_take_over && !named.is_empty() {
        return Err(reply::invalid_argument("pass either --take-over or --no-take-over"));
    }
    if let Some(takeover @ Takeover { successor_id, .. }) = view.replaced_by() {
        if named == successor_id && request.force {
            return Ok(Intent::TakeBack(takeover));
        }
        return refuse(format!(
            "cluster {successor_id} has taken over this cluster's workflows. To return here without losing its work, \
             fail back as in docs/operate/standby.md. To discard all of that work and stop that cluster, pass \
             --take-over {successor_id} --force"
        ));
    }
    let other = successors.record_of(named);
    let take_over = |restore: &'a Restore, other: Option<&'a Record>| {
        if restore.resumed.is_none() && (other.is_none() || !successors.is_current(named)) {
            successors.refuse_rivals()?;
        }
        Ok(Intent::TakeOver(restore, other))
    };
    match view.cluster.restore.as_ref().filter(|restore| !restore.is_clone) {
        _ if request.no_take_over => Ok(Intent::Decline),
        Some(restore) if *named == restore.source_cluster_id => take_over(restore, None),
        // The command that took the workflows back is being repeated.
        _ if view.takeovers.iter().any(|undone| undone.successor_id == *named) => Ok(Intent::None),
        Some(restore) if other.is_some() && request.force => take_over(restore, other),
        Some(_) if other.is_some() => refuse(format!("this discards the work of cluster {named}; pass --force too")),
        Some(Restore { source_cluster_id: source, .. }) if !named.is_empty() => {
            refuse(format!("this cluster was restored from cluster {source}, and finds no successor with that id"))
        }
        None if !named.is_empty() => {
            refuse("only a restored or promoted cluster that is no clone can take over; check --address".into())
        }
        Some(Restore { source_cluster_id: source, resumed: None, .. }) if !request.force => refuse(format!(
            "this cluster was restored from cluster {source}. If it replaces that one, pass --take-over {source}, \
             which stops that one once it reads its backups. Otherwise pass --no-take-over"
        )),
        Some(_) | None => Ok(Intent::None),
    }
}

/// Returns whether a takeover was requested and its record is stored. If `is_forced`, the other cluster may be running.
///
/// # Errors
/// The metadata cannot be changed, or another cluster has taken over at the same time.
pub(super) async fn carry_out(
    admin: &Admin,
    view: &MetaView,
    intent: Intent<'_>,
    is_forced: bool,
    notes: &mut Vec<String>,
    deadline: Instant,
) -> Result<bool> {
    let (record, uris) = match intent {
        Intent::None => {
            let is_undecided = view.hold() == Some(HoldKind::Restored) && !view.is_clone();
            let note = "without --take-over, the source of the restore runs its workflows again if it starts";
            notes.extend(is_undecided.then(|| note.to_owned()));
            return Ok(false);
        }
        Intent::Decline => {
            for unwritten in &view.backup.unwritten_takeovers {
                admin.meta.call(backup::call(change::Kind::RemoveTakeover(unwritten.clone())), deadline).await?;
            }
            return Ok(false);
        }
        Intent::TakeOver(restore, _) => {
            (admin.backup.new_takeover(&restore.source_cluster_id, &restore.point_id), source_uris(view, restore))
        }
        Intent::TakeBack(takeover) => {
            (admin.backup.new_takeover(&takeover.successor_id, ""), uris_with(admin, view, takeover).await)
        }
    };
    if uris.is_empty() {
        let replaced = &record.cluster_id;
        notes.push(format!("no backups of cluster {replaced} were found, so no record can stop it. Stop it yourself"));
    }
    let mut writes = Vec::from_iter(uris.iter().map(|uri| store(admin, view, record.clone(), uri, deadline)));
    if let Intent::TakeOver(restore, Some(Record { name, uri, .. })) = intent {
        writes.push(store(
            admin,
            view,
            admin.backup.new_takeover(&name.successor_id, &restore.point_id),
            uri,
            deadline,
        ));
    }
    let failures: Vec<_> = join_all(writes).await.into_iter().collect::<Result<_>>()?;
    let (is_stored, has_failed) = (failures.contains(&None), failures.iter().any(Option::is_some));
    notes.extend(failures.into_iter().flatten());
    if is_stored && is_forced && view.is_held() {
        sleep(admin.backup.takeover_interval() * 3 / 2).await;
    }
    match intent {
        Intent::TakeBack(takeover) => undo(admin, view, &takeover.successor_id, &uris, deadline).await?,
        Intent::TakeOver(restore, other) if is_stored => match Successors::find(admin, view).await.refuse_rivals() {
            // The record for the named successor may be among the failed ones, which must not prevent the resume.
            Err(rejection) if restore.resumed.is_some() || (other.is_some() && has_failed) => {
                notes.push(rejection.message);
            }
            outcome => outcome?,
        },
        Intent::TakeOver(..) | Intent::None | Intent::Decline => {}
    }
    Ok(is_stored && !has_failed)
}

/// Stores a record at `uri`. If that fails, it leaves the record to the nodes, and returns a note.
async fn store(
    admin: &Admin,
    view: &MetaView,
    record: Takeover,
    uri: &str,
    deadline: Instant,
) -> Result<Option<String>> {
    let replaced = record.cluster_id.clone();
    // A repeated command adds no second record.
    if !view.is_held() && has_record(admin, uri, &replaced, &record.successor_id).await {
        return Ok(None);
    }
    let is_same = |it: &&UnwrittenTakeover| it.uri == uri && it.record.iter().any(|it| it.cluster_id == replaced);
    let earlier = view.backup.unwritten_takeovers.iter().find(is_same).cloned();
    let unwritten = earlier.unwrap_or_else(|| UnwrittenTakeover { uri: uri.to_owned(), record: Some(record) });
    admin.meta.call(backup::call(change::Kind::AddTakeover(unwritten.clone())), deadline).await?;
    Ok(admin.backup.write_takeover(unwritten).await.err().map(|rejection| {
        format!(
            "the takeover is not recorded in {uri} yet: {}. The nodes keep trying. Until they succeed, make sure that \
             cluster {replaced} does not run",
            rejection.message
        )
    }))
}

/// Returns this cluster's destinations that have the record, because its writer continues its backups there. If none
/// can be found, it returns all of them.
async fn uris_with<'a>(admin: &Admin, view: &'a MetaView, record: &Takeover) -> Vec<&'a String> {
    let all = Vec::from_iter(backup::takeover_targets(&view.backup).map(|target| &target.uri));
    let found = join_all(all.iter().map(|uri| has_record(admin, uri, &record.cluster_id, &record.successor_id))).await;
    all.into_iter().zip(&found).filter(|(_, has)| **has || !found.contains(&true)).map(|(uri, _)| uri).collect()
}

/// Undoes the takeovers of one successor. An operator's hold takes their place, whose end begins a grace period.
async fn undo(admin: &Admin, view: &MetaView, successor_id: &str, uris: &[&String], deadline: Instant) -> Result<()> {
    admin.meta.call(meta_call::Kind::Hold(Hold::default()), deadline).await?;
    let limit = Instant::now() + LIST_TIMEOUT;
    for takeover in view.takeovers.iter() {
        if takeover.successor_id != successor_id {
            continue;
        }
        admin.meta.call(backup::call(change::Kind::UndoTakeover(takeover.id.clone())), deadline).await?;
        for uri in uris {
            let Ok(repository) = admin.backup.repository_of(&takeover.cluster_id, uri) else { continue };
            // Best effort: the store may forbid deletions, and the metadata already overrules the record.
            drop(timeout_at(limit, repository.delete_takeover(takeover)).await);
        }
    }
    admin.meta.view().replaced_by().map_or(Ok(()), |other| {
        let reason = format!("cluster {} has taken over too; repeat the command with that id", other.successor_id);
        Err(reply::failed_precondition(reason))
    })
}

#[cfg(test)]
mod tests {
    use super::super::successors::tests::successors;
    use super::*;

    fn outcome(view: &MetaView, take_over: &str, force: bool) -> String {
        outcome_after("", view, take_over, force)
    }

    fn outcome_after(takeovers: &str, view: &MetaView, take_over: &str, force: bool) -> String {
        let request = ResumeClusterRequest { take_over: take_over.into(), force, ..ResumeClusterRequest::default() };
        intent(view, &request, &successors(takeovers))
            .map_or_else(|rejection| rejection.message, |intent| format!("{intent:?}"))
    }

    #[test]
    fn only_naming_the_source_of_a_real_restore_takes_over() {
        let mut view = MetaView::default();
        assert!(outcome(&view, "a", true).contains("check --address"));
        view.cluster.restore = Some(Restore { source_cluster_id: "a".into(), ..Restore::default() });
        assert!(outcome(&view, "", false).contains("pass --take-over a,"));
        assert_eq!(outcome(&view, "", true), "None");
        assert!(outcome(&view, "b", true).contains("no successor with that id"));
        assert!(outcome(&view, "a", false).starts_with("TakeOver"));
        view.cluster.restore.get_or_insert_default().is_clone = true;
        assert!(outcome(&view, "a", true).contains("no clone"));
        assert_eq!(outcome(&view, "", false), "None");
    }

    #[test]
    fn only_naming_the_successor_with_force_undoes_a_takeover() {
        let mut view = MetaView::default();
        view.takeovers = [Takeover { successor_id: "b".into(), ..Takeover::default() }].into();
        for (named, force) in [("", false), ("", true), ("a", true), ("b", false)] {
            assert!(outcome(&view, named, force).contains("--take-over b --force"));
        }
        assert!(outcome(&view, "b", true).starts_with("TakeBack"));
    }

    #[test]
    fn a_second_successor_must_name_the_one_that_runs() {
        let mut view = MetaView::default();
        view.cluster.restore = Some(Restore { source_cluster_id: "a".into(), ..Restore::default() });
        for named in ["a", "b"] {
            assert!(outcome_after("ab bc", &view, named, true).contains("--take-over c --force"));
        }
        assert!(outcome_after("ab bc", &view, "c", false).contains("pass --force"));
        for takeovers in ["ab bc", "ab ac", "ab bc cz"] {
            assert!(outcome_after(takeovers, &view, "c", true).starts_with("TakeOver"), "{takeovers}");
        }
    }
}
