//! Requests to a shard's actor to offer its tasks again, because a broker may have lost them.

use std::collections::HashSet;

use bristlecone_proto::node::QueueKey;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Single queues that can be requested at a time; beyond that all are offered again.
const QUEUES_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub struct ReofferRequests {
    requested: Mutex<Requested>,
    notify: Notify,
}

/// What was requested since the last [`ReofferRequests::take`].
#[derive(Debug, Default)]
pub struct Requested {
    pub all: bool,
    pub queues: HashSet<QueueKey>,
}

impl ReofferRequests {
    pub fn request_all(&self) {
        self.requested.lock().all = true;
        self.notify.notify_one();
    }

    pub fn request(&self, queue: &QueueKey) {
        let mut requested = self.requested.lock();
        if requested.queues.len() < QUEUES_MAX {
            requested.queues.insert(queue.clone());
        } else {
            requested.all = true;
        }
        self.notify.notify_one();
    }

    /// Completes when there may be something to take.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }

    pub fn take(&self) -> Requested {
        std::mem::take(&mut *self.requested.lock())
    }
}
