//! Predicts what placement will do, for a dry run of a rebalance. It plans one round after another on a copy of the
//! metadata, as if every step succeeded immediately.
//!
//! The admin service calls [`forecast`], and `space.rs` uses the same simulation. An operator can *freeze* placement,
//! which stops all optional steps.

use std::time::Duration;

use bristlecone_proto::Message;
use bristlecone_proto::admin::rebalance_step::Kind;
use bristlecone_proto::admin::{PlanRebalanceResponse, RebalanceStep};
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Member, Move, Shard, Split};
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use super::moves::Plan;
use super::settings::{is_frozen, rebuild_after};
use super::space::{Proposal, URGENT};
use super::{Observed, changes, outage, planned_voters, sizing};
use crate::metadata::MetaView;
use crate::metadata::splits::{child_of, cut_of};
use crate::put_row::PutRow;

/// The limits of a forecast. Growing from 3 to 50 nodes stays well within them.
const ROUNDS_MAX: usize = 500;
const STEPS_MAX: usize = 4_000;

/// Returns the steps that placement would take if it were not frozen and did not wait for the members to be stable,
/// and what it waits for now.
pub fn forecast(view: &MetaView, observed: &Observed) -> PlanRebalanceResponse {
    let mut copy = Rehearsal::new(view, observed);
    copy.view.cluster.placement.get_or_insert_default().is_frozen = false;
    copy.observed.stable_for = Duration::MAX;
    for actual in copy.observed.shards.values_mut() {
        actual.oversized_for = Duration::MAX;
    }
    let steps = copy.run();
    PlanRebalanceResponse {
        obstacle: obstacle(view, observed, &copy, &steps).unwrap_or_default(),
        steps,
    }
}

/// Returns the most serious reason why placement waits.
fn obstacle(view: &MetaView, observed: &Observed, end: &Rehearsal, steps: &[RebalanceStep]) -> Option<String> {
    if let Some(shard) = view
        .shards()
        .find(|shard| !observed.shards.contains_key(&shard.group_id))
    {
        return Some(format!(
            "shard {} has no leader, or is changing its voters",
            shard.group_id
        ));
    }
    if let Some(outage) = outage(view, observed) {
        return Some(format!("{outage}, so no replica is rebuilt"));
    }
    let (plan, _) = Plan::new(view, observed);
    let left_behind = end.view.shards().find_map(|shard| {
        let node = shard
            .replicas
            .iter()
            .find(|node| !plan.is_live(**node) || !view.keeps_replicas(**node))?;
        Some((shard.group_id, *node))
    });
    if let Some((group, node)) = left_behind {
        let label = view.node_label(node);
        return Some(if plan.lost.contains(&node) || !view.keeps_replicas(node) {
            format!("no running node with enough disk space can take the replica of shard {group} from {label}")
        } else {
            let delay = in_largest_unit(rebuild_after(&view.cluster));
            format!("{label} is down, and its replicas are rebuilt once it has been silent for {delay}")
        });
    }
    let has_replicas = |node: &&u64| end.view.shards().any(|shard| shard.replicas.contains(node));
    if let Some(node) = end.observed.full.iter().find(has_replicas) {
        let label = view.node_label(*node);
        return Some(format!(
            "the disk of {label} is nearly full, and no other node has room for its replicas"
        ));
    }
    if is_frozen(view) {
        return steps
            .iter()
            .any(|step| !step.is_in_progress)
            .then(|| "placement is frozen".to_string());
    }
    if steps.iter().any(|step| step.is_in_progress) {
        return None;
    }
    let will_split = steps.iter().any(|step| matches!(step.kind, Some(Kind::Split(_))));
    let Some(wait) = sizing::wait_for_nodes(&plan) else {
        let is_oversized = observed
            .shards
            .values()
            .any(|actual| actual.data_bytes > sizing::SHARD_BYTES_MAX);
        let seconds = sizing::OVERSIZED_TIME.as_secs();
        return (will_split && is_oversized)
            .then(|| format!("a shard splits once it has been too large for {seconds} s"));
    };
    if sizing::waits_for_base(&plan) {
        return Some("shards split once the full backup has been stored, or has stalled".to_string());
    }
    will_split.then(|| {
        format!(
            "shards split once the members have not changed for {} s",
            wait.as_secs()
        )
    })
}

/// Formats whole seconds as an operator would type them, such as `30m`.
fn in_largest_unit(time: Duration) -> String {
    let seconds = time.as_secs();
    match (seconds % 3_600, seconds % 60) {
        (0, _) => format!("{}h", seconds / 3_600),
        (_, 0) => format!("{}m", seconds / 60),
        _ => format!("{seconds}s"),
    }
}

/// A simulated cluster in which every step succeeds immediately.
pub(super) struct Rehearsal {
    pub view: MetaView,
    pub observed: Observed,
}

impl Rehearsal {
    pub fn new(view: &MetaView, observed: &Observed) -> Self {
        Self {
            view: view.clone(),
            observed: observed.clone(),
        }
    }

