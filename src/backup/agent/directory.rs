//! Guards a destination that is a directory. Unlike a bucket, one path can name a different place on each node, as when
//! nodes join a single node that backs up to its own disk. A directory may also be on storage that cannot last.
//!
//! # Contract
//! The cluster's directory has a *marker* file, which is named after the family of clusters (`crate::owner_log`). A
//! node stores backups only where it finds the marker, and such a node is a *holder*. Only the meta group's leader
//! creates a marker, and only if no member has one: in a new destination, or in one that was emptied. Once a restore
//! point is stored, every member must have confirmed that, because a member that is down may be the only holder. If only
//! some members were holders, the leader must also be one of those, so that backups never move to another disk unasked.

use std::time::Duration;

use bristlecone_base::members::name_nodes;
use bristlecone_base::platform::mounts::Verdict;
use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::metadata::backup::directory_holders;
use bristlecone_objects::{self as objects, BlobUri, Scheme, Store};
use bristlecone_proto::backup::ProbeDestination;
use bristlecone_runtime::tick;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout};

use super::BackupAgent;
use super::destination::Access;
use crate::Error;

const MARKER_TEXT: &[u8] = b"Bristlecone nodes store this cluster's backups only in a directory that has this file.\n";
/// How long the members may take to look for the marker.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a node judges the storage of its directory again, because mounts can change.
const JUDGE_INTERVAL: Duration = Duration::from_secs(60);

impl BackupAgent {
    /// Checks that this node may store the cluster's objects at `uri`, and creates the marker if that is due. Succeeds
    /// at once unless `uri` is a directory.
    ///
    /// # Errors
    /// [`Error::Refused`] if this node is not a holder, or [`Error::Store`] if it cannot use the directory.
    pub(crate) fn require_directory<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let Some(store) = self.unmarked_directory(uri).await? else {
                return Ok(());
            };
            if !self.ctx.meta.group().leadership().borrow().is_local {
                return Err(refused(format!("{uri} does not have this cluster's backups")));
            }

            let access = self.refuse_if_held_elsewhere(uri).await?;
            let view = self.ctx.meta.view();
            let holders = directory_holders(&view.backup);
            if is_destination(&view, uri) && !holders.is_empty() && !holders.contains(&self.ctx.me) {
                return Err(refused(format!(
                    "{uri} had this cluster's backups only on {}, and no member has them now; bring that directory \
                     back on any node, or choose another destination",
                    name_nodes(holders)
                )));
            }

