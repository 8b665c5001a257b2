//! What this node knows of one peer, whoever found it out: its address, its newest incarnation, when
//! it was last heard of.
//!
//! # Contract
//! Connections watch the facts and end themselves when they contradict: when the peer was removed,
//! came back as a newer process, (for those dialled from here) has moved, or (for those served here)
//! has dialled the same lane again. A peer dials a lane again when it has given the former connection
//! up, of which bytes may still arrive: it is served no further from then on, so that messages on a
//! lane never overtake each other.
//!
//! # Used by
//! `peers.rs` (writes), `history.rs` (admits), `link.rs` and `serve.rs` (watch).

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bristlecone_proto::node::{Hello, StopPhase};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::Instant;

use super::lane::{Lane, PerLane};
use super::stream::SILENCE_MAX;

#[derive(Debug)]
pub(super) struct Facts {
    pub(super) node_id: u64,
    /// Zero of `heard`.
    since: Instant,
    /// Milliseconds after `since`, plus one; 0: never.
    heard: AtomicU64,
    /// The same for when no connection to it could be made.
    missed: AtomicU64,
    /// The same for when it closed or reset a connection.
    closed: AtomicU64,
    /// Admitted connections, in both directions.
    connections: AtomicUsize,
    /// The [`StopPhase`] that it announced last.
    stop_phase: AtomicI32,
    standing: watch::Sender<Standing>,
    turns: PerLane<Turns>,
}

/// The connections from the peer on one lane, of which one at a time is served.
#[derive(Debug, Default)]
struct Turns {
    /// Number of the newest.
    newest: watch::Sender<u64>,
    served: Arc<Mutex<()>>,
}

/// The right of a connection to be served, until it is dropped.
#[derive(Debug)]
pub(super) struct Turn {
    lane: Lane,
    number: u64,
    _served: OwnedMutexGuard<()>,
}

#[derive(Debug, Clone, Default)]
struct Standing {
    /// Where it is dialled.
    address: Option<Arc<str>>,
    /// Its address in the metadata, which lags behind a move.
    registered: Option<Arc<str>>,
    /// Whether `address` is what the admitted process said itself.
    is_announced: bool,
    process: Process,
    removed: bool,
}

/// One run of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) incarnation: u64,
    /// 0: unknown.
    pub(super) boot: u64,
}

impl Process {
    pub(super) fn of(hello: &Hello) -> Self {
        Self { incarnation: hello.incarnation, boot: hello.boot }
    }
}

/// Counts as a connection with the peer until it is dropped.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) facts: Arc<Facts>,
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.facts.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Standing {
    /// Returns whether the address changed.
    fn move_to(&mut self, address: &str) -> bool {
        let moves = !address.is_empty() && self.address.as_deref() != Some(address);
        if moves {
            self.address = Some(address.into());
        }
        moves
    }
}

impl Facts {
    pub(super) fn new(node_id: u64) -> Self {
        Self {
            node_id,
            since: Instant::now(),
            heard: AtomicU64::new(0),
            missed: AtomicU64::new(0),
            closed: AtomicU64::new(0),
            connections: AtomicUsize::new(0),
            stop_phase: AtomicI32::new(StopPhase::Running.into()),
            standing: watch::Sender::default(),
            turns: PerLane::new(|_| Turns::default()),
        }
    }

    pub(super) fn address(&self) -> Option<Arc<str>> {
        self.standing.borrow().address.clone()
    }

    /// Takes the address in the metadata, when that has changed and no connected process has announced its own. Returns
    /// whether the peer is dialled elsewhere now.
    pub(super) fn set_address(&self, address: &str) -> bool {
        let is_connected = self.is_connected();
        self.standing.send_if_modified(|standing| {
            if standing.registered.as_deref() == Some(address) {
                return false;
            }
            standing.registered = Some(address.into());
            standing.is_announced &= is_connected;
            !standing.is_announced && standing.move_to(address)
        })
    }

