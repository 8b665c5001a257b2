//! Decides which shards split. A shard splits if the cluster has too few shards for its nodes and cores, if the shard
//! is too large, or if it is under sustained load.
//!
//! `placement::changes` calls it in each round of planning. A shard's *width* is its number of slots.
//!
//! # Contract
//! Shards cannot be merged again, so every rule errs on the side of waiting. When the cluster needs more shards, all
//! shards with the most slots are halved, which keeps the shards equal. For example, three shards become 6 on six
//! nodes, and 12 on four, five or seven nodes.

use std::cmp::Reverse;
use std::time::Duration;

use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Cluster, Shard, Split};
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT, SLOTS};

use super::ObservedShard;
use super::growth::waits_for_third_node;
use super::moves::{Plan, WEIGHT_MAX, width};
use crate::metadata::{MetaView, splits};
use crate::put_row::PutRow;

/// How long the members must stay the same before shards split for their number or their cores.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Used instead of [`SETTLE_TIME`] if the cluster has grown by only one node, which may be about to replace another.
pub(super) const SPARE_NODE_TIME: Duration = Duration::from_secs(300);
/// A cluster of up to this many nodes never splits because of its number of nodes. A new cluster has this many shards,
/// unless it was created with fewer.
const NODES_MIN: u32 = 3;
/// Shards split until no node needs to lead more than this percentage of an equal share of the slots.
const SHARE_PERCENT_MAX: u32 = 125;
/// Each node should lead one shard for this many cores of the smallest node, and at least one.
const CORES_PER_LEADER: u32 = 4;
/// The most shards per node that the rule of [`CORES_PER_LEADER`] can require.
const LEADERS_PER_NODE_MAX: u32 = 4;
/// A shard splits above this size, which bounds the time of a move.
pub const SHARD_BYTES_MAX: u64 = 16 << 30;
/// How long a shard must stay above [`SHARD_BYTES_MAX`] before it splits. The estimate is too high for a while after a
/// split, a move or a mass deletion.
pub(super) const OVERSIZED_TIME: Duration = Duration::from_secs(300);
/// A shard splits if its actor decides for this share of the time, while the cluster has more cores than shards. The
/// actor also waits for its commits, so at this share the actor is close to its maximum throughput.
const LOAD_MAX: f32 = 0.4;
/// A shard splits for its load only if each half of its slots has at least this share of the work, because a split
/// cannot divide one busy workflow.
const HALF_SHARE_MIN: f32 = 0.25;
/// Splits wait for the base of a backup until it has made no progress for this long.
pub const BASE_IDLE_MAX: Duration = Duration::from_secs(300);
/// Maximum number of splits in progress, not counting stuck splits.
pub(super) const SPLITS_MAX: usize = 2;
/// Maximum number of splits in progress, including stuck splits. If this many are stuck, they probably share a cause,
/// and each further split would block most moves of its shard.
const UNFINISHED_SPLITS_MAX: usize = 8;

