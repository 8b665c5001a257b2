//! Fills a new state store with the rows of a node's groups, while none of them is open. The node's self-repair uses it
//! to replace a corrupt store.
//!
//! A split raises the generation of both the parent and the child.
//!
//! # Contract
//! - A group's rows come from the node's previous store or from any other replica; no leader is needed. They are
//!   accepted only if they are at or after the point to which the local log is purged, so the log supplies the rest.
//! - The log's entries are never changed: this node may be part of the quorum that committed them.
//! - A vote is never lowered. It is raised to the vote of the replica that sent the rows, so that this node rejects a
//!   deposed leader whose entries contradict the new rows. The vote is durable before the rows are.
//! - One source may have applied a split that another has not. The parent's rows from before the split include the
//!   child's slots, so they are refused if the child is already installed. If the child arrives later, the parent's
//!   rows are discarded, and the parent must be fetched again.
//! - If this node has applied a split that the other replicas have lost, the rebuild cannot finish, because the local
//!   log has entries of a child that exists nowhere else. [`Rebuild::lost_split`] reports this.
//! - Each group is installed atomically and durably, so a rebuild that starts again keeps the groups that are complete.
//! - Groups that are complete are served to other nodes, so nodes that rebuild at the same time can help each other.
//! - A fetch fails if its source delivers no bytes for [`HUNG_SOURCE_TIMEOUT`], even if it renews the transfer. The
//!   wait for the source's other transfers does not count. Such a source is asked last from then on, and is given more
//!   time, so that a rebuild also ends if its only source needs longer to export a file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bristlecone_raft_proto::record::Extent;
use bristlecone_runtime::planted;
use bristlecone_storage::state::{self, Batch, BatchBuilder, StateStore, keys};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, UnsupportedLevel};
use crate::frame::{
    self, Kind, Request, SnapshotChunk, SnapshotFetch, SnapshotOpen, SnapshotQuery, SnapshotResponse, Status,
};
use crate::groups::{Env, FIRST_INDEX, groups_with_entries, list_stored_groups, wait_for};
use crate::inbound::{decode, snapshot_response};
use crate::log_store::decode_vote;
use crate::network::Link;
use crate::shared::{AppliedState, Shared, overlap, slots};
use crate::snapshot::{Files, HUNG_SOURCE_TIMEOUT, IDLE_TIMEOUT, Snapshots};
use crate::transport::{Lane, TransportError};
use crate::types::{self, Vote};
use crate::{GroupId, NodeId, snapshot_send};

/// How long a source may take to begin sending a snapshot. Sending all of it may take longer.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How often a fetch checks the progress of its transfer.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time that a source is given to deliver bytes doubles after each slow failure, at most this many times.
const DOUBLINGS_MAX: u32 = 3;

/// Rebuilds the state store in [`Env::state`], which is empty or from an unfinished rebuild. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Rebuild {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    env: Env,
    snapshots: Arc<Snapshots>,
    /// The group and the transfer id of the current fetch. Any other snapshot is refused: a leader that sent it would
    /// count on this node having it, but the new store is discarded if the rebuild fails.
    expected: Mutex<Option<(GroupId, u64)>>,
    /// For each source, the number of fetches that failed after [`HUNG_SOURCE_TIMEOUT`] or more.
    slow_failures: Mutex<BTreeMap<NodeId, u32>>,
    /// The groups that need rows.
    needed: Mutex<BTreeSet<GroupId>>,
    /// The extents of the groups whose rows are complete.
    installed: Mutex<BTreeMap<GroupId, Extent>>,
    /// The state of each group in the previous store.
    previous: Mutex<BTreeMap<GroupId, AppliedState>>,
    lost_split: OnceLock<GroupId>,
}

