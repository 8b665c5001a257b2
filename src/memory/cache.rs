//! Bounds soft state that changes too often to be charged entry by entry.
//!
//! # Contract
//! The owner reports an upper bound of each growth, which takes no lock. Once the sum could exceed its room, the owner
//! weighs everything and evicts the excess. Room is always a fraction of the size, so weighing has a constant amortized
//! cost. An account can be exceeded by about an eighth, and by more until a large owner notices that others have grown.

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::counter;

use super::{Account, Charge, Tenant};

/// One owner's part of an account. The default has no limit.
#[derive(Debug)]
pub struct CacheShare {
    account: Account,
    charge: Charge,
    /// Bytes that may be added before the cache has to be weighed; `None` when that is due.
    room: Option<usize>,
}

impl Default for CacheShare {
    fn default() -> Self {
        Self::alone(usize::MAX / 2)
    }
}

impl CacheShare {
    /// The share of `owner`, a number that no other owner in the account has.
    pub fn new(account: &Account, owner: u64) -> Self {
        // An account counts only the tenants that hold something.
        Self { account: account.clone(), charge: account.charge(Tenant::numbered(owner), 1), room: None }
    }

    /// A share of `capacity` bytes outside of any budget.
    pub fn alone(capacity: usize) -> Self {
        Self::new(&Account::new("none", capacity, Arc::default()), 0)
    }

    /// Notes that at most `bytes` were added.
    pub fn grow(&mut self, bytes: usize) {
        self.room = self.room.and_then(|room| room.checked_sub(bytes));
    }

    /// Makes weighing due.
    pub fn invalidate(&mut self) {
        self.room = None;
    }

    /// Whether the cache has to be weighed.
    pub fn is_due(&self) -> bool {
        self.room.is_none()
    }

    /// The account's capacity in bytes, divided equally among its owners.
    pub fn equal_part(&self) -> usize {
        self.account.capacity() / self.account.held(self.charge.tenant()).1.max(1)
    }

    /// Bytes that this owner may hold: an equal part, or all that the others leave if that is more.
    pub fn limit(&self) -> usize {
        let others = self.account.used().saturating_sub(self.charge.bytes());
        self.equal_part().max(self.account.capacity().saturating_sub(others))
    }

    /// The bytes that a cache of `bytes` has to evict, if it is too large. That leaves it room to grow.
    pub fn excess(&self, bytes: usize) -> Option<usize> {
        let limit = self.limit();
        (bytes > limit).then(|| bytes - limit / 4 * 3)
    }

    /// Bytes when the cache was last weighed.
    pub fn bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Charges the weight of the cache after `evictions` entries were dropped or shrunk.
    pub fn settle(&mut self, bytes: usize, evictions: u64) {
        self.charge.resize(bytes.max(1));
        let owners = self.account.held(self.charge.tenant()).1.max(1);
        let free = self.account.capacity().saturating_sub(self.account.used());
        self.room = Some((free / owners).max(bytes / 8));
        if evictions > 0 {
            counter!("memory_budget_evictions", "account" => self.account.name()).increment(evictions);
        }
    }
}

/// Chooses cache entries of `excess` bytes to evict. Each is given as its namespace id, its value (the least valuable
/// of a namespace goes first), its bytes and its key. The next is always from the namespace that holds the most bytes.
///
/// An entry that turns out to be in use must not be replaced by a further one: that could be of a small namespace.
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
    let (mut chosen, mut left) = (Vec::new(), excess);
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
        let entries = [("small", 0, 15, 'a'), ("large", 3, 10, 'b'), ("large", 1, 10, 'c'), ("large", 2, 10, 'd')];
        let entries = || entries.iter().map(|(namespace, value, bytes, key)| (*namespace, *value, *bytes, key));
        assert_eq!(victims(entries(), 100), ['c', 'd', 'a', 'b']);
        assert_eq!(victims(entries(), 11), ['c', 'd']);
    }

    #[test]
    fn an_owner_may_use_what_others_leave_and_can_always_have_an_equal_part() {
        let account = Account::new("test", 1_000, Arc::default());
        let (mut busy, mut late) = (CacheShare::new(&account, 1), CacheShare::new(&account, 2));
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
