//! The backup coordinator's loop that decides what the backup needs next, and takes *cuts*. A cut is the log position
//! of every group at one instant, found by briefly pausing the writes of all groups together. `log.rs` later stores
//! each cut as a restore point.
//!
//! A group is paused while its *gate* is closed. A *run* is one manual or scheduled backup, and a *round* is one pass
//! of this loop.
//!
//! # Contract
//! A pause lasts for one round trip to the slowest leader (`bristlecone_raft`, `gate.rs`). The coordinator first asks
//! all leaders for a report, and attempts a pause only if every group's leader responded quickly enough. Each slow
//! report or failed pause raises the time limit of the next pause, so that a busy cluster still gets its restore
//! points, and each failed pause doubles the backoff before the next attempt. The limit that worked is kept until the
//! leaders respond much faster. An idle cluster is paused only for the point that completes a manual or scheduled
//! backup, or a new base.
//!
//! A split is a proposal, so it waits at a closed gate. But if the split was proposed just before the pause, its child
//! is not paused and may accept writes. The parent's position then no longer includes the child's slots. So a cut that
//! does not cover all slots is discarded and taken again.

use std::time::Duration;

use bristlecone_engine::metadata::backup::is_continuous;
use bristlecone_engine::metadata::{META_GROUP, ownership};
use bristlecone_proto::backup::{CloseGates, OpenGates, State, call};
use bristlecone_proto::record::member;
use bristlecone_proto::time::duration;
use bristlecone_raft::{RoundTrip, Wait};
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::catalog::{Catalog, Cut, FinalStop};
use super::leader_reports::{self, Consistency, LeaderReports, Positions};
use super::{Attempt, Session, Step};
use crate::plan::check_slots;

const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// The backoff grows only with the rounds that paused the groups but did not get a cut.
const RETRY: RetryPolicy = RetryPolicy::exponential("backup_point", ROUND_INTERVAL_MIN, Duration::from_secs(16));
/// How long the first attempt at a cut may pause the groups, on a LAN.
const FIRST_PAUSE_LIMIT: Duration = Duration::from_millis(100);
/// Timeout for reopening the gates, which includes the proposal in flight and a read barrier.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The results of earlier attempts at a cut.
#[derive(Debug, Default)]
struct Misses {
    /// How many times the limit of a pause is doubled because a leader responded too slowly.
    slow_reports: u32,
    /// The pauses that have failed since the last cut.
    failed_pauses: u32,
}

#[derive(Debug, PartialEq, Eq)]
enum Round {
    Done,
    Repeat,
}

