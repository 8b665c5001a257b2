//! Task queues during a graceful stop, on the stopping node and on its peers.
//!
//! The node's shutdown (`src/node/stop.rs`) calls it. A stopping node *withdraws*: it takes its polls back from the
//! brokers, and stops being a broker. A *delivery* carries a started task from a shard's leader to the poll's node, and
//! a start is *undone* if its task reached no worker. This module also chooses the members that broker queues.
//!
//! # Contract
//! When [`Queues::withdraw`] returns, every task that was started for a poll on this node has arrived here, and no
//! other will be started. A match involves two nodes, the broker and the shard's leader, so `withdraw` sends two
//! requests to all live members:
//!
//! 1. `withdraw_polls`: each member, as a broker, drops this node's polls and waits for the claims in flight.
//! 2. `flush_deliveries`: each member, as a shard leader, finishes its deliveries and confirms that they have arrived.
//!
//! A shard starts no tasks while a stop is about to leave it without a quorum. The log entry for such a start might
//! commit only after the stopped node restarts, long after the poll has ended. For the same reason, a stopping node
//! waits until other members have finished undoing task starts.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_base::in_flight::wait_until;
use bristlecone_base::members::ask_members;
use bristlecone_base::node_health::ClusterHealth;
use bristlecone_base::node_health::quorum::{Redundancy, is_far_behind};
use bristlecone_machine::PRESENCE_TIME;
use bristlecone_proto::node::{Done, StopPhase, request};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_runtime::planted;
use bristlecone_runtime::timings::DEPARTURE_TIME;
use tokio::time::Instant;

use super::rendezvous::Topology;
use super::{CLAIM_TIMEOUT, Queues};

/// How long a poll waits if it arrives after the withdrawal. SDKs poll again immediately after an empty response, so
/// responding without a delay would make them spin until they see the GOAWAY.
const LATE_POLL_TIME: Duration = Duration::from_millis(200);

/// The cluster members, as far as they matter to task queues.
#[derive(Debug)]
pub(super) struct Members {
    /// The members that the metadata lists.
    pub listed: Vec<u64>,
    /// The members that have started and still run, in ascending order. Always includes this node.
    pub live: Vec<u64>,
    /// The live members that should broker no queue, because they are isolated or stalled.
    unfit: Vec<u64>,
    /// The live members that have not withdrawn for a stop.
    staying: Vec<u64>,
    /// The members of `staying` that are not `unfit`, or all of `staying` if every one is unfit.
    pub brokers: Vec<u64>,
    pub topology: Topology,
    /// The nodes that have recently ceased to be brokers, and when.
    pub former: BTreeMap<u64, Instant>,
    /// When the last live member that had withdrawn went away.
    departed_at: Option<Instant>,
}

impl Members {
    pub fn alone(me: u64) -> Self {
        let live = vec![me];
        let staying = vec![me];
        let brokers = vec![me];
        Self {
            listed: Vec::new(),
            live,
            unfit: Vec::new(),
            staying,
            brokers,
            topology: Topology::default(),
            former: BTreeMap::new(),
            departed_at: None,
        }
    }

    /// Returns whether a live member has withdrawn.
    fn has_withdrawn_member(&self) -> bool {
        self.staying.len() < self.live.len()
    }

    /// Derives the lists from the cluster's health, and returns whether the brokers have changed. `has_withdrawn`
    /// says whether the node `me` has withdrawn for a stop.
    fn update(&mut self, health: &ClusterHealth, me: u64, has_withdrawn: bool) -> bool {
        let now = Instant::now();
        let had_withdrawn_member = self.has_withdrawn_member();
        if !(planted!(BrokerKept) && self.live.len() > 1) {
            let is_live_peer = |node: &u64| {
                let member = health.member(*node);
                *node != me && (member.has_started() || (planted!(UnfitBrokerKept) && member.is_heard()))
            };
            self.live = self.listed.iter().copied().filter(is_live_peer).chain([me]).collect();
            self.live.sort_unstable();
            let is_unfit = |node: &u64| !health.member(*node).is_fit_to_mediate() && !planted!(UnfitBrokerKept);
            self.unfit = self.live.iter().copied().filter(is_unfit).collect();
        }

        let stays = |node: &u64| {
            if *node == me {
                !has_withdrawn
            } else {
                health.member(*node).stop_phase < StopPhase::Withdrawing
            }
        };
        self.staying = self.live.iter().copied().filter(stays).collect();
        if had_withdrawn_member && !self.has_withdrawn_member() {
            self.departed_at = Some(now);
        }

        let is_fit = |node: &u64| !self.unfit.contains(node);
        let fit: Vec<u64> = self.staying.iter().copied().filter(is_fit).collect();
        let brokers = if fit.is_empty() { self.staying.clone() } else { fit };
        let before = std::mem::replace(&mut self.brokers, brokers);
        self.former.extend(before.iter().map(|node| (*node, now)));
        self.former
            .retain(|node, at| !self.brokers.contains(node) && now - *at < PRESENCE_TIME);
        self.brokers != before
    }
}

