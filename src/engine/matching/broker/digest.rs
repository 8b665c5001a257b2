//! Detects lost offers. Each shard periodically sends a *digest*, with one fingerprint for each task that it has
//! offered, and the broker compares the digest with the tasks that it holds.
//!
//! # Contract
//! A digest arrives after the shard's earlier offers, on the same connection. So if the digest lists a task that the
//! broker does not hold, the offer was lost or dropped. If the broker holds a task that is not listed, the task is gone
//! or will be offered again. A mistake in either direction costs only time, because the next digest corrects it.

use std::collections::BTreeSet;

use bristlecone_runtime::UnixNanos;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Queue, TaskOrder};

/// The fields that distinguish the tasks of a queue.
#[derive(Debug)]
pub struct TaskIdentity<'a> {
    /// The run that owns the task.
    pub run_id: &'a str,
    /// The id of the event that scheduled the task.
    pub event: i64,
    /// When the task was scheduled.
    pub scheduled: UnixNanos,
    /// The priority level.
    pub priority: u32,
    /// The attempt that waits.
    pub attempt: i32,
    /// The stamp that a claim must match.
    pub stamp: i32,
}

impl TaskIdentity<'_> {
    /// Returns the task's entry in a digest, if it goes to the workers of `version`. Peers compare these values, so a
    /// change of this function is a format change.
    pub fn fingerprint(&self, version: &str) -> u64 {
        let numbers: [i64; 5] = [
            self.event,
            self.scheduled,
            self.priority.into(),
            self.attempt.into(),
            self.stamp.into(),
        ];
        let seed = xxh3_64_with_seed(numbers.map(i64::to_be_bytes).as_flattened(), 0);
        xxh3_64_with_seed(version.as_bytes(), xxh3_64_with_seed(self.run_id.as_bytes(), seed))
    }
}

impl Queue {
    /// Drops the tasks that a shard on `node` no longer offers. Returns whether the broker has every task in `digest`,
    /// either waiting or with a claim in flight.
    pub(super) fn apply_digest(&mut self, node: u64, group_id: u64, digest: &[u64], now: Instant) -> bool {
        let mut missing: BTreeSet<u64> = digest.iter().copied().collect();
        for (version, pool) in &mut self.pools {
            let before = missing.len();
            pool.tasks.retain(|offered| {
                // An offer from another node is left alone, because either node may be a former leader. So are queries,
                // which have a nonzero `query_id` and are in no digest.
                let is_covered = (offered.node, offered.group_id, offered.task.query_id) == (node, group_id, 0);
                !is_covered || missing.remove(&TaskOrder::of(&offered.task).fingerprint(version))
            });
            for order in self.claimed_tasks.keys() {
                missing.remove(&order.fingerprint(version));
            }
            if missing.len() < before {
                pool.offered_at = now;
            }
        }
        missing.is_empty()
    }
}

impl TaskOrder {
    fn fingerprint(&self, version: &str) -> u64 {
        let Self {
            priority,
            scheduled,
            event,
            attempt,
            stamp,
            ..
        } = *self;
        TaskIdentity {
            run_id: &self.run_id,
            event,
            scheduled,
            priority,
            attempt,
            stamp,
        }
        .fingerprint(version)
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::node::{Offer, OfferedTask};

    use super::super::tests::{key, offer, poll, task};
    use super::super::{Brokers, Followup, REPORT_RETENTION};
    use super::*;

    fn tasks(runs: &[&str]) -> Vec<OfferedTask> {
        runs.iter().map(|run| task(run, 3, 1)).collect()
    }

    fn digest(runs: &[&str], version: &str) -> Offer {
        let digest = tasks(runs)
            .iter()
            .map(|task| TaskOrder::of(task).fingerprint(version))
            .collect();
        Offer {
            tasks: Vec::new(),
            digest,
            ..offer(tasks(runs))
        }
    }

    fn held(brokers: &Brokers) -> usize {
        brokers.queues[&key()].lock().pools[""].tasks.len()
    }

    #[test]
    fn a_digest_keeps_the_listed_tasks_and_drops_the_others() {
        let now = Instant::now();
        let mut brokers = Brokers::default();
        brokers.offer(1, offer(tasks(&["claimed", "gone", "held"])), now);
        brokers.offer(
            1,
            Offer {
                group_id: 3,
                ..offer(tasks(&["of another shard"]))
            },
            now,
        );
        brokers.offer(
            1,
            offer(vec![OfferedTask {
                query_id: 1,
                ..task("query", 3, 1)
            }]),
            now,
        );
        assert_eq!(brokers.register(poll(1, 1_000), now, 0).len(), 1);
        let later = now + REPORT_RETENTION;
        brokers.offer(1, digest(&["claimed", "held"], ""), later);
        brokers.expire(later);
        assert_eq!((held(&brokers), brokers.take_followup()), (3, None));
    }

    #[test]
    fn a_task_that_is_missing_or_has_another_version_or_leader_is_requested() {
        for (node, listed) in [
            (1, digest(&["a", "b"], "")),
            (1, digest(&["a"], "shop:2")),
            (5, digest(&["a"], "")),
        ] {
            let now = Instant::now();
            let mut brokers = Brokers::default();
            brokers.offer(1, offer(tasks(&["a"])), now);
            brokers.offer(node, listed, now);
            assert_eq!(
                brokers.take_followup(),
                Some(Followup::RequestMissing {
                    queue: key(),
                    node,
                    group_id: 2
                })
            );
        }
    }
}
