//! An in-memory state store whose flushes, crashes and faults the simulation controls.
//!
//! A *view* reads the rows as of one moment. To *coalesce* writes is to reduce them to their net effect, as the write
//! buffer does (`buffer.rs`).
//!
//! # Contract
//! In addition to the contract of [`StateStore`]:
//! - A write is not durable until it is flushed. [`ModelStore::flush_some`] flushes any prefix of the pending writes.
//! - [`ModelStore::crash`] stops the store and returns a new one that contains only the durable rows.
//! - The store is deterministic: the same calls always produce the same results and rows.
//! - A misused `SingleDelete` is rejected, whereas RocksDB does not detect it.
//! - Flushed writes pass through the write buffer, as they do on their way to RocksDB. The result is compared with that
//!   of the original writes ([`ModelStore::miscoalesced_row`]).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bristlecone_runtime::planted;
use bytes::Bytes;
use parking_lot::RwLock;

use super::batch::{Batch, BatchBuilder, Op};
use super::buffer::Buffer;
use super::error::{Error, Result};
use super::range::KeyRange;
use super::snapshot::{self, Sink, corrupt_file};
use super::store::{
    Cursor, Direction, EmptyRangeCheck, Limit, Read, SnapshotFile, SnapshotPart, StateStore, Usage, View, Visitor,
};
use crate::vfs::{Open, Vfs};

/// Size limits of a [`ModelStore`].
#[derive(Debug, Clone, Copy)]
pub struct ModelOptions {
    /// Bytes of unflushed batches above which the store flushes automatically.
    pub unflushed_bytes_max: usize,
    /// Target size of a snapshot file.
    pub snapshot_file_bytes: u64,
}

impl Default for ModelOptions {
    fn default() -> Self {
        Self {
            unflushed_bytes_max: 16 << 20,
            snapshot_file_bytes: 256 << 10,
        }
    }
}

/// An in-memory [`StateStore`] for simulations and tests.
#[derive(Debug)]
pub struct ModelStore {
    files: Arc<dyn Vfs>,
    options: ModelOptions,
    state: RwLock<State>,
    corruption: OnceLock<Error>,
}

#[derive(Debug, Default)]
struct State {
    visible: Tables,
    durable: Tables,
    /// The writes that are in `visible` but not yet in `durable`.
    unflushed: Vec<Vec<Batch>>,
    unflushed_bytes: usize,
    full: bool,
    stalled: bool,
    poisoned: Option<Error>,
    miscoalesced: Option<Bytes>,
}

#[derive(Debug, Default, Clone)]
struct Tables {
    /// Copied on write while a view holds it, so views should be short-lived.
    rows: Arc<Rows>,
    /// Keys removed by `Delete` and not covered by a later range deletion. `SingleDelete` is not allowed on them.
    /// Grows with the number of distinct keys in a simulation.
    deleted: BTreeSet<Bytes>,
    /// The size of the rows, once somebody has asked for it. A change resets it.
    bytes: OnceLock<usize>,
}

type Rows = BTreeMap<Bytes, Row>;

#[derive(Debug, Clone)]
struct Row {
    value: Bytes,
    /// Checksum of the key and value.
    crc: u32,
    /// Puts since the row was last removed.
    puts: u32,
}

impl ModelStore {
    /// Creates an empty store. `files` is used only for snapshots.
    pub fn new(files: Arc<dyn Vfs>, options: ModelOptions) -> Self {
        Self {
            files,
            options,
            state: RwLock::default(),
            corruption: OnceLock::new(),
        }
    }

    /// Simulates a crash: poisons this store and returns a reopened one that contains only the durable rows.
    pub fn crash(&self) -> Self {
        let mut state = self.state.write();
        state.poisoned = Some(Error::Io("simulated crash".into()));
        drop(state);
        self.durable_copy()
    }

    /// Returns a new store that contains the currently durable rows, like a copy of this store's files.
    pub fn durable_copy(&self) -> Self {
        let state = self.state.read();
        let durable = state.durable.clone();
        let reopened = State {
            visible: durable.clone(),
            durable,
            full: state.full,
            ..State::default()
        };
        Self {
            state: RwLock::new(reopened),
            ..Self::new(self.files.clone(), self.options)
        }
    }

