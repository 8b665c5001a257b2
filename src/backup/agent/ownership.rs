//! Keeps this node in step with the owner log (`crate::owner_log`), and keeps the log beside the cluster's backups.
//!
//! # Contract
//! Each node reads the log on its own, and tells its peers what it finds. So stopping a cluster needs no quorum, and
//! works even if only one node can reach the store. An unreachable store or an invalid entry never holds a node.
//!
//! Only a running cluster appends in the background, and only run entries for itself: the first one, the one that
//! `--without-bucket` has left out, and one for each change of the destination or the key. A clone has no log.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::members::ask_members;
use bristlecone_engine::metadata::{MetaView, ownership};
use bristlecone_engine::routing::Result;
use bristlecone_proto::admin::BackupWarning;
use bristlecone_proto::admin::backup_warning::Kind;
use bristlecone_proto::backup::{OwnerEntry, Target, call};
use bristlecone_proto::record::Ownership;
use bristlecone_proto::reply;
use bristlecone_proto::time::nanos;
use bristlecone_runtime::{UnixNanos, tick};
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use super::BackupAgent;
use super::status::warning;
use crate::owner_log::{is_invalid_entry, is_unsupported, may_abandon, remedy_for_entry, run_entry, timed_out};
use crate::takeover::POLL_INTERVAL_MAX;
use crate::{Error, OwnerLog, format_time};

/// How often a node repeats what the metadata does not have yet. A peer may have just started or joined.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The log may be unreachable for this long without a warning, because stores have brief outages.
const FAILURE_TIME_MAX: Duration = Duration::from_secs(10);
/// A stop that no run entry has followed for this long raises an alert.
const STOP_TIME_MAX: UnixNanos = 120_000_000_000;

/// Why this node's last round of reading and maintaining the log failed.
#[derive(Debug, Clone)]
pub(super) struct LogFailure {
    since: Instant,
    reason: String,
    /// Set if an entry is to blame, and not the store.
    remedy: Option<&'static str>,
}

/// What a running cluster must do to its log.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Upkeep {
    /// Begin the log in this place, without an entry at an earlier one.
    Begin(Target),
    /// Append a run entry with this key.
    Append { key_id: String },
    /// Store the newest entry in the log's place, which does not have it.
    Copy,
    /// Append a run entry which says that the log continues in this place.
    Move(Target),
}

impl BackupAgent {
    /// Returns the access to owner logs.
    pub fn owner_log(&self) -> OwnerLog {
        OwnerLog {
            blobs: self.ctx.blobs.clone(),
            keys: self.ctx.keys.clone(),
            tasks: self.ctx.tasks.clone(),
            entropy: Arc::clone(&self.ctx.entropy),
        }
    }

