//! Plans moves and splits and follows their progress, while this node leads the meta group.
//!
//! A member is *silent* if it does not respond.
//!
//! Each pass collects the members' status reports, asks `metadata::placement` what should change, and writes the result
//! to the metadata. The shards' leaders then carry out the plan (`groups.rs` and `splits.rs`).
//!
//! # Contract
//! Progress is judged here and not by the shard's leader, so a move counts as stuck even if that leader keeps changing.
//! The replicas of a silent member are rebuilt elsewhere after a delay, and the elapsed part of that delay is saved in
//! the metadata. All other timers are kept in memory only. A new meta leader restarts them, so it may act late, but
//! never early.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::node_health::ClusterHealth;
use bristlecone_diagnostics::node::Reports;
use bristlecone_engine::metadata::jobs::{Job, LeaderJob, Outcome};
use bristlecone_engine::metadata::placement::{self, Changes, Observed};
use bristlecone_engine::metadata::{META_GROUP, MetaView};
use bristlecone_engine::routing::Result;
use bristlecone_proto::node::{MoveStatus, meta_call};
use bristlecone_proto::record::{Move, Shard};
use bristlecone_runtime::timings::{MOVE_STUCK_AFTER, RETURN_GRACE};
use futures::StreamExt;
use futures::future::BoxFuture;
use metrics::counter;
use tokio::time::Instant;

use super::{PASS_INTERVAL, Pace, REST_MAX, ReconcilerContext, STEP_TIMEOUT};

/// Maximum number of shard records that are being written at once.
const WRITES_MAX: usize = 32;
/// Once a snapshot has started over this many times, only getting further than before counts as progress.
const RESTARTS_MAX: u32 = 2;
/// How long the balancing of other shards waits for a split.
const SPLIT_TIME_MAX: Duration = Duration::from_secs(15);

pub(super) fn run(ctx: Arc<ReconcilerContext>) -> BoxFuture<'static, ()> {
    let jobs = ctx.meta.jobs().clone();
    let pace = Pace::new(&ctx);
    jobs.run(PlacementJob {
        ctx,
        pace,
        planner: Planner::default(),
        has_changed: false,
    })
}

struct PlacementJob {
    ctx: Arc<ReconcilerContext>,
    pace: Pace,
    planner: Planner,
    /// Whether the last pass changed the metadata.
    has_changed: bool,
}

impl LeaderJob for PlacementJob {
    const JOB: Job = Job::Placement;

    async fn pass(&mut self) -> Outcome {
        if let Err(lost) = self.ctx.meta.lost_quorums().check(META_GROUP) {
            self.reset();
            return Err(lost.message);
        }
        let planned = self.planner.pass(&self.ctx).await;
        self.publish();
        self.has_changed =
            planned.map_err(|rejection| format!("cannot update the shard map: {}", rejection.message))?;
        Ok(())
    }

    async fn wait(&mut self) {
        match self.planner.quiet_until {
            Some(until) => self.pace.rest(std::future::pending(), until).await,
            None => self.pace.wait(self.has_changed).await,
        }
    }

    fn reset(&mut self) {
        // Keep the time that each member has been silent. A voter that keeps crashing may cause a loss of quorum each
        // time, and would otherwise never be replaced.
        let silences = Silences {
            was_calm: false,
            ..std::mem::take(&mut self.planner.silences)
        };
        self.planner = Planner {
            silences,
            ..Planner::default()
        };
        self.publish();
    }
}

impl PlacementJob {
    fn publish(&self) {
        let Self { ctx, planner, .. } = self;
        ctx.control
            .set_moves(planner.moves.values().map(|progress| progress.status).collect());
        let view = ctx.meta.view();
        ctx.control.set_placement_blocked(planner.is_blocked(&view));
        *ctx.lost.lock() = placement::lost(&view, &planner.observed);
    }
}

#[derive(Debug, Default)]
struct Planner {
    observed: Observed,
    /// The cluster's health when the latest reports were requested.
    health: Arc<ClusterHealth>,
    /// Until when the latest reports can be reused. `None` unless they showed that nothing is changing or needs to
    /// change.
    quiet_until: Option<Instant>,
    /// For each member: its id, its state, whether it is presumed down, and whether it is *live* (it responds and can
    /// write to its disk).
    members: Vec<(u64, i32, bool, bool)>,
    /// When `members` last changed.
    stable_since: Option<Instant>,
    silences: Silences,
    moves: BTreeMap<u64, Progress>,
    /// When each split in progress was first seen, by the group id of its child.
    splits: BTreeMap<u64, Instant>,
    /// Since when each shard has been too large, by group id and generation.
    oversized: BTreeMap<(u64, u64), Instant>,
}

