//! Finds the replicas that have stopped accepting entries, even if their nodes still respond. The leader reports them
//! in its group's status, so that they are not counted as redundancy.
//!
//! # Contract
//! A replica is *stalled* while it is behind its leader and acknowledges no further entry. A stall is measured from the
//! first call that observes it, so infrequent calls can only underestimate it. The measurement starts over under a new
//! leader.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::NodeId;

/// A shorter stall is not reported. A replica that is in good health acknowledges an entry within milliseconds.
pub(crate) const STALL_MIN: Duration = Duration::from_secs(5);

/// A leader's record of the replicas that are behind.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// The position of each replica, and since when it has been seen there.
    behind: Mutex<BTreeMap<NodeId, (Position, Instant)>>,
}

/// The leader's term, and the last index that a replica has acknowledged.
type Position = (u64, u64);

impl Stalls {
    /// Records the replicas' progress, and returns the milliseconds of each stall that has lasted for `min`.
    pub fn observe(
        &self,
        term: u64,
        last_index: u64,
        matched: &BTreeMap<NodeId, u64>,
        min: Duration,
    ) -> BTreeMap<NodeId, u64> {
        let mut behind = self.behind.lock();
        let now = Instant::now();
        let continued = |(node, index): (&NodeId, &u64)| {
            let known = behind
                .get(node)
                .copied()
                .filter(|(position, _)| *position == (term, *index));
            (*node, known.unwrap_or(((term, *index), now)))
        };
        *behind = matched
            .iter()
            .filter(|(_, index)| **index < last_index)
            .map(continued)
            .collect();
        let stalls = behind
            .iter()
            .map(|(node, (_, since))| (*node, now - *since))
            .filter(|(_, time)| *time >= min);
        stalls
            .map(|(node, time)| (node, u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_replica_that_is_behind_and_does_not_advance_is_stalled() {
        let stalls = Stalls::default();
        let observe = |term, slow| stalls.observe(term, 9, &[(1, 9), (2, slow), (3, 4)].into(), STALL_MIN);
        assert_eq!(observe(1, 4), [].into());
        tokio::time::advance(STALL_MIN).await;
        assert_eq!(observe(1, 5), [(3, 5_000)].into());
        assert_eq!(observe(2, 5), [].into());
    }
}
