//! The gauges of the archival backlog in the shards that this node leads: the closed runs that are not archived yet.
//! The collector in `metrics/mod.rs` samples them every few seconds.

use bristlecone_base::prometheus::SampledGauges;
use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::shard::Shards;

/// Adds the backlog of every namespace that archives to the current sample. Also increments the namespace's archival
/// counters by 0, so that they are exported before their first use.
pub(super) fn sample(gauges: &mut SampledGauges, shards: &Shards, view: &MetaView) {
    let archiving = view
        .namespaces()
        .filter(|entry| entry.for_machine.archives.any() && !entry.is_deleted());
    let idle = archiving.map(|entry| (entry, 0, 0));
    let backlogs: Vec<_> = shards
        .all()
        .iter()
        .flat_map(|shard| shard.archive_backlogs(view).0)
        .collect();
    let busy = backlogs.iter().filter_map(|backlog| {
        Some((
            view.namespace(&backlog.namespace)?,
            backlog.runs.max(1),
            backlog.oldest_age_ms,
        ))
    });
    for (entry, runs, oldest_age_ms) in idle.chain(busy) {
        gauges.add(&entry.metrics, "archival_backlog_runs", [&[], &[]], runs as f64);
        gauges.max(
            &entry.metrics,
            "archival_oldest_age_seconds",
            [&[], &[]],
            oldest_age_ms as f64 / 1e3,
        );
        for name in [
            "archival_runs",
            "archival_bytes",
            "archival_failures",
            "archival_histories_lost",
        ] {
            entry.metrics.counter(name, &[], &[]).increment(0);
        }
    }
}
