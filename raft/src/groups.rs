//! Manages all Raft groups of a node: opens, creates and removes them, flushes their rows and purges their logs. The
//! node creates one [`Groups`] at startup, and its reconciler then adds and removes replicas.
//!
//! An *empty replica* is one that waits for its first snapshot. A *tombstone* records the last entry that a removed
//! replica had acknowledged.
//!
//! # Contract
//! A group exists on this node iff the state store has its `State` row.
//!
//! | crash after | state on disk | recovery |
//! | --- | --- | --- |
//! | create: rows written | nothing, or the rows | the group is created again, or opens normally |
//! | create: rows flushed | the rows, and the log of an earlier replica | the group opens with the usable part |
//! | remove: log emptied | the rows, the vote and a tombstone | the group opens and is removed again |
//! | remove: rows deleted | the vote and a tombstone | none needed: both are kept |
//!
//! A vote is never deleted. A replica that is added again honours its old vote and its tombstone (`tombstone.rs`).
//! A split also creates a group (`split.rs`).

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bristlecone_raft_proto::record;
use bristlecone_runtime::planted;
use bristlecone_runtime::{Entropy, Tasks};
use bristlecone_storage::fatal::FatalError;
use bristlecone_storage::log::{Log, LogError};
use bristlecone_storage::state::{self, BatchBuilder, Direction, StateStore, Usage, keys};
use bristlecone_storage::vfs::Vfs;
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, Membership, Raft, ServerState};
use parking_lot::{Mutex, RwLock};
use prost::Message;
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;

use crate::config::RaftConfig;
use crate::cursor::EpochId;
use crate::erasure::erase_log_periodically;
use crate::error::{Error, UnsupportedLevel};
use crate::gate::ProposalGate;
use crate::group::{Core, Group, Inner, Leadership, fatal_reason};
use crate::heartbeat::{LeaderContact, Ticker, run_ticker};
use crate::log_store::{LogStore, decode_vote};
use crate::network::{Factory, Link};
use crate::observer::Observer;
use crate::purge::{LogGrowth, Purger, Room, limited_by_disk};
use crate::runtime::NodeContext;
use crate::shared::{AppliedState, Shared, group_rows, slots};
use crate::sleep::Sleep;
use crate::snapshot::Snapshots;
use crate::split::open_children;
use crate::state_machine::StateMachine;
use crate::tombstone;
use crate::transport::Transport;
use crate::types::{self, LeaderId, LogId, Member, StoredMembership, Vote};
use crate::{GroupId, NodeId};

/// The dependencies of a node's groups.
#[derive(Debug, Clone)]
pub struct Env {
    /// This node's id.
    pub node_id: NodeId,
    /// The segment log that all groups share.
    pub log: Log,
    /// The state store that all groups share.
    pub state: Arc<dyn StateStore>,
    /// The file system for staged snapshots. It must be the one that the state store exports to.
    pub vfs: Arc<dyn Vfs>,
    /// Sends requests to other nodes.
    pub transport: Arc<dyn Transport>,
    /// Runs background and blocking work.
    pub tasks: Tasks,
    /// The source of randomness.
    pub entropy: Arc<dyn Entropy>,
    /// Receives applied entries and fatal errors.
    pub observer: Arc<dyn Observer>,
    /// Raft settings.
    pub config: RaftConfig,
}

/// A handle to all groups of this node. It is cheap to clone.
#[derive(Clone)]
pub struct Groups {
    pub(crate) node: Arc<Node>,
}

pub(crate) struct Node {
    pub env: Env,
    context: NodeContext,
    settings: Arc<Config>,
    pub snapshots: Arc<Snapshots>,
    pub ticker: Arc<Ticker>,
    growth: Arc<LogGrowth>,
    is_starved: Arc<AtomicBool>,
    pub groups: RwLock<BTreeMap<GroupId, Group>>,
    /// Signals that `groups` has changed.
    listed: watch::Sender<()>,
    /// Held while a group is created, opened or removed.
    pub changing: tokio::sync::Mutex<()>,
    /// Background tasks, which are aborted at shutdown.
    background_tasks: Mutex<Vec<AbortHandle>>,
}

