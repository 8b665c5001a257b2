//! Exports, receives and installs the snapshots of this node's groups. `inbound.rs` and `rebuild.rs` pass it the
//! received chunks, and `snapshot_send.rs` is the sending side. It also records which slots each group holds on this
//! node, so that a snapshot never overwrites the rows of another group.
//!
//! A *view* is a point-in-time snapshot of the state store, and to *ingest* is to load snapshot files into the store
//! atomically. An *empty replica* is one that waits for its first snapshot.
//!
//! # Contract
//! A snapshot is a set of files with the rows of the group's slots and the group's own rows. It is exported from one
//! consistent view of the store, so its rows match its applied log id. Each snapshot has its own subdirectory in the
//! staging directory. Startup removes these subdirectories and nothing else.
//!
//! The receiver accepts chunks only in order, and ignores those that it already has. It installs a snapshot
//! only if it has every byte up to the end of the file that the sender marked as the last one. It abandons a
//! transfer that would fill its disk, or that the replica has overtaken by applying entries.
//!
//! A new leader replaces a transfer that has *stalled*. That is the case once its sender has been silent for a quarter
//! of the transfer's duration, but at least [`PATIENCE_MIN`] and at most [`IDLE_TIMEOUT`], so the wait is in proportion
//! to the work that it may save. A sender that is alive but delivers no bytes gets [`STEP_TIME_MAX`] longer.
//!
//! | crash after | state on disk | recovery |
//! | --- | --- | --- |
//! | some files exported or received | files in staging | they are removed at startup; the leader starts over |
//! | `ingest` | all rows of the snapshot, durable | the log is reset to match when the group opens |

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_raft_proto::record;
use bristlecone_runtime::planted;
use bristlecone_runtime::{DropInBackground, Entropy, Tasks};
use bristlecone_storage::fatal::FatalError;
use bristlecone_storage::state::{BatchBuilder, KeyRange, SnapshotFile, StateStore, keys};
use bristlecone_storage::vfs::{FileType, Open, Space, Vfs, VfsFile};
use bytes::Bytes;
use metrics::{Counter, counter};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::GroupId;
use crate::config::RaftConfig;
use crate::error::Error;
use crate::frame::{IncomingSnapshot, SnapshotChunk, SnapshotFileHead, SnapshotOpen, SnapshotReport};
use crate::shared::{AppliedState, Shared, overlap, slots};
use crate::split::Splits;
use crate::types::{self, SnapshotMeta, Vote};

/// Maximum number of files in one snapshot.
const FILES_MAX: usize = 4096;
/// An incoming transfer that has been idle for this long may be evicted by another one.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A sender may be silent for at least this long before its transfer has stalled.
pub(crate) const PATIENCE_MIN: Duration = Duration::from_secs(4);
/// It may also be silent for the duration of its transfer, divided by this.
const PATIENCE_DIVISOR: u32 = 4;
/// The time that a sender is given to export a file and to pause after it.
const STEP_TIME_MAX: Duration = Duration::from_secs(30);
/// A node that serves a rebuild is taken to have a hung disk if one step takes this long (`rebuild.rs`).
pub(crate) const HUNG_SOURCE_TIMEOUT: Duration = Duration::from_secs(300);
// A sender may need an export, a pause and all repetitions of a request to deliver one chunk.
const _: () = assert!(HUNG_SOURCE_TIMEOUT.as_secs() > STEP_TIME_MAX.as_secs() + IDLE_TIMEOUT.as_secs());
/// The free space that a disk should keep, called its *reserve*: this many bytes, or 5% of the disk if that is less.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// An export stops if less than this is free, or less than a quarter of a small disk's reserve.
const EXPORT_FREE_BYTES_MIN: u64 = 8 << 20;

pub(crate) const NO_SUCH_TRANSFER: &str =
    "the receiver has no such transfer; it has restarted, or has abandoned the snapshot";

/// The content of a snapshot, as passed through openraft.
#[derive(Debug)]
pub enum SnapshotData {
    /// This node's live rows. They are exported only when needed.
    Rows(Arc<Shared>),
    /// A snapshot that was received from another replica.
    Files(Arc<Files>),
}

