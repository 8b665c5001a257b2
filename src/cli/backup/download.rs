//! Downloads the rows of Raft groups from a backup into a temporary store, from which `cluster recover` and
//! `workflow restore` read them.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use bristlecone_backup::{GroupPlan, PointRef, Progress, Repository, RestorePlan};
use bristlecone_node::SystemEntropy;
use bristlecone_node::recovery::restore::Loader;
use bristlecone_runtime::{Entropy, Tasks};
use bristlecone_storage::state::StateStore;
use bristlecone_storage::vfs::{RealVfs, Vfs};

use super::open_store;
use crate::output;

const OTHER_POINT: &str = "`bristlecone backup verify --all` finds the newest intact point; pass its id as --point";

/// A restore point, and a temporary store for its rows.
pub(crate) struct Download {
    pub plan: RestorePlan,
    repository: Repository,
    store: Arc<dyn StateStore>,
    /// Declared after the store, so that the store is closed before its directory is deleted.
    dir: TemporaryDir,
}

/// A directory that is deleted on drop.
struct TemporaryDir(PathBuf);

impl Download {
    /// Opens a point, and creates an empty store in a new subdirectory of `parent`.
    pub async fn open(repository: Repository, point: &PointRef, parent: &Path) -> anyhow::Result<Self> {
        let plan = repository
            .open_point(point)
            .await
            .map_err(|error| with_remedy(error.into()))?;
        let dir = parent.join(format!("bristlecone-recover-{:032x}", SystemEntropy.next()));
        let created = DirBuilder::new().mode(0o700).create(&dir);
        created.with_context(|| format!("cannot create {}; choose another --temp-dir", dir.display()))?;
        let dir = TemporaryDir(dir);
        Ok(Self {
            plan,
            repository,
            store: open_store(&dir.0.join("state"))?,
            dir,
        })
    }

    /// Loads a group's rows into the store, and returns the store.
    pub async fn load(&self, group: &GroupPlan, progress: Progress) -> anyhow::Result<Arc<dyn StateStore>> {
        let Self {
            repository, store, dir, ..
        } = self;
        let loader = Loader {
            repository,
            store,
            tasks: &Tasks::threaded(),
            staging: &dir.0,
            progress,
        };
        let loaded = loader.load_group(group).await.map_err(with_remedy);
        loaded.with_context(|| format!("cannot download group {} into --temp-dir", group.group_id()))?;
        Ok(Arc::clone(store))
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        if let Err(error) = RealVfs.remove_dir_all(&self.0) {
            output::warn(error);
        }
    }
}

fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<bristlecone_backup::Error>() {
        Some(fault) if fault.is_fault_in_backup() => anyhow::anyhow!("{fault}. {OTHER_POINT}"),
        Some(_) | None => error,
    }
}
