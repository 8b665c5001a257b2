//! A pool that spreads the calls to Temporal over several HTTP/2 connections.
//!
//! # Contract
//! A proxy in front of Temporal may limit the concurrent calls on a connection, and further calls then wait without an
//! error. The pool therefore opens another connection well before any usual limit. It always keeps a few connections,
//! so that a TCP load balancer can spread the calls.

use std::collections::VecDeque;
use std::sync::Arc;

/// The pool opens one connection for this many calls in flight. HTTP/2 recommends that servers allow at least 100
/// concurrent streams, and nginx allows 128.
const CALLS_PER_CONNECTION: usize = 32;
const CONNECTIONS_MIN: usize = 4;
const CONNECTIONS_MAX: usize = 512;

/// Connections, the least recently used first. Each call in flight has a reference to its connection.
#[derive(Debug)]
pub(super) struct Pool<C>(VecDeque<Arc<C>>);

impl<C> Pool<C> {
    pub fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Returns the connection for the next call, and the caller must keep the `Arc` until the call ends, because the
    /// reference count is the connection's load.
    pub fn acquire<E>(&mut self, open: impl FnOnce() -> Result<C, E>) -> Result<Arc<C>, E> {
        let calls = |connection: &Arc<C>| Arc::strong_count(connection) - 1;
        let needed = (self.0.iter().map(calls).sum::<usize>() / CALLS_PER_CONNECTION + 1).max(CONNECTIONS_MIN);
        if self.0.len() > 2 * needed {
            // Shrink only at twice the needed size, by one connection per call. The dropped connection closes once its
            // calls have ended.
            self.0.pop_front();
        }
        let least_busy = self
            .0
            .iter()
            .enumerate()
            .min_by_key(|(_, connection)| calls(connection))
            .map(|(index, _)| index);
        let has_enough = self.0.len() >= needed.min(CONNECTIONS_MAX);
        let reused = if has_enough {
            least_busy.and_then(|index| self.0.remove(index))
        } else {
            None
        };

        let connection = match reused {
            Some(known) => known,
            None => Arc::new(open()?),
        };
        self.0.push_back(Arc::clone(&connection));
        Ok(connection)
    }

    /// Makes no further call on the connections that are not `usable`.
    pub fn retain(&mut self, usable: impl Fn(&C) -> bool) {
        self.0.retain(|connection| usable(connection));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_grows_and_shrinks_with_its_calls() {
        let mut pool = Pool::new();
        let open = || Ok::<_, ()>(());
        let calls: Vec<_> = (0..1_000).map(|_| pool.acquire(open).unwrap()).collect();
        assert!(
            calls
                .iter()
                .all(|connection| Arc::strong_count(connection) <= CALLS_PER_CONNECTION + 1)
        );
        assert_eq!(pool.0.len(), 1_000_usize.div_ceil(CALLS_PER_CONNECTION));
        drop(calls);
        for _ in 0..100 {
            pool.acquire(open).unwrap();
        }
        assert_eq!(pool.0.len(), 2 * CONNECTIONS_MIN);
    }
}
