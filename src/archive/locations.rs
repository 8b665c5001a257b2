//! Decides which URIs a namespace may archive to, and checks that all members can use them.
//!
//! The API calls [`ArchiveLocations::prepare`] when a namespace enables archival, and the archiver and the readers call
//! [`ArchiveLocations::open`].
//!
//! # Contract
//! A namespace writes and reads only below `<URI>/<namespace id>`. The namespace's admin chooses the URI, but the node
//! accesses it with the node's own credentials. The URI must therefore lie within a prefix that the operator allows,
//! and outside the archives of other namespaces.
//!
//! A `file://` directory must be shared by all nodes. It gets a *marker* file for each namespace once all responding
//! members have proved that they see the directory, and a node archives only if it finds the marker. A node that joins
//! later without the shared storage, or loses its mount, therefore keeps its runs instead of archiving them where no
//! other node can read them.
//!
//! Likewise, a node without a key keeps its runs once any node of the cluster has archived with one.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::members::{Responses, ask_members, name_nodes};
use bristlecone_base::memory::Tenant;
use bristlecone_base::platform::mounts::Verdict;
use bristlecone_engine::routing::errors::{reason_of, unavailable};
use bristlecone_engine::routing::{Result, Router, new_id};
use bristlecone_machine::ArchiveParts;
use bristlecone_objects as objects;
use bristlecone_objects::{BlobUri, Keys, Scheme, Store, Stores};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::{CheckArchive, Done, request, response};
use bristlecone_proto::reply;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::{Entropy, tick};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The name of the default directory, which is next to the data directory.
const DEFAULT_DIRECTORY: &str = "bristlecone-archive";
/// A check ends this long before the caller's deadline, so that the caller learns why it failed.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// How long a check waits for another member.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between attempts to reach the default URI after a start.
const PROBE_RETRY: RetryPolicy = RetryPolicy::constant("archive_probe", Duration::from_secs(5));
/// How often a node judges the storage of the directories that are in use.
const JUDGE_INTERVAL: Duration = Duration::from_secs(60);
/// The most directories that are judged each time.
const JUDGED_MAX: usize = 64;
const MISSING_KEY: &str =
    "this cluster encrypts its archives, but the node has no key; restart it with --archival-key-file";
const MARKER_TEXT: &[u8] = b"Bristlecone nodes archive this namespace only to a directory that has this file.\n";

/// A node's settings for archival.
#[derive(Debug, Clone, Default)]
pub struct ArchivalOptions {
    /// The URI of namespaces that enable archival without one. `None` selects a directory next to the data directory.
    pub default_uri: Option<BlobUri>,
    /// The prefixes that namespaces may use in addition to the default URI.
    pub allowed: Vec<BlobUri>,
    /// Whether namespaces may use any directory. For development.
    pub allows_any_directory: bool,
    /// The parts (history, visibility record) that a namespace archives if its registration sets no state.
    pub default_parts: ArchiveParts,
    /// The keys that encrypt all archives.
    pub keys: Option<Keys>,
}

/// The places to which this cluster may archive.
#[derive(Debug)]
pub struct ArchiveLocations {
    options: ArchivalOptions,
    /// `None` if no URI is configured and the default directory has no valid URI.
    default_uri: Option<BlobUri>,
    data_dir: Option<PathBuf>,
    stores: Stores,
    router: Router,
    entropy: Arc<dyn Entropy>,
    /// Why the configured default URI cannot be used; empty if it can.
    problem: Mutex<String>,
    /// Why a directory that is in use cannot last; empty if nothing is known against any.
    storage_problem: Mutex<String>,
    /// Has a receiver for each round of uploads that began since the last [`ArchiveLocations::wait_for_uploads`].
    uploads: Mutex<watch::Sender<()>>,
}

impl ArchiveLocations {
    /// Creates the locations of a node. `data_dir` is `None` for an in-memory node.
    pub fn new(
        options: ArchivalOptions,
        data_dir: Option<&Path>,
        stores: Stores,
        router: Router,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        let default_uri = options.default_uri.clone().or_else(|| default_directory(data_dir));
        let data_dir = data_dir.map(Path::to_path_buf);
        Self {
            options,
            default_uri,
            data_dir,
            stores,
            router,
            entropy,
            problem: Mutex::default(),
            storage_problem: Mutex::default(),
            uploads: Mutex::default(),
        }
    }

    /// Waits until the uploads that this node has begun so far have ended. Later ones are not delayed. Only one call may
    /// wait at a time.
    pub async fn wait_for_uploads(&self) {
        let earlier = std::mem::take(&mut *self.uploads.lock());
        earlier.closed().await;
    }