/// A snapshot that is stored in files. Dropping it deletes them.
#[derive(Debug)]
pub struct Files {
    pub(crate) applied: AppliedState,
    pub(crate) files: Vec<SnapshotFile>,
    staging: Staging,
}

impl Files {
    /// Keeps the snapshot's bytes from being counted as discarded when it is dropped.
    pub(crate) fn mark_installed(&self) {
        self.staging.uninstalled_bytes.store(0, Ordering::Relaxed);
    }
}

/// Manages the snapshots that a node exports and receives.
#[derive(Debug)]
pub(crate) struct Snapshots {
    vfs: Arc<dyn Vfs>,
    pub tasks: Tasks,
    staging: PathBuf,
    next: AtomicU64,
    entropy: Arc<dyn Entropy>,
    /// Limits the number of snapshots that are sent concurrently.
    pub sends: Arc<Semaphore>,
    discarded_bytes: Counter,
    incoming_max: usize,
    /// Held while a transfer is opened, so that the requests take effect in their order of arrival.
    opening: tokio::sync::Mutex<()>,
    incoming: Mutex<BTreeMap<GroupId, Incoming>>,
    /// The last transfer of each group whose installation has begun.
    installs: Mutex<BTreeMap<GroupId, Install>>,
    /// The slots that each group on this node owns.
    extents: Mutex<BTreeMap<GroupId, record::Extent>>,
    /// Held from the last check of a received snapshot's slots until it is installed. Snapshots from before and after a
    /// split can be in transfer at the same time, and only one of them may claim the slots.
    pub installing: tokio::sync::Mutex<()>,
    pub splits: Splits,
}

/// A snapshot that is being received.
#[derive(Debug)]
struct Incoming {
    transfer: u64,
    vote: Vote,
    applied: AppliedState,
    files: Vec<SnapshotFile>,
    /// Whether the sender will add to `files`.
    has_more_files: bool,
    /// The index of the current file and the number of bytes received for it.
    at: (usize, u64),
    /// Checksum of the bytes received for the current file.
    crc: u32,
    staging: Staging,
    estimated_bytes: u64,
    opened: Instant,
    /// When the sender was last heard.
    touched: Instant,
    /// When the last new chunk was stored.
    advanced: Instant,
    /// Held while a chunk is written. The chunks behind it wait in their order of arrival.
    writing: Arc<tokio::sync::Mutex<()>>,
}

/// For how long nothing has happened in an incoming transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdleTimes {
    /// The time since the sender's last request, which may have been a renewal.
    pub since_request: Duration,
    /// The time since the last new chunk was stored, or else since the transfer was opened.
    pub since_delivery: Duration,
}

/// An installation that is running or has ended.
#[derive(Debug)]
struct Install {
    transfer: u64,
    /// `None` if there was no such transfer.
    snapshot: Option<IncomingSnapshot>,
    began: Instant,
    /// The response to the sender, once the installation has ended.
    response: watch::Receiver<Option<Bytes>>,
}

/// A staging directory that is deleted in the background once it is dropped.
pub(crate) type Staging = DropInBackground<StagingDir>;

/// The directory of a [`Staging`].
#[derive(Debug)]
pub(crate) struct StagingDir {
    vfs: Arc<dyn Vfs>,
    pub path: PathBuf,
    /// The bytes that were received into this directory, until they are installed.
    uninstalled_bytes: AtomicU64,
    discarded_bytes: Counter,
}

impl StagingDir {
    /// Deletes one file. Blocks on disk I/O.
    pub fn remove(&self, file: &SnapshotFile) -> Result<(), Error> {
        self.vfs.remove(&file.path).map_err(staging_error)
    }

    /// Returns the place for a file that will be received.
    fn file(&self, number: usize, head: &SnapshotFileHead) -> SnapshotFile {
        SnapshotFile {
            path: self.path.join(format!("{number:06}.sst")),
            bytes: head.bytes,
            crc: head.crc,
        }
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        self.discarded_bytes.increment(*self.uninstalled_bytes.get_mut());
        // If this fails, the next startup removes the directory.
        drop(self.vfs.remove_dir_all(&self.path));
    }
}

