//! Checks from every member that a backup destination is usable. `backup run` and `backup schedule` do this before they
//! store the destination in the metadata, and the coordinator repeats it when uploads fail.
//!
//! # Contract
//! At a new destination, each member must be able to list, write and read, and must see an object that this node wrote.
//! A member that is down only causes a note to the operator, because a degraded cluster needs its backups most. The
//! same applies to a member that has lost access to the destination that is already in use. A store without
//! atomic conditional writes also causes only a note, because takeovers need them, and backups do not.
//!
//! A new directory that cannot last is refused before anything is written to it. Members that do not have the directory
//! that is already in use (`directory.rs`) write nothing, and do not count against those that have it.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_base::members::{Responses, ask_members, name_nodes};
use bristlecone_base::platform::mounts::Verdict;
use bristlecone_engine::routing::Result;
use bristlecone_engine::routing::errors::unavailable;
use bristlecone_objects as objects;
use bristlecone_objects::{BlobUri, Scheme};
use bristlecone_proto::Required;
use bristlecone_proto::backup::{NodeReport, ProbeDestination, Target, call};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout, timeout_at};

use super::BackupAgent;
use super::status::{current_key, describe_keys};

const UNENCRYPTED: &str = "backups are not encrypted, and they contain all payloads and the key that signs task \
                           tokens; start the nodes with --backup-key-file to encrypt them";

/// The longest wait for each check of the current destination, when only its schedule changes.
const RESCHEDULE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The intended use of a destination, which decides the checks that it must pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A single backup.
    Run,
    /// A schedule. The current destination may fail its check: if it is full, the operator must still be able to free
    /// space with a shorter `--keep`.
    Schedule {
        /// The nodes need permission to delete.
        prunes: bool,
    },
}

/// The result of a node's successful check of a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probed {
    Usable,
    /// The destination is a directory, and this node does not find the cluster's backups in it.
    Outsider,
}

/// The members' access to a destination.
#[derive(Debug, Default)]
pub struct Access {
    /// The reports of the members that can use the destination.
    pub able: BTreeMap<u64, NodeReport>,
    /// The members that cannot, each with a reason that names the member.
    pub unable: BTreeMap<u64, Rejection>,
    /// The reports of the members that do not find the cluster's backups in the current directory.
    pub outsiders: BTreeMap<u64, NodeReport>,
    /// Why the other members did not respond.
    pub silent: BTreeMap<u64, String>,
    /// Why this node may not delete objects.
    cannot_delete: Option<objects::Error>,
}

impl BackupAgent {
    /// Checks `destination`, or the current one if it is empty. Returns the target, and notes for the operator.
    ///
    /// # Errors
    /// - `INVALID_ARGUMENT`: the URI is malformed or missing.
    /// - `FAILED_PRECONDITION`: a member cannot use the destination, it is a directory that cannot last, the members
    ///   have different keys, or the feature level is too low.
    /// - `UNAVAILABLE`: the metadata has no leader, or the check timed out.
    pub fn check_destination<'a>(
        &'a self,
        destination: &'a str,
        purpose: Purpose,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(Target, Vec<String>)>> {
        Box::pin(async move {
            self.ctx.meta.catch_up().await?;
            let view = self.ctx.meta.view();
            let uri = match (destination, &view.backup.target) {
                ("", Some(current)) => current.uri.clone(),
                ("", None) => {
                    return Err(reply::invalid_argument(
                        "the cluster has no backup destination; pass --to URI",
                    ));
                }
                (given, _) => given
                    .parse::<BlobUri>()
                    .map_err(|e| reply::invalid_argument(e.to_string()))?
                    .to_string(),
            };

            if view.is_isolated()
                && let Some(latest) = &view.cluster.restore
            {
                for restore in latest.earlier.iter().chain([latest]) {
                    self.require_no_backups_of(&restore.source_cluster_id, &uri).await?;
                }
            }

            let is_current = view.backup.target.as_ref().is_some_and(|current| current.uri == uri);
            let storage_note = match self.judge_storage(&uri).await {
                Verdict::Fine => None,
                Verdict::Refuse(text) if !is_current => {
                    return Err(reply::failed_precondition(format!(
                        "cannot back up there: {uri} {text}"
                    )));
                }
                Verdict::Note(text) | Verdict::Warn(text) | Verdict::Refuse(text) => Some(format!("{uri} {text}")),
            };

            let rescheduled = if is_current && purpose != Purpose::Run {
                view.backup.target.as_ref()
            } else {
                None
            };
            let limit = || {
                if rescheduled.is_some() {
                    deadline.min(Instant::now() + RESCHEDULE_CHECK_TIMEOUT)
                } else {
                    deadline
                }
            };
            let access = match self.probe_members(&uri, limit()).await {
                Err(_) if is_current => self.check_members_separately(&uri, limit()).await,
                access => access?,
            };
            if let Some(current) = rescheduled
                && access.is_outnumbered()
            {
                let failures = access
                    .unable
                    .values()
                    .take(1)
                    .map(|rejection| format!("backups are failing on {}", rejection.message));
                return Ok((current.clone(), failures.collect()));
            }

            let mut notes = access.accept(is_current, purpose == Purpose::Schedule { prunes: true })?;
            let is_outsider = access.outsiders.contains_key(&self.ctx.me);
            if is_outsider && !access.able.is_empty() && purpose == (Purpose::Schedule { prunes: true }) {
                return Err(reply::failed_precondition(format!(
                    "this node does not have the backups in {uri}, so it cannot tell what --keep would delete; send \
                     the command to {}",
                    name_nodes(access.able.keys())
                )));
            }
            notes.extend(storage_note);
            let mut reports = access.able;
            reports.extend(access.outsiders);
            let key_id = reports.values().next().map_or_default(current_key).to_string();
            if reports.values().any(|report| current_key(report) != key_id) {
                return Err(reply::failed_precondition(format!(
                    "the nodes have different backup keys ({}); start all of them with the same --backup-key-file",
                    describe_keys(&reports)
                )));
            }
            notes.extend(key_id.is_empty().then(|| UNENCRYPTED.to_string()));
            if purpose != Purpose::Run && !is_outsider {
                notes.extend(self.check_conditional_writes(&uri, limit()).await);
            }
            if let Some(former) = &view.backup.target
                && !is_current
            {
                notes.push(format!(
                    "new writes have no backup until the first base is stored in {uri}; keep the backups in {} until \
                     `bristlecone backup status` has no warning. If that location is gone, run `bristlecone backup \
                     schedule --without-bucket`",
                    former.uri
                ));
            }
            Ok((Target { uri, key_id }, notes))
        })
    }