    /// Changes the metadata as `proposal` would.
    pub fn assume(&mut self, proposal: Proposal) {
        match proposal {
            Proposal::Factor(factor) => self.view.cluster.replication_factor = factor,
            Proposal::Without(node) => {
                let Some(member) = self.view.member(node).map(|member| Member::clone(member)) else {
                    return;
                };
                self.store(
                    &Key::Member { node },
                    &Member {
                        state: State::Leaving.into(),
                        ..member
                    },
                );
            }
        }
    }

    /// Takes only the steps that a freeze allows.
    pub fn run_needed_moves(&mut self) {
        self.view.cluster.placement.get_or_insert_default().is_frozen = true;
        self.run();
    }

    /// Completes the steps in progress, plans until nothing is left to do, and returns all steps.
    fn run(&mut self) -> Vec<RebalanceStep> {
        let mut steps = Vec::new();
        for shard in self.view.clone().shards() {
            let leader = self
                .observed
                .shards
                .get(&shard.group_id)
                .map_or(shard.preferred_leader, |actual| actual.leader);
            self.carry_out(Shard::clone(shard), leader, true, &mut steps);
        }
        for _ in 0..ROUNDS_MAX {
            let round = changes(&self.view, &self.observed);
            if (round.shards.is_empty() && round.splits.is_empty()) || steps.len() >= STEPS_MAX {
                break;
            }
            let begin = |((shard, _), child_group_id): ((Shard, _), u64)| {
                let cut = cut_of(&self.view, &shard).ok()?;
                Some(Shard {
                    current_split: Some(Split { child_group_id, cut }),
                    ..shard
                })
            };
            let splits: Vec<Shard> = round
                .splits
                .into_iter()
                .zip(self.view.cluster.next_group_id..)
                .filter_map(begin)
                .collect();
            for shard in round.shards.into_iter().chain(splits) {
                let preferred = self
                    .view
                    .shard(shard.group_id)
                    .map_or(0, |known| known.preferred_leader);
                let leader = self
                    .observed
                    .shards
                    .get(&shard.group_id)
                    .map_or(preferred, |actual| actual.leader);
                self.carry_out(shard, leader, false, &mut steps);
            }
        }
        steps
    }

    /// Completes what a shard's record asks for, and appends the steps. `leader` is the node that leads it so far.
    fn carry_out(&mut self, mut shard: Shard, leader: u64, is_in_progress: bool, steps: &mut Vec<RebalanceStep>) {
        let group_id = shard.group_id;
        let can_lead = self.observed.live.contains(&shard.preferred_leader);
        let transfer =
            (can_lead && shard.preferred_leader != leader).then_some(Kind::TransferLeader(shard.preferred_leader));
        let kinds = [
            shard.current_split.map(Kind::Split),
            shard.current_move.map(Kind::MoveReplica),
            transfer,
        ];
        steps.extend(kinds.into_iter().flatten().map(|kind| RebalanceStep {
            group_id,
            kind: Some(kind),
            is_in_progress,
        }));

        shard.replicas = planned_voters(&shard).into_iter().collect();
        let Move { source, target } = shard.current_move.take().unwrap_or_default();
        let split = shard.current_split.take();
        if let Some(actual) = self.observed.shards.get_mut(&group_id) {
            let bytes = actual.data_bytes;
            self.observed
                .nodes
                .entry(source)
                .and_modify(|node| node.free_bytes = node.free_bytes.saturating_add(bytes));
            self.observed
                .nodes
                .entry(target)
                .and_modify(|node| node.free_bytes = node.free_bytes.saturating_sub(bytes));
            actual.voters = shard.replicas.iter().copied().collect();
            actual.holders.clear();
            actual.stalled.remove(&source);
            if self
                .observed
                .nodes
                .get(&source)
                .is_some_and(|node| node.missing_bytes(0, 0, URGENT) == 0)
            {
                self.observed.full.remove(&source);
            }
            if can_lead || !actual.voters.contains(&actual.leader) {
                actual.leader = shard.preferred_leader;
            }
            if let Some(split) = split {
                actual.data_bytes = bytes / 2;
                actual.load /= 2.0;
                let half = actual.clone();
                self.observed.shards.insert(split.child_group_id, half);
            }
        }
        if let Some(Split { child_group_id, cut }) = split {
            self.store(
                &Key::Shard { group: child_group_id },
                &child_of(&shard, Split { child_group_id, cut }),
            );
            self.view.cluster.next_group_id = self.view.cluster.next_group_id.max(child_group_id + 1);
            shard.end_slot = cut;
        }
        self.store(&Key::Shard { group: group_id }, &shard);
    }

    fn store(&mut self, key: &Key<'_>, row: &impl Message) {
        let mut rows = BatchBuilder::new();
        rows.put_row(META_SLOT, key, row);
        // These records are always valid rows, so neither step fails.
        if let Some(view) = rows
            .finish()
            .ok()
            .and_then(|batch| self.view.after(self.view.index, &batch).ok())
        {
            self.view = view;
        }
    }
}
