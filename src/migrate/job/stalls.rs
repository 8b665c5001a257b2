//! Detects *stalled* workflows for the copier.
//!
//! It is normal for a busy workflow to be unsettled. It is stalled if Temporal makes no progress on its work in flight.
//!
//! # Contract
//! A cutover, which makes this cluster the namespace's owner, cannot commit while a workflow is unsettled. A busy
//! workflow settles once the cutover pauses writes, but a stalled workflow does not. Stalls must therefore be found
//! before the cutover makes clients wait.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::source::STALL_TIME;

/// The cause and start time of each unsettled workflow's wait, by the workflow's name as findings show it (its
/// *subject*).
#[derive(Debug, Default)]
pub(super) struct Stalls(BTreeMap<String, (Unsettled, Instant)>);

/// Why an entity must be copied again, even if it gets no further write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unsettled {
    pub reason: String,
    /// The run's id, and its `Run::version`, which changes when the run makes progress. `None` if the cause cannot
    /// stall, because it ends at the latest when the cutover seals the shards against further writes.
    pub run: Option<(String, i64)>,
}

impl Stalls {
    /// Records the entities that a pass of the copier has left unsettled. Returns the subject and reason of each
    /// stalled entity.
    pub fn update(&mut self, unsettled: &[(String, Unsettled)], now: Instant) -> Vec<(String, String)> {
        let since = |subject, state| {
            self.0
                .get(subject)
                .filter(|(known, _)| known == state)
                .map_or(now, |(_, since)| *since)
        };
        let tracked = unsettled.iter().filter(|(_, state)| state.run.is_some());
        self.0 = tracked
            .map(|(subject, state)| (subject.clone(), (state.clone(), since(subject, state))))
            .collect();
        let stalled = self
            .0
            .iter()
            .filter(|(_, (_, since))| now.duration_since(*since) >= STALL_TIME);
        stalled
            .map(|(subject, (state, _))| (subject.clone(), state.reason.clone()))
            .collect()
    }

    /// Returns whether a workflow has been unsettled without progress since `time`, or longer.
    pub fn has_waited_since(&self, time: Instant) -> bool {
        self.0.values().any(|(_, since)| *since <= time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_without_progress_stalls() {
        let state = |subject: &str, version: Option<i64>| {
            (
                subject.to_owned(),
                Unsettled {
                    reason: "why".into(),
                    run: version.map(|version| ("run".into(), version)),
                },
            )
        };
        let pass = |busy| {
            [
                state("busy", Some(busy)),
                state("deleted", None),
                state("stuck", Some(1)),
            ]
        };
        let mut stalls = Stalls::default();
        let began = Instant::now();
        assert_eq!(stalls.update(&pass(1), began), []);
        assert_eq!(
            stalls.update(&pass(2), began + STALL_TIME),
            [("stuck".into(), "why".into())]
        );
        assert!(stalls.has_waited_since(began));
        assert_eq!(stalls.update(&pass(3)[..2], began + 2 * STALL_TIME), []);
        assert!(!stalls.has_waited_since(began));
    }
}
