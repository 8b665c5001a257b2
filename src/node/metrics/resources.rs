//! Samples the metrics of the process, the Raft log and the state store, for the collector in `metrics/mod.rs`.

use bristlecone_base::platform;
use bristlecone_storage::log::Log;
use bristlecone_storage::state::StateStore;
use metrics::{counter, gauge};

use crate::{COMMIT, VERSION};

/// Publishes the version and the standard metrics of a process. Reads `/proc`, so it may block.
pub(super) fn publish_process() {
    gauge!("bristlecone_build_info", "commit" => COMMIT, "version" => VERSION).set(1);
    let Some(usage) = platform::usage() else { return };
    gauge!("process_cpu_seconds_total").set(usage.cpu);
    gauge!("process_resident_memory_bytes").set(platform::resident_bytes() as f64);
    gauge!("process_virtual_memory_bytes").set(usage.virtual_bytes as f64);
    gauge!("process_threads").set(usage.threads as f64);
    if let Some(started) = platform::start_time() {
        gauge!("process_start_time_seconds").set(started);
    }
}

/// Publishes the sizes and the background work of the log and the store. May block on RocksDB's mutex.
pub(super) fn publish_storage(log: &Log, store: &dyn StateStore) {
    let stats = log.stats();
    gauge!("wal_disk_bytes").set(stats.disk_bytes as f64);
    gauge!("wal_queued_bytes").set(stats.queued_bytes as f64);
    // A store that has failed is about to stop the node, so the error needs no report here.
    let (Ok(usage), Ok(activity)) = (store.usage(), store.activity()) else {
        return;
    };
    gauge!("storage_memtable_bytes").set(usage.unflushed as f64);
    gauge!("storage_block_cache_bytes").set(usage.cache as f64);
    gauge!("storage_level0_files").set(activity.level0_files as f64);
    gauge!("storage_compaction_pending_bytes").set(activity.compaction_pending_bytes as f64);
    gauge!("storage_write_stalled").set(u8::from(activity.is_stalled));
    gauge!("storage_write_stall_seconds_total").set(activity.stalled);
    counter!("storage_flushed_bytes").absolute(activity.flushed_bytes);
    counter!("storage_compacted_bytes").absolute(activity.compacted_bytes);
    gauge!("storage_write_pressure").set(f64::from(store.pressure()) / 100.0);
    counter!("storage_read_rows").absolute(activity.read_rows);
    counter!("storage_read_bytes").absolute(activity.read_bytes);
    counter!("storage_block_cache_hits").absolute(activity.cache_hits);
    counter!("storage_block_cache_misses").absolute(activity.cache_misses);
}
