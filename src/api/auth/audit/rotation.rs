//! Rotates the audit log by size: `audit.log` becomes `audit.log.1`, which becomes `audit.log.2`, and so on. The writer
//! thread in `file.rs` calls this when the current file is full.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

/// The number of files, including the current one. Each gets an equal part of the log's size.
pub(super) const FILES: u64 = 8;
/// Deleting records that are younger than this is reported, because someone may be flooding the log to remove their
/// traces.
const AGE_EXPECTED: Duration = Duration::from_secs(24 * 3_600);

/// Renames the file at `path` to number 1, after moving the numbered files up. Deletes the oldest file only if all
/// numbers are taken, so a retry after a failure or a crash does not delete a second file.
///
/// # Errors
/// A file cannot be renamed.
pub(super) fn shift(path: &Path) -> io::Result<()> {
    let last = (1..FILES)
        .find(|number| !numbered(path, *number).exists())
        .unwrap_or(FILES - 1);
    let modified = fs::metadata(numbered(path, last)).and_then(|oldest| oldest.modified());
    for number in (1..last).rev() {
        fs::rename(numbered(path, number), numbered(path, number + 1))?;
    }
    if modified.is_ok_and(|time| time.elapsed().unwrap_or_default() < AGE_EXPECTED) {
        metrics::counter!("audit_files_deleted_early").increment(1);
        tracing::warn!("deleted audit records that are less than a day old; raise --audit-log-size");
    }
    fs::rename(path, numbered(path, 1))
}

fn numbered(path: &Path, number: u64) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}
