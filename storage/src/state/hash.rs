//! A hash over rows, used to compare replicas.

use std::ops::ControlFlow;

use xxhash_rust::xxh3::Xxh3Default;

use super::error::Result;
use super::range::KeyRange;
use super::store::{Direction, Read};

/// Hashes all rows in `range`. The result does not depend on the store implementation.
///
/// This reads every row, so pass a view and keep it off latency-sensitive paths.
///
/// # Errors
/// Fails if [`Read::scan`] fails.
pub fn state_hash(rows: &dyn Read, range: &KeyRange) -> Result<u64> {
    let mut hash = Xxh3Default::new();
    rows.scan(range, Direction::Forward, &mut |key, value| {
        // Length prefixes keep different row sequences from producing the same input.
        hash.update(&(key.len() as u64).to_le_bytes());
        hash.update(key);
        hash.update(&(value.len() as u64).to_le_bytes());
        hash.update(value);
        ControlFlow::Continue(())
    })?;
    Ok(hash.digest())
}
