//! The heartbeat ticker: one timer for all of a node's groups. [`Groups::open_existing`] starts it.
//!
//! By default, openraft gives each group a heartbeat timer and an election timer. Instead, a single timer triggers the
//! heartbeats of all groups that this node leads. They are sent at the same moment, so they share a write to the
//! socket. A group's election timer runs only while its leader is unknown or silent, which is when an election may be
//! needed. With each pulse, the ticker also aborts the incoming snapshots that their replicas have overtaken.
//!
//! # Contract
//! - A leader sends a heartbeat every [`crate::RaftConfig::heartbeat`], unless its group is idle. An idle group sends
//!   pulses instead (`sleep.rs`).
//! - On a LAN, the timer of an awake follower is always running before an election can become due. The ticker looks at
//!   each group at least once per pulse interval, and twice per heartbeat interval once its leader is overdue. An
//!   election is not due until the lease and the election timeout have passed, which takes longer than those two
//!   intervals together.
//! - Starting the timer later postpones the election. That happens on purpose if the node is overloaded, if the leader
//!   is far away, and after a pulse, because openraft does not see pulses.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bristlecone_runtime::planted;
use bristlecone_runtime::{millis, next_tick};
use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::NodeId;
use crate::cold_start::release_after_first_group;
use crate::group::Group;
use crate::groups::Groups;
use crate::round_trip::{RoundTrip, Wait};
use crate::sleep::Pulses;

/// The part of the ticker that a node's groups share.
#[derive(Debug, Default)]
pub(crate) struct Ticker {
    /// Set while the ticker may have seen no awake leader, and so may not run again before the next pulse is due.
    is_resting: AtomicBool,
    requested: Notify,
}

/// Tracks when a replica last had contact with its leader.
#[derive(Debug)]
pub(crate) struct LeaderContact {
    /// The last append or heartbeat from a node that this replica accepts as leader.
    pub append: LastTime,
    /// The last pulse that this replica confirmed.
    pub pulse: LastTime,
    /// Whether openraft's election timer is running. The lock keeps the ticker from restarting the timer of a replica
    /// that is being suspended.
    timer_enabled: Mutex<bool>,
}

/// When something last happened.
#[derive(Debug)]
pub(crate) struct LastTime {
    since: Instant,
    /// Milliseconds after `since`. It is 0 until the first time.
    millis: AtomicU64,
}

impl Ticker {
    /// Makes sure that heartbeats are planned, after a group has woken.
    pub fn request_heartbeats(&self) {
        if self.is_resting.swap(false, Ordering::SeqCst) {
            self.requested.notify_one();
        }
    }
}

impl LeaderContact {
    /// Creates the state for a newly opened group, whose election timer is running.
    pub fn new() -> Self {
        let never = || LastTime {
            since: Instant::now(),
            millis: AtomicU64::new(0),
        };
        Self {
            append: never(),
            pulse: never(),
            timer_enabled: Mutex::new(true),
        }
    }

    #[cfg(test)]
    pub fn timer_enabled(&self) -> bool {
        *self.timer_enabled.lock()
    }

    /// Returns whether a leader has reached this process within the given time.
    fn is_within(&self, time: Duration) -> bool {
        let has_contact = self.append.has_happened() || planted!(ReadyWhileUnreachable);
        (has_contact && self.append.elapsed() < time) || self.pulse.is_within(time)
    }
}

impl LastTime {
    pub fn record(&self) {
        self.millis
            .store(millis(self.since.elapsed()).max(1), Ordering::Relaxed);
    }

    pub fn has_happened(&self) -> bool {
        self.millis.load(Ordering::Relaxed) > 0
    }

    pub fn is_within(&self, time: Duration) -> bool {
        self.has_happened() && self.elapsed() < time
    }

    /// Returns the time since it happened, or else since the group was opened.
    fn elapsed(&self) -> Duration {
        self.since
            .elapsed()
            .saturating_sub(Duration::from_millis(self.millis.load(Ordering::Relaxed)))
    }
}

/// Sends heartbeats and pulses, and switches election timers on and off, until the groups are shut down.
pub(crate) async fn run_ticker(groups: Groups, heartbeat: Duration) {
    let env = &groups.node.env;
    let ticker = &groups.node.ticker;
    let mut heartbeat_at = Instant::now();
    let mut pulse_at = Instant::now();
    let mut pulses = Pulses::default();
    loop {
        // Set the flag before looking at the groups. A group that wakes after this pass has looked at it then finds the
        // flag set, and causes another pass.
        ticker.is_resting.store(true, Ordering::SeqCst);
        let now = Instant::now();
        let open = groups.list();
        if now >= pulse_at {
            pulse_at = next_tick(env.config.pulse_interval());
            pulses.send(env, &open);
            for group in &open {
                groups.node.snapshots.abort_overtaken(group.id(), group.applied());
            }
        }
        let overdue = open.iter().filter(|group| group.update_election_timer()).count();
        if overdue > 0 {
            release_after_first_group(&open, env.config.first_group);
        }
        let mut next = if overdue > 0 {
            pulse_at.min(next_tick(heartbeat / 2))
        } else {
            pulse_at
        };
        let awake: Vec<Group> = open.into_iter().filter(Group::needs_heartbeats).collect();
        if !awake.is_empty() {
            ticker.is_resting.store(false, Ordering::SeqCst);
            if now >= heartbeat_at {
                heartbeat_at = next_tick(heartbeat);
                // Do not let one busy group delay the others. A busy group has entries to send anyway.
                drop(timeout(heartbeat / 2, join_all(awake.iter().map(Group::send_heartbeat))).await);
            }
            next = next.min(heartbeat_at);
        }
        tokio::select! {
            biased;
            () = pulses.receive() => {}
            () = ticker.requested.notified() => {}
            () = sleep_until(next) => {}
        }
    }
}