/// The log id of an empty replica. It precedes the first entry of every group.
const EMPTY_LOG_ID: LogId = LogId {
    leader_id: LeaderId { term: 0, node_id: 0 },
    index: 0,
};

/// The log id of a new group's first state. No log has this entry, so an empty replica needs a snapshot.
pub(crate) const FIRST_LOG_ID: LogId = LogId {
    leader_id: LeaderId { term: 1, node_id: 0 },
    index: FIRST_INDEX,
};
/// The index after which the log of a new group begins, such as that of a split's child.
pub const FIRST_INDEX: u64 = 1;

/// The members of a new group: internal addresses by node id.
pub type Members = BTreeMap<NodeId, String>;

impl Groups {
    /// Creates the manager without opening any group. Blocks briefly on disk I/O.
    ///
    /// # Errors
    /// [`Error::Config`] if the settings are invalid, or [`Error::Storage`] if the staging directory is unusable.
    pub fn new(env: Env) -> Result<Self, Error> {
        let settings = env.config.to_openraft("bristlecone")?;
        let snapshots = Snapshots::new(env.vfs.clone(), env.tasks.clone(), env.entropy.clone(), &env.config)?;
        let context = NodeContext {
            tasks: env.tasks.clone(),
            entropy: env.entropy.clone(),
        };
        let growth = LogGrowth::new(env.config.flush_log_bytes);
        let node = Node {
            env,
            context,
            settings,
            snapshots: Arc::new(snapshots),
            ticker: Arc::default(),
            growth,
            is_starved: Arc::default(),
            groups: RwLock::new(BTreeMap::new()),
            listed: watch::Sender::new(()),
            changing: tokio::sync::Mutex::new(()),
            background_tasks: Mutex::default(),
        };
        Ok(Self { node: Arc::new(node) })
    }

