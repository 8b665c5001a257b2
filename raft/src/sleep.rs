//! Lets idle groups *sleep*, so that they cost almost no messages or CPU time. The leader of a sleeping group sends no
//! heartbeats. Instead, the ticker in `heartbeat.rs` lists the group in a periodic message called a *pulse*.
//!
//! The *lease* here is Raft's leader lease. A group that sends heartbeats is *awake*.
//!
//! A node sends a peer one pulse for all the sleeping groups that they share. The pulse names each group's last entry.
//! The peer confirms a group if it follows that leader and has applied that entry. Neither node involves openraft.
//!
//! # Contract
//! - A group falls asleep once it has been idle for [`crate::RaftConfig::sleep_after`], if every member has all entries
//!   and responds to heartbeats.
//! - It wakes for a proposal, a membership change, a transfer or a slow read barrier, and when any member fails to
//!   confirm a pulse, for whatever reason. So a group with a fault is awake, and openraft deals with the fault.
//! - A pulse only postpones elections. It counts towards no commit, lease or read barrier, so safety does not depend
//!   on it. The lease expires during sleep, and the first proposal waits for a round of heartbeats to renew it.
//! - A read barrier sends its own round of heartbeats, after which the group continues to sleep.
//! - While pulses are confirmed, a replica refuses votes, as it does during a lease.

use std::collections::BTreeMap;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, LinearizerOption};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::NodeId;
use crate::frame::{self, Kind, Pulse, PulseResponse, SleepingGroup};
use crate::group::Group;
use crate::groups::{Env, Node};
use crate::heartbeat::Ticker;
use crate::transport::Lane;
use crate::types::{self, LogId};

/// In one of this many rounds, a node also sends a pulse, if necessary an empty one, to the leaders of the groups that
/// it follows, to measure the round trip.
const ROUNDS_PER_MEASUREMENT: u64 = 10;

/// A leader's record of its group's activity.
#[derive(Debug)]
pub(crate) struct Sleep {
    ticker: Arc<Ticker>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    is_asleep: bool,
    active_at: Instant,
    /// The last entry as of the previous round of pulses.
    last_entry: Option<LogId>,
    /// For each member, when the latest pulse that it confirmed was sent.
    confirmed: BTreeMap<NodeId, Instant>,
}

/// The pulses that a node has sent. Each times out after a lease, so a peer has about two in flight at most.
#[derive(Default)]
pub(crate) struct Pulses {
    rounds: u64,
    in_flight: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl Sleep {
    pub fn new(ticker: Arc<Ticker>) -> Self {
        let state = State {
            is_asleep: false,
            active_at: Instant::now(),
            last_entry: None,
            confirmed: BTreeMap::new(),
        };
        Self {
            ticker,
            state: Mutex::new(state),
        }
    }

    /// Returns whether `node` has confirmed a pulse that was sent in the last `within`.
    pub fn is_confirmed_by(&self, node: NodeId, within: Duration) -> bool {
        self.state
            .lock()
            .confirmed
            .get(&node)
            .is_some_and(|at| at.elapsed() < within)
    }
}

impl State {
    fn wake(&mut self) {
        self.is_asleep = false;
        self.active_at = Instant::now();
    }
}

impl Pulses {
    /// Lets the idle groups among `open` fall asleep, and sends one round of pulses.
    pub fn send(&mut self, env: &Env, open: &[Group]) {
        let mut by_peer: BTreeMap<NodeId, Vec<(Group, LogId)>> = BTreeMap::new();
        for group in open {
            let leadership = *group.inner.leadership.borrow();
            if leadership.is_local {
                let Some(last) = group.sleep_if_idle() else { continue };
                for (member, _) in group.latest_membership().membership().nodes() {
                    by_peer.entry(*member).or_default().push((group.clone(), last));
                }
            } else if let Some(leader) = leadership.leader
                && self.rounds.is_multiple_of(ROUNDS_PER_MEASUREMENT)
            {
                by_peer.entry(leader).or_default();
            }
        }
        self.rounds += 1;
        by_peer.remove(&env.node_id);
        self.in_flight
            .extend(by_peer.into_iter().map(|(to, groups)| send_pulse(env, to, groups)));
    }

    /// Handles the responses, and never returns. It is cancel-safe.
    pub async fn receive(&mut self) {
        while self.in_flight.next().await.is_some() {}
        pending::<()>().await;
    }
}

/// Sends a pulse, and returns the future that wakes the groups which `to` does not confirm.
fn send_pulse(env: &Env, to: NodeId, groups: Vec<(Group, LogId)>) -> BoxFuture<'static, ()> {
    let named = groups.iter().map(|(group, last)| SleepingGroup {
        id: group.id(),
        last: Some(types::log_id_to(last)),
    });
    let request = frame::request(
        Kind::Pulse,
        0,
        &Pulse {
            groups: named.collect(),
        },
    );
    let sent_at = Instant::now();
    let response = env.transport.call(to, Lane::Control, request, env.config.lease());
    async move {
        let response = response
            .await
            .ok()
            .and_then(|raw| frame::decode_response::<PulseResponse>(raw).ok());
        let mut confirmed = response.unwrap_or_default().confirmed.into_iter();
        for (group, _) in groups {
            if confirmed.next() == Some(true) {
                group.inner.sleep.state.lock().confirmed.insert(to, sent_at);
            } else {
                group.wake();
            }
        }
    }
    .boxed()
}

