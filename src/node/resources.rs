//! Releases a node's tasks, ports, store and directory lock, so that the process can start another node, or exit.
//!
//! The supervisor (`server/supervisor.rs`) creates one [`Resources`] for each start of the node.
//!
//! # Contract
//! Many tasks and threads share the store and the file system, and the last to finish would close them at some later
//! time. So [`Resources`] keeps a reference of its own, waits until no other reference is left, and then closes the
//! store and the file system itself. The data directory is unlocked last, when nothing can write to it any more.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::in_flight::wait_until;
use bristlecone_base::node_health::Health;
use bristlecone_runtime::Tasks;
use bristlecone_storage::state::StateStore;
use bristlecone_storage::vfs::{DirLock, Vfs};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{Env, NodeConfig};

/// How long the release waits for work that cannot be aborted, such as a write to a slow disk.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The tasks and the storage of one node, from before its start until after its end.
#[derive(Debug)]
pub struct Resources {
    tasks: Tasks,
    health: Arc<Health>,
    /// Shared with the thread that opens the storage, which continues if the start is abandoned.
    storage: Arc<Mutex<Option<Storage>>>,
}

/// The fields are dropped in this order.
#[derive(Debug)]
struct Storage {
    state: Arc<dyn StateStore>,
    vfs: Arc<dyn Vfs>,
    lock: Option<Arc<dyn DirLock>>,
}

impl Default for Resources {
    fn default() -> Self {
        Self {
            tasks: Tasks::threaded(),
            health: Arc::default(),
            storage: Arc::default(),
        }
    }
}

impl Resources {
    /// Aborts the node's tasks, which closes its ports, then closes its store and unlocks its data directory. The
    /// [`Node`](crate::Node) must have been dropped. Returns `false` if that takes too long; the directory then stays
    /// locked.
    pub async fn release(self) -> bool {
        self.release_within(RELEASE_TIMEOUT).await
    }

    /// Like [`Resources::release`], with another time limit.
    pub async fn release_within(self, time: Duration) -> bool {
        let is_unused =
            || Arc::strong_count(&self.storage) == 1 && self.storage.lock().as_ref().is_none_or(Storage::is_unshared);
        let close = async {
            self.tasks.stop();
            wait_until(|| self.tasks.are_finished() && is_unused()).await;
            let storage = self.storage.lock().take();
            self.tasks.blocking(move || drop(storage)).await;
        };
        let released = timeout(time, close).await.is_ok();
        if !released {
            // Something may still write to the directory, so no other node may lock it.
            std::mem::forget(self.storage);
        }
        released
    }

    /// Returns the node's health, which says what a start is waiting for.
    pub fn health(&self) -> Arc<Health> {
        Arc::clone(&self.health)
    }

    pub(super) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// Opens the storage in the directory that `lock` guards, on a blocking thread, and returns the node's environment.
    pub(super) async fn open(&self, config: &NodeConfig, lock: Option<Arc<dyn DirLock>>) -> anyhow::Result<Env> {
        let config = config.clone();
        let tasks = self.tasks.clone();
        let storage = Arc::clone(&self.storage);
        let open = move || {
            let env = Env::open(&config, lock.clone(), tasks)?;
            *storage.lock() = Some(Storage {
                state: Arc::clone(&env.state),
                vfs: Arc::clone(&env.vfs),
                lock,
            });
            Ok(env)
        };
        self.tasks.blocking(open).await
    }
}

impl Storage {
    fn is_unshared(&self) -> bool {
        Arc::strong_count(&self.state) == 1
            && Arc::strong_count(&self.vfs) == 1
            && self.lock.as_ref().is_none_or(|lock| Arc::strong_count(lock) == 1)
    }
}
