//! Metrics of backups, archival, object stores and self-repair.

use super::Buckets::Seconds;
use super::{Metric, counter, gauge, histogram};

const NAMESPACE: &[&str] = &["namespace"];
const STORE: &[&str] = &["operation", "scheme"];

pub(super) const METRICS: &[Metric] = &[
    gauge(
        "backup_point_age_seconds",
        "How many seconds of recent writes a restore could lose now. 0 before the first backup.",
    ),
    gauge(
        "backup_verification_age_seconds",
        "Time since the last verification finished. 0 before the first.",
    ),
    counter("backup_points", "Restore points that were stored."),
    counter(
        "owner_log_entries",
        "Entries that this node has appended to the owner log.",
    )
    .by(&["kind"])
    .zeroed(&[&["stop", "run"]])
    .unstable(),
    counter("backup_gaps", "Interruptions of continuous backup."),
    counter(
        "backup_failures",
        "Failed attempts at a step of a backup. A few are normal during an election.",
    )
    .by(&["step"])
    .zeroed(&[&["point", "log", "check", "base", "access", "verify", "prune"]]),
    histogram(
        "backup_pause_seconds",
        Seconds,
        "Seconds for which taking a restore point paused this node's writes.",
    )
    .unstable(),
    gauge(
        "backup_unshipped_bytes",
        "Size of the log that this node keeps for the backup.",
    )
    .unstable(),
    counter("backup_stored_bytes", "Bytes that this node uploaded.")
        .by(&["kind"])
        .zeroed(&[&["log", "base"]]),
    gauge(
        "archival_backlog_runs",
        "Runs that are due to be archived. Sum over all nodes.",
    )
    .by(NAMESPACE),
    gauge(
        "archival_oldest_age_seconds",
        "How long the oldest run in `archival_backlog_runs` has been waiting.",
    )
    .by(NAMESPACE),
    counter(
        "retention_runs_expired",
        "Runs that were found past their retention, to be archived or purged.",
    )
    .by(NAMESPACE)
    .on_first_use(),
    gauge(
        "retention_grace_seconds",
        "Time left until a shortened retention deletes runs. Absent if none is pending.",
    )
    .by(NAMESPACE)
    .on_first_use(),
    counter("archival_runs", "Runs that were archived.").by(NAMESPACE),
    counter("archival_bytes", "Bytes that were uploaded to archives.").by(NAMESPACE),
    counter(
        "archival_histories_lost",
        "Archived histories that were missing or unreadable when their runs expired.",
    )
    .by(NAMESPACE),
    counter("archival_failures", "Batches in which a run could not be archived.").by(NAMESPACE),
    counter("archive_reads", "Calls that read an archive.")
        .by(&["operation", "outcome"])
        .zeroed(&[
            &["history", "list"],
            &["ok", "not_found", "unavailable", "corrupt", "rejected"],
        ]),
    counter(
        "migration_proxy_calls",
        "Calls for namespaces that are being migrated. The `event` is `forwarded` for each call to Temporal, `queued` \
         if a call waited for a cutover, and `repeated` if the cutover happened before Temporal responded, so that \
         the call ran again here.",
    )
    .by(&["event"])
    .on_first_use()
    .unstable(),
    gauge("migration_runs", "Runs that a migration or an export has to copy.")
        .by(NAMESPACE)
        .on_first_use(),
    gauge(
        "migration_runs_copied",
        "Runs that a migration or an export has copied.",
    )
    .by(NAMESPACE)
    .on_first_use(),
    gauge(
        "migration_backlog",
        "Workflow ids and schedules that wait to be copied.",
    )
    .by(NAMESPACE)
    .on_first_use(),
    gauge(
        "migration_paused",
        "1 while a migration or an export makes the namespace's calls wait.",
    )
    .by(NAMESPACE)
    .on_first_use(),
    counter(
        "object_store_requests",
        "Calls to object stores, each counted once however often it was tried. The outcome is `ok`, `not_found`, \
         `unavailable`, `denied` or `invalid`.",
    )
    .by(&["operation", "outcome", "scheme"]),
    histogram(
        "object_store_latency",
        Seconds,
        "Seconds per call to an object store, including retries.",
    )
    .by(STORE),
    counter(
        "object_store_bytes",
        "Bytes that were written to and read from object stores.",
    )
    .by(STORE),
    gauge("repair_in_progress", "1 while this node is rebuilding its store."),
    counter(
        "replica_check_differences",
        "Differences between replicas that this node found.",
    )
    .by(&["outcome"])
    .zeroed(&[&["repair", "dispute"]]),
    counter(
        "replica_check_bytes",
        "Bytes of rows that this node has compared between replicas.",
    )
    .unstable(),
    counter(
        "replica_check_skipped",
        "Replicas that were left out of a comparison, and failed comparisons.",
    )
    .unstable(),
];