/// Handles a pulse that `from` has sent.
pub(crate) fn serve_pulse(node: &Node, from: NodeId, pulse: &Pulse) -> PulseResponse {
    let confirm = |sleeping: &SleepingGroup| {
        let replica = node
            .group(sleeping.id)
            .zip(sleeping.last.as_ref().map(types::log_id_from));
        replica.is_some_and(|(group, last)| group.confirm_pulse(from, last))
    };
    PulseResponse {
        confirmed: pulse.groups.iter().map(confirm).collect(),
    }
}

impl Group {
    /// Returns whether this node leads the group and sends no heartbeats, because the group is idle.
    pub fn is_asleep(&self) -> bool {
        let is_local = self.inner.leadership.borrow().is_local;
        is_local && self.inner.sleep.state.lock().is_asleep
    }

    /// Resumes the heartbeats, or postpones the group's sleep.
    pub(crate) fn wake(&self) {
        self.inner.sleep.state.lock().wake();
        self.inner.sleep.ticker.request_heartbeats();
    }

    /// Waits for a read barrier, and wakes the group if that is slow. Only an awake group repeats a lost heartbeat.
    pub(crate) async fn wake_if_slow<T>(&self, barrier: impl Future<Output = T>) -> T {
        let mut barrier = pin!(barrier);
        if let Ok(outcome) = timeout(self.inner.config.heartbeat, barrier.as_mut()).await {
            return outcome;
        }
        self.wake();
        barrier.await
    }

    /// Sends heartbeats if the lease has expired, and waits for a quorum to respond, but not beyond `until`.
    pub(crate) async fn renew_lease(&self, until: Instant) {
        let wait = until.saturating_duration_since(Instant::now());
        // Ignore a timeout: without a lease, the caller's next request fails and reports the problem.
        drop(
            self.inner
                .core
                .get_read_linearizer(LinearizerOption::new(None, true).with_wait_timeout(wait))
                .await,
        );
    }

    /// Returns whether recent pulses show that the group has a leader. They stand in for openraft's lease, and leave
    /// the same time for a late message.
    pub(crate) fn has_sleeping_leader(&self) -> bool {
        let config = &self.inner.config;
        let within = config.pulse_interval() + config.lease() - config.heartbeat;
        if !self.inner.leadership.borrow().is_local {
            return self.inner.leader_contact.pulse.is_within(within);
        }
        let confirms = |node: &&NodeId| **node == self.inner.me || self.inner.sleep.is_confirmed_by(**node, within);
        let voters: Vec<NodeId> = self.latest_membership().membership().voter_ids().collect();
        // A group with a single voter is left to openraft: it needs no pulse for its quorum, and its lease never
        // expires.
        voters.len() > 1 && voters.iter().filter(confirms).count() > voters.len() / 2
    }

    /// Lets the group fall asleep if it can. Returns its last entry if it is asleep.
    fn sleep_if_idle(&self) -> Option<LogId> {
        let last = self.inner.core.data_metrics().borrow_watched().last_log;
        // A leader that has begun a transfer sends no more heartbeats, and must not send pulses either. After two
        // leases without heartbeats, such a leader has no recent response, so `is_settled` keeps its group awake.
        let idle_min = self.inner.config.sleep_after.max(self.inner.config.lease() * 2);
        let mut state = self.inner.sleep.state.lock();
        if std::mem::replace(&mut state.last_entry, last) != last {
            state.wake();
        }
        if !state.is_asleep && state.active_at.elapsed() >= idle_min && last.is_some_and(|id| self.is_settled(id)) {
            state.is_asleep = true;
            state.confirmed.clear();
        }
        if state.is_asleep { last } else { None }
    }

    /// Returns whether this node is the leader and a voter, and every member has the entry `last` and responds.
    fn is_settled(&self, last: LogId) -> bool {
        let is_voter = self
            .latest_membership()
            .membership()
            .voter_ids()
            .any(|node| node == self.inner.me);
        if self.local_leader_id().ok() != Some(last.leader_id) || !is_voter {
            return false;
        }
        let metrics = self.inner.core.data_metrics();
        let metrics = metrics.borrow_watched();
        let (Some(matched), Some(acks)) = (&metrics.replication, &metrics.heartbeat) else {
            return false;
        };
        let lease = self.inner.config.lease();
        let responds = |node: &NodeId| acks.get(node).copied().flatten().is_some_and(|at| at.elapsed() < lease);
        metrics.last_applied == Some(last)
            && matched
                .iter()
                .all(|(node, id)| *node == self.inner.me || (*id == Some(last) && responds(node)))
    }

    /// Records contact with the leader `from`, and returns true, if a heartbeat would tell this replica nothing.
    fn confirm_pulse(&self, from: NodeId, last: LogId) -> bool {
        let leadership = *self.inner.leadership.borrow();
        let contact = &self.inner.leader_contact;
        let is_current = leadership.leader == Some(from)
            && leadership.term == last.leader_id.term
            && self.inner.shared.with_applied(|applied| applied.log_id) == Some(last)
            // After a restart, a real heartbeat must arrive first, so that openraft compares the log with the leader's.
            && contact.append.has_happened()
            && !self.is_suspended()
            && self.forked_at().is_none();
        if is_current {
            contact.pulse.record();
        }
        is_current
    }
}
