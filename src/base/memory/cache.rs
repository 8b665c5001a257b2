//! Limits the memory of caches that change too often to be charged entry by entry.
//!
//! A cache's *owner*, such as a shard or the node's brokers, holds a [`CacheShare`] of one account of the memory
//! budget.
//!
//! # Contract
//! Whenever a cache grows, its owner reports an upper bound on the added bytes, which takes no lock. Once the reported
//! bytes exceed an allowance (the *headroom*), the owner measures the whole cache and evicts any excess. The headroom
//! is at least an eighth of the cache's size, so measuring has a constant amortized cost.
//!
//! An account can therefore be exceeded by about an eighth. It can be exceeded by more until the owner of a large cache
//! notices that the other caches have grown.

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::counter;

use super::{Account, Charge, Tenant};

/// One owner's part of an account. The default has no limit.
#[derive(Debug)]
pub struct CacheShare {
    account: Account,
    charge: Charge,
    /// Bytes that may be added before the cache must be measured again. `None` if a measurement is due.
    headroom: Option<usize>,
}

impl Default for CacheShare {
    fn default() -> Self {
        Self::alone(usize::MAX / 2)
    }
}

impl CacheShare {
    /// Creates the share of `owner`, a number that must be unique within the account.
    pub fn new(account: &Account, owner: u64) -> Self {
        // Charge one byte, because an account counts only the tenants that hold something.
        Self {
            account: account.clone(),
            charge: account.charge(Tenant::numbered(owner), 1),
            headroom: None,
        }
    }

    /// Creates a share of `capacity` bytes that is not part of any budget.
    pub fn alone(capacity: usize) -> Self {
        Self::new(&Account::new("none", capacity, Arc::default()), 0)
    }

    /// Records that at most `bytes` were added.
    pub fn grow(&mut self, bytes: usize) {
        self.headroom = self.headroom.and_then(|headroom| headroom.checked_sub(bytes));
    }

    /// Forces a new measurement.
    pub fn invalidate(&mut self) {
        self.headroom = None;
    }

    /// Returns whether the owner must measure the cache and call [`CacheShare::settle`].
    pub fn is_due(&self) -> bool {
        self.headroom.is_none()
    }

    /// Returns the account's capacity in bytes, divided equally among its owners.
    pub fn equal_part(&self) -> usize {
        self.account.capacity() / self.account.held(self.charge.tenant()).1.max(1)
    }

    /// Returns the bytes that this owner may hold: an equal part, or all that the others leave free if that is more.
    pub fn limit(&self) -> usize {
        let others = self.account.used().saturating_sub(self.charge.bytes());
        self.equal_part().max(self.account.capacity().saturating_sub(others))
    }

    /// If a cache of `bytes` exceeds its limit, returns how many bytes it must evict to reach three quarters of the
    /// limit.
    pub fn excess(&self, bytes: usize) -> Option<usize> {
        let limit = self.limit();
        (bytes > limit).then(|| bytes - limit / 4 * 3)
    }

    /// Returns the size of the cache in bytes at its last measurement.
    pub fn bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Charges the measured size of the cache, after `evictions` entries were dropped or shrunk.
    pub fn settle(&mut self, bytes: usize, evictions: u64) {
        self.charge.resize(bytes.max(1));
        let owners = self.account.held(self.charge.tenant()).1.max(1);
        let free = self.account.capacity().saturating_sub(self.account.used());
        self.headroom = Some((free / owners).max(bytes / 8));
        if evictions > 0 {
            counter!("memory_budget_evictions", "account" => self.account.name()).increment(evictions);
        }
    }
}

/// Chooses cache entries to evict that total at least `excess` bytes. Each entry is given as (namespace id, value,
/// bytes, key). The next victim is always the least valuable entry of the namespace that holds the most bytes.
///
/// If a victim turns out to be in use, do not evict another entry in its place, because the replacement could belong to
/// a namespace that uses little memory.
pub fn victims<'a, V: Ord, K: Clone + 'a>(
    entries: impl Iterator<Item = (&'a str, V, usize, &'a K)>,
    excess: usize,
) -> Vec<K> {
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by(|a, b| b.1.cmp(&a.1));
    let mut by_namespace: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked = Vec::with_capacity(entries.len());
    for (namespace_id, _, bytes, key) in entries {
        let held = by_namespace.entry(namespace_id).or_default();
        *held += bytes;
        ranked.push((*held, bytes, key));
    }
    ranked.sort_by_key(|(held, ..)| *held);
    let mut chosen = Vec::new();
    let mut left = excess;
    while left > 0
        && let Some((_, bytes, key)) = ranked.pop()
    {
        left = left.saturating_sub(bytes);
        chosen.push(key.clone());
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_namespace_is_evicted_first_and_its_least_valuable_entries_first() {
        let entries = [
            ("small", 0, 15, 'a'),
            ("large", 3, 10, 'b'),
            ("large", 1, 10, 'c'),
            ("large", 2, 10, 'd'),
        ];
        let entries = || {
            entries
                .iter()
                .map(|(namespace, value, bytes, key)| (*namespace, *value, *bytes, key))
        };
        assert_eq!(victims(entries(), 100), ['c', 'd', 'a', 'b']);
        assert_eq!(victims(entries(), 11), ['c', 'd']);
    }

    #[test]
    fn an_owner_may_use_what_others_leave_and_can_always_have_an_equal_part() {
        let account = Account::new("test", 1_000, Arc::default());
        let mut busy = CacheShare::new(&account, 1);
        let mut late = CacheShare::new(&account, 2);
        assert_eq!(busy.excess(900), None);
        busy.settle(900, 0);
        busy.grow(100);
        assert!(!busy.is_due());
        busy.grow(100);
        assert!(busy.is_due());
        assert_eq!(late.excess(500), None);
        late.settle(500, 0);
        assert_eq!(busy.excess(900), Some(525));
    }
}