    /// Takes an address at which a probe found the peer, unless it is connected. Returns whether that changed it.
    pub(super) fn suggest_address(&self, address: &str) -> bool {
        !self.is_connected() && self.standing.send_if_modified(|standing| standing.move_to(address))
    }

    pub(super) fn remove(&self) {
        self.standing.send_modify(|standing| standing.removed = true);
    }

    /// Registers a connection with an admitted process at `address` (empty: not told). Connections with another process
    /// end.
    pub(super) fn attach(self: &Arc<Self>, process: Process, address: &str) -> Attachment {
        self.connections.fetch_add(1, Ordering::Relaxed);
        self.hear();
        self.standing.send_if_modified(|standing| {
            standing.is_announced = !address.is_empty();
            let moved = standing.move_to(address);
            std::mem::replace(&mut standing.process, process) != process || moved
        });
        Attachment { facts: Arc::clone(self) }
    }

    /// Ends all connections with the peer, so that it has to pass the handshake again.
    pub(super) fn disconnect(&self) {
        self.standing.send_modify(|standing| standing.process = Process::default());
    }

    /// Whether the peer has an open connection on which it is still heard.
    pub(super) fn is_connected(&self) -> bool {
        self.connections.load(Ordering::Relaxed) > 0 && self.last_heard().is_some_and(|at| at.elapsed() < SILENCE_MAX)
    }

    /// Whether another process than this one is connected as the peer.
    pub(super) fn runs_other_than(&self, process: Process) -> bool {
        let admitted = self.standing.borrow().process;
        admitted != process && admitted != Process::default() && self.is_connected()
    }

    /// The peer closed or reset a connection just now.
    pub(super) fn note_closed(&self) {
        self.note(&self.closed);
    }

    /// Whether the peer's last act was to close its connections. A process that is paused or cut off falls silent instead.
    pub(super) fn has_exited(&self) -> bool {
        !self.is_connected() && self.noted(&self.closed).is_some_and(|closed| Some(closed) >= self.last_heard())
    }

    /// Something was received from the peer just now.
    pub(super) fn hear(&self) {
        self.note(&self.heard);
    }

    /// When something was last received from the peer, to the millisecond.
    pub(super) fn last_heard(&self) -> Option<Instant> {
        self.noted(&self.heard)
    }

    /// No connection to the peer could be made just now.
    pub(super) fn miss(&self) {
        self.note(&self.missed);
    }

    /// When no connection to the peer could be made last, to the millisecond.
    pub(super) fn last_missed(&self) -> Option<Instant> {
        self.noted(&self.missed)
    }

    /// Returns whether the phase has changed.
    pub(super) fn set_stop_phase(&self, phase: StopPhase) -> bool {
        self.stop_phase.swap(phase.into(), Ordering::SeqCst) != i32::from(phase)
    }

    pub(super) fn stop_phase(&self) -> StopPhase {
        StopPhase::try_from(self.stop_phase.load(Ordering::SeqCst)).unwrap_or_default()
    }

    fn note(&self, time: &AtomicU64) {
        let millis = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
        time.store(millis + 1, Ordering::Relaxed);
    }

