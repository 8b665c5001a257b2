//! The heartbeat ticker: one timer for all of a node's groups.
//!
//! By default, openraft wakes every group 25 times a second to check whether a heartbeat or an election is due, and
//! almost always neither is. Instead, a single timer triggers the heartbeats of all groups that this node leads. They
//! are sent at the same moment, so they share frames. A group's own openraft timer runs only while its leader is
//! unknown or silent, which is when an election may be needed.
//!
//! # Contract
//! - A leader sends a heartbeat every [`crate::RaftConfig::heartbeat`].
//! - A follower's timer is always running before an election can become due. The timer starts within two heartbeat
//!   intervals of the last contact with the leader. An election is not due until the lease has expired, and the lease
//!   lasts at least three intervals. On a starved node the timer starts later, which postpones the election.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_storage::planted;
use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::NodeId;
use crate::group::Group;
use crate::groups::Groups;

/// Tracks when a replica last had contact with its leader.
#[derive(Debug)]
pub(crate) struct LeaderContact {
    since: Instant,
    /// Time of the last contact, in milliseconds after `since`. It is 0 until the first contact.
    last_contact_ms: AtomicU64,
    /// Whether openraft's own timer is running.
    timer_enabled: AtomicBool,
}

impl LeaderContact {
    /// Creates the state for a newly opened group, whose openraft timer is running.
    pub fn new() -> Self {
        Self { since: Instant::now(), last_contact_ms: AtomicU64::new(0), timer_enabled: AtomicBool::new(true) }
    }

    /// Records a message from a node that this replica accepts as leader.
    pub fn record(&self) {
        let millis = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_contact_ms.store(millis.max(1), Ordering::Relaxed);
    }

    #[cfg(test)]
    pub fn timer_enabled(&self) -> bool {
        self.timer_enabled.load(Ordering::Relaxed)
    }

    /// Returns whether a leader has reached this process within the given time.
    fn is_within(&self, time: Duration) -> bool {
        let has_contact = self.last_contact_ms.load(Ordering::Relaxed) > 0 || planted!(ReadyWhileUnreachable);
        has_contact && self.silence() < time
    }

    fn silence(&self) -> Duration {
        self.since.elapsed().saturating_sub(Duration::from_millis(self.last_contact_ms.load(Ordering::Relaxed)))
    }
}

/// Sends heartbeats and switches election timers on and off, until the groups are shut down.
pub(crate) async fn run_ticker(groups: Groups, heartbeat: Duration) {
    // Tick twice per heartbeat interval, to notice a silent leader in time.
    let mut ticker = interval(heartbeat / 2);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_due = false;
    loop {
        ticker.tick().await;
        is_due = !is_due;
        let open = groups.list();
        let heartbeats =
            open.iter().filter(|group| group.update_election_timer(heartbeat) && is_due).map(Group::send_heartbeat);
        // Do not let one busy group delay the others. A busy group has entries to send anyway.
        drop(timeout(heartbeat / 2, join_all(heartbeats)).await);
    }
}

impl Group {
    /// Returns whether this replica was in contact with a quorum in the last `within`.
    ///
    /// For a follower, this means contact with its leader. For a leader, it means contact with a majority of the
    /// voters. It is not enough to know who the leader is, because a partitioned replica keeps reporting its last one.
    pub fn has_quorum_contact(&self, within: Duration) -> bool {
        let leadership = *self.inner.leadership.borrow();
        if !leadership.is_local {
            return leadership.leader.is_some() && self.inner.leader_contact.is_within(within);
        }
        let voters = self.status().voters;
        voters.iter().filter(|node| self.has_contact_with(**node, within)).count() > voters.len() / 2
    }

    /// Returns whether `node` is this node, or has acknowledged it as the leader in the last `within`.
    pub fn has_contact_with(&self, node: NodeId, within: Duration) -> bool {
        let metrics = self.inner.core.data_metrics();
        let at = metrics.borrow_watched().heartbeat.as_ref().and_then(|acks| acks.get(&node).copied().flatten());
        node == self.inner.me || at.is_some_and(|at| at.elapsed() < within)
    }

    /// Runs openraft's timer only if an election may become due. Returns whether this node is the leader.
    fn update_election_timer(&self, heartbeat: Duration) -> bool {
        let leadership = *self.inner.leadership.borrow();
        let silence_max = heartbeat * 3 / 2 + self.if_starved(self.inner.config.starved_election_delay);
        let needed =
            !leadership.is_local && (leadership.leader.is_none() || self.inner.leader_contact.silence() >= silence_max);
        if self.inner.leader_contact.timer_enabled.swap(needed, Ordering::Relaxed) != needed {
            self.inner.core.runtime_config().tick(needed);
        }
        leadership.is_local
    }

    async fn send_heartbeat(&self) {
        // This fails only if the core has stopped, and then no heartbeat is needed.
        drop(self.inner.core.trigger().heartbeat().await);
    }
}
