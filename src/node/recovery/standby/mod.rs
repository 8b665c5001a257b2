//! A standby: a restore that keeps following a continuous backup, until an operator makes it take over.
//!
//! Startup calls [`run`] for a node with `--standby-of`. The cluster that writes the backup is the *primary*, or
//! *source*. The *follower* is the task that applies new restore points.
//!
//! A promotion is a round of Paxos: a *ballot* numbers an attempt, and its *decision* names a point and the first
//! members. The *seeds* are the addresses of the standby's other nodes.
//!
//! | File | Purpose |
//! | --- | --- |
//! | `follow.rs` | Finds the next point, and downloads the mutations that lead to it |
//! | `journal.rs` | Applies them, so that no crash leaves the rows between two points |
//! | `load.rs` | Loads a base: at first, and after a gap, a fork or corruption |
//! | `take_over.rs` | Serves the operator's commands, and decides when to promote |
//! | `promotion.rs` | Has the nodes agree on one point and on the first members |
//! | `calls.rs` | Serves the calls of that agreement |
//! | `site.rs` | Calls the other nodes, and draws conclusions from their replies |
//! | `status.rs` | Reports the node's state |
//! | `owner.rs` | Finds out which cluster to follow |
//! | `access.rs` | Finds out whether the promoted cluster could write to the backup store and the archives |
//!
//! # Contract
//! A standby is a phase of a node's start. It has no identity and no Raft groups, and every node has all rows, exactly
//! as they were backed up. A promotion chooses the new cluster's first members. Each of them finishes the restore in
//! place, and continues like any restored node. Any other node waits until the new cluster has had a quorum, then
//! discards its rows and joins.

mod access;
mod calls;
mod follow;
mod journal;
mod load;
mod owner;
mod promotion;
mod site;
mod status;
mod take_over;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_api::grpc::unjoined::StandbyService;
use bristlecone_backup::takeover::Waits;
use bristlecone_backup::{PointRef, Repository};
use bristlecone_base::node_health::Health;
use bristlecone_config::DynamicConfig;
use bristlecone_engine::routing::new_id;
use bristlecone_objects::Store;
use bristlecone_proto::Required;
use bristlecone_proto::backup::{NamedPoint, PromotedCluster, Promotion, StandbyMember, StandbyNode, StandbyState};
use bristlecone_proto::record::Member;
use bristlecone_transport::Peers;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep};

use self::journal::{CorruptJournal, Journal};
use super::repair::{self, Repairable};
use super::restore;
use crate::identity::DataDir;
use crate::membership::bootstrap::{self, Newcomer, Startup};
use crate::membership::joins::{JoinHandler, StandbyHandler};
use crate::membership::restored_start;
use crate::{COMMIT, Env, NodeConfig, Restart, Role, StandbyOf, VERSION};

/// How often a node asks its seeds whether they have become a cluster.
const SEED_INTERVAL: Duration = Duration::from_secs(2);

/// A node that follows a backup.
#[derive(Debug)]
pub(crate) struct Standby {
    config: NodeConfig,
    source: StandbyOf,
    env: Env,
    peers: Peers,
    health: Arc<Health>,
    dir: Arc<DataDir>,
    journal: Journal,
    me: StandbyMember,
    state: watch::Sender<State>,
    /// Held while the stored state or the point changes.
    changing: Mutex<()>,
    /// Held while this node coordinates a promotion.
    coordinating: Mutex<()>,
    takeover_waits: Waits,
    /// Makes the follower look for a newer point now.
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    stored: StandbyState,
    /// The point and the follower's findings. [`Standby::describe`] adds the rest.
    report: StandbyNode,
    /// The point that a ballot keeps the follower from passing, and until when.
    pause: Option<(NamedPoint, Instant)>,
    /// When the follower began the last round that left it nothing to do, and when it last listed the points.
    settled: Option<Instant>,
    listed: Option<Instant>,
    /// When the follower first saw the newest point.
    newest_seen: Option<Instant>,
    /// When this process learned of `stored.committed`.
    committed_at: Option<Instant>,
    /// The node is about to join a cluster or to restart, and takes part in no further ballot.
    is_closed: bool,
}

/// Follows the backup until the node has an identity in a new cluster.
///
/// # Errors
/// The directory has other data, or storage failed. [`Restart`] if the store must be replaced.
pub(crate) async fn run(
    node: Newcomer<'_>,
    source: &StandbyOf,
    joins: &JoinHandler,
    dynamic: &DynamicConfig,
) -> anyhow::Result<Startup> {
    let standby = Arc::new(Standby::new(node, source)?);
    let outcome = Box::pin(standby.run(node, joins, dynamic)).await;
    standby.health.set_promotable(false);
    let Err(error) = outcome else { return outcome };
    let is_corrupt = error.is::<CorruptJournal>() || node.env.state.corruption().is_some();
    let reason = format!("{error:#}");
    if is_corrupt && !error.is::<Restart>() && repair::begin(&standby.dir, &reason, Vec::new())? {
        return Err(Restart { reason }.into());
    }
    Err(error)
}

