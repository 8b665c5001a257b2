//! Metrics of a node's memory, disk, files, connections and log.

use super::Buckets::{FineSeconds, Seconds};
use super::{Metric, counter, fractional_counter, gauge, histogram};

const ACCOUNT: &[&str] = &["account"];
const QUEUE: &[&str] = &["queue"];

pub(super) const METRICS: &[Metric] = &[
    gauge("memory_resident_bytes", "Resident size of the process.").unstable(),
    gauge("memory_budget_limit_bytes", "The node's memory limit."),
    gauge(
        "memory_budget_pressure",
        "1 while the resident size is close to the limit.",
    ),
    gauge("memory_budget_capacity_bytes", "The account's share of the limit.")
        .by(ACCOUNT)
        .unstable(),
    gauge("memory_budget_used_bytes", "Memory that is charged to the account.")
        .by(ACCOUNT)
        .unstable(),
    gauge(
        "memory_budget_peak_bytes",
        "The most that has been charged to the account.",
    )
    .by(ACCOUNT)
    .unstable(),
    counter(
        "memory_budget_rejections",
        "Requests for memory that the account rejected.",
    )
    .by(ACCOUNT)
    .unstable(),
    counter("memory_budget_evictions", "Items that were dropped to make room.")
        .by(ACCOUNT)
        .on_first_use()
        .unstable(),
    counter(
        "fair_queue_waits",
        "Requests that had to wait for a resource that tenants share.",
    )
    .by(QUEUE)
    .on_first_use()
    .unstable(),
    counter(
        "fair_queue_rejections",
        "Requests that were rejected because too many were waiting for such a resource.",
    )
    .by(QUEUE)
    .on_first_use()
    .unstable(),
    gauge(
        "storage_disk_bytes",
        "Size of the state store's files. `wal_disk_bytes` has the size of the Raft log.",
    ),
    gauge("storage_free_bytes", "Free space on the data directory's disk."),
    gauge(
        "storage_capacity_bytes",
        "Size of the data directory's disk. 0 for an in-memory server.",
    ),
    gauge(
        "storage_memtable_bytes",
        "Memory that holds rows which RocksDB has not flushed yet.",
    )
    .unstable(),
    histogram(
        "storage_flush_latency",
        Seconds,
        "Seconds per flush that the node requested, mostly to trim its log.",
    )
    .unstable(),
    gauge(
        "storage_scrub_progress",
        "Share of the store that the current scrub has verified. 1 between scrubs.",
    )
    .on_first_use()
    .unstable(),
    gauge(
        "storage_erasure_age_seconds",
        "Seconds since the last finished erasure began. Rows deleted before then have left the store's data files.",
    )
    .on_first_use(),
    counter("storage_flushed_bytes", "Bytes that flushes wrote.").unstable(),
    counter("storage_compacted_bytes", "Bytes that compactions wrote.").unstable(),
    gauge(
        "storage_compaction_pending_bytes",
        "Estimated bytes that compactions still have to rewrite.",
    )
    .unstable(),
    gauge(
        "storage_level0_files",
        "Files in level 0. Under load, up to 32 are normal. Writes are slowed at 64.",
    )
    .unstable(),
    gauge(
        "storage_write_pressure",
        "Above 0, compactions are behind and workflow starts are slowed. At 1, all writes are slowed.",
    )
    .unstable(),
    counter(
        "storage_starts_slowed",
        "Starts that waited or were rejected because compactions were behind.",
    )
    .on_first_use()
    .unstable(),
    gauge(
        "storage_write_stalled",
        "1 while RocksDB slows or stops writes, until flushes and compactions catch up.",
    ),
    fractional_counter(
        "storage_write_stall_seconds_total",
        "Seconds for which RocksDB has slowed or stopped writes.",
    ),
    counter(
        "storage_read_rows",
        "Rows that reads looked up or scanned in RocksDB, including deleted ones.",
    )
    .unstable(),
    counter("storage_read_bytes", "Bytes that reads from RocksDB returned.").unstable(),
    gauge("storage_block_cache_bytes", "Size of RocksDB's block cache.").unstable(),
    counter(
        "storage_block_cache_hits",
        "Lookups that found their block in RocksDB's block cache.",
    )
    .unstable(),
    counter(
        "storage_block_cache_misses",
        "Lookups that did not find their block in RocksDB's block cache.",
    )
    .unstable(),
    histogram(
        "wal_fsync_latency",
        FineSeconds,
        "Seconds to write and sync one batch of the Raft log.",
    ),
    counter("wal_written_bytes", "Bytes that were written to the Raft log."),
    gauge("wal_queued_bytes", "Bytes that wait to be written to the Raft log.").unstable(),
    gauge(
        "wal_disk_bytes",
        "Size of the Raft log's files, including spare segments.",
    ),
    fractional_counter("process_cpu_seconds_total", "User and system CPU time."),
    counter(
        "stage_cpu_nanoseconds",
        "CPU time of the tasks and locks that cannot use more than one core, if `BRISTLECONE_STAGE_CPU` is 1.",
    )
    .by(&["stage"])
    .on_first_use()
    .unstable(),
    gauge(
        "process_resident_memory_bytes",
        "The standard name of `memory_resident_bytes`.",
    ),
    gauge("process_virtual_memory_bytes", "Size of the process's address space."),
    gauge("process_threads", "Threads of the process."),
    gauge("process_start_time_seconds", "When the process started, in Unix time."),
    gauge("process_open_fds", "Open file descriptors."),
    gauge("process_max_fds", "The limit on file descriptors."),
    gauge("file_budget", "File descriptors that are set aside for each use.")
        .by(&["share"])
        .unstable(),
    gauge("listener_connections", "Open connections.").by(&["port"]),
    counter(
        "listener_connections_closed",
        "Connections that the server closed or refused.",
    )
    .by(&["port", "reason"])
    .on_first_use(),
    counter("listener_goaways", "Connections whose client was asked to reconnect.")
        .by(&["reason"])
        .zeroed(&[&["age", "idle", "shutdown", "unready"]])
        .unstable(),
    counter(
        "listener_accept_errors",
        "Connections that could not be accepted, usually because file descriptors ran out.",
    )
    .by(&["port"])
    .on_first_use(),
    counter(
        "service_connections_refused",
        "Connections that were refused because the node was short of memory.",
    ),
    counter(
        "metric_label_overflows",
        "Times that a label became `__other__` because its series did not fit.",
    ),
    counter("log_lines_dropped", "Log lines that were not written.").by(&["reason"]),
];
