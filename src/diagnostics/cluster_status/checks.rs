//! Finds the problems that make a cluster unhealthy, such as a lost quorum or a node that is restarting. `view.rs`
//! calls it, and `kinds.rs` describes them. The problems of a healthy cluster are in `warnings.rs`.
//!
//! A replica is *stalled* if it takes no entries although its node responds.
//!
//! # Contract
//! - Each cause is reported once. The elections and the missing or lagging replicas that follow from a node's problem
//!   are not reported again.
//! - A finding is left out only in favor of another that makes the cluster unhealthy. So the cluster is never healthy
//!   while a voter is missing or cannot be relied on, even if the cause is planned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_engine::metadata::{META_GROUP, group_name, voters_wanted};
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::node::peer_status::Link;
use bristlecone_proto::node::{NodeFault, NodeStatus};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_proto::record::member::State;
use bristlecone_runtime::timings::SETTLING_TIME;

use super::finding::Finding;
use super::node_health::{NodeHealth, REMOVABLE_AFTER, is_catching_up, is_settling, report_of, reports, silence};
use super::{ClusterView, Criteria, GroupView, NodeView, clocks, kinds};

/// How many snapshots in a row must fail to be a fault. A restart of the receiver makes one fail.
const SNAPSHOT_FAILURES_MIN: u32 = 3;

/// Returns each problem that makes the cluster unhealthy, beginning with lost quorums.
pub(super) fn faults(view: &ClusterView, status: &ClusterStatusResponse, criteria: Criteria) -> Vec<Finding> {
    let of_nodes = node_faults(view, status);
    let troubled: BTreeSet<u64> = of_nodes
        .iter()
        .flat_map(|finding| &finding.problem.node_ids)
        .copied()
        .collect();

    let lost = view.groups.iter().filter(|group| group.quorum_lost);
    let mut found: Vec<Finding> = lost.map(|group| lost_quorum(view, group)).collect();
    found.extend(replaced(status));
    found.extend(of_nodes);
    found.extend(too_few_nodes(view, criteria));
    for group in &view.groups {
        found.extend(damaged_replicas(view, group));
        if !group.quorum_lost {
            found.extend(missing_leader(status, group, &troubled));
            found.extend(unusable_voters(view, status, group, &troubled));
            found.extend(too_few_voters(view, status, group, &troubled));
        }
    }
    found.extend(stuck_moves(view));
    found.extend(stuck_splits(view));
    found.extend(clocks::faults(status));
    found
}

fn lost_quorum(view: &ClusterView, group: &GroupView) -> Finding {
    let live = group.live_voters.len();
    let missing = &group.missing_voters;
    let labels: Vec<String> = missing.iter().map(|node| view.node_label(*node)).collect();
    let name = group_name(group.id);
    let voters = live + missing.len();
    let summary = format!(
        "quorum lost: {name} has {live} of {voters} voters; missing: {}",
        labels.join(", ")
    );

    let mut finding = kinds::QUORUM_LOST.found(summary).group(group.id);
    finding.problem.node_ids.extend(missing);
    let remedy = &mut finding.problem.remedy;
    *remedy = remedy.replace("the responding node", &view.node_label(view.answered_by));
    finding
}

fn replaced(status: &ClusterStatusResponse) -> Option<Finding> {
    let cluster = status.cluster.as_ref()?;
    let known = cluster.ownership.as_deref()?;
    if HoldKind::of(cluster) != Some(HoldKind::Stopped) || known.owner_id == cluster.cluster_id {
        return None;
    }
    let summary = format!(
        "replaced: cluster {} has taken over, so this cluster has run no workflows since {}",
        known.owner_id,
        known.stopped_since.unwrap_or_default()
    );
    Some(kinds::REPLACED.found(summary))
}

