//! Finds the conditions that make a cluster unhealthy, such as a lost quorum or an unreachable node. `view.rs` calls
//! it, and `kinds.rs` has the remedies. Less severe conditions are in `warnings.rs`.
//!
//! A node is *silent* while no other node hears from it, and *sheds load* while its disk is nearly full. A replica is
//! *stalled* if it takes no entries although its node responds.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_base::node_health::quorum::is_too_slow;
use bristlecone_engine::metadata::{group_name, voters_wanted};
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::node::NodeStatus;

use super::kinds::{self, Finding};
use super::{ClusterView, Criteria, GroupView, NodeView};

/// How long a node must be silent before its removal is suggested, or accepted without `--force`. A machine that is
/// merely rebooting is back by then.
pub const REMOVABLE_AFTER: Duration = Duration::from_secs(300);

/// Returns for how long the reporting nodes are known not to have heard from `node`. If none has heard from it since
/// starting, that is the longest of their uptimes.
pub fn silence<'a>(reports: impl Iterator<Item = &'a NodeStatus> + Clone, node: u64) -> Duration {
    let last_seen = reports
        .clone()
        .filter_map(|report| report.last_seen_ms.get(&node).copied())
        .min();
    let uptime = || {
        reports
            .filter_map(|report| Duration::try_from(report.uptime?).ok())
            .max()
    };
    last_seen.map(Duration::from_millis).or_else(uptime).unwrap_or_default()
}

/// Returns each condition that makes the cluster unhealthy, beginning with lost quorums.
pub(super) fn faults(view: &ClusterView, status: &ClusterStatusResponse, criteria: Criteria) -> Vec<Finding> {
    let lost = view
        .groups
        .iter()
        .filter(|group| group.quorum_lost)
        .map(|group| lost_quorum(view, group));
    let nodes = view.current_members().filter_map(|node| node_fault(view, status, node));
    let reported = reports(status).flat_map(|report| reported_faults(view, status, report));
    let groups = view
        .groups
        .iter()
        .flat_map(|group| [leadership_faults(view, group), replica_faults(view, group)]);
    let replaced = status.replaced_by.iter().map(|takeover| {
        let successor = &takeover.successor_id;
        let time = takeover.time.unwrap_or_default();
        let summary = format!("replaced: cluster {successor} took over at {time}, so this cluster runs no workflows");
        kinds::REPLACED.found(summary)
    });
    lost.chain(replaced)
        .chain(nodes)
        .chain(reported)
        .chain(under_replication(view, criteria))
        .chain(groups.flatten())
        .chain(stuck_moves(view))
        .chain(stuck_splits(view))
        .collect()
}

fn stuck_moves(view: &ClusterView) -> impl Iterator<Item = Finding> {
    view.moves.iter().filter(|current| current.stuck).map(|current| {
        let change = current.describe(view);
        let summary = format!(
            "{}: no progress for {} s in {change}",
            group_name(current.group),
            current.idle_seconds
        );
        kinds::MOVE_STUCK.found(summary).command("doctor")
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
            .command(format_args!("shard describe {}", current.group))
    })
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
    let mut finding = kinds::QUORUM_LOST.found(summary);
    let remedy = &mut finding.problem.remedy;
    *remedy = remedy.replace("the responding node", &view.node_label(view.answered_by));
    finding
}

fn reports(status: &ClusterStatusResponse) -> impl Iterator<Item = &NodeStatus> + Clone {
    status.nodes.values().flat_map(|reply| &reply.node)
}

/// Returns the faults that a node reports about itself. It keeps serving despite them, but they would cause harm once
/// it or another node is stopped.
fn reported_faults(view: &ClusterView, status: &ClusterStatusResponse, report: &NodeStatus) -> Vec<Finding> {
    let label = view.node_label(report.node_id);
    // Report only broken links to nodes that have responded. A node that does not respond is reported once, and not by
    // each of its peers.
    let running = report
        .unreachable_peers
        .iter()
        .filter(|peer| status.nodes.contains_key(peer));
    let links = running.map(|peer| format!("{label} cannot connect to {}", view.node_label(*peer)));
    let relayed = report
        .relays
        .iter()
        .filter(|(peer, _)| status.nodes.contains_key(peer))
        .map(|(peer, relay)| {
            let peer = view.node_label(*peer);
            let relay = view.node_label(*relay);
            format!("{label} cannot connect to {peer}, and reaches it through {relay}")
        });
    let links = links
        .chain(relayed)
        .map(|summary| kinds::LINK_DOWN.found(summary).command("doctor"));
    let errors = report.file_problems.iter().flat_map(|files| &files.errors);
    let errors = errors.map(|error| kinds::CANNOT_RESTART.found(format!("{label} would fail to restart: {error}")));
    let slow = (is_too_slow(report) && report.disk_hung_ms == 0).then(|| {
        let summary = format!(
            "{label} waits {} ms for its CPU or disk, so its replicas do not count towards fault tolerance",
            report.delay_ms
        );
        kinds::NODE_SLOW.found(summary).command("doctor")
    });
    links.chain(errors).chain(slow).collect()
}