impl Queues {
    /// Withdraws this node's polls from all brokers, and moves the queues that it brokers to other members. The polls
    /// keep waiting for deliveries until [`Queues::end_all_polls`]. The caller bounds the wait.
    pub async fn withdraw(&self) {
        *self.inner.withdrawn.write() = true;
        self.inner.brokers.write().close();
        self.choose_brokers();
        let own_claims = wait_until(|| !self.inner.brokers.read().has_claims(|_| true));
        tokio::join!(
            own_claims,
            self.call_peers(request::Kind::WithdrawPolls(Done {})),
            self.inner.starts.barrier()
        );
        tokio::join!(
            self.call_peers(request::Kind::FlushDeliveries(Done {})),
            self.inner.starts.barrier()
        );
    }

    /// Ends every waiting poll with an empty response. Brokers are not notified, so the node must have withdrawn.
    pub fn end_all_polls(&self) {
        self.inner.polls.end(|_, _| true);
    }

    /// Waits until the tasks that this node started have arrived at their polls' nodes, and its pending undos have
    /// completed. The caller bounds the wait.
    pub async fn flush(&self) {
        self.inner.starts.barrier().await;
        // This request is queued behind this node's deliveries. If the withdrawal was too slow to complete, it also
        // flushes the deliveries that other members still have in flight.
        self.call_peers(request::Kind::FlushDeliveries(Done {})).await;
        self.inner.undos.barrier().await;
    }

    /// Serves `withdraw_polls` for a stopping node.
    pub async fn serve_withdrawal(&self, node: u64) {
        // The node's announcement of its stop may have been lost, so treat this request as one.
        self.inner.peers.raise_stop_phase(node, StopPhase::Withdrawing);
        let has_withdrawn = |health: &ClusterHealth| {
            let member = health.member(node);
            member.stop_phase >= StopPhase::Withdrawing || member.is_down()
        };
        self.inner.peers.health_watch().until(has_withdrawn).await;
        // The node's queues must have moved before it gets the response, so do not leave that to `Queues::run`.
        self.choose_brokers();
        self.inner.brokers.write().withdraw(node);
        wait_until(|| !self.inner.brokers.read().has_claims(|of| of == node)).await;
        self.inner.starts.barrier().await;
    }

    /// Serves `flush_deliveries` for a stopping node.
    pub async fn serve_flush(&self, node: u64, deadline: Instant) {
        self.inner.starts.barrier().await;
        // Deliveries travel on this node's outbound connections, but the response to this request does not. Send a ping
        // on those connections to confirm that the deliveries have arrived.
        let to_caller = self.inner.peers.ask(node, request::Kind::Ping(Done {}), deadline);
        let (pinged, ()) = tokio::join!(to_caller, self.call_peers(request::Kind::Ping(Done {})));
        if pinged.is_ok() && !planted!(DeliveriesNotChecked) {
            self.inner.delivered.lock().remove(&node);
        }
        // Wait for pending undos, because they may need the stopping node's vote to commit. If the deliveries above
        // cause further undos, the stopping node's next flush waits for those.
        self.inner.undos.barrier().await;
    }

    /// Returns whether a member is about to exit or has just exited.
    pub fn is_member_departing(&self) -> bool {
        let members = self.inner.members.read();
        members.has_withdrawn_member() || members.departed_at.is_some_and(|at| at.elapsed() < DEPARTURE_TIME)
    }

    /// Recomputes which members broker queues. If that changes, polls and offers go to their new brokers.
    pub(super) fn choose_brokers(&self) {
        let withdrawn = self.inner.withdrawn.read();
        let mut members = self.inner.members.write();
        // Read both inputs under the lock, so that a concurrent call cannot apply older ones afterwards.
        let changed = members.update(&self.inner.peers.health(), self.inner.me, *withdrawn);
        drop(members);
        drop(withdrawn);
        if changed {
            self.move_to_new_brokers();
        }
    }

