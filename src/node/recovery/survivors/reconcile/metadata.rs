//! Corrects recovered metadata that is from a different moment than the recovered shards. For example, it recreates a
//! namespace that has runs but no record, and raises the feature level to that of the shards.
//!
//! This is a step of `cluster recover`, which builds a backup from the disks of a cluster that has lost its quorum.

use bristlecone_engine::metadata::decide;
use bristlecone_proto::record::Namespace;
use bristlecone_proto::temporal::api::enums::v1::{ArchivalState, NamespaceState};
use bristlecone_proto::time::{duration, nanos, timestamp};
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::{self, Key, META_SLOT, SLOTS};
use bristlecone_storage::state::{BatchBuilder, Direction, Limit, Read};

use super::{Reconciliation, VISIBILITY_TABLE};

/// The retention of a recreated namespace, whose original retention is unknown: 90 days.
const RETENTION_NANOS: i64 = 90 * 86_400 * 1_000_000_000;
/// More than the clocks of the metadata's and a shard's leaders can differ.
const CLOCK_MARGIN_NANOS: i64 = 60 * 1_000_000_000;

impl Reconciliation<'_> {
    /// Raises the cluster's feature level to that of its most advanced shard, which accepts no writes at a lower level.
    pub(super) fn raise_feature_level(&mut self, feature_level: u32) {
        if feature_level > self.meta.cluster.feature_level {
            self.meta.cluster.feature_level = feature_level;
            self.put(META_SLOT, &Key::Cluster, &self.meta.cluster.clone());
        }
    }

    /// Has the visibility indexes built again if some slot may be from before their last build.
    pub(super) fn lower_index_version(&mut self) {
        let Some(built) = self.meta.cluster.index_built.as_ref().map(nanos) else {
            return;
        };
        if self
            .reach
            .range(..SLOTS)
            .any(|(_, reach)| reach.last_write < built.saturating_add(CLOCK_MARGIN_NANOS))
        {
            // Until the indexes are rebuilt, searches may rely only on those that are older than the last build.
            let before_build = self.meta.cluster.index_version.saturating_sub(1);
            self.meta.cluster.index_version = before_build.min(bristlecone_query::INDEX_VERSION_MIN);
            self.meta.cluster.index_built_slots = 0;
            self.put(META_SLOT, &Key::Cluster, &self.meta.cluster.clone());
        }
    }

    /// Creates a namespace for each unknown namespace id that has runs. The runs would be unreachable otherwise.
    pub(super) fn recreate_namespaces(&mut self) -> anyhow::Result<()> {
        for (slot, reach) in self.reach.range(..SLOTS) {
            let mut range = keys::table(*slot, VISIBILITY_TABLE);
            let first_row = Limit { rows: 1, bytes: 0 };
            while let Some((key, _)) = self.rows.page(&range, Direction::Forward, first_row)?.rows.pop() {
                let Ok((_, Key::Visibility { namespace, .. })) = Key::parse(&key) else {
                    break;
                };
                let id = namespace.to_string();
                range.start = keys::visibility(*slot, &id).end;
                if self.meta.namespace_by_id(&id).is_none() {
                    self.recreate_namespace(id, reach.last_write)?;
                }
            }
        }
        Ok(())
    }

    fn recreate_namespace(&mut self, id: String, now: UnixNanos) -> anyhow::Result<()> {
        let name = format!("recovered-{id}");
        let namespace = Namespace {
            id,
            name: name.clone(),
            state: NamespaceState::Registered.into(),
            description: "Its name and settings were lost when the cluster was recovered from surviving disks".into(),
            retention: Some(duration(RETENTION_NANOS)),
            created: Some(timestamp(now)),
            history_archival_state: ArchivalState::Disabled.into(),
            visibility_archival_state: ArchivalState::Disabled.into(),
            ..Namespace::default()
        };
        let mut rows = BatchBuilder::new();
        decide::create_namespace(&mut rows, namespace);
        let rows = rows.finish()?;
        self.rows.apply(&rows)?;
        self.meta = self.meta.after(self.meta.index, &rows)?;
        self.done.namespaces.push(name);
        Ok(())
    }
}