    /// Returns a guard, which a round of uploads must hold from before it reads its runs until it ends.
    pub(crate) fn begin_uploads(&self) -> watch::Receiver<()> {
        self.uploads.lock().subscribe()
    }

    /// Returns the keys that encrypt all archives.
    pub fn keys(&self) -> Option<Keys> {
        self.options.keys.clone()
    }

    /// Returns the URI of namespaces that enable archival without one.
    pub fn default_uri(&self) -> Option<&BlobUri> {
        self.default_uri.as_ref()
    }

    /// Returns what a namespace archives if its registration does not say.
    pub fn default_parts(&self) -> ArchiveParts {
        self.options.default_parts
    }

    /// Returns why this node cannot use the configured default URI, or an empty string if no problem is known.
    pub fn problem(&self) -> String {
        if let Err(error) = self.check_key() {
            return error.to_string();
        }
        self.problem.lock().clone()
    }

    /// Returns why a directory that namespaces archive to cannot last, or an empty string if no problem is known.
    pub fn storage_problem(&self) -> String {
        self.storage_problem.lock().clone()
    }

    /// Keeps [`Self::storage_problem`] current. Runs until the node stops.
    pub async fn watch_storage(self: Arc<Self>) {
        loop {
            let mut problem = String::new();
            for uri in self.directories_in_use() {
                if let Some(text) = self.judge_storage(&uri).await.problem() {
                    problem = format!("{uri} {text}");
                    break;
                }
            }
            *self.storage_problem.lock() = problem;
            tick(JUDGE_INTERVAL).await;
        }
    }

    fn directories_in_use(&self) -> Vec<BlobUri> {
        let view = self.router.meta();
        let uris: BTreeSet<&String> = view
            .namespaces()
            .filter(|entry| entry.for_machine.archives.any())
            .flat_map(|entry| {
                [
                    &entry.record.history_archival_uri,
                    &entry.record.visibility_archival_uri,
                ]
            })
            .collect();
        uris.into_iter()
            .filter_map(|uri| uri.parse::<BlobUri>().ok())
            .filter(|uri| uri.scheme() == Scheme::File)
            .take(JUDGED_MAX)
            .collect()
    }

    /// Judges whether the objects at `uri` can last. A store that fails is left to the checks of access.
    async fn judge_storage(&self, uri: &BlobUri) -> Verdict {
        let Ok(store) = self.stores.open(uri) else {
            return Verdict::Fine;
        };
        let verdict = store.judge_storage(self.data_dir.as_deref()).await;
        verdict.unwrap_or(Verdict::Fine)
    }

    /// Checks that this node would not archive in the clear by mistake.
    ///
    /// # Errors
    /// The cluster encrypts its archives, and this node has no key.
    pub fn check_key(&self) -> crate::Result<()> {
        if self.options.keys.is_none() && self.router.meta().cluster.encrypts_archives {
            return Err(crate::Error::Invalid(MISSING_KEY.to_owned()));
        }
        Ok(())
    }

    /// Probes the configured default URI until it works. The node runs meanwhile, so that it can restart during an
    /// outage of the store.
    pub async fn probe_default(self: Arc<Self>) {
        let Some(uri) = &self.options.default_uri else { return };
        let mut retries = PROBE_RETRY.begin();
        while let Err(error) = self.probe(uri).await {
            let is_first = std::mem::replace(&mut *self.problem.lock(), error.to_string()).is_empty();
            if is_first {
                tracing::error!(%uri, %error, "cannot use --archival-uri; will retry");
            }
            retries.pause().await;
        }
        self.problem.lock().clear();
        tracing::info!(%uri, "the default archival URI is usable");
    }

    /// Checks that a namespace may use `uri` and that every responding member can use it, and writes a directory's
    /// marker.
    ///
    /// # Errors
    /// - `INVALID_ARGUMENT`: the URI is not allowed, or is a directory that cannot last.
    /// - `FAILED_PRECONDITION`: a node cannot use the URI. That includes an outage of the store, because clients would
    ///   retry `UNAVAILABLE` until they time out, and never show the reason.
    /// - `UNAVAILABLE`: no majority of the members responds.
    pub async fn prepare(&self, uri: &BlobUri, namespace_id: &str, deadline: Instant) -> Result<()> {
        self.options.check_allowed(uri, self.default_uri())?;
        if let Verdict::Refuse(text) = self.judge_storage(uri).await {
            return Err(reply::invalid_argument(format!("archival URI {uri} {text}")));
        }
        let prepare = async {
            let store = self.probe(uri).await.map_err(unusable)?;
            self.check_members(&store).await?;
            if uri.scheme() == Scheme::File {
                store
                    .put(&marker_key(namespace_id), Bytes::from_static(MARKER_TEXT))
                    .await
                    .map_err(unusable)?;
            }
            Ok(())
        };
        let prepared = timeout_at(deadline.checked_sub(RESPONSE_MARGIN).unwrap_or(deadline), prepare).await;
        prepared.unwrap_or_else(|_| Err(unusable(format!("{uri} did not respond in time"))))
    }

