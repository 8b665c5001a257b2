//! Adds the queues that workers have polled recently to a page of a namespace's task queues (`matching/listing.rs`).
//! `Queues::list` calls it.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_machine::PRESENCE_TIME;
use bristlecone_proto::node::QueueLoad;
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::UnixNanos;
use tokio::time::Instant;

use super::{Brokers, IDLE_RETENTION, REGISTRATION_TIME};
use crate::matching::{Listing, sum_of_loads};

impl Brokers {
    /// Adds the pollers of each queue to `listing`, except for the queues of a single worker, such as sticky queues.
    pub fn list_pollers(&self, listing: &mut Listing, wall: UnixNanos) {
        for (key, queue) in &self.queues {
            let Some(queue) = listing
                .admits(key)
                .then(|| queue.lock())
                .filter(|queue| !queue.is_private)
            else {
                continue;
            };
            let mut versions: BTreeMap<&str, QueueLoad> = BTreeMap::new();
            for ((_, version), (at, _)) in &queue.pollers {
                let age = Duration::from_nanos(u64::try_from(wall.saturating_sub(*at)).unwrap_or(0));
                if age < IDLE_RETENTION {
                    let pollers = (age < PRESENCE_TIME).into();
                    let last_poll_time = Some(timestamp(*at));
                    let load = versions.entry(version).or_default();
                    *load = sum_of_loads([
                        &*load,
                        &QueueLoad {
                            pollers,
                            last_poll_time,
                            ..QueueLoad::default()
                        },
                    ]);
                }
            }
            for (version, load) in &versions {
                listing.add(key, version, load);
            }
        }
    }

    /// Returns whether polls may still be on their way to new brokers.
    pub fn is_reassigning(&self, now: Instant) -> bool {
        self.since
            .is_some_and(|since| now.duration_since(since) <= REGISTRATION_TIME)
    }
}
