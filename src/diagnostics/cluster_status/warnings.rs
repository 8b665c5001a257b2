//! Finds the problems that leave the cluster healthy, so that they do not stop a rolling restart. `view.rs` calls it,
//! and `kinds.rs` describes them. The exceptions are two problems of takeovers, which come with those of backups.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_base::node_health::clocks::CLOCK_SKEW_NANOS_MAX;
use bristlecone_base::tls::format_time;
use bristlecone_engine::metadata::hold::{HoldKind, lost_to};
use bristlecone_proto::admin::backup_warning::Kind as BackupKind;
use bristlecone_proto::admin::{BackupWarning, ClusterStatusResponse};
use bristlecone_proto::node::{NodeFault, NodeStatus, PeerTlsStatus};
use bristlecone_proto::record::member::State;

use super::finding::Finding;
use super::node_health::{reports, uptime};
use super::{ClusterView, NodeHealth, NodeView, is_development_server, kinds};

/// For how long a process that follows a crash is reported. This spans the time between the crashes of a crash loop.
pub const CRASH_REPORTED_FOR: Duration = Duration::from_secs(60);
/// A disk is almost full if less than a tenth of it is free, and less than this.
const DISK_FREE_BYTES_MIN: u64 = 50 << 30;
/// A disk is low if it will be full within this time.
const DISK_LOW_SECONDS: u64 = 14 * 24 * 3_600;
/// A larger offset of a clock is reported, so that an operator learns of it before the node gives up leadership.
const CLOCK_OFFSET_US_MAX: u64 = CLOCK_SKEW_NANOS_MAX.unsigned_abs() / 2 / 1_000;
/// A node's certificate that is overdue for renewal becomes an error this long before it expires.
const NODE_CERTIFICATE_SECONDS_MIN: i64 = 6 * 3_600;

/// Returns the problems of the whole cluster, and then those of each node.
pub(super) fn warnings(view: &ClusterView, status: &ClusterStatusResponse) -> Vec<Finding> {
    let mut found = Vec::from_iter(hold(view, status));
    let archival = view.archival_warnings.iter().cloned();
    found.extend(archival.map(|warning| kinds::ARCHIVAL.found(warning).command("archive status")));
    found.extend(archive_storage(status));
    let count = view.quarantined_workflows;
    if count > 0 {
        let summary = format!("quarantined workflows: {count} (see `bristlecone quarantine list`)");
        found.push(kinds::WORKFLOWS_QUARANTINED.found(summary).command("quarantine list"));
    }
    found.extend(status.backup_warnings.iter().map(backup));
    found.extend(missing_backup_schedule(view, status));

    let migrations = status.migration_warnings.iter().cloned();
    found.extend(migrations.map(|warning| kinds::MIGRATION.found(warning).command("migrate status")));
    let late_writes = status.late_write_warnings.iter().cloned();
    found.extend(late_writes.map(|warning| kinds::WRITES_AFTER_CUTOVER.found(warning).command("migrate status")));
    let retentions = status.retention_warnings.iter().cloned();
    found.extend(retentions.map(|warning| kinds::RETENTION_SHORTENED.found(warning)));

    found.extend(view.jobs.iter().filter_map(super::jobs::warning));
    found.extend(unfinished_upgrade(view, status));
    found.extend(ignored_entries(view, status));
    let keys = status.api_key_warnings.iter().cloned();
    found.extend(keys.map(|warning| kinds::API_KEY_EXPIRING.found(warning).command("auth key list")));
    found.extend(super::survival::warnings(view));
    found.extend(super::clocks::warnings(status));

    for node in view.current_members() {
        let own = of_node(&view.node_label(node.id), node, status);
        found.extend(own.into_iter().map(|finding| finding.node(node.id)));
    }
    found
}

