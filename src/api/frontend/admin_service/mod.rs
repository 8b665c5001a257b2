//! Handlers for the admin service, which `bristlecone cluster` calls on the API port of any node.
//!
//! # Contract
//! Each RPC, or small group of related RPCs, has its own file. A slow operation (drain, leave) records the desired
//! state of the member in the metadata. Every node's *reconciler*, which makes the node's replicas and leaderships
//! match the metadata, then acts on that state. The call waits for the result, at most until the caller's deadline. The
//! response reports the remaining work, and repeating the call resumes the wait.

mod archive_status;
mod backup_status;
mod check_replicas;
mod check_visibility;
mod cluster_status;
mod concurrency_limits;
mod configure_cluster;
mod create_api_key;
mod create_join_token;
mod describe_ca;
mod describe_usage;
mod describe_workflow_problems;
mod diagnose;
mod drain_node;
mod endpoint_callers;
mod erase_deleted;
mod expired_runs;
mod export_namespace;
mod finalize_upgrade;
mod hold_cluster;
mod inherited_defaults;
mod join_node;
mod leave_node;
mod list_api_keys;
mod list_blocked_work;
mod list_join_tokens;
mod list_task_queues;
mod migrations;
mod move_shard;
mod parse_filter;
mod plan_rebalance;
mod preview_batch;
mod preview_schedule;
mod quorum;
mod release_workflow;
mod relocate_archive;
mod remove_node;
mod repair_clock;
mod restores;
mod resume_cluster;
mod retention;
mod retry_workflow_task;
mod revoke_api_key;
mod revoke_join_token;
mod rotate_ca;
mod rotate_token_key;
mod run_backup;
mod schedule_backup;
mod split_shard;
mod standby;
mod take_over;
mod transfer_leader;
mod undelete_namespace;
mod undrain_node;
mod upgrade_status;
mod who_am_i;

use std::sync::Arc;
use std::time::Duration;

use bristlecone_backup::agent::BackupAgent;
use bristlecone_backup::takeover::Waits;
use bristlecone_diagnostics::doctor::Diagnoser;
use bristlecone_diagnostics::node::ClusterControl;
use bristlecone_engine::metadata::placement::{self, Proposal};
use bristlecone_engine::metadata::{META_GROUP, Meta};
use bristlecone_engine::routing::{NamespaceData, Router, TaskDispatcher, VisibilityClient};
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::{
    Done, PeerCredentialsChange, SetMemberState, StopPhase, meta_call, peer_credentials_change, request,
};
use bristlecone_proto::record::member::State;
use bristlecone_proto::reply;
use bristlecone_runtime::Clock;
use bristlecone_runtime::retry::RetryPolicy;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Call, Frontend, Result};
use crate::auth::Claims;

pub(crate) use archive_status::archive_status;
pub(crate) use backup_status::backup_status;
pub(crate) use check_replicas::check_replicas;
pub(crate) use check_visibility::check_visibility;
pub use cluster_status::Verdict;
pub(crate) use cluster_status::cluster_status;
pub(crate) use concurrency_limits::{
    describe_concurrency_limit, enforce_concurrency_limits, list_concurrency_limits, set_concurrency_limit,
    unset_concurrency_limit,
};
pub(crate) use configure_cluster::configure_cluster;
pub(crate) use create_api_key::create_api_key;
pub(crate) use create_join_token::create_join_token;
pub(crate) use describe_ca::describe_ca;
pub(crate) use describe_usage::describe_usage;
pub(crate) use describe_workflow_problems::describe_workflow_problems;
pub(crate) use diagnose::{collect_details, diagnose};
pub(crate) use drain_node::drain_node;
pub(crate) use endpoint_callers::{list_endpoint_callers, set_endpoint_callers};
pub(crate) use erase_deleted::erase_deleted;
pub(crate) use export_namespace::export_namespace;
pub(crate) use finalize_upgrade::finalize_upgrade;
pub(crate) use hold_cluster::hold_cluster;
pub(crate) use inherited_defaults::{list_inherited_defaults, unset_inherited_defaults};
pub(crate) use join_node::join_node;
pub(crate) use leave_node::leave_node;
pub(crate) use list_api_keys::list_api_keys;
pub(crate) use list_blocked_work::list_blocked_work;
pub(crate) use list_join_tokens::list_join_tokens;
pub(crate) use list_task_queues::list_task_queues;
pub(crate) use migrations::{
    abort_migration, cut_over_migration, list_migrations, lock_migration, start_migration, verify_migration,
};
pub(crate) use move_shard::move_shard;
pub(crate) use parse_filter::parse_filter;
pub(crate) use plan_rebalance::plan_rebalance;
pub(crate) use preview_batch::preview_batch;
pub(crate) use preview_schedule::preview_schedule;
pub(super) use quorum::ReplicaReports;
pub(crate) use release_workflow::release_workflow;
pub(crate) use relocate_archive::relocate_archive;
pub(crate) use remove_node::remove_node;
pub use remove_node::remove_replaced;
pub(crate) use repair_clock::repair_clock;
pub(crate) use restores::{recreate_namespace, restore_entity};
pub(crate) use resume_cluster::resume_cluster;
pub(crate) use retention::{confirm_retention, preview_retention};
pub(crate) use retry_workflow_task::retry_workflow_task;
pub(crate) use revoke_api_key::revoke_api_key;
pub(crate) use revoke_join_token::revoke_join_token;
pub(crate) use rotate_ca::rotate_ca;
pub(crate) use rotate_token_key::rotate_token_key;
pub(crate) use run_backup::run_backup;
pub(crate) use schedule_backup::schedule_backup;
pub use schedule_backup::schedule_backup_to;
pub(crate) use split_shard::split_shard;
pub use standby::promoted_cluster;
pub(crate) use standby::{clone_standby, standby_status};
pub(crate) use take_over::take_over;
pub(crate) use transfer_leader::transfer_leader;
pub(crate) use undelete_namespace::undelete_namespace;
pub(crate) use undrain_node::undrain_node;
pub(crate) use upgrade_status::upgrade_status;
pub(crate) use who_am_i::who_am_i;

