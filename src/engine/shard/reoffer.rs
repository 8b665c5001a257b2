//! Requests to a shard's actor to offer its tasks again, because a broker may have lost them.

use std::collections::HashSet;

use bristlecone_proto::node::{CountPermits, QueueKey};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of individually requested queues. Beyond that, all queues are re-offered.
const QUEUES_MAX: usize = 4_096;

/// Outstanding re-offer requests, shared between a shard's handle and its actor.
#[derive(Debug, Default)]
pub struct ReofferRequests {
    requested: Mutex<Requested>,
    notify: Notify,
}

/// The requests since the last [`ReofferRequests::take`].
#[derive(Debug, Default)]
pub struct Requested {
    /// Re-offer every queue.
    pub all: bool,
    /// Re-offer these queues.
    pub queues: HashSet<QueueKey>,
    /// Count the running attempts of these limited queues, and then re-offer them.
    pub counts: Vec<CountPermits>,
}

impl ReofferRequests {
    /// Requests that every queue be re-offered.
    pub fn request_all(&self) {
        self.requested.lock().all = true;
        self.notify.notify_one();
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

    /// Waits until there may be new requests.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }

    /// Takes the outstanding requests.
    pub fn take(&self) -> Requested {
        std::mem::take(&mut *self.requested.lock())
    }
}
