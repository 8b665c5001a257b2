//! The backup *agent*, which runs on every node. The coordinator (`coordinator/`) decides what to back up, and calls
//! the agents to pause their groups and to upload the rows and log entries of their replicas.
//!
//! A *chunk* is a range of a group's rows, and a *log segment* is a range of its Raft entries. To *ship* entries is to
//! upload them. A *target* is a backup destination, with the id of its encryption key.
//!
//! | File | Purpose |
//! | --- | --- |
//! | `positions.rs` | Reports and pauses the groups that this node leads |
//! | `uploads.rs` | Stores log segments and chunks |
//! | `retention.rs` | Keeps the log entries that are not stored yet |
//! | `destination.rs` | Checks a destination from every member |
//! | `setting.rs` | Compares the destination with this node's `--backup-to` |
//! | `directory.rs` | Keeps a node from using a directory that is not the cluster's, and reports one that cannot last |
//! | `flush.rs` | Requests a last restore point when this node stops |
//! | `status.rs` | Collects the members' reports, and derives warnings |
//! | `ownership.rs` | Follows the owner log, which decides whether the cluster may run |
//! | `drain.rs` | Stops the cluster for a takeover |
//!
//! # Contract
//! Every call may be repeated or abandoned. Objects are encrypted with the key that the metadata names, and a node that
//! does not have this key writes nothing.

mod destination;
mod directory;
mod drain;
mod flush;
mod ownership;
mod positions;
mod retention;
mod setting;
mod status;
mod uploads;

use std::path::PathBuf;
use std::sync::Arc;

use bristlecone_proto::Required;
use bristlecone_proto::backup::{Call, CoordinatorReport, NodeReport, Reply, Target, call};
use bristlecone_proto::node::{request, response};
use bristlecone_proto::reply;
use bristlecone_raft::{Group, Groups};
use bristlecone_runtime::{Clock, Entropy, Tasks};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

pub(crate) use self::destination::Access;
pub use self::destination::Purpose;
pub(crate) use self::directory::is_directory;
pub use self::status::{current_as_of, restorable};
use bristlecone_base::memory::Budget;
use bristlecone_base::node_health::Disk;
use bristlecone_config::{BackupSettings, DynamicConfig};
use bristlecone_engine::metadata::{Meta, MetaObserver, group_name};
use bristlecone_engine::routing::errors::unavailable;
use bristlecone_engine::routing::{LocalStore, NamespaceData, Result};
use bristlecone_objects::{BlobUri, Keys, Store, Stores};
use bristlecone_transport::Peers;

use self::destination::Probed;
use self::ownership::LogFailure;
use self::uploads::Limits;
use crate::{LocalSetup, Repository};

/// The dependencies of a [`BackupAgent`].
#[derive(Debug)]
pub struct BackupContext {
    /// This node's id.
    pub me: u64,
    /// The cluster metadata.
    pub meta: Meta,
    /// Adds the owner log's entries to this node's view of the metadata.
    pub observer: Arc<MetaObserver>,
    /// Fences the shards, and counts their unfinished tasks.
    pub data: Arc<NamespaceData>,
    /// This node's replicas.
    pub groups: Groups,
    /// The connections to other nodes.
    pub peers: Peers,
    /// This node's rows.
    pub store: LocalStore,
    /// Opens object stores.
    pub blobs: Stores,
    /// This node's data directory, or `None` if it keeps its data in memory.
    pub data_dir: Option<PathBuf>,
    /// The keys of `--backup-key-file`.
    pub keys: Option<Keys>,
    /// The value of `--backup-to`.
    pub backup_to: Option<BlobUri>,
    /// What restore points say about this node's keys and settings.
    pub setup: LocalSetup,
    /// The memory budget, to which uploads are charged.
    pub memory: Arc<Budget>,
    /// Reports the free disk space.
    pub disk: Arc<Disk>,
    /// The dynamic configuration.
    pub dynamic: Arc<DynamicConfig>,
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// The source of ids.
    pub entropy: Arc<dyn Entropy>,
    /// Runs blocking work.
    pub tasks: Tasks,
}

/// Serves backup calls on this node, and sends them to others.
#[derive(Debug)]
pub struct BackupAgent {
    ctx: BackupContext,
    limits: Limits,
    /// Set while this node coordinates backups.
    coordinator: Mutex<Option<CoordinatorReport>>,
    flush_requests: Notify,
    log_failure: Mutex<Option<LogFailure>>,
    /// How the latest attempt to apply `--backup-to` has ended.
    setting_outcome: Mutex<Option<Result<()>>>,
    /// Why the destination cannot last on this node, or an empty string.
    storage_problem: Mutex<String>,
}

impl BackupAgent {
    /// Creates the agent. The caller must run [`BackupAgent::keep_unshipped_entries`].
    pub fn new(ctx: BackupContext) -> Self {
        Self {
            limits: Limits::new(&ctx.memory.plan),
            ctx,
            coordinator: Mutex::default(),
            flush_requests: Notify::new(),
            log_failure: Mutex::default(),
            setting_outcome: Mutex::default(),
            storage_problem: Mutex::default(),
        }
    }

    /// Returns the agent's dependencies.
    pub fn context(&self) -> &BackupContext {
        &self.ctx
    }

    /// Returns the current dynamic settings.
    pub fn settings(&self) -> BackupSettings {
        self.ctx.dynamic.global().backup
    }

    /// Sets what this node reports as the coordinator.
    pub fn set_coordinator_report(&self, report: Option<CoordinatorReport>) {
        *self.coordinator.lock() = report;
    }

