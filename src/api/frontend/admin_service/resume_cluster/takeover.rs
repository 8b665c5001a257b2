//! Decides whether a resume replaces another cluster, and writes the record that stops that one.
//!
//! # Contract
//! Only a request that names the other cluster writes a record or undoes one. The record is in the metadata before the
//! hold ends, so a store that is down delays it, but not the resume.

use anyhow::anyhow;
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_engine::metadata::{MetaView, backup};
use bristlecone_machine::reply;
use bristlecone_proto::admin::ResumeClusterRequest;
use bristlecone_proto::backup::{Takeover, UnwrittenTakeover, change};
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::{Hold, Restore};
use tokio::time::{Instant, sleep, timeout};

use super::{Admin, LIST_TIMEOUT, Result};

/// The effect of a resume on other clusters.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Intent<'a> {
    None,
    /// The operator has declined a takeover, and any that is unfinished.
    Decline,
    /// This cluster replaces the source of its restore.
    TakeOver(&'a Restore),
    /// This cluster undoes its own replacement, and replaces its successor in turn.
    TakeBack(&'a Takeover),
}

/// Checks the request's choice.
///
/// # Errors
/// `FAILED_PRECONDITION` if it names the wrong cluster, or a choice is missing.
pub(super) fn intent<'a>(view: &'a MetaView, request: &ResumeClusterRequest) -> Result<Intent<'a>> {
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
    match view.cluster.restore.as_ref().filter(|restore| !restore.is_clone) {
        _ if request.no_take_over => Ok(Intent::Decline),
        Some(restore) if *named == restore.source_cluster_id => Ok(Intent::TakeOver(restore)),
        // The command that took the workflows back is being repeated.
        _ if view.takeovers.iter().any(|undone| undone.successor_id == *named) => Ok(Intent::None),
        Some(Restore { source_cluster_id: source, .. }) if !named.is_empty() => {
            refuse(format!("this cluster was restored from cluster {source}, and cannot take over from another"))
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
/// The metadata cannot be changed.
pub(super) async fn carry_out(
    admin: &Admin,
    view: &MetaView,
    intent: Intent<'_>,
    is_forced: bool,
    notes: &mut Vec<String>,
    deadline: Instant,
) -> Result<bool> {
    let change = |change| admin.meta.call(backup::call(change), deadline);
    let (record, mut uris): (_, Vec<&String>) = match intent {
        Intent::None => {
            let is_undecided = view.hold() == Some(HoldKind::Restored) && !view.is_clone();
            let note = "without --take-over, the source of the restore runs its workflows again if it starts";
            notes.extend(is_undecided.then(|| note.to_owned()));
            return Ok(false);
        }
        Intent::Decline => {
            for unwritten in &view.backup.unwritten_takeovers {
                change(change::Kind::RemoveTakeover(unwritten.clone())).await?;
            }
            return Ok(false);
        }
        Intent::TakeOver(restore) => {
            // The restore may have read a copy of the backups, at which the source does not look.
            let own = view.backup.inherited.iter().filter_map(|it| it.target.as_ref()).map(|target| &target.uri);
            let record = admin.backup.new_takeover(&restore.source_cluster_id, &restore.point_id);
            (record, own.chain([&restore.source_backup_uri]).collect())
        }
        Intent::TakeBack(takeover) => {
            let own = view.backup.target.iter().map(|target| &target.uri);
            (admin.backup.new_takeover(&takeover.successor_id, ""), own.collect())
        }
    };
    uris.retain(|uri| !uri.is_empty());
    uris.dedup();
    let (replaced, mut is_stored, mut has_failed) = (&record.cluster_id, false, false);
    for uri in uris {
        let is_same = |it: &&UnwrittenTakeover| it.uri == *uri && it.record.iter().any(|it| it.cluster_id == *replaced);
        let earlier = view.backup.unwritten_takeovers.iter().find(is_same).cloned();
        // Otherwise the check of the source has just listed them, and a store that hangs must not be awaited twice.
        let must_list = is_forced || !view.is_held();
        let known = if must_list { successors(admin, replaced, uri).await.unwrap_or_default() } else { Vec::new() };
        notes.extend(known.iter().filter(|other| **other != record.successor_id).map(|other| {
            format!("cluster {other} has taken over from {replaced} too. Nothing here stops it, so stop it yourself")
        }));
        // A repeated command adds no second record.
        if !view.is_held() && known.contains(&record.successor_id) {
            is_stored = true;
            continue;
        }
        let unwritten = earlier.unwrap_or_else(|| UnwrittenTakeover { uri: uri.clone(), record: Some(record.clone()) });
        change(change::Kind::AddTakeover(unwritten.clone())).await?;
        let Err(rejection) = admin.backup.write_takeover(unwritten).await else {
            is_stored = true;
            continue;
        };
        has_failed = true;
        notes.push(format!(
            "the takeover is not recorded in {uri} yet: {}. The nodes keep trying. Until they succeed, make sure that \
             cluster {replaced} does not run",
            rejection.message
        ));
    }
    if !is_stored && !has_failed {
        notes.push(format!("no backups of cluster {replaced} were found, so no record can stop it. Stop it yourself"));
    }
    if is_stored && is_forced && view.is_held() {
        sleep(admin.backup.takeover_interval() * 3 / 2).await;
    }
    if let Intent::TakeBack(takeover) = intent {
        undo(admin, view, &takeover.successor_id, deadline).await?;
    }
    Ok(is_stored && !has_failed)
}

/// Returns the clusters that have taken over from the one with this id, oldest first.
pub(super) async fn successors(admin: &Admin, cluster_id: &str, uri: &str) -> anyhow::Result<Vec<String>> {
    let repository = admin.backup.repository_of(cluster_id, uri).map_err(|rejection| anyhow!(rejection.message))?;
    Ok(timeout(LIST_TIMEOUT, repository.takeovers()).await??.into_iter().map(|name| name.successor_id).collect())
}

/// Undoes the takeovers of one successor. An operator's hold takes their place, whose end begins a grace period.
async fn undo(admin: &Admin, view: &MetaView, successor_id: &str, deadline: Instant) -> Result<()> {
    admin.meta.call(meta_call::Kind::Hold(Hold::default()), deadline).await?;
    for takeover in view.takeovers.iter() {
        if takeover.successor_id != successor_id {
            continue;
        }
        admin.meta.call(backup::call(change::Kind::UndoTakeover(takeover.id.clone())), deadline).await?;
        if let Some(Ok(repository)) = view.backup.target.as_ref().map(|target| admin.backup.repository(target)) {
            // Best effort: the store may forbid deletions, and the metadata already overrules the record.
            drop(timeout(LIST_TIMEOUT, repository.delete_takeover(takeover)).await);
        }
    }
    admin.meta.view().replaced_by().map_or(Ok(()), |other| {
        let reason = format!("cluster {} has taken over too; repeat the command with that id", other.successor_id);
        Err(reply::failed_precondition(reason))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(view: &MetaView, take_over: &str, force: bool) -> String {
        let request = ResumeClusterRequest { take_over: take_over.into(), force, ..ResumeClusterRequest::default() };
        intent(view, &request).map_or_else(|rejection| rejection.message, |intent| format!("{intent:?}"))
    }

    #[test]
    fn only_naming_the_source_of_a_real_restore_takes_over() {
        let mut view = MetaView::default();
        assert!(outcome(&view, "a", true).contains("check --address"));
        view.cluster.restore = Some(Restore { source_cluster_id: "a".into(), ..Restore::default() });
        assert!(outcome(&view, "", false).contains("pass --take-over a,"));
        assert_eq!(outcome(&view, "", true), "None");
        assert!(outcome(&view, "b", true).contains("cannot take over from another"));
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
}