/// Returns a first member's reply to standbys, if a promotion is creating its cluster.
///
/// # Errors
/// The `standby` file is unreadable.
pub(crate) fn while_forming(config: &NodeConfig, env: &Env, me: &Member) -> anyhow::Result<Option<StandbyNode>> {
    Ok(env.data_dir(config)?.standby()?.map(|state| StandbyNode {
        member: Some(member(me, &state)),
        version: program(),
        point: state.committed.as_ref().and_then(|promotion| promotion.point.clone()),
        state: Some(state),
        activity: "waiting for a quorum of the first members".into(),
        is_forming: true,
        ..StandbyNode::default()
    }))
}

/// Removes the files of a standby whose cluster has formed.
///
/// # Errors
/// An I/O error.
pub(crate) fn finish(config: &NodeConfig, env: &Env) -> anyhow::Result<()> {
    let dir = env.data_dir(config)?;
    if dir.standby()?.is_some() {
        dir.remove_standby()?;
    }
    Ok(())
}

impl Standby {
    fn new(node: Newcomer<'_>, source: &StandbyOf) -> anyhow::Result<Self> {
        let env = node.env.clone();
        let dir = Arc::new(node.env.data_dir(node.config)?);
        let stored = dir.standby()?;
        ensure!(
            stored.is_some() || dir.restored()?.is_none(),
            "the data directory holds a restored backup, so it cannot be used for a standby: use an empty directory, \
             or remove --standby-of"
        );
        let stored = stored.unwrap_or_else(|| StandbyState {
            key: new_id(&*env.entropy),
            ..StandbyState::default()
        });
        Ok(Self {
            config: node.config.clone(),
            source: source.clone(),
            peers: node.peers.clone(),
            health: Arc::clone(&node.ports.health),
            journal: Journal {
                vfs: Arc::clone(&env.vfs),
                dir: dir.journal(),
                store: Arc::clone(&env.state),
            },
            me: member(node.me, &stored),
            state: watch::Sender::new(State {
                stored,
                ..State::default()
            }),
            changing: Mutex::default(),
            coordinating: Mutex::default(),
            takeover_waits: Waits::default(),
            wake: Notify::new(),
            env,
            dir,
        })
    }

    async fn run(
        self: &Arc<Self>,
        node: Newcomer<'_>,
        joins: &JoinHandler,
        dynamic: &DynamicConfig,
    ) -> anyhow::Result<Startup> {
        if self.dir.standby()?.is_none() {
            repair::remove_replacement(&self.env)?;
            node.ports
                .report("asking the seeds whether the standby has been promoted");
            if self.find_cluster().await.is_some() {
                return self.join(node, joins, self.dir.join_key()?).await;
            }
        }

        self.recover().await?;
        joins.set_standby(&(Arc::clone(self) as Arc<dyn StandbyHandler>));
        drop(
            node.ports
                .standby
                .set(Arc::downgrade(&(Arc::clone(self) as Arc<dyn StandbyService>))),
        );
        tracing::info!(uri = %self.source.uri, "running as a standby");

        let cluster = tokio::select! {
            biased;
            startup = Box::pin(self.create_cluster(node, joins)) => return startup,
            error = Box::pin(follow::run(self)) => return Err(error),
            error = self.publish_status(node.ports) => return Err(error),
            never = Box::pin(self.publish_readiness(dynamic)) => match never {},
            never = Box::pin(self.watch_owner()) => match never {},
            never = Box::pin(self.watch_write_access()) => match never {},
            never = Box::pin(self.watch_archive_access()) => match never {},
            never = self.scrub(dynamic) => match never {},
            cluster = Box::pin(self.await_cluster()) => cluster,
        };

        let own = self.dir.restored()?.and_then(|restored| restored.restore);
        let has_rows = own
            .zip(cluster.restore)
            .is_some_and(|(own, theirs)| (own.point_id, own.is_clone) == (theirs.point_id, theirs.is_clone));
        if has_rows && let Some(promotion) = self.read(|state| state.stored.committed.clone()) {
            return self.join(node, joins, self.join_key(&promotion)).await;
        }
        self.dir.remove_restored()?;
        self.dir.remove_standby()?;
        Err(Restart {
            reason: format!(
                "the standby has become cluster {} without this node",
                cluster.cluster_id
            ),
        }
        .into())
    }

