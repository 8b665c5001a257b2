//! Records the progress of the job `indexing`, which builds new visibility indexes for existing runs after an upgrade.
//!
//! The job builds them slot by slot, and reports to the meta group's leader, which calls this module (`decide.rs`).

use bristlecone_proto::node::IndexProgress;
use bristlecone_proto::record::Cluster;
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT, SLOTS};

use super::MetaView;
use crate::put_row::PutRow;

/// Saves the position of the build, and lets searches use the indexes once all slots have them. Ignores a position that
/// is behind the saved position.
pub(super) fn record_progress(view: &MetaView, rows: &mut BatchBuilder, progress: IndexProgress, now: UnixNanos) {
    let cluster = &view.cluster;
    let IndexProgress { version, next_slot } = progress;
    if version <= cluster.index_version || next_slot <= cluster.index_built_slots {
        return;
    }

    let mut cluster = Cluster {
        index_built_slots: next_slot,
        ..cluster.clone()
    };
    if next_slot >= u32::from(SLOTS) {
        cluster.index_version = version;
        cluster.index_built_slots = 0;
        cluster.index_built = Some(timestamp(now));
    }
    rows.put_row(META_SLOT, &Key::Cluster, &cluster);
}