fn staging_error(error: io::Error) -> Error {
    Error::Storage(FatalError::of(&error).context("cannot use the staging directory for snapshots"))
}

impl Snapshots {
    /// Creates the staging directory, and removes the snapshots that an earlier process left there.
    pub fn new(vfs: Arc<dyn Vfs>, tasks: Tasks, entropy: Arc<dyn Entropy>, config: &RaftConfig) -> Result<Self, Error> {
        let staging = config.staging_dir.clone();
        let prepared = vfs
            .create_dir_all(&staging)
            .and_then(|()| remove_leftovers(&*vfs, &staging));
        prepared.map_err(staging_error)?;
        Ok(Self {
            vfs,
            tasks,
            staging,
            next: AtomicU64::new(0),
            entropy,
            sends: Arc::new(Semaphore::new(config.snapshots_max)),
            discarded_bytes: counter!("raft_snapshot_discarded_bytes"),
            incoming_max: config.snapshots_max,
            opening: tokio::sync::Mutex::new(()),
            incoming: Mutex::new(BTreeMap::new()),
            installs: Mutex::new(BTreeMap::new()),
            extents: Mutex::new(BTreeMap::new()),
            installing: tokio::sync::Mutex::new(()),
            splits: Splits::default(),
        })
    }

    /// Assigns `extent` to a group, replacing its previous one. Fails with the id of another group that overlaps it.
    pub fn claim(&self, group: GroupId, extent: Option<record::Extent>) -> Result<(), GroupId> {
        let mut extents = self.extents.lock();
        let Some(extent) = extent else {
            return Ok(());
        };
        require_no_overlap(&extents, group, &extent)?;
        extents.insert(group, extent);
        Ok(())
    }

    /// Returns the slots that a group owns. An empty replica owns them as soon as its split is applied.
    pub fn claimed(&self, group: GroupId) -> Option<record::Extent> {
        self.extents.lock().get(&group).copied()
    }

    /// Passes the upper slots of a parent to its child.
    pub fn divide(&self, parent: record::Extent, child: record::Extent) {
        self.extents
            .lock()
            .extend([(parent.group_id, parent), (child.group_id, child)]);
    }

    /// Fails if another group owns some of the slots of a snapshot.
    pub fn require_free(&self, group: GroupId, applied: &AppliedState) -> Result<(), String> {
        let Some(extent) = &applied.extent else { return Ok(()) };
        require_no_overlap(&self.extents.lock(), group, extent)
            .map_err(|other| format!("group {other} holds some of its slots"))
    }

    /// Exports all of the group's current rows to files.
    pub async fn export(self: &Arc<Self>, shared: &Arc<Shared>) -> Result<Files, Error> {
        let bytes = self.estimate_bytes(shared).await?;
        let this = Arc::clone(self);
        let group = shared.group;
        if self.tasks.blocking(move || this.room_to_export(group)).await? < bytes {
            return Err(Error::NoRoom);
        }
        let files = self.export_from(shared.store.clone(), group).await?;
        shared.require_holds(files.applied.extent)?;
        Ok(files)
    }

    /// Exports a group's rows from any store, without checking the free disk space.
    pub async fn export_from(self: &Arc<Self>, store: Arc<dyn StateStore>, group: GroupId) -> Result<Files, Error> {
        let this = Arc::clone(self);
        let export = move || {
            let staging = this.new_staging("cut", group)?;
            let view = store.view();
            let applied = AppliedState::read(group, &*view)?.ok_or(Error::NoSuchGroup(group))?;
            let files = view
                .export(&snapshot_ranges(group, &applied), &staging.path)
                .map_err(Error::storage)?;
            Ok::<_, Error>(Files {
                applied,
                files,
                staging,
            })
        };
        self.tasks.blocking(export).await
    }