    /// Checks which members can use the current destination, without a probe object for them to find.
    async fn check_members_separately(&self, uri: &str, deadline: Instant) -> Access {
        let access = self.check_access(uri, "", deadline).await;
        let are_all_outsiders = access.able.is_empty() && access.unable.is_empty() && access.silent.is_empty();
        if !are_all_outsiders {
            return access;
        }

        // The directory is new, emptied or unmounted everywhere, so what matters is whether it can be written.
        let probe = ProbeDestination {
            uri: uri.to_string(),
            ..ProbeDestination::default()
        };
        self.ask_to_probe(probe, deadline).await
    }

    /// Returns a note for the operator unless the store passes the test that takeovers rely on. Backups do not need it.
    async fn check_conditional_writes(&self, uri: &str, deadline: Instant) -> Option<String> {
        let store = self.open_store(uri).ok()?;
        // Leave half of the time to the caller, which has yet to store the schedule.
        let limit = deadline.saturating_duration_since(Instant::now()) / 2;
        let reason = match timeout(limit, store.check_create()).await {
            Ok(Ok(())) => return None,
            Ok(Err(objects::Error::Unsupported(defect))) => {
                return Some(format!(
                    "{defect}. Backups work, but this store cannot decide which cluster runs. So it cannot serve a \
                     standby, and a takeover after a restore needs --without-bucket"
                ));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it did not respond in time".to_string(),
        };
        Some(format!(
            "the store's conditional writes, which takeovers need, could not be tested: {reason}; repeat this command \
             to test them"
        ))
    }

    /// Fails if `uri` has backups of `original_id`, a cluster that this clone descends from.
    async fn require_no_backups_of(&self, original_id: &str, uri: &str) -> Result<()> {
        if original_id.is_empty() {
            return Ok(());
        }
        let dirs = self.open_store(uri)?.list_dirs(original_id).await.map_err(unusable)?;
        if dirs.is_empty() {
            return Ok(());
        }
        Err(reply::failed_precondition(format!(
            "this cluster is a clone, and {uri} has the original's backups; choose another destination"
        )))
    }

    /// Checks that this node can use a destination, and that it is the same one that the caller wrote to.
    pub(super) async fn probe(&self, probe: &ProbeDestination) -> Result<Probed> {
        let store = self.open_store(&probe.uri)?;
        if !probe.directory_marker.is_empty() {
            match store.get(&probe.directory_marker).await {
                Ok(_) => {}
                Err(objects::Error::NotFound(_)) => return Ok(Probed::Outsider),
                Err(error) => return Err(unusable(error)),
            }
        }
        if probe.marker.is_empty() {
            return store.probe().await.map(|()| Probed::Usable).map_err(unusable);
        }
        match store.get(&probe.marker).await {
            Ok(_) => store.probe().await.map(|()| Probed::Usable).map_err(unusable),
            Err(objects::Error::NotFound(_)) => Err(reply::failed_precondition(format!(
                "it does not see the files that another node writes to {}. Every node stores a part of each backup, so \
                 {}",
                probe.uri,
                if store.uri().scheme() == Scheme::File {
                    "the directory must be shared storage, such as NFS, at the same path on all nodes"
                } else {
                    "all nodes need the same endpoint and account"
                }
            ))),
            Err(error) => Err(unusable(error)),
        }
    }

    /// Checks which members can use the same destination as this node.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if this node cannot use the destination, or `UNAVAILABLE` if the destination does not
    /// respond.
    pub async fn probe_members(&self, uri: &str, deadline: Instant) -> Result<Access> {
        let store = self.open_store(uri)?;
        let marker = format!("probe-{:032x}", self.ctx.entropy.next());
        // Probe the store before writing the marker, because some servers report a write to a missing bucket as a
        // permission error.
        let write = async {
            if !self.expected_marker(uri).is_empty() {
                self.require_directory(uri).await.map_err(unusable)?;
            }
            store.probe().await.map_err(unusable)?;
            store.put(&marker, Bytes::from_static(b"probe")).await.map_err(unusable)
        };
        let written = timeout_at(deadline, write).await;
        written.map_err(|_| unavailable(&format!("{uri} did not respond in time")))??;
        let access = self.check_access(uri, &marker, deadline).await;
        let cannot_delete = match timeout_at(deadline, store.delete(&marker)).await {
            Ok(Ok(()) | Err(objects::Error::Unavailable(_))) | Err(_) => None,
            Ok(Err(error)) => Some(error),
        };
        Ok(Access {
            cannot_delete,
            ..access
        })
    }

    /// Checks which members can use a destination, and see the object `marker` in it unless that is empty.
    pub async fn check_access(&self, uri: &str, marker: &str, deadline: Instant) -> Access {
        let probe = ProbeDestination {
            uri: uri.to_string(),
            marker: marker.to_string(),
            directory_marker: self.expected_marker(uri),
        };
        self.ask_to_probe(probe, deadline).await
    }

    /// Sends `probe` to every member.
    pub(super) async fn ask_to_probe(&self, probe: ProbeDestination, deadline: Instant) -> Access {
        let probe = call::Kind::ProbeDestination(probe);
        let Responses { by_node, silent } =
            ask_members(self.members(), |node| self.ask(node, probe.clone(), deadline)).await;

        let mut access = Access::default();
        for (node, reply) in by_node {
            match reply.report.required("Reply.report") {
                Ok(report) if reply.is_outsider => {
                    access.outsiders.insert(node, report);
                }
                Ok(report) => {
                    access.able.insert(node, report);
                }
                Err(missing) => {
                    let rejection = reply::plain(reply::code::INTERNAL, format!("node {node}: {missing}"));
                    access.unable.insert(node, rejection);
                }
            }
        }
        for (node, rejection) in silent {
            if rejection.code == reply::code::UNAVAILABLE && node != self.ctx.me {
                access.silent.insert(node, rejection.message);
            } else {
                access.unable.insert(node, rejection);
            }
        }
        access
    }
}

impl Access {
    /// Returns notes for the operator, or the reason to reject the destination.
    fn accept(&self, is_current: bool, prunes: bool) -> Result<Vec<String>> {
        if (!is_current || self.is_outnumbered())
            && let Some(rejection) = self.unable.values().next()
        {
            return Err(rejection.clone());
        }
        if prunes && let Some(error) = &self.cannot_delete {
            return Err(reply::failed_precondition(format!(
                "--keep needs permission to delete: {error}. If the store protects only new objects, and allows \
                 deleting them later, pass --force"
            )));
        }
        let silent = self
            .silent
            .values()
            .map(|reason| format!("the destination was not checked from {reason}"));
        let unable = self
            .unable
            .values()
            .map(|rejection| format!("other replicas upload in place of {}", rejection.message));
        let kept = self.cannot_delete.iter().map(|_| {
            "the nodes may not delete new objects from the destination, so small test objects remain there".to_string()
        });
        Ok(silent.chain(unable).chain(kept).collect())
    }

    /// Returns whether most members failed. The members that succeeded may then be the ones that write to the wrong
    /// place.
    pub fn is_outnumbered(&self) -> bool {
        self.unable.len() > self.able.len()
    }
}

fn unusable(error: impl std::fmt::Display) -> Rejection {
    reply::failed_precondition(format!("cannot use the backup destination: {error}"))
}