impl Rebuild {
    /// Prepares the staging directory. Blocks briefly on disk I/O.
    ///
    /// # Errors
    /// [`Error::Storage`] if the staging directory or the store is unusable.
    pub fn new(env: Env) -> Result<Self, Error> {
        let snapshots = Arc::new(Snapshots::new(
            env.vfs.clone(),
            env.tasks.clone(),
            env.entropy.clone(),
            &env.config,
        )?);
        let installed = Mutex::new(claim_installed(&*env.state, &snapshots)?);
        let expected = Mutex::default();
        let previous = Mutex::default();
        let slow_failures = Mutex::default();
        let lost_split = OnceLock::new();
        let needed = Mutex::new(groups_with_entries(&env.log).into_iter().collect());
        let inner = Inner {
            env,
            snapshots,
            expected,
            slow_failures,
            needed,
            installed,
            previous,
            lost_split,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the groups that still need rows before the node can open them, ordered by id.
    pub fn missing(&self) -> Vec<GroupId> {
        let installed = self.inner.installed.lock();
        self.inner
            .needed
            .lock()
            .iter()
            .copied()
            .filter(|group| !installed.contains_key(group))
            .collect()
    }

    /// Returns a group that this node has split, but that a source has continued without that split. That happens if a
    /// majority starts from older copies of its disks. The rebuild cannot finish then, because the child has the slots.
    pub fn lost_split(&self) -> Option<GroupId> {
        self.inner.lost_split.get().copied()
    }

    /// Notes the groups of the previous store. The children of splits that were never opened have no log, but need rows
    /// too, because they may have no other replica. Blocks on the disk.
    pub fn read_previous(&self, previous: &dyn StateStore) {
        let mut groups = Vec::new();
        if let Err(error) = list_stored_groups(previous, &mut groups) {
            tracing::warn!(%error, "cannot list the groups of the old store");
        }
        for group in groups {
            let Ok(Some(applied)) = AppliedState::read(group, previous) else {
                continue;
            };
            if applied.index() == FIRST_INDEX {
                self.inner.needed.lock().insert(group);
            }
            self.inner.previous.lock().insert(group, applied);
        }
    }

    /// Copies a group's rows from the node's previous store. Their checksums are verified on the way.
    ///
    /// # Errors
    /// - [`Error::Rejected`]: the rows are corrupt, missing or too old. Fetch them instead.
    /// - [`Error::Storage`], [`Error::Unsupported`]: the node must stop.
    pub fn copy<'a>(&'a self, group: GroupId, previous: &'a Arc<dyn StateStore>) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let exported = self.inner.snapshots.export_from(previous.clone(), group).await;
            self.install(
                group,
                exported.map_err(|error| Error::Rejected(error.to_string()))?,
                None,
            )
            .await
        })
    }

    /// Returns `nodes` in the order in which to fetch from them. Those that have kept a fetch waiting in vain come
    /// last, so that a hung disk does not delay every group.
    pub fn order_sources(&self, nodes: BTreeSet<NodeId>) -> Vec<NodeId> {
        let mut sources: Vec<NodeId> = nodes.into_iter().collect();
        sources.sort_by_key(|node| self.slow_failures(*node));
        sources
    }

    /// Fetches a group's rows from its replica on node `from`.
    ///
    /// # Errors
    /// - [`Error::Rejected`], [`Error::Busy`]: that node cannot supply them now. Try another one, or retry later.
    /// - [`Error::Storage`], [`Error::Unsupported`]: the node must stop.
    pub fn fetch(&self, group: GroupId, from: NodeId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let Inner {
                snapshots, expected, ..
            } = &*self.inner;
            let transfer = snapshots.new_transfer_id();
            *expected.lock() = Some((group, transfer));
            let began = Instant::now();
            let fetched = self.receive(group, from, transfer).await;
            *expected.lock() = None;
            if fetched.is_err() && began.elapsed() >= HUNG_SOURCE_TIMEOUT {
                *self.inner.slow_failures.lock().entry(from).or_default() += 1;
            }

            let (files, vote) = fetched.inspect_err(|_| snapshots.forget(group))?;
            self.install(group, files, Some(vote)).await
        })
    }

    /// Handles a request that `from` sent with [`crate::Transport::call`], and returns the encoded response. Only
    /// snapshot transfers are served. Any other request is told that this node has no replica of the group.
    pub fn handle(&self, from: NodeId, request: Bytes) -> BoxFuture<'static, Bytes> {
        let this = self.clone();
        async move { this.serve(from, request).await.unwrap_or_else(frame::error_response) }.boxed()
    }

    async fn serve(&self, from: NodeId, request: Bytes) -> Result<Bytes, Status> {
        let Request { kind, group, body } = frame::decode_request(request)?;
        let Inner {
            env,
            snapshots,
            expected,
            ..
        } = &*self.inner;
        match kind {
            Kind::SnapshotOpen => {
                let open: SnapshotOpen = decode(body)?;
                if *expected.lock() != Some((group, open.transfer)) {
                    return Err(Status::NoSuchGroup);
                }
                if self.has_lost_split(group, &open) {
                    self.inner.lost_split.get_or_init(|| group);
                }
                self.discard_ancestor(open.extent).await.map_err(|_| Status::Stopped)?;
                Ok(snapshot_response(snapshots.open(group, &open).await))
            }
            Kind::SnapshotChunk => {
                let (chunk, bytes) = frame::decode_sized::<SnapshotChunk>(body).ok_or(Status::Malformed)?;
                Ok(snapshot_response(snapshots.chunk(group, chunk, bytes).await))
            }
            Kind::SnapshotQuery => {
                let SnapshotQuery { transfer } = decode(body)?;
                if *expected.lock() != Some((group, transfer)) {
                    return Err(Status::NoSuchGroup);
                }
                snapshots.renew(group, transfer);
                Ok(frame::response(&snapshots.report(group, 0, &env.config)))
            }
            Kind::SnapshotFetch => {
                let load = Shared::load(group, env.state.clone(), env.observer.clone(), &env.tasks);
                let shared = timeout(HUNG_SOURCE_TIMEOUT, load).await.map_err(|_| Status::Stopped)?;
                let shared = Arc::new(shared.map_err(|_| Status::Stopped)?.ok_or(Status::NoSuchGroup)?);
                let transport = env.transport.clone();
                let config = env.config.clone();
                let link = Link::new(
                    env.node_id,
                    shared,
                    transport,
                    snapshots.clone(),
                    config,
                    env.log.clone(),
                );
                Ok(snapshot_response(
                    snapshot_send::serve_fetch(&link, from, decode(body)?).await,
                ))
            }
            Kind::Append
            | Kind::Vote
            | Kind::PreVote
            | Kind::Transfer
            | Kind::SnapshotDone
            | Kind::Suspension
            | Kind::Pulse => Err(Status::NoSuchGroup),
        }
    }

    /// Asks `from` to send a snapshot, and returns it with the sender's vote.
    async fn receive(&self, group: GroupId, from: NodeId, transfer: u64) -> Result<(Files, Vote), Error> {
        let patience = HUNG_SOURCE_TIMEOUT * 2_u32.pow(self.slow_failures(from).min(DOUBLINGS_MAX));
        tokio::select! {
            biased;
            sent = self.request_rows(group, from, transfer) => sent?,
            () = self.until_stalled(group, transfer, patience) => {
                return Err(Error::Busy(format!("the node has sent no rows for {patience:?}; check its disk")));
            }
        }

        let done = self.inner.snapshots.done(group, transfer).await;
        let (vote, files) = done.map_err(Error::Rejected)?;
        Ok((files, vote))
    }

    /// Sends the request for a snapshot, and waits until the source has stopped sending.
    async fn request_rows(&self, group: GroupId, from: NodeId, transfer: u64) -> Result<(), Error> {
        let fetch = SnapshotFetch {
            transfer,
            index_min: self.index_min(group),
        };
        let request = frame::request(Kind::SnapshotFetch, group, &fetch);
        let transport = &self.inner.env.transport;
        match transport.call(from, Lane::Snapshot, request, FETCH_TIMEOUT).await {
            Ok(raw) => match frame::decode_response::<SnapshotResponse>(raw) {
                Ok(response) if response.rejection.is_empty() => Ok(()),
                Ok(response) => Err(Error::Rejected(response.rejection)),
                Err(Status::NoSuchGroup) => Err(Error::Rejected(
                    "the node has no sound replica of the group".to_string(),
                )),
                Err(status) => Err(Error::Busy(format!("the node responded with {status:?}"))),
            },
            Err(TransportError::Timeout) => self.wait_while_receiving(group, transfer).await,
            Err(error @ TransportError::Unreachable) => Err(Error::Busy(error.to_string())),
        }
    }

    /// Waits until no more requests arrive. The source keeps sending after the call has timed out.
    async fn wait_while_receiving(&self, group: GroupId, transfer: u64) -> Result<(), Error> {
        while let Some(idle) = self.inner.snapshots.idle_times(group, transfer) {
            if idle.since_request >= IDLE_TIMEOUT {
                return Ok(());
            }
            sleep(CHECK_INTERVAL).await;
        }
        Err(Error::Busy(format!(
            "the node is not sending the rows after {FETCH_TIMEOUT:?}"
        )))
    }

    /// Returns once the transfer has been opened, and has then delivered no bytes for `patience`.
    async fn until_stalled(&self, group: GroupId, transfer: u64, patience: Duration) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let idle = self.inner.snapshots.idle_times(group, transfer);
            if idle.is_some_and(|idle| idle.since_delivery >= patience) {
                return;
            }
        }
    }

    fn slow_failures(&self, source: NodeId) -> u32 {
        self.inner.slow_failures.lock().get(&source).copied().unwrap_or(0)
    }

    async fn install(&self, group: GroupId, snapshot: Files, source_vote: Option<Vote>) -> Result<(), Error> {
        let Inner { env, snapshots, .. } = &*self.inner;
        let index_min = self.index_min(group);
        let Some(applied) = snapshot.applied.log_id.filter(|applied| applied.index >= index_min) else {
            return Err(Error::Rejected(format!(
                "the rows are older than entry {index_min}, where the log begins"
            )));
        };
        UnsupportedLevel::check(snapshot.applied.cursor.feature_level, env.config.feature_level_max)
            .map_err(|error| Error::Unsupported(group, error))?;
        let extent = snapshot.applied.extent;
        self.discard_ancestor(extent).await?;
        let claimed = snapshots.claim(group, extent);
        claimed.map_err(|other| Error::Rejected(format!("group {other} holds some of its slots")))?;
        let leader_id = source_vote.map_or(applied.leader_id, |vote| vote.leader_id.max(applied.leader_id));
        self.raise_vote(
            group,
            Vote {
                leader_id,
                committed: false,
            },
        )
        .await?;
        if planted!(RepairDropsLogTail) {
            wait_for(|done| env.log.reset(group, types::log_id_to(&applied), done)).await?;
        }
        let store = env.state.clone();
        let observer = env.observer.clone();
        let ingest = move || {
            // Move the whole snapshot into the closure, and not only its list of files, because dropping the snapshot
            // deletes its files.
            let snapshot = snapshot;
            let ingested = store.ingest(&snapshot.files, &Batch::default());
            ingested.map(|()| {
                snapshot.mark_installed();
                observer.installed(group, applied.index);
            })
        };
        match env.tasks.blocking(ingest).await {
            Ok(()) => {}
            // A staged file was damaged on the local disk. The store is unchanged.
            Err(error @ state::Error::Corrupt { .. }) => {
                snapshots.forget(group);
                return Err(Error::Rejected(error.to_string()));
            }
            Err(error) => return Err(Error::storage(error)),
        }
        self.inner.installed.lock().insert(group, extent.unwrap_or_default());
        Ok(())
    }

    /// Returns whether the source has continued without a split that this node applied. Its snapshot then has a later
    /// log id than the group's previous rows, but a lower generation. A source that merely lags has an earlier log id.
    fn has_lost_split(&self, group: GroupId, open: &SnapshotOpen) -> bool {
        let offered = open
            .state
            .as_ref()
            .and_then(|state| AppliedState::from_records(state, open.extent).ok());
        let previous = self.inner.previous.lock();
        let (Some(offered), Some(own)) = (offered, previous.get(&group)) else {
            return false;
        };
        let generations = offered.extent.zip(own.extent);
        offered.log_id > own.log_id && generations.is_some_and(|(offered, own)| offered.generation < own.generation)
    }

    /// Deletes the rows of an installed group that still has some slots of `extent`, because its rows predate a split.
    async fn discard_ancestor(&self, extent: Option<Extent>) -> Result<(), Error> {
        let inner = self.inner.clone();
        let extent = extent.unwrap_or_default();
        // The closure also updates the in-memory state, because it keeps running if this future is dropped.
        let discard = move || {
            let mut installed = inner.installed.lock();
            let is_ancestor = |held: &Extent| overlap(held, &extent) && held.generation < extent.generation;
            let Some(ancestor) = installed.values().copied().find(is_ancestor) else {
                return Ok(());
            };
            let group = ancestor.group_id;
            tracing::info!(group, "discarding rows from before a split; they will be fetched again");
            let mut batch = BatchBuilder::new();
            batch.delete_range(&slots(&ancestor));
            batch.delete_range(&keys::group_rows(group));
            let batch = batch.finish().map_err(|error| Error::Rejected(error.to_string()))?;
            // The child's installation makes this durable. Until then, a crash only brings the ancestor back.
            inner.env.state.write(&[batch]).map_err(Error::storage)?;
            inner.snapshots.forget(group);
            installed.remove(&group);
            Ok::<_, Error>(())
        };
        self.inner.env.tasks.blocking(discard).await
    }

    async fn raise_vote(&self, group: GroupId, vote: Vote) -> Result<(), Error> {
        let log = &self.inner.env.log;
        let own = log.state(group).vote.map(decode_vote).transpose();
        let own = own.map_err(Error::storage)?;
        if own.is_some_and(|own| own.leader_id >= vote.leader_id) && !planted!(RepairLowersVote) {
            return Ok(());
        }
        wait_for(|done| log.save_vote(group, Bytes::from(types::vote_to(&vote).encode_to_vec()), done)).await
    }

    /// Returns the lowest applied index from which the local log can continue. It is at least 1, because index 0 is
    /// that of a replica that has no rows yet.
    fn index_min(&self, group: GroupId) -> u64 {
        self.inner.env.log.state(group).purged.map_or(0, |id| id.index).max(1)
    }
}

/// Returns the extents of the groups that are in `store` already, and claims their slots.
fn claim_installed(store: &dyn StateStore, snapshots: &Snapshots) -> Result<BTreeMap<GroupId, Extent>, Error> {
    let mut groups = Vec::new();
    let mut installed = BTreeMap::new();
    list_stored_groups(store, &mut groups).map_err(Error::storage)?;
    for group in groups {
        let Some(applied) = AppliedState::read(group, store)? else {
            continue;
        };
        let claimed = snapshots.claim(group, applied.extent);
        claimed.map_err(|other| Error::Rejected(format!("groups {group} and {other} hold the same slots")))?;
        installed.insert(group, applied.extent.unwrap_or_default());
    }
    Ok(installed)
}