/// Returns the problems for which a node or a link is to blame.
fn node_faults(view: &ClusterView, status: &ClusterStatusResponse) -> Vec<Finding> {
    let mut found = Vec::new();
    // The faults that are normal while a node stops, and just after it has started.
    let mut excusable = Vec::new();
    for node in view.current_members() {
        found.extend(out_of_service(view, status, node));
        if let Some(report) = report_of(status, node.id) {
            found.extend(machine_faults(view, node, report));
            excusable.extend(unready(view, node, report));
            excusable.extend(broken_links(view, status, node.id, report));
        }
    }
    for group in &view.groups {
        excusable.extend(cannot_commit(group));
        excusable.extend(stalled_replicas(view, status, group));
        excusable.extend(failing_snapshots(view, status, group));
    }

    for finding in excusable {
        let mut concerned = finding.problem.node_ids.iter().copied();
        let Some(node) = concerned.find(|node| report_of(status, *node).is_some_and(is_settling)) else {
            found.push(finding);
            continue;
        };
        if !found.iter().any(|known| known.problem.node_ids.contains(&node)) {
            let label = view.node_label(node);
            let summary = format!("{label} has just started: {}", finding.problem.summary);
            found.push(kinds::NODE_STARTING.found(summary).node(node));
        }
    }
    found
}

/// Reports a node that is absent, or that is on its way into or out of service.
fn out_of_service(view: &ClusterView, status: &ClusterStatusResponse, node: &NodeView) -> Option<Finding> {
    let label = view.node_label(node.id);
    let finding = match node.health {
        // These are reported by their causes, or by `unready`.
        NodeHealth::Ready | NodeHealth::Unready | NodeHealth::NoQuorum | NodeHealth::Shedding | NodeHealth::Removed => {
            return None;
        }
        NodeHealth::Starting if node.responded => {
            kinds::NODE_STARTING.found(format!("{label} is not ready: {}", node.unready_reason))
        }
        NodeHealth::Starting => kinds::NODE_STARTING.found(format!("{label} is starting")),
        NodeHealth::Stopping => kinds::NODE_STOPPING.found(format!("{label} is stopping")),
        NodeHealth::Stopped => {
            let seconds = silence(reports(status), node.id).as_secs();
            kinds::NODE_STOPPING.found(format!("{label} stopped {seconds} s ago"))
        }
        NodeHealth::Repairing => kinds::NODE_REPAIRING.found(format!(
            "{label} is repairing its state store: {} ({})",
            node.repair_progress, node.repair_reason
        )),
        NodeHealth::WrongCluster => kinds::WRONG_CLUSTER.found(format!(
            "{label}: a node of another cluster answers at {} ({})",
            node.internal_address, node.unreachable_reason
        )),
        NodeHealth::Unreachable => unreachable_node(view, status, node),
    };
    Some(finding.node(node.id))
}

fn unreachable_node(view: &ClusterView, status: &ClusterStatusResponse, node: &NodeView) -> Finding {
    let mut summary = format!("{} is unreachable", view.node_label(node.id));
    if !node.unreachable_reason.is_empty() {
        summary += &format!(" ({})", node.unreachable_reason);
    }
    let finding = kinds::NODE_UNREACHABLE.found(summary);

    // A removal cannot restore a quorum, so do not suggest one.
    if !view.quorum_lost && silence(reports(status), node.id) >= REMOVABLE_AFTER {
        finding.command(format_args!("cluster remove {}", node.id))
    } else {
        finding
    }
}

/// Returns the faults that a node reports about its disk, its CPU and its files.
fn machine_faults(view: &ClusterView, node: &NodeView, report: &NodeStatus) -> Vec<Finding> {
    let label = view.node_label(node.id);
    // A hung disk also makes the node slow, and keeps it from checking its files.
    if report.has(NodeFault::DiskHung) {
        let seconds = node.disk_hung_seconds;
        let summary = format!("the disk of {label} has completed no write for {seconds} s");
        return vec![kinds::DISK_HUNG.found(summary).node(node.id)];
    }

    let mut found = Vec::new();
    if report.has(NodeFault::DiskFull) {
        let finding = kinds::DISK_FULL.found(format!("{label} is shedding load: {}", node.shedding));
        found.push(finding.command("cluster rebalance --dry-run"));
    }
    if report.has(NodeFault::Slow) {
        let summary = format!(
            "{label} waits up to {} ms for its CPU or disk, so its replicas do not count towards fault tolerance",
            report.delay_ms
        );
        found.push(kinds::NODE_SLOW.found(summary).command("doctor"));
    }
    for error in report.file_problems.iter().flat_map(|files| &files.errors) {
        found.push(kinds::CANNOT_RESTART.found(format!("{label} would fail to restart: {error}")));
    }
    found.into_iter().map(|finding| finding.node(node.id)).collect()
}