    /// Like [`ModelStore::durable_copy`], but the copy uses the file system of another machine.
    pub fn durable_copy_on(&self, files: Arc<dyn Vfs>) -> Self {
        Self {
            files,
            ..self.durable_copy()
        }
    }

    /// Makes the oldest `writes` pending writes durable, as a background flush would.
    ///
    /// # Errors
    /// Fails with [`Error::Poisoned`] if the store has stopped, or [`Error::Full`] if the disk is full.
    pub fn flush_some(&self, writes: usize) -> Result<()> {
        let mut state = self.state.write();
        state.check_running()?;
        let writes = writes.min(state.unflushed.len());
        state.flush(writes)
    }

    /// Returns the number of writes that have not been flushed.
    pub fn unflushed_writes(&self) -> usize {
        self.state.read().unflushed.len()
    }

    /// Returns the key of the first row that a flush has stored wrongly because it coalesced the writes.
    pub fn miscoalesced_row(&self) -> Option<Bytes> {
        self.state.read().miscoalesced.clone()
    }

    /// Simulates a full disk. Operations that need space then fail and, except for exports, poison the store.
    pub fn set_full(&self, full: bool) {
        self.state.write().full = full;
    }

    /// Simulates a write stall, during which [`StateStore::try_write`] returns `false`.
    pub fn set_stalled(&self, stalled: bool) {
        self.state.write().stalled = stalled;
    }

    /// Flips one bit in both the visible and the durable value of a row. Returns `false` if the bit does not exist.
    pub fn flip_bit(&self, key: &[u8], bit: usize) -> bool {
        let mut state = self.state.write();
        let flipped = flip(state.visible.row(key), bit);
        flip(state.durable.row(key), bit) || flipped
    }

    fn read_row(&self, key: &[u8], row: &Row) -> Result<Bytes> {
        row.read(key).inspect_err(|error| {
            self.corruption.get_or_init(|| error.clone());
        })
    }

    fn poison(&self, state: &mut State, error: Error) -> Error {
        state.poisoned.get_or_insert_with(|| error.clone());
        error
    }
}

impl Tables {
    fn bytes(&self) -> usize {
        *self
            .bytes
            .get_or_init(|| self.rows.iter().map(|(key, row)| key.len() + row.value.len()).sum())
    }

    fn row(&mut self, key: &[u8]) -> Option<&mut Row> {
        Arc::make_mut(&mut self.rows).get_mut(key)
    }

    fn apply_all(&mut self, batches: &[Batch]) -> Result<()> {
        self.apply(batches.iter().flatten())
    }

    /// Applies the net effect of batches without range deletions. Returns the first key for which that went wrong.
    fn apply_coalesced(&mut self, batches: &[Batch]) -> Result<Option<Bytes>> {
        let keys: BTreeSet<&[u8]> = batches.iter().flatten().map(|op| op.first_key()).collect();
        let touched = keys.iter().filter_map(|key| self.rows.get_key_value(*key));
        let rows = Arc::new(touched.map(|(key, row)| (key.clone(), row.clone())).collect());
        let mut expected = Self {
            rows,
            ..Self::default()
        };
        expected.apply_all(batches)?;
        let mut buffer = Buffer::with_capacity(0);
        for batch in batches {
            buffer.append(batch);
        }
        self.apply(buffer.coalesced())?;
        let value = |tables: &Self, key: &[u8]| tables.rows.get(key).map(|row| row.value.clone());
        Ok(keys
            .into_iter()
            .find(|key| value(self, key) != value(&expected, key))
            .map(Bytes::copy_from_slice))
    }