/// Interval between progress checks while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a metadata change is retried while it fails because of elections or concurrent changes.
const RETRY_TIME: Duration = Duration::from_secs(10);
const RETRY: RetryPolicy =
    RetryPolicy::constant("admin_change", Duration::from_millis(100)).with_time_limit(RETRY_TIME);
/// Time reserved at the end of a call, so that a node can be removed even if it is slow to stop.
const REMOVAL_RESERVE: Duration = Duration::from_secs(3);
/// How long a node that removes itself lets its other calls finish first.
const SELF_REMOVAL_GRACE: Duration = Duration::from_secs(1);

/// The admin service of a cluster member.
#[derive(Debug, Clone)]
pub struct Admin {
    meta: Meta,
    router: Router,
    dispatcher: TaskDispatcher,
    namespace_data: Arc<NamespaceData>,
    visibility: Arc<VisibilityClient>,
    control: Arc<ClusterControl>,
    backup: Arc<BackupAgent>,
    diagnoser: Arc<Diagnoser>,
    migrations: bristlecone_migrate::job::Context,
    clock: Arc<dyn Clock>,
    reports: Arc<cluster_status::StatusReports>,
    takeover_waits: Arc<Waits>,
}

/// The arguments that a handler can take after the [`Admin`]. The handler's row in `rpcs/table/admin.rs` names the
/// fields that it takes.
pub(super) struct Arguments<'a, Q> {
    /// Resolves the namespace of a tenant's call.
    pub frontend: &'a Frontend,
    pub request: Q,
    /// When the handler must stop waiting.
    pub deadline: Instant,
    /// `None` if authorization is off.
    pub claims: Option<Arc<Claims>>,
}

impl<'a, Q> Arguments<'a, Q> {
    pub fn new(frontend: &'a Frontend, call: &Call, request: Q) -> Self {
        Self {
            frontend,
            request,
            deadline: call.admin_deadline(),
            claims: call.claims.clone(),
        }
    }
}