    /// Returns how many bytes an export may write now. It may use the reserve, because moving a replica away is what
    /// frees a full disk. It may take a quarter of the free space, which leaves most of it to the log, whose failure
    /// would stop this node. Blocks on disk I/O.
    pub fn room_to_export(&self, group: GroupId) -> Result<u64, Error> {
        let space = self.vfs.space(&self.staging).map_err(staging_error)?;
        let needed = match planted!(ExportNeedsReserve) {
            true => free_min(space),
            false => EXPORT_FREE_BYTES_MIN.min(free_min(space) / 4),
        };
        if space.free < needed {
            tracing::warn!(
                group,
                free_mib = space.free >> 20,
                "not enough disk space to export a snapshot"
            );
            return Err(Error::Busy("not enough disk space to export a snapshot".to_string()));
        }
        Ok(space.free / 4)
    }

    /// Estimates the size of the group's rows on disk.
    pub async fn estimate_bytes(&self, shared: &Shared) -> Result<u64, Error> {
        let store = shared.store.clone();
        let usage = self
            .tasks
            .blocking(move || store.usage())
            .await
            .map_err(Error::storage)?;

        let slots = |extent: &record::Extent| u64::from(extent.end_slot.saturating_sub(extent.first_slot));
        let own = shared.with_applied(|applied| applied.extent.as_ref().map_or(0, slots));
        let all: u64 = self.extents.lock().values().map(slots).sum();
        // Slots are hash buckets, so they are about equal in size.
        Ok(usage.disk.saturating_mul(own) / all.max(1))
    }

    /// Opens an exported file for reading. If the file is deleted meanwhile, closing it frees its space on the disk.
    pub async fn open_file(&self, file: &SnapshotFile) -> Result<DropInBackground<Arc<dyn VfsFile>>, Error> {
        let vfs = self.vfs.clone();
        let path = file.path.clone();
        let tasks = self.tasks.clone();
        let open = move || {
            vfs.open(&path, Open::Existing)
                .map(|file| DropInBackground::new(file, &tasks))
        };
        self.tasks.blocking(open).await.map_err(Error::storage)
    }

    /// Starts receiving a snapshot. Aborts any other transfer for the same group.
    pub async fn open(self: &Arc<Self>, group: GroupId, open: &SnapshotOpen) -> Result<(), String> {
        let vote = open
            .vote
            .as_ref()
            .map(types::vote_from)
            .ok_or("the required field SnapshotOpen.vote is missing")?;
        let state = open
            .state
            .as_ref()
            .ok_or("the required field SnapshotOpen.state is missing")?;
        let applied = AppliedState::from_records(state, open.extent).map_err(|error| error.to_string())?;

        let _opening = self.opening.lock().await;
        self.require_free(group, &applied)?;
        if let Ok(repeated) = find(&mut self.incoming.lock(), group, open.transfer) {
            repeated.touched = Instant::now();
            return Ok(());
        }
        self.make_way_for(group)?;

        let this = Arc::clone(self);
        let staging = self.tasks.blocking(move || this.new_staging("in", group)).await;
        let opened = Incoming {
            transfer: open.transfer,
            vote,
            applied,
            files: Vec::new(),
            has_more_files: true,
            at: (0, 0),
            crc: 0,
            staging: staging.map_err(|error| error.to_string())?,
            estimated_bytes: open.estimated_bytes,
            opened: Instant::now(),
            touched: Instant::now(),
            advanced: Instant::now(),
            writing: Arc::default(),
        };
        self.incoming.lock().insert(group, opened);
        Ok(())
    }

    /// Aborts the group's transfer, and the idle ones if that is needed. Fails if too many transfers remain.
    fn make_way_for(&self, group: GroupId) -> Result<(), String> {
        let mut incoming = self.incoming.lock();
        incoming.remove(&group);
        if incoming.len() >= self.incoming_max {
            incoming.retain(|_, transfer| transfer.touched.elapsed() < IDLE_TIMEOUT);
        }
        if incoming.len() >= self.incoming_max {
            return Err("the receiver is busy with other snapshots".to_string());
        }
        Ok(())
    }

    /// Notes that the sender of a transfer is alive. Does nothing if there is no such transfer.
    pub fn renew(&self, group: GroupId, transfer: u64) {
        if let Ok(found) = find(&mut self.incoming.lock(), group, transfer) {
            found.touched = Instant::now();
        }
    }