    /// Opens every group in the state store, replays its log, and starts the background tasks. Call it once.
    ///
    /// # Errors
    /// - [`Error::Storage`]: storage failed.
    /// - [`Error::RowsLost`]: the state store is older than the start of the log.
    /// - [`Error::ExtentTaken`]: two stored groups own the same slot.
    /// - [`Error::Unsupported`]: a group has applied an entry of a feature level that this node does not support.
    pub fn open_existing(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let _changing = self.node.changing.lock().await;
            let mut stored = Vec::new();
            list_stored_groups(&*self.node.env.state, &mut stored).map_err(Error::storage)?;
            self.node.require_rows(&stored)?;
            for id in stored {
                match self.node.open(id).await {
                    // This is the child of a split that its parent has just replayed. Skip it: `open_children` opens it
                    // once there is room to flush its rows.
                    Err(Error::Busy(_) | Error::NoRoom) if self.node.snapshots.splits.is_unopened(id) => {}
                    opened => drop(opened?),
                }
            }
            let Env { tasks, config, .. } = &self.node.env;
            let background_tasks = [
                tasks.spawn(flush_and_purge(self.clone())),
                tasks.spawn(run_ticker(self.clone(), config.heartbeat)),
                tasks.spawn(erase_log_periodically(self.clone())),
            ];
            self.node.background_tasks.lock().extend(background_tasks);
            self.node
                .background_tasks
                .lock()
                .push(tasks.spawn(open_children(self.clone())));
            Ok(())
        })
    }

    /// Creates this node's replica of a new group. Every member must call this with the same arguments.
    ///
    /// The group can elect a leader once a quorum of the voters has created it. A single voter leads immediately.
    ///
    /// # Errors
    /// - [`Error::Rejected`]: the membership is invalid.
    /// - [`Error::AlreadyExists`], [`Error::ExtentTaken`]: this node already has the group or some of its slots.
    /// - [`Error::NoRoom`]: the disk cannot take the unflushed rows.
    /// - [`Error::Storage`]: storage failed.
    pub fn create(
        &self,
        id: GroupId,
        extent: record::Extent,
        voters: Members,
        learners: Members,
    ) -> BoxFuture<'_, Result<Group, Error>> {
        Box::pin(async move {
            self.create_at(id, extent, record::Cursor::default(), voters, learners)
                .await
        })
    }

    /// Like [`Groups::create`], for a group whose rows are already in the store and were written up to `cursor`, the
    /// position of the last applied batch (`cursor.rs`). Every member must have the same rows. Replicas that are added
    /// later get them in a snapshot.
    ///
    /// # Errors
    /// As for [`Groups::create`].
    pub fn create_at(
        &self,
        id: GroupId,
        extent: record::Extent,
        cursor: record::Cursor,
        voters: Members,
        learners: Members,
    ) -> BoxFuture<'_, Result<Group, Error>> {
        Box::pin(async move {
            let members = voters.iter().chain(&learners);
            let members: BTreeMap<NodeId, Member> = members
                .map(|(node, address)| {
                    (
                        *node,
                        Member {
                            address: address.clone(),
                        },
                    )
                })
                .collect();
            let membership = Membership::new(vec![voters.into_keys().collect()], members)
                .map_err(|error| Error::Rejected(error.to_string()))?;
            let membership = StoredMembership::new(Some(FIRST_LOG_ID), membership);
            let extent = record::Extent { group_id: id, ..extent };
            self.create_replica(
                id,
                AppliedState::new(Some(FIRST_LOG_ID), membership, cursor, Some(extent)),
            )
            .await
        })
    }

    /// Creates an empty replica of an existing group. It is filled by a snapshot once the leader adds it as a learner.
    ///
    /// # Errors
    /// [`Error::AlreadyExists`] if this node already has the group, [`Error::NoRoom`] if the disk cannot take the
    /// unflushed rows, or [`Error::Storage`] if storage failed.
    pub fn create_empty(&self, id: GroupId) -> BoxFuture<'_, Result<Group, Error>> {
        Box::pin(async move {
            let nothing = AppliedState::new(
                Some(EMPTY_LOG_ID),
                StoredMembership::default(),
                Default::default(),
                None,
            );
            self.create_replica(id, nothing).await
        })
    }

    /// Sets whether this node is *starved*: so short of CPU or disk time that messages are expected to be late. If so,
    /// elections begin and commits time out later, because a new leader or epoch would only add to the load.
    pub fn set_starved(&self, is_starved: bool) {
        self.node.is_starved.store(is_starved, Ordering::Relaxed);
    }

    /// Returns the log that all groups share.
    pub fn log(&self) -> &Log {
        &self.node.env.log
    }

    /// Returns the open group with this id, if there is one.
    pub fn group(&self, id: GroupId) -> Option<Group> {
        self.node.groups.read().get(&id).cloned()
    }

    /// Returns all open groups, ordered by id.
    pub fn list(&self) -> Vec<Group> {
        self.node.groups.read().values().cloned().collect()
    }

    /// Returns a receiver that is notified when a group is opened, such as the child of a split, or is removed.
    pub fn watch_list(&self) -> watch::Receiver<()> {
        self.node.listed.subscribe()
    }

    /// Flushes the rows of all groups. The child of a split cannot open before a flush, so flushing shortly before a
    /// split shortens that wait.
    ///
    /// # Errors
    /// [`Error::NoRoom`] if the disk cannot take the rows, or [`Error::Storage`] if the flush fails.
    pub async fn flush(&self) -> Result<(), Error> {
        self.node.require_room_to_flush().await?;
        self.node.flush().await
    }

    /// Deletes this node's replica, including its rows and log entries. Its vote and last log id are kept.
    ///
    /// Remove this node from the group's membership first.
    ///
    /// # Errors
    /// [`Error::NoSuchGroup`] if the group is not open on this node, [`Error::NoRoom`] if the disk cannot take the
    /// unflushed rows, or [`Error::Storage`] if storage failed.
    pub fn remove(&self, id: GroupId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let _changing = self.node.changing.lock().await;
            self.node.require_room_to_flush().await?;
            let removed = self.node.groups.write().remove(&id);
            let group = removed.ok_or(Error::NoSuchGroup(id))?;
            self.node.listed.send_replace(());
            group.inner.shared.mark_removed();
            group.shutdown().await;

            let _group_rows = self.node.snapshots.splits.group_rows.lock().await;
            let extent = self.node.snapshots.claimed(id);
            let mut batch = BatchBuilder::new();
            if let Some(extent) = &extent {
                batch.delete_range(&slots(extent));
            }
            batch.delete_range(&keys::group_rows(id));
            let batch = batch.finish().map_err(|error| Error::Rejected(error.to_string()))?;

            // Empty the log first. After a crash, a log with entries but no rows would look like data loss.
            self.node.empty_log(id).await?;
            let store = self.node.env.state.clone();
            let remove = move || {
                store.write(&[batch])?;
                store.flush()?;
                match extent {
                    Some(extent) => store.reclaim(&slots(&extent)),
                    None => Ok(()),
                }
            };
            self.node.env.tasks.blocking(remove).await.map_err(Error::storage)?;
            self.node.snapshots.forget(id);
            Ok(())
        })
    }

    /// Stops all groups and flushes their rows. The caller remains responsible for closing the log.
    ///
    /// # Errors
    /// [`Error::NoRoom`] if the disk cannot take the rows, or [`Error::Storage`] if the flush fails.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let _changing = self.node.changing.lock().await;
            for task in self.node.background_tasks.lock().drain(..) {
                task.abort();
            }
            let groups = std::mem::take(&mut *self.node.groups.write());
            futures::future::join_all(groups.values().map(Group::shutdown)).await;
            self.flush().await
        })
    }

    async fn create_replica(&self, id: GroupId, applied: AppliedState) -> Result<Group, Error> {
        let _changing = self.node.changing.lock().await;
        let node = &self.node;
        let own_rows = node.snapshots.splits.group_rows.lock().await;
        let store = node.env.state.clone();
        let stored = node.env.tasks.blocking(move || AppliedState::read(id, &*store)).await?;
        if stored.is_some() {
            return Err(Error::AlreadyExists(id));
        }
        node.require_room_to_flush().await?;
        node.snapshots.claim(id, applied.extent).map_err(Error::ExtentTaken)?;
        if let Some(first) = &applied.log_id {
            // Discard any entries left by an earlier replica of this group, but keep its vote.
            let first = types::log_id_to(first);
            wait_for(|done| node.env.log.reset(id, first, done)).await?;
        }
        let store = node.env.state.clone();
        let rows = group_rows(id, &applied);
        let write = move || store.write(&[rows]).and_then(|()| store.flush());
        node.env.tasks.blocking(write).await.map_err(Error::storage)?;
        drop(own_rows);
        node.open(id).await
    }
}

