//! `doctor`'s checks of one node or machine: its disk, resource limits, certificates and security settings.

use bristlecone_base::listen::{OPEN_FILES_ADVISED, OPEN_FILES_MIN};
use bristlecone_base::node_health::free_min;
use bristlecone_base::tls::{CertificateInfo, format_time};
use bristlecone_proto::diagnostics::certificate::Purpose;
use bristlecone_proto::diagnostics::{Certificate, Disk, Measurements, Memory, OpenFiles, Protection, SyncProbe};
use bristlecone_storage::vfs::Space;

use super::report::{Check, Status, milliseconds};
use crate::cluster::view::{period, size};

/// A slower median sync is a warning. An SSD syncs within a few milliseconds, even as a cloud's network volume. A
/// spinning disk needs about 10 ms.
const SYNC_WARNING_US: u64 = 20_000;
const SYNC_FAILURE_US: u64 = 500_000;
const FREE_SPACE_WARNING_PERCENT: u64 = 10;
const OPEN_FILES_WARNING_PERCENT: u64 = 80;
/// A process that uses this share of its limit on open files, or of its control group's memory, is about to fail.
const EXHAUSTED_PERCENT: u64 = 95;

/// Checks a node of a running cluster. It lists only the sound certificates, because the cluster's problems decide
/// whether one that expires soon is a warning or an error.
pub(super) fn of_running_node(measured: &Measurements, is_development: bool) -> Vec<Check> {
    let mut checks = of_any_node(measured, is_development);
    let judged = certificates(&measured.certificates, measured.now.unwrap_or_default().seconds);
    checks.extend(judged.into_iter().filter(|check| check.status == Status::Ok));
    checks
}

/// Checks a node that has not started. That includes its disk space and all of its certificates, which a running node
/// would report among the cluster's problems.
pub(super) fn of_stopped_node(measured: &Measurements) -> Vec<Check> {
    let mut checks = of_any_node(measured, false);
    checks.extend(measured.disk.as_ref().map(disk_space));
    checks.extend(certificates(
        &measured.certificates,
        measured.now.unwrap_or_default().seconds,
    ));
    checks
}

/// Runs the checks that apply to a node of a running cluster, and to one that has not started.
fn of_any_node(measured: &Measurements, is_development: bool) -> Vec<Check> {
    let mut checks = match &measured.disk {
        Some(disk) => vec![fsync(&disk.sync.clone().unwrap_or_default()), file_system(disk)],
        None => ["fsync", "file-system"]
            .map(|name| Check::skipped(name, "the data is in memory"))
            .into(),
    };
    checks.extend(measured.disk.as_ref().and_then(|disk| disk.mode).map(permissions));
    checks.extend(measured.open_files.map(open_files));
    checks.extend(measured.memory.map(|sizes| memory(sizes, is_development)));
    checks.extend(
        measured
            .protection
            .map(|turned_on| protection(turned_on, is_development)),
    );
    checks
}

pub(super) fn fsync(probe: &SyncProbe) -> Check {
    const SLOW: &str = "Every commit waits for a sync. Use an SSD, check the volume's IOPS limit, and move other busy \
                        programs off the disk.";
    let threshold = format!(
        "median within {}; fails above {}",
        milliseconds(SYNC_WARNING_US),
        milliseconds(SYNC_FAILURE_US)
    );
    let check = |measured: String| Check::new("fsync", measured, threshold);
    if let Some(stuck_ms) = probe.stuck_ms {
        let remedy = "The disk hangs or is overloaded. Check the kernel's log, and the server of a network volume.";
        return check(format!("not finished after {stuck_ms}ms")).raise(Status::Failed, remedy);
    }
    let mut latencies = probe.latencies_us.clone();
    latencies.sort_unstable();
    let Some((median, slowest)) = latencies.get(latencies.len() / 2).zip(latencies.last()) else {
        let remedy = "Check the directory's permissions, the free space, and the kernel's log for disk errors.";
        return check(format!("cannot write: {}", probe.error)).raise(Status::Failed, remedy);
    };
    check(format!(
        "median {}, slowest {} of {}",
        milliseconds(*median),
        milliseconds(*slowest),
        latencies.len()
    ))
    .warn_if(*median > SYNC_WARNING_US, SLOW)
    .fail_if(*median > SYNC_FAILURE_US, SLOW)
}

