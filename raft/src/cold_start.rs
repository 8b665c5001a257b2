//! Extra rules for the first election after a majority of a group's voters has restarted. `network.rs` applies them
//! when this node asks for votes, and `inbound.rs` when it is asked.
//!
//! The rules protect a cluster that is started from copies of its disks, such as volume snapshots, which were taken at
//! slightly different times. Suppose that the nodes with the older copies form a majority and acknowledge writes, and
//! that a node with a newer copy starts later. Plain Raft could elect that node because its term is higher, and so lose
//! those writes. The node could also mistake the majority's new entries for its own entries with the same ids. And if
//! it won some groups but not others, the metadata could list a shard whose split the parent shard never made.
//!
//! A replica is *forked* if it has applied entries that its leader's log does not contain.
//!
//! # Contract
//! A replica is *cold* from when it is opened until it has a leader. The replicas of a new group are never cold. A
//! *cold start* is the election among such replicas. These rules apply when a cold voter grants a pre-vote to a cold
//! candidate. They only delay a candidate or raise its term, which is always safe.
//!
//! 1. The grant does not count before the node has joined the [first group](crate::RaftConfig::first_group). A node has
//!    *joined* a group once it has applied an entry of the group's current leader. The first group is the meta group.
//!    So a newer copy that lost the election there cannot win any other group. A node that is found to be forked there
//!    also stops voting in the other groups.
//! 2. The grant does not count while a cold voter with a longer log responds, for up to [`YIELD_TIME`]. So a newer copy
//!    that is running wins every group.
//! 3. With a majority of such grants, the candidate raises its term by [`SKIPPED_TERMS`] and campaigns again. So a copy
//!    that starts later has a lower term. It loses every election, and is found to be forked if it has other entries.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_runtime::planted;
use bristlecone_storage::log::Log;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::group::Group;
use crate::groups::Node;
use crate::log_store::decode_vote;
use crate::types::LogId;
use crate::{FIRST_INDEX, GroupId, NodeId};

/// Far more elections than take place between the snapshots of two disks.
pub(crate) const SKIPPED_TERMS: u64 = 100_000;
/// How long rule 2 applies. That is long enough for the voter with the longest log to be elected. That voter may be
/// unable to win, so the wait has a limit.
const YIELD_TIME: Duration = Duration::from_secs(4);

/// One replica's part in a cold start.
#[derive(Debug)]
pub(crate) struct ColdStart {
    /// Once the term has reached this value, terms have already been skipped.
    skipped_from: u64,
    /// `None` once the replica has had a leader.
    cold: Mutex<Option<Cold>>,
}

#[derive(Debug, Default)]
struct Cold {
    awaits_first_group: bool,
    yields_since: Option<Instant>,
    /// The cold voters that have granted a pre-vote.
    granted: BTreeSet<NodeId>,
}

impl ColdStart {
    /// Creates the state of a replica that is being opened.
    pub fn new(log: &Log, group: GroupId, first_group: Option<GroupId>) -> Self {
        let has_history =
            log.state(group).last.is_some_and(|last| last.index > FIRST_INDEX) && !planted!(ColdStartInNextTerm);
        let awaits_first_group = first_group.is_some_and(|first| first != group) && !planted!(ColdGroupsElectApart);
        let cold = has_history.then(|| Cold {
            awaits_first_group,
            ..Cold::default()
        });
        // A candidate that has already skipped terms may have begun from a lower term than this replica. So a term
        // counts as skipped once it is higher than this replica's by half of `SKIPPED_TERMS`.
        Self {
            skipped_from: stored_term(log, group) + SKIPPED_TERMS / 2,
            cold: Mutex::new(cold),
        }
    }

    /// Records that the replica leads, or follows a leader.
    pub fn end(&self) {
        *self.cold.lock() = None;
    }

    /// Returns whether the replica has had no leader since it was opened.
    pub fn is_cold(&self) -> bool {
        self.cold.lock().is_some()
    }

    /// Returns whether rule 1 still applies.
    pub fn awaits_first_group(&self) -> bool {
        self.cold.lock().as_ref().is_some_and(|cold| cold.awaits_first_group)
    }

    /// Returns whether rule 2 still applies. Its time runs from the first call.
    pub fn yields(&self) -> bool {
        let is_early = |cold: &mut Cold| cold.yields_since.get_or_insert_with(Instant::now).elapsed() < YIELD_TIME;
        self.cold.lock().as_mut().is_some_and(is_early) && !planted!(ColdGroupsElectApart)
    }

    /// Records that a cold `voter` has granted a pre-vote for `term`. Returns whether terms must be skipped now.
    pub fn must_skip(&self, term: u64, voter: NodeId, voters: usize) -> bool {
        if term >= self.skipped_from {
            return false;
        }
        let mut cold = self.cold.lock();
        let Some(cold) = cold.as_mut() else {
            return false;
        };
        cold.granted.insert(voter);
        // The candidate's own vote counts too.
        cold.granted.len() + 1 > voters / 2
    }
}

/// Ends rule 1 for all `open` groups, if this node has joined the `first` one or has no replica of it.
pub(crate) fn release_after_first_group(open: &[Group], first: Option<GroupId>) {
    if open
        .iter()
        .find(|group| Some(group.id()) == first)
        .is_none_or(has_joined)
    {
        for group in open {
            if let Some(cold) = &mut *group.inner.link.cold_start.cold.lock() {
                cold.awaits_first_group = false;
            }
        }
    }
}

/// Returns whether a replica takes no part in its first election, because this node is forked in the first group.
pub(crate) fn abstains(node: &Node, group: &Group) -> bool {
    let first = || node.env.config.first_group.and_then(|first| node.group(first));
    group.inner.link.cold_start.awaits_first_group() && first().is_some_and(|first| first.forked_at().is_some())
}

/// Returns whether a replica has applied an entry of its current leader, and was not forked before that.
fn has_joined(group: &Group) -> bool {
    let applied = group.inner.shared.with_applied(|applied| applied.log_id);
    // Read the term from the log, because the term that openraft publishes may lag behind it.
    let is_current = |applied: LogId| applied.leader_id.term >= stored_term(&group.inner.log, group.id());
    !group.inner.link.cold_start.is_cold() && group.forked_at().is_none() && applied.is_some_and(is_current)
}

fn stored_term(log: &Log, group: GroupId) -> u64 {
    log.state(group)
        .vote
        .and_then(|vote| decode_vote(vote).ok())
        .map_or(0, |vote| vote.leader_id.term)
}
