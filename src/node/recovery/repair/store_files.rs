//! The files of the state store, and of the replacement that a repair builds.
//!
//! A repair (`mod.rs`) and a standby use [`StoreFiles`] to swap a store for its replacement.
//!
//! # Contract
//! The replacement is built in `state/replacement`, and its files are then moved into `state` one by one. `state`
//! itself is never renamed, because it may be a mount point or a link. Files that the store did not create are left
//! alone.

use std::fmt::Debug;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bristlecone_base::node_health::free_min;
use bristlecone_storage::state::{self, RocksOptions, RocksStore, StateStore, is_store_file};
use bristlecone_storage::vfs::{RealVfs, Vfs};

/// The file without which RocksDB does not open a directory.
const CURRENT: &str = "CURRENT";

/// Opens and replaces a node's state store. All calls block. Those that change files are durable and can be repeated
/// after a crash.
pub trait StoreFiles: Debug + Send + Sync + 'static {
    /// Opens the store, creating it if there is none.
    ///
    /// # Errors
    /// The store is corrupt or inaccessible.
    fn open(&self) -> state::Result<Arc<dyn StateStore>>;

    /// Opens the store without changing it.
    ///
    /// # Errors
    /// The store is missing, corrupt or inaccessible.
    fn open_read_only(&self) -> state::Result<Arc<dyn StateStore>>;

    /// Returns how many more bytes must be free for the replacement to become as large as the store, and still leave
    /// the disk's minimum free space.
    ///
    /// # Errors
    /// An I/O error.
    fn missing_bytes(&self) -> io::Result<u64>;

    /// Opens the replacement, creating it if there is none.
    ///
    /// # Errors
    /// The replacement is corrupt or inaccessible.
    fn open_replacement(&self) -> state::Result<Arc<dyn StateStore>>;

    /// Deletes the replacement, if there is one. It may still be open, but must not be used afterwards.
    ///
    /// # Errors
    /// An I/O error.
    fn remove_replacement(&self) -> io::Result<()>;

    /// Deletes the store, which must be closed.
    ///
    /// # Errors
    /// An I/O error, or there is no replacement.
    fn discard(&self) -> io::Result<()>;

    /// Puts the replacement, which must be closed, in the place of the discarded store.
    ///
    /// # Errors
    /// An I/O error.
    fn move_replacement(&self) -> io::Result<()>;
}

/// A RocksDB store on the operating system's file system.
#[derive(Debug)]
pub(crate) struct RocksFiles {
    pub dir: PathBuf,
    pub options: RocksOptions,
}

impl RocksFiles {
    fn replacement(&self) -> PathBuf {
        self.dir.join("replacement")
    }
}

impl StoreFiles for RocksFiles {
    fn open(&self) -> state::Result<Arc<dyn StateStore>> {
        Ok(Arc::new(RocksStore::open(&self.dir, self.options)?))
    }

    fn open_read_only(&self) -> state::Result<Arc<dyn StateStore>> {
        Ok(Arc::new(RocksStore::open_read_only(&self.dir, RocksOptions::small())?))
    }

    fn missing_bytes(&self) -> io::Result<u64> {
        let bytes = store_bytes(&self.dir)?.saturating_sub(store_bytes(&self.replacement())?);
        let space = RealVfs.space(&self.dir)?;
        Ok(bytes.saturating_add(free_min(space)).saturating_sub(space.free))
    }

    fn open_replacement(&self) -> state::Result<Arc<dyn StateStore>> {
        Ok(Arc::new(RocksStore::open(&self.replacement(), self.options)?))
    }

    fn remove_replacement(&self) -> io::Result<()> {
        if RealVfs.exists(&self.replacement())? {
            RealVfs.remove_dir_all(&self.replacement())?;
            RealVfs.sync_dir(&self.dir)?;
        }
        Ok(())
    }

    fn discard(&self) -> io::Result<()> {
        let current = self.replacement().join(CURRENT);
        if !RealVfs.exists(&current)? {
            let advice = "delete the file `repair` in the data directory to begin the repair again";
            return Err(io::Error::other(format!("{} is missing: {advice}", current.display())));
        }
        for name in store_files(&self.dir)? {
            RealVfs.remove(&self.dir.join(name))?;
        }
        RealVfs.sync_dir(&self.dir)
    }

    fn move_replacement(&self) -> io::Result<()> {
        let from = self.replacement();
        if RealVfs.exists(&from)? {
            for name in store_files(&from)?.into_iter().rev() {
                fs::rename(from.join(&name), self.dir.join(name))?;
            }
            RealVfs.sync_dir(&self.dir)?;
        }
        self.remove_replacement()
    }
}

/// Returns the size of a store. A file that is deleted meanwhile does not count.
fn store_bytes(dir: &Path) -> io::Result<u64> {
    Ok(store_files(dir)?
        .into_iter()
        .flat_map(|name| fs::metadata(dir.join(name)))
        .map(|file| file.len())
        .sum())
}

/// Returns the names of a store's files, beginning with `CURRENT`. That file is deleted first and moved last, so that
/// no tool mistakes part of a store for all of it.
fn store_files(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = RealVfs.list(dir)?;
    names.retain(|name| is_store_file(name));
    names.sort_by_key(|name| name != CURRENT);
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_discarded_only_for_a_replacement_and_other_files_stay() {
        let dir = tempfile::tempdir().unwrap();
        let files = RocksFiles {
            dir: dir.path().into(),
            options: RocksOptions::small(),
        };
        let [own, foreign] = [CURRENT, "notes.txt"].map(|name| dir.path().join(name));
        fs::write(&own, "").and_then(|()| fs::write(&foreign, "")).unwrap();
        assert!(files.discard().is_err() && own.exists());

        fs::create_dir(files.replacement())
            .and_then(|()| fs::write(files.replacement().join(CURRENT), ""))
            .unwrap();
        files.discard().unwrap();
        assert!(!own.exists() && foreign.exists());
    }
}