impl Node {
    pub fn group(&self, id: GroupId) -> Option<Group> {
        self.groups.read().get(&id).cloned()
    }

    /// Fails unless the disk can take the unflushed rows. A failed flush would stop the node. Postponing the flush is
    /// safe, because the entries are in the log, whose files are already allocated.
    pub async fn require_room_to_flush(&self) -> Result<(), Error> {
        if let Ok(usage) = self.store_usage().await
            && usage.unflushed >= self.free_bytes().await
        {
            return Err(Error::NoRoom);
        }
        Ok(())
    }

    async fn store_usage(&self) -> Result<Usage, state::Error> {
        let store = self.env.state.clone();
        self.env.tasks.blocking(move || store.usage()).await
    }

    /// Returns the free bytes on the log's disk.
    async fn free_bytes(&self) -> u64 {
        let log = self.env.log.clone();
        self.env.tasks.blocking(move || log.free_bytes()).await
    }

    async fn flush(&self) -> Result<(), Error> {
        let store = self.env.state.clone();
        self.env
            .tasks
            .blocking(move || store.flush())
            .await
            .map_err(Error::storage)
    }

    /// Fails if the log has entries of a group that has no rows. Such a replica would forget the entries that it has
    /// acknowledged, and could elect a leader that does not have them.
    fn require_rows(&self, stored: &[GroupId]) -> Result<(), Error> {
        let mut lost = groups_with_entries(&self.env.log);
        lost.retain(|id| !stored.contains(id));
        if lost.is_empty() || planted!(LostRowsIgnored) {
            return Ok(());
        }
        Err(Error::RowsLost(format!(
            "the log has entries of groups {lost:?}, but their rows are missing"
        )))
    }