    /// Aborts the group's transfer and deletes its files, if the replica's `applied` index has overtaken it. The
    /// heartbeat ticker calls this, because no request about the transfer arrives once its sender has died.
    pub fn abort_overtaken(&self, group: GroupId, applied: u64) {
        let mut incoming = self.incoming.lock();
        if incoming.get(&group).is_some_and(|found| found.is_overtaken(applied)) {
            incoming.remove(&group);
        }
    }

    /// Returns `None` if the transfer has not been opened, or has ended.
    pub fn idle_times(&self, group: GroupId, transfer: u64) -> Option<IdleTimes> {
        let incoming = self.incoming.lock();
        let found = incoming.get(&group).filter(|found| found.transfer == transfer)?;
        Some(IdleTimes {
            since_request: found.touched.elapsed(),
            since_delivery: found.advanced.elapsed(),
        })
    }

    /// Describes the snapshot that a replica is receiving or installing. `applied` is the replica's applied index. A
    /// transfer that the replica has overtaken is left out.
    pub fn report(&self, group: GroupId, applied: u64, config: &RaftConfig) -> SnapshotReport {
        let receiving = self
            .incoming
            .lock()
            .get(&group)
            .filter(|found| !found.is_overtaken(applied))
            .map(Incoming::describe);
        let incoming = receiving.or_else(|| self.installs.lock().get(&group)?.describe(config));
        SnapshotReport { applied, incoming }
    }

    /// Fails if a snapshot clearly does not fit, so that it does not fill the disk again and again. The estimate
    /// includes deleted rows that the sender has not compacted away, so only half of it is required, and half of the
    /// reserve.
    pub async fn require_room_to_receive(&self, estimated_bytes: u64) -> Result<(), String> {
        if estimated_bytes == 0 {
            return Ok(());
        }
        let vfs = self.vfs.clone();
        let staging = self.staging.clone();
        let space = self.tasks.blocking(move || vfs.space(&staging)).await;
        let space = space.map_err(|error| error.to_string())?;
        match (estimated_bytes.saturating_add(free_min(space)) / 2).saturating_sub(space.free) {
            0 => Ok(()),
            missing => Err(format!(
                "the receiver needs {} MiB more free disk space",
                missing.div_ceil(1 << 20)
            )),
        }
    }

    /// Writes the next chunk. Chunks must arrive in order, but may be repeated.
    pub async fn chunk(&self, group: GroupId, chunk: SnapshotChunk, bytes: Bytes) -> Result<(), String> {
        if crc32c::crc32c(&bytes) != chunk.crc {
            return Err("chunk checksum mismatch".to_string());
        }
        let at = (
            usize::try_from(chunk.file).map_err(|_| "the chunk belongs to no announced file")?,
            chunk.offset,
        );
        let writing = Arc::clone(&find(&mut self.incoming.lock(), group, chunk.transfer)?.writing);
        // Opt out of Tokio's cooperative scheduling. It could make this task yield before it has joined the lock's
        // queue, so a later chunk could overtake this one.
        let _writing = tokio::task::unconstrained(writing.lock()).await;
        let accepted = find(&mut self.incoming.lock(), group, chunk.transfer)?.accept(at, &chunk, &bytes)?;
        let Some((file, crc)) = accepted else { return Ok(()) };
        let vfs = self.vfs.clone();
        let end = chunk.offset + bytes.len() as u64;
        let written = self
            .tasks
            .blocking(move || write_chunk(&*vfs, &file, chunk.offset, &bytes))
            .await;
        let mut incoming = self.incoming.lock();
        let transfer = find(&mut incoming, group, chunk.transfer)?;
        if let Err(error) = written {
            // The sender starts over, so free the space now.
            incoming.remove(&group);
            return Err(error.to_string());
        }
        // If the write was slow, a repetition of the chunk may have overtaken it. Both write the same bytes, so only
        // the first to finish advances the position.
        if transfer.at == at {
            let uninstalled = &transfer.staging.uninstalled_bytes;
            uninstalled.fetch_add(end - chunk.offset, Ordering::Relaxed);
            transfer.advanced = Instant::now();
            transfer.at.1 = end;
            transfer.crc = crc;
        }
        Ok(())
    }