    /// Returns whether a namespace has any objects at `uri`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the URI is not allowed, or `FAILED_PRECONDITION` if it cannot be listed.
    pub async fn has_objects(&self, uri: &BlobUri, namespace_id: &str) -> Result<bool> {
        self.options.check_allowed(uri, self.default_uri())?;
        let store = self.stores.open(uri).map_err(unusable)?;
        Ok(!store.list(namespace_id, None, 1).await.map_err(unusable)?.is_empty())
    }

    /// Returns the store of a namespace's archive. Readers need the check of the marker too, because a directory that
    /// is not mounted looks like an empty archive.
    ///
    /// # Errors
    /// The URI is invalid, or it is a directory without the namespace's marker.
    pub async fn open(&self, uri: &str, namespace_id: &str) -> std::result::Result<Store, objects::Error> {
        open_archive(&self.stores, uri, namespace_id).await
    }

    /// Serves another member's check.
    pub async fn serve_check(&self, check: CheckArchive) -> response::Kind {
        let read = async { self.probe(&check.uri.parse()?).await?.get(&check.key).await };
        match read.await {
            Ok(_) => response::Kind::Done(Done {}),
            Err(objects::Error::NotFound(_)) => response::Kind::Failed(reply::not_found("the object does not exist")),
            Err(error) => response::Kind::Failed(reply::failed_precondition(error.to_string())),
        }
    }

    async fn probe(&self, uri: &BlobUri) -> std::result::Result<Store, objects::Error> {
        let store = self.stores.open(uri)?;
        store.probe().await.map(|()| store)
    }

    /// Writes an object, and has the other members read it.
    async fn check_members(&self, store: &Store) -> Result<()> {
        let view = self.router.meta();
        let others: Vec<u64> = view
            .present_nodes()
            .filter(|node| *node != self.router.node_id())
            .collect();
        if others.is_empty() {
            return Ok(());
        }
        let key = format!("{}.check", new_id(&*self.entropy));
        store.put(&key, Bytes::from_static(b"check")).await.map_err(unusable)?;
        let Responses { by_node, silent } =
            ask_members(others, |node| self.check_member(node, store.uri(), &key)).await;
        // Ignore a failure, because a leftover object does no harm.
        drop(store.delete(&key).await);
        // A minority may be down. Those members report their problem when they first archive.
        let checked = 1 + by_node.len();
        let members = 1 + by_node.len() + silent.len();
        by_node.into_values().collect::<Result<()>>()?;
        if !silent.is_empty() {
            tracing::info!(uri = %store.uri(), ?silent, "some members did not check an archival URI");
        }
        if 2 * checked <= members {
            return Err(unavailable(&format!(
                "only {checked} of {members} nodes could check the archival URI, because {} did not respond; retry",
                name_nodes(silent.keys())
            )));
        }
        Ok(())
    }

    /// Has a member read an object. Returns the member's result, or why the member gave none.
    async fn check_member(&self, node: u64, uri: &BlobUri, key: &str) -> std::result::Result<Result<()>, String> {
        let check = request::Kind::CheckArchive(CheckArchive {
            uri: uri.to_string(),
            key: key.to_owned(),
        });
        let name = self
            .router
            .meta()
            .member(node)
            .map_or_default(|member| member.name.clone());
        match self
            .router
            .peers()
            .ask(node, check, Instant::now() + MEMBER_TIMEOUT)
            .await
        {
            Ok(Some(response::Kind::Failed(rejection))) if rejection.code == reply::code::NOT_FOUND => {
                Ok(Err(unusable(format!(
                    "node {node} ({name}) does not see what node {} writes to {uri}. A cluster of several nodes needs \
                     shared storage: use an object store, or a directory that every node mounts at the same path",
                    self.router.node_id()
                ))))
            }
            Ok(Some(response::Kind::Failed(rejection))) if rejection.code == reply::code::FAILED_PRECONDITION => {
                Ok(Err(unusable(format!("on node {node} ({name}): {}", rejection.message))))
            }
            Ok(Some(response::Kind::Done(_))) => Ok(Ok(())),
            other => Err(reason_of(other)),
        }
    }
}

impl ArchivalOptions {
    /// Returns whether the default URI is inside `data_dir`.
    pub fn is_default_in(&self, data_dir: &Path) -> bool {
        self.default_uri
            .as_ref()
            .is_some_and(|uri| is_in_directory(uri, data_dir))
    }