    fn apply<'a>(&mut self, ops: impl Iterator<Item = Op<'a>>) -> Result<()> {
        self.bytes.take();
        let rows = Arc::make_mut(&mut self.rows);
        for op in ops {
            match op {
                Op::Put { key, value } => {
                    let puts = rows.get(key).map_or(0, |row| row.puts);
                    rows.insert(
                        Bytes::copy_from_slice(key),
                        Row::new(key, value, puts.saturating_add(1)),
                    );
                }
                Op::Delete { key } => {
                    rows.remove(key);
                    self.deleted.insert(Bytes::copy_from_slice(key));
                }
                Op::SingleDelete { key } => {
                    let puts = rows.remove(key).map_or(0, |row| row.puts);
                    // A planted bug may cause this misuse. RocksDB would not stop the node here, so skip the check and
                    // let the simulation's invariants detect the bug.
                    if (puts != 1 || self.deleted.contains(key)) && planted::current().is_none() {
                        let text = format!("single delete of {key:02x?} after {puts} puts or a plain delete");
                        return Err(Error::Invalid(text));
                    }
                }
                Op::Add { key, amount } => {
                    let row = rows.get(key);
                    let Some(sum) = super::batch::sum(row.map(|row| &row.value[..]), [amount]) else {
                        return Err(Error::Invalid(format!(
                            "cannot add to {key:02x?}: the row is not a counter"
                        )));
                    };
                    let puts = row.map_or(0, |row| row.puts);
                    let row = Row::new(key, &sum.to_le_bytes(), puts.saturating_add(1));
                    rows.insert(Bytes::copy_from_slice(key), row);
                }
                Op::DeleteRange { start, end } => {
                    let start = Bytes::copy_from_slice(start);
                    let end = Bytes::copy_from_slice(end);
                    self.deleted
                        .extract_if(start.clone()..end.clone(), |_| true)
                        .for_each(drop);
                    rows.extract_if(start..end, |_, _| true).for_each(drop);
                }
            }
        }
        Ok(())
    }
}

impl State {
    fn check_running(&self) -> Result<()> {
        match &self.poisoned {
            Some(first) => Err(Error::Poisoned(Box::new(first.clone()))),
            None => Ok(()),
        }
    }

    fn check_space(&self) -> Result<()> {
        if self.full {
            Err(Error::Full("the simulated disk is full".into()))
        } else {
            Ok(())
        }
    }

    fn flush(&mut self, writes: usize) -> Result<()> {
        if writes == 0 {
            return Ok(());
        }
        self.check_space()?;
        let batches: Vec<Batch> = self.unflushed.drain(..writes).flatten().collect();
        self.unflushed_bytes -= batches.iter().map(|batch| batch.bytes().len()).sum::<usize>();
        for run in batches.chunk_by(|one, next| Buffer::accepts(one) && Buffer::accepts(next)) {
            if run.iter().all(Buffer::accepts) {
                let wrong = self.durable.apply_coalesced(run)?;
                self.miscoalesced = self.miscoalesced.take().or(wrong);
            } else {
                self.durable.apply_all(run)?;
            }
        }
        Ok(())
    }

    fn flush_all(&mut self) -> Result<()> {
        self.flush(self.unflushed.len())
    }
}

