//! Writes and checks snapshot files in the SST format, which RocksDB can ingest.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rocksdb::SstFileWriter;

use super::{BULK_READ_BYTES, RocksStore, classify, io_error};
use crate::state::batch::{Batch, Op};
use crate::state::error::{Error, Result};
use crate::state::range::KeyRange;
use crate::state::snapshot::{Sink, corrupt_file};
use crate::state::store::{SnapshotFile, SnapshotPart};

pub(super) struct SstSink<'s> {
    path: PathBuf,
    file: SstFileWriter<'s>,
}

impl<'s> SstSink<'s> {
    pub(super) fn create(store: &'s RocksStore, part: SnapshotPart<'_>) -> Result<Self> {
        std::fs::create_dir_all(part.directory).map_err(|error| io_error(part.directory, &error))?;
        let path = part.directory.join(format!("{:06}.sst", part.number));
        let file = SstFileWriter::create(&store.sst);
        file.open(&path).map_err(classify)?;
        Ok(Self { path, file })
    }
}

/// A failure to write a snapshot file does not poison the store.
impl Sink for SstSink<'_> {
    fn bytes(&self) -> u64 {
        self.file.file_size()
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.file.put(key, value).map_err(classify)
    }

    fn end(self, span: &KeyRange) -> Result<SnapshotFile> {
        let Self { path, mut file } = self;
        file.delete_range(&span.start, &span.end).map_err(classify)?;
        file.finish().map_err(classify)?;
        let (bytes, crc) = checksum(&path).map_err(|error| io_error(&path, &error))?;
        Ok(SnapshotFile { path, bytes, crc })
    }
}

/// Writes the batch that is ingested together with a snapshot to a separate file. `puts` are its rows in order.
pub(super) fn write_extra(
    store: &RocksStore,
    extra: &Batch,
    puts: &[(&[u8], &[u8])],
    directory: &Path,
) -> Result<PathBuf> {
    let path = directory.join("extra.sst");
    let write = || {
        let mut file = SstFileWriter::create(&store.sst);
        file.open(&path)?;
        puts.iter().try_for_each(|(key, value)| file.put(key, value))?;
        for op in extra {
            if let Op::DeleteRange { start, end } = op {
                file.delete_range(start, end)?;
            }
        }
        file.finish()
    };
    write().map_err(|error| store.write_failed(error))?;
    Ok(path)
}

/// Writes sorted puts to a file at `path`.
pub(super) fn write_rows(store: &RocksStore, batches: &[Batch], path: &Path) -> Result<()> {
    let mut file = SstFileWriter::create(&store.sst);
    file.open(path).map_err(classify)?;
    for op in batches.iter().flatten() {
        let Op::Put { key, value } = op else {
            return Err(Error::Invalid("only puts can be loaded".into()));
        };
        file.put(key, value).map_err(classify)?;
    }
    file.finish().map_err(classify)
}

/// Verifies the length and checksum of a snapshot file.
pub(super) fn check_file(file: &SnapshotFile) -> Result<()> {
    let (bytes, crc) = checksum(&file.path).map_err(|error| corrupt_file(file, error.to_string()))?;
    if bytes != file.bytes || crc != file.crc {
        return Err(corrupt_file(file, "length or checksum mismatch"));
    }
    Ok(())
}

/// Returns the length and CRC-32C of a file.
fn checksum(path: &Path) -> io::Result<(u64, u32)> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; BULK_READ_BYTES];
    let mut bytes = 0;
    let mut crc = 0;
    loop {
        let read = io::Read::read(&mut file, &mut buffer)?;
        let Some(part) = buffer.get(..read).filter(|part| !part.is_empty()) else {
            return Ok((bytes, crc));
        };
        bytes += read as u64;
        crc = crc32c::crc32c_append(crc, part);
    }
}
