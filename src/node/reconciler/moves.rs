//! Plans moves and follows their progress, while this node leads the meta group.
//!
//! # Contract
//! Progress is judged here and not by the shard's leader, so a move counts as stuck even if that leader keeps changing.
//! It is kept in memory only.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::metadata::placement::{self, Observed, ObservedShard};
use bristlecone_engine::metadata::{META_GROUP, MetaView};
use bristlecone_proto::node::{MoveStatus, meta_call};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::{Move, Shard};
use futures::StreamExt;
use tokio::time::Instant;

use super::{Pace, ReconcilerContext, Reports, STEP_TIMEOUT, alive};

/// How long placement expects a silent member to return.
const RETURN_GRACE: Duration = Duration::from_secs(30);
/// How often the nodes are asked for their reports while nothing needs to change.
const QUIET_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of shard records that are being written at once.
const WRITES_MAX: usize = 32;
/// A move is stuck after this long without progress, plus the time to install what it has sent at this rate.
const IDLE_MAX: Duration = Duration::from_secs(60);
const INSTALL_BYTES_PER_SECOND: u64 = 32 << 20;
/// Once a snapshot has started over this many times, only getting further than before counts as progress.
const RESTARTS_MAX: u32 = 2;

pub(super) async fn run(ctx: Arc<ReconcilerContext>) {
    let (mut pace, mut planner) = (Pace::new(&ctx), Planner::default());
    loop {
        let leads = ctx.meta.group().leadership().borrow().is_local && !ctx.meta.lost_quorums().contains(META_GROUP);
        if !leads {
            planner = Planner::default();
        }
        let has_changed = leads && planner.pass(&ctx).await;
        ctx.control.set_moves(planner.moves.values().map(|progress| progress.status).collect());
        pace.wait(has_changed).await;
    }
}

#[derive(Debug, Default)]
struct Planner {
    observed: Observed,
    /// When the latest reports arrived, if they showed every shard with a leader and only its voters' replicas.
    quiet_since: Option<Instant>,
    moves: BTreeMap<u64, Progress>,
}

impl Planner {
    /// Plans one round, and returns whether it changed the shard map.
    async fn pass(&mut self, ctx: &ReconcilerContext) -> bool {
        // The view must be older than the reports. Otherwise a completed move could look as if it had not begun.
        let view = ctx.meta.view();
        let members = view.present_members().map(|member| member.node_id);
        self.observed.expected = members.filter(|node| ctx.peers.heard_within(*node, RETURN_GRACE)).collect();
        self.observed.live = alive(ctx, &view);
        let is_quiet = self.moves.is_empty() && self.quiet_since.is_some_and(|at| at.elapsed() < QUIET_INTERVAL);
        if is_quiet && placement::changes(&view, &self.observed).is_empty() {
            return false;
        }
        self.observe(&view, &Reports::collect(ctx).await);
        let changes = placement::changes(&view, &self.observed);
        self.quiet_since = self.quiet_since.filter(|_| changes.is_empty());
        let writes = futures::stream::iter(changes).map(|shard| put(ctx, shard)).buffer_unordered(WRITES_MAX);
        writes.collect::<Vec<bool>>().await.contains(&true)
    }

    fn observe(&mut self, view: &MetaView, reports: &Reports) {
        let nodes = || reports.nodes.values().flat_map(|reply| &reply.node);
        // A node that is starting or repairing its store responds before it can take a replica.
        let can_receive = |node: &u64| reports.replicas(META_GROUP).any(|(holder, _)| holder == *node);
        self.observed.live =
            nodes().filter(|node| !node.stopping).map(|node| node.node_id).filter(can_receive).collect();
        self.observed.full = nodes().filter(|node| !node.shedding.is_empty()).map(|node| node.node_id).collect();
        self.observed.shards.clear();
        for shard in view.shards() {
            let led = reports.of_leader(shard.group_id).filter(|led| led.joint_configs.is_empty());
            let is_stuck = self.follow(view, shard, led);
            let Some(led) = led else { continue };
            let actual = ObservedShard {
                leader: led.leader,
                voters: led.voters.iter().copied().collect(),
                holders: reports.replicas(shard.group_id).map(|(node, _)| node).collect(),
                suspended: led.suspended.iter().copied().collect(),
                is_stuck,
            };
            self.observed.shards.insert(shard.group_id, actual);
        }
        let quiet = self.observed.shards.values().filter(|shard| shard.holders.is_subset(&shard.voters));
        self.quiet_since = (quiet.count() == view.shards().count()).then(Instant::now);
    }

    /// Updates the progress of a shard's move from its leader's report, and returns whether the move is stuck.
    fn follow(&mut self, view: &MetaView, shard: &Shard, led: Option<&GroupStatus>) -> bool {
        let (group, known) = (shard.group_id, self.moves.remove(&shard.group_id));
        let before = known.as_ref().map(|known| Move { source: known.status.source, target: known.status.target });
        let current = match led {
            Some(led) => placement::remaining_move(view, shard, &BTreeSet::from_iter(led.voters.clone())),
            None => shard.current_move.or(before),
        };
        let Some(Move { source, target }) = current else { return false };
        let mut progress = known.filter(|known| known.status.target == target).unwrap_or_else(Progress::new);
        let was_stuck = progress.status.is_stuck;
        progress.update(MoveStatus {
            group_id: group,
            source,
            target,
            snapshot: led.and_then(|led| led.snapshots.get(&target).copied()),
            lag: led.and_then(|led| led.last_index.checked_sub(*led.matched.get(&target).filter(|index| **index > 0)?)),
            ..MoveStatus::default()
        });
        let is_stuck = progress.status.is_stuck;
        if is_stuck && !was_stuck {
            tracing::warn!(group, source, peer = target, "a move is making no progress");
        }
        self.moves.insert(group, progress);
        is_stuck
    }
}