    /// Opens a stored group. The caller holds `changing`.
    pub fn open(&self, id: GroupId) -> BoxFuture<'_, Result<Group, Error>> {
        Box::pin(async move {
            let env = &self.env;
            let own_rows = self.snapshots.splits.group_rows.lock().await;
            let shared = Shared::load(id, env.state.clone(), env.observer.clone(), &env.tasks).await?;
            let shared = Arc::new(shared.ok_or(Error::NoSuchGroup(id))?);
            let applied = shared.applied();
            UnsupportedLevel::check(applied.cursor.feature_level, env.config.feature_level_max)
                .map_err(|error| Error::Unsupported(id, error))?;
            tombstone::check(&env.log, id)?;
            self.snapshots.claim(id, applied.extent).map_err(Error::ExtentTaken)?;
            drop(own_rows);

            // The rows of a split's child may not be durable yet. Flush them before the child writes to its log, so
            // that a crash cannot leave a log without rows.
            if shared.persisted(&env.tasks).await?.last_log_id < applied.log_id && !planted!(SplitChildNotFlushed) {
                self.require_room_to_flush().await?;
                self.flush().await?;
            }
            self.align_log(id, &applied).await?;

            let transport = env.transport.clone();
            let snapshots = self.snapshots.clone();
            let link = Link::new(
                env.node_id,
                shared.clone(),
                transport,
                snapshots,
                env.config.clone(),
                env.log.clone(),
            );
            let link = Arc::new(link);
            let log_store = LogStore::new(
                shared.clone(),
                env.log.clone(),
                self.growth.clone(),
                env.config.append_bytes_max,
            );
            let machine = StateMachine::new(shared.clone(), self.snapshots.clone(), env.tasks.clone(), &env.config);
            let machine_ended = machine.ended();

            let core = async {
                let core = Raft::build(
                    env.node_id,
                    self.settings.clone(),
                    Factory(link.clone()),
                    log_store,
                    machine,
                )
                .await?;
                core.run();
                Ok::<_, openraft::errors::RaftError<types::TypeConfig, openraft::ConfigError>>(core)
            };
            let core = self.context.enter(core).await;
            let core = core.map_err(|error| Error::Storage(core_failure(&shared, &env.log, error.to_string())))?;

            let (leads, leadership) = watch::channel(Leadership::default());
            env.tasks.spawn(publish_leadership(
                core.clone(),
                env.node_id,
                leads,
                Arc::clone(&shared),
                env.log.clone(),
            ));

            let inner = Inner {
                me: env.node_id,
                core,
                shared,
                link,
                log: env.log.clone(),
                config: env.config.clone(),
                leadership,
                last_attempted_epoch: Mutex::new(EpochId { term: 0, restart: 0 }),
                leader_contact: LeaderContact::new(),
                sleep: Sleep::new(Arc::clone(&self.ticker)),
                gate: ProposalGate::default(),
                kept_for_backup: AtomicU64::new(u64::MAX),
                suspended: AtomicBool::new(false),
                forked_at: OnceLock::new(),
                refuses_entries: AtomicBool::new(false),
                is_starved: Arc::clone(&self.is_starved),
                machine_ended,
            };
            let group = Group { inner: Arc::new(inner) };
            self.groups.write().insert(id, group.clone());
            self.listed.send_replace(());
            Ok(group)
        })
    }

    /// Reconciles a group's log with its rows after a restart.
    ///
    /// openraft applies committed entries even if this node has not synced them yet, so after a crash the rows may be
    /// ahead of the log. Rows that a repair fetched may be ahead of the log too. If the log does not have the last
    /// applied entry, or has a different entry at that index, the log is reset to start after it. If the log has a
    /// vote, the vote is kept. Otherwise a vote is derived from the last applied entry.
    ///
    /// The opposite case, in which the rows are older than the start of the log, is an error. No crash can cause it.
    async fn align_log(&self, id: GroupId, applied: &AppliedState) -> Result<(), Error> {
        let Some(applied) = applied.log_id else {
            return Ok(());
        };
        let log = &self.env.log;
        let state = log.state(id);
        if let Some(purged) = state.purged.filter(|purged| purged.index > applied.index) {
            return Err(Error::RowsLost(format!(
                "the rows of group {id} are at entry {}, but its log begins after entry {}",
                applied.index, purged.index
            )));
        }
        if state.vote.is_none() && applied != EMPTY_LOG_ID {
            let vote = Vote {
                leader_id: applied.leader_id,
                committed: false,
            };
            let bytes = Bytes::from(types::vote_to(&vote).encode_to_vec());
            wait_for(|done| log.save_vote(id, bytes, done)).await?;
        }
        if !self.log_contains(id, applied).await? {
            let to = types::log_id_to(&applied);
            wait_for(|done| log.reset(id, to, done)).await?;
        }
        Ok(())
    }

    /// Returns whether `entry` is in the group's log, or is the last one that was purged from it.
    async fn log_contains(&self, id: GroupId, entry: LogId) -> Result<bool, Error> {
        let log = &self.env.log;
        let entry = types::log_id_to(&entry);
        let state = log.state(id);
        if let Some(purged) = state.purged.filter(|purged| purged.index == entry.index) {
            return Ok(purged == entry);
        }
        if state.last.is_none_or(|last| last.index < entry.index) {
            return Ok(false);
        }
        let found = log.fetch(id, entry.index..entry.index + 1, usize::MAX).await;
        Ok(found
            .map_err(Error::storage)?
            .first()
            .is_some_and(|found| found.id == entry))
    }

    /// Replaces the entries of a stopped replica with a tombstone.
    async fn empty_log(&self, id: GroupId) -> Result<(), Error> {
        let log = &self.env.log;
        let state = log.state(id);
        if !planted!(TombstoneNotWritten) {
            wait_for(|done| tombstone::raise(log, id, state.last, done)).await?;
        }
        if let Some(vote) = state.vote.and_then(|bytes| decode_vote(bytes).ok()) {
            // Keep the vote, but mark it as uncommitted. Otherwise a future replica of this group would treat the node
            // that received the vote as its leader.
            let vote = types::vote_to(&Vote {
                committed: false,
                ..vote
            });
            wait_for(|done| log.save_vote(id, Bytes::from(vote.encode_to_vec()), done)).await?;
        }
        let nothing = types::log_id_to(&EMPTY_LOG_ID);
        log.save_committed(id, Bytes::from(nothing.encode_to_vec()));
        wait_for(|done| log.reset(id, nothing, done)).await
    }
}

