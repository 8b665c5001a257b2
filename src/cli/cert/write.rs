//! Writes the files of the `cert` commands. A node that reloads them never sees a partial file, and other users can
//! never read a secret.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use bristlecone_storage::vfs::{RealVfs, Vfs};

/// A file to write.
pub(super) struct NewFile {
    path: PathBuf,
    text: String,
    mode: u32,
}

/// Writes all files under temporary names, and then renames them.
///
/// # Errors
/// One of the files exists and `force` is not set, in which case nothing is written, or the file system fails.
pub(super) fn write_all(files: &[NewFile], force: bool) -> anyhow::Result<()> {
    if !force && let Some(file) = files.iter().find(|file| file.path.symlink_metadata().is_ok()) {
        bail!(
            "{} already exists, so nothing was written; pass --force to replace it",
            file.path.display()
        );
    }
    let suffix = format!("{:08x}.tmp", rand::random::<u32>());
    let temporary = |file: &NewFile| file.path.with_added_extension(&suffix);
    let for_all = |step: fn(&NewFile, &Path) -> io::Result<()>| {
        files.iter().try_for_each(|file| {
            step(file, &temporary(file)).with_context(|| format!("cannot write {}", file.path.display()))
        })
    };
    for_all(NewFile::stage)
        .and_then(|()| for_all(NewFile::commit))
        .inspect_err(|_| {
            for file in files {
                // Ignore errors: the file may never have been created, or may have been renamed already.
                drop(fs::remove_file(temporary(file)));
            }
        })
}

impl NewFile {
    /// Returns a file that everybody may read.
    pub fn public(path: PathBuf, text: &str) -> Self {
        Self {
            path,
            text: text.to_string(),
            mode: 0o644,
        }
    }

    /// Returns a file that only its owner may read.
    pub fn secret(path: PathBuf, text: &str) -> Self {
        Self {
            mode: 0o600,
            ..Self::public(path, text)
        }
    }

    fn stage(&self, temporary: &Path) -> io::Result<()> {
        RealVfs.create_dir_all(self.dir())?;
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(self.mode)
            .open(temporary)?;
        file.write_all(self.text.as_bytes())?;
        file.sync_all()
    }

    fn commit(&self, temporary: &Path) -> io::Result<()> {
        fs::rename(temporary, &self.path)?;
        RealVfs.sync_dir(self.dir())
    }

    fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("."))
    }
}