pub(super) fn disk_space(disk: &Disk) -> Check {
    const REMEDY: &str = "Enlarge the volume, or shorten the retention of namespaces.";
    let free = disk.free_bytes;
    let total = disk.total_bytes;
    if total == 0 {
        return Check::skipped("disk-space", "the size is unknown");
    }
    let needed = free_min(Space { free, total });
    let threshold = format!("{FREE_SPACE_WARNING_PERCENT}% free; fails below {}", size(needed));
    Check::new(
        "disk-space",
        format!("{} of {} free", size(free), size(total)),
        threshold,
    )
    .warn_if(free < share(total, FREE_SPACE_WARNING_PERCENT), REMEDY)
    .fail_if(
        free < needed,
        &format!("A node with so little space rejects new workflows. {REMEDY}"),
    )
}

pub(super) fn file_system(disk: &Disk) -> Check {
    let check = Check::new("file-system", &disk.file_system, "local and persistent");
    if !disk.impermanence.is_empty() {
        return check.raise(Status::Warning, &format!("The data directory {}.", disk.impermanence));
    }
    let risk = match disk.file_system.as_str() {
        "" => return Check::skipped("file-system", "the type is unknown"),
        "nfs" | "smb" | "ceph" | "9p" | "fuse" => Some("This file system may not honor syncs and locks."),
        _ => None,
    };
    let remedy = format!(
        "{} Put --data-dir on a block device with ext4 or xfs.",
        risk.unwrap_or_default()
    );
    check.warn_if(risk.is_some(), &remedy)
}

pub(super) fn permissions(mode: u32) -> Check {
    let remedy = "Other users of this machine may be able to read all payloads. Run `chmod -R go-rwx` on --data-dir.";
    Check::new("permissions", format!("mode {mode:03o}"), "only the owner has access")
        .warn_if(mode & 0o077 != 0, remedy)
}

pub(super) fn open_files(OpenFiles { limit, used }: OpenFiles) -> Check {
    const REMEDY: &str = "Raise the hard limit (ulimit -n, or LimitNOFILE in systemd), and restart the node.";
    let measured = format!("limit {limit}") + &used.map_or_default(|used| format!(", {used} in use"));
    let uses = |percent| used > Some(share(limit, percent));
    Check::new(
        "open-files",
        measured,
        format!("limit of {OPEN_FILES_ADVISED}, within {OPEN_FILES_WARNING_PERCENT}% in use"),
    )
    .warn_if(
        limit < OPEN_FILES_ADVISED as u64 || uses(OPEN_FILES_WARNING_PERCENT),
        REMEDY,
    )
    .fail_if(limit < OPEN_FILES_MIN as u64 || uses(EXHAUSTED_PERCENT), REMEDY)
}

pub(super) fn memory(
    Memory {
        limit,
        cgroup_limit,
        physical,
        resident,
    }: Memory,
    is_development: bool,
) -> Check {
    const REMEDY: &str =
        "The kernel may kill the node. Provide more memory, or restart it with a lower --memory-limit.";
    let (owner, available) = cgroup_limit.map_or(("machine", physical), |bytes| ("cgroup", bytes));
    if available == 0 {
        return Check::skipped("memory", "the machine's memory is unknown");
    }
    let mut measured = format!("limit {}, {owner} {}", size(limit), size(available));
    measured.extend((resident > 0).then(|| format!(", {} in use", size(resident))));
    // A development server has a fixed limit, and seldom reaches it, so exceeding the control group's limit is only a
    // warning there.
    let is_enforced = cgroup_limit.is_some() && !is_development;
    Check::new("memory", measured, format!("limit within the {owner}'s"))
        .warn_if(limit > available, REMEDY)
        .fail_if(
            is_enforced && (limit > available || resident > share(available, EXHAUSTED_PERCENT)),
            REMEDY,
        )
}

