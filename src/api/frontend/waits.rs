//! Limits a namespace's concurrent long polls: task polls, queries, updates, and waits on histories and activities.
//! `context.rs` takes a permit here for each of them.
//!
//! # Contract
//! `frontend.namespaceCount` is the limit per node. `frontend.globalNamespaceCount` is the limit for the cluster, of
//! which each node enforces its share. If both are set, the cluster limit takes precedence.
//!
//! The limit applies to each RPC and namespace separately, as in Temporal's `service/frontend/configs/quotas.go`. A
//! call over the limit is rejected immediately.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;

/// The key of a counter: an RPC name and a namespace name.
type Kind = (&'static str, String);

/// Counts the long polls on a node.
#[derive(Debug, Default)]
pub(super) struct WaitLimiter {
    counts: Arc<Mutex<HashMap<Kind, u64>>>,
}

/// Counts one long poll until it is dropped.
#[derive(Debug)]
#[must_use]
pub(super) struct WaitPermit {
    kind: Kind,
    counts: Arc<Mutex<HashMap<Kind, u64>>>,
}

impl WaitLimiter {
    /// Acquires a permit for a long poll. A `limit` of `None` means no limit.
    /// Returns `None` if the limit for this RPC and namespace is reached.
    pub fn take(&self, rpc: &'static str, namespace: &str, limit: Option<f64>) -> Option<WaitPermit> {
        let kind = (rpc, namespace.to_owned());
        let mut counts = self.counts.lock();
        let count = counts.get(&kind).map_or(1, |count| count + 1);
        if limit.is_some_and(|limit| count as f64 > limit) {
            return None;
        }
        counts.insert(kind.clone(), count);
        Some(WaitPermit {
            kind,
            counts: Arc::clone(&self.counts),
        })
    }
}

impl Drop for WaitPermit {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.counts.lock().entry(std::mem::take(&mut self.kind)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_permit_frees_it() {
        let waits = WaitLimiter::default();
        let take = |rpc, namespace| waits.take(rpc, namespace, Some(2.0));
        let held = [take("QueryWorkflow", "a"), take("QueryWorkflow", "a")];
        assert!(take("QueryWorkflow", "a").is_none());
        assert!(take("QueryWorkflow", "b").is_some() && take("PollWorkflowTaskQueue", "a").is_some());
        assert!(waits.take("QueryWorkflow", "a", None).is_some(), "without a limit");
        drop(held);
        assert!(waits.counts.lock().is_empty());
        assert!(take("QueryWorkflow", "a").is_some());
    }

    #[test]
    fn limit_below_one_rejects_all_and_leaks_nothing() {
        let waits = WaitLimiter::default();
        assert!(waits.take("QueryWorkflow", "a", Some(0.5)).is_none());
        assert!(waits.counts.lock().is_empty());
    }
}