/// The splits of one round.
#[derive(Debug, Default)]
pub(super) struct Sizing {
    pub splits: Vec<(Shard, &'static str)>,
    pub sized_for_nodes: Option<u32>,
    /// Whether splits are imminent or under way, so that balancing should wait for the smaller shards.
    pub holds_balancing: bool,
}

/// Chooses the shards to split, and marks them as splitting in `shards`.
pub(super) fn plan(plan: &Plan<'_>, shards: &mut [Shard]) -> Sizing {
    if !is_enabled(plan) {
        return Sizing::default();
    }
    let stable_for = plan.observed.stable_for;
    let wait = wait_for_nodes(plan);
    let count = shards.len();
    let running = shards.iter().filter(|shard| shard.current_split.is_some()).count();
    let advances = |shard: &Shard| {
        plan.observed
            .shards
            .get(&shard.group_id)
            .is_some_and(|actual| !actual.cannot_split)
    };
    let advancing = shards
        .iter()
        .filter(|shard| shard.current_split.is_some() && advances(shard))
        .count();
    let cores: usize = plan.observed.nodes.values().map(|node| node.cores as usize).sum();
    let reason = |shard: &Shard, actual: &ObservedShard| {
        if shard.current_move.is_some() || actual.cannot_split || !plan.is_sound(shard, actual) {
            None
        } else if wait.is_some_and(|wait| stable_for >= wait) && plan.weight(shard) == WEIGHT_MAX {
            Some("nodes")
        } else if actual.data_bytes > SHARD_BYTES_MAX && actual.oversized_for >= OVERSIZED_TIME {
            Some("size")
        } else {
            let is_busy = actual.load >= LOAD_MAX && actual.quieter_half_share >= HALF_SHARE_MIN;
            (is_busy && count + running < cores).then_some("load")
        }
    };
    let mut due: Vec<(&'static str, &mut Shard)> = shards
        .iter_mut()
        .filter_map(|shard| Some((reason(shard, plan.actual(shard)?)?, shard)))
        .collect();
    due.retain(|(_, shard)| !waits_for_base(plan) && splits::cut_of(plan.view, shard).is_ok());
    due.sort_by_key(|(_, shard)| Reverse(width(shard)));
    due.truncate(SPLITS_MAX.saturating_sub(advancing));
    due.truncate(
        UNFINISHED_SPLITS_MAX
            .min(splits::SHARDS_MAX.saturating_sub(count))
            .saturating_sub(running),
    );

    let is_imminent = !due.is_empty() || (wait.is_some() && stable_for < SETTLE_TIME);
    let is_under_way = plan
        .view
        .shards()
        .any(|shard| shard.current_split.is_some() && plan.observed.shards.contains_key(&shard.group_id));
    let is_blocked = plan.observed.shards.values().any(|actual| actual.cannot_split);
    let mut chosen = Vec::new();
    for (reason, shard) in due {
        // If this round corrects the shard's record, the split follows in the next.
        if plan.view.shard(shard.group_id).is_some_and(|known| **known == *shard) {
            chosen.push((shard.clone(), reason));
            shard.current_split = Some(Split::default());
        }
    }
    let is_sized = |nodes: &u32| wait.is_none() && stable_for >= SETTLE_TIME && *nodes > sized_for(plan.view);
    Sizing {
        splits: chosen,
        sized_for_nodes: steady_nodes(plan).filter(is_sized),
        holds_balancing: (is_imminent || is_under_way) && !is_blocked,
    }
}

/// If the nodes need more shards, returns how long the members must be stable before those are created.
pub(super) fn wait_for_nodes(plan: &Plan<'_>) -> Option<Duration> {
    let nodes = steady_nodes(plan).filter(|nodes| *nodes > 1 && is_enabled(plan))?;
    // A second node that has no replicas leads nothing, so it needs no shards.
    let mut shards = plan.view.shards();
    if shards.all(|shard| waits_for_third_node(plan.view, &shard.replicas)) {
        return None;
    }

    // The number of shards that there would be if all were as wide as the widest, rounded to the nearest whole number.
    let shares = (u32::from(SLOTS) + plan.widest / 2) / plan.widest;
    let is_uneven = shares < nodes || shares.div_ceil(nodes) * nodes * 100 > shares * SHARE_PERCENT_MAX;
    let leading = plan.observed.nodes.iter().filter(|(node, _)| plan.may_lead(**node));
    let cores = leading.map(|(_, node)| node.cores).min().unwrap_or(0);
    let per_node = (cores / CORES_PER_LEADER).min(LEADERS_PER_NODE_MAX);
    let growth = nodes.saturating_sub(sized_for(plan.view));
    let is_needed = (growth > 0 && is_uneven) || (per_node > 1 && shares < nodes * per_node);
    is_needed.then_some(if growth == 1 { SPARE_NODE_TIME } else { SETTLE_TIME })
}

/// Returns whether splits wait for the base of a backup, because a split would make its upload start over.
pub(super) fn waits_for_base(plan: &Plan<'_>) -> bool {
    plan.view.unfinished_base_rows() > 0 && plan.observed.base_idle_for < BASE_IDLE_MAX
}

/// Records that the shards suit `nodes` nodes, so that no smaller number of nodes splits them.
pub(in crate::metadata) fn record_size(view: &MetaView, rows: &mut BatchBuilder, nodes: u32) {
    if nodes > view.cluster.sized_for_nodes {
        rows.put_row(
            META_SLOT,
            &Key::Cluster,
            &Cluster {
                sized_for_nodes: nodes,
                ..view.cluster.clone()
            },
        );
    }
}

fn is_enabled(plan: &Plan<'_>) -> bool {
    // Time skipping needs a development server to keep its single shard.
    let is_alone = plan.view.present_members().count() == 1;
    let is_development = is_alone && plan.observed.nodes.values().any(|node| node.is_development);
    !plan.is_frozen && !plan.view.is_held() && !is_development
}

/// Returns the number of nodes that may lead, or `None` while a member is leaving or restarting.
fn steady_nodes(plan: &Plan<'_>) -> Option<u32> {
    let members = || plan.view.present_nodes();
    let is_restarting = |node: u64| !plan.is_live(node) && plan.observed.expected.contains(&node);
    if members().any(|node| plan.view.state_of(node) == State::Leaving || is_restarting(node)) {
        return None;
    }
    u32::try_from(members().filter(|node| plan.may_lead(*node)).count()).ok()
}

fn sized_for(view: &MetaView) -> u32 {
    view.cluster.sized_for_nodes.max(NODES_MIN)
}