/// Returns one check for each purpose that has certificates. `now` is the node's time, in Unix seconds.
pub(super) fn certificates(certificates: &[Certificate], now: i64) -> Vec<Check> {
    let purposes = [
        (
            Purpose::Api,
            "api-certificate",
            "Renew the certificate in --tls-cert or --tls-dir.",
        ),
        (
            Purpose::ClientCa,
            "client-ca",
            "Replace the CA in --tls-client-ca or --tls-dir.",
        ),
        (Purpose::Node, "node-certificate", "Renew --peer-cert."),
        (Purpose::NodeCa, "node-ca", "Replace the CA in --peer-ca."),
    ];
    let of_purpose = |(purpose, name, remedy): (Purpose, &'static str, &str)| {
        let own = certificates
            .iter()
            .filter(|certificate| certificate.purpose() == purpose);
        let checks: Vec<_> = own
            .map(|certificate| (validity(name, certificate, now, remedy), certificate))
            .collect();
        // All certificates of a chain are needed, but of several CAs one may be enough. So an invalid CA is only a
        // warning if another CA is valid.
        let has_valid_ca = matches!(purpose, Purpose::ClientCa | Purpose::NodeCa)
            && checks.iter().any(|(check, _)| check.status != Status::Failed);
        let expiry = |certificate: &Certificate| certificate.not_after.unwrap_or_default().seconds;
        let (worst, _) = checks
            .into_iter()
            .max_by_key(|(check, certificate)| (check.status, -expiry(certificate)))?;
        Some(if has_valid_ca {
            Check {
                status: worst.status.min(Status::Warning),
                ..worst
            }
        } else {
            worst
        })
    };
    purposes.into_iter().filter_map(of_purpose).collect()
}

fn validity(name: &'static str, certificate: &Certificate, now: i64, remedy: &str) -> Check {
    let [not_before, not_after] =
        [certificate.not_before, certificate.not_after].map(|time| time.unwrap_or_default().seconds);
    let measured = match now {
        now if now < not_before => format!("not valid until {}", format_time(not_before)),
        now if now > not_after => format!("expired at {}", format_time(not_after)),
        now => format!("expires in {}, at {}", period(not_after - now), format_time(not_after)),
    };
    let expires_soon = CertificateInfo {
        not_before,
        not_after,
        ..CertificateInfo::default()
    }
    .expires_soon(now);
    let threshold = if certificate.renews_itself {
        "valid; renewed automatically"
    } else {
        "30d or 20% of its life left"
    };
    Check::new(name, measured, threshold)
        .warn_if(expires_soon, remedy)
        .fail_if(now > not_after, remedy)
        .fail_if(
            now < not_before,
            "Check the clocks of the node and of the certificate's issuer.",
        )
}

pub(super) fn protection(turned_on: Protection, is_development: bool) -> Check {
    let parts = [
        ("TLS", turned_on.api_tls, turned_on.is_api_exposed),
        ("authorization", turned_on.authorization, turned_on.is_api_exposed),
        ("node TLS", turned_on.node_tls, turned_on.is_internal_exposed),
    ];
    let missing = parts.iter().filter(|(_, is_on, _)| !is_on);
    let is_exposed = missing.clone().any(|(.., is_exposed)| *is_exposed);
    let missing: Vec<String> = missing.map(|(name, ..)| format!("no {name}")).collect();
    let measured = match (missing.is_empty(), is_exposed) {
        (true, _) => "all on".to_string(),
        (false, true) => format!("{}; open to other machines", missing.join(", ")),
        (false, false) if is_development => return Check::skipped("security", "a development server on loopback"),
        (false, false) => format!("{}; loopback only", missing.join(", ")),
    };
    Check::new("security", measured, "TLS, authorization and node TLS").warn_if(
        !missing.is_empty(),
        "--secrets-dir turns on TLS, authorization and node TLS, and creates their files; see docs/operate/tls.md.",
    )
}

fn share(total: u64, percent: u64) -> u64 {
    total.saturating_mul(percent) / 100
}
