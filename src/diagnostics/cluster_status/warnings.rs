//! Finds the conditions that need attention, but leave the cluster healthy, so that they do not stop a rolling restart.
//! `view.rs` calls it, and `kinds.rs` has the remedies.

use std::collections::BTreeSet;

use bristlecone_base::node_health::clocks::CLOCK_SKEW_NANOS_MAX;
use bristlecone_base::tls::format_time;
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::node::{NodeStatus, StatusReply};
use prost_types::Timestamp;

use super::kinds::{self, Finding};
use super::{ClusterView, NodeView};

/// A disk is low if less than a tenth of it is free, and less than this.
const DISK_LOW_BYTES: u64 = 50 << 30;
/// It is also low if it will be full within this time.
const DISK_LOW_SECONDS: u64 = 14 * 24 * 3_600;

/// Returns the warnings about the whole cluster, and then those about each node.
pub(super) fn warnings(view: &ClusterView, status: &ClusterStatusResponse) -> Vec<Finding> {
    let mut found = Vec::from_iter(hold(view, status));
    let archival = view.archival_warnings.iter().cloned();
    found.extend(archival.map(|warning| kinds::ARCHIVAL.found(warning).command("archive status")));
    let count = view.quarantined_workflows;
    if count > 0 {
        let summary = format!("quarantined workflows: {count} (see `bristlecone quarantine list`)");
        found.push(kinds::WORKFLOWS_QUARANTINED.found(summary).command("quarantine list"));
    }
    let backup = view.backup_warnings.iter().cloned();
    found.extend(backup.map(|warning| kinds::BACKUP.found(warning).command("backup status")));
    let migrations = status.migration_warnings.iter().cloned();
    found.extend(migrations.map(|warning| kinds::MIGRATION.found(warning).command("migrate status")));
    found.extend(
        status
            .retention_warnings
            .iter()
            .cloned()
            .map(|warning| kinds::RETENTION_SHORTENED.found(warning)),
    );
    found.extend(view.jobs.iter().filter_map(super::jobs::warning));
    found.extend(unfinished_upgrade(view, status));
    found.extend(ignored_entries(view, status));
    let keys = status.api_key_warnings.iter().cloned();
    found.extend(keys.map(|warning| kinds::API_KEY.found(warning).command("auth key list")));
    found.extend(super::survival::warnings(view));
    for node in view.current_members() {
        let label = view.node_label(node.id);
        found.extend(maintenance(&label, node));
        if let Some(reply) = status.nodes.get(&node.id) {
            found.extend(reply.node.iter().flat_map(|node| resources(&label, node)));
            found.extend(certificates(&label, reply, status.time.unwrap_or_default()));
            let of_clients = reply.node.iter().flat_map(|node| &node.client_certificate_warnings);
            found.extend(of_clients.map(|warning| kinds::CERTIFICATE.found(format!("{label}: {warning}"))));
        }
    }
    found
}

fn hold(view: &ClusterView, status: &ClusterStatusResponse) -> Option<Finding> {
    if status.replaced_by.is_some() {
        return None;
    }
    let cluster = status.cluster.as_ref()?;
    if let Some(hold) = cluster.hold {
        let summary = format!(
            "held: an operator stopped all workflows at {}",
            hold.since.unwrap_or_default()
        );
        return Some(match hold.is_read_only {
            true => kinds::HELD.found(format!(
                "{summary}, and made the cluster read-only for a move. Finish the move at the other site, with \
                 `bristlecone standby promote --switchover` or a restore, or cancel it here with `bristlecone cluster \
                 resume --force`"
            )),
            false => kinds::HELD.found(summary).command("cluster resume"),
        });
    }

    if !view.held {
        return None;
    }
    let time = &view.restored_from.as_ref()?.time;
    let restore = cluster.restore.as_ref()?;
    let summary = format!("held: the cluster was restored to {time}, and runs no workflows until");
    Some(match restore.is_clone {
        true => kinds::HELD
            .found(format!("{summary} `bristlecone cluster resume`"))
            .command("cluster resume"),
        // A takeover stops the original cluster, so it is not offered as a command to paste.
        false => kinds::HELD.found(format!(
            "{summary} `bristlecone cluster resume --take-over {}`",
            restore.source_cluster_id
        )),
    })
}

fn unfinished_upgrade(view: &ClusterView, status: &ClusterStatusResponse) -> Option<Finding> {
    let versions = view
        .current_members()
        .map(|node| node.version.as_str())
        .filter(|version| !version.is_empty());
    let versions = Vec::from_iter(versions.collect::<BTreeSet<_>>());
    let level = status.cluster.as_ref()?.feature_level;
    let supported = status
        .nodes
        .values()
        .flat_map(|reply| &reply.node)
        .map(|node| node.feature_level_max);
    let lowest = supported.clone().min()?;
    let highest = supported.max()?;
    let found = |state| {
        kinds::UPGRADE
            .found(format!("unfinished upgrade: {state}"))
            .command("cluster upgrade status")
    };
    if versions.len() > 1 {
        return Some(found(format!(
            "the nodes run different versions ({})",
            versions.join(", ")
        )));
    }
    let finding = (highest > level).then(|| found(format!("the cluster is at feature level {level} of {highest}")))?;
    Some(if lowest == highest {
        finding.command("cluster upgrade finalize")
    } else {
        finding
    })
}