fn node_fault(view: &ClusterView, status: &ClusterStatusResponse, node: &NodeView) -> Option<Finding> {
    let label = view.node_label(node.id);
    Some(match node.health.as_str() {
        _ if node.disk_hung_seconds > 0 => kinds::DISK_HUNG.found(format!(
            "the disk of {label} has completed no write for {} s",
            node.disk_hung_seconds
        )),
        "no-quorum" | "unready" if !node.shedding.is_empty() => disk_full(&label, node),
        // The lost quorum is reported for its groups.
        "ready" | "no-quorum" => return None,
        "repairing" => kinds::NODE_REPAIRING.found(format!(
            "{label} is repairing its state store: {} ({})",
            node.repair_progress, node.repair_reason
        )),
        "shedding" => disk_full(&label, node),
        "starting" | "unready" => kinds::NODE_UNREADY.found(format!("{label} is not ready: {}", node.unready_reason)),
        "stopping" => kinds::NODE_STOPPING.found(format!("{label} is stopping")),
        "wrong-cluster" => kinds::WRONG_CLUSTER.found(format!(
            "{label}: a node of another cluster answers at {} ({})",
            node.internal_address, node.unreachable_reason
        )),
        other => {
            let reason = &node.unreachable_reason;
            let reason = if reason.is_empty() {
                String::new()
            } else {
                format!(" ({reason})")
            };
            let finding = kinds::NODE_UNREACHABLE.found(format!("{label} is {other}{reason}"));
            // A removal cannot restore a quorum, so do not suggest one.
            let is_removable = !view.quorum_lost && silence(reports(status), node.id) >= REMOVABLE_AFTER;
            if is_removable {
                finding.command(format_args!("cluster remove {}", node.id))
            } else {
                finding
            }
        }
    })
}

fn disk_full(label: &str, node: &NodeView) -> Finding {
    kinds::DISK_FULL
        .found(format!("{label} is shedding load: {}", node.shedding))
        .command("cluster rebalance --dry-run")
}

/// Reports too few nodes once for the cluster, and each group that has fewer replicas than those nodes could hold.
fn under_replication(view: &ClusterView, criteria: Criteria) -> Vec<Finding> {
    let factor = view.replication_factor;
    let nodes = view
        .current_members()
        .filter(|node| matches!(node.state.as_str(), "active" | "draining"))
        .count();
    let short = || {
        view.groups
            .iter()
            .filter(|group| group.under_replicated && !group.quorum_lost)
    };
    let mut found = Vec::new();
    if !criteria.allow_too_few_nodes && short().any(|group| nodes < voters_wanted(group.id, factor)) {
        let summary =
            format!("under-replicated: the cluster has {nodes} of the {factor} nodes that it needs; add nodes");
        found.push(kinds::TOO_FEW_NODES.found(summary));
    }
    for group in short() {
        let live = group.live_voters.len();
        let wanted = voters_wanted(group.id, factor);
        if live < wanted.min(voters_wanted(group.id, u32::try_from(nodes).unwrap_or(factor))) {
            let summary = format!(
                "under-replicated: {} has {live} of {wanted} replicas",
                group_name(group.id)
            );
            found.push(kinds::UNDER_REPLICATED.found(summary));
        }
    }
    found
}

fn leadership_faults(view: &ClusterView, group: &GroupView) -> Vec<Finding> {
    let name = group_name(group.id);
    let mut found = Vec::new();
    match group.leader {
        None if !group.quorum_lost => found.push(kinds::NO_LEADER.found(format!("{name} has no leader"))),
        Some(leader) if !group.problem.is_empty() => {
            let finding = kinds::CANNOT_COMMIT.found(format!("{name} cannot commit: {}", group.problem));
            found.push(finding.command(format_args!("cluster drain {leader}")));
        }
        _ => {}
    }
    // Report voters on removed nodes. Such a voter still counts towards the size of a majority, so the group tolerates
    // one failure less than it seems to.
    if !group.under_replicated && !group.quorum_lost {
        let is_removed = |node: &&u64| view.current_members().all(|member| member.id != **node);
        for node in group.missing_voters.iter().filter(is_removed) {
            let summary = format!("{name} is still replacing its voter on {}", view.node_label(*node));
            found.push(kinds::REPLACING_VOTER.found(summary));
        }
    }
    found
}

fn replica_faults(view: &ClusterView, group: &GroupView) -> Vec<Finding> {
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
        found.push(kinds::REPLICA_SUSPENDED.found(summary));
    }
    // Skip the replicas on a disk that hangs or is full. That disk is reported once, for its node.
    let has_sound_disk = |node: &&NodeView| node.disk_hung_seconds == 0 && node.shedding.is_empty();
    for node in view
        .nodes
        .iter()
        .filter(|node| group.stalled.contains(&node.id))
        .filter(has_sound_disk)
    {
        let summary = format!("{name}: the replica on {} takes no entries", view.node_label(node.id));
        found.push(kinds::REPLICA_STALLED.found(summary).command("doctor"));
    }
    for (node, entries) in group
        .far_behind
        .iter()
        .filter(|(node, _)| !group.stalled.contains(node))
    {
        let summary = format!(
            "{name}: the replica on {} is {entries} entries behind",
            view.node_label(*node)
        );
        found.push(kinds::REPLICA_LAG.found(summary).command("doctor"));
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
    found
}