impl Session<'_> {
    pub(super) async fn take_cuts(&self) {
        let mut misses = Misses::default();
        let mut retries = RETRY.begin();
        loop {
            let began = Instant::now();
            let state = self.state();
            let failed_before = misses.failed_pauses;
            let outcome = self.round(&state, &mut misses).await;
            if misses.failed_pauses == 0 {
                retries.reset();
            }
            if outcome == Ok(Round::Repeat) {
                continue;
            }

            // Between runs, the reports only decide whether the log is still worth keeping, so a failure then is not
            // reported.
            let is_needed = self.read(|catalog| catalog.is_active(&state, self.now()));
            if !self.note(Step::Cut, if is_needed { outcome.map(drop) } else { Ok(()) }) {
                if misses.failed_pauses > failed_before {
                    retries.pause().await;
                } else {
                    RETRY.begin().pause().await;
                }
                continue;
            }

            let is_changed = |now: &State| (now.requested_run, now.schedule) != (state.requested_run, state.schedule);
            let needs_round = |catalog: &Catalog| catalog.needs_round(&state, self.now());
            tokio::select! {
                biased;
                () = sleep_until(began + self.agent.settings().point_interval()) => {}
                () = self.until_state(is_changed) => {}
                () = self.agent.flush_requested() => {}
                () = self.until(needs_round) => sleep_until(began + ROUND_INTERVAL_MIN).await,
            }
        }
    }

    async fn round(&self, state: &State, misses: &mut Misses) -> Attempt<Round> {
        if !self.read(|catalog| catalog.has_chain() || catalog.is_active(state, self.now())) {
            return Ok(Round::Done);
        }
        if self.clocks.is_disputed() {
            return Err("the clock of the coordinating node differs from the other members' clocks".to_string());
        }
        if !self.clocks.is_trusted() {
            sleep(ROUND_INTERVAL_MIN).await;
            return Ok(Round::Repeat);
        }

        let reports = self.leader_reports(Consistency::Local).await?;
        self.plan(state, &reports)?;
        let (run, must_cut, has_base) = self.read(|catalog| {
            (
                catalog.run_to_end(state, self.now()),
                catalog.must_cut(state, self.now()),
                catalog.newest_base().is_some(),
            )
        });
        let wants_cut = must_cut || (is_continuous(state) && has_base && !self.confirm_idle(&reports).await?);
        if !wants_cut {
            return Ok(Round::Done);
        }

        let limit_max = self.agent.settings().gate_timeout();
        let (node, took) = reports.slowest;
        let limit = misses.pause_limit(limit_max, self.agent.context().peers.longest_round_trip());
        // Pause only if the slowest leader responded within half of the limit.
        if took > limit / 2 {
            if limit < limit_max {
                // Not a failure: a second round of reports tells a distant leader from one that is about to stall.
                misses.slow_reports += 1;
                return Ok(Round::Repeat);
            }
            return Err(format!(
                "node {node} took {} ms to respond, which is too slow for a pause of at most {} ms; check its load, \
                 its network and bristlecone.backupGateTimeout",
                took.as_millis(),
                limit.as_millis()
            ));
        }

        let meta_changes = self.meta_changes();
        let stop = self.final_stop();
        let closed = self.close_all(&reports, limit).await;
        let (time, groups) = closed.inspect_err(|_| misses.failed_pauses = misses.failed_pauses.saturating_add(1))?;
        misses.note_cut(took, limit);
        if check_slots(groups.values()).is_err() {
            return Ok(Round::Repeat);
        }

        let final_stop = if self.final_stop() == stop { stop } else { None };
        let cut = Cut {
            time,
            groups,
            run,
            is_repeat: false,
            final_stop,
        };
        self.update(|catalog| catalog.add_cut(cut, meta_changes));
        Ok(Round::Done)
    }

    /// Gives up continuing the current base if its log has become too large or its key is gone, and starts a new base
    /// if one is needed.
    fn plan(&self, state: &State, reports: &LeaderReports) -> Attempt {
        let now = self.now();
        let positions = reports.positions();
        let view = self.agent.context().meta.view();
        let bytes_max = self.agent.settings().unshipped_bytes_max;
        self.update(|catalog| {
            if !catalog.has_chain() {
                return;
            }
            catalog.add_children(&positions);
            let keys = self.agent.context().keys.as_ref();
            // The operator may no longer have a key that was removed from the file, so new points must not depend on
            // that key.
            let is_removed = |id| keys.is_some_and(|keys| keys.encrypting_with(id).is_none());
            if catalog.retired_keys_in_use().any(is_removed) {
                catalog.break_chain(state, "the key of the last base is no longer in --backup-key-file");
            } else if reports.unshipped_bytes_per_node(&view) > bytes_max {
                catalog.break_chain(
                    state,
                    &format!("the unstored log exceeded bristlecone.backupMaxUnshippedBytes ({bytes_max})"),
                );
            } else if !is_continuous(state) && catalog.is_log_useless(state, reports.unshipped_bytes(), now) {
                catalog.break_chain(state, "the next backup will store a new base");
            }
        });
        if self.read(|catalog| catalog.needs_base(state, now) || catalog.is_upload_split(&positions)) {
            let id = self.open_unchecked()?.new_base_id(now);
            self.update(|catalog| catalog.start_upload(id, &positions, now));
        }
        // Store the log during a long upload too, so that the replicas need not keep it.
        if self.read(Catalog::is_uploading) {
            self.update(|catalog| catalog.ship_up_to(&positions));
        }
        Ok(())
    }

    /// Returns whether the newest cut still has every acknowledged write, and records that if so.
    async fn confirm_idle(&self, reports: &LeaderReports) -> Attempt<bool> {
        let is_unchanged = |reports: &LeaderReports| {
            // This node's metadata is known to be current only if this node leads the meta group, and so passes that
            // group's read barrier itself.
            reports.leader(META_GROUP) == Some(self.agent.context().me)
                && self.read(|catalog| catalog.is_unchanged(&reports.positions(), self.meta_changes()))
        };
        // A leaving node may be waiting until the meta group's log is stored, and that grows even in an idle cluster.
        let view = self.agent.context().meta.view();
        let has_leaving_node = view.members().any(|member| member.state() == member::State::Leaving);
        if has_leaving_node || !is_unchanged(reports) {
            return Ok(false);
        }
        let time = self.now();
        let is_idle = is_unchanged(&self.leader_reports(Consistency::Linearizable).await?);
        if is_idle {
            self.update(|catalog| catalog.note_idle(time));
        }
        Ok(is_idle)
    }

    /// Returns a number that changes with every entry of the meta group, except those that only save the progress.
    /// Otherwise each restore point would make the next one necessary.
    fn meta_changes(&self) -> u64 {
        let view = self.agent.context().meta.view();
        view.index.wrapping_sub(view.backup.revision)
    }

    /// Returns the stop that every shard enforces, if there is one.
    fn final_stop(&self) -> Option<FinalStop> {
        let view = self.agent.context().meta.view();
        ownership::fenced(&view.cluster).map(|known| FinalStop {
            number: known.number,
            unfinished_tasks: known.unfinished_tasks,
        })
    }

    /// Returns a time at which all groups were paused, and their positions at that time.
    async fn close_all(&self, reports: &LeaderReports, limit: Duration) -> Attempt<(UnixNanos, Positions)> {
        if planted!(PointWithoutGates) {
            return Ok((self.now(), reports.positions()));
        }
        let id = self.agent.context().entropy.next() as u64;
        let leaders = reports.by_leader();
        let wire_limit = i64::try_from(limit.as_nanos()).ok().map(duration);
        let pauses = leaders.clone().into_iter().map(|(node, group_ids)| {
            self.ask(
                node,
                call::Kind::CloseGates(CloseGates {
                    id,
                    group_ids,
                    limit: wire_limit,
                    is_last: false,
                }),
                limit,
            )
        });
        let closed = join_all(pauses).await;
        let time = self.now();
        // Reopen every gate, even if another could not be closed.
        let releases = (leaders.into_iter()).map(|(node, group_ids)| {
            self.ask(node, call::Kind::OpenGates(OpenGates { id, group_ids }), REOPEN_TIMEOUT)
        });
        let reopened = join_all(releases).await;
        let replies = closed.into_iter().chain(reopened).collect::<Attempt<Vec<_>>>()?;
        let positions = leader_reports::positions(replies.iter().flat_map(|reply| &reply.groups));
        if !positions.keys().eq(reports.positions().keys()) {
            return Err("a replica was removed during the pause".to_string());
        }
        Ok((time, positions))
    }
}