    fn noted(&self, time: &AtomicU64) -> Option<Instant> {
        let millis = time.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.since + Duration::from_millis(millis))
    }

    /// Waits until a connection with `process` (dialled at `address`, if from here) must end; says why.
    pub(super) async fn superseded(&self, process: Process, address: Option<&str>) -> &'static str {
        let mut standing = self.standing.subscribe();
        loop {
            {
                let standing = standing.borrow_and_update();
                if standing.removed {
                    return "the node was removed";
                }
                if standing.process == Process::default() {
                    return "the node works with a copy of another node";
                }
                if standing.process != process {
                    return "the node was started anew";
                }
                if address.is_some() && standing.address.as_deref() != address {
                    return "the node has another address now";
                }
            }
            if standing.changed().await.is_err() {
                // The sender lives in `self`.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the former connection from the peer on this lane has ended, which is at once;
    /// `None` when there is a newer one already.
    pub(super) async fn turn(&self, lane: Lane) -> Option<Turn> {
        let turns = self.turns.get(lane);
        let mut number = 0;
        turns.newest.send_modify(|newest| {
            *newest += 1;
            number = *newest;
        });
        let served = Arc::clone(&turns.served).lock_owned().await;
        (*turns.newest.borrow() == number).then_some(Turn { lane, number, _served: served })
    }

    /// Waits until the peer has dialled the lane again.
    pub(super) async fn overtaken(&self, turn: &Turn) {
        // Cannot fail: the sender lives in `self`.
        let _ = self.turns.get(turn.lane).newest.subscribe().wait_for(|newest| *newest != turn.number).await;
    }

    /// Waits until the node is removed.
    pub(super) async fn removed(&self) {
        // Cannot fail: the sender lives in `self`.
        let _ = self.standing.subscribe().wait_for(|standing| standing.removed).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(incarnation: u64, boot: u64) -> Process {
        Process { incarnation, boot }
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_runs_until_it_closes_its_connections_or_falls_silent() {
        let facts = Arc::new(Facts::new(3));
        let connection = facts.attach(process(4, 40), "");
        assert!(facts.runs_other_than(process(5, 50)) && !facts.runs_other_than(process(4, 40)));
        tokio::time::advance(SILENCE_MAX).await;
        assert!(!facts.runs_other_than(process(5, 50)) && !facts.has_exited());
        facts.hear();
        facts.note_closed();
        drop(connection);
        assert!(!facts.runs_other_than(process(5, 50)) && facts.has_exited());
    }

    #[tokio::test(start_paused = true)]
    async fn lagging_metadata_does_not_undo_a_move() {
        let facts = Arc::new(Facts::new(3));
        let connection = facts.attach(process(4, 40), "new:1");
        assert!(!facts.set_address("old:1") && !facts.suggest_address("copy:1"));
        drop(connection);
        assert!(!facts.set_address("old:1"));
        assert_eq!(facts.address().as_deref(), Some("new:1"));
        assert!(facts.set_address("newer:1"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_ends_when_the_facts_change() {
        let facts = Arc::new(Facts::new(3));
        facts.set_address("a:1");
        facts.attach(process(1, 0), "");
        let mut watch = Box::pin(facts.superseded(process(1, 0), Some("a:1")));
        assert!(futures::poll!(&mut watch).is_pending());
        assert!(!facts.set_address("a:1"));
        assert!(futures::poll!(&mut watch).is_pending());
        assert!(facts.set_address("b:1"));
        assert_eq!(watch.await, "the node has another address now");
        facts.attach(process(2, 0), "");
        assert_eq!(facts.superseded(process(1, 0), None).await, "the node was started anew");
        facts.remove();
        assert_eq!(facts.superseded(process(2, 0), None).await, "the node was removed");
        facts.removed().await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_newest_connection_of_a_lane_is_served() {
        let facts = Facts::new(3);
        let first = facts.turn(Lane::Calls).await.expect("nobody else");
        assert!(facts.turn(Lane::Control).await.is_some());
        let mut second = Box::pin(facts.turn(Lane::Calls));
        assert!(futures::poll!(&mut second).is_pending());
        let mut third = Box::pin(facts.turn(Lane::Calls));
        assert!(futures::poll!(&mut third).is_pending());
        facts.overtaken(&first).await;
        drop(first);
        assert!(second.await.is_none());
        let third = third.await.expect("the newest");
        assert!(futures::poll!(Box::pin(facts.overtaken(&third))).is_pending());
    }

    #[tokio::test(start_paused = true)]
    async fn it_is_noted_when_a_peer_was_heard() {
        let facts = Facts::new(3);
        assert_eq!(facts.last_heard(), None);
        tokio::time::advance(Duration::from_millis(70)).await;
        facts.hear();
        let heard = Instant::now();
        tokio::time::advance(Duration::from_millis(70)).await;
        assert_eq!(facts.last_heard(), Some(heard));
    }
}
