//! Integrity checks that RocksDB does not perform itself. `rocks.rs` runs them when it opens the store.
//!
//! # Contract
//! RocksDB treats a missing `CURRENT` file as a new store, and a partly zeroed or truncated `MANIFEST` as a torn write.
//! It then opens an older state and deletes the newer tables. To prevent that, each flush records the length and
//! checksum of the synced `MANIFEST` in `manifest.mark`, and [`check`] verifies them before RocksDB opens the store.
//!
//! That file, the *watermark*, is only a lower bound on the `MANIFEST`'s length, so it is never synced and may be lost.
//! Even without the watermark, the node detects a store that is too old for the Raft log to bring it up to date.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{Access, Mode, OFlags};

use super::io_error;
use crate::state::error::{Error, Result};

const CURRENT: &str = "CURRENT";
const WATERMARK: &str = "manifest.mark";

/// Returns whether `name` is a file name that the store uses in its directory (see RocksDB's `file/filename.h`).
pub fn is_store_file(name: &str) -> bool {
    let is_number = |digits: &str| digits.len() >= 6 && digits.bytes().all(|byte| byte.is_ascii_digit());
    let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
    match stem.strip_prefix("MANIFEST-").or_else(|| stem.strip_prefix("OPTIONS-")) {
        Some(number) => is_number(number) && matches!(extension, "" | "dbtmp"),
        None if is_number(stem) => matches!(extension, "sst" | "blob" | "log" | "dbtmp"),
        None => matches!(
            name,
            CURRENT | WATERMARK | super::scrub::POSITION_FILE | super::erasure::TIME_FILE | "IDENTITY" | "LOCK"
        ),
    }
}

/// Fails if RocksDB would mistake a foreign file for its own, and then delete it or report a misleading error.
pub(super) fn check_foreign_files(directory: &Path) -> Result<()> {
    let mut suspects = ["sst", "ldb", "blob", "log", "dbtmp"]
        .into_iter()
        .flat_map(|extension| files(directory, extension));
    let is_foreign = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some((number, extension)) = name.split_once('.') else {
            return false;
        };
        // The store does not use RocksDB's write-ahead log, so its `.log` files are always empty, and a non-empty
        // `20240131.log` must be foreign.
        let is_dated_log =
            || extension == "log" && number.len() >= 8 && path.metadata().is_ok_and(|file| file.len() > 0);
        let is_claimed = number.parse::<u64>().is_ok() && !extension.contains('.');
        is_claimed && (!is_store_file(&name) || is_dated_log())
    };
    match suspects.find(is_foreign) {
        Some(path) => Err(Error::Io(format!(
            "{} was not created by a node, and RocksDB would mistake it for its own: move it away",
            path.display()
        ))),
        None => Ok(()),
    }
}

/// The length and checksum of a prefix of a `MANIFEST`, which is append-only.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Prefix {
    manifest: u64,
    bytes: u64,
    crc: u32,
}

impl Prefix {
    fn encode(&self) -> String {
        let fields = format!("{} {} {}", self.manifest, self.bytes, self.crc);
        format!("{fields} {}\n", crc32c::crc32c(fields.as_bytes()))
    }

    fn decode(text: &str) -> Option<Self> {
        let mut fields = text.split(' ');
        let manifest = fields.next()?.parse().ok()?;
        let bytes = fields.next()?.parse().ok()?;
        let prefix = Self {
            manifest,
            bytes,
            crc: fields.next()?.parse().ok()?,
        };
        (prefix.encode() == text).then_some(prefix)
    }
}

/// Keeps `manifest.mark` up to date.
#[derive(Debug, Default)]
pub(super) struct ManifestWatermark {
    recorded: Mutex<Prefix>,
}

impl ManifestWatermark {
    /// Records the current `MANIFEST`. A failure is harmless: it leaves an earlier watermark or none.
    pub(super) fn advance(&self, directory: &Path) {
        if let Err(error) = self.try_advance(directory) {
            tracing::warn!(%error, directory = %directory.display(), "failed to update {WATERMARK}");
        }
    }

    fn try_advance(&self, directory: &Path) -> io::Result<()> {
        let mut recorded = self.recorded.lock();
        let manifest = current_manifest(directory)?.ok_or(io::ErrorKind::InvalidData)?;
        let mut file = File::open(manifest_path(directory, manifest))?;
        let known = if recorded.manifest == manifest {
            *recorded
        } else {
            Prefix {
                manifest,
                ..Prefix::default()
            }
        };
        file.seek(SeekFrom::Start(known.bytes))?;
        let (more, crc) = checksum(&file, known.crc)?;
        if more == 0 {
            return Ok(());
        }
        // A compaction may have extended or replaced the manifest without syncing it yet. Sync it, so that the
        // watermark never covers bytes that a crash could lose.
        file.sync_all()?;
        if known.bytes == 0 {
            File::open(directory)?.sync_all()?;
        }
        let prefix = Prefix {
            manifest,
            bytes: known.bytes + more,
            crc,
        };
        // Do not follow a symbolic link, because its target does not belong to the store.
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let watermark = rustix::fs::open(directory.join(WATERMARK), flags, Mode::from_raw_mode(0o666))?;
        File::from(watermark).write_all(prefix.encode().as_bytes())?;
        *recorded = prefix;
        Ok(())
    }
}