impl Planner {
    /// Plans one round, and returns whether it changed the metadata.
    async fn pass(&mut self, ctx: &ReconcilerContext) -> Result<bool> {
        // Read the metadata before requesting the reports. Otherwise a completed move could look as if it had not
        // begun.
        let view = ctx.meta.view();
        let health = ctx.peers.health();
        let is_quiet = self.quiet_until.is_some_and(|until| Instant::now() < until) && health.places_like(&self.health);
        if is_quiet && self.is_at_rest(&view) && placement::changes(&view, &self.observed).is_empty() {
            return Ok(false);
        }
        self.health = health;
        let reports = ctx.control.reports().await;
        self.observe(&view, &reports);
        self.observed.base_idle_for = ctx.control.base_idle_for();
        let changes = placement::changes(&view, &self.observed);
        // Placement's delays count from the last change of the members. Resting for a quarter of the time since that
        // change lengthens each delay only a little.
        let rest = (self.observed.stable_for / 4).clamp(PASS_INTERVAL, REST_MAX);
        self.quiet_until = (changes.is_empty() && self.is_at_rest(&view)).then(|| Instant::now() + rest);
        let has_changed = commit(ctx, &changes).await?;
        if let Some(silences) = placement::silences_to_save(&view, &self.observed) {
            call(ctx, meta_call::Kind::SaveSilences(silences)).await?;
        }
        Ok(has_changed)
    }

    /// Returns whether every shard has a leader, is neither moving nor splitting, and has only its voters' replicas.
    fn is_at_rest(&self, view: &MetaView) -> bool {
        self.moves.is_empty()
            && view.shards().all(|shard| {
                let actual = self.observed.shards.get(&shard.group_id);
                let is_changing = shard.current_move.is_some() || shard.current_split.is_some();
                !is_changing && actual.is_some_and(|actual| actual.holders.is_subset(&actual.voters))
            })
    }

    /// Returns whether a shard is short of a voter that a live node could provide, although nothing is moving or
    /// splitting.
    fn is_blocked(&self, view: &MetaView) -> bool {
        let factor = usize::try_from(view.cluster.replication_factor).unwrap_or(usize::MAX);
        let nodes = self.observed.live.iter().filter(|node| view.keeps_replicas(**node));
        let possible = nodes.count().min(factor);
        // A single voter waits for a third node on purpose.
        let waits_for_third = |voters: usize| voters == 1 && possible == 2 && factor > 2;
        let mut sizes = self.observed.shards.values().map(|shard| shard.voters.len());
        let is_short = sizes.any(|voters| voters < possible && !waits_for_third(voters));
        is_short && self.moves.is_empty() && self.splits.is_empty()
    }

    /// Replaces the observed state, and adds what only a series of reports can tell.
    fn observe(&mut self, view: &MetaView, reports: &Reports) {
        let mut observed = reports.observe(view);
        let now = Instant::now();
        let members = view.present_members().map(|member| {
            let node = member.node_id;
            (
                node,
                member.state,
                self.health.member(node).is_down(),
                observed.live.contains(&node),
            )
        });
        let members: Vec<_> = members.collect();
        if members != self.members {
            self.members = members;
            self.stable_since = None;
        }
        observed.stable_for = now - *self.stable_since.get_or_insert(now);
        let is_calm = placement::outage(view, &observed).is_none();
        self.silences
            .count(&mut observed.silent, &view.cluster.silent_seconds, is_calm, now);
        observed
            .expected
            .retain(|node| observed.silent.get(node).is_none_or(|time| *time < RETURN_GRACE));
        let mut splits = BTreeMap::new();
        let mut oversized = BTreeMap::new();
        for shard in view.shards() {
            let is_stuck = self.follow(view, shard, reports, &observed);
            let child = shard.current_split.map(|split| split.child_group_id);
            let began = child.map(|child| (child, self.splits.get(&child).copied().unwrap_or(now)));
            splits.extend(began);
            if let Some(actual) = observed.shards.get_mut(&shard.group_id) {
                actual.is_stuck = is_stuck;
                actual.cannot_split |= began.is_some_and(|(_, at)| now - at > SPLIT_TIME_MAX);
                if actual.data_bytes > placement::SHARD_BYTES_MAX {
                    let key = (shard.group_id, shard.generation);
                    let since = self.oversized.get(&key).copied().unwrap_or(now);
                    oversized.insert(key, since);
                    actual.oversized_for = now - since;
                }
            }
        }
        self.observed = observed;
        self.splits = splits;
        self.oversized = oversized;
    }

