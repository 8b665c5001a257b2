//! Asks all members which groups they lead and at which log positions, without pausing any group. The backup
//! coordinator uses the reports to prepare the brief pause of all groups with which it takes a restore point, and to
//! choose the nodes that upload.
//!
//! # Contract
//! The reported groups cover every slot exactly once. They may include shards that a split has just created, and that
//! are not in the shard map yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_base::members::name_nodes;
use bristlecone_engine::metadata::{META_GROUP, MetaView, group_name};
use bristlecone_proto::backup::{self, GroupPosition, LedGroup, call};
use bristlecone_runtime::retry::RetryPolicy;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::{Attempt, Session};
use crate::plan::check_slots;

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before the leaders are asked again during a split, whose child is about to elect its first leader.
const SPLIT_RETRY: RetryPolicy =
    RetryPolicy::constant("backup_leader_reports", Duration::from_millis(50)).with_time_limit(REPORT_TIMEOUT);

/// The position of each group, by group id.
pub(super) type Positions = BTreeMap<u64, GroupPosition>;

/// How current the reported positions must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Consistency {
    /// Each leader reports its local position, which may be stale.
    Local,
    /// Each leader first passes a read barrier, so its position includes every write acknowledged before the call.
    Linearizable,
}

/// The reports of the leaders of all groups.
#[derive(Debug)]
pub(super) struct LeaderReports {
    /// By group id: the leader, and its report.
    groups: BTreeMap<u64, (u64, LedGroup)>,
    /// The last leader to respond, and how long it took.
    pub slowest: (u64, Duration),
}

impl Session<'_> {
    /// Collects the reports of all leaders. A split in progress only delays this.
    pub(super) async fn leader_reports(&self, consistency: Consistency) -> Attempt<LeaderReports> {
        let meta = &self.agent.context().meta;
        let mut retries = SPLIT_RETRY.begin();
        let is_splitting = || meta.view().shards().any(|shard| shard.current_split.is_some());
        let mut met_split = is_splitting();
        loop {
            let outcome = self.leader_reports_once(consistency).await;
            met_split |= is_splitting();
            if outcome.is_ok() || !met_split || !retries.has_next() {
                return outcome;
            }
            retries.pause().await;
        }
    }

    /// Asks all members, and returns as soon as every group has a leader, so that slow members that lead nothing cannot
    /// delay the result.
    async fn leader_reports_once(&self, consistency: Consistency) -> Attempt<LeaderReports> {
        let confirm = consistency == Consistency::Linearizable;
        let view = self.agent.context().meta.view();
        let wanted: Vec<u64> = view.shards().map(|shard| shard.group_id).chain([META_GROUP]).collect();
        let ask = |node| async move {
            (
                node,
                self.ask(
                    node,
                    call::Kind::ListLedGroups(backup::ListLedGroups { confirm }),
                    REPORT_TIMEOUT,
                )
                .await,
            )
        };
        let mut replies: FuturesUnordered<_> = self.agent.members().into_iter().map(ask).collect();
        let began = Instant::now();
        let mut groups = BTreeMap::<u64, (u64, LedGroup)>::new();
        let mut silent = BTreeSet::new();
        while let Some((node, reply)) = replies.next().await {
            silent.extend(reply.is_err().then_some(node));
            for led in reply.map_or_default(|reply| reply.groups) {
                let id = group_of(&led);
                if groups.get(&id).is_none_or(|(_, known)| known.term < led.term) {
                    groups.insert(id, (node, led));
                    self.leaders.lock().insert(id, node);
                }
            }
            let positions = groups.values().filter_map(|(_, led)| led.position.as_ref());
            if wanted.iter().all(|id| groups.contains_key(id)) && check_slots(positions).is_ok() {
                return Ok(LeaderReports {
                    groups,
                    slowest: (node, began.elapsed()),
                });
            }
        }
        let missing = wanted.into_iter().find(|id| !groups.contains_key(id));
        let name = missing.map_or_else(|| "a shard that a recent split has created".to_string(), group_name);
        let silent = if silent.is_empty() {
            String::new()
        } else {
            format!("; {} did not respond", name_nodes(&silent))
        };
        Err(format!("{name} has no leader that is ready and reachable{silent}"))
    }

    /// Returns the node that last reported leading a group.
    pub(super) async fn leader(&self, group_id: u64) -> Attempt<u64> {
        if !self.leaders.lock().contains_key(&group_id) {
            self.leader_reports(Consistency::Local).await?;
        }
        self.leaders
            .lock()
            .get(&group_id)
            .copied()
            .ok_or_else(|| format!("{} has no leader", group_name(group_id)))
    }
}

impl LeaderReports {
    pub fn positions(&self) -> Positions {
        positions(self.groups.values().map(|(_, led)| led))
    }

    /// Returns the groups that each node leads.
    pub fn by_leader(&self) -> BTreeMap<u64, Vec<u64>> {
        let mut by_leader = BTreeMap::<u64, Vec<u64>>::new();
        for (group, (node, _)) in &self.groups {
            by_leader.entry(*node).or_default().push(*group);
        }
        by_leader
    }

    pub fn leader(&self, group_id: u64) -> Option<u64> {
        self.groups.get(&group_id).map(|(node, _)| *node)
    }

    /// Returns the size of all entries that are not stored yet.
    pub fn unshipped_bytes(&self) -> u64 {
        self.groups.values().map(|(_, led)| led.unshipped_bytes).sum()
    }

    /// Returns the size of the unstored entries on the node that has the most.
    pub fn unshipped_bytes_per_node(&self, view: &MetaView) -> u64 {
        let mut by_node = BTreeMap::<u64, u64>::new();
        for (group, (_, led)) in &self.groups {
            for node in replicas(view, *group) {
                *by_node.entry(node).or_default() += led.unshipped_bytes;
            }
        }
        by_node.into_values().max().unwrap_or(0)
    }
}

pub(super) fn positions<'a>(groups: impl Iterator<Item = &'a LedGroup>) -> Positions {
    groups
        .map(|led| (group_of(led), led.position.unwrap_or_default()))
        .collect()
}

/// Returns the nodes that should have a replica of a group.
pub(super) fn replicas(view: &MetaView, group_id: u64) -> Vec<u64> {
    match view.shard_or_parent(group_id) {
        Some(shard) => shard.replicas.clone(),
        None => view.present_nodes().collect(),
    }
}

fn group_of(led: &LedGroup) -> u64 {
    led.position
        .and_then(|position| position.extent)
        .map_or(0, |extent| extent.group_id)
}
