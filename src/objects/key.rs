//! Validates the names (keys) of objects. A valid key means the same in every kind of store, and needs no escaping.

use super::Error;

/// Starts the names of unfinished files, and of the objects that test access to a store. No key contains it, so
/// listings skip them.
pub(super) const RESERVED: char = '~';
/// With the longest path that a store's URI may add in front, a name then fits in 1,024 bytes, which is the limit of
/// all three clouds.
const KEY_BYTES_MAX: usize = 760;
/// The longest file name on common file systems.
const SEGMENT_BYTES_MAX: usize = 255;

/// Rejects a key that is not valid.
pub(super) fn check(key: &str) -> Result<(), Error> {
    if is_valid(key) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "{key:?} is not a valid object key: it must have at most {KEY_BYTES_MAX} bytes, in segments of 1 to \
         {SEGMENT_BYTES_MAX} letters, digits, '.', '_' and '-' that are separated by '/'"
    )))
}

/// Returns whether `key` can name an object.
pub(super) fn is_valid(key: &str) -> bool {
    key.len() <= KEY_BYTES_MAX && key.split('/').all(is_valid_segment)
}

/// Returns the prefix of the keys in `dir`: empty, or ending with one `/`.
pub(super) fn dir_prefix(dir: &str) -> String {
    if dir.is_empty() || dir.ends_with('/') {
        dir.to_string()
    } else {
        format!("{dir}/")
    }
}

fn is_valid_segment(segment: &str) -> bool {
    (1..=SEGMENT_BYTES_MAX).contains(&segment.len())
        && !matches!(segment, "." | "..")
        && segment
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}
