//! The state of a node that is not in a cluster yet, and its responses to other nodes that are looking for a cluster.
//!
//! Discovery updates this state, and `joins.rs` responds from it. A *candidate* is a node that wants to create a
//! cluster, and a *promise* is its agreement to create one with an exact set of candidates. `discovery.rs` has the
//! rules.
//!
//! # Contract
//! - A promise is durable before it is acknowledged, and includes all nodes of the previous promise. Any of those nodes
//!   may have created a cluster in the meantime, and would then refuse the new attempt.
//! - [`Applicant::commit`] succeeds only if no promise was made since the caller began. From then on, the node neither
//!   promises nor says that it is in no cluster.

use std::sync::Arc;

use bristlecone_proto::node::{BootstrapSettings, Unjoined};
use bristlecone_proto::raft::Extent;
use bristlecone_proto::record::{Candidate, Promise, RestoredData};
use bristlecone_runtime::Tasks;
use tokio::sync::Mutex;

use super::seed_answers::{is_same_machine, keys, name_of};
use crate::config::{FIRST_MEMBERS_MAX, Role};
use crate::identity::DataDir;
use crate::membership::bootstrap::Newcomer;
use crate::membership::restored_start;
use crate::membership::second_cluster::Callers;

/// A node that is looking for a cluster.
#[derive(Debug)]
pub(crate) struct Applicant {
    /// This node.
    pub candidate: Candidate,
    /// The cluster that this node would create; `None` if it only joins.
    pub settings: Option<BootstrapSettings>,
    /// All shards of the point that this node was restored from. Empty if it was not restored.
    pub restored_shards: Vec<Extent>,
    callers: Callers,
    tasks: Tasks,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    dir: DataDir,
    promise: Promise,
    /// The number of promises that this process has made.
    promises: u64,
    /// The sorted keys of the candidates to which this node's seeds lead. Empty until all seeds have responded.
    reached: Vec<String>,
    is_committed: bool,
}

impl Applicant {
    /// Reads the node's last promise.
    ///
    /// # Errors
    /// The promise file is unreadable.
    pub fn new(node: Newcomer<'_>, key: String, restored: Option<&RestoredData>) -> anyhow::Result<Self> {
        let dir = node.env.data_dir(node.config)?;
        let settings = match node.config.role {
            Role::JoinOrBootstrap {
                expect,
                shards,
                replication_factor,
                ..
            } => Some(BootstrapSettings {
                expect,
                shards,
                replication_factor,
            }),
            Role::Restart | Role::Bootstrap { .. } | Role::Join { .. } => None,
        };
        let candidate = restored_start::candidate(key, node.me, restored);
        let restored_shards = restored.map_or_default(restored_start::shards);
        // A standby ignores its earlier promise. That is safe, because a promotion chooses other first members only
        // once the earlier first members cannot form a quorum.
        let promise = if node.config.standby_of.is_some() {
            Promise::default()
        } else {
            dir.promise()?
        };
        let state = State {
            promise,
            dir,
            promises: 0,
            reached: Vec::new(),
            is_committed: false,
        };
        let callers = node.callers.cloned().unwrap_or_default();
        let tasks = node.env.tasks.clone();
        Ok(Self {
            candidate,
            settings,
            restored_shards,
            callers,
            tasks,
            state: Arc::new(Mutex::new(state)),
        })
    }

    /// Returns the response to another node's join request, or `None` if this node has found its cluster.
    pub async fn describe(&self) -> Option<Unjoined> {
        let state = self.state.lock().await;
        let candidate = Some(self.candidate.clone());
        let reached = state.reached.clone();
        (!state.is_committed).then_some(Unjoined {
            candidate,
            settings: self.settings,
            reached,
        })
    }

    /// Records the candidates to which this node's seeds lead.
    pub async fn set_reached(&self, candidates: &[Candidate]) {
        self.state.lock().await.reached = keys(candidates);
    }

    /// Promises to create a cluster with the given nodes, and returns the new value of [`Applicant::promises`].
    ///
    /// # Errors
    /// The reason for refusing, for the operator.
    pub async fn promise(&self, promise: Promise) -> Result<u64, String> {
        // The closure below owns the lock, because it keeps running if the caller disconnects.
        let mut state = Arc::clone(&self.state).lock_owned().await;
        if state.is_committed {
            return Err("the node is joining a cluster".to_string());
        }
        if let Some(expected) = self.callers.recent() {
            return Err(format!(
                "{expected} (is its disk mounted?); add a member of that cluster to --join, or stop all of its nodes \
                 to start over"
            ));
        }
        if promise.candidates.len() > FIRST_MEMBERS_MAX {
            return Err(format!(
                "at most {FIRST_MEMBERS_MAX} nodes can create a cluster; start the others afterwards"
            ));
        }
        if state.reached.is_empty() || keys(&promise.candidates) != state.reached {
            return Err(
                "the node's seeds lead to other nodes than the proposed members; give every node the same --join list"
                    .to_string(),
            );
        }
        let is_left_out = |earlier: &&Candidate| !promise.candidates.iter().any(|new| is_same_machine(earlier, new));
        if let Some(missing) = state.promise.candidates.iter().find(is_left_out) {
            return Err(format!(
                "{} has agreed to create a cluster with {}, which may have done so. Start that node and list it in \
                 --join, or delete the data directories of the nodes that are still waiting",
                name_of(&self.candidate),
                name_of(missing)
            ));
        }
        let write = move || {
            state.promises += 1;
            state
                .dir
                .write_promise(&promise)
                .map_err(|error| format!("{error:#}"))?;
            state.promise = promise;
            Ok(state.promises)
        };
        self.tasks.blocking(write).await
    }

    /// Returns the number of promises made so far, for [`Applicant::commit`].
    pub async fn promises(&self) -> u64 {
        self.state.lock().await.promises
    }

    /// Commits this node to the cluster that the caller has found, unless it has made more than `promises` promises.
    pub async fn commit(&self, promises: u64) -> bool {
        let mut state = self.state.lock().await;
        state.is_committed = state.promises == promises;
        state.is_committed
    }
}
