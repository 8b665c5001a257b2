//! Establishes a node's identity: reads it from the data directory, bootstraps a new cluster, or joins an existing one.
//!
//! Startup calls these functions. Each of a cluster's first members gets the same `Founding` record, which is the
//! cluster's initial metadata.
//!
//! # Contract
//! A node that joins writes its identity as soon as it has a log. A first member writes its identity after it has
//! created its Raft groups, so a directory with an identity has all of those groups. In both cases, the node makes no
//! connection as a member until its identity is written.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bristlecone_engine::metadata::{META_GROUP, Meta, SYSTEM_NAMESPACE};
use bristlecone_machine::retention::format_period;
use bristlecone_proto::Required;
use bristlecone_proto::node::{BootstrapSettings, JoinReply, meta_call};
use bristlecone_proto::record::{Authority, Candidate, Cluster, Founding, Member, NodeIdentity, Restore, RestoredData};
use bristlecone_proto::time::SECOND;
use bristlecone_raft::Groups;
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_storage::log::Log;
use bristlecone_transport::Peers;
use tokio::time::{Instant, timeout};

use super::discovery::{self, Found};
use super::feature_level::NodeLevels;
use super::founding::{self, FIRST_NODE_ID};
use super::joins::JoinHandler;
use super::restored_start;
use super::second_cluster::{self, Callers};
use crate::config::{NodeConfig, Role};
use crate::env::Env;
use crate::identity::FORMAT;
use crate::ports::Ports;

/// Timeout of one attempt to commit the initial metadata.
const INITIALIZE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: RetryPolicy = RetryPolicy::constant("cluster_initialization", Duration::from_millis(100));

/// The components of a node that has no identity yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Newcomer<'a> {
    pub config: &'a NodeConfig,
    pub env: &'a Env,
    pub peers: &'a Peers,
    pub ports: &'a Ports,
    /// `None` if calls from another cluster must not keep this node from creating one.
    pub callers: Option<&'a Callers>,
    /// The node's name, addresses and version.
    pub me: &'a Member,
}

/// What a starting node knows before it has loaded the metadata.
#[derive(Debug, Clone)]
pub(crate) struct Startup {
    pub identity: NodeIdentity,
    /// The directory was empty before this start.
    pub is_new: bool,
    /// The members, if this node's own metadata cannot be expected to list them yet.
    pub members: Vec<Member>,
    /// The cluster's built-in certificate authority for TLS between nodes, if the node has just received it by joining.
    pub authority: Option<Authority>,
}

impl Startup {
    /// Returns whether this is the first start of one of the cluster's first members.
    pub fn creates_groups(&self) -> bool {
        self.is_new && self.identity.founding.is_some()
    }

    /// Starts to dial and accept members. The identity must be durable.
    ///
    /// # Errors
    /// There are too many members.
    pub fn connect(&self, peers: &Peers) -> anyhow::Result<()> {
        for member in self
            .members
            .iter()
            .filter(|member| member.node_id != self.identity.node_id)
        {
            peers.set_address(member.node_id, &member.internal_address)?;
        }
        peers.open();
        Ok(())
    }
}

/// Reads the identity of a node that has started before. Returns `None` if the data directory has no identity.
///
/// # Errors
/// The identity file is unreadable.
pub(crate) fn read_identity(node: Newcomer<'_>) -> anyhow::Result<Option<Startup>> {
    let Some(identity) = node.env.data_dir(node.config)?.identity()? else {
        return Ok(None);
    };
    if node.config.role != Role::Restart {
        tracing::info!(
            node = identity.node_id,
            "existing data found; restarting instead of bootstrapping or joining"
        );
    }

    let members = unfinished_founding(&identity).map_or_default(|founding| founding.members.clone());
    Ok(Some(Startup {
        identity,
        is_new: false,
        members,
        authority: None,
    }))
}

/// Obtains a new identity by creating or joining a cluster, which may take indefinitely long. The identity is not
/// written yet: call [`persist_identity`] once the log exists.
///
/// # Errors
/// The node's role is a plain restart, or joining or bootstrapping was permanently rejected.
pub(crate) async fn obtain_identity(node: Newcomer<'_>, joins: &JoinHandler) -> anyhow::Result<Startup> {
    let dir = node.env.data_dir(node.config)?;
    ensure!(dir.standby()?.is_none(), dir.standby_error());
    let restored = restored_start::begin(node.config, node.env).await?;
    let restored = restored.as_ref();
    match node.config.role {
        Role::Restart => {
            bail!("the data directory has no identity file: use --bootstrap to create a cluster, or --join to join one")
        }
        Role::Bootstrap {
            shards,
            replication_factor,
        } => {
            second_cluster::check(node).await?;
            let alone = vec![restored_start::candidate(String::new(), node.me, restored)];
            bootstrap(
                node,
                BootstrapSettings {
                    expect: 1,
                    shards,
                    replication_factor,
                },
                alone,
                restored,
            )
        }
        Role::Join { .. } | Role::JoinOrBootstrap { .. } => discover(node, joins, dir.join_key()?, restored).await,
    }
}

