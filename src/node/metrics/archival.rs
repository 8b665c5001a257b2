//! The gauges of the archival backlog in the shards that this node leads.

use std::collections::BTreeMap;

use bristlecone_proto::node::ArchiveBacklog;
use metrics::{counter, gauge};

use crate::metadata::MetaView;
use crate::shard::Shards;

/// Publishes the backlog of every namespace that archives.
#[derive(Debug, Default)]
pub(super) struct ArchivalGauges {
    /// The backlog that was last published, by namespace name.
    published: BTreeMap<String, ArchiveBacklog>,
}

impl ArchivalGauges {
    pub(super) fn publish(&mut self, shards: &Shards, view: &MetaView) {
        // A series outlives its namespace's name, so reset those that had a backlog.
        let had_backlog = std::mem::take(&mut self.published).into_iter().filter(|(_, backlog)| backlog.runs > 0);
        let archiving = view.namespaces().filter(|entry| entry.for_machine.archives.any());
        let names = had_backlog.map(|(name, _)| name).chain(archiving.map(|entry| entry.record.name.clone()));
        self.published = names.map(|name| (name, ArchiveBacklog::default())).collect();
        for backlog in shards.all().iter().flat_map(|shard| shard.archive_backlogs(view).0) {
            let total = self.published.entry(backlog.namespace).or_default();
            total.runs += backlog.runs.max(1);
            total.oldest_age_ms = total.oldest_age_ms.max(backlog.oldest_age_ms);
        }
        for (name, total) in &self.published {
            gauge!("archival_backlog_runs", "namespace" => name.clone()).set(total.runs as f64);
            gauge!("archival_oldest_age_seconds", "namespace" => name.clone()).set(total.oldest_age_ms as f64 / 1e3);
            for metric in ["archival_runs", "archival_bytes", "archival_failures"] {
                counter!(metric, "namespace" => name.clone()).increment(0);
            }
        }
    }
}