impl Misses {
    /// Records a successful cut. If the leaders' reports `took` less than an eighth of `limit`, undoes one doubling of
    /// the limit.
    fn note_cut(&mut self, took: Duration, limit: Duration) {
        self.failed_pauses = 0;
        self.slow_reports = self.slow_reports.saturating_sub(u32::from(took < limit / 8));
    }

    /// Returns how long the next attempt may pause the groups.
    fn pause_limit(&self, limit_max: Duration, farthest: RoundTrip) -> Duration {
        let doublings = self.slow_reports.saturating_add(self.failed_pauses).min(16);
        limit_max.min((FIRST_PAUSE_LIMIT + farthest.allowance(Wait::BackupPause)) * (1 << doublings))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_that_worked_is_kept_until_the_leaders_are_faster() {
        let mut misses = Misses {
            slow_reports: 2,
            failed_pauses: 0,
        };
        let max = Duration::from_secs(1);
        let limits = [120, 120, 1, 1, 1].map(|took_ms| {
            misses.note_cut(
                Duration::from_millis(took_ms),
                misses.pause_limit(max, RoundTrip::default()),
            );
            misses.pause_limit(max, RoundTrip::default()).as_millis()
        });
        assert_eq!(limits, [400, 400, 200, 100, 100]);
    }

    #[test]
    fn distant_leaders_fit_into_the_first_limit() {
        let round_trip = Duration::from_millis(80);
        assert!(Misses::default().pause_limit(Duration::from_secs(1), RoundTrip::new(round_trip)) / 2 > round_trip * 2);
    }

    #[test]
    fn each_miss_doubles_the_pause_up_to_its_limit() {
        let limit_ms = |slow_reports, failed_pauses, max_ms| {
            Misses {
                slow_reports,
                failed_pauses,
            }
            .pause_limit(Duration::from_millis(max_ms), RoundTrip::default())
            .as_millis()
        };
        assert_eq!(
            [limit_ms(0, 0, 1_000), limit_ms(1, 0, 1_000), limit_ms(1, 2, 1_000)],
            [100, 200, 800]
        );
        assert_eq!([limit_ms(u32::MAX, 1, 1_000), limit_ms(0, 0, 10)], [1_000, 10]);
    }
}