fn backup(warning: &BackupWarning) -> Finding {
    let kind = match warning.kind() {
        BackupKind::Overdue => &kinds::BACKUP_OVERDUE,
        BackupKind::Failing | BackupKind::Unspecified => &kinds::BACKUP_FAILING,
        BackupKind::Missing => &kinds::BACKUP_MISSING,
        BackupKind::Gap => &kinds::BACKUP_GAP,
        BackupKind::Damaged => &kinds::BACKUP_DAMAGED,
        BackupKind::Unverified => &kinds::BACKUP_UNVERIFIED,
        BackupKind::Shared => &kinds::BACKUP_SHARED,
        BackupKind::NotDurable => &kinds::BACKUP_NOT_DURABLE,
        BackupKind::NotShared => &kinds::BACKUP_NOT_SHARED,
        BackupKind::KeysDiffer => &kinds::BACKUP_KEYS_DIFFER,
        BackupKind::NotContinued => &kinds::BACKUP_NOT_SCHEDULED,
        BackupKind::TakeoverUnfinished => &kinds::TAKEOVER_UNFINISHED,
        BackupKind::TakeoverCheckFailing => &kinds::TAKEOVER_CHECK_FAILING,
        BackupKind::TakeoverStalled => &kinds::TAKEOVER_STALLED,
        BackupKind::OwnerLogInvalid => &kinds::OWNER_LOG_INVALID,
    };
    kind.found(warning.text.clone()).command("backup status")
}

fn archive_storage(status: &ClusterStatusResponse) -> Option<Finding> {
    status.nodes.iter().find_map(|(node_id, reply)| {
        let problem = &reply.node.as_ref()?.archive_storage_problem;
        let summary = format!("archive not durable: on node {node_id}, {problem}");
        (!problem.is_empty()).then(|| kinds::ARCHIVE_NOT_DURABLE.found(summary))
    })
}

fn missing_backup_schedule(view: &ClusterView, status: &ClusterStatusResponse) -> Option<Finding> {
    let is_scheduled = status.backup.as_ref().is_some_and(|backup| backup.is_scheduled);
    // A restored cluster continues its source's schedule when it is resumed, and reports it if that fails.
    let is_not_continued = |warning: &BackupWarning| warning.kind() == BackupKind::NotContinued;
    if is_scheduled || view.held || status.backup_warnings.iter().any(is_not_continued) {
        return None;
    }
    let is_in_memory = reports(status).all(|report| report.disk_bytes == 0);
    if is_in_memory || is_development_server(status) {
        return None;
    }
    Some(kinds::BACKUP_NOT_SCHEDULED.found("the cluster has no backup schedule".to_string()))
}

fn hold(view: &ClusterView, status: &ClusterStatusResponse) -> Option<Finding> {
    let cluster = status.cluster.as_ref()?;
    match HoldKind::of(cluster)? {
        HoldKind::Operator => {
            let since = cluster.hold?.since.unwrap_or_default();
            let summary = format!("held: an operator stopped all workflows at {since}");
            return Some(kinds::HELD.found(summary).command("cluster resume"));
        }
        HoldKind::Draining | HoldKind::Stopped => {
            let known = cluster.ownership.as_deref()?;
            if known.owner_id != cluster.cluster_id {
                return None;
            }
            return Some(kinds::HELD.found(format!(
                "held: the cluster was told to stop for a takeover at {}. Finish that at the other site with \
                 `bristlecone cluster take-over`, or call it off here with `bristlecone cluster resume`",
                known.stopped_since.unwrap_or_default()
            )));
        }
        HoldKind::Restored => {}
    }

    let time = &view.restored_from.as_ref()?.time;
    let restore = cluster.restore.as_ref()?;
    if let Some(owner_id) = lost_to(cluster) {
        return Some(kinds::HELD.found(format!(
            "held: the cluster was restored to {time}, but cluster {owner_id} owns the workflows. Wipe this cluster, \
             unless you mean to replace that one with `bristlecone cluster take-over`"
        )));
    }
    let summary = format!("held: the cluster was restored to {time}, and runs no workflows until");
    Some(match restore.is_clone {
        true => kinds::HELD
            .found(format!("{summary} `bristlecone cluster resume`"))
            .command("cluster resume"),
        // A takeover stops the original cluster, so it is not offered as a command to paste.
        false => kinds::HELD.found(format!("{summary} `bristlecone cluster take-over`")),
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
        kinds::UPGRADE_UNFINISHED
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
            found.push(kinds::CONFIG_IGNORED.found(summary).node(node.node_id));
        }
    }
    found
}