/// Writes a shard's record, and returns whether that succeeded.
async fn put(ctx: &ReconcilerContext, shard: Shard) -> bool {
    let (group, voters, leader) = (shard.group_id, placement::planned_voters(&shard), shard.preferred_leader);
    let is_new_plan = ctx.meta.view().shard(group).is_some_and(|known| placement::planned_voters(known) != voters);
    let outcome = ctx.meta.call(meta_call::Kind::PutShard(shard), Instant::now() + STEP_TIMEOUT).await;
    match &outcome {
        Ok(_) if is_new_plan => tracing::info!(group, ?voters, leader, "planned new voters"),
        Ok(_) => {}
        Err(error) => tracing::info!(group, reason = error.message, "failed to update the shard map; will retry"),
    }
    outcome.is_ok()
}

/// The progress of one move.
#[derive(Debug)]
struct Progress {
    status: MoveStatus,
    advanced_at: Instant,
    /// The bytes that the latest attempt has sent, and the most that any has.
    sent: u64,
    sent_max: u64,
    restarts: u32,
    lag_min: u64,
}

impl Progress {
    fn new() -> Self {
        let (status, advanced_at) = (MoveStatus::default(), Instant::now());
        Self { status, advanced_at, sent: 0, sent_max: 0, restarts: 0, lag_min: u64::MAX }
    }

    fn update(&mut self, status: MoveStatus) {
        let sent = status.snapshot.map_or(self.sent, |snapshot| snapshot.sent_bytes);
        let lag = status.lag.unwrap_or(u64::MAX);
        self.restarts += u32::from(sent < self.sent);
        if lag < self.lag_min || sent > if self.restarts > RESTARTS_MAX { self.sent_max } else { self.sent } {
            self.advanced_at = Instant::now();
        }
        (self.sent, self.sent_max, self.lag_min) = (sent, self.sent_max.max(sent), self.lag_min.min(lag));
        let idle_seconds = self.advanced_at.elapsed().as_secs();
        let is_stuck = idle_seconds >= IDLE_MAX.as_secs() + sent / INSTALL_BYTES_PER_SECOND;
        self.status = MoveStatus { idle_seconds, is_stuck, ..status };
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::raft::SnapshotProgress;

    use super::*;

    /// Returns whether a move is stuck after 100 s, given the bytes sent and the lag at each second.
    async fn is_stuck(report: fn(u64) -> (u64, Option<u64>)) -> bool {
        let mut progress = Progress::new();
        for (sent_bytes, lag) in (0..100).map(report) {
            let snapshot = Some(SnapshotProgress { sent_bytes, estimated_bytes: 0 });
            progress.update(MoveStatus { snapshot, lag, ..MoveStatus::default() });
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        progress.status.is_stuck
    }

    #[tokio::test(start_paused = true)]
    async fn a_move_is_stuck_if_it_stops_keeps_starting_over_or_falls_behind() {
        assert!(is_stuck(|second| (second.min(9), None)).await);
        assert!(is_stuck(|second| (second % 5, None)).await);
        assert!(is_stuck(|second| (0, Some(second))).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_copy_one_restart_and_a_large_installation_are_not_stuck() {
        assert!(!is_stuck(|second| (if second == 0 { 1_000 } else { second }, None)).await);
        assert!(!is_stuck(|second| (0, Some(1_000 - second))).await);
        assert!(!is_stuck(|_| (10 << 30, None)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_latest_leader_outside_a_joint_membership_reports_the_voters() {
        let shard = Shard { group_id: 2, replicas: vec![1], ..Shard::default() };
        let rows =
            bristlecone_engine::metadata::decide::bootstrap_rows(&Default::default(), &Default::default(), &[shard]);
        let view = MetaView::default().after(1, &rows.finish().unwrap()).unwrap();
        let leader = |replicas: &[(u64, u64, usize)]| {
            let replies = (1..).zip(replicas).map(|(node, &(leader, term, configs))| {
                let joint_configs = vec![Default::default(); configs];
                let groups = vec![GroupStatus { group_id: 2, leader, term, joint_configs, ..Default::default() }];
                (node, bristlecone_proto::node::StatusReply { groups, ..Default::default() })
            });
            let mut planner = Planner::default();
            planner.observe(&view, &Reports::new(replies.collect()));
            planner.observed.shards.get(&2).map(|shard| shard.leader)
        };
        assert_eq!(leader(&[(1, 5, 0), (2, 4, 0), (0, 9, 0)]), Some(1));
        assert_eq!(leader(&[(1, 5, 0), (3, 6, 0)]), None, "node 2 follows a later leader");
        assert_eq!(leader(&[(1, 5, 2)]), None);
    }
}
