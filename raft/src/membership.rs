//! Membership changes and leadership transfers of a [`Group`]. The node's reconciler calls these methods on the leader,
//! to make the group match the metadata.
//!
//! A *lease* is the duration of Raft's leader lease ([`crate::RaftConfig::lease`]).
//!
//! # Contract
//! - Only one change runs at a time.
//! - A member must be a learner before it becomes a voter.
//! - Voters change through joint consensus. If a leader dies partway through, repeating the request completes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use tokio::time::{Instant, timeout};

use crate::NodeId;
use crate::error::Error;
use crate::group::Group;
use crate::types::{CommittedLeaderId, LogId, Member, StoredMembership, TypeConfig};

/// How long to wait for a membership change to be committed and applied.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

impl Group {
    /// Returns the addresses of the voters and learners in the latest membership, which may not be committed yet.
    pub fn members(&self) -> BTreeMap<NodeId, String> {
        self.latest_membership()
            .membership()
            .nodes()
            .map(|(node, member)| (*node, member.address.clone()))
            .collect()
    }

    /// Returns the latest membership, which may not be committed yet.
    pub(crate) fn latest_membership(&self) -> Arc<StoredMembership> {
        self.inner
            .core
            .server_metrics()
            .borrow_watched()
            .membership_config
            .clone()
    }