    /// Runs `install` in the background, unless an earlier call did so for this transfer, and returns its response. So
    /// a connection that is lost during an installation does not cost another transfer. Returns `None` if the node
    /// is stopping.
    pub async fn install_once<F>(&self, group: GroupId, transfer: u64, install: F) -> Option<Bytes>
    where
        F: Future<Output = Bytes> + Send + 'static,
    {
        let snapshot = find(&mut self.incoming.lock(), group, transfer)
            .ok()
            .map(|found| found.describe());
        let mut response = {
            let mut installs = self.installs.lock();
            if installs.get(&group).is_none_or(|last| last.transfer != transfer) {
                let (respond, response) = watch::channel(None);
                let running = Install {
                    transfer,
                    snapshot,
                    began: Instant::now(),
                    response,
                };
                installs.insert(group, running);
                self.tasks
                    .spawn(async move { drop(respond.send_replace(Some(install.await))) });
            }
            installs.get(&group)?.response.clone()
        };
        let ended = response.wait_for(Option::is_some).await.ok()?;
        Option::clone(&ended)
    }

    /// Completes a transfer and returns its sender's vote and the snapshot, ready to be installed.
    pub async fn done(&self, group: GroupId, transfer: u64) -> Result<(Vote, Files), String> {
        let taken = {
            let mut incoming = self.incoming.lock();
            let found = find(&mut incoming, group, transfer)?;
            found.skip_full_files();
            let is_complete = !found.has_more_files && found.at == (found.files.len(), 0);
            if !is_complete && !planted!(PartialSnapshotInstalled) {
                return Err("the snapshot is incomplete: files are missing".to_string());
            }
            incoming.remove(&group).ok_or(NO_SUCH_TRANSFER)?
        };
        self.require_free(group, &taken.applied)?;
        let vfs = self.vfs.clone();
        let path = taken.staging.path.clone();
        self.tasks
            .blocking(move || vfs.sync_dir(&path))
            .await
            .map_err(|error| error.to_string())?;
        let files = Files {
            applied: taken.applied,
            files: taken.files,
            staging: taken.staging,
        };
        Ok((taken.vote, files))
    }

    /// Durably replaces the group's rows with those of the snapshot.
    pub async fn install(
        self: &Arc<Self>,
        shared: &Arc<Shared>,
        meta: &SnapshotMeta,
        data: SnapshotData,
    ) -> Result<(), Error> {
        let snapshot = match data {
            SnapshotData::Files(files) => files,
            SnapshotData::Rows(source) => Arc::new(self.export(&source).await?),
        };
        if snapshot.applied.log_id != meta.last_log_id {
            return Err(Error::Rejected(
                "the snapshot's log id differs from the announced one".to_string(),
            ));
        }
        let extent = snapshot.applied.extent;
        let mut extra = BatchBuilder::new();
        match self
            .claimed(shared.group)
            .zip(extent)
            .filter(|(old, new)| new.end_slot < old.end_slot)
        {
            // The group was split meanwhile. The slots that it lost stay claimed until their stale rows are gone.
            Some((old, new)) => extra.delete_range(&slots(&record::Extent {
                first_slot: new.end_slot,
                ..old
            })),
            None => self.claim(shared.group, extent).map_err(Error::ExtentTaken)?,
        }
        let extra = extra.finish().map_err(|error| Error::Rejected(error.to_string()))?;
        let store = shared.store.clone();
        let observer = shared.observer.clone();
        let group = shared.group;
        let index = snapshot.applied.index();
        let files = snapshot.files.clone();
        let ingest = move || {
            if let Some(extent) = &extent {
                store.prepare_ingest(&slots(extent), files.iter().map(|file| file.bytes).sum())?;
            }
            store.ingest(&files, &extra).map(|()| observer.installed(group, index))
        };
        self.tasks.blocking(ingest).await.map_err(Error::storage)?;
        shared.meters.snapshots_installed.increment(1);
        shared.snapshots_installed.fetch_add(1, Ordering::Relaxed);
        snapshot.mark_installed();
        shared.set_applied(snapshot.applied.clone());
        self.claim(shared.group, extent).map_err(Error::ExtentTaken)
    }

