//! Requests to a shard's actor to offer its tasks again, because a broker may have lost them.

use std::collections::HashSet;

use bristlecone_proto::node::QueueKey;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Single queues that can be requested at a time; beyond that all are offered again.
const QUEUES_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub struct Reoffers {
    wanted: Mutex<Wanted>,
    notify: Notify,
}

/// What was requested since the last [`Reoffers::take`].
#[derive(Debug, Default)]
pub struct Wanted {
    pub all: bool,
    pub queues: HashSet<QueueKey>,
}

impl Reoffers {
    pub fn request_all(&self) {
        self.wanted.lock().all = true;
        self.notify.notify_one();
    }

    pub fn request(&self, queue: &QueueKey) {
        let mut wanted = self.wanted.lock();
        if wanted.queues.len() < QUEUES_MAX {
            wanted.queues.insert(queue.clone());
        } else {
            wanted.all = true;
        }
        self.notify.notify_one();
    }

    /// Completes when there may be something to take.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }

    pub fn take(&self) -> Wanted {
        std::mem::take(&mut *self.wanted.lock())
    }
}