    /// Reads the new entries of this cluster's log, if it has one, and adds them to this node's view. Returns whether
    /// the newest entry is stored in the log's place.
    ///
    /// # Errors
    /// As for [`OwnerLog::catch_up`].
    pub fn read_owner_log(&self) -> BoxFuture<'_, std::result::Result<bool, Error>> {
        Box::pin(async move {
            let view = self.ctx.meta.view();
            let Some(mut known) = view.ownership().filter(|known| !known.uri.is_empty()).cloned() else {
                return Ok(false);
            };
            let outcome = self.owner_log().catch_up(&mut known, &view.cluster.cluster_id).await;
            self.ctx.observer.see_ownership(known);
            outcome
        })
    }

    /// Like [`Self::read_owner_log`], for a caller that continues without the log. Returns why the log was not read
    /// within `limit`.
    pub async fn try_read_owner_log(&self, limit: Duration) -> Option<Error> {
        match timeout(limit, self.read_owner_log()).await {
            Ok(reading) => reading.err(),
            Err(_) => Some(timed_out()),
        }
    }

    /// Appends `entry` after `known` unless its number is taken, and adds the winner to this node's view.
    ///
    /// # Errors
    /// As for [`OwnerLog::append`] and [`Self::check_not_held_elsewhere`].
    pub async fn append_entry(&self, known: &Ownership, entry: OwnerEntry) -> std::result::Result<Ownership, Error> {
        self.check_not_held_elsewhere(&known.uri).await?;
        let view = self.ctx.meta.view();
        let after = self.owner_log().append(known, entry, &view.cluster.cluster_id).await?;
        self.ctx.observer.see_ownership(after.clone());
        Ok(after)
    }

    /// Checks that the log of this cluster could continue at `uri`.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if an unrelated cluster has its log there, or the store cannot be read.
    pub async fn check_log_place(&self, uri: &str) -> Result<()> {
        let view = self.ctx.meta.view();
        if view.is_clone()
            || view
                .ownership()
                .is_some_and(|known| known.uri == uri && known.number > 0)
        {
            return Ok(());
        }
        let family_id = view
            .ownership()
            .map_or(&view.cluster.cluster_id, |known| &known.family_id);
        match self.owner_log().owner_at(uri).await {
            Ok(Some(found)) if found.family_id != *family_id => Err(reply::failed_precondition(format!(
                "{uri} belongs to cluster {}. Each backup URI serves only one cluster and its successors; choose \
                 another one, such as a directory inside it",
                found.owner_id
            ))),
            Ok(_) => Ok(()),
            // The cluster's own earlier entries there may have a key that is no longer in use.
            Err(Error::Key(_)) if view.ownership().is_some_and(|known| known.number > 0) => Ok(()),
            Err(error) => Err(reply::failed_precondition(format!(
                "cannot tell whether {uri} belongs to another cluster: {error}"
            ))),
        }
    }

    /// Describes what is wrong with the owner log, as far as this node knows. An outage of the store is left out if
    /// `is_outage_reported`.
    pub(super) fn ownership_warnings(&self, is_outage_reported: bool) -> Vec<BackupWarning> {
        let view = self.ctx.meta.view();
        let Some(known) = view.ownership() else {
            return Vec::new();
        };
        let uri = &known.uri;
        let mut warnings = Vec::new();
        let failure = self.log_failure.lock().clone();
        if ownership::is_unrecorded(known) {
            let outlook = if failure.as_ref().is_some_and(|failure| failure.remedy.is_some()) {
                "That lasts until the nodes can use every entry of the log; see owner-log-invalid"
            } else {
                "The nodes keep trying"
            };
            let text = format!(
                "takeover unfinished: this cluster runs, but the owner log in {uri} does not say so yet, and another \
                 cluster may run the same workflows. {outlook}"
            );
            warnings.push(warning(Kind::TakeoverUnfinished, text));
        }
        if ownership::answers_stop(known, &view.cluster.cluster_id)
            && let Some(since) = known.stopped_since.as_ref().map(nanos)
            && self.ctx.clock.wall().abs_diff(since) > STOP_TIME_MAX.unsigned_abs()
        {
            let text = format!(
                "takeover stalled: this cluster was told to stop at {}, and no cluster has taken over",
                format_time(since)
            );
            warnings.push(warning(Kind::TakeoverStalled, text));
        }

        if let Some(LogFailure { since, reason, remedy }) = failure {
            let is_destination = view.backup.target.as_ref().is_some_and(|target| target.uri == *uri);
            if let Some(remedy) = remedy {
                let text = format!("owner log invalid: an entry in {uri} blocks every takeover: {reason}. {remedy}");
                warnings.push(warning(Kind::OwnerLogInvalid, text));
            } else if since.elapsed() >= FAILURE_TIME_MAX && !(is_outage_reported && is_destination) {
                let text = format!("takeover check failing: cannot use the owner log in {uri}: {reason}");
                warnings.push(warning(Kind::TakeoverCheckFailing, text));
            }
        }
        warnings
    }

    /// Returns whether this node has been unable to use the log for more than a brief outage.
    pub(crate) fn is_owner_log_failing(&self) -> bool {
        let failure = self.log_failure.lock();
        failure
            .as_ref()
            .is_some_and(|failure| failure.since.elapsed() >= FAILURE_TIME_MAX)
    }

    /// Follows the log and answers its stops, until the node stops.
    pub(crate) fn follow_owner_log(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            tokio::join!(self.keep_reading(), self.keep_announcing(), self.keep_draining());
        })
    }

    async fn keep_reading(&self) {
        let mut views = self.ctx.meta.watch();
        let inputs = |view: &MetaView| (view.backup.target.clone(), view.ownership().cloned(), view.hold());
        let has_log = |view: &MetaView| {
            let has_place = view.backup.target.is_some() || view.ownership().is_some();
            has_place && view.is_initialized() && !view.is_clone()
        };
        while views.wait_for(|view| has_log(view)).await.is_ok() {
            let before = inputs(&self.ctx.meta.view());
            let interval = self.settings().point_interval().min(POLL_INTERVAL_MAX);
            let round = async {
                self.note_log_round(self.read_and_maintain().await);
                tick(interval).await;
            };
            // A change ends the round, so that a store that hangs does not delay the work in another.
            tokio::select! {
                biased;
                () = round => {}
                () = async { drop(views.wait_for(|view| inputs(view) != before).await) } => {}
            }
        }
    }

    async fn read_and_maintain(&self) -> std::result::Result<(), Error> {
        let has_key = self.ctx.keys.is_some();
        let view = self.ctx.meta.view();
        let cluster_id = &view.cluster.cluster_id;
        // The nodes that have the directory follow the log, and tell this one what they find.
        if let Some(known) = view.ownership()
            && self.is_known_outsider(&known.uri).await
        {
            return Ok(());
        }
        let reading = self.read_owner_log().await;
        let is_stored = reading.as_ref().is_ok_and(|is_stored| *is_stored);
        let Some(work) = upkeep(&view, is_stored, has_key) else {
            return reading.map(drop);
        };
        let first = ownership::initial(cluster_id, "", "");
        let known = view.ownership().unwrap_or(&first);
        let unreadable = match reading {
            Err(error) if after_failure(known, &work, &error, is_stored).is_none() => return Err(error),
            reading => reading.err(),
        };

        // Outdated metadata would move the log back to the previous destination.
        if self.ctx.meta.catch_up().await.is_err() {
            return Ok(());
        }
        let current = self.ctx.meta.view();
        if current.ownership() != view.ownership() || upkeep(&current, is_stored, has_key).as_ref() != Some(&work) {
            return Ok(());
        }

        let outcome = match unreadable {
            Some(error) => Err(error),
            None if is_stored || matches!(work, Upkeep::Begin(_)) => {
                self.carry_out(known, cluster_id, work.clone()).await
            }
            // A directory without the newest entry may not be the cluster's. The work is then left to other nodes.
            None => match self.require_directory(&known.uri).await {
                Ok(()) => self.carry_out(known, cluster_id, work.clone()).await,
                Err(Error::Refused(_)) => Ok(()),
                Err(error) => Err(error),
            },
        };
        let Err(error) = outcome else { return Ok(()) };
        match after_failure(known, &work, &error, is_stored) {
            Some(instead) => self.carry_out(known, cluster_id, instead).await,
            // Such a store is for backups only, as `backup schedule` has said, and nothing in it could stop a cluster.
            None if is_unsupported(&error) && !is_stored => Ok(()),
            None => Err(error),
        }
    }

    async fn carry_out(&self, known: &Ownership, cluster_id: &str, work: Upkeep) -> std::result::Result<(), Error> {
        let mut entry = run_entry(known, cluster_id, self.ctx.clock.wall());
        match work {
            Upkeep::Begin(Target { uri, key_id }) => {
                let begun = ownership::relocated(known, cluster_id, &uri, &key_id);
                // The next round repeats this if it fails.
                let deadline = Instant::now() + COMMIT_TIMEOUT;
                drop(self.ctx.meta.call(ownership::call(begun), deadline).await);
                return Ok(());
            }
            Upkeep::Append { key_id } => entry.key_id = key_id,
            Upkeep::Copy => entry.number = known.number,
            Upkeep::Move(Target { uri, key_id }) => {
                entry.moved_to = uri;
                entry.key_id = key_id;
            }
        }
        self.append_entry(known, entry).await.map(drop)
    }

    fn note_log_round(&self, outcome: std::result::Result<(), Error>) {
        let mut failure = self.log_failure.lock();
        let Err(error) = outcome else {
            *failure = None;
            return;
        };
        if failure.is_none() {
            tracing::warn!(%error, "cannot use the owner log; will retry");
        }
        let since = failure.as_ref().map_or_else(Instant::now, |failure| failure.since);
        *failure = Some(LogFailure {
            since,
            reason: error.to_string(),
            remedy: is_invalid_entry(&error).then(|| remedy_for_entry(&error)),
        });
    }

    /// Passes what only this node knows to its peers and to the metadata. Recording a run entry lets the cluster run.
    async fn keep_announcing(&self) {
        let mut views = self.ctx.meta.watch();
        while views
            .wait_for(|view| view.uncommitted_ownership().is_some())
            .await
            .is_ok()
        {
            let Some(seen) = self.ctx.meta.view().uncommitted_ownership().cloned() else {
                continue;
            };
            let next = Instant::now() + ANNOUNCE_INTERVAL;
            let tell = |node| self.ask(node, call::Kind::Ownership(Box::new(seen.clone())), next);
            let commit = self
                .ctx
                .meta
                .call(ownership::call(seen.clone()), Instant::now() + COMMIT_TIMEOUT);
            drop(tokio::join!(ask_members(self.members(), tell), commit));

            let has_changed = views.wait_for(|view| view.uncommitted_ownership() != Some(&seen));
            drop(timeout(ANNOUNCE_INTERVAL, has_changed).await);
        }
    }
}