impl StateStore for ModelStore {
    fn view(&self) -> Box<dyn View + '_> {
        Box::new(self.model_view())
    }

    fn empty_range_check(&self) -> EmptyRangeCheck<'_> {
        Box::new(|range| {
            self.page(range, Direction::Forward, Limit { rows: 0, bytes: 0 })
                .is_ok_and(|page| !page.more)
        })
    }

    fn try_write(&self, batches: &[Batch]) -> Result<bool> {
        if self.state.read().stalled {
            return Ok(false);
        }
        self.write(batches).map(|()| true)
    }

    fn write(&self, batches: &[Batch]) -> Result<()> {
        let mut state = self.state.write();
        state.check_running()?;
        let written = state.check_space().and_then(|()| state.visible.apply_all(batches));
        written.map_err(|error| self.poison(&mut state, error))?;
        state.unflushed_bytes += batches.iter().map(|batch| batch.bytes().len()).sum::<usize>();
        state.unflushed.push(batches.to_vec());
        if state.unflushed_bytes > self.options.unflushed_bytes_max {
            state.flush_all().map_err(|error| self.poison(&mut state, error))?;
        }
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        let mut state = self.state.write();
        state.check_running()?;
        state.flush_all().map_err(|error| self.poison(&mut state, error))
    }

    fn persisted(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let state = self.state.read();
        state.check_running()?;
        state
            .durable
            .rows
            .get(key)
            .map(|row| self.read_row(key, row))
            .transpose()
    }

    fn ingest(&self, files: &[SnapshotFile], extra: &Batch) -> Result<()> {
        snapshot::puts_in_order(extra)?;
        self.state.read().check_running()?;
        let mut batches = Vec::with_capacity(files.len() + 1);
        for file in files {
            let rows = load(&*self.files, file)?;
            batches.push(if planted!(IngestOverOld) {
                puts_only(&rows)?
            } else {
                rows
            });
        }
        batches.push(extra.clone());
        let mut state = self.state.write();
        state.check_running()?;
        state
            .flush_all()
            .and_then(|()| state.check_space())
            .and_then(|()| state.visible.apply_all(&batches))
            .and_then(|()| state.durable.apply_all(&batches))
            .map_err(|error| self.poison(&mut state, error))?;
        for file in files {
            self.files
                .remove(&file.path)
                .map_err(|error| self.poison(&mut state, Error::Io(error.to_string())))?;
        }
        Ok(())
    }

    fn reclaim(&self, range: &KeyRange) -> Result<()> {
        if range.is_empty() {
            return Err(Error::Invalid("cannot reclaim an empty range".into()));
        }
        if !self
            .page(range, Direction::Forward, Limit { rows: 1, bytes: 1 })?
            .rows
            .is_empty()
        {
            return Err(Error::Invalid("cannot reclaim a range that contains rows".into()));
        }
        self.flush()
    }

    fn verify(&self) -> Result<()> {
        let state = self.state.read();
        state.check_running()?;
        state
            .durable
            .rows
            .iter()
            .try_for_each(|(key, row)| self.read_row(key, row).map(drop))
    }

    fn corruption(&self) -> Option<&Error> {
        self.corruption.get()
    }

    fn usage(&self) -> Result<Usage> {
        let state = self.state.read();
        state.check_running()?;
        Ok(Usage {
            disk: state.durable.bytes() as u64,
            unflushed: state.unflushed_bytes as u64,
            ..Usage::default()
        })
    }
}

impl ModelStore {
    fn model_view(&self) -> ModelView<'_> {
        let state = self.state.read();
        ModelView {
            store: self,
            rows: state.check_running().map(|()| state.visible.rows.clone()),
        }
    }
}

impl Read for ModelStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.view().get(key)
    }

    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        self.view().multi_get(keys)
    }

    fn scan(&self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()> {
        self.view().scan(range, direction, visit)
    }

    fn cursor(&self, bounds: &KeyRange) -> Result<Box<dyn Cursor + '_>> {
        Ok(Box::new(ModelCursor {
            view: self.model_view(),
            bounds: bounds.clone(),
        }))
    }
}

#[derive(Debug)]
struct ModelView<'s> {
    store: &'s ModelStore,
    rows: Result<Arc<Rows>>,
}

impl ModelView<'_> {
    fn rows(&self) -> Result<&Rows> {
        match &self.rows {
            Ok(rows) => Ok(rows),
            Err(error) => Err(error.clone()),
        }
    }
}

impl Read for ModelView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.rows()?
            .get(key)
            .map(|row| self.store.read_row(key, row))
            .transpose()
    }

    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>> {
        keys.iter().map(|key| self.get(key)).collect()
    }

    fn scan(&self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()> {
        let rows = self.rows()?;
        if range.is_empty() {
            return Ok(());
        }
        let bounds = (Bound::Included(&range.start), Bound::Excluded(&range.end));
        let mut rows = rows.range::<Bytes, _>(bounds);
        loop {
            let next = match direction {
                Direction::Forward => rows.next(),
                Direction::Reverse => rows.next_back(),
            };
            let Some((key, row)) = next else {
                return Ok(());
            };
            if let ControlFlow::Break(()) = visit(key, &self.store.read_row(key, row)?) {
                return Ok(());
            }
        }
    }

    fn cursor(&self, bounds: &KeyRange) -> Result<Box<dyn Cursor + '_>> {
        let view = ModelView {
            store: self.store,
            rows: self.rows.clone(),
        };
        Ok(Box::new(ModelCursor {
            view,
            bounds: bounds.clone(),
        }))
    }
}

#[derive(Debug)]
struct ModelCursor<'s> {
    view: ModelView<'s>,
    bounds: KeyRange,
}

impl Cursor for ModelCursor<'_> {
    fn scan(&mut self, range: &KeyRange, direction: Direction, visit: &mut Visitor<'_>) -> Result<()> {
        self.view.scan(&range.within(&self.bounds), direction, visit)
    }
}