fn unready(view: &ClusterView, node: &NodeView, report: &NodeStatus) -> Option<Finding> {
    if node.health != NodeHealth::Unready || has_disk_fault(report) {
        return None;
    }
    let summary = format!("{} is not ready: {}", view.node_label(node.id), node.unready_reason);
    Some(kinds::NODE_UNREADY.found(summary).node(node.id))
}

fn has_disk_fault(report: &NodeStatus) -> bool {
    report.has(NodeFault::DiskHung) || report.has(NodeFault::DiskFull)
}

/// Reports the links from node `from`, whose report this is, to the nodes that have responded. A node that does not
/// respond is reported once, and not by each of its peers.
fn broken_links(view: &ClusterView, status: &ClusterStatusResponse, from: u64, report: &NodeStatus) -> Vec<Finding> {
    let mut found = Vec::new();
    for (to, peer) in report.peers.iter().filter(|(to, _)| status.nodes.contains_key(to)) {
        let detour = match peer.link() {
            Link::CannotDial => String::new(),
            Link::Relayed => format!(", and reaches it through {}", view.node_label(peer.relay)),
            // If the other direction fails, the peer reports that.
            Link::Direct | Link::Indirect | Link::NoHeartbeats => continue,
        };
        let summary = format!(
            "{} cannot connect to {}{detour}",
            view.node_label(from),
            view.node_label(*to)
        );
        found.push(kinds::LINK_DOWN.found(summary).node(from).node(*to).command("doctor"));
    }
    found
}

fn cannot_commit(group: &GroupView) -> Option<Finding> {
    let leader = group.leader?;
    if group.problem.is_empty() {
        return None;
    }
    let summary = format!("{} cannot commit: {}", group_name(group.id), group.problem);
    let finding = kinds::CANNOT_COMMIT.found(summary).node(leader).group(group.id);
    Some(finding.command(format_args!("cluster drain {leader}")))
}

/// Skips the replicas on a disk that hangs or is full. That disk is reported once, for its node.
fn stalled_replicas(view: &ClusterView, status: &ClusterStatusResponse, group: &GroupView) -> Vec<Finding> {
    let mut found = Vec::new();
    for node in &group.stalled {
        if !report_of(status, *node).is_some_and(has_disk_fault) {
            let name = group_name(group.id);
            let summary = format!("{name}: the replica on {} takes no entries", view.node_label(*node));
            let finding = kinds::REPLICA_STALLED.found(summary);
            found.push(finding.node(*node).group(group.id).command("doctor"));
        }
    }
    found
}

/// Skips the replicas on a node that is absent, or whose disk hangs or is full. That is reported once, for the node.
fn failing_snapshots(view: &ClusterView, status: &ClusterStatusResponse, group: &GroupView) -> Vec<Finding> {
    let mut found = Vec::new();
    for (node, count) in leader_status(status, group)
        .into_iter()
        .flat_map(|led| &led.snapshot_failures)
    {
        if *count >= SNAPSHOT_FAILURES_MIN && report_of(status, *node).is_some_and(|report| !has_disk_fault(report)) {
            let name = group_name(group.id);
            let summary = format!(
                "{name}: the last {count} snapshots for {} have failed",
                view.node_label(*node)
            );
            found.push(kinds::SNAPSHOT_FAILING.found(summary).node(*node).group(group.id));
        }
    }
    found
}

/// Returns the leader's view of a group, if it has responded.
fn leader_status<'s>(status: &'s ClusterStatusResponse, group: &GroupView) -> Option<&'s GroupStatus> {
    let reply = status.nodes.get(&group.leader?)?;
    reply.groups.iter().find(|led| led.group_id == group.id)
}