    /// Adds a learner, which receives all entries but does not vote. This is idempotent.
    ///
    /// The node must first create its replica with [`crate::Groups::create_empty`].
    ///
    /// # Errors
    /// The same as [`Group::change_voters`].
    pub fn add_learner(&self, node: NodeId, address: String) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let change = ChangeMembers::AddNodes(BTreeMap::from([(node, Member { address })]));
            self.change(change, true).await
        })
    }

    /// Waits until `node` is at most `lag` entries behind the leader.
    ///
    /// # Errors
    /// - [`Error::NotLeader`], [`Error::Stopped`]: this node is not the leader, or the group has stopped.
    /// - [`Error::Rejected`]: `node` is not a member.
    /// - [`Error::Timeout`]: `node` did not catch up within `wait`.
    pub fn wait_caught_up(&self, node: NodeId, lag: u64, wait: Duration) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let near = |matched: Option<LogId>, last: u64| matched.map_or(0, |id| id.index) + lag >= last;
            self.wait_matched(node, wait, near).await
        })
    }

    /// Waits for at most one lease until `node` has all current entries, which shows that replication to it works.
    ///
    /// # Errors
    /// The same as [`Group::wait_caught_up`].
    pub fn wait_following(&self, node: NodeId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let last = self.status().last_index;
            self.wait_matched(node, self.inner.config.lease(), |matched, _| {
                matched.is_some_and(|id| id.index >= last)
            })
            .await
        })
    }

    /// Replaces the set of voters. Former voters become learners.
    ///
    /// # Errors
    /// - [`Error::NotLeader`], [`Error::Stopped`]: this node is not the leader, or the group has stopped.
    /// - [`Error::Busy`]: another change is in progress, or the leader has not committed an entry yet.
    /// - [`Error::Rejected`]: the change is invalid, for example because a new voter is not a learner yet.
    /// - [`Error::Timeout`]: the change was not applied within 10 seconds. It may still take effect.
    pub fn change_voters(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move { self.change(ChangeMembers::ReplaceAllVoters(voters), true).await })
    }

    /// Returns the target voters if the group is in a joint configuration.
    ///
    /// If a leader died during the change, the group needs majorities of both the old and the new voters until
    /// [`Group::change_voters`] is called again.
    pub fn unfinished_voters(&self) -> Option<BTreeSet<NodeId>> {
        let metrics = self.inner.core.server_metrics();
        let metrics = metrics.borrow_watched();
        let configs = metrics.membership_config.membership().get_joint_config();
        if configs.len() > 1 {
            configs.last().cloned()
        } else {
            None
        }
    }

    /// Removes a voter or a learner.
    ///
    /// # Errors
    /// [`Error::Rejected`] if `node` is the last voter, or any error of [`Group::change_voters`].
    pub fn remove_member(&self, node: NodeId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let voters: BTreeSet<NodeId> = {
                let metrics = self.inner.core.server_metrics();
                let metrics = metrics.borrow_watched();
                metrics.membership_config.membership().voter_ids().collect()
            };
            if voters.contains(&node) {
                let left: BTreeSet<NodeId> = voters.into_iter().filter(|voter| *voter != node).collect();
                if left.is_empty() {
                    return Err(Error::Rejected("cannot remove the last voter".to_string()));
                }
                return self.change(ChangeMembers::ReplaceAllVoters(left), false).await;
            }
            self.change(ChangeMembers::RemoveNodes(BTreeSet::from([node])), true)
                .await
        })
    }

    /// Transfers leadership to the voter `to`: waits until it has the last entry, then asks it to start an election.
    ///
    /// The caller must not propose during the transfer, and must treat its epoch as ended whatever the result.
    ///
    /// # Errors
    /// - [`Error::Rejected`]: `to` is this node, or is not a voter.
    /// - [`Error::NotLeader`]: this node is not the leader, or a node other than `to` was elected.
    /// - [`Error::Timeout`]: `to` did not catch up within one lease, or no leader was elected within three.
    /// - [`Error::Stopped`]: the group has stopped.
    pub fn transfer_leader(&self, to: NodeId) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if to == self.inner.me {
                return Err(Error::Rejected(
                    "a node cannot transfer leadership to itself".to_string(),
                ));
            }
            let wait = self.inner.config.lease();
            let all = |matched: Option<LogId>, last: u64| matched.is_some_and(|id| id.index >= last);
            self.wait_matched(to, wait, all).await?;
            if !self.status().voters.contains(&to) {
                return Err(Error::Rejected(format!("node {to} is not a voter")));
            }
            self.wake();
            self.inner
                .core
                .trigger()
                .transfer_leader(to)
                .await
                .map_err(|_| Error::Stopped)?;
            let mut leadership = self.leadership();
            match timeout(
                wait * 3,
                leadership.wait_for(|now| !now.is_local && now.leader.is_some()),
            )
            .await
            {
                Ok(Ok(now)) if now.leader == Some(to) => Ok(()),
                Ok(Ok(now)) => Err(Error::NotLeader { hint: now.leader }),
                Ok(Err(_)) => Err(Error::Stopped),
                Err(_) => Err(Error::Timeout("a leadership transfer")),
            }
        })
    }

    /// Starts an election immediately, for example after all replicas of a new group have been created.
    ///
    /// # Errors
    /// [`Error::Rejected`] if this replica is suspended, or [`Error::Stopped`] if the group has stopped.
    pub fn elect(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if self.is_suspended() {
                return Err(Error::Rejected("the replica is suspended".to_string()));
            }
            self.inner.core.trigger().elect(true).await.map_err(|_| Error::Stopped)
        })
    }

    /// Applies a membership change. With `retain`, voters that the change drops stay in the group as learners.
    async fn change(&self, change: ChangeMembers<NodeId, Member>, retain: bool) -> Result<(), Error> {
        self.wake();
        let changed = async {
            self.renew_lease(Instant::now() + self.inner.config.lease()).await;
            self.inner.core.change_membership(change, retain).await
        };
        match timeout(CHANGE_TIMEOUT, changed).await {
            Err(_) => Err(Error::Timeout("a membership change")),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(_))) => Err(Error::Stopped),
            Ok(Err(RaftError::APIError(error))) => Err(self.change_error(error)),
        }
    }

    fn change_error(&self, error: ClientWriteError<TypeConfig>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(forward) | ClientWriteError::LogEntryDiscarded(forward) => {
                Error::NotLeader {
                    hint: self.hint(&forward),
                }
            }
            ClientWriteError::ChangeMembershipError(error) => membership_error(&error),
            ClientWriteError::PreconditionFailed(error) => Error::Busy(error.to_string()),
        }
    }

    async fn wait_matched(
        &self,
        node: NodeId,
        wait: Duration,
        enough: impl Fn(Option<LogId>, u64) -> bool,
    ) -> Result<(), Error> {
        self.inner.link.hurry(node);
        let mut metrics = self.inner.core.data_metrics();
        let reached = async {
            loop {
                let seen = {
                    let now = metrics.borrow_watched();
                    let last = now.last_log.map_or(0, |id| id.index);
                    match &now.replication {
                        None => Err(Error::NotLeader { hint: None }),
                        Some(replicas) => match replicas.get(&node) {
                            None => Err(Error::Rejected(format!("node {node} is not a member"))),
                            Some(matched) => Ok(enough(*matched, last)),
                        },
                    }
                };
                if seen? {
                    return Ok(());
                }
                metrics.changed().await.map_err(|_| Error::Stopped)?;
            }
        };
        timeout(wait, reached)
            .await
            .unwrap_or(Err(Error::Timeout("a replica to catch up")))
    }
}

fn membership_error(error: &ChangeMembershipError<CommittedLeaderId, NodeId>) -> Error {
    match error {
        ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => {
            Error::Busy(error.to_string())
        }
        ChangeMembershipError::EmptyMembership(_)
        | ChangeMembershipError::LearnerNotFound(_)
        | ChangeMembershipError::UnsupportedMembershipTransition(_)
        | ChangeMembershipError::UnprovenReadWriteIntersection(_)
        | ChangeMembershipError::WriteVoterWithoutReceiveLogs(_)
        | ChangeMembershipError::UserDefined(_)
        | ChangeMembershipError::NodeMetadataChanged(_) => Error::Rejected(error.to_string()),
    }
}
