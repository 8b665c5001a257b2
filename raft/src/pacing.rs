//! Decides when a leader sends entries and commit indexes to one replica, so that a commit costs few messages.
//! `pipeline.rs` asks it before each request.
//!
//! A commit needs only a quorum. A replica whose acknowledgement arrives after the commit did not contribute to it, and
//! is *deferred*: for [`RaftConfig::deferral_delay`] it is sent nothing, and then it gets all new entries in one
//! request, which costs it one sync. That request races with the other replicas, so the fastest replicas end up forming
//! the quorum. An idle group has no deferred replica. The *prompt group* is exempt, because its followers serve reads.
//!
//! The other replicas learn of commits once per [`RaftConfig::commit_delay`], so they apply many entries in one write.
//!
//! # Contract
//! - Pacing only delays requests and *understates* the commit index, which means that it sends an older one. Raft is
//!   safe under both, because to a replica they look like a slow network. Only a replica's own response counts towards
//!   a commit or a read barrier.
//! - A deferral ends on a timer that nothing extends. So if a replica in the current quorum fails or stalls, a commit
//!   or barrier waits at most one `deferral_delay` longer, and the deferred replica takes over.
//! - For [`STALL_MEMORY`] after a replica has stalled, no other replica is deferred. An overloaded replica is sometimes
//!   the fastest between its stalls. If the others were then deferred, each of its stalls would delay a commit.
//! - A commit index is understated only in a request that has uncommitted entries. Their commit causes another request,
//!   so the replica always learns the latest index in the end.
//! - [`RaftConfig::prompt_group`] has no deferral, and its commit index is never understated.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Context;
use std::time::Duration;

use bristlecone_runtime::planted;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};

use crate::config::RaftConfig;
use crate::types::LogId;
use crate::{GroupId, NodeId, Transport, Wait};

/// How long a commit notification of the prompt group waits for an append that can carry it.
const PROMPT_COMMIT_DELAY: Duration = Duration::from_millis(2);
/// A request of this size does not defer its replica. Its fixed cost is small in comparison, and the replica
/// may be catching up.
const DEFERRAL_REQUEST_BYTES: usize = 256 << 10;
/// The commit index is announced after this many bytes at the latest, which keeps a replica's writes short.
const UNANNOUNCED_BYTES_MAX: usize = 128 << 10;
/// A replica has stalled if its response to a small request takes this long, on a LAN. This is unrelated to the much
/// longer stalls of `stalls.rs`.
const STALL_TIME: Duration = Duration::from_millis(20);
/// For how long the commits do not rely on a replica that has stalled.
const STALL_MEMORY: Duration = Duration::from_secs(2);

/// The part of a replica's pacing that other tasks can observe and influence.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    deferred: watch::Sender<bool>,
    hurried: AtomicBool,
    /// Wakes the replication task.
    waker: AtomicWaker,
}

/// The replica of a group that stalled last, and when.
#[derive(Debug, Default)]
pub(crate) struct LastStall(Mutex<Option<(NodeId, Instant)>>);

/// Paces one stream of requests to a replica.
pub(crate) struct Pacer {
    pace: Arc<Pace>,
    deferral_delay: Duration,
    /// How long a request without entries is delayed.
    empty_request_delay: Duration,
    /// For how long the commit index may be understated.
    announce_delay: Duration,
    /// The end of the deferral, if the replica is deferred.
    deferral: Option<Pin<Box<Sleep>>>,
    /// The last commit index that was sent without being understated.
    announced: Option<LogId>,
    announce_at: Instant,
    unannounced_bytes: usize,
}

impl Pace {
    /// Makes the replication task send everything that is delayed for the replica now.
    pub fn hurry(&self) {
        self.hurried.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Waits for the end of the current deferral, if there is one. The next deferral may already have begun on return.
    pub async fn deferral_ended(&self) {
        let mut deferred = self.deferred.subscribe();
        if *deferred.borrow_and_update() {
            // `self` owns the sender, so the channel cannot close.
            drop(deferred.changed().await);
        }
    }
}

impl LastStall {
    /// Notes that `replica` has just acknowledged a request of `bytes` that was sent at `sent_at`.
    pub fn note_response(&self, replica: NodeId, bytes: usize, sent_at: Instant, transport: &dyn Transport) {
        let now = Instant::now();
        if bytes < DEFERRAL_REQUEST_BYTES
            && now >= sent_at + STALL_TIME
            && now >= sent_at + STALL_TIME + transport.round_trip(replica).allowance(Wait::Stall)
        {
            *self.0.lock() = Some((replica, now));
        }
    }

