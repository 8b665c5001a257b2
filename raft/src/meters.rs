//! The metrics of a Raft group. The server's metric catalog describes them.
//!
//! Handles are resolved when a group is opened, so recording costs no lookup, and every counter starts at zero. The
//! histograms have no group label, because each label value would repeat all their buckets.

use std::time::Duration;

use metrics::{Counter, Histogram, counter, histogram};

use crate::GroupId;
use crate::error::ProposeError;

/// One group's handles.
#[derive(Debug)]
pub(crate) struct Meters {
    pub apply_latency: Histogram,
    pub append_requests: Counter,
    pub leader_changes: Counter,
    pub elections: Counter,
    pub snapshot_sent_bytes: Counter,
    pub snapshots_sent: Counter,
    pub snapshot_send_failures: Counter,
    pub snapshots_installed: Counter,
    proposals: Counter,
    proposal_failures: Counter,
    proposal_bytes: Histogram,
    commit_latency: Histogram,
    read_barrier_latency: Histogram,
    read_barrier_failures: Counter,
}

impl Meters {
    pub fn new(group: GroupId) -> Self {
        let label = [("group", group.to_string())];
        Self {
            apply_latency: histogram!("raft_apply_latency"),
            append_requests: counter!("raft_append_requests"),
            leader_changes: counter!("raft_leader_changes", &label),
            elections: counter!("raft_elections", &label),
            snapshot_sent_bytes: counter!("raft_snapshot_sent_bytes"),
            snapshots_sent: counter!("raft_snapshots_sent"),
            snapshot_send_failures: counter!("raft_snapshot_send_failures"),
            snapshots_installed: counter!("raft_snapshots_installed"),
            proposals: counter!("raft_proposals", &label),
            proposal_failures: counter!("raft_proposal_failures", &label),
            proposal_bytes: histogram!("raft_proposal_bytes"),
            commit_latency: histogram!("raft_commit_latency"),
            read_barrier_latency: histogram!("raft_read_barrier_latency"),
            read_barrier_failures: counter!("raft_read_barrier_failures"),
        }
    }

    /// Records a proposal of `bytes` that ended after `took`.
    pub fn proposed<T>(&self, bytes: usize, took: Duration, result: &Result<T, ProposeError>) {
        self.proposals.increment(1);
        self.proposal_bytes.record(bytes as f64);
        // A proposal that timed out is included, so that a stuck group does not look fast.
        self.commit_latency.record(took);
        if result.is_err() {
            self.proposal_failures.increment(1);
        }
    }

    /// Records a read barrier that ended after `took`.
    pub fn read_barrier_ended(&self, took: Duration, has_passed: bool) {
        self.read_barrier_latency.record(took);
        if !has_passed {
            self.read_barrier_failures.increment(1);
        }
    }
}