            let unknown: Vec<u64> = access.silent.keys().chain(access.unable.keys()).copied().collect();
            if has_point(&view) && !unknown.is_empty() {
                return Err(refused(format!(
                    "{uri} does not have this cluster's backups, and {} may have them but cannot confirm that; repair \
                     or remove what is down, or choose another destination",
                    name_nodes(&unknown)
                )));
            }
            Ok(store.put(&marker_key(&view), Bytes::from_static(MARKER_TEXT)).await?)
        })
    }

    /// Checks that `uri` is not a directory that has the cluster's backups only on other nodes. An operator's command
    /// needs no more than this, because it may come before any marker is created.
    ///
    /// # Errors
    /// [`Error::Refused`], which names the holders, or [`Error::Store`] if this node cannot use the directory.
    pub fn check_not_held_elsewhere<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            if self.unmarked_directory(uri).await?.is_some() {
                self.refuse_if_held_elsewhere(uri).await?;
            }
            Ok(())
        })
    }

    /// Returns whether `uri` is the destination, and this node is known not to be among its holders.
    pub(super) async fn is_known_outsider(&self, uri: &str) -> bool {
        let view = self.ctx.meta.view();
        let holders = directory_holders(&view.backup);
        if !is_destination(&view, uri) || holders.is_empty() || holders.contains(&self.ctx.me) {
            return false;
        }
        // The list is out of date if the directory has been mounted since.
        !matches!(self.unmarked_directory(uri).await, Ok(None))
    }

    /// Returns the marker that a node must find at `uri`, or an empty string unless that is the current directory.
    pub(super) fn expected_marker(&self, uri: &str) -> String {
        let view = self.ctx.meta.view();
        if is_destination(&view, uri) && is_directory(uri) {
            marker_key(&view)
        } else {
            String::new()
        }
    }

    /// Judges whether the objects at `uri` can last. A store that fails is left to the checks of access.
    pub(super) async fn judge_storage(&self, uri: &str) -> Verdict {
        let Ok(store) = self.open_store(uri) else {
            return Verdict::Fine;
        };
        let verdict = store.judge_storage(self.ctx.data_dir.as_deref()).await;
        verdict.unwrap_or(Verdict::Fine)
    }

    /// Keeps this node's report on the storage of the destination current. Runs until the node stops.
    pub(crate) async fn watch_storage(&self) {
        let mut views = self.ctx.meta.watch();
        let directory_of = |view: &MetaView| {
            let uri = &view.backup.target.as_ref()?.uri;
            is_directory(uri).then(|| uri.clone())
        };
        while views.wait_for(|view| directory_of(view).is_some()).await.is_ok() {
            let Some(uri) = directory_of(&self.ctx.meta.view()) else {
                continue;
            };
            let mut problem = String::new();
            if let Some(text) = self.judge_storage(&uri).await.problem()
                && matches!(self.unmarked_directory(&uri).await, Ok(None))
            {
                problem = format!("{uri} {text}");
            }
            *self.storage_problem.lock() = problem;

            // The first restore point means that the marker exists, so look again then.
            let had_point = has_point(&self.ctx.meta.view());
            let change = views.wait_for(|view| !is_destination(view, &uri) || has_point(view) != had_point);
            tokio::select! {
                biased;
                () = async { drop(change.await) } => self.storage_problem.lock().clear(),
                () = tick(JUDGE_INTERVAL) => {}
            }
        }
    }

    /// Returns the store at `uri` if it is a directory in which this node does not find the marker.
    pub(super) async fn unmarked_directory(&self, uri: &str) -> Result<Option<Store>, Error> {
        if !is_directory(uri) {
            return Ok(None);
        }
        let store = self.ctx.blobs.open(&uri.parse::<BlobUri>()?)?;
        let marker = marker_key(&self.ctx.meta.view());
        let found = timeout(SEARCH_TIMEOUT, store.get(&marker)).await;
        match found.map_err(|_| crate::owner_log::timed_out())? {
            Ok(_) => Ok(None),
            Err(objects::Error::NotFound(_)) => Ok(Some(store)),
            Err(error) => Err(error.into()),
        }
    }

    /// Asks all members for the marker, and fails if only others have it.
    async fn refuse_if_held_elsewhere(&self, uri: &str) -> Result<Access, Error> {
        let probe = ProbeDestination {
            uri: uri.to_owned(),
            marker: String::new(),
            directory_marker: marker_key(&self.ctx.meta.view()),
        };
        let access = self.ask_to_probe(probe, Instant::now() + SEARCH_TIMEOUT).await;
        // The marker of a shared directory may have been created during the search.
        if access.able.is_empty() || self.unmarked_directory(uri).await?.is_none() {
            return Ok(access);
        }
        Err(refused(format!(
            "{uri} has this cluster's backups only on {}, and not on node {}; send commands that need them there",
            name_nodes(access.able.keys()),
            self.ctx.me
        )))
    }
}

/// Returns whether `uri` names a directory.
pub(crate) fn is_directory(uri: &str) -> bool {
    uri.parse::<BlobUri>().is_ok_and(|uri| uri.scheme() == Scheme::File)
}

/// Returns whether the cluster backs up to `uri`.
pub(super) fn is_destination(view: &MetaView, uri: &str) -> bool {
    view.backup.target.as_ref().is_some_and(|target| target.uri == uri)
}

fn has_point(view: &MetaView) -> bool {
    view.backup
        .progress
        .as_ref()
        .is_some_and(|stored| stored.point.is_some())
}

fn marker_key(view: &MetaView) -> String {
    let family_id = match view.ownership() {
        Some(known) if !known.family_id.is_empty() => &known.family_id,
        _ => &view.cluster.cluster_id,
    };
    format!("{family_id}.marker")
}

fn refused(reason: String) -> Error {
    Error::Refused(objects::Error::Invalid(reason))
}