    /// Aborts the incoming transfer of a removed group and releases its slots.
    pub fn forget(&self, group: GroupId) {
        self.incoming.lock().remove(&group);
        self.installs.lock().remove(&group);
        self.extents.lock().remove(&group);
    }

    /// Returns a random transfer id. It is never 0, which stands for no transfer.
    pub fn new_transfer_id(&self) -> u64 {
        // 64 of the 128 random bits are enough.
        (self.entropy.next() as u64).max(1)
    }

    /// Creates a directory for one snapshot. Blocks on disk I/O.
    pub fn new_staging(&self, what: &str, group: GroupId) -> Result<Staging, Error> {
        loop {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let path = self.staging.join(format!("{what}-{group}-{number}"));
            // Skip names that are in use: a directory that is not ours must not be deleted with the snapshot.
            if self.vfs.file_type(&path).map_err(staging_error)?.is_none() {
                self.vfs.create_dir_all(&path).map_err(staging_error)?;
                let directory = StagingDir {
                    vfs: self.vfs.clone(),
                    path,
                    uninstalled_bytes: AtomicU64::new(0),
                    discarded_bytes: self.discarded_bytes.clone(),
                };
                return Ok(Staging::new(directory, &self.tasks));
            }
        }
    }
}

/// Returns the key ranges of a group's snapshot, in order.
pub(crate) fn snapshot_ranges(group: GroupId, applied: &AppliedState) -> Vec<KeyRange> {
    let rows = applied.extent.map(|extent| {
        // The planted bug exports only half of the slots. Round up, so that the first slot is always included. Without
        // that slot, the cluster could not bootstrap.
        let half = (extent.first_slot + extent.end_slot).div_ceil(2);
        let short = record::Extent {
            end_slot: half,
            ..extent
        };
        slots(if planted!(SnapshotCutShort) { &short } else { &extent })
    });
    rows.into_iter().chain([keys::group_rows(group)]).collect()
}