fn of_node(label: &str, node: &NodeView, status: &ClusterStatusResponse) -> Vec<Finding> {
    let mut found = Vec::from_iter(recent_repairs(label, node));
    found.extend(maintenance(label, node));
    if let Some(reply) = status.nodes.get(&node.id)
        && let Some(report) = &reply.node
    {
        found.extend(recent_crash(label, report));
        found.extend(disk_space(label, report));
        found.extend(resources(label, report));
        found.extend(clock_skew(label, report));
        let now = status.time.unwrap_or_default().seconds;
        found.extend(api_certificates(label, report, now));
        found.extend(
            reply
                .peer_tls
                .as_ref()
                .and_then(|tls| node_certificate(label, tls, now)),
        );
    }
    found
}

fn recent_repairs(label: &str, node: &NodeView) -> Option<Finding> {
    let count = node.recent_repairs;
    if count == 0 {
        return None;
    }
    let reason = &node.repair_reason;
    let summary = format!("repairs of {label} in the last 24 hours: {count}; check its disk ({reason})");
    Some(kinds::RECENT_REPAIRS.found(summary))
}

fn recent_crash(label: &str, node: &NodeStatus) -> Option<Finding> {
    let follows_crash = node.crashed_incarnation > 0 && node.crashed_incarnation == node.incarnation.saturating_sub(1);
    let age = uptime(node).filter(|age| follows_crash && *age < CRASH_REPORTED_FOR)?;
    Some(kinds::NODE_CRASHED.found(format!("{label} restarted after a crash {} s ago", age.as_secs())))
}

fn maintenance(label: &str, node: &NodeView) -> Option<Finding> {
    // The stop is a step of the same maintenance, and is reported in its place.
    if matches!(node.health, NodeHealth::Stopping | NodeHealth::Stopped) {
        return None;
    }
    let id = node.id;
    match node.state {
        State::Draining => {
            let summary = format!("{label} is drained, so it transfers leadership of its groups");
            let finding = kinds::NODE_DRAINED.found(summary);
            Some(finding.command(format_args!("cluster undrain {id}")))
        }
        State::Leaving => {
            let finding = kinds::NODE_LEAVING.found(format!("{label} is leaving the cluster"));
            Some(finding.command(format_args!("cluster leave {id}")))
        }
        State::Unspecified | State::Joining | State::Active | State::Removed => None,
    }
}

/// Returns the worst shortage of a node's disk. It stays while the node sheds load, because shedding comes and goes,
/// and would keep resetting the timer of the alert.
fn disk_space(label: &str, node: &NodeStatus) -> Option<Finding> {
    if node.disk_bytes == 0 {
        return None;
    }
    let free = node.free_bytes >> 20;
    let size = node.disk_bytes >> 20;
    let space = format!("the disk of {label} has only {free} of {size} MiB free");
    let left = node.disk_full_in_seconds.filter(|seconds| *seconds < DISK_LOW_SECONDS);
    let growth = match left.map(|seconds| seconds / 3_600) {
        None => String::new(),
        Some(0..2) => ", and will be full within two hours at its present growth".to_string(),
        Some(hours @ 2..48) => format!(", and will be full in {hours} hours at its present growth"),
        Some(hours) => format!(", and will be full in {} days at its present growth", hours / 24),
    };

    if node.free_bytes < (node.disk_bytes / 10).min(DISK_FREE_BYTES_MIN) {
        Some(kinds::DISK_ALMOST_FULL.found(format!("{space}{growth}")))
    } else if left.is_some() {
        Some(kinds::DISK_LOW.found(format!("{space}{growth}")))
    } else if node.free_bytes < node.data_bytes {
        let data = node.data_bytes >> 20;
        Some(kinds::DISK_HALF_FULL.found(format!("{space}, which is less than its {data} MiB of data")))
    } else {
        None
    }
}