    /// Finds the point that the rows are at, after any crash, and saves the state with which the node starts to serve.
    async fn recover(&self) -> anyhow::Result<()> {
        let mut stored = self.read(|state| state.stored.clone());
        self.env.vfs.create_dir_all(&self.journal.dir)?;
        let point = if self.is_rebuilding() {
            self.dir.remove_restored()?;
            None
        } else if self.dir.restored()?.is_some() {
            stored.committed.as_ref().and_then(|promotion| promotion.point.clone())
        } else {
            let journal = self.journal.clone();
            self.env.tasks.blocking(move || journal.replay()).await?
        };
        if let Some(content) = point.as_ref().and_then(|point| point.content.as_ref()) {
            follow::check_level(&self.config, content)?;
            // The rows may have been replaced by those of a new owner.
            stored.source_cluster_id.clone_from(&content.cluster_id);
        }
        stored.committed.take_if(|promotion| promotion.point != point);
        stored.protections = Some(self.config.protections());
        self.update(|state| state.report.point = point);
        self.save(stored).await
    }

    /// Carries out each decision that makes this node a first member, until a later ballot begins.
    async fn create_cluster(&self, node: Newcomer<'_>, joins: &JoinHandler) -> anyhow::Result<Startup> {
        let mut states = self.state.subscribe();
        loop {
            let committed = states
                .wait_for(|state| state.stored.committed.is_some())
                .await?
                .stored
                .committed
                .clone();
            self.finish_restore(&committed.required("StandbyState.committed")?)
                .await?;

            let active = states
                .wait_for(|state| state.active().is_some())
                .await?
                .active()
                .cloned();
            let promotion = active.required("StandbyState.committed")?;
            let restored = restored_start::begin(node.config, node.env)
                .await?
                .context("cannot finish the promotion: the data directory has no `restored` file")?;
            let others = promotion.members.iter().filter(|member| member.key != self.me.key);
            let role = Role::JoinOrBootstrap {
                seeds: others.map(|member| member.internal_address.clone()).collect(),
                expect: promotion.members.len() as u32,
                shards: restored_start::shards(&restored).len() as u32,
                replication_factor: promotion.replication_factor,
            };
            // Do not listen for callers. Calls from another cluster normally stop a node from creating one, but the
            // replaced cluster, or a cluster from an earlier decision, may still call this address.
            let config = NodeConfig {
                role,
                ..node.config.clone()
            };
            let node = Newcomer {
                config: &config,
                callers: None,
                ..node
            };

            let is_superseded = |state: &State| state.active() != Some(&promotion);
            let startup = tokio::select! {
                biased;
                () = async { drop(states.wait_for(is_superseded).await) } => continue,
                startup = bootstrap::discover(node, joins, self.join_key(&promotion), Some(&restored)) => startup?,
            };
            let _changing = self.changing.lock().await;
            if !self.read(is_superseded) {
                self.update(|state| state.is_closed = true);
                return Ok(startup);
            }
        }
    }

    async fn finish_restore(&self, promotion: &Promotion) -> anyhow::Result<()> {
        if self.dir.restored()?.is_some() {
            return Ok(());
        }
        let point = promotion.point.clone().required("Promotion.point")?;
        tracing::info!(
            point = point.id,
            members = promotion.members.len(),
            "promoting the standby"
        );
        let name = name_of(&point)?;
        let content = point.content.required("NamedPoint.content")?;
        let mut restored = restore::describe_point(&name, &content, promotion.is_clone);
        restored.from_uri.clone_from(&promotion.uri);
        // The takeover has used the owner log at this URI, however the primary spells it.
        if let Some(restore) = &mut restored.restore {
            restore.source_backup_uri.clone_from(&promotion.uri);
        }
        let dir = Arc::clone(&self.dir);
        let store = Arc::clone(&self.env.state);
        self.env
            .tasks
            .blocking(move || restore::finish_in_place(&dir, &*store, restored))
            .await
    }

    /// Waits until the standby has become a cluster, and then sets `is_closed`.
    async fn await_cluster(self: &Arc<Self>) -> PromotedCluster {
        loop {
            if let Some(cluster) = self.find_cluster().await {
                let _changing = self.changing.lock().await;
                // If `finish_restore` is still rewriting the rows, wait for it, because its blocking work would outlive
                // this future.
                if self.read(|state| state.stored.committed.is_none()) || !matches!(self.dir.restored(), Ok(None)) {
                    self.update(|state| state.is_closed = true);
                    return cluster;
                }
            }
            sleep(SEED_INTERVAL).await;
        }
    }