/// Stores a received chunk, unless that would leave too little space for the log. A full disk would stop this node.
fn write_chunk(vfs: &dyn Vfs, file: &SnapshotFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let space = vfs.space(file.path.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    // Half of the reserve may be used, because a node that is short of space still needs its replicas.
    if space.free < bytes.len() as u64 + free_min(space) / 2 {
        return Err(io::Error::other("not enough disk space to receive a snapshot"));
    }
    let open = vfs.open(&file.path, Open::Create)?;
    open.write_at(bytes, offset)?;
    // Sync every chunk. Syncing a whole file at once would delay the syncs of the log on the same disk.
    if offset + bytes.len() as u64 == file.bytes {
        open.sync_all()
    } else {
        open.sync_data()
    }
}

fn free_min(space: Space) -> u64 {
    FREE_BYTES_MIN.min(space.total / 20)
}

/// Removes each subdirectory that has the name of a staged snapshot and holds only snapshot files.
fn remove_leftovers(vfs: &dyn Vfs, staging: &Path) -> io::Result<()> {
    for name in vfs.list(staging)?.iter().filter(|name| is_staging_name(name)) {
        let dir = staging.join(name);
        if vfs.file_type(&dir)? == Some(FileType::Directory)
            && vfs.list(&dir)?.iter().all(|file| is_snapshot_file(file))
        {
            vfs.remove_dir_all(&dir)?;
        }
    }
    Ok(())
}

/// Returns whether [`Snapshots::new_staging`] could have generated this name.
fn is_staging_name(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u64>().is_ok_and(|number| number.to_string() == text);
    let numbers = name
        .strip_prefix("cut-")
        .or_else(|| name.strip_prefix("in-"))
        .and_then(|rest| rest.split_once('-'));
    numbers.is_some_and(|(group, number)| is_number(group) && is_number(number))
}

/// RocksDB's snapshot files end in `.sst`, those of the simulated store in `.rows`.
fn is_snapshot_file(name: &str) -> bool {
    let stem = name.strip_suffix(".sst").or_else(|| name.strip_suffix(".rows"));
    stem.is_some_and(|stem| stem == "extra" || (stem.len() == 6 && stem.bytes().all(|byte| byte.is_ascii_digit())))
}

impl Install {
    /// Returns `None` if the installation has ended.
    fn describe(&self, config: &RaftConfig) -> Option<IncomingSnapshot> {
        if self.response.borrow().is_some() {
            return None;
        }
        let snapshot = self.snapshot?;
        Some(IncomingSnapshot {
            is_installing: true,
            is_stalled: self.began.elapsed() > config.install_timeout(snapshot.received_bytes),
            ..snapshot
        })
    }
}

impl Incoming {
    fn is_overtaken(&self, applied: u64) -> bool {
        self.applied.index() <= applied
    }

    fn describe(&self) -> IncomingSnapshot {
        let worked = self.advanced - self.opened;
        let patience = (worked / PATIENCE_DIVISOR).clamp(PATIENCE_MIN, IDLE_TIMEOUT);
        IncomingSnapshot {
            transfer: self.transfer,
            sender: self.vote.leader_id.node_id,
            index: self.applied.index(),
            received_bytes: self.staging.uninstalled_bytes.load(Ordering::Relaxed),
            estimated_bytes: self.estimated_bytes,
            age_ms: u32::try_from(self.opened.elapsed().as_millis()).unwrap_or(u32::MAX),
            is_installing: false,
            is_stalled: self.touched.elapsed() > patience || self.advanced.elapsed() > patience + STEP_TIME_MAX,
        }
    }

    /// Validates the chunk at position `at`. Returns its file and the checksum of that file up to the chunk's end, or
    /// `None` if the chunk is already stored.
    fn accept(
        &mut self,
        at: (usize, u64),
        chunk: &SnapshotChunk,
        bytes: &[u8],
    ) -> Result<Option<(SnapshotFile, u32)>, String> {
        self.touched = Instant::now();
        self.skip_full_files();
        if at < self.at {
            return Ok(None);
        }
        if at != self.at {
            return Err("a chunk is missing".to_string());
        }
        let number = at.0;
        if self.has_more_files
            && number == self.files.len()
            && let Some(head) = chunk.head
        {
            if number == FILES_MAX {
                return Err(format!("the snapshot has more than {FILES_MAX} files"));
            }
            self.files.push(self.staging.file(number, &head));
            self.has_more_files = !chunk.is_last_file;
        }
        let file = self.files.get(number).ok_or("the chunk belongs to no announced file")?;
        let end = chunk.offset + bytes.len() as u64;
        let crc = crc32c::crc32c_append(self.crc, bytes);
        if end > file.bytes {
            return Err("a snapshot file is longer than its sender announced".to_string());
        }
        // Reject a corrupt file now. Otherwise installing it would fail and stop this node, even though the fault lies
        // with the sender.
        if end == file.bytes && crc != file.crc {
            return Err("file checksum mismatch".to_string());
        }
        Ok(Some((file.clone(), crc)))
    }

    fn skip_full_files(&mut self) {
        while self.files.get(self.at.0).is_some_and(|file| self.at.1 == file.bytes) {
            self.at = (self.at.0 + 1, 0);
            self.crc = 0;
        }
    }
}

/// Fails with the id of a group other than `group` that holds some slots of `extent`.
fn require_no_overlap(
    extents: &BTreeMap<GroupId, record::Extent>,
    group: GroupId,
    extent: &record::Extent,
) -> Result<(), GroupId> {
    if planted!(OverlappingSlotsAccepted) {
        return Ok(());
    }
    let taken = extents
        .iter()
        .find(|(other, held)| **other != group && overlap(held, extent));
    taken.map_or(Ok(()), |(other, _)| Err(*other))
}

fn find(incoming: &mut BTreeMap<GroupId, Incoming>, group: GroupId, transfer: u64) -> Result<&mut Incoming, String> {
    incoming
        .get_mut(&group)
        .filter(|found| found.transfer == transfer)
        .ok_or_else(|| NO_SUCH_TRANSFER.to_string())
}