/// Warns about the entries of the dynamic configuration that nodes ignore. Each entry is reported once, because nodes
/// usually share their dynamic configuration.
fn ignored_entries(view: &ClusterView, status: &ClusterStatusResponse) -> Vec<Finding> {
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for node in status.nodes.values().flat_map(|reply| &reply.node) {
        for entry in node
            .file_problems
            .iter()
            .flat_map(|files| &files.ignored)
            .filter(|entry| seen.insert(*entry))
        {
            let summary = format!("dynamic configuration of {}: {entry}", view.node_label(node.node_id));
            found.push(kinds::CONFIG_IGNORED.found(summary));
        }
    }
    found
}

fn maintenance(label: &str, node: &NodeView) -> Vec<Finding> {
    let id = node.id;
    let mut found = Vec::new();
    if node.recent_repairs > 0 {
        let count = node.recent_repairs;
        let reason = &node.repair_reason;
        let summary = format!("repairs of {label} in the last 24 hours: {count}; check its disk ({reason})");
        found.push(kinds::RECENT_REPAIRS.found(summary));
    }
    if node.state == "draining" {
        let finding = kinds::DRAINED.found(format!("{label} is drained, so it transfers leadership of its groups"));
        found.push(finding.command(format_args!("cluster undrain {id}")));
    } else if node.state == "leaving" {
        let finding = kinds::LEAVING.found(format!("{label} is leaving the cluster"));
        found.push(finding.command(format_args!("cluster leave {id}")));
    }
    found
}

fn resources(label: &str, node: &NodeStatus) -> Vec<Finding> {
    let mut found = Vec::new();
    // Warn about a low disk only until the node sheds load because of it. From then on, `checks.rs` reports the node as
    // unhealthy.
    let left = node.disk_full_in_seconds.filter(|seconds| *seconds < DISK_LOW_SECONDS);
    if (node.free_bytes < (node.disk_bytes / 10).min(DISK_LOW_BYTES) || left.is_some()) && node.shedding.is_empty() {
        let free = node.free_bytes >> 20;
        let size = node.disk_bytes >> 20;
        let growth = match left.map(|seconds| seconds / 3_600) {
            None => String::new(),
            Some(0..2) => ", and will be full within two hours at its present growth".to_string(),
            Some(hours @ 2..48) => format!(", and will be full in {hours} hours at its present growth"),
            Some(hours) => format!(", and will be full in {} days at its present growth", hours / 24),
        };
        found.push(kinds::DISK_LOW.found(format!(
            "the disk of {label} has only {free} of {size} MiB free{growth}"
        )));
    }
    if node.is_under_memory_pressure {
        let used = node.memory_bytes >> 20;
        let limit = node.memory_limit_bytes >> 20;
        let summary = format!("{label} uses {used} of {limit} MiB of memory, and rejects large requests");
        found.push(kinds::MEMORY_PRESSURE.found(summary));
    }
    if let Some(reason) = &node.audit_failure {
        let summary = format!("{label} cannot write its audit log, so it refuses audited work: {reason}");
        found.push(kinds::AUDIT_LOG.found(summary));
    }
    let offset_us = node.clock_offset_us.unwrap_or(0);
    if offset_us.unsigned_abs() > CLOCK_SKEW_NANOS_MAX.unsigned_abs() / 1_000 {
        let ms = offset_us.unsigned_abs() / 1_000;
        let direction = if offset_us > 0 { "ahead of" } else { "behind" };
        let summary = format!("the clock of {label} is {ms} ms {direction} the other nodes");
        found.push(kinds::CLOCK_SKEW.found(summary).command("doctor"));
    }
    found
}

fn certificates(label: &str, reply: &StatusReply, now: Timestamp) -> impl Iterator<Item = Finding> {
    let served = reply
        .node
        .as_ref()
        .and_then(|node| node.certificate.as_ref())
        .filter(|served| served.expires_soon);
    let served = served.and_then(|served| Some((served.path.as_str(), served.expires?)));
    // Warn only about an external certificate, because a node renews a certificate of the built-in CA by itself.
    let peer = reply
        .peer_tls
        .as_ref()
        .filter(|tls| tls.is_external && tls.certificate_expires_soon);
    let peer = peer.and_then(|tls| Some(("--peer-cert, or one of its issuers,", tls.certificate_expires?)));
    served.into_iter().chain(peer).map(move |(file, expires)| {
        let verb = if expires.seconds < now.seconds {
            "expired"
        } else {
            "expires"
        };
        let time = format_time(expires.seconds);
        kinds::CERTIFICATE.found(format!("the certificate of {label} in {file} {verb} at {time}"))
    })
}
