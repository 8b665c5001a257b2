//! Reads this node's state store without going through a shard's actor.

use std::sync::Arc;

use bristlecone_base::node_health::ReadFailures;
use bristlecone_proto::entity::Rejection;
use bristlecone_runtime::Tasks;
use bristlecone_storage::state::{Error, StateStore};

use super::errors::unavailable;
use crate::shard::EventReader;

/// Read access to this node's state store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LocalStore {
    store: Arc<dyn StateStore>,
    tasks: Tasks,
    failures: ReadFailures,
}

impl LocalStore {
    /// Creates a reader that runs on the blocking threads of `tasks` and reports errors to `failures`.
    pub fn new(store: Arc<dyn StateStore>, tasks: Tasks, failures: ReadFailures) -> Self {
        Self { store, tasks, failures }
    }

    /// Runs `read` on a blocking thread.
    pub async fn read<T: Send + 'static>(&self, read: impl FnOnce(&dyn StateStore) -> T + Send + 'static) -> T {
        let store = Arc::clone(&self.store);
        self.tasks.blocking(move || read(&*store)).await
    }

    pub(super) fn event_reader(&self) -> EventReader {
        EventReader {
            store: Arc::clone(&self.store),
            tasks: self.tasks.clone(),
        }
    }

    /// Reports a failed read, which stops the node if a file is corrupt. Returns the error to send to the caller, who
    /// can retry once another node leads the shard.
    pub fn read_failed(&self, error: &Error) -> Rejection {
        self.failures.report(error);
        unavailable(&error.to_string())
    }
}