/// Returns what the cluster must do to its log. `is_stored` says whether the log's place has the newest entry, and
/// `has_key` whether this node has any backup key.
fn upkeep(view: &MetaView, is_stored: bool, has_key: bool) -> Option<Upkeep> {
    let target = view.backup.target.as_ref();
    let Some(known) = view.ownership().filter(|known| !known.uri.is_empty()) else {
        let is_restored = view
            .cluster
            .restore
            .as_ref()
            .is_some_and(|restore| restore.resumed.is_none());
        return if is_restored {
            None
        } else {
            target.cloned().map(Upkeep::Begin)
        };
    };
    if ownership::hold(known, &view.cluster.cluster_id).is_some() {
        return None;
    }

    let key_id = target.map_or(&known.key_id, |target| &target.key_id).clone();
    let elsewhere = target.filter(|target| target.uri != known.uri).cloned();
    // A node with a key cannot write an unsealed entry, so it leaves the end of encryption to the nodes without one.
    let has_new_key = key_id != known.key_id && !(key_id.is_empty() && has_key);
    match elsewhere {
        _ if ownership::is_unrecorded(known) => Some(Upkeep::Append { key_id }),
        // Also before the first entry, which another node may be writing to the old place.
        Some(target) => Some(Upkeep::Move(target)),
        None if known.number == 0 || has_new_key => Some(Upkeep::Append { key_id }),
        None => (!is_stored).then_some(Upkeep::Copy),
    }
}

