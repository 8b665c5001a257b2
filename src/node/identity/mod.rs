//! The identity of a data directory, and the marker files that make a first start crash-safe.
//!
//! [`DataDir`] reads and writes the small files listed below, for startup, recovery and the CLI's offline commands. The
//! identity says which node of which cluster the directory belongs to. Its *incarnation* counts the node's starts. A
//! *promise* is a node's agreement to be one of a cluster's first members.
//!
//! # Contract
//! ```text
//! identity    magic «BCNODE01», CRC-32C of the rest (u32, little endian), record.NodeIdentity
//! founding    present during bootstrap; means that the log and the store can be discarded
//! join        the random idempotency key of this directory's join request
//! promised    like `identity`, with a record.Promise; present while a node creates a cluster with others
//! peer-keys   like `identity`, with a record.Keyring; present if the node uses TLS between nodes
//! restored    like `identity`, with a record.RestoredData; present from `backup restore` until the first start
//! repair      like `identity`, with a record.Repair; present once the state store has needed a repair
//! standby     like `identity`, with a backup.StandbyState; present until a standby's cluster has formed
//! owner       like `identity`, with a SavedOwnership; present once the cluster has had a backup destination
//! local.toml  how commands on this machine reach the node (`src/cli/local_node.rs`)
//! server.pem  the certificate that a node with `--secrets-dir` has issued to itself, and its key
//! LOCK        held while a process uses the directory
//! log.mark    how far `log/` is synced (`storage::log`)
//! ```
//! Files that the node did not create are never changed or removed, even if they have one of these names.
//!
//! Each start is recorded first in the log and then in `identity`. Comparing the two records shows whether the log or
//! the identity is stale or comes from another node. A graceful shutdown is added to the log's record, so that the next
//! start knows whether it follows a crash.
//!
//! | crash after | state on disk | recovery |
//! | --- | --- | --- |
//! | `founding` is written | a partial cluster | the next `--bootstrap` discards it and starts over |
//! | `identity` is written | all Raft groups | any start; it commits the initial metadata if necessary |
//! | a node id is allocated | `join`, no `identity` | the next `--join` discards any log and gets the same node id |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bristlecone_proto::backup::StandbyState;
use bristlecone_proto::record::{Keyring, NodeIdentity, Promise, Protections, Repair, RestoredData, SavedOwnership};
use bristlecone_proto::{FeatureLevels, Message};
use bristlecone_runtime::planted;
use bristlecone_storage::log::{Log, is_log_file, sync_watermark_path};
use bristlecone_storage::state::is_store_file;
use bristlecone_storage::vfs::{FileType, Vfs, create_temporary, read_head};
use uuid::fmt::Hyphenated;

use crate::config::Role;

const MAGIC: &[u8; 8] = b"BCNODE01";
/// Version of the data directory layout.
pub(super) const FORMAT: u32 = 4;
/// The log stores the record of the last start as the vote of this group id, which no Raft group has.
const START_RECORD: u64 = 0;

/// Read limit for the identity and marker files. The identity of a first member holds the initial metadata.
const FILE_BYTES_MAX: usize = 1 << 20;
const PROMISE_FILE: &str = "promised";
const REPAIR_FILE: &str = "repair";
const RESTORED_FILE: &str = "restored";
const STANDBY_FILE: &str = "standby";
const OWNER_FILE: &str = "owner";
/// The file with the node's secrets for TLS between nodes.
pub const KEYRING_FILE: &str = "peer-keys";
/// The files that mark a first start as in progress.
const MARKERS: [&str; 2] = ["founding", "join"];

/// Appended to every startup error about corrupt data.
pub const REPLACE_ADVICE: &str = "\
    keep this directory. If this is the only node, or the other nodes have no quorum without it, save its data with \
    `bristlecone cluster recover`. Otherwise, to replace this node, run `bristlecone cluster remove` on it, and then \
    join again with an empty data directory (see docs/operate/disaster-recovery.md)";