    /// Updates the progress of a shard's move from its leader's report, and returns whether the move is stuck.
    fn follow(&mut self, view: &MetaView, shard: &Shard, reports: &Reports, observed: &Observed) -> bool {
        let group = shard.group_id;
        let led = reports.of_settled_leader(group);
        let known = self.moves.remove(&shard.group_id);
        let before = known.as_ref().map(|known| Move {
            source: known.status.source,
            target: known.status.target,
        });
        let current = match led {
            Some(led) => placement::remaining_move(view, shard, &BTreeSet::from_iter(led.voters.clone())),
            None => shard.current_move.or(before),
        };
        let Some(Move { source, target }) = current else {
            return false;
        };
        let mut progress = known
            .filter(|known| known.status.target == target)
            .unwrap_or_else(Progress::new);
        let was_stuck = progress.status.is_stuck;
        let status = MoveStatus {
            group_id: group,
            source,
            target,
            snapshot: led.and_then(|led| led.snapshots.get(&target).copied()),
            lag: led.and_then(|led| {
                led.last_index
                    .checked_sub(*led.matched.get(&target).filter(|index| **index > 0)?)
            }),
            ..MoveStatus::default()
        };
        progress.update(status, must_take_turns(reports, observed, group, target));
        let is_stuck = progress.status.is_stuck;
        if is_stuck && !was_stuck {
            tracing::warn!(group, source, peer = target, "a move is making no progress");
        }
        self.moves.insert(group, progress);
        is_stuck
    }
}

/// Returns whether the snapshot for a shard's move could be sent to `target`, but may have to wait for other transfers.
/// Placement limits the moves of each node, but a change of leader, an operator, a repair or a replica that has fallen
/// behind can add more transfers than Raft runs at once.
fn must_take_turns(reports: &Reports, observed: &Observed, group: u64, target: u64) -> bool {
    let can_receive = observed.live.contains(&target) && !observed.full.contains(&target);
    observed.shards.get(&group).is_some_and(|actual| {
        can_receive && !actual.unreachable.contains(&target) && reports.has_snapshot_from_or_to(actual.leader, target)
    })
}

/// Writes a round's changes, and returns whether there were any. Fails only if all of them fail.
async fn commit(ctx: &ReconcilerContext, changes: &Changes) -> Result<bool> {
    let writes = futures::stream::iter(changes.shards.clone()).map(|shard| put(ctx, changes, shard));
    let mut outcomes: Vec<Result<()>> = writes.buffer_unordered(WRITES_MAX).collect().await;
    for (shard, reason) in &changes.splits {
        let begun = call(ctx, meta_call::Kind::BeginSplit(shard.clone())).await;
        if begun.is_ok() {
            tracing::info!(group = shard.group_id, reason = *reason, "planned a split");
            counter!("cluster_automatic_splits", "reason" => *reason).increment(1);
        }
        outcomes.push(begun);
    }
    if let Some(nodes) = changes.sized_for_nodes {
        outcomes.push(call(ctx, meta_call::Kind::SizedForNodes(nodes)).await);
    }
    Ok(outcomes.into_iter().reduce(Result::or).transpose()?.is_some())
}

/// Writes a shard's record.
async fn put(ctx: &ReconcilerContext, changes: &Changes, shard: Shard) -> Result<()> {
    let group = shard.group_id;
    let voters = placement::planned_voters(&shard);
    let leader = shard.preferred_leader;
    call(ctx, meta_call::Kind::PutShard(shard)).await?;
    if let Some(&reason) = changes.abandoned.get(&group) {
        tracing::info!(group, reason, "abandoned a move");
        counter!("cluster_moves_abandoned", "reason" => reason).increment(1);
    }
    if let Some(&reason) = changes.started.get(&group) {
        tracing::info!(group, ?voters, leader, reason, "planned new voters");
        counter!("cluster_moves_started", "reason" => reason).increment(1);
    }
    Ok(())
}

async fn call(ctx: &ReconcilerContext, change: meta_call::Kind) -> Result<()> {
    let outcome = ctx.meta.call(change, Instant::now() + STEP_TIMEOUT).await;
    if let Err(error) = &outcome {
        tracing::info!(reason = error.message, "failed to update the shard map; will retry");
    }
    outcome.map(drop)
}

/// For each member that is not live, the time that counts towards rebuilding its replicas elsewhere. That includes a
/// member that can still be heard. The time is paused, and not reset, during an outage of the cluster. So the last
/// nodes to return still get the whole delay, but repeated short outages cannot postpone a rebuild indefinitely.
#[derive(Debug, Default)]
struct Silences {
    counted: BTreeMap<u64, Duration>,
    counted_at: Option<Instant>,
    /// Whether there was no outage at `counted_at`, and this node has led the meta group since.
    was_calm: bool,
}