/// Returns what the cluster does instead of `work`, if `error` shows that the log's place cannot stop any cluster.
fn after_failure(known: &Ownership, work: &Upkeep, error: &Error, is_stored: bool) -> Option<Upkeep> {
    match work {
        _ if is_stored => None,
        Upkeep::Move(target) if may_abandon(known, error) => Some(Upkeep::Begin(target.clone())),
        // The entry that `--without-bucket` has left out can never be stored, so stop waiting for it.
        Upkeep::Append { key_id } if ownership::is_unrecorded(known) && is_unsupported(error) => {
            Some(Upkeep::Begin(Target {
                uri: known.uri.clone(),
                key_id: key_id.clone(),
            }))
        }
        Upkeep::Begin(_) | Upkeep::Append { .. } | Upkeep::Copy | Upkeep::Move(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_objects as objects;
    use bristlecone_proto::backup::State;

    use super::*;

    fn target(uri: &str, key_id: &str) -> Target {
        Target {
            uri: uri.into(),
            key_id: key_id.into(),
        }
    }

    /// Returns the view of cluster a, which backs up to `to`.
    fn view(known: Option<Ownership>, to: Target) -> MetaView {
        let mut view = MetaView::default();
        view.cluster.cluster_id = "a".into();
        view.cluster.ownership = known.map(Box::new);
        view.backup = Arc::new(State {
            target: Some(to),
            ..State::default()
        });
        view
    }

    #[test]
    fn a_place_is_left_without_an_entry_only_if_it_cannot_stop_the_cluster() {
        let first = ownership::initial("a", "here", "");
        let there = target("there", "");
        let moving = Upkeep::Move(there.clone());
        let work = upkeep(&view(Some(first.clone()), there.clone()), false, false);
        assert_eq!(work.as_ref(), Some(&moving));

        let outage = Error::Store(objects::Error::Unavailable(String::new()));
        let denied = Error::Store(objects::Error::Denied(String::new()));
        let unsupported = Error::Store(objects::Error::Unsupported(String::new()));
        let later = Ownership {
            number: 3,
            ..first.clone()
        };
        let begin = Some(Upkeep::Begin(there));
        assert_eq!(after_failure(&first, &moving, &outage, false), None);
        assert_eq!(after_failure(&first, &moving, &denied, false), begin);
        assert_eq!(after_failure(&later, &moving, &denied, false), None);
        assert_eq!(after_failure(&later, &moving, &unsupported, false), begin);
        assert_eq!(after_failure(&later, &moving, &unsupported, true), None);

        let unrecorded = ownership::without_bucket(&first, "b");
        let append = Upkeep::Append { key_id: String::new() };
        let stay = Some(Upkeep::Begin(target("here", "")));
        assert_eq!(after_failure(&unrecorded, &append, &unsupported, false), stay);
        assert_eq!(after_failure(&unrecorded, &append, &outage, false), None);
    }

    #[test]
    fn the_log_follows_the_destination_and_the_key_of_a_running_cluster() {
        let known = |owner_id| Ownership {
            number: 3,
            ..ownership::initial(owner_id, "here", "old")
        };
        let work = |known, to, is_stored| upkeep(&view(known, to), is_stored, true);
        let here = target("here", "old");
        let there = target("there", "old");
        let append = |key_id: &str| Some(Upkeep::Append { key_id: key_id.into() });

        assert_eq!(work(None, here.clone(), false), Some(Upkeep::Begin(here.clone())));
        assert_eq!(work(Some(known("a")), here.clone(), true), None);
        assert_eq!(work(Some(known("a")), here.clone(), false), Some(Upkeep::Copy));
        assert_eq!(work(Some(known("a")), target("here", "new"), true), append("new"));
        assert_eq!(
            work(Some(known("a")), there.clone(), true),
            Some(Upkeep::Move(there.clone()))
        );
        assert_eq!(work(Some(known("b")), there, false), None);
        assert_eq!(
            work(Some(ownership::without_bucket(&known("b"), "a")), here, true),
            append("old")
        );
    }
}