    /// Sends a call to any member, including this node.
    ///
    /// # Errors
    /// The member's rejection, or `UNAVAILABLE` if it does not respond. The message names the member.
    pub fn ask(&self, node: u64, call: call::Kind, deadline: Instant) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move {
            let outcome = if node == self.ctx.me {
                let served = timeout_at(deadline, Box::pin(self.handle(call))).await;
                served.unwrap_or_else(|_| Err(unavailable("the call timed out")))
            } else {
                let request = request::Kind::Backup(Box::new(Call { kind: Some(call) }));
                match self.ctx.peers.ask(node, request, deadline).await {
                    Ok(Some(response::Kind::Backup(reply))) => checked(*reply),
                    Ok(Some(response::Kind::Failed(rejection))) => Err(rejection),
                    Ok(_) => Err(reply::not_understood("response")),
                    Err(error) => Err(unavailable(&error.to_string())),
                }
            };
            outcome.map_err(|rejection| reply::plain(rejection.code, format!("node {node}: {}", rejection.message)))
        })
    }

    /// Opens this cluster's backups in `target`.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if this node does not have the target's key, or cannot open the store.
    pub fn repository(&self, target: &Target) -> Result<Repository> {
        let BackupContext {
            meta,
            keys,
            tasks,
            entropy,
            ..
        } = &self.ctx;
        let key_id = &target.key_id;
        let keys = keys.as_ref().and_then(|keys| keys.encrypting_with(key_id));
        if keys.is_none() && !key_id.is_empty() {
            return Err(reply::failed_precondition(format!(
                "its --backup-key-file does not contain the backup key {key_id}; add the key and restart the node"
            )));
        }
        let root = self.open_store(&target.uri)?;
        Ok(Repository::new(
            &root,
            &meta.view().cluster.cluster_id,
            keys,
            tasks.clone(),
            Arc::clone(entropy),
        ))
    }

    /// Like [`Self::repository`], for a caller that writes, or that draws conclusions from missing objects.
    ///
    /// # Errors
    /// Also `FAILED_PRECONDITION` if the target is a directory, and this node does not have it.
    pub(crate) async fn own_repository(&self, target: &Target) -> Result<Repository> {
        let repository = self.repository(target)?;
        let checked = self.require_directory(&target.uri).await;
        checked.map_err(|error| reply::failed_precondition(error.to_string()))?;
        Ok(repository)
    }

    /// Opens another cluster's backups, with all of this node's keys.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the store cannot be opened.
    pub fn repository_of(&self, cluster_id: &str, uri: &str) -> Result<Repository> {
        let BackupContext {
            keys, tasks, entropy, ..
        } = &self.ctx;
        Ok(Repository::new(
            &self.open_store(uri)?,
            cluster_id,
            keys.clone(),
            tasks.clone(),
            Arc::clone(entropy),
        ))
    }

    /// Serves a call from another node.
    pub fn serve(&self, call: Call) -> BoxFuture<'_, response::Kind> {
        Box::pin(async move {
            let Some(kind) = call.kind else {
                return response::Kind::Failed(reply::not_understood("backup call"));
            };
            // Box the future, which would otherwise enlarge the future of every peer request.
            match Box::pin(self.handle(kind)).await {
                Ok(reply) => response::Kind::Backup(Box::new(reply)),
                Err(rejection) => response::Kind::Failed(rejection),
            }
        })
    }

    async fn handle(&self, call: call::Kind) -> Result<Reply> {
        let mut reply = Reply::default();
        match call {
            call::Kind::ListLedGroups(list) => reply.groups = self.list_led_groups(list.confirm).await,
            call::Kind::CloseGates(pause) => self.close_gates(&pause)?,
            call::Kind::OpenGates(release) => reply.groups = self.open_gates(&release).await?,
            call::Kind::ShipLog(ship) => reply.shipped = Some(self.ship_log(ship).await?),
            call::Kind::CopyChunk(copy) => reply.copied = Some(self.copy_chunk(copy).await?),
            call::Kind::ProbeDestination(probe) => {
                reply.is_outsider = self.probe(&probe).await? == Probed::Outsider;
                reply.report = Some(self.report());
            }
            call::Kind::Flush(_) => self.serve_flush().await?,
            call::Kind::Ownership(seen) => self.ctx.observer.see_ownership(*seen),
            call::Kind::Describe(_) => reply.report = Some(self.report()),
        }
        Ok(reply)
    }

    fn report(&self) -> NodeReport {
        NodeReport {
            key_ids: self
                .ctx
                .keys
                .iter()
                .flat_map(Keys::ids)
                .map(|id| id.to_string())
                .collect(),
            unshipped_bytes: self
                .ctx
                .groups
                .list()
                .iter()
                .map(|group| self.unshipped_bytes(group))
                .sum(),
            coordinator: self.coordinator.lock().clone(),
            setting_problem: self.setting_problem().unwrap_or_default(),
            storage_problem: self.storage_problem.lock().clone(),
        }
    }

    fn open_store(&self, uri: &str) -> Result<Store> {
        let opened = uri.parse().and_then(|uri: BlobUri| self.ctx.blobs.open(&uri));
        opened.map_err(|error| reply::failed_precondition(error.to_string()))
    }

    fn replica(&self, group_id: u64) -> Result<Group> {
        let missing = || unavailable(&format!("it has no replica of {}", group_name(group_id)));
        self.ctx.groups.group(group_id).ok_or_else(missing)
    }
}

/// Returns a peer's reply, unless a required field of one of its groups is missing.
fn checked(reply: Reply) -> Result<Reply> {
    for group in &reply.groups {
        let position = group.position.required("LedGroup.position")?;
        position.extent.required("GroupPosition.extent")?;
        position.cursor.required("GroupPosition.cursor")?;
    }
    Ok(reply)
}
