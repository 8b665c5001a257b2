//! A write-ahead journal that moves a standby's rows from one restore point to the next. Such a move is a *step*.
//! `follow.rs` downloads each step into the journal, so the step can be completed after a crash even if the backup
//! store is gone.
//!
//! # Contract
//! Rows cannot be rolled back. So all mutations of a step are verified and synced to a file before the first is
//! applied, and the file is kept until the store has flushed them. A file is a series of frames:
//!
//! ```text
//! length (u32, little endian), CRC-32C (u32), backup.JournalFrame
//! ```
//! Mutations are not idempotent, so each frame is written atomically with its position.
//!
//! | crash after | state on disk | recovery |
//! | --- | --- | --- |
//! | part of a download | `download`, and the earlier point | the file is deleted |
//! | the file is renamed | the rows as of any earlier frame | the frames from there on are applied |
//! | the store has flushed | a file that is no longer needed | it is deleted |

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use bristlecone_proto::Message;
use bristlecone_proto::backup::{JournalFrame, NamedPoint, StandbyProgress};
use bristlecone_storage::state::{Batch, BatchBuilder, StateStore, keys};
use bristlecone_storage::vfs::{Open, Vfs, VfsFile, read_exact_at};
use bytes::Bytes;

/// The progress is stored as the state of this group id, which no Raft group has. After a promotion, the first start
/// deletes it together with the state of all real groups.
const PROGRESS_GROUP: u64 = 0;
const DOWNLOAD: &str = "download";
const HEADER_BYTES: u64 = 8;
/// A file can be deleted only after a flush, and the store flushes by size, which is rare if there are few writes. So
/// the journal forces a flush when it has more files than this.
const FILES_MAX: usize = 256;

/// The journal has lost a step, or part of one. The rows must be loaded again.
#[derive(Debug, thiserror::Error)]
#[error("{} is corrupt or missing", .0.display())]
pub(super) struct CorruptJournal(PathBuf);

/// The journal of a store. All calls block, and only one may run at a time.
#[derive(Debug, Clone)]
pub(super) struct Journal {
    pub vfs: Arc<dyn Vfs>,
    pub dir: PathBuf,
    pub store: Arc<dyn StateStore>,
}

/// The file of a step that is being downloaded.
#[derive(Debug, Clone)]
pub(super) struct Download(Arc<dyn VfsFile>);

impl Journal {
    /// Begins a step, and discards any unfinished one.
    pub fn begin(&self) -> anyhow::Result<Download> {
        let file = self.vfs.open(&self.dir.join(DOWNLOAD), Open::Create)?;
        file.truncate(0)?;
        Ok(Download(file))
    }

    /// Makes a complete download the next step, which leads to `point`. [`Journal::replay`] applies it.
    pub fn commit(&self, download: &Download, point: NamedPoint) -> anyhow::Result<()> {
        download.write(&JournalFrame {
            batches: Vec::new(),
            point: Some(point),
        })?;
        download.0.sync_all()?;
        Ok(self.vfs.rename(
            &self.dir.join(DOWNLOAD),
            &self.dir.join(next_file(&read_progress(&*self.store)?)),
        )?)
    }

    /// Applies the steps that are not in the store yet, and returns the restore point that the store has reached.
    ///
    /// # Errors
    /// [`CorruptJournal`], or storage failed.
    pub fn replay(&self) -> anyhow::Result<Option<NamedPoint>> {
        self.vfs.sync_dir(&self.dir)?;
        while self.apply_frame()? {}
        self.remove_flushed()?;
        Ok(read_progress(&*self.store)?.point)
    }

