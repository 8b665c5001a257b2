//! Collects requests to a shard's actor that concern task queues and not a single entity: to offer tasks again because
//! a broker may have lost them, to count permits, to spill fairness keys, or to list the queues.
//!
//! Brokers make most of these requests, and `actor/offers.rs` handles them. To *confirm* offers is to send a digest
//! from which the broker can tell whether it is missing any.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use bristlecone_proto::node::{CountPermits, QueueKey, QueueSelection, SpillRequest};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::WaitingQueues;

/// Maximum number of individually requested queues. Beyond that, all queues are re-offered.
const QUEUES_MAX: usize = 4_096;

/// Outstanding re-offer requests, shared between a shard's handle and its actor.
#[derive(Debug, Default)]
pub struct ReofferRequests {
    requested: Mutex<Requested>,
    notify: Notify,
    /// Whether the actor has anything to confirm.
    is_active: AtomicBool,
}

/// The requests since the last [`ReofferRequests::take`].
#[derive(Debug, Default)]
pub struct Requested {
    /// Re-offer every queue.
    pub all: bool,
    /// Confirm the offers of every queue.
    pub confirmation: bool,
    /// Re-offer these queues.
    pub queues: HashSet<QueueKey>,
    /// Count the running attempts of these limited queues, and then re-offer them.
    pub counts: Vec<CountPermits>,
    /// Spill and recall the tasks of these fairness keys.
    pub spills: Vec<SpillRequest>,
    /// List these queues. Each node limits the lists that it has in progress.
    pub lists: Vec<(QueueSelection, oneshot::Sender<WaitingQueues>)>,
}

impl ReofferRequests {
    /// Requests that every queue be re-offered.
    pub fn request_all(&self) {
        self.requested.lock().all = true;
        self.notify.notify_one();
    }

    /// Requests that all offers be confirmed. An idle actor is not woken.
    pub fn request_confirmation(&self) {
        if self.is_active.load(Ordering::Relaxed) {
            self.requested.lock().confirmation = true;
            self.notify.notify_one();
        }
    }

    /// Records whether the actor has anything to confirm.
    pub fn set_active(&self, is_active: bool) {
        self.is_active.store(is_active, Ordering::Relaxed);
    }

    /// Requests that one queue be re-offered.
    pub fn request(&self, queue: &QueueKey) {
        let mut requested = self.requested.lock();
        if requested.queues.len() < QUEUES_MAX {
            requested.queues.insert(queue.clone());
        } else {
            requested.all = true;
        }
        self.notify.notify_one();
    }

    /// Requests a count of a limited queue's running attempts. The broker repeats a request that does not fit.
    pub fn request_count(&self, request: &CountPermits) {
        let mut requested = self.requested.lock();
        if requested.counts.len() < QUEUES_MAX {
            requested.counts.push(request.clone());
        }
        self.notify.notify_one();
    }

    /// Requests that fairness keys be spilled or recalled. The broker recovers from a request that does not fit.
    pub fn request_spill(&self, request: SpillRequest) {
        let mut requested = self.requested.lock();
        if requested.spills.len() < QUEUES_MAX {
            requested.spills.push(request);
        }
        self.notify.notify_one();
    }

    /// Requests a page of the queues that have waiting tasks. It arrives only while an actor runs.
    pub fn request_list(&self, selection: QueueSelection) -> oneshot::Receiver<WaitingQueues> {
        let (respond, page) = oneshot::channel();
        let mut requested = self.requested.lock();
        requested.lists.retain(|(_, respond)| !respond.is_closed());
        requested.lists.push((selection, respond));
        self.notify.notify_one();
        page
    }

    /// Waits until there may be new requests.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }

    /// Takes the outstanding requests.
    pub fn take(&self) -> Requested {
        std::mem::take(&mut *self.requested.lock())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_an_active_shard_is_woken_to_confirm_its_offers() {
        let requests = ReofferRequests::default();
        for is_active in [false, true] {
            requests.set_active(is_active);
            requests.request_confirmation();
            assert_eq!(requests.notified().now_or_never().is_some(), is_active);
            assert_eq!(requests.take().confirmation, is_active);
        }
    }
}
