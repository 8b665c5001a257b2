//! How this node is: whether it serves, and what it sheds when it cannot take everything.

use std::sync::atomic::{AtomicBool, Ordering};

use bristlecone_proto::node::StopPhase;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The health of a node, as its parts report it.
#[derive(Debug)]
pub struct Health {
    ready: watch::Sender<bool>,
    /// Why the node is not ready. Locked while `ready` is changed.
    unready_reason: Mutex<Option<String>>,
    /// The metadata is as new as the cluster's was after this start.
    caught_up: AtomicBool,
    shedding: Mutex<String>,
    /// No new workflows: the disk is nearly full.
    refuses_starts: AtomicBool,
    stop_phase: watch::Sender<StopPhase>,
    retire: Notify,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            ready: watch::Sender::new(false),
            unready_reason: Mutex::new(Some("the node is starting".to_string())),
            caught_up: AtomicBool::new(false),
            shedding: Mutex::default(),
            refuses_starts: AtomicBool::new(false),
            stop_phase: watch::Sender::new(StopPhase::Running),
            retire: Notify::new(),
        }
    }
}

impl Health {
    /// Sets why the node is not ready; `None` makes it ready, unless it is stopping.
    pub fn set_unready_reason(&self, reason: Option<String>) {
        let mut known = self.unready_reason.lock();
        *known = if self.is_stopping() { Some("the node is stopping".to_string()) } else { reason };
        let ready = known.is_none();
        let changed = self.ready.send_if_modified(|was| std::mem::replace(was, ready) != ready);
        let reason = known.clone();
        drop(known);
        if changed {
            tracing::info!(ready, reason, "readiness changed");
        }
    }

    /// Why the node is not ready; `None` when it is.
    pub fn unready_reason(&self) -> Option<String> {
        self.unready_reason.lock().clone()
    }

    /// Records how far the orderly stop has come. From the first phase on the node is not ready.
    pub fn set_stop_phase(&self, phase: StopPhase) {
        self.stop_phase.send_replace(phase);
        self.set_unready_reason(None);
    }

    pub fn stop_phase(&self) -> StopPhase {
        *self.stop_phase.borrow()
    }

    pub fn is_stopping(&self) -> bool {
        self.stop_phase() != StopPhase::Running
    }

    /// Asks the node to stop in order because it is being removed, and waits until the stop has reached `phase`.
    pub async fn retire(&self, phase: StopPhase) {
        self.retire.notify_one();
        // Cannot fail: the sender lives in `self`.
        let _ = self.stop_phase.subscribe().wait_for(|now| *now >= phase).await;
    }

    /// Completes once [`Health::retire`] was called. For one waiter.
    pub async fn retirement_requested(&self) {
        self.retire.notified().await;
    }

    pub fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    pub fn watch_ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// The metadata has everything that the cluster had agreed on before this node's start.
    pub fn set_caught_up(&self) {
        self.caught_up.store(true, Ordering::Release);
    }

    /// Until then what the metadata lacks may exist all the same.
    pub fn is_caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Acquire)
    }

    /// Why starts are refused; empty: they are not.
    pub fn set_shedding(&self, reason: &str) {
        let mut shedding = self.shedding.lock();
        if *shedding != reason {
            match reason {
                "" => tracing::info!("takes new workflows again"),
                _ => tracing::warn!(reason, "refuses new workflows"),
            }
            *shedding = reason.to_string();
        }
        self.refuses_starts.store(!reason.is_empty(), Ordering::Release);
    }

    pub fn shedding(&self) -> String {
        self.shedding.lock().clone()
    }

    pub fn refuses_starts(&self) -> bool {
        self.refuses_starts.load(Ordering::Acquire)
    }
}