/// Checks that neither `CURRENT` nor the `MANIFEST` has lost data, and returns whether a store exists. Does not modify
/// any file.
pub(super) fn check(directory: &Path) -> Result<bool> {
    let current = directory.join(CURRENT);
    let watermark = match fs::read_to_string(directory.join(WATERMARK)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(io_error(&directory.join(WATERMARK), &error));
        }
        text => text.ok().and_then(|text| Prefix::decode(&text)),
    };
    let manifest = match current_manifest(directory) {
        Ok(Some(manifest)) => manifest,
        Ok(None) => return Err(corrupt(&current, "it does not name a MANIFEST")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let is_new = watermark.is_none() && files(directory, "sst").is_empty();
            return if is_new {
                Ok(false)
            } else {
                Err(corrupt(&current, "the file is missing"))
            };
        }
        Err(error) => return Err(io_error(&current, &error)),
    };
    // RocksDB looks for files with `access`, which ignores capabilities, and reports a denied file as missing. Make the
    // same call here, to report the real cause.
    rustix::fs::access(&current, Access::EXISTS).map_err(|error| io_error(&current, &error.into()))?;
    if watermark.is_some_and(|watermark| manifest < watermark.manifest) {
        return Err(corrupt(
            &current,
            "it names an earlier MANIFEST than the last one synced, so it was replaced by an older copy",
        ));
    }
    let path = manifest_path(directory, manifest);
    let file = File::open(&path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => corrupt(&path, "CURRENT refers to this file, but it is missing"),
        _ => io_error(&path, &error),
    })?;
    let Some(watermark) = watermark.filter(|watermark| watermark.manifest == manifest) else {
        return Ok(true);
    };
    let found = checksum(file.take(watermark.bytes), 0).map_err(|error| io_error(&path, &error))?;
    if found == (watermark.bytes, watermark.crc) {
        return Ok(true);
    }
    Err(corrupt(
        &path,
        &format!("its first {} bytes differ from what was synced", watermark.bytes),
    ))
}

/// Refines an error from opening or verifying the store. Reports a missing data file as corruption, and identifies the
/// corrupt blob file, which RocksDB does not name. May read all blob files.
pub(super) fn attribute_error(directory: &Path, error: Error) -> Error {
    match error {
        Error::Io(detail) => match super::messages::missing_file(&detail) {
            Some(file) => Error::Corrupt {
                file: file.to_owned(),
                detail,
            },
            None => Error::Io(detail),
        },
        Error::Corrupt { file, detail } if !file.ends_with(".sst") && !file.ends_with(".blob") => {
            // Check the oldest first, because a file that is still being written looks truncated.
            let blob = files(directory, "blob")
                .into_iter()
                .find(|path| is_corrupt_blob_file(path));
            Error::Corrupt {
                file: blob.map_or(file, |path| path.display().to_string()),
                detail,
            }
        }
        other => other,
    }
}

fn is_corrupt_blob_file(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| !matches!(is_intact_blob_file(file), Ok(true)))
}

/// Verifies a blob file's checksums. RocksDB's `db/blob/blob_log_format.h` describes the format.
fn is_intact_blob_file(file: File) -> io::Result<bool> {
    const MAGIC: [u8; 4] = 0x0024_8f37_u32.to_le_bytes();
    let masked = |crc: u32| crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes();
    let mut left = file.metadata()?.len();
    let mut file = BufReader::new(file);
    let mut header = [0; 30];
    file.read_exact(&mut header)?;
    left = left.saturating_sub(30);
    loop {
        // A record header and the file footer have the same length.
        let mut record_header = [0; 32];
        file.read_exact(&mut record_header)?;
        left = left.saturating_sub(32);
        if left == 0 {
            let (footer, crc) = record_header.split_at(28);
            return Ok(header.starts_with(&MAGIC) && crc == masked(crc32c::crc32c(footer)));
        }
        let (fields, crcs) = record_header.split_at(24);
        let lengths = fields
            .as_chunks::<8>()
            .0
            .iter()
            .take(2)
            .map(|length| u64::from_le_bytes(*length));
        let (read, crc) = checksum((&mut file).take(lengths.fold(0, u64::saturating_add)), 0)?;
        if crcs != [masked(crc32c::crc32c(fields)), masked(crc)].as_flattened() {
            return Ok(false);
        }
        left = left.saturating_sub(read);
    }
}

/// Reads `from` to the end. Returns the number of bytes read and `crc` extended over them.
fn checksum(mut from: impl Read, crc: u32) -> io::Result<(u64, u32)> {
    let mut sink = crc32c::Crc32cWriter::new_with_seed(io::sink(), crc);
    Ok((io::copy(&mut from, &mut sink)?, sink.crc32c()))
}

/// Returns the number of the `MANIFEST` that `CURRENT` names, or `None` if `CURRENT` is malformed.
fn current_manifest(directory: &Path) -> io::Result<Option<u64>> {
    let bytes = fs::read(directory.join(CURRENT))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text
        .strip_prefix("MANIFEST-")
        .and_then(|rest| rest.strip_suffix('\n')?.parse().ok()))
}

fn manifest_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("MANIFEST-{number:06}"))
}

/// Returns the files with this extension, oldest first.
fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut found: Vec<_> = paths
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    found.sort_by_cached_key(|path| (path.as_os_str().len(), path.clone()));
    found
}

fn corrupt(path: &Path, detail: &str) -> Error {
    Error::Corrupt {
        file: path.display().to_string(),
        detail: detail.to_owned(),
    }
}