impl Group {
    /// Returns whether this replica was in contact with a quorum in the last `within`, which must be well above half a
    /// second, the interval of a sleeping group's pulses.
    ///
    /// For a follower, this means contact with its leader. For a leader, it means contact with a majority of the
    /// voters. It is not enough to know who the leader is, because a partitioned replica keeps reporting its last one.
    pub fn has_quorum_contact(&self, within: Duration) -> bool {
        let leadership = *self.inner.leadership.borrow();
        if !leadership.is_local {
            return leadership.leader.is_some() && self.inner.leader_contact.is_within(within);
        }
        let voters = self.status().voters;
        voters
            .iter()
            .filter(|node| self.has_contact_with(**node, within))
            .count()
            > voters.len() / 2
    }

    /// Returns the time since this replica heard from a leader, or else since it was opened. It is zero on a leader.
    pub fn time_without_leader(&self) -> Duration {
        if self.inner.leadership.borrow().is_local {
            return Duration::ZERO;
        }
        let contact = &self.inner.leader_contact;
        contact.append.elapsed().min(contact.pulse.elapsed())
    }

    /// Returns whether `node` is this node, or has acknowledged it as the leader in the last `within`.
    pub fn has_contact_with(&self, node: NodeId, within: Duration) -> bool {
        let metrics = self.inner.core.data_metrics();
        let at = metrics
            .borrow_watched()
            .heartbeat
            .as_ref()
            .and_then(|acks| acks.get(&node).copied().flatten());
        node == self.inner.me
            || at.is_some_and(|at| at.elapsed() < within)
            || self.inner.sleep.is_confirmed_by(node, within)
    }

    /// Returns the round-trip time to the farthest voter.
    pub fn round_trip(&self) -> RoundTrip {
        let members = self.inner.shared.with_applied(|applied| applied.membership.clone());
        let farthest = members
            .membership()
            .voter_ids()
            .map(|node| self.inner.link.transport.round_trip(node))
            .max();
        farthest.unwrap_or_default()
    }

    /// Runs the election timer only if an election may become due. Returns whether the leader is unknown or overdue.
    fn update_election_timer(&self) -> bool {
        let leadership = *self.inner.leadership.borrow();
        let contact = &self.inner.leader_contact;
        let config = &self.inner.config;
        // The leader is overdue once its heartbeat is late by half an interval.
        let is_silent = contact.append.elapsed() >= config.heartbeat * 3 / 2
            && !contact.pulse.is_within(config.pulse_interval() + config.heartbeat / 2);
        let is_overdue = !leadership.is_local && (leadership.leader.is_none() || is_silent);
        self.set_election_timer(is_overdue && leadership.leader.is_none_or(|leader| self.may_replace(leader)));
        is_overdue
    }

    /// Starts or stops openraft's election timer. It stays off while the replica is suspended.
    pub(crate) fn set_election_timer(&self, is_needed: bool) {
        let mut enabled = self.inner.leader_contact.timer_enabled.lock();
        let enable = is_needed && !self.is_suspended();
        // Call openraft only if the value changes, because each call wakes its task.
        if std::mem::replace(&mut *enabled, enable) != enable {
            self.inner.core.runtime_config().elect(enable);
        }
    }

    /// Returns whether an overdue leader has been silent for long enough to leave the election to openraft.
    fn may_replace(&self, leader: NodeId) -> bool {
        let config = &self.inner.config;
        let contact = &self.inner.leader_contact;
        let round_trip = self.inner.link.transport.round_trip(leader);
        let after_append = match round_trip.is_lan() {
            true => config.heartbeat * 3 / 2,
            false => config.lease() + config.election_min + round_trip.allowance(Wait::Election),
        };
        // In a sleeping group, openraft's random election timeout has long passed, so all replicas would campaign at
        // once. Each replica therefore waits for a different percentage of a heartbeat interval.
        let share = (xxh3_64_with_seed(&self.id().to_le_bytes(), self.inner.me) % 100) as u32;
        let after_pulse = config.pulse_interval() + config.lease() + config.heartbeat * share / 100;
        let delay = self.if_starved(config.starved_election_delay);
        contact.append.elapsed() >= after_append + delay
            && !contact.pulse.is_within(after_pulse.max(after_append + delay))
    }

    fn needs_heartbeats(&self) -> bool {
        let is_local = self.inner.leadership.borrow().is_local;
        is_local && !self.is_asleep()
    }

    async fn send_heartbeat(&self) {
        // This fails only if the core has stopped, and then no heartbeat is needed.
        drop(self.inner.core.trigger().heartbeat().await);
    }
}
