//! The advice that goes to a worker with a task: the size of the backlog, and whether to poll more or less.
//!
//! # Contract
//! Advice can be stale when it arrives, and must not stall a worker then. SDKs ignore the backlog of a normal queue,
//! and keep at least one poller per queue whatever the scaling advice says. A sticky backlog is different: while the
//! last hint was positive, the Go SDK (and Java, above its number of pollers) sends every free poller to the sticky
//! queue, and only another sticky response changes that. So
//! - a sticky backlog is reported only once it is [`BACKLOG_AGE_MIN`] old: a short burst drains without help;
//! - after such a hint, idle sticky polls are recalled. An empty response resets the hint and frees a poller.

use std::time::Duration;

use tokio::time::Instant;

use super::{Flow, Queue};
use crate::matching::pace::{BACKLOG_AGE_MIN, Demand, Meter};

/// Idle time before the first recall. It doubles up to the maximum, because the response with the hint may be
/// overtaken by an empty one, too.
const RECALL_PAUSE_MIN: Duration = Duration::from_millis(250);
const RECALL_PAUSE_MAX: Duration = Duration::from_secs(8);

/// The recalls that a sticky queue still has to make after a positive hint.
#[derive(Debug, Clone, Copy)]
pub(super) struct Recall {
    /// The hint, or the previous recall.
    after: Instant,
    pause: Duration,
}

impl Queue {
    /// The backlog hint and the poller delta for a poll that has waited since `since` and gets a task now.
    pub(super) fn advise(&mut self, sticky: bool, since: Instant, now: Instant) -> (i64, i32) {
        let (backlog, backlog_age) = (self.backlog_left(), self.backlog_age(now));
        let is_burst = sticky && backlog_age.is_none_or(|age| age <= BACKLOG_AGE_MIN);
        let hint = if is_burst { 0 } else { backlog };
        self.note_hint(sticky, hint, now);
        let count = |of: fn(&Flow) -> &Meter| self.flows.values().map(|flow| of(flow).lately(now)).sum::<u64>();
        let gone = count(|flow| &flow.dispatched) + self.claimed_tasks.len() as u64;
        let demand = Demand {
            waited: now.saturating_duration_since(since),
            has_backlog: backlog > 0,
            backlog_age,
            outpaced: count(|flow| &flow.added) * 5 > gone * 6,
            rate_limited: self.limited.is_some_and(|at| at >= since),
        };
        (hint, self.scaling.advice(demand, self.pollers.len(), now))
    }

    /// Starts the recalls over if the hint needs them.
    pub(super) fn note_hint(&mut self, sticky: bool, hint: i64, now: Instant) {
        if sticky && hint > 0 {
            self.recall = Some(Recall { after: now, pause: RECALL_PAUSE_MIN });
        }
    }

    /// If a recall is due, moves half of the waiting polls to `recalled`, as node id and poll id: SDKs aim for an even
    /// split between their two queues. Returns the pause before the next recall, unless a timer is set for it.
    pub(super) fn recall_polls(&mut self, recalled: &mut Vec<(u64, u64)>, now: Instant) -> Option<Duration> {
        if self.recall_due()? <= now {
            let count = self.polls.len().div_ceil(2);
            recalled.extend(std::iter::from_fn(|| self.polls.pop()).take(count).map(|waiting| waiting.id()));
            let pause = self.recall?.pause * 2;
            self.recall = (pause <= RECALL_PAUSE_MAX).then_some(Recall { after: now, pause });
        }
        self.set_timer(self.recall_due()?.saturating_duration_since(now), now)
    }

    fn recall_due(&self) -> Option<Instant> {
        let Recall { after, pause } = self.recall?;
        Some(after.max(self.polls.first()?.since) + pause)
    }

    /// Tasks that wait besides those that are being matched, as far as is known. Polls that wait take theirs at once.
    fn backlog_left(&self) -> i64 {
        let held = self.tasks.len() as u64;
        let said: u64 = self.said().map(|(_, level)| level.count).sum();
        let claimed = self.claimed_tasks.len() as u64;
        let left = if held == 0 { 0 } else { held.max(said.saturating_sub(claimed)) };
        i64::try_from(left.saturating_sub(self.polls.len() as u64)).unwrap_or(i64::MAX)
    }

    /// The age of the oldest task that still waits.
    fn backlog_age(&self, now: Instant) -> Option<Duration> {
        let (at, wall) = self.clock;
        let passed = i64::try_from(now.saturating_duration_since(at).as_nanos()).unwrap_or(i64::MAX);
        let oldest = self.tasks.heads().map(|order| order.scheduled).min()?;
        Some(Duration::from_nanos(u64::try_from(wall.saturating_add(passed) - oldest).unwrap_or(0)))
    }
}
