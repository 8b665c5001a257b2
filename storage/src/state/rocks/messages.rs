//! Interprets RocksDB's errors. Its C API has no error numbers, so this module, and no other, matches their text.

use std::io;
use std::path::Path;

use rocksdb::ErrorKind;

use crate::permissions;
use crate::state::Error;

/// How the C libraries describe `ENOSPC` and `EDQUOT`.
const SPACE_ERRORS: [&str; 4] = [
    "No space left on device",
    "Disk quota exceeded",
    "Disc quota exceeded",
    "Quota exceeded",
];
/// Operating system errors that do not indicate corruption.
const ACCESS_ERRORS: [&str; 5] = [
    "Input/output error",
    "Permission denied",
    "Operation not permitted",
    "Read-only file system",
    "Too many open files",
];

/// Converts an error of RocksDB.
pub(super) fn classify(error: rocksdb::Error) -> Error {
    match classify_text(&error.kind(), error.into_string()) {
        Error::Io(text) => match permission_remedy(&text) {
            Some(remedy) => Error::Io(format!("{}; {remedy}", text.trim_end())),
            None => Error::Io(text),
        },
        other => other,
    }
}

/// Returns the data file that an error of RocksDB reports as missing.
pub(super) fn missing_file(text: &str) -> Option<&str> {
    if text.contains("No such file") {
        file_in(text)
    } else {
        None
    }
}

/// Returns whether RocksDB logs this error only because it summarizes an in-memory directory that does not exist yet.
pub(super) fn is_harmless(line: &str) -> bool {
    line.starts_with("Error when reading")
}

/// Extracts the file name from a RocksDB error message.
pub(super) fn file_in(text: &str) -> Option<&str> {
    let mut words = text.split([' ', ',', ';', ':', '(', ')']);
    let data = |word: &&str| word.ends_with(".sst") || word.ends_with(".blob");
    words
        .clone()
        .find(data)
        .or_else(|| words.find(|word| word.contains("/MANIFEST-")))
}

/// Returns what to do about an error like "While open a file: PATH: Permission denied".
fn permission_remedy(text: &str) -> Option<String> {
    let causes = [
        (": Permission denied", io::ErrorKind::PermissionDenied),
        (": Read-only file system", io::ErrorKind::ReadOnlyFilesystem),
    ];
    causes.into_iter().find_map(|(cause, kind)| {
        let (before, _) = text.split_once(cause)?;
        let (_, path) = before.rsplit_once(": ")?;
        permissions::remedy(Path::new(path), kind)
    })
}

fn classify_text(kind: &ErrorKind, text: String) -> Error {
    match kind {
        _ if SPACE_ERRORS.iter().any(|cause| text.contains(cause)) => Error::Full(text),
        // RocksDB reports a table that it cannot open as a corrupt manifest, so remove that claim from the text.
        _ if ACCESS_ERRORS.iter().any(|cause| text.contains(cause)) => Error::Io(
            text.split(" The file ")
                .next()
                .unwrap_or(&text)
                .replace("Corruption: ", ""),
        ),
        ErrorKind::Corruption => Error::Corrupt {
            file: file_in(&text).unwrap_or("state").to_owned(),
            detail: text,
        },
        _ => Error::Io(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_systems_errors_for_a_full_disk_and_an_exhausted_quota_are_recognized() {
        let is_space = |error: &io::Error| crate::fatal::is_disk_full(error);
        let errors: Vec<_> = (1..200).map(io::Error::from_raw_os_error).filter(is_space).collect();
        assert_eq!(errors.len(), 2);
        for error in errors {
            let text = format!("IO error: While appending to file: /data/state/000012.sst: {error}");
            assert!(
                matches!(classify_text(&ErrorKind::IOError, text), Error::Full(_)),
                "{error}"
            );
        }
    }
}