/// Returns for how long the group's leader has seen a replica take no entries. It is zero without a leader.
fn stall(status: &ClusterStatusResponse, group: &GroupView, node: u64) -> Duration {
    let led = leader_status(status, group);
    Duration::from_millis(led.and_then(|led| led.stalled_ms.get(&node)).copied().unwrap_or(0))
}

/// Returns whether a voter's node should have opened its replica by now. A node opens the child of a split only once it
/// has caught up with the parent.
fn is_replica_missing(status: &ClusterStatusResponse, group: &GroupView, node: u64) -> bool {
    group.missing_voters.contains(&node)
        && report_of(status, node).is_some_and(|report| !is_settling(report))
        && stall(status, group, node) >= SETTLING_TIME
        && !is_catching_up(status, node)
}

fn too_few_nodes(view: &ClusterView, criteria: Criteria) -> Option<Finding> {
    let factor = view.replication_factor;
    let nodes = staying_nodes(view);
    let needs_nodes =
        |group: &GroupView| group.under_replicated && !group.quorum_lost && nodes < voters_wanted(group.id, factor);
    if criteria.allow_too_few_nodes || !view.groups.iter().any(needs_nodes) {
        return None;
    }
    let advice = if view.shards().all(|shard| waits_for_third_node(view, shard)) {
        "add a third node, because a second one gets no replicas until then"
    } else {
        "add nodes"
    };
    let summary = format!("under-replicated: the cluster has {nodes} of the {factor} nodes that it needs; {advice}");
    Some(kinds::TOO_FEW_NODES.found(summary))
}

/// Returns whether placement leaves a group with its single voter, because two voters would be less available.
fn waits_for_third_node(view: &ClusterView, group: &GroupView) -> bool {
    group.voters.len() == 1 && staying_nodes(view) == 2 && view.replication_factor > 2
}

/// Returns the number of members that are not leaving.
fn staying_nodes(view: &ClusterView) -> usize {
    view.nodes
        .iter()
        .filter(|node| matches!(node.state, State::Active | State::Draining))
        .count()
}

fn damaged_replicas(view: &ClusterView, group: &GroupView) -> Vec<Finding> {
    let name = group_name(group.id);
    let mut found = Vec::new();
    let differ = |summary| kinds::REPLICAS_DIFFER.found(summary).command("cluster verify");
    if group.disputed {
        found.push(differ(format!(
            "{name}: the rows of the replicas differ, and no majority agrees; see docs/operate/self-repair.md"
        )));
    }
    for node in &group.suspended {
        let label = view.node_label(*node);
        let summary = format!("{name}: {label} lost entries that it had acknowledged; replace it with a new node");
        found.push(kinds::REPLICA_SUSPENDED.found(summary).node(*node));
    }

    // Replicas that have applied the same entries must have the same state.
    let mut hashes: BTreeMap<u64, u64> = BTreeMap::new();
    for replica in group.replicas.values() {
        if *hashes.entry(replica.applied_index).or_insert(replica.state_hash) != replica.state_hash {
            found.push(differ(format!(
                "{name}: replicas differ at index {}",
                replica.applied_index
            )));
        }
    }
    found.into_iter().map(|finding| finding.group(group.id)).collect()
}

/// Reports a group without a leader. `troubled` has the nodes that have a problem of their own.
fn missing_leader(status: &ClusterStatusResponse, group: &GroupView, troubled: &BTreeSet<u64>) -> Option<Finding> {
    if group.leader.is_some() {
        return None;
    }
    let name = group_name(group.id);
    let has_waited_long = |node: &u64| {
        let reply = status.nodes.get(node);
        reply.is_some_and(|reply| reply.leaderless_groups.contains(&group.id))
    };

    let finding = if group.live_voters.iter().all(has_waited_long) {
        kinds::NO_LEADER.found(format!("{name} has no leader"))
    } else if group.holders().is_disjoint(troubled) {
        kinds::ELECTION.found(format!("{name} is electing a leader"))
    } else {
        return None;
    };
    Some(finding.group(group.id))
}