/// Joins the seeds' cluster, or creates one with them. `key` identifies this node to the seeds. Dropping the future
/// leaves the node in no cluster.
///
/// # Errors
/// Joining or bootstrapping was permanently rejected.
pub(crate) async fn discover(
    node: Newcomer<'_>,
    joins: &JoinHandler,
    key: String,
    restored: Option<&RestoredData>,
) -> anyhow::Result<Startup> {
    match discovery::run(node, joins, key, restored).await? {
        Found::Cluster(reply) => join(&node.config.role, *reply, restored),
        Found::Candidates(settings, candidates) => bootstrap(node, settings, candidates, restored),
    }
}

/// Creates a cluster of `candidates`, the first of which is this node.
fn bootstrap(
    node: Newcomer<'_>,
    settings: BootstrapSettings,
    candidates: Vec<Candidate>,
    restored: Option<&RestoredData>,
) -> anyhow::Result<Startup> {
    let founding = match restored {
        None => founding::new_cluster(node.env, settings, candidates, &node.config.first_namespaces)?,
        Some(restored) => restored_start::new_cluster(node.env, settings, candidates, restored)?,
    };
    let cluster = founding.cluster.clone().required("Founding.cluster")?;
    let members = founding.members.clone();
    let me = members
        .iter()
        .find(|member| member.node_id == FIRST_NODE_ID)
        .context("the cluster has no members")?;
    tracing::info!(
        cluster_id = cluster.cluster_id,
        members = members.len(),
        "creating a cluster"
    );
    log_namespaces(&founding);
    Ok(Startup {
        identity: new_identity(cluster, me, Some(founding)),
        is_new: true,
        members,
        authority: None,
    })
}

/// Logs the retention of a new cluster's namespaces. A script that creates one only if it is missing would not set it.
fn log_namespaces(founding: &Founding) {
    for namespace in &founding.namespaces {
        if namespace.name != SYSTEM_NAMESPACE
            && let Some(retention) = namespace.retention
        {
            tracing::info!(
                namespace = namespace.name,
                retention = format_period(retention.seconds.saturating_mul(SECOND)),
                "creating a namespace; `bristlecone retention set` changes how long it keeps closed workflows"
            );
        }
    }
}

/// Builds this node's identity from the response in which a member accepted it.
fn join(role: &Role, reply: JoinReply, restored: Option<&RestoredData>) -> anyhow::Result<Startup> {
    let cluster = reply.cluster.context("the join response has no cluster record")?;
    let me = reply.member.context("the join response has no member record")?;
    restored_start::check_joined_cluster(restored, &cluster, reply.founding.is_some())?;
    tracing::info!(cluster_id = cluster.cluster_id, node = me.node_id, "joining a cluster");
    if reply.founding.is_none() {
        log_replication_factor(role, cluster.replication_factor);
    }
    let identity = new_identity(cluster, &me, reply.founding);
    Ok(Startup {
        identity,
        is_new: true,
        members: reply.members,
        authority: reply.authority,
    })
}

/// Tells the operator if joining a cluster with this replication `factor` may not do what they expect.
fn log_replication_factor(role: &Role, factor: u32) {
    if let Role::JoinOrBootstrap { replication_factor, .. } = *role
        && replication_factor != factor
    {
        tracing::warn!(
            ignored = replication_factor,
            cluster = factor,
            "--replication-factor is ignored, because it applies only to a new cluster; change this cluster's factor \
             with `bristlecone cluster configure`"
        );
    }
    if factor == 1 {
        tracing::warn!(
            "the cluster keeps one copy of its data, so this node adds no redundancy; once there are three nodes, run \
             `bristlecone cluster configure --replication-factor 3`"
        );
    }
}

fn new_identity(cluster: Cluster, me: &Member, founding: Option<Founding>) -> NodeIdentity {
    NodeIdentity {
        format: FORMAT,
        feature_level: cluster.feature_level,
        cluster_id: cluster.cluster_id,
        node_id: me.node_id,
        node_name: me.name.clone(),
        token_key: cluster.token_key,
        timeline: cluster.restore.as_ref().map_or(0, |restore| restore.timeline),
        origin: cluster.restore.map(
            |Restore {
                 source_cluster_id,
                 point_id,
                 is_clone,
                 ..
             }| Restore {
                source_cluster_id,
                point_id,
                is_clone,
                ..Restore::default()
            },
        ),
        founding,
        ..NodeIdentity::default()
    }
}