    fn check_allowed(&self, uri: &BlobUri, default_uri: Option<&BlobUri>) -> Result<()> {
        if self.allows_any_directory && uri.scheme() == Scheme::File {
            return Ok(());
        }
        let prefixes = default_uri.into_iter().chain(&self.allowed);
        match prefixes.filter(|prefix| uri.is_within(prefix)).map(ids_in).max() {
            None => Err(reply::invalid_argument(format!(
                "archival URI {uri} is not allowed; omit it to use the cluster's default, or ask the operator to add \
                 it to --archival-allow"
            ))),
            Some(ids) if ids_in(uri) > ids => Err(reply::invalid_argument(format!(
                "archival URI {uri} may be inside another namespace's archive; use a path without a UUID"
            ))),
            Some(_) => Ok(()),
        }
    }
}

/// Like [`ArchiveLocations::open`], for a node that is not a member of a cluster.
///
/// # Errors
/// As for [`ArchiveLocations::open`].
pub async fn open_archive(
    stores: &Stores,
    uri: &str,
    namespace_id: &str,
) -> std::result::Result<Store, objects::Error> {
    let store = stores.open(&uri.parse()?)?.with_tenant(Tenant::of(namespace_id));
    if store.uri().scheme() != Scheme::File {
        return Ok(store);
    }
    let marker = marker_key(namespace_id);
    match store.get(&marker).await {
        Err(objects::Error::NotFound(_)) => Err(objects::Error::Invalid(format!(
            "{uri} does not contain the file {marker}, so it is not the directory in which archival was enabled; \
             mount the same shared storage on every node or, if that storage is lost, run: bristlecone archive \
             relocate --from {uri} --to {uri} --allow-empty"
        ))),
        found => found.map(|_| store),
    }
}

/// Returns the number of names in a URI that could be the id of a namespace. An extension is ignored, because a
/// directory with the name of a namespace's marker would keep that namespace from enabling archival.
fn ids_in(uri: &BlobUri) -> usize {
    uri.to_string()
        .split(['/', '?', '.'])
        .filter(|name| uuid::Uuid::try_parse(name).is_ok())
        .count()
}

fn marker_key(namespace_id: &str) -> String {
    format!("{namespace_id}.enabled")
}

fn unusable(reason: impl std::fmt::Display) -> Rejection {
    reply::failed_precondition(format!("cannot use the archival URI: {reason}"))
}

/// Returns the default directory. It is not inside the data directory, because repairs and replacements erase that.
fn default_directory(data_dir: Option<&Path>) -> Option<BlobUri> {
    let directory = match data_dir {
        Some(data_dir) => absolute(data_dir)?.parent()?.join(DEFAULT_DIRECTORY),
        None => absolute(&std::env::temp_dir())?.join(format!("{DEFAULT_DIRECTORY}-{}", std::process::id())),
    };
    BlobUri::from_directory(&directory).ok()
}

fn is_in_directory(uri: &BlobUri, directory: &Path) -> bool {
    uri.directory()
        .zip(absolute(directory))
        .is_some_and(|(path, directory)| path.starts_with(directory))
}

/// Returns an absolute path without `..`. The path need not exist.
fn absolute(path: &Path) -> Option<PathBuf> {
    let mut normal = PathBuf::new();
    for component in std::path::absolute(path).ok()?.components() {
        if component == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(component);
        }
    }
    Some(normal)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "2b1f0d7a-3f0c-4f4e-9c2b-0a4f8d1c5e6f";

    fn uri(text: &str) -> BlobUri {
        text.parse().expect("a valid URI")
    }

    #[test]
    fn a_namespace_stays_within_the_allowed_prefixes_and_outside_other_archives() {
        let options = ArchivalOptions {
            allowed: vec![uri(&format!("s3://b/{ID}"))],
            ..ArchivalOptions::default()
        };
        let allows = |text: &str| options.check_allowed(&uri(text), Some(&uri("file:///archive"))).is_ok();
        assert!(allows("file:///archive") && allows("file:///archive/team") && allows(&format!("s3://b/{ID}/team")));
        assert!(!allows("file:///archive2") && !allows("file:///etc") && !allows("s3://b"));
        assert!(!allows(&format!("file:///archive/{ID}/records")) && !allows(&format!("s3://b/{ID}/{ID}")));
        assert!(!allows(&format!("file:///archive/{}", marker_key(ID))));
    }

    #[test]
    fn the_default_directory_is_next_to_the_data_directory() {
        for data_dir in ["/srv/data", "/srv/data/", "/srv/other/../data", "/srv/data/log/.."] {
            assert_eq!(
                default_directory(Some(Path::new(data_dir))),
                Some(uri("file:///srv/bristlecone-archive"))
            );
        }
    }
}