/// Appends the groups that exist in `store` to `ids`. Those that were found before an error remain there.
pub(crate) fn list_stored_groups(store: &dyn StateStore, ids: &mut Vec<GroupId>) -> Result<(), state::Error> {
    store.scan(
        &keys::one_slot(keys::GROUP_SLOT),
        Direction::Forward,
        &mut |key: &[u8], _: &[u8]| {
            if let Ok((
                _,
                keys::Key::Group {
                    group,
                    row: keys::GroupRow::State,
                },
            )) = keys::Key::parse(key)
            {
                ids.push(group);
            }
            ControlFlow::Continue(())
        },
    )
}

/// Returns the groups of which this node has acknowledged an entry or a snapshot.
pub(crate) fn groups_with_entries(log: &Log) -> Vec<GroupId> {
    let has_entries = |id: &GroupId| log.state(*id).last.is_some_and(|last| last.index > EMPTY_LOG_ID.index);
    log.groups().into_iter().filter(has_entries).collect()
}

/// Starts a log operation and waits until it is durable.
pub(crate) async fn wait_for(start: impl FnOnce(bristlecone_storage::log::Done)) -> Result<(), Error> {
    let (done, waited) = oneshot::channel();
    start(Box::new(move |result| drop(done.send(result))));
    let result = waited.await.unwrap_or(Err(LogError::Closed));
    result.map_err(Error::storage)
}