    /// Applies the next frame. Returns `false` if there is none.
    fn apply_frame(&self) -> anyhow::Result<bool> {
        let mut progress = read_progress(&*self.store)?;
        let path = self.dir.join(next_file(&progress));
        if !self.vfs.exists(&path)? {
            return if progress.offset == 0 {
                Ok(false)
            } else {
                Err(CorruptJournal(path).into())
            };
        }

        let frame = read_frame(&*self.vfs.open(&path, Open::ReadOnly)?, progress.offset)?;
        let (frame, end) = frame.ok_or(CorruptJournal(path))?;
        let mut batches = frame
            .batches
            .into_iter()
            .map(Batch::decode)
            .collect::<Result<Vec<_>, _>>()?;

        progress.offset = end;
        progress.loading = None;
        if frame.point.is_some() {
            progress.point = frame.point;
            progress.steps += 1;
            progress.offset = 0;
        }
        batches.push(progress_row(&progress)?);
        self.store.write(&batches)?;
        Ok(true)
    }

    fn remove_flushed(&self) -> anyhow::Result<()> {
        let names = self.vfs.list(&self.dir)?;
        if names.len() > FILES_MAX {
            self.store.flush()?;
        }

        let flushed = self
            .store
            .persisted(&keys::group_state(PROGRESS_GROUP))?
            .unwrap_or_default();
        let needed = next_file(&StandbyProgress::decode(flushed)?)..next_file(&read_progress(&*self.store)?);
        for name in names.iter().filter(|name| !needed.contains(*name)) {
            self.vfs.remove(&self.dir.join(name))?;
        }
        Ok(())
    }
}

impl Download {
    /// Adds mutations to the step.
    pub fn append(&self, batches: &[Batch]) -> anyhow::Result<()> {
        self.write(&JournalFrame {
            batches: batches.iter().map(|batch| batch.bytes().clone()).collect(),
            point: None,
        })
    }

    fn write(&self, frame: &JournalFrame) -> anyhow::Result<()> {
        let body = frame.encode_to_vec();
        let end = self.0.len()?;
        let header = [u32::try_from(body.len())?, crc32c::crc32c(&body)].map(u32::to_le_bytes);
        self.0.write_at(header.as_flattened(), end)?;
        Ok(self.0.write_at(&body, end + HEADER_BYTES)?)
    }
}

/// Reads which restore point the store has reached or is loading. The result is empty for a new store.
pub(super) fn read_progress(store: &dyn StateStore) -> anyhow::Result<StandbyProgress> {
    let row = store.get(&keys::group_state(PROGRESS_GROUP))?.unwrap_or_default();
    StandbyProgress::decode(row).context("the standby's progress cannot be decoded")
}

/// Durably replaces the progress, at the beginning or the end of a load.
pub(super) fn write_progress(store: &dyn StateStore, progress: &StandbyProgress) -> anyhow::Result<()> {
    store.write(&[progress_row(progress)?])?;
    Ok(store.flush()?)
}

fn progress_row(progress: &StandbyProgress) -> anyhow::Result<Batch> {
    let mut row = BatchBuilder::new();
    row.put(&keys::group_state(PROGRESS_GROUP), &progress.encode_to_vec());
    Ok(row.finish()?)
}

fn next_file(progress: &StandbyProgress) -> String {
    format!("{:016x}-{:020}.step", progress.series, progress.steps)
}

/// Returns the frame at `offset` and its end, or `None` if it is truncated or corrupt.
fn read_frame(file: &dyn VfsFile, offset: u64) -> std::io::Result<Option<(JournalFrame, u64)>> {
    let mut header = [[0; 4]; 2];
    file.read_at(header.as_flattened_mut(), offset)?;
    let [length, checksum] = header.map(u32::from_le_bytes);
    let end = offset + HEADER_BYTES + u64::from(length);
    // No frame is empty. A zeroed range would otherwise be read as a series of valid empty frames.
    if length == 0 || end > file.len()? {
        return Ok(None);
    }

    let mut body = vec![0; length as usize];
    read_exact_at(file, &mut body, offset + HEADER_BYTES)?;
    if crc32c::crc32c(&body) != checksum {
        return Ok(None);
    }
    Ok(JournalFrame::decode(Bytes::from(body)).ok().map(|frame| (frame, end)))
}