/// Increments the incarnation and persists the identity. The log must be created first, because a directory with an
/// identity but no log can never be started.
///
/// # Errors
/// The log does not belong to this identity, or a write fails.
pub(crate) async fn persist_identity(
    config: &NodeConfig,
    env: &Env,
    log: &Log,
    startup: &mut Startup,
) -> anyhow::Result<()> {
    if startup.is_new {
        startup.identity.protections = Some(config.protections());
    }

    let dir = env.data_dir(config)?;
    dir.record_start(log, &mut startup.identity).await?;
    if startup.creates_groups() {
        return Ok(());
    }
    dir.write_identity(&startup.identity)?;
    restored_start::finish(config, env).await
}

/// Stores the protections of this start in the identity, if they have changed. Call this just before serving clients.
///
/// # Errors
/// The identity cannot be written.
pub(crate) fn persist_protections(
    config: &NodeConfig,
    levels: &NodeLevels,
    identity: &NodeIdentity,
) -> anyhow::Result<()> {
    let protections = Some(config.protections());
    if identity.protections == protections {
        return Ok(());
    }
    levels.change_identity(|stored| NodeIdentity { protections, ..stored })
}

/// Ensures that the node has a replica of the meta group. On its first start, a first member creates all of its groups
/// and then writes its identity.
///
/// # Errors
/// A group cannot be created, or a write fails.
pub(crate) async fn open_groups(
    config: &NodeConfig,
    env: &Env,
    groups: &Groups,
    startup: &Startup,
) -> anyhow::Result<()> {
    let identity = &startup.identity;
    if startup.is_new
        && let Some(founding) = &identity.founding
    {
        let dir = env.data_dir(config)?;
        let restored = dir.restored()?.unwrap_or_default();
        let created = founding::create_groups(groups, founding, identity.node_id, &restored).await;
        created.context("cannot bootstrap the cluster")?;
        dir.write_identity(identity)?;
        restored_start::finish(config, env).await?;
    }
    if groups.group(META_GROUP).is_none() {
        groups.create_empty(META_GROUP).await?;
    }
    Ok(())
}

/// On a first member, waits until the cluster's initial metadata is committed, which needs a quorum of first members.
///
/// # Errors
/// The meta group has stopped, or the identity cannot be written.
pub(crate) async fn finish_founding(
    ports: &Ports,
    meta: &Meta,
    groups: &Groups,
    levels: &NodeLevels,
    identity: &NodeIdentity,
) -> anyhow::Result<()> {
    let Some(founding) = unfinished_founding(identity) else {
        return Ok(());
    };
    let has_others = founding.members.len() > 1;
    if has_others {
        let names: Vec<&str> = founding.members.iter().map(|member| member.name.as_str()).collect();
        let names = names.join(", ");
        ports.report_waiting(format!(
            "the cluster is forming: waiting for a quorum of its first members ({names})"
        ));
    }
    let mut view = meta.watch();
    tokio::select! {
        biased;
        initialized = view.wait_for(|view| view.is_initialized()) => {
            initialized.map(drop).context(
                "cannot finish creating the cluster: this node's replica of the cluster metadata has stopped; see the \
                 earlier errors in this node's log",
            )?;
        }
        () = keep_initializing(meta, founding) => {}
        () = keep_yielding_shards(groups, identity.node_id), if !planted!(ShardsLedWithoutMetadata) => {}
    }
    // Keep the `Founding` for first members that have not asked for it yet.
    let founding = has_others.then(|| founding.clone());
    levels.change_identity(|stored| NodeIdentity {
        founding,
        is_founded: true,
        ..stored
    })
}

/// Asks the meta group's leader to write the initial metadata; never returns.
async fn keep_initializing(meta: &Meta, founding: &Founding) {
    let mut leadership = meta.group().leadership();
    let mut retries = RETRY.begin();
    loop {
        // Wait for a leader first. The call would poll for a leader by itself, but its pauses would delay the start of
        // a single node.
        drop(timeout(INITIALIZE_TIMEOUT, leadership.wait_for(|now| now.leader.is_some())).await);
        let call = meta_call::Kind::Initialize(founding.clone());
        if let Err(rejection) = meta.call(call, Instant::now() + INITIALIZE_TIMEOUT).await {
            tracing::info!(
                reason = rejection.message,
                "failed to write the initial metadata; will retry"
            );
        }
        retries.pause().await;
    }
}

/// Transfers the leadership of this node's shards to other voters; never returns. The node cannot serve the shards
/// without the metadata, and will never receive the metadata if no peer can connect to it.
async fn keep_yielding_shards(groups: &Groups, me: u64) {
    loop {
        tokio::time::sleep(INITIALIZE_TIMEOUT).await;
        for shard in groups.list().into_iter().filter(|group| group.id() != META_GROUP) {
            for voter in shard.status().voters.into_iter().filter(|voter| *voter != me) {
                if shard.leadership().borrow().is_local {
                    drop(shard.transfer_leader(voter).await);
                }
            }
        }
    }
}

fn unfinished_founding(identity: &NodeIdentity) -> Option<&Founding> {
    if identity.is_founded {
        None
    } else {
        identity.founding.as_ref()
    }
}
