//! The first election after a majority of a group's voters has restarted, which skips many terms.
//!
//! Such a majority may run on copies of its disks. A copy of another disk may be newer by some elections, and may be
//! started later. Raft would prefer its log, and replace what the majority has acknowledged since. It could also take
//! the majority's new entries for its own, if they had the same ids.
//!
//! # Contract
//! - A replica is *cold* from its opening until it has a leader or learns of the skipped terms. A new group is not.
//! - If a candidate and the voters that grant its pre-vote are a cold majority, it raises its term by
//!   [`SKIPPED_TERMS`] and campaigns again. Raising a term is always safe.
//! - So a later copy is behind in terms. It loses every election, and is found to be forked if it has other entries.

use std::collections::BTreeSet;

use bristlecone_storage::log::Log;
use bristlecone_storage::planted;
use parking_lot::Mutex;

use crate::log_store::decode_vote;
use crate::{FIRST_INDEX, GroupId, NodeId};

/// Far more elections than take place between the snapshots of two disks.
pub(crate) const SKIPPED_TERMS: u64 = 100_000;

/// One replica's part in a cold start.
#[derive(Debug)]
pub(crate) struct ColdStart {
    /// A term from this one on shows that terms were skipped.
    skipped_from: u64,
    /// The cold voters that have granted a pre-vote, or `None` if this replica has had a leader.
    granted: Mutex<Option<BTreeSet<NodeId>>>,
}

impl ColdStart {
    /// Creates the state of a replica that is being opened.
    pub fn new(log: &Log, group: GroupId) -> Self {
        let state = log.state(group);
        let term = state.vote.and_then(|vote| decode_vote(vote).ok()).map_or(0, |vote| vote.leader_id.term);
        let has_history = state.last.is_some_and(|last| last.index > FIRST_INDEX) && !planted!(ColdStartInNextTerm);
        // The candidate may have begun from a lower term than this replica.
        Self { skipped_from: term + SKIPPED_TERMS / 2, granted: Mutex::new(has_history.then(BTreeSet::new)) }
    }

    /// Records that the replica leads, or follows a leader.
    pub fn end(&self) {
        *self.granted.lock() = None;
    }

    /// Returns whether the replica is cold in an election for `term`.
    pub fn is_cold(&self, term: u64) -> bool {
        term < self.skipped_from && self.granted.lock().is_some()
    }

    /// Records that a cold `voter` has granted a pre-vote for `term`. Returns whether terms must be skipped now.
    pub fn must_skip(&self, term: u64, voter: NodeId, voters: usize) -> bool {
        let mut granted = self.granted.lock();
        let Some(granted) = granted.as_mut().filter(|_| term < self.skipped_from) else { return false };
        granted.insert(voter);
        granted.len() + 1 > voters / 2
    }
}