/// Publishes leadership changes until the core ends. Reports an unexpected end to the observer.
///
/// A leader that has seen a higher vote is published as having no leader, without waiting for the core to save that
/// vote. Only the core names the next leader, so a leadership transfer does not end before the vote is saved.
async fn publish_leadership(core: Core, me: NodeId, leads: watch::Sender<Leadership>, shared: Arc<Shared>, log: Log) {
    let mut metrics = core.server_metrics();
    let mut last_vote = metrics.borrow_watched().vote.leader_id;
    let mut last_leader = None;
    let mut highest_votes = shared.watch_highest_vote();
    loop {
        let highest_vote = *highest_votes.borrow_and_update();
        let now = {
            let seen = metrics.borrow_watched();
            if std::mem::replace(&mut last_vote, seen.vote.leader_id) != last_vote && last_vote.node_id == me {
                shared.meters.elections.increment(1);
            }
            let claims_to_lead =
                seen.state == ServerState::Leader && seen.vote.committed && seen.current_leader == Some(me);
            let is_deposed = claims_to_lead && highest_vote > Some(seen.vote.leader_id);
            Leadership {
                term: seen.vote.leader_id.term,
                leader: if is_deposed { None } else { seen.current_leader },
                is_local: claims_to_lead && !is_deposed,
            }
        };
        // The first leader that this process hears of is not a change.
        if now
            .leader
            .is_some_and(|leader| last_leader.replace(leader).is_some_and(|last| last != leader))
        {
            shared.meters.leader_changes.increment(1);
        }
        leads.send_if_modified(|before| std::mem::replace(before, now) != now);
        tokio::select! {
            biased;
            changed = metrics.changed() => {
                if changed.is_err() {
                    break;
                }
            }
            Ok(()) = highest_votes.changed() => {}
        }
    }
    if let Some(reason) = fatal_reason(&core) {
        shared
            .observer
            .fatal(Some(shared.group), &core_failure(&shared, &log, reason));
    }
}

/// Returns why openraft has stopped a group. openraft's `reason` is only text, so the state machine and the log are
/// asked whether the disk is full.
fn core_failure(shared: &Shared, log: &Log, reason: String) -> FatalError {
    let failure = shared
        .failure
        .get()
        .cloned()
        .unwrap_or_else(|| FatalError::other(reason));
    FatalError {
        is_disk_full: failure.is_disk_full || log.is_full(),
        ..failure
    }
}

/// Flushes the state store and purges the logs whenever a flush is due.
async fn flush_and_purge(groups: Groups) {
    let env = &groups.node.env;
    let mut purger = Purger::default();
    let mut flushed: BTreeMap<GroupId, u64> = BTreeMap::new();
    loop {
        groups.node.growth.due(env.config.flush_interval).await;
        let free = groups.node.free_bytes().await;
        let open = groups.list();
        purger.retain(&open);
        let config = limited_by_disk(&env.config, free, open.len());
        groups.node.growth.set_limit(config.flush_log_bytes);
        let applied: BTreeMap<GroupId, u64> = open.iter().map(|group| (group.id(), group.applied())).collect();
        if applied != flushed && groups.node.require_room_to_flush().await.is_ok() && !planted!(PurgeAboveFlushed) {
            let store = env.state.clone();
            if let Err(error) = env.tasks.blocking(move || store.flush()).await {
                env.observer.fatal(None, &FatalError::of(&error));
                return;
            }
            flushed = applied;
        }
        let stored = groups.node.store_usage().await.map_or(0, |usage| usage.disk);
        let free = groups.node.free_bytes().await;
        for (group, room) in open.iter().zip(Room::of(&open, stored, free, &config)) {
            // If the group is stopping or busy, the next round tries again.
            if let Err(error) = purger.purge(group, &config, room).await {
                tracing::debug!(group = group.id(), %error, "failed to purge the log");
            }
        }
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "groups of node {}: {:?}", self.node.env.node_id, self.list())
    }
}