    /// Returns whether `replica` must not be deferred, because another replica has recently stalled.
    pub fn needs_cover_from(&self, replica: NodeId) -> bool {
        self.0
            .lock()
            .is_some_and(|(stalled, at)| stalled != replica && at.elapsed() < STALL_MEMORY)
    }
}

impl Pacer {
    /// Creates the pacer of a replication stream.
    pub fn replication(pace: Arc<Pace>, group: GroupId, config: &RaftConfig) -> Self {
        if config.prompt_group == Some(group) {
            return Self::new(pace, Duration::ZERO, PROMPT_COMMIT_DELAY, Duration::ZERO);
        }
        Self::new(pace, config.deferral_delay, config.commit_delay, config.commit_delay)
    }

    /// Creates a pacer that delays nothing.
    pub fn immediate() -> Self {
        Self::new(Arc::default(), Duration::ZERO, Duration::ZERO, Duration::ZERO)
    }

    fn new(pace: Arc<Pace>, deferral_delay: Duration, empty_request_delay: Duration, announce_delay: Duration) -> Self {
        Self {
            pace,
            deferral_delay,
            empty_request_delay,
            announce_delay,
            deferral: None,
            announced: None,
            announce_at: Instant::now(),
            unannounced_bytes: 0,
        }
    }

    /// Ends a deferral that is over, and registers the task for its end otherwise. Returns whether [`Pace::hurry`] was
    /// called since the last poll.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        self.pace.waker.register(cx.waker());
        let is_hurried = self.pace.hurried.swap(false, Ordering::AcqRel);
        let is_over = self
            .deferral
            .as_mut()
            .is_some_and(|end| end.as_mut().poll(cx).is_ready());
        if is_hurried || is_over {
            self.end_deferral();
        }
        is_hurried
    }

    pub fn is_deferred(&self) -> bool {
        self.deferral.is_some()
    }

    /// Returns how long a request without entries waits for an append that makes it unnecessary.
    pub fn empty_request_delay(&self) -> Duration {
        self.empty_request_delay
    }

    /// Notes that the replica acknowledged a request of `bytes` with entries. `is_needed` says whether the last of them
    /// was still uncommitted, or whether the replica must not be deferred because another replica has stalled.
    pub fn acknowledged(&mut self, bytes: usize, is_needed: bool) {
        if is_needed {
            self.end_deferral();
        } else if self.deferral.is_none() && bytes < DEFERRAL_REQUEST_BYTES && !self.deferral_delay.is_zero() {
            let factor = if planted!(DeferralProlonged) { 12 } else { 1 };
            self.deferral = Some(Box::pin(sleep(self.deferral_delay * factor)));
            self.pace.deferred.send_replace(true);
        }
    }

    /// Returns the commit index to send in a request whose entries have `bytes` and end at `last`.
    pub fn commit_to_send(&mut self, committed: Option<LogId>, last: Option<LogId>, bytes: usize) -> Option<LogId> {
        let now = Instant::now();
        self.unannounced_bytes += bytes;
        let is_due = now >= self.announce_at || self.unannounced_bytes >= UNANNOUNCED_BYTES_MAX;
        if planted!(LastCommitUnannounced) && last <= committed && !self.announce_delay.is_zero() {
            return self.announced;
        }
        if is_due || last <= committed {
            self.announced = committed;
            self.announce_at = now + self.announce_delay;
            self.unannounced_bytes = 0;
        }
        self.announced
    }

    fn end_deferral(&mut self) {
        if self.deferral.take().is_some() {
            self.pace.deferred.send_replace(false);
        }
    }
}

impl Drop for Pacer {
    fn drop(&mut self) {
        self.end_deferral();
    }
}
