//! The actor's handles for the metrics that it records for each message.

use bristlecone_base::prometheus::Operation;
use metrics::{Counter, counter};

/// The handles are looked up once per epoch, and not for each message.
#[derive(Debug)]
pub(super) struct Meters {
    pub cache_requests: Counter,
    pub cache_misses: Counter,
    pub commits_delayed: Counter,
    pub tasks_without_barrier: Counter,
    pub wakes: Operation,
    /// The number of messages decided in the current batch, in the lower and in the upper half of the shard's slots.
    /// The shard's status reports the ratio, which shows whether a split would divide the load.
    pub decisions: [u32; 2],
}

impl Meters {
    pub fn new() -> Self {
        let cache = [
            ("cache_type", "mutablestate"),
            ("operation", "HistoryCacheGetOrCreate"),
            ("service_name", "history"),
        ];
        Self {
            cache_requests: counter!("cache_requests", &cache),
            cache_misses: counter!("cache_miss", &cache),
            commits_delayed: counter!("shard_commits_delayed"),
            tasks_without_barrier: counter!("shard_tasks_without_barrier"),
            wakes: Operation::task("TimerActiveTaskWake"),
            decisions: [0; 2],
        }
    }
}