impl View for ModelView<'_> {
    fn export_part(&self, range: &KeyRange, part: SnapshotPart<'_>) -> Result<(SnapshotFile, KeyRange)> {
        self.store.state.read().check_running()?;
        self.store.state.read().check_space()?;
        self.store
            .files
            .create_dir_all(part.directory)
            .map_err(|error| Error::Io(error.to_string()))?;
        let sink = ModelSink {
            files: &*self.store.files,
            part,
            rows: BatchBuilder::new(),
        };
        snapshot::export_part(
            self,
            range,
            part.bytes.min(self.store.options.snapshot_file_bytes),
            sink,
        )
    }
}

/// Returns a snapshot file's rows without its range deletion.
fn puts_only(file: &Batch) -> Result<Batch> {
    let mut rows = BatchBuilder::new();
    for op in file {
        if let Op::Put { key, value } = op {
            rows.put(key, value);
        }
    }
    rows.finish().map_err(|error| Error::Invalid(error.to_string()))
}

/// Writes each snapshot file as a batch: a range deletion of the file's span, followed by its rows.
struct ModelSink<'s> {
    files: &'s dyn Vfs,
    part: SnapshotPart<'s>,
    rows: BatchBuilder,
}

impl Sink for ModelSink<'_> {
    fn bytes(&self) -> u64 {
        self.rows.bytes_len() as u64
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.rows.put(key, value);
        Ok(())
    }

    fn end(self, span: &KeyRange) -> Result<SnapshotFile> {
        let rows = self.rows.finish().map_err(|error| Error::Invalid(error.to_string()))?;
        let mut file = BatchBuilder::new();
        file.delete_range(span);
        file.append(&rows);
        let file = file.finish().map_err(|error| Error::Invalid(error.to_string()))?;
        let path = self.part.directory.join(format!("{:06}.rows", self.part.number));
        write_file(self.files, self.part.directory, &path, file.bytes())
            .map_err(|error| Error::Io(format!("{}: {error}", path.display())))?;
        Ok(SnapshotFile {
            path,
            bytes: file.bytes().len() as u64,
            crc: crc32c::crc32c(file.bytes()),
        })
    }
}

impl Row {
    fn new(key: &[u8], value: &[u8], puts: u32) -> Self {
        let crc = crc32c::crc32c_append(crc32c::crc32c(key), value);
        Self {
            value: Bytes::copy_from_slice(value),
            crc,
            puts,
        }
    }

    fn read(&self, key: &[u8]) -> Result<Bytes> {
        if crc32c::crc32c_append(crc32c::crc32c(key), &self.value) == self.crc {
            return Ok(self.value.clone());
        }
        Err(Error::Corrupt {
            file: "the simulated disk".into(),
            detail: format!("checksum mismatch in row {key:02x?}"),
        })
    }
}

fn flip(row: Option<&mut Row>, bit: usize) -> bool {
    let Some(row) = row else {
        return false;
    };
    let mut value = row.value.to_vec();
    let Some(byte) = value.get_mut(bit / 8) else {
        return false;
    };
    *byte ^= 1 << (bit % 8);
    row.value = Bytes::from(value);
    true
}

fn write_file(files: &dyn Vfs, directory: &Path, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let file = files.open(path, Open::Create)?;
    file.truncate(0)?;
    file.write_at(bytes, 0)?;
    file.sync_all()?;
    files.sync_dir(directory)
}

fn load(files: &dyn Vfs, file: &SnapshotFile) -> Result<Batch> {
    let read = || -> std::io::Result<Vec<u8>> {
        let open = files.open(&file.path, Open::Existing)?;
        let mut bytes = vec![0; usize::try_from(open.len()?).map_err(std::io::Error::other)?];
        crate::vfs::read_exact_at(&*open, &mut bytes, 0)?;
        Ok(bytes)
    };
    let bytes = read().map_err(|error| corrupt_file(file, error.to_string()))?;
    if bytes.len() as u64 != file.bytes || crc32c::crc32c(&bytes) != file.crc {
        return Err(corrupt_file(file, "length or checksum mismatch"));
    }
    Batch::decode(bytes.into()).map_err(|error| corrupt_file(file, error.to_string()))
}

#[cfg(test)]
mod tests;
