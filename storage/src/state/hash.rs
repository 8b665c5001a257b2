//! A hash over rows, used to compare replicas.

use std::ops::ControlFlow;

use xxhash_rust::xxh3::Xxh3;

use super::error::Result;
use super::range::KeyRange;
use super::store::{Direction, Read};

/// Hashes all rows in `range`. The result does not depend on the store implementation.
///
/// This reads every row, so pass a point-in-time view of the store, and keep this call off latency-sensitive paths.
///
/// # Errors
/// Fails if [`Read::scan`] fails.
pub fn state_hash(rows: &dyn Read, range: &KeyRange) -> Result<u64> {
    let mut hash = Xxh3::new();
    rows.scan(range, Direction::Forward, &mut |key, value| {
        hash_row(&mut hash, key, value);
        ControlFlow::Continue(())
    })?;
    Ok(hash.digest())
}

/// Adds one row to `hash`. Length prefixes keep different sequences of rows from producing the same input.
pub fn hash_row(hash: &mut Xxh3, key: &[u8], value: &[u8]) {
    for part in [key, value] {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
}