/// Reports the voters on which a group cannot rely yet, unless they are reported for another reason.
fn unusable_voters(
    view: &ClusterView,
    status: &ClusterStatusResponse,
    group: &GroupView,
    troubled: &BTreeSet<u64>,
) -> Vec<Finding> {
    let name = group_name(group.id);
    let unusable: BTreeSet<u64> = group
        .missing_voters
        .iter()
        .chain(&group.copying)
        .chain(group.far_behind.keys())
        .copied()
        .collect();

    let mut found = Vec::new();
    for node in unusable.difference(troubled) {
        let label = view.node_label(*node);
        let finding = if group.suspended.contains(node) {
            continue;
        } else if !is_member(view, *node) {
            kinds::REPLACING_VOTER.found(format!("{name} is still replacing its voter on {label}"))
        } else if is_replica_missing(status, group, *node) {
            kinds::REPLICA_MISSING.found(format!("{name}: {label} is a voter, but runs no replica"))
        } else if let Some(entries) = group.far_behind.get(node) {
            kinds::REPLICA_LAG.found(format!("{name}: the replica on {label} is {entries} entries behind"))
        } else {
            kinds::REPLICA_LAG.found(format!("{name}: the replica on {label} is catching up"))
        };
        found.push(finding.node(*node).group(group.id));
    }
    found
}

/// Reports a group that has fewer voters than the cluster's nodes could hold.
fn too_few_voters(
    view: &ClusterView,
    status: &ClusterStatusResponse,
    group: &GroupView,
    troubled: &BTreeSet<u64>,
) -> Option<Finding> {
    let factor = view.replication_factor;
    let nodes = u32::try_from(staying_nodes(view)).unwrap_or(factor);
    let wanted = voters_wanted(group.id, factor);
    let voters: BTreeSet<u64> = group.live_voters.iter().chain(&group.missing_voters).copied().collect();
    if !group.under_replicated || voters.len() >= wanted.min(voters_wanted(group.id, nodes)) {
        return None;
    }
    if waits_for_third_node(view, group) {
        return None;
    }

    let count = format!("{} has {} of {wanted} replicas", group_name(group.id), voters.len());
    let meta = view.groups.iter().find(|group| group.id == META_GROUP);
    let planner = meta.and_then(|meta| status.nodes.get(&meta.leader?));
    let finding = if group.id != META_GROUP && planner.is_some_and(|reply| reply.cannot_add_replicas) {
        let finding = kinds::UNDER_REPLICATED.found(format!("under-replicated: {count}"));
        finding.command("cluster rebalance --dry-run")
    } else if troubled.is_subset(&voters) {
        kinds::ADDING_REPLICAS.found(format!("{count}, and is getting another"))
    } else {
        // The group may be waiting for the troubled node, for example because that node has just joined.
        return None;
    };
    Some(finding.group(group.id))
}

fn is_member(view: &ClusterView, node: u64) -> bool {
    view.current_members().any(|member| member.id == node)
}

fn stuck_moves(view: &ClusterView) -> impl Iterator<Item = Finding> {
    view.moves.iter().filter(|current| current.stuck).map(|current| {
        let change = current.describe(view);
        let summary = format!(
            "{}: no progress for {} s in {change}",
            group_name(current.group),
            current.idle_seconds
        );
        let mut finding = kinds::MOVE_STUCK.found(summary).group(current.group);
        finding.problem.node_ids.extend(current.target);
        finding.command("doctor")
    })
}

fn stuck_splits(view: &ClusterView) -> impl Iterator<Item = Finding> {
    view.splits.iter().filter(|current| current.stuck).map(|current| {
        let summary = format!(
            "{}: still {current} after {} s",
            group_name(current.group),
            current.seconds
        );
        kinds::SPLIT_STUCK
            .found(summary)
            .group(current.group)
            .command(format_args!("shard describe {}", current.group))
    })
}