    async fn find_cluster(self: &Arc<Self>) -> Option<PromotedCluster> {
        let site = self.survey(false).await;
        let followed = self.read(|state| state.stored.source_cluster_id.clone());
        // The standby may have been promoted at the point of a new owner, which this node had not loaded yet.
        let successor = self.read(|state| state.report.successor_id.clone());
        let accepted = self.read(|state| state.stored.accepted.clone());
        let chosen = accepted
            .as_ref()
            .and_then(|promotion| cluster_of(promotion.point.as_ref()?));
        let is_source = |id: &str| id == followed || id == successor || Some(id) == chosen;
        // A node that lost its disk after the promotion may have begun to follow the new cluster itself, so accept that
        // cluster too.
        site.cluster.filter(|cluster| {
            let source = cluster
                .restore
                .as_ref()
                .map(|restore| restore.source_cluster_id.as_str());
            followed.is_empty() || source.is_some_and(is_source) || cluster.cluster_id == followed
        })
    }

    /// Joins the seeds' cluster, and never creates one.
    async fn join(&self, node: Newcomer<'_>, joins: &JoinHandler, key: String) -> anyhow::Result<Startup> {
        let config = NodeConfig {
            role: Role::Join {
                seeds: node.config.role.seeds().to_vec(),
            },
            ..node.config.clone()
        };
        let restored = restored_start::begin(node.config, node.env).await?;
        bootstrap::discover(
            Newcomer {
                config: &config,
                ..node
            },
            joins,
            key,
            restored.as_ref(),
        )
        .await
    }

    /// Returns a join key that is specific to this promotion, so that a cluster from an earlier attempt never accepts
    /// this node as a first member.
    fn join_key(&self, promotion: &Promotion) -> String {
        format!("{}-{:x}", self.me.key, promotion.id)
    }

    async fn scrub(&self, dynamic: &DynamicConfig) -> Infallible {
        // The scrub slows down while this counter changes. Passing the clock keeps it throttled at all times.
        let clock = Arc::clone(&self.env.clock);
        let progress = Arc::new(move || clock.wall().unsigned_abs());
        let report = |error| tracing::error!(%error, "the scrub of the standby's store failed");
        repair::scrub_periodically(&self.env.state, &self.env.tasks, dynamic, progress, report).await
    }

    fn repository(&self, root: &Store, cluster_id: &str) -> Repository {
        let Self { config, env, .. } = self;
        Repository::new(
            root,
            cluster_id,
            config.backup_keys.clone(),
            env.tasks.clone(),
            Arc::clone(&env.entropy),
        )
    }

    /// Returns whether the store is the replacement of a corrupt one.
    fn is_rebuilding(&self) -> bool {
        self.env.repairable.as_ref().is_some_and(Repairable::is_rebuilding)
    }

    /// Makes the stored state durable, and then publishes it. Once calls are served, the caller must hold `changing`.
    async fn save(&self, stored: StandbyState) -> anyhow::Result<()> {
        let dir = Arc::clone(&self.dir);
        let written = stored.clone();
        self.env.tasks.blocking(move || dir.write_standby(&written)).await?;
        self.update(|state| state.stored = stored);
        Ok(())
    }

    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.borrow())
    }

    fn update(&self, update: impl FnOnce(&mut State)) {
        self.state.send_modify(update);
    }
}

impl State {
    /// Returns the decision that this node may carry out now.
    fn active(&self) -> Option<&Promotion> {
        self.stored
            .committed
            .as_ref()
            .filter(|promotion| promotion.ballot == self.stored.ballot)
    }

    /// Returns the point that the follower must not pass.
    fn limit(&self) -> Option<&NamedPoint> {
        let paused = self
            .pause
            .as_ref()
            .filter(|(_, until)| Instant::now() < *until)
            .map(|(point, _)| point);
        let [committed, accepted] =
            [&self.stored.committed, &self.stored.accepted].map(|promotion| promotion.as_ref()?.point.as_ref());
        committed.or(paused).or(accepted)
    }

    /// Returns whether the rows may move on to the point with this key.
    fn allows(&self, key: &str) -> bool {
        !self.is_closed && self.stored.committed.is_none() && self.limit().is_none_or(|limit| *key <= *limit.key)
    }
}

fn name_of(point: &NamedPoint) -> anyhow::Result<PointRef> {
    PointRef::parse(&point.key).with_context(|| format!("{:?} is not the name of a restore point", point.key))
}

/// Returns the id of the cluster that stored a point.
fn cluster_of(point: &NamedPoint) -> Option<&str> {
    point.content.as_ref().map(|content| content.cluster_id.as_str())
}

fn member(me: &Member, state: &StandbyState) -> StandbyMember {
    StandbyMember {
        key: state.key.clone(),
        name: me.name.clone(),
        internal_address: me.internal_address.clone(),
    }
}

/// Identifies this program. Two different builds might rewrite the rows differently.
fn program() -> String {
    format!("{VERSION} ({COMMIT})")
}