#[cfg(test)]
mod tests {
    use bristlecone_storage::state::keys::{Id, Key, UsageRow};
    use bristlecone_storage::state::{ModelOptions, ModelStore};
    use bristlecone_storage::vfs::ModelVfs;

    use super::*;

    fn counter() -> Vec<u8> {
        Key::Usage {
            namespace: Id::new("n"),
            row: UsageRow::OpenRuns,
        }
        .encode(1)
    }

    fn open() -> (Journal, ModelVfs, Arc<ModelStore>) {
        let disk = ModelVfs::new(1);
        let store = Arc::new(ModelStore::new(Arc::new(disk.clone()), ModelOptions::default()));
        disk.create_dir_all("/journal".as_ref()).unwrap();
        (
            Journal {
                vfs: Arc::new(disk.clone()),
                dir: "/journal".into(),
                store: store.clone(),
            },
            disk,
            store,
        )
    }

    /// Commits a step of three frames, each of which adds 1.
    fn commit(journal: &Journal, id: &str) {
        let download = journal.begin().unwrap();
        for _ in 0..3 {
            let mut batch = BatchBuilder::new();
            batch.add(&counter(), 1);
            download.append(&[batch.finish().unwrap()]).unwrap();
        }
        journal
            .commit(
                &download,
                NamedPoint {
                    id: id.into(),
                    ..NamedPoint::default()
                },
            )
            .unwrap();
    }

    #[test]
    fn each_mutation_is_applied_once_wherever_the_store_had_flushed() {
        for flushed in [None, Some(0), Some(1), Some(2), Some(3), Some(4)] {
            let (journal, disk, store) = open();
            commit(&journal, "a");
            journal.replay().unwrap();
            commit(&journal, "b");
            if let Some(frames) = flushed {
                (0..frames).for_each(|_| assert!(journal.apply_frame().unwrap()));
                store.flush().unwrap();
            }
            journal.replay().unwrap();
            disk.crash();
            let journal = Journal {
                store: Arc::new(store.crash()),
                ..journal
            };
            assert_eq!(journal.replay().unwrap().unwrap().id, "b");
            assert_eq!(journal.store.get(&counter()).unwrap().unwrap()[..], 6_i64.to_le_bytes());
        }
    }

    #[test]
    fn a_loaded_base_survives_a_power_loss() {
        let (_, disk, store) = open();
        let loaded = StandbyProgress {
            point: Some(NamedPoint::default()),
            ..StandbyProgress::default()
        };
        write_progress(&*store, &loaded).unwrap();
        disk.crash();
        assert_eq!(read_progress(&store.crash()).unwrap(), loaded);
    }

    #[test]
    fn a_step_that_cannot_be_finished_leaves_no_point() {
        for damage in 0..3 {
            let (journal, disk, _) = open();
            commit(&journal, "a");
            journal.apply_frame().unwrap();
            let path = journal.dir.join(next_file(&StandbyProgress::default()));
            let offset = read_progress(&*journal.store).unwrap().offset;
            match damage {
                0 => disk.remove(&path).unwrap(),
                1 => disk.open(&path, Open::Existing).unwrap().truncate(offset).unwrap(),
                _ => assert!(disk.flip(&path, 2 * offset - 1, 0)),
            }
            assert!(journal.replay().unwrap_err().is::<CorruptJournal>());
        }
    }

    #[test]
    fn the_files_of_an_idle_primary_are_limited() {
        let (journal, disk, _) = open();
        for _ in 0..FILES_MAX + 2 {
            commit(&journal, "a");
            journal.replay().unwrap();
        }
        assert_eq!(disk.list(&journal.dir).unwrap().len(), 1);
        let page = include_str!("../../../../docs/operate/deletion.md");
        assert!(page.contains(&format!("Its journal: {FILES_MAX} restore points")));
    }
}