/// Returns the message with which a node exits after it has left its cluster or was removed from it.
pub fn removed_message(node_id: u64) -> String {
    format!(
        "node {node_id} was removed from the cluster, so its data directory cannot be used again. To add this machine \
         back, delete the directory (on Kubernetes, the pod's volume claim) and start it with --join. Otherwise stop \
         restarting it"
    )
}

/// Adds to the log's record of this start that the node has shut down gracefully, and waits until that is durable. If
/// the log has failed, nothing is recorded, and the next start takes this shutdown for a crash.
pub async fn record_stop(log: &Log) {
    let Some(Ok(start)) = log.state(START_RECORD).vote.map(NodeIdentity::decode) else {
        return;
    };
    let record = NodeIdentity {
        has_stopped: true,
        ..start
    };

    let (done, saved) = tokio::sync::oneshot::channel();
    log.save_vote(
        START_RECORD,
        record.encode_to_vec().into(),
        Box::new(move |result| drop(done.send(result))),
    );
    drop(saved.await);
}

type IsOwnName = fn(&str) -> bool;

/// A data directory, before anything in it is opened.
#[derive(Debug)]
pub struct DataDir {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
}

impl DataDir {
    /// Creates the directory if it does not exist.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn new(vfs: Arc<dyn Vfs>, dir: &Path) -> anyhow::Result<Self> {
        vfs.create_dir_all(dir)
            .with_context(|| format!("cannot create the data directory {}", dir.display()))?;
        Ok(Self {
            vfs,
            dir: dir.to_path_buf(),
        })
    }

    /// Refers to a directory without creating or syncing it.
    pub fn existing(vfs: Arc<dyn Vfs>, dir: &Path) -> Self {
        Self {
            vfs,
            dir: dir.to_path_buf(),
        }
    }

    /// Returns the directory of the Raft log.
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Returns the directory of the state store.
    pub fn state(&self) -> PathBuf {
        self.dir.join("state")
    }

    /// Returns the directory of a standby's journal.
    pub fn journal(&self) -> PathBuf {
        self.dir.join("standby-journal")
    }

    /// Returns the files and directories with fixed names that the next start will need, of those that exist now.
    pub fn needed_files(&self) -> Vec<PathBuf> {
        let paths = ["identity", KEYRING_FILE, "log.mark", "state/CURRENT"].map(|name| self.dir.join(name));
        paths
            .into_iter()
            .filter(|path| self.vfs.exists(path).unwrap_or(true))
            .collect()
    }

    /// Reads the identity. Returns `None` if no node has completed a first start here.
    ///
    /// # Errors
    /// The file is unreadable, corrupt, or of an unsupported format or feature level.
    pub fn identity(&self) -> anyhow::Result<Option<NodeIdentity>> {
        let Some(identity) = self.read_record::<NodeIdentity>("identity")? else {
            return Ok(None);
        };
        if identity.format > FORMAT {
            bail!(
                "the data directory {} has format {}, but this version supports only {FORMAT}: use a newer version",
                self.dir.display(),
                identity.format
            );
        }
        self.check_feature_level(&identity, FeatureLevels::for_reading(identity.feature_level))?;
        Ok(Some(identity))
    }

    /// Reads the protections with which the member or standby in this directory last served clients. Any other
    /// directory has none.
    ///
    /// # Errors
    /// The identity or the standby's state is unreadable or corrupt.
    pub fn protections(&self) -> anyhow::Result<Protections> {
        let stored = match self.identity()? {
            Some(identity) => identity.protections,
            None => self.standby()?.and_then(|state| state.protections),
        };
        Ok(stored.unwrap_or_default())
    }

    /// Checks that a process with the `supported` feature levels may use the directory.
    ///
    /// # Errors
    /// The directory is locked to a level outside that range.
    pub fn check_feature_level(&self, identity: &NodeIdentity, supported: FeatureLevels) -> anyhow::Result<()> {
        let level = identity.feature_level;
        ensure!(
            supported.contains(level),
            "the data directory {} is at feature level {level}, but this process supports {supported}: {}",
            self.dir.display(),
            supported.remedy(level)
        );
        Ok(())
    }

    /// Checks that a process with the `supported` feature levels may use the node's data or the restored rows. It only
    /// reads, and must be called before anything in the directory is opened for writing. An unreadable file is ignored
    /// here, and reported later by the code that needs it.
    ///
    /// # Errors
    /// The data is at a level outside that range.
    pub fn check_stored_level(&self, supported: FeatureLevels) -> anyhow::Result<()> {
        match (self.read_record::<NodeIdentity>("identity"), self.read_restored()) {
            (Ok(Some(identity)), _) => self.check_feature_level(&identity, supported),
            (Ok(None), Ok(Some(restored))) => self.check_restored_level(&restored, supported),
            _ => Ok(()),
        }
    }

    /// Checks that a process with the `supported` feature levels may use the restored rows.
    ///
    /// # Errors
    /// The rows are at a level outside that range.
    pub fn check_restored_level(&self, restored: &RestoredData, supported: FeatureLevels) -> anyhow::Result<()> {
        let level = restored.feature_level;
        ensure!(
            supported.contains(level),
            "the restored data in {} is at feature level {level}, but this process supports {supported}: {}",
            self.dir.display(),
            supported.remedy(level)
        );
        Ok(())
    }

    /// Writes the identity atomically, then removes the markers of the first start.
    ///
    /// # Errors
    /// An I/O error.
    pub fn write_identity(&self, identity: &NodeIdentity) -> anyhow::Result<()> {
        self.write_record("identity", identity)?;
        if matches!(self.read_record::<Promise>(PROMISE_FILE), Ok(Some(_))) {
            self.remove(&self.dir.join(PROMISE_FILE))?;
        }
        for marker in MARKERS {
            if self.has_marker(marker)? {
                self.remove(&self.dir.join(marker))?;
            }
        }
        Ok(())
    }

    /// Checks that `identity` and the log belong together, advances the incarnation in `identity`, and persists the new
    /// incarnation in the log. The caller must then write the identity.
    ///
    /// # Errors
    /// The log belongs to another node, is older than the identity, or cannot be written.
    pub async fn record_start(&self, log: &Log, identity: &mut NodeIdentity) -> anyhow::Result<()> {
        let file = self.dir.join("identity");
        let log_dir = self.log();
        let file = file.display();
        let log_dir = log_dir.display();

        let last = log.state(START_RECORD).vote.map(NodeIdentity::decode).transpose();
        let last = last.with_context(|| format!("the record of the last start in {log_dir} cannot be decoded"))?;
        if let Some(last) = &last {
            ensure!(
                (&last.cluster_id, last.node_id) == (&identity.cluster_id, identity.node_id),
                "{file} belongs to node {} of cluster {}, but {log_dir} was written by node {} of cluster {}",
                identity.node_id,
                identity.cluster_id,
                last.node_id,
                last.cluster_id
            );
        }

        // Every start is recorded in the log before the identity file, so the log is never behind. On a first start,
        // both incarnations are 0.
        let logged = last.as_ref().map_or(0, |last| last.incarnation);
        ensure!(
            logged >= identity.incarnation || planted!(LostTailAccepted),
            "{log_dir} is an older copy: it ends during start {logged} of this node, but {file} shows that the node \
             has reached start {}",
            identity.incarnation
        );

        // The identity file may be stale, in which case only its incarnation is wrong. Continue from the higher of the
        // two incarnations, because peers would reject an incarnation that was used before.
        identity.incarnation = identity.incarnation.max(logged) + 1;
        identity.crashed_incarnation = match last {
            Some(last) if last.has_stopped => last.crashed_incarnation,
            Some(_) | None => logged,
        };

        let record = NodeIdentity {
            cluster_id: identity.cluster_id.clone(),
            node_id: identity.node_id,
            incarnation: identity.incarnation,
            crashed_incarnation: identity.crashed_incarnation,
            ..NodeIdentity::default()
        };

        let (done, saved) = tokio::sync::oneshot::channel();
        log.save_vote(
            START_RECORD,
            record.encode_to_vec().into(),
            Box::new(move |result| drop(done.send(result))),
        );
        Ok(saved
            .await
            .context("cannot record this start, because the Raft log has stopped; see the earlier errors")??)
    }

    /// Prepares a directory for its first start, before anything in it is opened: discards the files of an interrupted
    /// first start, and writes the marker for this one. `fresh_key`, a UUID, becomes the join key unless one is already
    /// stored. Does nothing if the directory has an identity.
    ///
    /// # Errors
    /// The directory has data that is not from an interrupted first start or a complete restore, or it has no node and
    /// the role is `Restart`.
    pub fn prepare(&self, role: &Role, fresh_key: &str) -> anyhow::Result<()> {
        if self.identity()?.is_some() {
            return Ok(());
        }

        if self.standby()?.is_some() {
            ensure!(*role != Role::Restart, self.standby_error());
            self.discard_log()?;
        } else if let Some(restored) = self.restored()? {
            self.prepare_restored(&restored, role)?;
        } else if self.is_in_first_start()? {
            self.discard_first_start()?;
        } else {
            self.require_empty()?;
        }
        for marker in MARKERS {
            let path = self.dir.join(marker);
            ensure!(
                self.has_marker(marker)? || self.vfs.file_type(&path)?.is_none(),
                self.foreign_file_error(&path)
            );
        }

        match role {
            Role::Restart => {
                bail!("the data directory is empty: use --bootstrap to create a cluster, or --join to join one")
            }
            Role::Bootstrap { .. } => self.replace("founding", b""),
            Role::Join { .. } | Role::JoinOrBootstrap { .. } if self.has_marker("join")? => Ok(()),
            Role::Join { .. } | Role::JoinOrBootstrap { .. } => self.replace("join", fresh_key.as_bytes()),
        }
    }

    /// Runs the startup checks that only read, and that open neither the log nor the store. Returns the identity, if
    /// there is one.
    ///
    /// # Errors
    /// A node would refuse to start from this directory.
    pub fn inspect(&self, supported: FeatureLevels) -> anyhow::Result<Option<NodeIdentity>> {
        self.check_stored_level(supported)?;
        let Some(identity) = self.identity()? else {
            match self.restored()? {
                Some(restored) => self.require_complete(&restored)?,
                None if self.is_in_first_start()? => {}
                None => self.require_empty()?,
            }
            return Ok(None);
        };
        // Check that the keyring, if there is one, is readable.
        self.keyring()?;
        let has_log = self.list(&self.log())?.iter().any(|name| is_log_file(name));
        ensure!(has_log, "{} holds no log: {REPLACE_ADVICE}", self.log().display());
        Ok(Some(identity))
    }

    /// Reads the description of restored rows. Returns `None` if the directory has no restored rows, or if a node's
    /// first start has already made them part of its Raft groups or deleted them.
    ///
    /// # Errors
    /// The file is unreadable, corrupt, or of an unsupported feature level.
    pub fn restored(&self) -> anyhow::Result<Option<RestoredData>> {
        let Some(restored) = self.read_restored()? else {
            return Ok(None);
        };
        self.check_restored_level(&restored, FeatureLevels::for_reading(restored.feature_level))?;
        Ok(Some(restored))
    }

    fn read_restored(&self) -> anyhow::Result<Option<RestoredData>> {
        self.read_own_record(RESTORED_FILE)
    }

    /// Reads the state of a standby. Returns `None` if the directory is not a standby's.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn standby(&self) -> anyhow::Result<Option<StandbyState>> {
        self.read_own_record(STANDBY_FILE)
    }

    /// Replaces the state of a standby atomically.
    ///
    /// # Errors
    /// An I/O error, or another program's file has the same name.
    pub fn write_standby(&self, state: &StandbyState) -> anyhow::Result<()> {
        self.write_own_record(STANDBY_FILE, state)
    }

    /// Removes a standby's state and journal. Unless the directory has an identity, the next start discards its rows.
    ///
    /// # Errors
    /// An I/O error.
    pub fn remove_standby(&self) -> anyhow::Result<()> {
        self.remove(&self.dir.join(STANDBY_FILE))?;
        Ok(self.vfs.remove_dir_all(&self.journal())?)
    }

    /// Returns the error for a start that would misuse a standby's directory.
    pub fn standby_error(&self) -> String {
        format!(
            "{} belongs to a standby: start it with --standby-of, and run `bristlecone cluster take-over` to create \
             a cluster from it",
            self.dir.display()
        )
    }

    /// Reads what the node last knew of the owner log.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn ownership(&self) -> anyhow::Result<Option<SavedOwnership>> {
        let advice = "cannot tell whether the cluster has been replaced; if it has not, delete that file";
        self.read_own_record(OWNER_FILE).context(advice)
    }

    /// Replaces what the node knows of the owner log atomically.
    ///
    /// # Errors
    /// An I/O error, or another program's file has the same name.
    pub fn write_ownership(&self, known: &SavedOwnership) -> anyhow::Result<()> {
        self.write_own_record(OWNER_FILE, known)
    }

    /// Marks the directory as the target of a restore, and discards what an interrupted restore or first start left.
    /// The caller has checked that the directory has neither an identity nor a complete restore.
    ///
    /// # Errors
    /// The directory has any other contents.
    pub fn begin_restore(&self, restored: &RestoredData) -> anyhow::Result<()> {
        if self.restored()?.is_none() {
            if !self.is_in_first_start()? {
                self.require_empty()?;
            }
            let is_own = |name: &str| {
                let stem = name.split('.').next().unwrap_or_default();
                let others = [
                    "",
                    "lost+found",
                    "LOCK",
                    "log",
                    "state",
                    "snapshots",
                    "ballast",
                    "audit",
                    "local",
                    "secrets",
                    "server",
                    PROMISE_FILE,
                    KEYRING_FILE,
                ];
                others.contains(&stem) || MARKERS.contains(&stem) || name == "restored.new"
            };
            if let Some(name) = self.list(&self.dir)?.iter().find(|name| !is_own(name)) {
                bail!(
                    "{} is not empty: it contains {name}. Restore into an empty directory",
                    self.dir.display()
                );
            }
        }
        self.write_restored(restored)?;
        self.discard_first_start()
    }

    /// Replaces the description of restored rows atomically.
    ///
    /// # Errors
    /// An I/O error.
    pub fn write_restored(&self, restored: &RestoredData) -> anyhow::Result<()> {
        self.write_record(RESTORED_FILE, restored)
    }

    /// Removes the description of restored rows, once the rows belong to the node's Raft groups or have been deleted.
    ///
    /// # Errors
    /// An I/O error.
    pub fn remove_restored(&self) -> anyhow::Result<()> {
        self.remove(&self.dir.join(RESTORED_FILE))
    }

    /// Returns the idempotency key for join requests, which is the same across restarts.
    ///
    /// # Errors
    /// The directory was not prepared for joining, or the key is unreadable.
    pub fn join_key(&self) -> anyhow::Result<String> {
        let key = self.read(&self.dir.join("join"))?;
        Ok(String::from_utf8(
            key.context("the data directory was not prepared for joining")?,
        )?)
    }

    /// Reads the last promise to create a cluster. If the node has made no promise, the result has no candidates.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn promise(&self) -> anyhow::Result<Promise> {
        Ok(self.read_record(PROMISE_FILE)?.unwrap_or_default())
    }

    /// Replaces the promise atomically.
    ///
    /// # Errors
    /// An I/O error.
    pub fn write_promise(&self, promise: &Promise) -> anyhow::Result<()> {
        self.write_record(PROMISE_FILE, promise)
    }

    /// Reads the record of the current and recent repairs. The record is empty if there were no repairs.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn repair(&self) -> anyhow::Result<Repair> {
        Ok(self.read_record(REPAIR_FILE)?.unwrap_or_default())
    }

    /// Replaces the record of repairs atomically.
    ///
    /// # Errors
    /// An I/O error.
    pub fn write_repair(&self, repair: &Repair) -> anyhow::Result<()> {
        self.write_record(REPAIR_FILE, repair)
    }

    /// Returns the path of the keyring.
    pub fn keyring_path(&self) -> PathBuf {
        self.dir.join(KEYRING_FILE)
    }

    /// Reads the keyring. Returns `None` if the node has never used TLS between nodes.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn keyring(&self) -> anyhow::Result<Option<Keyring>> {
        self.read_record(KEYRING_FILE)
    }

    /// Replaces the keyring atomically.
    ///
    /// # Errors
    /// An I/O error.
    pub fn write_keyring(&self, keyring: &Keyring) -> anyhow::Result<()> {
        self.write_record(KEYRING_FILE, keyring)
    }

    /// Like `read_record`, but another program's file of that name counts as missing.
    fn read_own_record<M: Message + Default>(&self, name: &str) -> anyhow::Result<Option<M>> {
        if self.is_own_record(name)? {
            self.read_record(name)
        } else {
            Ok(None)
        }
    }

    fn write_own_record(&self, name: &str, record: &impl Message) -> anyhow::Result<()> {
        let path = self.dir.join(name);
        let is_free = self.vfs.file_type(&path)?.is_none() || self.is_own_record(name)?;
        ensure!(is_free, "{} was not created by a node: move it away", path.display());
        self.write_record(name, record)
    }

    fn is_own_record(&self, name: &str) -> io::Result<bool> {
        let path = self.dir.join(name);
        let is_file = matches!(self.vfs.file_type(&path)?, Some(FileType::File(_)));
        Ok(is_file && read_head(&*self.vfs, &path, MAGIC.len())? == MAGIC)
    }

    fn read_record<M: Message + Default>(&self, name: &str) -> anyhow::Result<Option<M>> {
        let path = self.dir.join(name);
        let Some(bytes) = self.read(&path)? else {
            return Ok(None);
        };

        let corrupt = || format!("{} is corrupt", path.display());
        let (magic, rest) = bytes.split_first_chunk::<8>().with_context(corrupt)?;
        ensure!(
            magic == MAGIC,
            "{} is not the {name} file of a Bristlecone node",
            path.display()
        );
        let (crc, body) = rest.split_first_chunk::<4>().with_context(corrupt)?;
        ensure!(u32::from_le_bytes(*crc) == crc32c::crc32c(body), corrupt());
        Ok(Some(M::decode(body).with_context(corrupt)?))
    }

    fn write_record(&self, name: &str, record: &impl Message) -> anyhow::Result<()> {
        let body = record.encode_to_vec();
        let bytes = [MAGIC.as_slice(), &crc32c::crc32c(&body).to_le_bytes(), &body].concat();
        ensure!(
            bytes.len() <= FILE_BYTES_MAX,
            "the {name} file would exceed {FILE_BYTES_MAX} bytes"
        );
        self.replace(name, &bytes)
    }

    /// Checks that a node can start from the restored rows, and discards the log of an interrupted first start. The
    /// rows stay.
    fn prepare_restored(&self, restored: &RestoredData, role: &Role) -> anyhow::Result<()> {
        let dir = self.dir.display();
        self.require_complete(restored)?;
        ensure!(
            *role != Role::Restart,
            "{dir} holds a restored backup: use --bootstrap, or --bootstrap-expect with --join, to create a cluster \
             from it"
        );
        self.discard_log()
    }

    fn discard_log(&self) -> anyhow::Result<()> {
        self.remove_own_files(&self.log(), is_log_file)?;
        self.remove(&sync_watermark_path(&self.log()))
    }

    fn require_complete(&self, restored: &RestoredData) -> anyhow::Result<()> {
        let dir = self.dir.display();
        ensure!(
            restored.is_complete,
            "the restore into {dir} did not finish: run `bristlecone backup restore` again"
        );
        Ok(())
    }

    fn is_in_first_start(&self) -> io::Result<bool> {
        Ok(self.has_marker("founding")? || self.has_marker("join")?)
    }

    /// Returns whether the marker file exists and a node wrote it: `founding` is empty, and `join` holds a UUID.
    fn has_marker(&self, name: &str) -> io::Result<bool> {
        let path = self.dir.join(name);
        Ok(match (name, self.vfs.file_type(&path)?) {
            ("founding", Some(FileType::File(0))) => true,
            ("join", Some(FileType::File(bytes))) if bytes == Hyphenated::LENGTH as u64 => {
                self.read(&path)?.is_some_and(|key| is_join_key(&key))
            }
            _ => false,
        })
    }

    /// Returns the data subdirectories, each with a predicate that recognizes the node's own file names.
    fn data_dirs(&self) -> [(PathBuf, IsOwnName); 2] {
        [(self.log(), is_log_file), (self.state(), is_store_file)]
    }

    /// Removes the files of an interrupted first start. The directories stay: they may be mount points or links.
    fn discard_first_start(&self) -> anyhow::Result<()> {
        for (dir, is_own) in self.data_dirs() {
            self.remove_own_files(&dir, is_own)?;
        }
        self.remove(&sync_watermark_path(&self.log()))
    }

    fn remove_own_files(&self, dir: &Path, is_own: IsOwnName) -> io::Result<()> {
        let own: Vec<String> = self.list(dir)?.into_iter().filter(|name| is_own(name)).collect();
        for name in &own {
            self.vfs.remove(&dir.join(name))?;
        }
        if own.is_empty() { Ok(()) } else { self.vfs.sync_dir(dir) }
    }

    /// Rejects a directory that has data but no identity.
    fn require_empty(&self) -> anyhow::Result<()> {
        for (dir, is_own) in self.data_dirs() {
            let names = self.list(&dir)?;
            ensure!(
                !names.iter().any(|name| is_own(name)),
                "{} holds data, but {} has no identity file: it is corrupt, or not the data directory of a node",
                dir.display(),
                self.dir.display()
            );
            // A new volume has `lost+found`, or hidden entries such as `.snapshot`.
            if let Some(name) = names
                .iter()
                .find(|name| *name != "lost+found" && !name.starts_with('.'))
            {
                bail!(self.foreign_file_error(&dir.join(name)));
            }
        }

        let watermark = sync_watermark_path(&self.log());
        ensure!(
            self.vfs.file_type(&watermark)?.is_none(),
            "{} is left from a node whose identity file and log are gone: {REPLACE_ADVICE}",
            watermark.display()
        );
        Ok(())
    }

    fn foreign_file_error(&self, path: &Path) -> String {
        format!(
            "{} was not created by a node, and {} has no identity file: move it away, or use another data directory",
            path.display(),
            self.dir.display()
        )
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        match self.vfs.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            other => other,
        }
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        match read_head(&*self.vfs, path, FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.map(Some),
        }
    }

    /// Writes a small file atomically.
    fn replace(&self, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
        let path = self.dir.join(name);
        let (fresh, file) = create_temporary(&*self.vfs, &path, |head| head.starts_with(MAGIC) || is_join_key(head))?;
        let written = file.write_at(bytes, 0).and_then(|()| file.sync_all());
        written.with_context(|| format!("cannot write {}", fresh.display()))?;
        self.vfs.rename(&fresh, &path)?;
        if !planted!(ReplacedFileNotSynced) {
            self.vfs.sync_dir(&self.dir)?;
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> anyhow::Result<()> {
        match self.vfs.remove(path) {
            Ok(()) => Ok(self.vfs.sync_dir(&self.dir)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn is_join_key(bytes: &[u8]) -> bool {
    uuid::Uuid::try_parse_ascii(bytes).is_ok()
}

#[cfg(test)]
mod tests;