fn resources(label: &str, node: &NodeStatus) -> Vec<Finding> {
    let mut found = Vec::new();
    if node.is_under_memory_pressure {
        let used = node.memory_bytes >> 20;
        let limit = node.memory_limit_bytes >> 20;
        let summary = format!("{label} uses {used} of {limit} MiB of memory, and rejects large requests");
        found.push(kinds::MEMORY_PRESSURE.found(summary));
    }
    if let Some(reason) = &node.audit_failure {
        let summary = format!("{label} cannot write its audit log, so it refuses audited work: {reason}");
        found.push(kinds::AUDIT_LOG_FAILING.found(summary));
    }
    if node.has(NodeFault::Stalled) && !node.has(NodeFault::Slow) && !node.has(NodeFault::DiskHung) {
        let summary = format!("{label} declines leadership, because it was short of CPU or disk time");
        found.push(kinds::NODE_STALLED.found(summary));
    }
    found
}

fn clock_skew(label: &str, node: &NodeStatus) -> Option<Finding> {
    let offset_us = node.clock_offset_us?;
    if offset_us.unsigned_abs() <= CLOCK_OFFSET_US_MAX {
        if !node.has(NodeFault::ClockSkewed) {
            return None;
        }
        // The fault is held for a few seconds after the offset has gone.
        let summary = format!("the clock of {label} differed from the other nodes a moment ago");
        return Some(kinds::CLOCK_SKEW.found(summary));
    }
    let ms = offset_us.unsigned_abs() / 1_000;
    let direction = if offset_us > 0 { "ahead of" } else { "behind" };
    let kind = if node.has(NodeFault::ClockSkewed) {
        &kinds::CLOCK_SKEW
    } else {
        &kinds::CLOCK_DRIFT
    };
    Some(kind.found(format!("the clock of {label} is {ms} ms {direction} the other nodes")))
}

/// Reports the certificates of the ports for clients that expire soon. `now` is in Unix seconds.
fn api_certificates(label: &str, node: &NodeStatus, now: i64) -> Vec<Finding> {
    let mut expiring = Vec::new();
    if let Some(served) = node.certificate.as_ref().filter(|served| served.expires_soon) {
        let subject = format!("the certificate of {label} in {}", served.path);
        expiring.push((subject, served.expires, ""));
    }
    let hint = "; the node's log names it";
    expiring.push((
        format!("{label}: a CA in --tls-client-ca"),
        node.client_ca_expires,
        hint,
    ));
    expiring.push((
        format!("{label}: a client's certificate"),
        node.client_certificate_expires,
        hint,
    ));

    let mut found = Vec::new();
    for (subject, expires, hint) in expiring {
        let Some(expires) = expires else { continue };
        let kind = if expires.seconds < now {
            &kinds::CERTIFICATE_EXPIRED
        } else {
            &kinds::CERTIFICATE
        };
        found.push(kind.found(format!("{subject} {}{hint}", expiry(expires.seconds, now))));
    }
    found
}

fn node_certificate(label: &str, tls: &PeerTlsStatus, now: i64) -> Option<Finding> {
    if !tls.certificate_expires_soon {
        return None;
    }
    let expires = tls.certificate_expires?.seconds;
    let kind = if expires - now < NODE_CERTIFICATE_SECONDS_MIN {
        &kinds::NODE_CERTIFICATE_EXPIRING
    } else if tls.is_external {
        &kinds::CERTIFICATE
    } else {
        // The node renews a certificate of the built-in CA by itself, and still has time for that.
        return None;
    };
    let source = if tls.is_external {
        "in --peer-cert, or one of its issuers,"
    } else {
        "from the built-in CA"
    };
    Some(kind.found(format!("the certificate of {label} {source} {}", expiry(expires, now))))
}

fn expiry(expires: i64, now: i64) -> String {
    let verb = if expires < now { "expired" } else { "expires" };
    format!("{verb} at {}", format_time(expires))
}