impl Admin {
    /// Creates the service for a node that belongs to a cluster.
    #[expect(
        clippy::too_many_arguments,
        reason = "one argument for each component that the handlers use"
    )]
    pub fn new(
        meta: Meta,
        router: Router,
        dispatcher: TaskDispatcher,
        namespace_data: Arc<NamespaceData>,
        visibility: Arc<VisibilityClient>,
        control: Arc<ClusterControl>,
        backup: Arc<BackupAgent>,
        diagnoser: Arc<Diagnoser>,
        migrations: bristlecone_migrate::job::Context,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            meta,
            router,
            dispatcher,
            namespace_data,
            visibility,
            control,
            backup,
            diagnoser,
            migrations,
            clock,
            reports: Arc::default(),
            takeover_waits: Arc::default(),
        }
    }

    /// Waits until this node has received the metadata for the first time. A node that has just joined has none yet,
    /// and would report a cluster without members or backups.
    async fn await_first_metadata(&self) -> Result<()> {
        if !self.meta.view().is_initialized() {
            self.meta.catch_up().await?;
        }
        Ok(())
    }

    async fn set_state(&self, node_id: u64, state: State, deadline: Instant) -> Result<()> {
        let change = SetMemberState {
            node_id,
            state: state.into(),
            ..SetMemberState::default()
        };
        self.meta
            .call(meta_call::Kind::SetMemberState(change), deadline)
            .await
            .map(|_| ())
    }

    /// Commits a change to the join tokens or the built-in CA, unless the cluster uses neither.
    async fn change_peer_credentials(&self, kind: peer_credentials_change::Kind, deadline: Instant) -> Result<()> {
        let problem = match self.control.local_status().peer_tls {
            None => "does not use node TLS; see docs/operate/node-tls.md for how to turn it on",
            Some(tls) if tls.is_external => {
                "uses external certificates (--peer-cert), so it has no tokens or CA to manage"
            }
            Some(_) => {
                let change = meta_call::Kind::PeerCredentials(PeerCredentialsChange { kind: Some(kind) });
                return self.meta.call(change, deadline).await.map(drop);
            }
        };
        Err(reply::failed_precondition(format!("this cluster {problem}")))
    }

    /// Permanently removes a member, unless a concurrent removal has made the reports stale. A running node is shut
    /// down gracefully first, because after its removal the other nodes reject its connections and it cannot finish its
    /// work.
    async fn remove(
        &self,
        node_id: u64,
        only_if_leaving: bool,
        replicas: &ReplicaReports,
        deadline: Instant,
    ) -> Result<()> {
        if replicas.responds(node_id) {
            let stopped_by = deadline.checked_sub(REMOVAL_RESERVE).unwrap_or(deadline);
            drop(timeout_at(stopped_by, self.retire(node_id, deadline)).await);
        }
        let change = SetMemberState {
            node_id,
            state: State::Removed.into(),
            relies_on: replicas.others(node_id),
            only_if_leaving,
            ..SetMemberState::default()
        };
        let attempt = || async {
            // A node that has removed itself gets no more responses from the meta group, so check whether an earlier
            // attempt has succeeded.
            if self.meta.view().state_of(node_id) == State::Removed {
                return Ok(());
            }
            self.meta
                .call(meta_call::Kind::SetMemberState(change.clone()), deadline)
                .await
                .map(drop)
        };
        self.retry(deadline, attempt).await
    }

    /// Repeats an idempotent change of the metadata while it is `UNAVAILABLE`, unless the quorum is lost.
    async fn retry<T, F>(&self, deadline: Instant, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let is_retryable = |rejection: &Rejection| {
            rejection.code == reply::code::UNAVAILABLE && !self.meta.lost_quorums().contains(META_GROUP)
        };
        RETRY.begin().until(deadline).run(attempt, is_retryable).await
    }

    /// Waits until this node's shard map shows that the shard has split after `generation`, a number that rises with
    /// each change of the shard's slots. Returns false if `deadline` comes first.
    async fn await_split(&self, group_id: u64, generation: u64, deadline: Instant) -> bool {
        let mut views = self.meta.watch();
        let published = views.wait_for(|view| view.shard(group_id).is_some_and(|shard| shard.generation > generation));
        timeout_at(deadline, published).await.is_ok_and(|view| view.is_ok())
    }

    /// Shuts a node down gracefully before it is removed.
    async fn retire(&self, node_id: u64, deadline: Instant) {
        if node_id == self.control.node().node_id {
            // The shutdown waits for this call to finish, so this call can only wait for part of the shutdown.
            self.control.retire_local(StopPhase::Closing).await;
            sleep(SELF_REMOVAL_GRACE).await;
        } else {
            // The node responds once it has drained. Ignore errors, because it may exit before it sends the response.
            let retire = request::Kind::Retire(Done {});
            drop(self.router.peers().ask(node_id, retire, deadline).await);
        }
    }

    /// Returns the state of a member, or an error if the node is unknown or removed.
    fn member_state(&self, node_id: u64) -> Result<State> {
        let view = self.meta.view();
        let member = view
            .member(node_id)
            .ok_or_else(|| reply::not_found(format!("the cluster has no node {node_id}")))?;
        match member.state() {
            State::Removed => Err(reply::failed_precondition(format!("node {node_id} was removed"))),
            state => Ok(state),
        }
    }

    /// Fails unless the disks can take the replicas that `proposal` would give them.
    async fn check_space(&self, proposal: Proposal) -> Result<()> {
        let view = self.meta.view();
        placement::check_space(&view, &self.control.reports().await.observe(&view), proposal)
    }

    /// Fails unless the cluster has an active member other than `node_id`.
    fn require_other_active_member(&self, node_id: u64) -> Result<()> {
        let view = self.meta.view();
        let another = view
            .members()
            .any(|member| member.node_id != node_id && member.state() == State::Active);
        if another {
            return Ok(());
        }
        Err(reply::failed_precondition(format!(
            "node {node_id} is the last active member of the cluster; add another node first. A single node needs no \
             preparation for a restart"
        )))
    }
}
