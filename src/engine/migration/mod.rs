//! The calls with which migrations, exports and restores read and write the shards.
//!
//! The jobs that make these calls are in `src/migrate`. The calls are in the engine because any node may have to serve
//! them.

mod dirty_markers;
mod export_scan;
mod import;

pub use export_scan::{BATCH_JOB_TYPE, RUNS_PER_SLOT};
pub use import::{RunImport, into_batches};

use crate::routing::{LocalStore, Router};

/// Scans all shards for a namespace's dirty markers, or for the runs and blockers of its export. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MigrationScanner {
    router: Router,
    store: LocalStore,
}

impl MigrationScanner {
    /// Creates a scanner that reads the shards led by this node from `store`.
    pub fn new(router: Router, store: LocalStore) -> Self {
        Self { router, store }
    }
}