impl Silences {
    /// Replaces each reported silence with the part of it that counts. `saved` has the counted seconds that are stored
    /// in the metadata, and `is_calm` says that the cluster has no outage now.
    fn count(&mut self, silent: &mut BTreeMap<u64, Duration>, saved: &BTreeMap<u64, u64>, is_calm: bool, now: Instant) {
        let elapsed = now - self.counted_at.unwrap_or(now);
        let added = if is_calm && self.was_calm {
            elapsed
        } else {
            Duration::ZERO
        };
        for (node, silence) in silent.iter_mut() {
            // A member's count starts over if the member was heard while this node may not have been watching.
            let before = if self.was_calm || *silence >= elapsed {
                self.counted.get(node)
            } else {
                None
            };
            // The member may have been heard since its silence was saved, so never count more than its reported
            // silence.
            let inherited = Duration::from_secs(saved.get(node).copied().unwrap_or(0)).min(*silence);
            *silence = before
                .map_or(added.min(*silence), |before| *before + added)
                .max(inherited);
        }
        *self = Self {
            counted: silent.clone(),
            counted_at: Some(now),
            was_calm: is_calm,
        };
    }
}

/// The progress of one move. Waiting for other transfers counts as progress. So does installing a snapshot, which the
/// sender gives up if it takes too long for its size.
#[derive(Debug)]
struct Progress {
    status: MoveStatus,
    advanced_at: Instant,
    /// The bytes that the latest attempt to send a snapshot has sent, and the most that any attempt has sent.
    sent: u64,
    sent_max: u64,
    restarts: u32,
    /// How many times a snapshot has disappeared from the reports. Unlike `restarts`, this includes attempts that have
    /// sent nothing.
    ended_attempts: u32,
    lag_min: u64,
}

impl Progress {
    fn new() -> Self {
        let status = MoveStatus::default();
        let advanced_at = Instant::now();
        Self {
            status,
            advanced_at,
            sent: 0,
            sent_max: 0,
            restarts: 0,
            ended_attempts: 0,
            lag_min: u64::MAX,
        }
    }

