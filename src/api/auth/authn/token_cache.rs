//! Remembers verified JWTs by their digest for `jwt.rs`, so that a call normally needs no signature check.
//!
//! # Contract
//! Only valid tokens are stored, so invalid ones cannot evict anything. Entries live in two generations: when the newer
//! generation is full, the older generation is dropped. An entry that is still in use moves to the newer generation.

use std::collections::HashMap;
use std::fmt::{self, Debug, Formatter};
use std::sync::Arc;

use parking_lot::Mutex;

use super::api_key::Digest;
use crate::auth::Claims;

/// Approximate size limit of one generation.
const GENERATION_BYTES_MAX: usize = 4 << 20;
/// Estimated size of an entry, and of each of its namespaces, without their text.
const ENTRY_BYTES: usize = 512;
const NAMESPACE_BYTES: usize = 64;

/// The result of verifying a token.
#[derive(Debug, Clone)]
pub(super) struct Verified {
    pub claims: Arc<Claims>,
    /// When the token stops being accepted, in Unix seconds.
    pub valid_until: i64,
    /// The position of the token's issuer in the configuration.
    pub issuer: usize,
    /// `Issuer::key_generation` before the token was verified. If it has grown since, the issuer has removed a key, and
    /// the token must be verified again. It is unrelated to the generations of this cache.
    pub key_generation: u64,
}

/// A bounded map from token digests to results. The caller checks that a result is still valid.
#[derive(Default)]
pub(super) struct TokenCache(Mutex<Generations>);

#[derive(Default)]
struct Generations {
    newer: HashMap<Digest, Verified>,
    newer_bytes: usize,
    older: HashMap<Digest, Verified>,
}

impl TokenCache {
    pub fn get(&self, digest: &Digest) -> Option<Verified> {
        let mut generations = self.0.lock();
        if let Some(found) = generations.newer.get(digest) {
            return Some(found.clone());
        }
        let found = generations.older.remove(digest)?;
        generations.insert(*digest, found.clone());
        Some(found)
    }

    pub fn insert(&self, digest: Digest, verified: Verified) {
        self.0.lock().insert(digest, verified);
    }
}

impl Debug for TokenCache {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenCache").finish_non_exhaustive()
    }
}

impl Generations {
    fn insert(&mut self, digest: Digest, verified: Verified) {
        if self.newer_bytes >= GENERATION_BYTES_MAX {
            self.older = std::mem::take(&mut self.newer);
            self.newer_bytes = 0;
        }
        let namespaces: usize = verified
            .claims
            .namespaces
            .keys()
            .map(|name| NAMESPACE_BYTES + name.len())
            .sum();
        self.newer_bytes += ENTRY_BYTES + verified.claims.subject.len() + namespaces;
        self.newer.insert(digest, verified);
    }
}

#[cfg(test)]
mod tests {
    use super::super::api_key::digest;
    use super::*;

    #[test]
    fn evicts_unused_tokens_and_keeps_those_in_use() {
        let cache = TokenCache::default();
        let verified = Verified {
            claims: Arc::default(),
            valid_until: 0,
            issuer: 0,
            key_generation: 0,
        };
        cache.insert(digest("used"), verified.clone());
        for number in 0..=2 * GENERATION_BYTES_MAX / ENTRY_BYTES {
            cache.insert(digest(&number.to_string()), verified.clone());
            assert!(cache.get(&digest("used")).is_some());
        }
        assert!(cache.get(&digest("0")).is_none());
    }
}
