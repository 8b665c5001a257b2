//! The operator's service: what `bristlecone cluster …` calls, on the API's port of any node.
//!
//! # Contract
//! One file per RPC. What takes long (drain, leave) is asked for at once and then waited for until the caller's
//! deadline; the answer says what is left, and asking again goes on waiting.
//!
//! # Depends on
//! `crate::routing`; the metadata's member states, which every node's keeper acts upon.
//!
//! # Used by
//! `crate::frontend::serve`; `unjoined.rs` by nodes that belong to no cluster yet.

mod check_visibility;
mod cluster_status;
mod drain_node;
mod join_node;
mod leave_node;
mod quorum;
mod release_workflow;
mod remove_node;
mod transfer_leader;
mod undelete_namespace;
mod undrain_node;

use std::sync::Arc;
use std::time::Duration;

use bristlecone_machine::reply;
use bristlecone_proto::node::{SetMemberState, StopPhase, meta_call};
use bristlecone_proto::record::member::State;
use tokio::time::{Instant, sleep, timeout_at};

use super::Result;
use crate::metadata::Meta;
use crate::routing::{ClusterControl, Router, VisibilityClient};

pub(crate) use check_visibility::check_visibility;
pub(crate) use cluster_status::cluster_status;
pub(crate) use drain_node::drain_node;
pub(crate) use join_node::join_node;
pub(crate) use leave_node::leave_node;
pub(crate) use release_workflow::release_workflow;
pub(crate) use remove_node::remove_node;
pub(crate) use transfer_leader::transfer_leader;
pub(crate) use undelete_namespace::undelete_namespace;
pub(crate) use undrain_node::undrain_node;

/// How long one node may take to say how it is.
const STATUS_TIME: Duration = Duration::from_secs(1);
/// How often a wait looks again.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The part of a call's time that is kept for the removal of a node that is slow to stop.
const REMOVAL_TIME: Duration = Duration::from_secs(3);
/// How long a node that removes itself lets its other calls finish first.
const OWN_CALLS_TIME: Duration = Duration::from_secs(1);

/// The service of a node that is a member.
#[derive(Debug, Clone)]
pub struct Admin {
    meta: Meta,
    router: Router,
    visibility: Arc<VisibilityClient>,
    control: Arc<ClusterControl>,
}

impl Admin {
    /// Creates the service for a node that belongs to a cluster.
    pub fn new(meta: Meta, router: Router, visibility: Arc<VisibilityClient>, control: Arc<ClusterControl>) -> Self {
        Self { meta, router, visibility, control }
    }

    async fn set_state(&self, node_id: u64, state: State, deadline: Instant) -> Result<()> {
        let change = SetMemberState { node_id, state: state.into(), relies_on: Vec::new() };
        self.meta.call(meta_call::Kind::SetMemberState(change), deadline).await.map(|_| ())
    }

    /// Removes a member for good, unless a concurrent removal has made the survey obsolete. A running node is stopped
    /// in order first: once it is removed, the others reject its connections and it can finish nothing.
    async fn remove(&self, node_id: u64, survey: &quorum::Survey, deadline: Instant) -> Result<()> {
        if survey.responds(node_id) {
            let stopped_by = deadline.checked_sub(REMOVAL_TIME).unwrap_or(deadline);
            drop(timeout_at(stopped_by, self.retire(node_id, deadline)).await);
        }
        let change = SetMemberState { node_id, state: State::Removed.into(), relies_on: survey.others(node_id) };
        self.meta.call(meta_call::Kind::SetMemberState(change), deadline).await.map(|_| ())
    }

    async fn retire(&self, node_id: u64, deadline: Instant) {
        if node_id == self.control.node().node_id {
            // The stop waits for this very call, so the call cannot wait for the whole stop.
            self.control.retire_local(StopPhase::Closing).await;
            sleep(OWN_CALLS_TIME).await;
        } else {
            self.control.retire_peer(node_id, deadline).await;
        }
    }

    /// The state of a member that is still one.
    fn member_state(&self, node_id: u64) -> Result<State> {
        let view = self.meta.view();
        let member =
            view.member(node_id).ok_or_else(|| reply::not_found(format!("the cluster has no node {node_id}")))?;
        match member.state() {
            State::Removed => Err(reply::failed_precondition(format!("node {node_id} was removed"))),
            state => Ok(state),
        }
    }

    /// Refuses what would leave the cluster without an active member.
    fn require_another(&self, node_id: u64) -> Result<()> {
        let view = self.meta.view();
        let another = view.members().any(|member| member.node_id != node_id && member.state() == State::Active);
        if another {
            return Ok(());
        }
        Err(reply::failed_precondition(format!("node {node_id} is the last active member of the cluster")))
    }
}