    fn update(&mut self, status: MoveStatus, must_take_turns: bool) {
        let sent = status.snapshot.map_or(self.sent, |snapshot| snapshot.sent_bytes);
        let lag = status.lag.unwrap_or(u64::MAX);
        self.restarts += u32::from(sent < self.sent);
        let sent_before = if self.restarts > RESTARTS_MAX {
            self.sent_max
        } else {
            self.sent
        };
        // The loss of its sender puts a sound move back in the queue. But moves that keep failing would each seem to
        // wait for the other forever.
        self.ended_attempts += u32::from(self.status.snapshot.is_some() && status.snapshot.is_none());
        let is_waiting = status.snapshot.is_none() && status.lag.is_none();
        let is_queued = is_waiting && must_take_turns && self.ended_attempts <= RESTARTS_MAX;
        let is_installing =
            self.restarts <= RESTARTS_MAX && status.snapshot.is_some_and(|snapshot| snapshot.is_installing);
        if lag < self.lag_min || sent > sent_before || is_queued || is_installing {
            self.advanced_at = Instant::now();
        }
        self.sent = sent;
        self.sent_max = self.sent_max.max(sent);
        self.lag_min = self.lag_min.min(lag);

        let idle_seconds = self.advanced_at.elapsed().as_secs();
        let is_stuck = idle_seconds >= MOVE_STUCK_AFTER.as_secs();
        self.status = MoveStatus {
            idle_seconds,
            is_stuck,
            ..status
        };
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_engine::metadata::decide::decide;
    use bristlecone_proto::node::{NodeStatus, PeerStatus, StatusReply};
    use bristlecone_proto::raft::{GroupStatus, SnapshotProgress};
    use bristlecone_proto::record::member::State;
    use bristlecone_proto::record::{Cluster, Founding, Member};

    use super::*;

    /// The size of the snapshot in these tests. Once all of it has been sent, it is being installed.
    const SNAPSHOT_BYTES: u64 = 10_000;

    /// Returns whether a move is stuck after 100 s beside other transfers, given the bytes sent and the lag at each
    /// second.
    async fn is_stuck(report: fn(u64) -> (u64, Option<u64>)) -> bool {
        let mut progress = Progress::new();
        for (sent_bytes, lag) in (0..100).map(report) {
            let snapshot = Some(SnapshotProgress {
                sent_bytes,
                estimated_bytes: SNAPSHOT_BYTES,
                is_installing: sent_bytes == SNAPSHOT_BYTES,
            });
            let status = MoveStatus {
                snapshot,
                lag,
                ..MoveStatus::default()
            };
            progress.update(status, true);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        progress.status.is_stuck
    }

    #[tokio::test(start_paused = true)]
    async fn a_move_is_stuck_if_it_stops_keeps_starting_over_or_falls_behind() {
        assert!(is_stuck(|second| (second.min(9), None)).await);
        assert!(is_stuck(|second| (second % 5, None)).await);
        assert!(is_stuck(|second| (second % 2 * SNAPSHOT_BYTES, None)).await);
        assert!(is_stuck(|second| (0, Some(second))).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_copy_one_restart_and_a_long_installation_are_not_stuck() {
        assert!(!is_stuck(|second| (if second == 0 { 1_000 } else { second }, None)).await);
        assert!(!is_stuck(|second| (0, Some(1_000 - second))).await);
        assert!(!is_stuck(|_| (SNAPSHOT_BYTES, None)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_move_that_has_not_begun_is_stuck_only_if_it_does_not_wait_for_its_turn() {
        let mut progress = Progress::new();
        for (must_take_turns, is_stuck) in [(true, false), (true, false), (false, true)] {
            tokio::time::advance(MOVE_STUCK_AFTER).await;
            progress.update(MoveStatus::default(), must_take_turns);
            assert_eq!(progress.status.is_stuck, is_stuck);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_move_whose_snapshots_keep_failing_does_not_wait_for_its_turn() {
        let mut progress = Progress::new();
        for attempts in 1..=RESTARTS_MAX + 1 {
            let attempt = MoveStatus {
                snapshot: Some(SnapshotProgress::default()),
                ..MoveStatus::default()
            };
            progress.update(attempt, true);
            tokio::time::advance(MOVE_STUCK_AFTER).await;
            progress.update(MoveStatus::default(), true);
            assert_eq!(progress.status.is_stuck, attempts > RESTARTS_MAX);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_delay_of_a_rebuild_counts_only_observed_time_and_stands_still_during_an_outage() {
        let member = |node_id| Member {
            node_id,
            state: State::Active.into(),
            ..Member::default()
        };
        let cluster = Some(Cluster::default());
        let shards = vec![Shard {
            group_id: 2,
            replicas: vec![2, 3, 4],
            ..Shard::default()
        }];
        let founding = Founding {
            cluster,
            members: (1..=4).map(member).collect(),
            shards,
            ..Founding::default()
        };
        let (rows, _) = decide(&MetaView::default(), meta_call::Kind::Initialize(founding), 0).unwrap();
        let view = MetaView::default().after(1, &rows.finish().unwrap()).unwrap();
        let mut planner = Planner::default();
        // The first `running` nodes have not heard from the others for a day.
        let mut lost = |running: u64| {
            let reply = |node_id| {
                let seen = |peer: u64| PeerStatus {
                    last_seen_ms: Some(if peer > running { 86_400_000 } else { 0 }),
                    ..PeerStatus::default()
                };
                let node = Some(NodeStatus {
                    node_id,
                    peers: (1..=4).map(|peer| (peer, seen(peer))).collect(),
                    ..NodeStatus::default()
                });
                let groups = vec![GroupStatus {
                    group_id: META_GROUP,
                    ..GroupStatus::default()
                }];
                (
                    node_id,
                    StatusReply {
                        node,
                        groups,
                        ..StatusReply::default()
                    },
                )
            };
            planner.observe(&view, &Reports::new((1..=running).map(reply).collect()));
            placement::lost(&view, &planner.observed).len()
        };
        assert_eq!((lost(3), lost(2)), (0, 0));
        tokio::time::advance(placement::REBUILD_AFTER_DEFAULT).await;
        // Node 3 keeps falling silent.
        for expected in [0, 0, 0, 1] {
            assert_eq!(lost(3), 0);
            tokio::time::advance(placement::REBUILD_AFTER_DEFAULT / 4).await;
            assert_eq!((lost(3), lost(2)), (expected, 0));
        }
        assert_eq!((lost(3), lost(4), lost(3)), (1, 0, 0));
    }

    #[test]
    fn a_new_leader_continues_a_saved_delay_unless_the_member_was_heard_since() {
        let mut silent = [(1, 900), (2, 7), (3, 900)]
            .map(|(node, time)| (node, Duration::from_secs(time)))
            .into();
        Silences::default().count(&mut silent, &[(1, 540), (2, 540)].into(), true, Instant::now());
        assert_eq!(Vec::from_iter(silent.values().map(Duration::as_secs)), [540, 7, 0]);
    }
}