    /// Sends all polls and offers again, because any queue may have another broker now.
    pub(super) fn move_to_new_brokers(&self) {
        self.inner.brokers.write().note_reassignment(Instant::now());
        self.inner.limiter_work.notify_one();
        self.register_all();
        self.reoffer();
        self.share_worker_rates();
    }

    /// Returns whether a graceful stop is about to leave a shard without a quorum.
    pub(super) fn is_losing_quorum(&self, group_id: u64) -> bool {
        if !self.is_member_departing() {
            return false;
        }
        let status = self.inner.shards.group(group_id).map_or_default(|group| group.status());
        !has_quorum_among(&status, self.inner.me, &self.inner.members.read().staying)
    }

    /// Returns the deadline for a new poll, which is shortened once this node has withdrawn.
    pub(super) fn limit_wait(&self, until: Instant) -> Instant {
        if *self.inner.withdrawn.read() {
            until.min(Instant::now() + LATE_POLL_TIME)
        } else {
            until
        }
    }

    async fn call_peers(&self, kind: request::Kind) {
        let deadline = Instant::now() + CLAIM_TIMEOUT * 2;
        let live = self.inner.members.read().live.clone();
        let health = self.inner.peers.health_watch();
        let others = live.into_iter().filter(|node| *node != self.inner.me);
        let ask = |node| {
            let response = self.inner.peers.ask(node, kind.clone(), deadline);
            async move {
                // A crashed or hung member delays the stop only until nothing has arrived from it for about two
                // seconds.
                tokio::select! {
                    biased;
                    response = response => response.map(drop).map_err(|error| error.to_string()),
                    () = health.until(|health| health.member(node).is_down()) => {
                        Err("the node stopped responding".into())
                    }
                }
            }
        };
        let silent = ask_members(others, ask).await.silent;
        if !silent.is_empty() {
            tracing::debug!(?silent, "some members did not confirm a step of this node's shutdown");
        }
    }
}

/// Returns whether a group can commit promptly with only the `staying` nodes. `status` is the group's status on the
/// node `leader`. A replica that is far behind acknowledges no new entry until it has caught up.
fn has_quorum_among(status: &GroupStatus, leader: u64, staying: &[u64]) -> bool {
    let follows = |voter| {
        status
            .matched
            .get(&voter)
            .is_some_and(|held| !is_far_behind(status, *held))
    };
    Redundancy::of_group(status, |voter| {
        staying.contains(&voter) && (voter == leader || follows(voter))
    })
    .has_quorum()
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::raft::membership::Config;

    use super::*;

    /// Returns the status of leader 1, whose followers 2 and 3 have all of its entries.
    fn in_sync() -> GroupStatus {
        GroupStatus {
            voters: vec![1, 2, 3],
            last_index: 5_000,
            matched: [(2, 5_000), (3, 5_000)].into(),
            ..GroupStatus::default()
        }
    }

    #[test]
    fn a_replica_that_is_far_behind_does_not_count_towards_the_quorum() {
        for (purged_index, held, counts) in [
            (4_990, 4_990, true),
            (4_990, 4_989, false),
            (0, 4_000, true),
            (0, 3_999, false),
        ] {
            let status = GroupStatus {
                purged_index,
                matched: [(2, 5_000), (3, held)].into(),
                ..in_sync()
            };
            assert_eq!(
                has_quorum_among(&status, 1, &[1, 3]),
                counts,
                "purged to {purged_index}, holds {held}"
            );
            assert!(has_quorum_among(&status, 1, &[1, 2]));
        }
        assert!(!has_quorum_among(&in_sync(), 1, &[1]));
    }

    #[test]
    fn a_quarantined_replica_does_not_count_towards_the_quorum() {
        assert!(!has_quorum_among(
            &GroupStatus {
                suspended: vec![3],
                ..in_sync()
            },
            1,
            &[1, 3]
        ));
    }

    #[test]
    fn a_membership_change_needs_a_quorum_of_both_configurations() {
        let joint_configs = [vec![1, 2], vec![1, 2, 3]].map(|voters| Config { voters }).into();
        let status = GroupStatus {
            joint_configs,
            ..in_sync()
        };
        assert!(has_quorum_among(&status, 1, &[1, 2]));
        assert!(!has_quorum_among(&status, 1, &[1, 3]));
    }
}
