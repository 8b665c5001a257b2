//! Metrics of a node's memory, disk, files, connections and log.

use super::{Metric, counter, gauge};

const ACCOUNT: &[&str] = &["account"];

pub(super) const METRICS: &[Metric] = &[
    gauge("memory_resident_bytes", "Resident size of the process."),
    gauge("memory_budget_limit_bytes", "The node's memory limit."),
    gauge("memory_budget_pressure", "1 while the resident size is close to the limit."),
    gauge("memory_budget_capacity_bytes", "The account's share of the limit.").by(ACCOUNT),
    gauge("memory_budget_used_bytes", "Memory that is charged to the account.").by(ACCOUNT),
    gauge("memory_budget_peak_bytes", "The most that has been charged to the account.").by(ACCOUNT),
    counter("memory_budget_rejections", "Charges that did not fit.").by(ACCOUNT),
    counter("memory_budget_evictions", "Items that were dropped to make room.").by(ACCOUNT),
    gauge("storage_disk_bytes", "Size of the data directory."),
    gauge("storage_free_bytes", "Free space on the data directory's disk."),
    gauge("process_open_fds", "Open file descriptors."),
    gauge("process_max_fds", "The limit on file descriptors."),
    gauge("file_budget", "File descriptors that are set aside for each use.").by(&["share"]),
    gauge("listener_connections", "Open connections.").by(&["port"]),
    counter("listener_connections_closed", "Connections that the server closed or refused.").by(&["port", "reason"]),
    counter("listener_goaways", "Connections whose client was asked to reconnect.")
        .by(&["reason"])
        .zeroed(&[&["age", "idle", "shutdown"]]),
    counter("listener_accept_errors", "Failed accepts, mostly for lack of file descriptors.").by(&["port"]),
    counter("service_connections_refused", "Connections that were refused for lack of memory."),
    counter("log_lines_dropped", "Log lines that were not written.").by(&["reason"]),
];
